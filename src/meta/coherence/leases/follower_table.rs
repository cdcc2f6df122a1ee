//! A follower's subleases in one lease epoch, and the leases that it has given on them (decision 0043).
//!
//! Holds: a lease is noted only under a sublease, and leaves the table only with that sublease.
//! Not here: messages, and reading the state (`sublessee`).

use std::collections::BTreeMap;

use crate::config::resources;
use crate::types::LogIndex;
use crate::work_division::{LeaseEpoch, Leases, Mask, Range, Subleased};

/// Maximum number of entries, each for one client and range, for each 2 GiB of memory. The leader takes them
/// over even if its own table is full.
const ENTRIES_MAX: usize = 250_000;

#[derive(Debug)]
struct Sublease {
    inodes: Mask,
    index: LogIndex,
    has_room: bool,
    /// The leased inodes of each client.
    leases: BTreeMap<u64, Mask>,
}

/// Why the follower cannot vouch for records.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SubleaseLack {
    /// The client's leases are of another lease epoch.
    LeaseEpoch,
    Subleases(Vec<Range>),
    /// The records must be read from a state with this index.
    Index(LogIndex),
    /// The leader has left an inode out of a sublease.
    Inode,
    /// A table is full, and only the leader can evict.
    Room,
}

#[derive(Debug, Default)]
pub(super) struct FollowerTable {
    pub(super) id: u64,
    pub(super) lease_epoch: LeaseEpoch,
    subleases: BTreeMap<Range, Sublease>,
    entry_count: usize,
    collection_count: u64,
}

impl FollowerTable {
    pub(super) fn new(id: u64, lease_epoch: LeaseEpoch) -> Self {
        Self { id, lease_epoch, ..Self::default() }
    }

    /// A value that changes whenever subleases end.
    pub(super) const fn stamp(&self) -> (u64, u64) {
        (self.id, self.collection_count)
    }

    /// Enters the subleases that were asked for at `stamp`, unless their collection may have overtaken them.
    pub(super) fn enter(&mut self, stamp: (u64, u64), subleased: Subleased) {
        if stamp != self.stamp() {
            return;
        }
        let Subleased { inodes, index, has_room } = subleased;
        for (range, inodes) in inodes {
            self.subleases.entry(range).or_insert(Sublease {
                inodes,
                index,
                has_room,
                leases: BTreeMap::new(),
            });
        }
    }

    /// Gives leases on records that were read at the index `at`.
    pub(super) fn grant(
        &mut self,
        client: u64,
        lease_epoch: LeaseEpoch,
        wanted: &BTreeMap<Range, Mask>,
        at: LogIndex,
    ) -> Result<(), SubleaseLack> {
        if lease_epoch != self.lease_epoch {
            return Err(SubleaseLack::LeaseEpoch);
        }
        let mut missing = Vec::new();
        let mut index = at;
        for (range, inodes) in wanted {
            match self.subleases.get(range) {
                None => missing.push(*range),
                Some(sublease) if inodes & !sublease.inodes != 0 => return Err(SubleaseLack::Inode),
                Some(sublease) if !sublease.has_room => return Err(SubleaseLack::Room),
                Some(sublease) => index = index.max(sublease.index),
            }
        }
        if !missing.is_empty() {
            return Err(SubleaseLack::Subleases(missing));
        }
        if index > at {
            return Err(SubleaseLack::Index(index));
        }
        if self.entry_count >= resources::scale(ENTRIES_MAX) {
            return Err(SubleaseLack::Room);
        }
        for (range, inodes) in wanted {
            let sublease = self.subleases.get_mut(range).ok_or(SubleaseLack::Inode)?;
            self.entry_count += usize::from(!sublease.leases.contains_key(&client));
            *sublease.leases.entry(client).or_default() |= inodes;
        }
        Ok(())
    }

    /// Ends subleases, and returns their leases. `None` if the subleases went to another table than this one.
    pub(super) fn hand_over(&mut self, table_id: u64, ranges: &[Range]) -> Option<Vec<Leases>> {
        if table_id != self.id {
            return None;
        }
        self.collection_count += 1;
        let mut all = Vec::new();
        for &range in ranges {
            let Some(sublease) = self.subleases.remove(&range) else { continue };
            all.extend(sublease.leases.into_iter().map(|(client, inodes)| Leases { client, range, inodes }));
        }
        self.entry_count -= all.len();
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::InodeId;

    #[test]
    fn a_full_table_leaves_questions_to_the_leader_until_it_is_collected() {
        let mut table = FollowerTable::default();
        let lease_epoch = LeaseEpoch::default();
        let index = LogIndex(1);
        let all = (Range::of(InodeId(1)).0, Mask::MAX);
        table.entry_count = resources::scale(ENTRIES_MAX) - 5;
        for (has_room, expected) in [(true, 5), (false, 0)].repeat(2) {
            table.enter(table.stamp(), Subleased { inodes: vec![all], index, has_room });
            let leased =
                (0..9).filter(|client| table.grant(*client, lease_epoch, &[all].into(), index).is_ok());
            assert_eq!(leased.count(), expected);
            assert_eq!(table.hand_over(0, &[all.0]).unwrap().len(), expected);
        }
    }
}

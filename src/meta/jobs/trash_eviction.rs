//! Decides when the trash gives way, and whose items go. It has no clock and sends nothing (`space` does).
//!
//! Holds: an item goes only if that makes room, and only while its owner has at least as much in the trash as
//! any other user keeps.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::namespace::{self, TrashUsage};
use crate::runtime::Instant;
use crate::types::sites::Sites;
use crate::types::space::TrashTotals;
use crate::types::{BlockId, DataNode, Layout, NodeState};

/// Space is short when less than this part of the data servers is free. The trash then frees twice as much.
const SHORT_PARTS: u64 = 20;
/// The threshold while a data server is away. Its room may come back, and freed items would not.
const SHORT_PARTS_IN_OUTAGE: u64 = 100;
/// A shortage that the restart of a server may explain must last this long before the trash gives way.
const PATIENCE: Duration = Duration::from_mins(5);
/// Space will soon be short if the writes of this time would make it so. Freeing takes a part of it.
const FORESIGHT: Duration = Duration::from_secs(15);
/// Most shared blocks that a census tells apart. Further ones count as kept by a clone.
const SHARED_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskFullness {
    /// The room for all replicas on the data servers that work.
    pub(super) total: u64,
    pub(super) free: u64,
    /// The part of `total` that is free if only the write rule is kept.
    pub(super) writable: u64,
    /// The bytes of all files.
    pub(super) used: u128,
    /// True if a data server is away.
    pub(super) is_away: bool,
    pub(super) is_metadata_full: bool,
}

impl DiskFullness {
    pub(super) fn of(
        mut nodes: Vec<DataNode>,
        layout: Layout,
        sites: Option<&Sites>,
        used: u128,
        is_metadata_full: bool,
    ) -> Self {
        let is_away = nodes.iter().any(|node| matches!(node.state, NodeState::Suspect | NodeState::Down));
        // Nothing that the trash frees gives room to a server without a block.
        nodes.retain(|node| node.capacity.free > 0 || node.capacity.block_count > 0);
        let (total, free) = namespace::room_for_files(nodes.clone(), layout, sites);
        let few =
            namespace::room_for_files(nodes, Layout { replica_count: layout.durable_min, ..layout }, sites);
        let writable = u128::from(few.1) * u128::from(total) / u128::from(few.0.max(1));
        Self {
            total,
            free,
            writable: u64::try_from(writable).unwrap_or(total).max(free),
            used,
            is_away,
            is_metadata_full,
        }
    }
}

/// What the trash should free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Want {
    /// Because space is short.
    pub(super) bytes: u64,
    /// Because it soon will be. This leaves each user `spared` bytes.
    pub(super) early_bytes: u64,
    pub(super) spared: u64,
    pub(super) inodes: u64,
}

#[derive(Default)]
pub(super) struct DiskShortage {
    data_since: Option<Instant>,
    metadata_since: Option<Instant>,
    last: DiskFullness,
    /// By how much the free space has lately fallen, and the files have grown.
    changes: VecDeque<(Instant, [u64; 2])>,
}

impl DiskShortage {
    /// Nobody knows how many inodes must go from full metadata disks, so half of them go each time.
    pub(super) fn want(&mut self, now: Instant, trash: &TrashTotals, disks: DiskFullness) -> Option<Want> {
        let written = self.written(now, disks);
        let has_lasted = |since: &mut Option<Instant>, is_short: bool| {
            *since = is_short.then_some(since.unwrap_or(now));
            since.is_some_and(|since| now >= since + PATIENCE)
        };
        let short = disks.total / if disks.is_away { SHORT_PARTS_IN_OUTAGE } else { SHORT_PARTS };
        let is_short = disks.free < short;
        let is_urgent = disks.writable < short && !disks.is_away;
        let mut want = Want::default();
        if (has_lasted(&mut self.data_since, is_short) || is_urgent) && trash.bytes > 0 {
            want.bytes = 2 * short - disks.free;
        }
        let margin = short.saturating_add(written).min(disks.total / 5 * 2);
        if (short..margin).contains(&disks.writable) && !disks.is_away && trash.bytes > short {
            want.early_bytes = 2 * margin - disks.writable;
            want.spared = short;
        }
        if has_lasted(&mut self.metadata_since, disks.is_metadata_full) {
            want.inodes = trash.inodes.div_ceil(2);
        }
        (want != Want::default()).then_some(want)
    }

    /// The free room that the last `want` aims at.
    pub(super) fn goal(&self, want: Want) -> u64 {
        if want.early_bytes > 0 { self.last.writable + want.early_bytes } else { self.last.free + want.bytes }
    }

    /// The room that writes have lately taken; 0 unless they still go on. Both figures must show them: other
    /// programs may fill a disk, and reserved ranges take no room.
    fn written(&mut self, now: Instant, disks: DiskFullness) -> u64 {
        let last = std::mem::replace(&mut self.last, disks);
        self.changes.retain(|(at, _)| now < *at + FORESIGHT);
        let growth = u64::try_from(disks.used.saturating_sub(last.used)).unwrap_or(u64::MAX);
        if last.total == disks.total {
            self.changes.push_back((now, [last.writable.saturating_sub(disks.writable), growth]));
        }
        let sum = |column: usize| {
            self.changes.iter().fold(0_u64, |sum, (_, change)| sum.saturating_add(change[column]))
        };
        if growth > 0 { sum(0).min(sum(1)) } else { 0 }
    }
}

/// What each user has in the trash. All items are counted first, and then offered to [`Census::takes`].
#[derive(Default)]
pub(super) struct Census {
    /// The bytes and the items of each user. After [`Census::apportion`]: those that must still go.
    users: BTreeMap<u32, [u64; 2]>,
    /// How many references to a shared block are in the trash.
    shared: BTreeMap<BlockId, u64>,
}

impl Census {
    pub(super) fn count(&mut self, usage: &TrashUsage) {
        let [bytes, items] = self.users.entry(usage.uid).or_default();
        *bytes = bytes.saturating_add(usage.bytes);
        *items += 1;
        for (block, refs, more) in &usage.shared {
            if self.shared.len() < SHARED_MAX || self.shared.contains_key(block) {
                let seen = self.shared.entry(*block).or_default();
                *seen += 1;
                *bytes = bytes.saturating_add(if seen == refs { *more } else { 0 });
            }
        }
    }

    /// Decides how much each user gives up.
    pub(super) fn apportion(&mut self, want: Want) {
        let bytes = self.ceiling(0, want.bytes).min(self.ceiling(0, want.early_bytes).max(want.spared));
        let items = self.ceiling(1, want.inodes);
        for held in self.users.values_mut() {
            *held = [held[0].saturating_sub(bytes), held[1].saturating_sub(items)];
        }
    }

    /// The most that each user may keep, so that `wanted` goes.
    fn ceiling(&self, column: usize, wanted: u64) -> u64 {
        let above = |ceiling| {
            self.users
                .values()
                .fold(0_u64, |sum, held| sum.saturating_add(held[column].saturating_sub(ceiling)))
        };
        (0..u64::BITS).rev().fold(0, |ceiling, bit| {
            if above(ceiling | 1 << bit) >= wanted { ceiling | 1 << bit } else { ceiling }
        })
    }

    /// True if the item must go.
    pub(super) fn takes(&mut self, usage: &TrashUsage) -> bool {
        let goes = usage.shared.iter().filter(|(block, refs, _)| self.shared.get(block) >= Some(refs));
        let bytes = goes.fold(usage.bytes, |sum, (_, refs, more)| sum.saturating_add(more.div_ceil(*refs)));
        let Some(due) = self.users.get_mut(&usage.uid).filter(|due| (due[0] > 0 && bytes > 0) || due[1] > 0)
        else {
            return false;
        };
        *due = [due[0].saturating_sub(bytes), due[1].saturating_sub(1)];
        true
    }

    pub(super) fn is_done(&self) -> bool {
        self.users.values().all(|due| *due == [0; 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;
    use crate::types::space::ItemId;
    use crate::types::{InodeId, SessionId};

    /// Each look is its second, the free room for all replicas and for the write rule, and what has failed.
    fn wants(looks: &[(u64, u64, u64, &str)]) -> Vec<Option<(u64, u64, u64)>> {
        let began = runtime::now();
        let mut shortage = DiskShortage::default();
        let mut trash = TrashTotals::default();
        trash.bytes = 500;
        trash.inodes = 8;
        let look = |&(secs, free, writable, failed): &(u64, u64, u64, &str)| {
            let is_away = failed.contains("away");
            let is_metadata_full = failed.contains("full");
            let used = if failed == "filled" { 0 } else { 1_000 - u128::from(writable) };
            let disks = DiskFullness { total: 1_000, free, writable, used, is_away, is_metadata_full };
            let want = shortage.want(began + Duration::from_secs(secs), &trash, disks);
            want.map(|want| (want.bytes, want.early_bytes, want.inodes))
        };
        looks.iter().map(look).collect()
    }

    /// With one disk full and another server away, nothing can be written until that server is back.
    #[test]
    fn the_trash_outlasts_the_restart_of_a_server() {
        let bad = "away, full";
        let looks = [(0, 0, 0, bad), (299, 0, 0, bad), (300, 50, 50, ""), (301, 0, 0, bad), (601, 0, 0, bad)];
        assert_eq!(wants(&looks), [None, None, None, None, Some((20, 0, 4))]);
        assert_eq!(wants(&[(0, 40, 40, "away"), (1, 40, 40, "")]), [None, Some((60, 0, 0))]);
    }

    #[test]
    fn one_server_without_room_is_no_reason_to_hurry() {
        assert_eq!(
            wants(&[(0, 0, 600, ""), (299, 0, 600, ""), (300, 0, 600, "")]),
            [None, None, Some((100, 0, 0))]
        );
    }

    #[test]
    fn a_fast_writer_makes_the_trash_give_way_earlier() {
        assert_eq!(
            wants(&[(0, 400, 400, ""), (5, 300, 300, ""), (10, 200, 200, "")]),
            [None, None, Some((0, 300, 0))]
        );
        assert_eq!(wants(&[(0, 400, 400, ""), (50, 300, 300, ""), (99, 200, 200, "")]), [None; 3]);
        assert_eq!(wants(&[(0, 400, 400, "filled"), (1, 100, 100, "filled")]), [None; 2]);
    }

    #[test]
    fn the_heaviest_user_gives_way_first_and_only_with_items_that_make_room() {
        let block = |index, refs| vec![(BlockId { session: SessionId(1), index }, refs, 40)];
        let items = [
            (2, 5, vec![]),
            (1, 0, vec![]),
            (1, 0, block(1, 2)),
            (1, 0, block(2, 2)),
            (1, 0, block(2, 2)),
            (1, 30, vec![]),
        ];
        let items = items.map(|(uid, bytes, shared)| TrashUsage {
            item: ItemId::default(),
            inode: InodeId(2),
            uid,
            bytes,
            shared,
        });
        let taken = |want| {
            let mut census = Census::default();
            items.iter().for_each(|item| census.count(item));
            census.apportion(want);
            Vec::from_iter((0..items.len()).filter(|index| census.takes(&items[*index])))
        };
        assert_eq!(taken(Want { bytes: 40, ..Want::default() }), [3, 4]);
        assert_eq!(taken(Want { bytes: 999, ..Want::default() }), [0, 3, 4, 5]);
        assert_eq!(taken(Want { early_bytes: 999, spared: 10, ..Want::default() }), [3, 4, 5]);
        assert_eq!(taken(Want { inodes: 3, ..Want::default() }), [1, 2, 3]);
    }
}

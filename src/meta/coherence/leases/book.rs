//! The loans that a follower has in one lease epoch, and the leases that it has given on them (decision
//! 0043).
//!
//! Holds: a lease is noted only under a loan, and leaves the book only with that loan.
//! Not here: messages, and reading the state (`borrower`).

use std::collections::BTreeMap;

use crate::types::{InodeId, LogIndex};
use crate::work_division::{LeaseEpoch, Leases, Lent, Mask, Range};

/// Maximum number of leases in a book. The leader takes them over even if its own table is full.
const BOOKED_MAX: u32 = 250_000;

#[derive(Debug)]
struct Loan {
    inodes: Mask,
    index: LogIndex,
    has_room: bool,
    /// By client.
    leases: BTreeMap<u64, Mask>,
}

/// Why the follower cannot vouch for records.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lack {
    /// The client's leases are of another lease epoch.
    LeaseEpoch,
    Loans(Vec<Range>),
    /// The records must be read from a state with this index.
    Index(LogIndex),
    /// The leader has left an inode out of a loan.
    Inode,
}

#[derive(Debug, Default)]
pub(super) struct Book {
    pub(super) id: u64,
    pub(super) lease_epoch: LeaseEpoch,
    loans: BTreeMap<Range, Loan>,
    lease_count: u32,
    collection_count: u64,
}

impl Book {
    pub(super) fn new(id: u64, lease_epoch: LeaseEpoch) -> Self {
        Self { id, lease_epoch, ..Self::default() }
    }

    /// A value that changes whenever loans end.
    pub(super) const fn stamp(&self) -> (u64, u64) {
        (self.id, self.collection_count)
    }

    /// Enters the loans that were asked for at `stamp`, unless their collection may have overtaken them.
    pub(super) fn enter(&mut self, stamp: (u64, u64), lent: Lent) {
        if stamp != self.stamp() {
            return;
        }
        let Lent { inodes, index, has_room } = lent;
        for (range, inodes) in inodes {
            self.loans.entry(range).or_insert(Loan { inodes, index, has_room, leases: BTreeMap::new() });
        }
    }

    /// Gives leases on records that were read at the index `at`. Returns the inodes whose records are exact
    /// but not leased, for lack of room.
    pub(super) fn grant(
        &mut self,
        client: u64,
        lease_epoch: LeaseEpoch,
        wanted: &BTreeMap<Range, Mask>,
        at: LogIndex,
    ) -> Result<Vec<InodeId>, Lack> {
        if lease_epoch != self.lease_epoch {
            return Err(Lack::LeaseEpoch);
        }
        let (mut missing, mut index) = (Vec::new(), at);
        for (range, inodes) in wanted {
            match self.loans.get(range) {
                None => missing.push(*range),
                Some(loan) if inodes & !loan.inodes != 0 => return Err(Lack::Inode),
                Some(loan) => index = index.max(loan.index),
            }
        }
        if !missing.is_empty() {
            return Err(Lack::Loans(missing));
        }
        if index > at {
            return Err(Lack::Index(index));
        }
        let mut refused = Vec::new();
        for (range, inodes) in wanted {
            match self.loans.get_mut(range).filter(|loan| loan.has_room && self.lease_count < BOOKED_MAX) {
                Some(loan) => {
                    let leased = loan.leases.entry(client).or_default();
                    self.lease_count += (inodes & !*leased).count_ones();
                    *leased |= inodes;
                }
                None => refused.extend(range.inodes(*inodes)),
            }
        }
        Ok(refused)
    }

    /// Ends loans, and returns their leases. `None` if the loans went to another book than this one.
    pub(super) fn hand_over(&mut self, book: u64, ranges: &[Range]) -> Option<Vec<Leases>> {
        if book != self.id {
            return None;
        }
        self.collection_count += 1;
        let mut all = Vec::new();
        for &range in ranges {
            let Some(loan) = self.loans.remove(&range) else { continue };
            all.extend(loan.leases.into_iter().map(|(client, inodes)| Leases { client, range, inodes }));
        }
        self.lease_count -= all.iter().map(|leases| leases.inodes.count_ones()).sum::<u32>();
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_book_answers_without_leases_until_it_is_collected() {
        let (mut book, lease_epoch, index) = (Book::default(), LeaseEpoch::default(), LogIndex(1));
        let all = (Range::of(InodeId(1)).0, Mask::MAX);
        for (has_room, expected) in [(true, BOOKED_MAX.div_ceil(Mask::BITS) as usize), (false, 0)].repeat(2) {
            book.enter(book.stamp(), Lent { inodes: vec![all], index, has_room });
            let leased = (0..3000)
                .filter(|client| book.grant(*client, lease_epoch, &[all].into(), index).unwrap().is_empty());
            assert_eq!(leased.count(), expected);
            assert_eq!(book.hand_over(0, &[all.0]).unwrap().len(), expected);
        }
    }
}

//! Which inodes the leader has lent to which followers (decision 0043).
//!
//! Holds: all borrowers of a range have the same inodes of it. A loan stays here until its borrower has
//! returned it, or its lease epoch has ended. Not here: messages and waiting (`lender`); methods take `now`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{InodeId, NodeId};
use crate::work_division::{Borrower, Mask, Range};

/// Maximum number of ranges in the table: 16 million inodes.
const LOANS_MAX: usize = 131_072;
/// A range that an update has collected is not lent for this long, so that a writer who goes through its
/// inodes collects it once.
const PAUSE: Duration = Duration::from_millis(250);
/// A loan is collected at this age, because only the leader knows which clients have gone.
const AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of old loans that are collected at a time: 128 messages for each follower.
const OLD_MAX: usize = 8192;
/// A follower that has not returned a loan gets none for this long, because each such failure delays updates.
const BARRED_FOR: Duration = Duration::from_secs(10);

/// The ranges to collect from each borrower.
pub(super) type Due = BTreeMap<Borrower, Vec<Range>>;

#[derive(Debug)]
struct Loan {
    borrowers: Vec<Borrower>,
    inodes: Mask,
    /// Inodes whose updates have collected this range. They are likely to change again, and are not lent.
    changed: Mask,
    /// True once the borrowers are asked to return the range.
    is_due: bool,
    since: Instant,
    paused_until: Instant,
}

impl Loan {
    fn covers(&self, bit: Mask) -> bool {
        !self.borrowers.is_empty() && self.inodes & bit != 0
    }

    fn call_in(&mut self, range: Range, due: &mut Due) {
        if !std::mem::replace(&mut self.is_due, true) {
            self.borrowers.iter().for_each(|borrower| due.entry(*borrower).or_default().push(range));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Loans {
    ranges: BTreeMap<Range, Loan>,
    /// Ranges that were lent in an earlier lease epoch, and when their unknown leases end.
    void: BTreeMap<Range, Instant>,
    barred: BTreeMap<NodeId, Instant>,
}

impl Loans {
    /// Lends a range, and returns the lent inodes. A new loan leaves out those in `busy`.
    pub(super) fn lend(&mut self, to: Borrower, range: Range, busy: Mask, now: Instant) -> Option<Mask> {
        if self.ranges.len() >= LOANS_MAX || self.barred.get(&to.node).is_some_and(|until| now < *until) {
            return None;
        }
        let unlent = Loan {
            borrowers: Vec::new(),
            inodes: 0,
            changed: 0,
            is_due: false,
            since: now,
            paused_until: now,
        };
        let loan = self.ranges.entry(range).or_insert(unlent);
        if loan.borrowers.is_empty() && now >= loan.paused_until {
            (loan.inodes, loan.is_due) = (!(busy | loan.changed), false);
        }
        if loan.is_due {
            return None;
        }
        if !loan.borrowers.contains(&to) {
            loan.borrowers.push(to);
        }
        Some(loan.inodes)
    }

    /// The followers that have borrowed any of `inodes`.
    pub(super) fn borrowers(&self, inodes: &[InodeId]) -> BTreeSet<NodeId> {
        let places = inodes.iter().copied().map(Range::of);
        let loans = places.filter_map(|(range, bit)| self.ranges.get(&range).filter(|loan| loan.covers(bit)));
        loans.flat_map(|loan| &loan.borrowers).map(|borrower| borrower.node).collect()
    }

    /// Notes that `inodes` are about to change. Returns their loans, unless these are being collected.
    pub(super) fn call_in(&mut self, inodes: &[InodeId], now: Instant) -> Due {
        let mut due = Due::new();
        for (range, bit) in inodes.iter().copied().map(Range::of) {
            if let Some(loan) = self.ranges.get_mut(&range).filter(|loan| loan.covers(bit)) {
                loan.changed |= bit;
                loan.paused_until = now + PAUSE;
                loan.call_in(range, &mut due);
            }
        }
        due
    }

    /// Forgets what is over, and returns the loans that are too old.
    pub(super) fn call_in_old(&mut self, now: Instant) -> Due {
        self.void.retain(|_, until| now < *until);
        self.barred.retain(|_, until| now < *until);
        self.ranges.retain(|_, loan| !loan.borrowers.is_empty() || now < loan.paused_until);
        let mut due = Due::new();
        for (range, loan) in
            self.ranges.iter_mut().filter(|(_, loan)| now >= loan.since + AGE_MAX).take(OLD_MAX)
        {
            (loan.changed, loan.since) = (0, now);
            loan.call_in(*range, &mut due);
        }
        due
    }

    pub(super) fn returned(&mut self, by: Borrower, ranges: &[Range]) {
        for range in ranges {
            if let Some(loan) = self.ranges.get_mut(range) {
                loan.borrowers.retain(|borrower| *borrower != by);
            }
        }
    }

    pub(super) fn bar(&mut self, node: NodeId, now: Instant) {
        self.barred.insert(node, now + BARRED_FOR);
    }

    /// Ends all loans. The leases that followers have given last `until` then at most.
    pub(super) fn void_all(&mut self, until: Instant) {
        let lent =
            std::mem::take(&mut self.ranges).into_iter().filter(|(_, loan)| !loan.borrowers.is_empty());
        self.void.extend(lent.map(|(range, _)| (range, until)));
    }

    /// Until when clients may rely on `inodes` under leases that nobody can recall.
    pub(super) fn void_until(&self, inodes: &[InodeId]) -> Option<Instant> {
        inodes.iter().filter_map(|inode| self.void.get(&Range::of(*inode).0)).max().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_that_keeps_changing_is_collected_once_and_its_neighbours_are_lent_again() {
        let (mut loans, now) = (Loans::default(), crate::runtime::now());
        let (follower, busy) = (Borrower { node: NodeId(2), book: 1 }, [InodeId(7)]);
        let (range, bit) = Range::of(busy[0]);
        let due = Due::from([(follower, vec![range])]);
        assert_eq!(loans.lend(follower, range, 0, now), Some(Mask::MAX));
        assert_eq!([(); 2].map(|()| loans.call_in(&busy, now)), [due.clone(), Due::new()]);
        assert_eq!(loans.borrowers(&busy).len(), 1, "the second update waits too");
        assert_eq!(loans.lend(follower, range, 0, now + PAUSE), None, "not returned yet");
        loans.returned(follower, &[range]);
        assert_eq!(loans.lend(follower, range, 0, now), None);
        assert_eq!(loans.lend(follower, range, 0, now + PAUSE), Some(!bit));
        assert!(loans.borrowers(&busy).is_empty());
        assert_eq!(loans.call_in_old(now + AGE_MAX), due);
        loans.returned(follower, &[range]);
        assert!(loans.call_in_old(now + AGE_MAX).is_empty() && loans.ranges.is_empty());
    }
}

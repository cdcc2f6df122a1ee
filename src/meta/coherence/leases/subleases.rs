//! Which inodes the leader has subleased to which followers (decision 0043).
//!
//! Holds: all sublessees of a range have the same inodes of it. A sublease stays here until it is returned,
//! or its lease epoch ends. Not here: messages and waiting (`collector`); methods take `now`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::config::resources;
use crate::runtime::Instant;
use crate::types::{InodeId, NodeId};
use crate::work_division::{Mask, Range, Sublessee};

/// Maximum number of ranges in the table, for each 2 GiB of memory: 16 million inodes.
const SUBLEASES_MAX: usize = 131_072;
/// A range that an update has collected is not subleased for this long, so that a writer who goes through its
/// inodes collects it once.
const PAUSE: Duration = Duration::from_millis(250);
/// A sublease is collected at this age, because only the leader knows which clients have gone.
const AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of old subleases that are collected at a time: 128 messages for each follower.
const OLD_MAX: usize = 8192;
/// A follower that has not returned a sublease gets none for this long, because each failure delays updates.
const BARRED_FOR: Duration = Duration::from_secs(10);

/// The ranges to collect from each sublessee.
pub(super) type Due = BTreeMap<Sublessee, Vec<Range>>;

#[derive(Debug)]
struct Sublease {
    sublessees: Vec<Sublessee>,
    inodes: Mask,
    /// Inodes whose updates have collected this range. They may change again, and are not subleased.
    changed: Mask,
    /// True once the sublessees are asked to return the range.
    is_due: bool,
    since: Instant,
    paused_until: Instant,
}

impl Sublease {
    fn covers(&self, bit: Mask) -> bool {
        !self.sublessees.is_empty() && self.inodes & bit != 0
    }

    fn mark_due(&mut self, range: Range, due: &mut Due) {
        if !std::mem::replace(&mut self.is_due, true) {
            self.sublessees.iter().for_each(|sublessee| due.entry(*sublessee).or_default().push(range));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Subleases {
    ranges: BTreeMap<Range, Sublease>,
    /// Ranges that were subleased in an earlier lease epoch, and when their unknown leases end.
    void: BTreeMap<Range, Instant>,
    barred: BTreeMap<NodeId, Instant>,
}

impl Subleases {
    /// Subleases a range, and returns the subleased inodes. A new sublease leaves out those in `busy`.
    pub(super) fn give(&mut self, to: Sublessee, range: Range, busy: Mask, now: Instant) -> Option<Mask> {
        let is_full = self.ranges.len() >= resources::scale(SUBLEASES_MAX);
        if is_full || self.barred.get(&to.node).is_some_and(|until| now < *until) {
            return None;
        }
        let unused = Sublease {
            sublessees: Vec::new(),
            inodes: 0,
            changed: 0,
            is_due: false,
            since: now,
            paused_until: now,
        };
        let sublease = self.ranges.entry(range).or_insert(unused);
        if sublease.sublessees.is_empty() && now >= sublease.paused_until {
            sublease.inodes = !(busy | sublease.changed);
            sublease.is_due = false;
        }
        if sublease.is_due {
            return None;
        }
        if !sublease.sublessees.contains(&to) {
            sublease.sublessees.push(to);
        }
        Some(sublease.inodes)
    }

    /// The followers that have a sublease on any of `inodes`.
    pub(super) fn sublessees(&self, inodes: &[InodeId]) -> BTreeSet<NodeId> {
        let places = inodes.iter().copied().map(Range::of);
        let subleases =
            places.filter_map(|(range, bit)| self.ranges.get(&range).filter(|sublease| sublease.covers(bit)));
        subleases.flat_map(|sublease| &sublease.sublessees).map(|sublessee| sublessee.node).collect()
    }

    /// Notes that `inodes` are about to change. Returns their subleases, unless these are being collected.
    pub(super) fn mark_due(&mut self, inodes: &[InodeId], now: Instant) -> Due {
        let mut due = Due::new();
        for (range, bit) in inodes.iter().copied().map(Range::of) {
            if let Some(sublease) = self.ranges.get_mut(&range).filter(|sublease| sublease.covers(bit)) {
                sublease.changed |= bit;
                sublease.paused_until = now + PAUSE;
                sublease.mark_due(range, &mut due);
            }
        }
        due
    }

    /// Forgets what is over, and returns the subleases that are too old.
    pub(super) fn mark_old_due(&mut self, now: Instant) -> Due {
        self.void.retain(|_, until| now < *until);
        self.barred.retain(|_, until| now < *until);
        self.ranges.retain(|_, sublease| !sublease.sublessees.is_empty() || now < sublease.paused_until);
        let mut due = Due::new();
        for (range, sublease) in
            self.ranges.iter_mut().filter(|(_, sublease)| now >= sublease.since + AGE_MAX).take(OLD_MAX)
        {
            sublease.changed = 0;
            sublease.since = now;
            sublease.mark_due(*range, &mut due);
        }
        due
    }

    pub(super) fn returned(&mut self, by: Sublessee, ranges: &[Range]) {
        for range in ranges {
            if let Some(sublease) = self.ranges.get_mut(range) {
                sublease.sublessees.retain(|sublessee| *sublessee != by);
            }
        }
    }

    pub(super) fn bar(&mut self, node: NodeId, now: Instant) {
        self.barred.insert(node, now + BARRED_FOR);
    }

    /// Ends all subleases. The leases that followers have given last `until` then at most.
    pub(super) fn void_all(&mut self, until: Instant) {
        let subleased = std::mem::take(&mut self.ranges)
            .into_iter()
            .filter(|(_, sublease)| !sublease.sublessees.is_empty());
        self.void.extend(subleased.map(|(range, _)| (range, until)));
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
    fn an_inode_that_keeps_changing_is_collected_once_and_its_neighbours_are_subleased_again() {
        let mut subleases = Subleases::default();
        let now = crate::runtime::now();
        let follower = Sublessee { node: NodeId(2), table_id: 1 };
        let busy = [InodeId(7)];
        let (range, bit) = Range::of(busy[0]);
        let due = Due::from([(follower, vec![range])]);
        assert_eq!(subleases.give(follower, range, 0, now), Some(Mask::MAX));
        assert_eq!([(); 2].map(|()| subleases.mark_due(&busy, now)), [due.clone(), Due::new()]);
        assert_eq!(subleases.sublessees(&busy).len(), 1, "the second update waits too");
        assert_eq!(subleases.give(follower, range, 0, now + PAUSE), None, "not returned yet");
        subleases.returned(follower, &[range]);
        assert_eq!(subleases.give(follower, range, 0, now), None);
        assert_eq!(subleases.give(follower, range, 0, now + PAUSE), Some(!bit));
        assert!(subleases.sublessees(&busy).is_empty());
        assert_eq!(subleases.mark_old_due(now + AGE_MAX), due);
        subleases.returned(follower, &[range]);
        assert!(subleases.mark_old_due(now + AGE_MAX).is_empty() && subleases.ranges.is_empty());
    }
}

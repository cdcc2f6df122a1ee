//! Which bytes the claim on a file covers, and which of them have unpublished writes.
//!
//! A recall narrows the claim while a flush holds the state of the file, so this has a lock of its own.
//! Holds: `used` includes every unpublished write, from before the write is buffered. Each list of ranges
//! that goes to the cluster includes them too, so the lists may arrive in any order.
//! Not here: messages (`range_claims`).

use std::ops::Range;

use crate::runtime::{self, Instant};
use crate::types::RangeClaim;

#[derive(Debug)]
pub(super) struct ClaimedRanges {
    /// The number of the claim.
    pub(super) number: u64,
    /// Empty once the claim is narrowed: it takes no further write.
    claimed: Vec<Range<u64>>,
    used: Vec<Range<u64>>,
    pub(super) began: Instant,
    pub(super) last_used: Instant,
}

/// What a writer does about a range that its claim lacks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClaimAction {
    /// Asks for these ranges, and for the last one up to this offset.
    Widen(Vec<Range<u64>>, u64),
    /// Publishes, and begins another claim.
    BeginAnew,
    /// Publishes, and claims the whole file.
    TakeTurns,
}

/// `ranges` with `new`, which is joined with those that it touches, and comes last.
fn join(ranges: &mut Vec<Range<u64>>, new: &Range<u64>) {
    let touching = ranges.extract_if(.., |old| old.start <= new.end && new.start <= old.end);
    let joined = touching.fold(new.clone(), |all, old| all.start.min(old.start)..all.end.max(old.end));
    ranges.push(joined);
}

impl ClaimedRanges {
    pub(super) fn new(number: u64, claimed: Range<u64>) -> Self {
        let now = runtime::now();
        Self { number, claimed: vec![claimed], used: Vec::new(), began: now, last_used: now }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.claimed.contains(&RangeClaim::WHOLE)
    }

    /// The claimed range that has all of `range`.
    pub(super) fn around(&self, range: &Range<u64>) -> Option<Range<u64>> {
        self.claimed.iter().find(|own| own.start <= range.start && range.end <= own.end).cloned()
    }

    /// Notes that all earlier writes are published.
    pub(super) fn forget_used(&mut self) {
        self.used.clear();
    }

    /// True if the claim covers `range`. It then goes on doing so until [`ClaimedRanges::forget_used`].
    pub(super) fn reserve(&mut self, range: &Range<u64>) -> bool {
        let covers = self.around(range).is_some();
        if covers && !range.is_empty() {
            self.note_used(range);
        }
        covers || range.is_empty()
    }

    fn note_used(&mut self, range: &Range<u64>) {
        self.last_used = runtime::now();
        join(&mut self.used, range);
        if self.used.len() > RangeClaim::RANGES_MAX {
            join(&mut self.used, &RangeClaim::WHOLE);
        }
    }

    /// A range that is written on doubles, so a stream needs few commands, and pieces whose length is a power
    /// of two never reach into their neighbours.
    pub(super) fn next(&mut self, lacking: &Range<u64>) -> ClaimAction {
        let mut ranges = self.claimed.clone();
        let continued = ranges.iter().find(|own| (own.start..=own.end).contains(&lacking.start));
        let ahead_to = continued.map_or(0, |own| own.end.saturating_add(own.end - own.start));
        join(&mut ranges, lacking);
        let is_full = ranges.len() > RangeClaim::RANGES_MAX;
        if is_full && lacking.end - lacking.start < RangeClaim::WORTH_LEN_MIN {
            ClaimAction::TakeTurns
        } else if is_full || self.claimed.is_empty() {
            ClaimAction::BeginAnew
        } else {
            self.note_used(lacking);
            ClaimAction::Widen(ranges, ahead_to)
        }
    }

    /// Notes the answer to [`ClaimAction::Widen`].
    pub(super) fn widened(&mut self, last: &Range<u64>) {
        if !self.claimed.is_empty() {
            join(&mut self.claimed, last);
        }
    }

    /// Takes no further write, and returns the ranges that the claim must keep. `None` if it needs all.
    pub(super) fn narrow(&mut self) -> Option<Vec<Range<u64>>> {
        let needs_all = self.used == self.claimed || self.used.contains(&RangeClaim::WHOLE);
        (!needs_all && !self.used.is_empty() && !self.claimed.is_empty()).then(|| {
            self.claimed.clear();
            self.used.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrowed_claim_keeps_the_write_that_waits_for_its_range_and_takes_no_other() {
        let mut claimed = ClaimedRanges::new(1, 0..10);
        assert!(claimed.reserve(&(0..4)) && !claimed.reserve(&(8..12)));
        std::assert_matches!(claimed.next(&(8..12)), ClaimAction::Widen(_, 20));
        assert_eq!(claimed.narrow(), Some(vec![0..4, 8..12]));
        claimed.widened(&(0..20));
        assert!(!claimed.reserve(&(12..13)));
        assert_eq!(claimed.next(&(12..13)), ClaimAction::BeginAnew);
    }
}

//! Orphans in the order in which the leader has found them. Those of one tick are a *round*.
//!
//! So one number says about which orphans a session has been asked, and a few ranges describe the rest.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::InodeId;
use crate::wire::renewal::OrphanSurvey;

/// Most rounds that one keep-alive works through: over half a minute of ticks, or 262,144 orphans.
const ROUNDS_MAX: usize = 256;

/// The first and the last id of a range.
pub(super) type Ids = (InodeId, InodeId);

struct Round {
    orphans: BTreeSet<InodeId>,
    ranges: Vec<Ids>,
}

#[derive(Default)]
pub(super) struct LeaderRounds {
    /// The rounds that still have an orphan. The first number is 1.
    all: BTreeMap<u64, Round>,
    newest: u64,
}

impl LeaderRounds {
    pub(super) const fn newest(&self) -> u64 {
        self.newest
    }

    /// Adds the round after the newest, unless it is empty.
    pub(super) fn push(&mut self, orphans: BTreeSet<InodeId>) {
        if !orphans.is_empty() {
            self.newest += 1;
            let ranges = cover(orphans.iter().map(|id| (*id, *id)).collect());
            self.all.insert(self.newest, Round { orphans, ranges });
        }
    }

    pub(super) fn remove(&mut self, number: u64, orphan: InodeId) {
        let Some(round) = self.all.get_mut(&number) else { return };
        round.orphans.remove(&orphan);
        if round.orphans.is_empty() {
            self.all.remove(&number);
        }
    }

    /// The rounds after `number`, each with its orphans.
    pub(super) fn after(&self, number: u64) -> impl Iterator<Item = (u64, &BTreeSet<InodeId>)> {
        self.all.range(number + 1..).map(|(number, round)| (*number, &round.orphans))
    }

    /// Ranges that contain the orphans of the next rounds after `number`, and the last of these rounds.
    pub(super) fn ranges_after(&self, number: u64) -> Option<(u64, Vec<Ids>)> {
        let next = || self.all.range(number + 1..).take(ROUNDS_MAX);
        Some((*next().last()?.0, cover(next().flat_map(|(_, round)| &round.ranges).copied().collect())))
    }
}

/// At most [`OrphanSurvey::RANGES_MAX`] ranges, in order and apart, that contain `ranges` and as little else
/// as possible.
pub(super) fn cover(mut ranges: Vec<Ids>) -> Vec<Ids> {
    ranges.retain(|(first, last)| first <= last);
    ranges.sort_unstable();
    let Some(&(first, mut last)) = ranges.first() else { return ranges };
    let mut gaps = Vec::new();
    for range in ranges {
        gaps.extend((range.0.0.saturating_sub(last.0) > 1).then_some((last, range.0)));
        last = last.max(range.1);
    }
    gaps.sort_by_key(|(before, after)| std::cmp::Reverse(after.0 - before.0));
    gaps.truncate(OrphanSurvey::RANGES_MAX - 1);
    gaps.sort_unstable();
    let firsts = std::iter::once(first).chain(gaps.iter().map(|gap| gap.1));
    firsts.zip(gaps.iter().map(|gap| gap.0).chain([last])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cover_misses_no_id_and_keeps_the_widest_gaps() {
        let ids = Vec::from_iter((1..200).map(|n| InodeId(n * n)).rev());
        let ranges = cover(ids.iter().map(|id| (*id, *id)).chain([(InodeId(9), InodeId(3))]).collect());
        assert_eq!(ranges.len(), OrphanSurvey::RANGES_MAX);
        assert!(ids.iter().all(|id| ranges.iter().any(|(first, last)| (first..=last).contains(&id))));
        assert!(ranges[1..].iter().all(|(first, last)| first == last), "{ranges:?}");
    }
}

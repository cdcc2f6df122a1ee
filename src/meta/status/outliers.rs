//! [`Outliers`]: which of many like parts are far worse than their peers, step after step.
//!
//! `slow_parts` feeds it with disks and links. Holds: a part is named only after three bad steps, and no
//! longer after three good ones, or after some steps that show neither.

use std::collections::BTreeMap;

use crate::wire::measures::Sum;

/// A part is bad if its mean is this multiple of its peers' mean.
const FACTOR: u64 = 10;
/// Each bad step adds one to the score of a part, and each good step takes one. A part is named from this
/// score until it has none.
const SCORE_MAX: u8 = 3;
/// A part is forgotten after this many steps without a verdict. Readers ask a slow disk only now and then.
const UNJUDGED_MAX: u8 = 9;

/// What a bad step needs, whatever the peers do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Floor {
    /// The amount of a thousand events. Below half of it, a step is good.
    pub(super) per_1000: u64,
    /// The amount of the whole step.
    pub(super) amount: u64,
}

/// A part that has had bad steps. The amounts are those of a thousand events in the last of them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Suspect {
    pub(super) per_1000: u64,
    pub(super) peers_per_1000: u64,
    score: u8,
    unjudged_count: u8,
    is_named: bool,
}

#[derive(Debug)]
pub(super) struct Outliers<K>(BTreeMap<K, Suspect>);

impl<K> Default for Outliers<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Clone + Ord> Outliers<K> {
    /// Judges what each part has done in one step.
    pub(super) fn step(&mut self, parts: &BTreeMap<K, Sum>, floor: Floor) {
        self.0.values_mut().for_each(|suspect| suspect.unjudged_count += 1);
        let active = parts.iter().filter(|(_, sum)| sum.count > 0);
        let mean = |sum: &Sum| sum.amount.saturating_mul(1000) / sum.count;
        let mut sorted = Vec::from_iter(active.map(|(key, sum)| (mean(sum), key, sum.amount)));
        sorted.sort();
        // The lower quartile stands for the peers, because one bad machine spoils many links.
        let quartile = sorted.len().saturating_sub(1) / 4;
        let peers = if sorted.len() > 1 { Some(sorted[quartile].0) } else { None };
        for (per_1000, key, amount) in sorted {
            let stands_out = peers.map(|peers| per_1000 >= peers.saturating_mul(FACTOR));
            if per_1000 < floor.per_1000 / 2 || stands_out == Some(false) {
                if let Some(suspect) = self.0.get_mut(key) {
                    suspect.score -= 1;
                    suspect.unjudged_count = 0;
                }
            } else if let Some(peers_per_1000) = peers
                && per_1000 >= floor.per_1000
                && amount >= floor.amount
            {
                let suspect = self.0.entry(key.clone()).or_default();
                let score = (suspect.score + 1).min(SCORE_MAX);
                let is_named = suspect.is_named || score == SCORE_MAX;
                *suspect = Suspect { per_1000, peers_per_1000, score, unjudged_count: 0, is_named };
            }
        }
        self.0.retain(|_, suspect| suspect.score > 0 && suspect.unjudged_count < UNJUDGED_MAX);
    }

    pub(super) fn named(&self) -> impl Iterator<Item = (&K, &Suspect)> {
        self.0.iter().filter(|(_, suspect)| suspect.is_named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes steps in which each part has one event of this amount, or none for 0. Returns the named parts.
    fn after(outliers: &mut Outliers<usize>, steps: u8, amounts: &[u64]) -> Vec<usize> {
        let sums = amounts.iter().map(|amount| Sum { count: u64::from(*amount > 0), amount: *amount });
        let parts = BTreeMap::from_iter(sums.enumerate());
        (0..steps).for_each(|_| outliers.step(&parts, Floor { per_1000: 100_000, amount: 0 }));
        outliers.named().map(|(key, _)| *key).collect()
    }

    #[test]
    fn a_part_must_be_bad_in_itself_and_against_its_peers() {
        for amounts in [&[1, 1, 30][..], &[200, 300, 900], &[0, 0, 900], &[]] {
            assert!(after(&mut Outliers::default(), 20, amounts).is_empty(), "{amounts:?}");
        }
        assert_eq!(after(&mut Outliers::default(), 3, &[200, 8, 900]), [0, 2]);
    }

    #[test]
    fn a_name_comes_and_goes_after_some_steps() {
        let mut outliers = Outliers::default();
        assert!(after(&mut outliers, 2, &[1, 1, 200]).is_empty());
        assert!(after(&mut outliers, 2, &[1, 1, 0]).is_empty());
        assert_eq!(after(&mut outliers, 1, &[1, 1, 200]), [2]);
        assert_eq!(after(&mut outliers, 2, &[1, 1, 1]), [2]);
        assert!(after(&mut outliers, 1, &[1, 1, 1]).is_empty());
        assert_eq!(after(&mut outliers, 50, &[1, 1, 200]), [2]);
        assert!(after(&mut outliers, UNJUDGED_MAX, &[0, 0, 0]).is_empty());
    }
}

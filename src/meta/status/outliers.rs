//! [`Outliers`]: which of many like parts are far worse than their peers, step after step.
//!
//! `slow_parts` feeds it with disks and links. Holds: a part is named only after three bad steps, and no
//! longer after three good ones, or after some steps that show neither. A step with too few events for a
//! verdict adds to the next one.

use std::collections::BTreeMap;

use crate::wire::measures::Sum;

/// A part is bad if its mean is this multiple of its peers' mean.
pub(super) const FACTOR: u64 = 10;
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

impl Floor {
    /// True if `sum` has the amount of a bad step, or so many events that a bad part would have it.
    const fn can_judge(self, sum: Sum) -> bool {
        sum.amount >= self.amount || sum.count.saturating_mul(self.per_1000) / 1000 >= self.amount
    }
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
pub(super) struct Outliers<K> {
    suspects: BTreeMap<K, Suspect>,
    /// What parts have done since their last verdict.
    unjudged: BTreeMap<K, Sum>,
}

impl<K> Default for Outliers<K> {
    fn default() -> Self {
        Self { suspects: BTreeMap::new(), unjudged: BTreeMap::new() }
    }
}

impl<K: Clone + Ord> Outliers<K> {
    /// Judges what each part has done in one step.
    pub(super) fn step(&mut self, parts: &BTreeMap<K, Sum>, floor: Floor) {
        self.suspects.values_mut().for_each(|suspect| suspect.unjudged_count += 1);
        let earlier = std::mem::take(&mut self.unjudged);
        let mut sorted = Vec::new();
        for (key, new) in parts {
            let mut sum = earlier.get(key).copied().unwrap_or_default();
            sum.add(*new);
            if let Some(per_1000) = sum.amount.saturating_mul(1000).checked_div(sum.count) {
                sorted.push((per_1000, key, sum));
            }
        }
        sorted.sort_by_key(|(per_1000, ..)| *per_1000);
        // The lower quartile stands for the peers, because one bad machine spoils many links.
        let quartile = sorted.len().saturating_sub(1) / 4;
        let peers = if sorted.len() > 1 { Some(sorted[quartile].0) } else { None };
        for (per_1000, key, sum) in sorted {
            if !floor.can_judge(sum) {
                self.unjudged.insert(key.clone(), sum);
                continue;
            }
            let stands_out = peers.map(|peers| per_1000 >= peers.saturating_mul(FACTOR));
            if per_1000 < floor.per_1000 / 2 || stands_out == Some(false) {
                if let Some(suspect) = self.suspects.get_mut(key) {
                    suspect.score -= 1;
                    suspect.unjudged_count = 0;
                }
            } else if let Some(peers_per_1000) = peers
                && per_1000 >= floor.per_1000
                && sum.amount >= floor.amount
            {
                let suspect = self.suspects.entry(key.clone()).or_default();
                let score = (suspect.score + 1).min(SCORE_MAX);
                let is_named = suspect.is_named || score == SCORE_MAX;
                *suspect = Suspect { per_1000, peers_per_1000, score, unjudged_count: 0, is_named };
            }
        }
        self.suspects.retain(|_, suspect| suspect.score > 0 && suspect.unjudged_count < UNJUDGED_MAX);
    }

    pub(super) fn named(&self) -> impl Iterator<Item = (&K, &Suspect)> {
        self.suspects.iter().filter(|(_, suspect)| suspect.is_named)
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

    #[test]
    fn steps_with_few_events_add_up() {
        let mut outliers = Outliers::default();
        for amount in [1, 0, 1, 1, 0, 1, 1, 1] {
            assert_eq!(outliers.named().count(), 0);
            let parts = BTreeMap::from([(0, Sum { count: 1, amount: 0 }), (1, Sum { count: 30, amount })]);
            outliers.step(&parts, Floor { per_1000: 10, amount: 2 });
        }
        assert_eq!(Vec::from_iter(outliers.named().map(|(key, _)| *key)), [1]);
    }
}

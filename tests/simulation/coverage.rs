//! A batch of seeds fails if a feature that it has drawn never takes effect.
//!
//! In a single run, faults may keep any feature from its effect. So a batch that misses an effect goes on
//! with the next seeds that draw it, and fails only when [`TRIES_MAX`] runs have missed it.

use std::collections::{BTreeMap, BTreeSet};

use pohmelfs_base::types::Tier;

use super::effects::{self, Effect};
use super::features::Feature::*;
use super::features::Features;
use super::sites;

/// An effect that shows in a quarter of its runs is missed so often in one batch of 100,000.
const TRIES_MAX: u32 = 40;

/// The effects that the run of a seed should have.
pub fn drawn(seed: u64) -> BTreeSet<Effect> {
    if sites::half_failed::Plan::of(seed).is_some() {
        return [Effect::PromisedLoss].into();
    }
    if let Some(plan) = sites::run::Plan::of(seed) {
        return plan.effects();
    }
    let features = Features::of(seed);
    let can_show = |feature: &_| match feature {
        LateReturn => features.has(Moves),
        AccessTimes => !features.has(Delegations),
        // The second feature sends the same updates, and would hide that the first is idle.
        Snapshots => !features.has(Copies),
        Objects => !features.has(Versions),
        _ => true,
    };
    let mut drawn = BTreeSet::from_iter(features.iter().filter(can_show).map(Effect::Of));
    if features.has(Tiers) {
        drawn.extend([Tier::Fast, Tier::Standard].map(Effect::MoveTo));
    }
    drawn
}

/// The line by which a run reports an effect to its batch.
fn line_of(effect: Effect) -> String {
    format!("EFFECT {effect:?}")
}

/// Ends the output of a run.
pub fn report(seed: u64) {
    for effect in drawn(seed).intersection(&effects::all()) {
        println!("{}", line_of(*effect));
    }
}

#[derive(Default)]
struct Count {
    drawn: u32,
    shown: u32,
}

/// The effects that a batch must show, with the number of runs that have drawn and shown each.
#[derive(Default)]
pub struct Coverage(BTreeMap<Effect, Count>);

impl Coverage {
    pub fn demand(&mut self, effects: impl IntoIterator<Item = Effect>) {
        for effect in effects {
            self.0.entry(effect).or_default();
        }
    }

    /// Adds a run of the batch, with all that it has drawn.
    pub fn add(&mut self, seed: u64, output: &str) {
        self.demand(drawn(seed));
        self.count(seed, output);
    }

    fn count(&mut self, seed: u64, output: &str) {
        for effect in drawn(seed) {
            if let Some(count) = self.0.get_mut(&effect) {
                count.drawn += 1;
                count.shown += u32::from(output.contains(&line_of(effect)));
            }
        }
    }

    fn missing(&self) -> impl Iterator<Item = (&Effect, &Count)> {
        self.0.iter().filter(|(_, count)| count.shown == 0)
    }

    /// Runs those of `seeds` that draw a missing effect. Returns the effects that stay missing.
    pub fn complete(
        mut self,
        mut seeds: impl Iterator<Item = u64>,
        run: impl Fn(u64) -> String,
    ) -> Vec<Effect> {
        while let Some(effect) = self.next_to_try()
            && let Some(seed) = seeds.find(|seed| drawn(*seed).contains(&effect))
        {
            println!("also seed {seed}, for {effect:?}");
            self.count(seed, &run(seed));
        }
        for (effect, Count { drawn, shown }) in &self.0 {
            println!("{effect:?} took effect in {shown} of {drawn} runs");
        }
        self.missing().map(|(effect, _)| *effect).collect()
    }

    fn next_to_try(&self) -> Option<Effect> {
        self.missing().find(|(_, count)| count.drawn < TRIES_MAX).map(|(effect, _)| *effect)
    }
}

#[test]
fn an_effect_may_be_late_but_not_absent() {
    let idle = Effect::Of(Packs);
    let seeds = || (sites::run::HALF_FROM..).filter(|seed| drawn(*seed).contains(&idle));
    let missing_if_shown_by = |run_index: u32| {
        let lucky = seeds().nth(run_index as usize).unwrap();
        let run = |seed| {
            let shown = drawn(seed).into_iter().filter(|effect| *effect != idle || seed == lucky);
            String::from_iter(shown.map(line_of))
        };
        let first = seeds().next().unwrap();
        let mut coverage = Coverage::default();
        coverage.add(first, &run(first));
        coverage.complete(first + 1.., run)
    };
    assert_eq!(missing_if_shown_by(TRIES_MAX - 1), []);
    assert_eq!(missing_if_shown_by(TRIES_MAX), [idle]);
}

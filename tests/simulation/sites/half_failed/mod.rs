//! Clusters that half work, with and without sites: what a seed draws.
//!
//! ```text
//! clients write ──> one or two lasting faults ──> perhaps the link breaks ──> a loss that is called harmless
//! ```
//!
//! `faults` has the faults, `judge` the demands, and `stories` fixed cases.

mod faults;
mod judge;
mod stories;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use self::faults::{DiskFault, Fault, Loss};
use self::judge::Trial;
use super::ledger::Kind;
use super::machines::Shape;
use super::run::{self, any_site};
use crate::effects;

/// From here on, each seed is half-failed. Of the fresh seeds, each third one is.
pub const ALL_FROM: u64 = 2_000_000_000_000;
/// The replicas and write rules of clusters without sites.
const POLICIES: [(u8, u8); 5] = [(3, 2), (3, 2), (3, 2), (2, 2), (3, 3)];

#[derive(Debug)]
pub struct Plan {
    seed: u64,
    shape: Shape,
    kinds: Vec<Kind>,
    pub faults: Vec<Fault>,
    /// The run causes the first of these that the cluster calls harmless.
    losses: Vec<Loss>,
}

fn draw_shape(dice: &mut StdRng) -> Shape {
    let has_sites = dice.random_bool(0.65);
    Shape {
        each: dice.random_range(1..=2),
        preferred: dice.random_bool(0.7).then(|| any_site(dice)),
        has_sites,
        has_fast_tier: has_sites && dice.random_bool(0.15),
        is_hasty: dice.random_bool(0.7),
        plain_policy: (!has_sites).then(|| *POLICIES.choose(dice).unwrap()),
        ..Shape::FIVE
    }
}

impl Plan {
    /// `None` if the run of this seed is of another kind.
    pub fn of(seed: u64) -> Option<Self> {
        let is_fresh = (run::HALF_FROM..run::ALL_FROM).contains(&seed);
        let is_half_failed = seed >= ALL_FROM || (is_fresh && seed.is_multiple_of(3));
        if !is_half_failed {
            return None;
        }
        let dice = &mut StdRng::seed_from_u64(seed);
        let mut shape = draw_shape(dice);
        let mut kinds = vec![Kind::Inline, Kind::Block];
        kinds.extend(shape.has_fast_tier.then_some(Kind::Fast));
        kinds.extend((shape.each == 2 && dice.random_bool(0.2)).then_some(Kind::Coded));
        let count: u32 = dice.random_range(1..=2);
        let mut faults = Vec::from_iter((0..count).map(|_| Fault::draw(shape, dice)));
        faults.extend((shape.has_sites && dice.random_bool(0.35)).then_some(Fault::Cut));
        // Only the log of a metadata server hangs. With short logs, it would keep up by Raft snapshots.
        shape.is_hasty &= !faults.iter().any(|fault| matches!(fault, Fault::MetaDisk(_, DiskFault::Hung)));
        let mut losses = Loss::all(shape);
        losses.shuffle(dice);
        // A wrong promise is most likely about a large part that still works.
        if dice.random_bool(0.8) {
            let broken = Vec::from_iter(faults.iter().flat_map(|fault| fault.servers(shape)));
            let is_sound = |node: &_| !broken.contains(node);
            losses.sort_by_key(|loss| loss.servers(shape).into_iter().filter(is_sound).count());
            losses.reverse();
        }
        Some(Self { seed, shape, kinds, faults, losses })
    }

    /// Runs in this thread, and panics at the first broken rule. Returns a summary.
    pub fn run(&self) -> String {
        println!("{self:?}");
        let mut trial = Trial::new(self.seed, self.shape, &self.kinds);
        for fault in &self.faults {
            trial.suffer(*fault);
        }
        let loss = trial.cause_promised_loss(&self.losses);
        if loss.is_some() {
            effects::note_promised_loss();
        }
        format!("half-failed, loss {loss:?}, {}", trial.world.summary(self.faults.len()))
    }
}

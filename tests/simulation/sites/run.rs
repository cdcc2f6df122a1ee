//! The run of a seed with two sites.
//!
//! ```text
//! both sites write ──> outages, one after the other ──> in step ──> a site is wiped ──> all is read
//! ```
//!
//! An outage often begins before the sites have caught up after the last one.

use std::collections::BTreeSet;
use std::time::Duration;

use pohmelfs_base::types::ROOT_INODE;
use pohmelfs_base::types::sites::{Site, SiteOrder, SiteState};
use pohmelfs_kit::judges::Clock;
use pohmelfs_kit::judges::workload::Work;
use pohmelfs_transport::net::simulated::HostId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use super::ledger::Kind;
use super::machines::{LOCKERS, OUTSIDE, Shape, TIE_BREAKER};
use super::world::{World, about_sites};
use crate::effects::Effect;
use crate::features::Feature;
use crate::lockers;

/// From here on, each odd seed has two sites. Lower seeds keep the runs in which they once found bugs.
pub const HALF_FROM: u64 = 100_000_000_000;
/// From here on, each seed has two sites.
pub const ALL_FROM: u64 = 1_000_000_000_000;
/// For how long the lockers work.
const LOCKING: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Cut,
    OneWayCut,
    /// The site reaches neither the other one nor the tie-breaker.
    Isolation,
    /// The link is down and up for so many milliseconds in turn.
    Flapping(u64, u64),
    /// The site loses power, with its clients.
    PowerCut,
    /// The servers of the site are killed, and its clients go on.
    Kill,
    /// All servers lose power.
    Blackout,
    MachineOff,
    Slow,
}

#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// If true, it waits until no site goes on alone, and so often strikes during the catching up.
    awaits_return: bool,
    after_ms: u64,
    fault: Fault,
    site: Site,
    lacks_tie_breaker: bool,
    /// If true, and a site must go on, `span_ms` begins when it has.
    awaits_winner: bool,
    span_ms: u64,
    kills_leader: bool,
}

#[derive(Debug)]
pub struct Plan {
    seed: u64,
    shape: Shape,
    kinds: Vec<Kind>,
    has_lockers: bool,
    is_tie_breaker_far: bool,
    pub outages: Vec<Outage>,
    /// The site that is wiped, unless one is ahead after the outages.
    victim: Site,
    /// For how long the other site is slow before that.
    slow_ms: Option<u64>,
}

pub(super) fn any_site(dice: &mut StdRng) -> Site {
    if dice.random() { Site::First } else { Site::Second }
}

impl Outage {
    fn draw(dice: &mut StdRng) -> Self {
        let fault = match dice.random_range(0..16) {
            0..3 => Fault::Cut,
            3..5 => Fault::OneWayCut,
            5 => Fault::Isolation,
            6..9 => Fault::Flapping(dice.random_range(100..3000), dice.random_range(50..2500)),
            9..11 => Fault::PowerCut,
            11..13 => Fault::Kill,
            13 => Fault::Blackout,
            14 => Fault::MachineOff,
            _ => Fault::Slow,
        };
        Self {
            awaits_return: dice.random(),
            after_ms: dice.random_range(0..1000),
            fault,
            site: any_site(dice),
            lacks_tie_breaker: dice.random_bool(0.15),
            awaits_winner: dice.random_bool(0.7),
            span_ms: dice.random_range(100..3500),
            kills_leader: dice.random_bool(0.3),
        }
    }

    /// True if a site must go on without an operator.
    fn has_winner(self, world: &mut World) -> bool {
        let view = world.view().unwrap();
        let may_go_on = match self.fault {
            Fault::Cut | Fault::OneWayCut => Site::BOTH.into_iter().any(|site| view.sites.has_all(site)),
            Fault::Isolation | Fault::PowerCut | Fault::Kill => view.sites.has_all(self.site.other()),
            Fault::MachineOff | Fault::Slow => view.sites.state == SiteState::InStep,
            Fault::Flapping(..) | Fault::Blackout => false,
        };
        may_go_on && view.silent.is_empty() && !self.lacks_tie_breaker
    }

    /// Returns the hosts that are down.
    fn begin(self, world: &mut World) -> Vec<HostId> {
        let site = self.site;
        let mut down = Vec::new();
        match self.fault {
            Fault::Cut => world.cut(&Site::BOTH),
            Fault::OneWayCut => world.cut(&[site]),
            Fault::Isolation => {
                world.cut(&Site::BOTH);
                world.cut_from_tie_breaker(site, true);
            }
            Fault::Flapping(..) => {}
            Fault::PowerCut => down = world.shape.room(site),
            Fault::Kill => down = world.shape.machines(site),
            Fault::Blackout => down.extend(world.shape.founders()),
            Fault::MachineOff => down.push(world.shape.machines(site)[0]),
            Fault::Slow => world.set_slow(site, true),
        }
        if self.lacks_tie_breaker && !down.contains(&TIE_BREAKER) {
            down.push(TIE_BREAKER);
        }
        if self.fault == Fault::Kill {
            world.kill(&down);
        } else if !down.is_empty() {
            world.power_off(&down);
        }
        down
    }

    fn strike(self, world: &mut World) {
        if self.awaits_return {
            world.await_view("the absent site", |view| view.is_some_and(|view| view.sites.only().is_none()));
        }
        world.pass(self.after_ms);
        let awaits_winner = self.awaits_winner && self.has_winner(world);
        world.ledger.tell(&format!("{self:?}"));
        let since = world.at;
        let down = self.begin(world);
        if awaits_winner {
            world.await_winner();
        }
        for half in 0..2 {
            if let Fault::Flapping(down_ms, up_ms) = self.fault {
                for _ in 0..self.span_ms.div_ceil(down_ms + up_ms) {
                    world.cut(&Site::BOTH);
                    world.pass(down_ms);
                    world.cut(&[]);
                    world.pass(up_ms);
                }
            } else {
                world.pass(self.span_ms / 2);
            }
            let leader = world.leader;
            if half == 0 && self.kills_leader && !down.contains(&leader) {
                world.kill(&[leader]);
                world.pass(300);
                world.start(&[leader]);
            }
        }
        if matches!(self.fault, Fault::Cut | Fault::OneWayCut | Fault::Isolation) {
            world.judge_cut(since);
            world.cut(&[]);
        }
        match self.fault {
            Fault::Isolation => world.cut_from_tie_breaker(self.site, false),
            Fault::Slow => world.set_slow(self.site, false),
            _ => {}
        }
        if !down.is_empty() {
            world.start(&down);
        }
    }
}

impl Plan {
    /// `None` if the run of this seed has no sites. Only for seeds that `half_failed` does not take.
    pub fn of(seed: u64) -> Option<Self> {
        if seed < HALF_FROM || (seed < ALL_FROM && seed.is_multiple_of(2)) {
            return None;
        }
        let dice = &mut StdRng::seed_from_u64(seed);
        let shape = Shape {
            each: dice.random_range(1..=2),
            preferred: dice.random_bool(0.6).then(|| any_site(dice)),
            has_sites: dice.random_bool(0.8),
            has_fast_tier: dice.random_bool(0.2),
            has_keys: dice.random_bool(0.25),
            has_data_apart: false,
            is_hasty: dice.random_bool(0.8),
            ..Shape::FIVE
        };
        let kinds = Vec::from_iter(Kind::ALL.into_iter().filter(|kind| match kind {
            Kind::Inline | Kind::Block => true,
            Kind::Packed => dice.random(),
            Kind::Coded => shape.each == 2 && dice.random_bool(0.5),
            Kind::Fast => shape.has_fast_tier,
            Kind::Late => dice.random_bool(0.25),
        }));
        let count: u32 = dice.random_range(1..=if shape.is_hasty { 3 } else { 2 });
        Some(Self {
            seed,
            shape,
            kinds,
            has_lockers: dice.random_bool(0.25),
            is_tie_breaker_far: dice.random(),
            outages: (0..count).map(|_| Outage::draw(dice)).collect(),
            victim: any_site(dice),
            slow_ms: dice.random_bool(0.3).then(|| dice.random_range(200..1500)),
        })
    }

    /// What the run should show. The shape and the outages need no evidence, because nothing can refuse them.
    pub fn effects(&self) -> BTreeSet<Effect> {
        let lockers = self.has_lockers.then_some(Effect::Of(Feature::Lockers));
        self.kinds.iter().copied().map(Effect::SiteWrite).chain(lockers).collect()
    }

    fn start_lockers(&self, world: &mut World, history: &lockers::History) -> [JoinHandle<()>; 2] {
        let ledger = world.ledger.clone();
        let clock = Clock::new(move || u64::try_from(ledger.now().as_nanos()).unwrap());
        let work = Work::new(clock, self.shape.addresses(), ROOT_INODE, 2, 100, LOCKING);
        world.start(&LOCKERS);
        [0, 1].map(|machine: usize| {
            let program = lockers::run(self.seed, machine, work.clone(), history.clone(), world.at + LOCKING);
            world.spawn(LOCKERS[machine], program)
        })
    }

    /// Runs in this thread, and panics at the first broken rule. Returns a summary.
    pub fn run(&self) -> String {
        println!("{self:?}");
        let mut world = World::new(self.seed, self.shape);
        let history = lockers::History::default();
        world.start_writers(&self.kinds);
        if self.is_tie_breaker_far {
            world.move_tie_breaker_away();
        }
        let lockers = self.has_lockers.then(|| self.start_lockers(&mut world, &history));
        if !self.shape.has_sites {
            world.order(about_sites(SiteOrder::Set(self.shape.plan())));
            // Writers that have not heard of the sites yet would confuse the judge of cuts.
            world.await_view("all clients to learn of the sites", |view| {
                view.is_some_and(|view| view.waivers.is_empty())
            });
        }
        self.outages.iter().for_each(|outage| outage.strike(&mut world));
        let victim = world.view().and_then(|view| view.sites.ahead()).unwrap_or(self.victim);
        world.await_in_step();
        if let Some(millis) = self.slow_ms {
            world.set_slow(victim.other(), true);
            world.pass(millis);
            world.await_in_step();
        }
        world.outlive(victim);
        if let Some(tasks) = lockers {
            tasks.into_iter().for_each(|task| world.join("the lockers", task));
            let broken = world.run(OUTSIDE, "the judge of the lockers", history.judge());
            if !broken.is_empty() {
                world.fail(&broken.join("\n"));
            }
        }
        format!("two sites, {}", world.summary(self.outages.len()))
    }
}

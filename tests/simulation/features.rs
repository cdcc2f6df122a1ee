//! What a run has besides its faults at random times. Each feature is drawn by itself, so that any two of
//! them meet, unless they exclude each other. Each needs evidence that it took effect (`effects`).

use std::collections::BTreeSet;
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::faults::Fault;
use super::moves;
use super::run::{FULL_FROM, Plan};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x6665_6174_7572_6573;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// A rolling upgrade: the founders know only the level of the last release, until they restart in a
    /// founded cluster. One is never upgraded.
    OlderServer,
    /// Metadata servers are added and removed (`members`).
    Newcomers,
    /// All servers and clients have keys.
    Keys,
    /// Clients write back, and run the workload of `delegations` in place of the recorded one.
    Delegations,
    /// Clients report some of their reads, as mounts do to update access times.
    AccessTimes,
    /// The election timers of the metadata servers differ.
    UnequalTimers,
    /// Files are compacted and converted while clients write them (`rewrites`).
    Rewrites,
    /// Data servers join, are drained and are lost (`moves`).
    Moves,
    /// Faults strike just as a server wins an election.
    Ambushes,
    /// Bits flip in many blocks.
    MuchRot,
    /// A follower falls silent while it gives leases.
    SilentSublessee,
    /// A quota and a trash (`judges::tenants`).
    Quotas,
    /// Snapshots of files with unpublished writes (`judges::snapshots`).
    Snapshots,
    /// Conditional puts and removals of objects (`judges::objects`).
    Objects,
    /// Files of several users are sent, received and rolled back (`judges::copies`).
    Copies,
    /// Syncs of some servers take up to two seconds (`slowness`).
    SlowDisks,
    /// Some hosts are behind lines of a few Mbit/s, with delays and queues.
    SlowLinks,
    /// Large packets of one server vanish.
    SmallPackets,
    /// A machine is suspended while it writes (`sleepers`).
    Sleepers,
    /// Several clients write one file, and fill one directory (`sharers`).
    Sharers,
    /// Blocks are forwarded, and coded while they are written (`large_files`).
    LargeFiles,
    /// Faults last until an update has completed beside them (`progress`).
    Progress,
    /// A copy of a tree is kept by the feed of changes (`mirror`).
    Mirror,
    /// Clients update a file under locks, and lose them with their sessions (`lockers`).
    Lockers,
    /// Fast data servers join and lose power, and files move between the tiers (`tiers`).
    Tiers,
    /// A data server comes back from a power cut just after it counts as lost, if blocks move (`moves`).
    LateReturn,
    /// The disk of a data server is replaced (`new_disks`). Not beside moves, which may lose replicas too.
    NewDisk,
    /// The tables of leases, leased records and delegated records are so small that they evict all the time.
    TinyCaches,
    /// Small files are packed as soon as they are written (`packs`).
    Packs,
    /// A change of a few extents is a long edit (`editors`).
    LongEdits,
    /// So many sessions are open that the leader asks about ranges of orphans.
    Crowd,
    /// Raft snapshots are so frequent that faults strike them, and a short absence needs one.
    ShortLogs,
    /// A bucket is sealed beside a writer, and gets versions and locks (`versions`).
    Versions,
    /// The disks of the data servers move few bytes a second, and clients keep them busy (`busy_disks`).
    BusyDisks,
    /// Clients change one file through mappings (`mappers`).
    Mappers,
}

use Feature::*;

impl Feature {
    pub fn named(name: &str) -> Self {
        let all = Vec::from_iter(CHANCES.iter().map(|(feature, _)| *feature));
        let found = all.iter().find(|feature| format!("{feature:?}") == name);
        *found.unwrap_or_else(|| panic!("{name} is none of the features {all:?}"))
    }
}

/// Each feature with its chance, in the order of the draw.
const CHANCES: &[(Feature, f64)] = &[
    (OlderServer, 0.06),
    (Newcomers, 0.25),
    (Keys, 0.5),
    (Delegations, 0.4),
    (AccessTimes, 0.4),
    (UnequalTimers, 0.3),
    (Rewrites, 0.5),
    (Moves, 0.35),
    (Ambushes, 0.125),
    (MuchRot, 0.125),
    (SilentSublessee, 0.8),
    (Quotas, 0.5),
    (Snapshots, 0.5),
    (Objects, 0.5),
    (Copies, 0.5),
    (SlowDisks, 0.2),
    (SlowLinks, 0.2),
    (SmallPackets, 0.1),
    (Sleepers, 0.3),
    (Progress, 1.0),
    (Sharers, 0.3),
    (LargeFiles, 0.4),
    (Mirror, 0.5),
    (Lockers, 0.4),
    (Tiers, 0.2),
    (LateReturn, 0.6),
    (NewDisk, 0.3),
    (TinyCaches, 0.3),
    (Packs, 0.4),
    (LongEdits, 0.3),
    (Crowd, 0.2),
    (ShortLogs, 0.35),
    (Versions, 0.75),
    (BusyDisks, 0.2),
    (Mappers, 0.3),
];

/// Lower seeds lack [`Versions`]: tests and `scripts/simulate --broken` rely on the course of their runs.
const VERSIONS_FROM: u64 = FULL_FROM + 500;
/// The same for [`BusyDisks`].
const BUSY_DISKS_FROM: u64 = FULL_FROM + 1000;
/// The same for [`Mappers`].
const MAPPERS_FROM: u64 = FULL_FROM + 1500;

/// These seeds are for long batches about the queues of the disks. All have [`BusyDisks`], and they leave
/// out what costs time but gives the data servers no work while their disks are slow.
pub const DISK_SEEDS: Range<u64> = 50_000_000_000..60_000_000_000;
/// The other features that [`DISK_SEEDS`] draw.
const OF_DISKS: [Feature; 11] = [
    Delegations,
    Rewrites,
    Moves,
    MuchRot,
    SlowDisks,
    SlowLinks,
    Progress,
    LargeFiles,
    Tiers,
    LateReturn,
    NewDisk,
];

/// These make names that the history does not record, so the judges could not explain the recorded workload
/// beside them. They need [`Delegations`].
const UNRECORDED: [Feature; 6] = [Quotas, Snapshots, Objects, Copies, Mirror, Versions];

#[derive(Clone, Debug, Default)]
pub struct Features(BTreeSet<Feature>);

impl Features {
    pub fn of(seed: u64) -> Self {
        if let Some((_, features)) = super::BROKE_ONCE.iter().find(|(broke, _)| *broke == seed) {
            return features.iter().copied().collect();
        }
        let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
        let is_of_disks = DISK_SEEDS.contains(&seed);
        let mut drawn = Self::from_iter(is_of_disks.then_some(BusyDisks));
        for &(feature, chance) in CHANCES {
            let fits = (seed >= FULL_FROM || feature == Newcomers)
                && (seed >= VERSIONS_FROM || feature != Versions)
                && (seed >= BUSY_DISKS_FROM || feature != BusyDisks)
                && (seed >= MAPPERS_FROM || feature != Mappers)
                && (!is_of_disks || OF_DISKS.contains(&feature))
                && !((drawn.has(Moves) || drawn.has(Tiers)) && feature == NewDisk)
                && (drawn.has(Delegations) || !UNRECORDED.contains(&feature));
            if dice.random_bool(chance) && fits {
                drawn.0.insert(feature);
            }
        }
        drawn
    }

    pub fn iter(&self) -> impl Iterator<Item = Feature> {
        self.0.iter().copied()
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.0.contains(&feature)
    }
}

impl FromIterator<Feature> for Features {
    fn from_iter<T: IntoIterator<Item = Feature>>(features: T) -> Self {
        Self(features.into_iter().collect())
    }
}

/// The names of the features of a plan, and of the kinds of its faults.
fn traits(plan: &Plan) -> BTreeSet<String> {
    let kinds = plan.disturbances.iter().flatten().map(|timed| match &timed.fault {
        Fault::Moves(moves::Event::Order(order)) => ("Moves:", format!("{order:?}")),
        Fault::Moves(event) => ("Moves:", format!("{event:?}")),
        Fault::Members(_) => ("", format!("{Newcomers:?}")),
        fault => ("", format!("{fault:?}")),
    });
    let kinds = kinds.map(|(family, text)| format!("{family}{}", text.split(['(', ' ']).next().unwrap()));
    plan.features.0.iter().map(|feature| format!("{feature:?}")).chain(kinds).collect()
}

#[test]
fn any_two_features_or_faults_meet_unless_they_exclude_each_other() {
    let plans: Vec<_> = (FULL_FROM..BUSY_DISKS_FROM + 2000).map(|seed| traits(&Plan::of(seed))).collect();
    let all: BTreeSet<&String> = plans.iter().flatten().collect();
    assert!(CHANCES.iter().all(|(feature, _)| all.contains(&format!("{feature:?}"))), "{all:?}");
    assert!(all.iter().any(|name| *name == "Moves:Drain") && all.iter().any(|name| *name == "Moves:Lose"));
    for one in &all {
        let met: BTreeSet<&String> = plans.iter().filter(|plan| plan.contains(*one)).flatten().collect();
        for other in &all {
            let is_excluded = [(one, other), (other, one)].iter().any(|(a, b)| {
                ["NewDisk", "SwapDisk"].contains(&a.as_str()) && (b.starts_with("Moves") || **b == "Tiers")
            });
            assert_eq!(met.contains(other), !is_excluded, "{one} with {other}");
        }
    }
}

#[test]
fn the_seeds_of_the_disks_all_have_busy_disks_and_nothing_unrelated() {
    let all = Vec::from_iter(DISK_SEEDS.take(200).map(Features::of));
    assert!(all.iter().all(|features| features.has(BusyDisks)));
    let drawn = BTreeSet::from_iter(all.iter().flat_map(Features::iter));
    assert_eq!(drawn, BTreeSet::from_iter(OF_DISKS.into_iter().chain([BusyDisks])));
}

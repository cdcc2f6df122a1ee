//! The test makes random calls on two mounts in write-back mode, and the same calls on a local directory.
//! After each call, the mounts must show the same as the local directory. Nothing is flushed between the
//! calls. Meanwhile servers and mounts are killed and stopped.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, lgetxattr, lsetxattr};

use super::two_mounts::steps;
use super::write_back::{WRITE_BACK, contents, stats};

const CALLS_OF_A_ROUND: u32 = 40;
/// Number of rounds from one fault to the next in a long run. A short run has a fault in every round.
const ROUNDS_OF_A_FAULT: u32 = 25;
/// A stopped mount continues after this time: its leases are over by then, but its session is not.
const STOPPED_FOR: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    StopLeader,
    KillDataServer,
    StopDataServer,
    KillMount,
    StopMount,
}

const FAULTS: [Fault; 6] = [
    Fault::KillLeader,
    Fault::KillDataServer,
    Fault::StopMount,
    Fault::StopLeader,
    Fault::KillMount,
    Fault::StopDataServer,
];

/// Makes one random call below `root`; the same seed gives the same call. Some writes leave their file open,
/// and add it to `open`.
fn call(root: &Path, seed: u64, open: &mut Vec<File>) -> io::Result<()> {
    let mut dice = StdRng::seed_from_u64(seed);
    let [path, other] =
        [(); 2].map(|()| root.join(["a", "b", "c", "d", "e", "d/a", "d/b", "e/a"][dice.random_range(0..8)]));
    let bytes = contents(dice.random());
    let at = dice.random_range(0..9000);
    match dice.random_range(0..19) {
        0..4 => fs::write(path, bytes),
        4 => OpenOptions::new().append(true).open(path)?.write_all(&bytes),
        5 | 6 => {
            let file = OpenOptions::new().write(true).open(path)?;
            file.write_all_at(&bytes, at).map(|()| open.push(file))
        }
        7 => OpenOptions::new().write(true).open(path)?.set_len(at),
        8 => fs::create_dir(root.join(if dice.random() { "d" } else { "e" })),
        9 => fs::remove_dir(path),
        10 => fs::remove_file(path),
        11 | 12 => fs::rename(&path, &other),
        13 => fs::hard_link(path, other),
        14 => std::os::unix::fs::symlink("no/where", path),
        15 => {
            std::os::unix::fs::chown(&path, Some(dice.random_range(0..9)), None)?;
            fs::set_permissions(path, fs::Permissions::from_mode(dice.random_range(0..0o777)))
        }
        16 => Ok(lsetxattr(path, "user.mark", &at.to_le_bytes(), XattrFlags::empty())?),
        17 => {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            Ok(fallocate(OpenOptions::new().write(true).open(path)?, punch, at, at + 1)?)
        }
        _ => {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(at);
            File::open(&path)?.set_modified(time)?;
            assert_eq!(fs::metadata(path)?.modified()?, time);
            Ok(())
        }
    }
}

/// One line for each name below `dir`. If `of_cluster` is true, the lines also have inode numbers, times and
/// block counts. These are equal on two mounts, but differ on a local disk.
fn describe(dir: &Path, of_cluster: bool) -> Vec<String> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let line = |path: &PathBuf| {
        let m = fs::symlink_metadata(path).unwrap();
        let mut mark = [0; 8];
        let has_mark = lgetxattr(path, "user.mark", &mut mark).is_ok();
        let file = m
            .is_file()
            .then(|| (m.len(), m.nlink(), pohmelfs_base::types::Checksum::of(&fs::read(path).unwrap())));
        let below = m.is_dir().then(|| describe(path, of_cluster).join(", "));
        let own = of_cluster.then(|| (m.ino(), m.modified().unwrap(), m.ctime(), m.ctime_nsec(), m.blocks()));
        format!("{:?}", (path.file_name(), m.mode(), m.uid(), has_mark, mark, file, below, own))
    };
    paths.iter().map(line).collect()
}

/// A series of calls in one directory. Each round uses a new directory, because a mount that has just given
/// up an inode does not become its holder again for a while.
struct Round {
    /// The directory on each mount, and on the local disk.
    roots: [PathBuf; 3],
    /// The mount that makes the next call.
    side: usize,
    /// If true, the result of each call is read through a random mount. If false, it is read through the
    /// mount `side`, which can therefore keep the inodes that it holds.
    is_shared: bool,
    open: Vec<File>,
}

impl Round {
    fn begin(roots: [PathBuf; 3], number: u32, dice: &mut StdRng) -> Self {
        let side = dice.random_range(0..2);
        for root in [&roots[side], &roots[2]] {
            fs::create_dir_all(root.join("d")).unwrap();
            ["a", "b", "d/a"].iter().for_each(|name| fs::write(root.join(name), contents(number)).unwrap());
        }
        Self { roots, side, is_shared: number % 4 == 3, open: Vec::new() }
    }

    fn step(&mut self, dice: &mut StdRng) {
        let seed = dice.random();
        let [here, there] = [self.side, 2]
            .map(|at| call(&self.roots[at], seed, &mut self.open).map_err(|e| e.raw_os_error()));
        assert_eq!(here, there, "call {seed} in {:?}", self.roots[self.side]);
        if dice.random_ratio(1, if self.is_shared { 2 } else { 30 }) {
            self.side = 1 - self.side;
        }
        let root = &self.roots[if self.is_shared { dice.random_range(0..2) } else { self.side }];
        assert_eq!(describe(root, false), describe(&self.roots[2], false), "call {seed} in {root:?}");
    }

    fn end(mut self) {
        self.open.clear();
        let [here, there] = [self.side, 1 - self.side].map(|at| &self.roots[at]);
        assert_eq!(describe(here, true), describe(there, true), "{here:?}");
        assert_eq!(describe(there, false), describe(&self.roots[2], false), "{there:?}");
    }
}

struct World {
    cluster: Cluster,
    mounts: [Mount; 2],
    flags: &'static [&'static str],
    /// Two totals over all mounts: the changes in their logs, and the inodes that were recalled from them.
    counts: [u64; 2],
}

impl World {
    /// Brings back any server that the previous fault has killed or stopped, and then causes `fault`.
    async fn strike(&mut self, fault: Fault, round: &mut Round, dice: &mut StdRng) {
        self.heal().await;
        let leader = self.cluster.leader().await;
        let data = dice.random_range(self.cluster.data_indexes());
        let side = round.side;
        match fault {
            Fault::KillLeader => self.cluster.nodes[leader].kill(),
            Fault::StopLeader => self.cluster.nodes[leader].pause(),
            Fault::KillDataServer => self.cluster.nodes[data].kill(),
            Fault::StopDataServer => self.cluster.nodes[data].pause(),
            Fault::KillMount => {
                // Sync first, because a killed mount loses unsynced changes. A sync releases no inodes, so
                // the mount still holds them when it dies.
                round.open.drain(..).for_each(|file| file.sync_all().unwrap());
                File::open(&round.roots[side]).unwrap().sync_all().unwrap();
                self.count(side);
                self.mounts[side].kill();
                self.mounts[side] =
                    Mount::start(&self.cluster, &format!("{:x}", dice.random::<u32>()), self.flags).await;
                round.roots[side] = self.mounts[side].path(round.roots[2].file_name().unwrap());
            }
            Fault::StopMount => {
                let stopped = &self.mounts[side];
                stopped.pause();
                std::thread::scope(|scope| {
                    scope.spawn(|| {
                        std::thread::sleep(STOPPED_FOR);
                        stopped.resume();
                    });
                    round.side = 1 - side;
                    round.step(dice);
                });
                round.side = side;
            }
        }
    }

    async fn heal(&mut self) {
        for node in &mut self.cluster.nodes {
            if node.is_paused() {
                node.resume();
            } else if !node.is_started() {
                node.start();
            }
        }
        self.cluster.ready().await;
    }

    fn count(&mut self, side: usize) {
        let stats = stats(&self.cluster, &self.mounts[side]);
        assert_eq!(stats.lost_changes, 0, "{stats:?}");
        self.counts = [self.counts[0] + stats.logged_changes, self.counts[1] + stats.owned_recalls];
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_mounts_equal_a_local_directory_while_servers_and_mounts_die() {
    run(WRITE_BACK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of two_mounts_equal_a_local_directory_while_servers_and_mounts_die"]
async fn two_mounts_with_notify_equal_a_local_directory() {
    run(super::notify::NOTIFY).await;
}

async fn run(flags: &'static [&'static str]) {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(3, 3).await;
    cluster.at_newest_level().await;
    let mounts = [Mount::start(&cluster, "a", flags).await, Mount::start(&cluster, "b", flags).await];
    let mut world = World { cluster, mounts, flags, counts: [0; 2] };
    let local = tempfile::tempdir().unwrap();
    let mut dice = StdRng::seed_from_u64(seed());
    let rounds = steps().div_ceil(CALLS_OF_A_ROUND);
    let period = (rounds / 8).clamp(1, ROUNDS_OF_A_FAULT);
    for number in 0..rounds {
        let [a, b] = &world.mounts;
        let roots = [&a.dir, &b.dir, local.path()].map(|root| root.join(number.to_string()));
        let mut round = Round::begin(roots, number, &mut dice);
        let fault_at = (number % period == 0).then(|| dice.random_range(0..CALLS_OF_A_ROUND));
        for step in 0..CALLS_OF_A_ROUND {
            if fault_at == Some(step) {
                let fault = FAULTS[(number / period) as usize % FAULTS.len()];
                println!("round {number}, call {step}: {fault:?}");
                world.strike(fault, &mut round, &mut dice).await;
            }
            round.step(&mut dice);
        }
        round.end();
    }
    world.heal().await;
    (0..2).for_each(|side| world.count(side));
    let [changes, recalls] = world.counts;
    println!("{changes} changes were logged, {recalls} inodes recalled");
    assert!(changes > 0 && recalls > 0);
    assert_eq!(world.cluster.check().await, Vec::<String>::new());
}

//! What a released program has stored must open, with all its contents, and must work after an upgrade.
//!
//! The stories are in `reopen.py`, which shares its code with the program that stores the archives.

use std::path::Path;
use std::process::{Child, Command};

use pohmelfs_base::types::Level;
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::node::program_path;

/// A kind of archive, which each release from the level `first` on has stored.
struct Archives {
    name: &'static str,
    first: u16,
}

const STOPPED: Archives = Archives { name: "level", first: 2 };
const DUMPS: Archives = Archives { name: "dump", first: 2 };
const VOTERS: Archives = Archives { name: "voters", first: 7 };

/// The only level whose stored voters must migrate before they serve.
const MIGRATING: u16 = 7;

impl Archives {
    fn has(&self, level: u16) -> bool {
        let path = format!("{}/tests/stored/{}-{level}.tar.xz", env!("CARGO_MANIFEST_DIR"), self.name);
        Path::new(&path).exists()
    }

    /// The newest level gets its archives when it is released, and each older one is released.
    fn levels(&self) -> Vec<u16> {
        let newest = Level::NEWEST.0;
        (self.first..newest).chain(self.has(newest).then_some(newest)).collect()
    }
}

/// The story gets a network of its own, because voters have stored their ports.
fn start(story: &str, level: u16) -> Child {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount-proc", "--pid", "--kill-child"]);
    command.args(["python3", "-B", "-m", "stored.reopen", story]).env("PYTHONPATH", crate::PYTHON_PATH);
    command.arg(program_path()).arg(level.to_string()).arg(Level::NEWEST.to_string());
    command.spawn().unwrap()
}

async fn run(story: &str, levels: &[u16]) {
    let has_namespaces = Command::new("unshare").args(["--net", "true"]).status().is_ok_and(|s| s.success());
    if !has_namespaces || !Path::new("/dev/fuse").exists() {
        return pohmelfs_kit::skip("namespaces and mounts need root and /dev/fuse");
    }
    // The clusters are small and mostly wait, so two share one turn.
    let _turn = Turn::take().await;
    let mut failed = Vec::new();
    for pair in levels.chunks(2) {
        let children = Vec::from_iter(pair.iter().map(|level| (level, start(story, *level))));
        for (level, mut child) in children {
            if !child.wait().unwrap().success() {
                failed.push(level);
            }
        }
    }
    assert!(failed.is_empty(), "the story `{story}` has failed at the levels {failed:?}");
}

#[test]
fn each_released_level_has_its_archives() {
    for archives in [STOPPED, DUMPS, VOTERS] {
        for level in archives.levels() {
            let name = archives.name;
            assert!(
                archives.has(level),
                "{name}-{level}.tar.xz is missing: run scripts/helpers/store-cluster"
            );
        }
    }
}

#[tokio::test]
async fn a_cluster_of_each_released_level_opens_and_is_upgraded_and_written() {
    run("stopped", &STOPPED.levels()).await;
}

#[tokio::test]
async fn the_log_of_each_released_level_is_replayed() {
    run("replayed", &STOPPED.levels()).await;
}

#[tokio::test]
async fn the_dump_of_each_release_is_restored_and_its_keys_keep_their_restrictions() {
    run("restored", &DUMPS.levels()).await;
}

#[tokio::test]
async fn killed_voters_keep_all_fsynced_data_and_agree_on_their_state() {
    let mut levels = VOTERS.levels();
    levels.retain(|level| *level != MIGRATING);
    run("killed", &levels).await;
}

#[tokio::test]
async fn a_cluster_migrates_with_a_dead_voter() {
    run("dead_voter", &[MIGRATING]).await;
}

#[tokio::test]
#[ignore = "variant of a_cluster_migrates_with_a_dead_voter"]
async fn a_cluster_migrates_with_all_its_killed_voters() {
    run("killed", &[MIGRATING]).await;
}

#[tokio::test]
#[ignore = "variant of a_cluster_migrates_with_a_dead_voter"]
async fn a_migration_survives_power_cuts() {
    run("power_cuts", &[MIGRATING]).await;
}

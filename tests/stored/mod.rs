//! What a released program has stored must open, with all its contents, and must work after an upgrade.
//!
//! The steps are in `reopen.py`, which shares its code with the program that stores the clusters.

use std::path::Path;

use pohmelfs_base::types::Level;
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::node::program_path;

/// The level of release 0.1.
const FIRST_RELEASED: u16 = 2;

#[tokio::test]
async fn a_cluster_of_each_released_level_opens_and_is_upgraded_and_written() {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        return pohmelfs_kit::skip("a mount needs root and /dev/fuse");
    }
    let newest = Level::NEWEST.0;
    let archive = format!("{}/tests/stored/level-{newest}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    let last_released = if Path::new(&archive).exists() { newest } else { newest - 1 };
    let reopen = |level: u16| {
        let mut python = crate::python();
        python.args(["-B", "-m", "stored.reopen"]).arg(program_path());
        (level, python.arg(level.to_string()).arg(newest.to_string()).spawn().unwrap())
    };
    // The clusters are small and mostly wait, so two share one turn.
    let _turn = Turn::take().await;
    let mut failed = Vec::new();
    for levels in Vec::from_iter(FIRST_RELEASED..=last_released).chunks(2) {
        for (level, mut run) in Vec::from_iter(levels.iter().copied().map(reopen)) {
            if !run.wait().unwrap().success() {
                failed.push(level);
            }
        }
    }
    assert!(failed.is_empty(), "the clusters of the levels {failed:?} have failed");
}

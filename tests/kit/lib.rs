//! What tests and benchmarks share: a cluster of real processes, its mounts, a load, and the [`judges`].
//!
//! The kit runs the program and does not link it, so cargo builds the two side by side.
//! Holds: every process is killed when its [`Cluster`] is dropped; every wait is for a condition, with a
//! deadline that is missed only if something is broken; only a few clusters run on a machine at a time,
//! whatever runs the tests ([`cluster::Turn`]).
//! Not here: what is promised. The tests say that.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

pub mod clock;
pub mod cluster;
pub mod etcd;
pub mod fragments;
pub mod grpc;
pub mod http;
pub mod judges;
pub mod keyed;
pub mod load;
pub mod memory_fs;
pub mod mounts;
pub mod node;
pub mod raw;
mod share;
pub mod small_disk;
pub mod stall;
mod turns;
pub mod wait;

pub use cluster::{Cluster, Shape};
pub use load::{Load, content_of};
pub use share::Share;
pub use wait::{LONG, until};

/// Says that a test, or a part of it, is left out because this machine lacks something.
///
/// # Panics
/// If `TESTS_SKIP_NOTHING` is set, as under `scripts/test --all`.
pub fn skip(why: impl std::fmt::Display) {
    assert!(std::env::var_os("TESTS_SKIP_NOTHING").is_none(), "this test cannot run: {why}");
    eprintln!("skipped: {why}");
}

/// How many rounds a test should run: `POHMELFS_ROUNDS` if it is set. The default is `short`, so that a
/// normal run is brief.
pub fn rounds(short: usize) -> usize {
    std::env::var("POHMELFS_ROUNDS").ok().and_then(|r| r.parse().ok()).unwrap_or(short)
}

/// A seed for random choices. It is printed, so that a failure can be repeated with `POHMELFS_SEED`. When
/// nextest retries a failed test, the retry gets the same seed. With another seed it might pass, and a real
/// bug would be blamed on a slow machine.
pub fn seed() -> u64 {
    let given = std::env::var("POHMELFS_SEED").ok().and_then(|s| s.parse().ok());
    let of_run = std::env::var("NEXTEST_RUN_ID").ok().map(|id| xxhash_rust::xxh3::xxh3_64(id.as_bytes()));
    let seed = given.or(of_run).unwrap_or_else(rand::random);
    println!("seed: {seed} (repeat with POHMELFS_SEED={seed})");
    seed
}

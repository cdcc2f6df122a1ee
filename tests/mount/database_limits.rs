//! A few cells of the matrix of databases against limits. `scripts/suites/databases limits` runs all.

use std::process::Command;

use pohmelfs_kit::mounts::possible;
use pohmelfs_kit::node::program_path;

fn cells_hold(limit: &str) {
    if !possible() {
        return;
    }
    let mut matrix = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/suites/databases"));
    matrix.args(["limits", "--limit", limit, "--database", "sqlite-wal", "lmdb"]);
    assert!(matrix.env("POHMELFS_BIN", program_path()).status().unwrap().success());
}

#[test]
fn databases_lose_no_commit_at_a_full_quota() {
    cells_hold("quota");
}

#[test]
fn databases_lose_no_commit_on_full_metadata_disks() {
    cells_hold("metadata-disks");
}

//! Compaction folds a file of random overwrites and a log of small appends into whole blocks.
//!
//! `scripts/bench compaction` does the same with large files, and measures.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use pohmelfs_base::types::Level;
use pohmelfs_base::wire::status::states::WorkState;
use pohmelfs_kit::Cluster;
use pohmelfs_kit::fragments::{BLOCK, append, layout, overwrite};
use pohmelfs_kit::wait::until_within;

use super::policies::shape;
use super::{run, work};

/// Reads a file with `program` and compares it.
fn read(cluster: &Cluster, program: &Path, path: &str, bytes: &[u8]) {
    let mut cat = Command::new(program);
    let read = cat.envs(cluster.variables()).args(["fs", "cat", path]).output().unwrap();
    assert!(read.stdout == bytes, "{path} differs: {}", String::from_utf8_lossy(&read.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrites_and_appends_are_folded_into_whole_blocks() {
    let len = BLOCK;
    let overwrites = 1_500;
    let appends = 8_000;
    let cluster = Cluster::of(shape(1, 3)).await;
    cluster.at_level(Level::NEWEST.0).await;
    run(&cluster, "workers pause rewrite").unwrap();
    let client = cluster.client().await;
    let files =
        [("/image", overwrite(&client, len, overwrites).await), ("/log", append(&client, appends).await)];
    let program = pohmelfs_kit::node::program_path();
    let compare = || files.iter().for_each(|(path, bytes)| read(&cluster, &program, path, bytes));
    compare();
    assert!(layout(&client, "/image").await.1 > 2.0 && layout(&client, "/log").await.0 >= appends / 40);
    run(&cluster, "workers resume rewrite").unwrap();
    // The files are read during the compaction. If `POHMELFS_BEFORE` is set, that older program reads them.
    let reader = std::env::var_os("POHMELFS_BEFORE").map_or_else(|| program.clone(), PathBuf::from);
    for (path, bytes) in &files {
        until_within(Duration::from_secs(600), "whole blocks", async || {
            read(&cluster, &reader, path, bytes);
            match layout(&client, path).await {
                (extents, space, _) if extents == bytes.len().div_ceil(BLOCK) && space < 1.01 => Ok(()),
                other => Err(format!("{path}: {other:?}")),
            }
        })
        .await;
    }
    super::stored(&cluster, files.iter().map(|(_, bytes)| 3 * bytes.len().div_ceil(BLOCK) as u64).sum())
        .await;
    compare();
    work(&cluster, "rewrite", |work| work.state == WorkState::Idle).await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

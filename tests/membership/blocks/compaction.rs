//! Compaction folds a file of random overwrites and a log of small appends into whole blocks.
//!
//! `scripts/bench-compaction` runs the long form of the test. There, `POHMELFS_BIN` names the program that
//! runs the servers and reads the files.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use pohmelfs::types::Level;
use pohmelfs_kit::Cluster;
use pohmelfs_kit::fragments::{BLOCK, append, layout, overwrite};
use pohmelfs_kit::wait::until_within;

use super::policies::shape;
use super::{run, work};

/// Reads a file with `program` and compares it. Returns MB/s.
fn read(cluster: &Cluster, program: &Path, path: &str, bytes: &[u8]) -> f64 {
    let (began, mut cat) = (Instant::now(), Command::new(program));
    let read =
        cat.env("POHMELFS_CLUSTER", &cluster.addresses()[0].0).args(["fs", "cat", path]).output().unwrap();
    let took = began.elapsed();
    assert!(read.stdout == bytes, "{path} differs: {}", String::from_utf8_lossy(&read.stderr));
    bytes.len() as f64 / took.as_secs_f64() / 1e6
}

async fn compact(program: PathBuf, len: usize, overwrites: usize, appends: usize) {
    let mut cluster = Cluster::prepare(shape(1, 3)).await;
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(program.clone()));
    cluster.start_all();
    cluster.ready().await;
    cluster.at_level(Level::NEWEST.0).await;
    run(&cluster, "workers pause rewrite").unwrap();
    let client = cluster.client().await;
    let files =
        [("/image", overwrite(&client, len, overwrites).await), ("/log", append(&client, appends).await)];
    println!("{overwrites} overwrites of {len} bytes; {appends} appends");
    println!("| file | when | extents | space in blocks | space in metadata | read, MB/s |");
    let measure = async |when| {
        for (path, bytes) in &files {
            let ((extents, space, inline), rate) =
                (layout(&client, path).await, read(&cluster, &program, path, bytes));
            println!("| {path} | {when} | {extents} | {space:.2} | {inline:.2} | {rate:.0} |");
        }
    };
    measure("before").await;
    assert!(layout(&client, "/image").await.1 > 2.0 && layout(&client, "/log").await.0 >= appends / 40);
    run(&cluster, "workers resume rewrite").unwrap();
    let began = Instant::now();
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
    let took = began.elapsed();
    super::stored(&cluster, files.iter().map(|(_, bytes)| 3 * bytes.len().div_ceil(BLOCK) as u64).sum())
        .await;
    measure("after").await;
    println!("compacted in {took:.1?}");
    work(&cluster, "rewrite", |work| work.state == "idle").await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrites_and_appends_are_folded_into_whole_blocks() {
    compact(env!("CARGO_BIN_EXE_pohmelfs").into(), BLOCK, 1_500, 8_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: scripts/bench-compaction"]
async fn in_full() {
    let program = std::env::var_os("POHMELFS_BIN").expect("POHMELFS_BIN=PATH");
    compact(program.into(), 64 * BLOCK, 100_000, 1_000_000).await;
}

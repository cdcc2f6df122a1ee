//! Compaction folds a file of random overwrites and a log of small appends into whole blocks.
//!
//! `scripts/bench-compaction` runs the long form of the test. There, `POHMELFS_BIN` names the program that
//! runs the servers and reads the files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use pohmelfs::client::{Client, OpenOptions, Place};
use pohmelfs::types::Level;
use pohmelfs_kit::wait::until_within;
use pohmelfs_kit::{Cluster, content_of};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::policies::shape;
use super::{run, work};

const PAGE: usize = 4096;
const BLOCK: usize = 4 << 20;

/// Writes a file, overwrites `count` random pages, and syncs after every 64 pages. Returns the file's
/// contents.
async fn overwrite(client: &Client, len: usize, count: usize) -> Vec<u8> {
    let (mut bytes, mut dice) = (content_of("image", BLOCK).repeat(len / BLOCK), StdRng::seed_from_u64(27));
    let file = client.open("/image", OpenOptions::writing()).await.unwrap();
    file.write_at(0, bytes.clone().into()).await.unwrap();
    for number in 0..count {
        if number % 64 == 0 {
            file.sync().await.unwrap();
        }
        let (at, page) = (dice.random_range(0..len / PAGE) * PAGE, format!("{number:16}").repeat(PAGE / 16));
        bytes[at..at + PAGE].copy_from_slice(page.as_bytes());
        file.write_at(at as u64, page.into()).await.unwrap();
    }
    file.close().await.unwrap();
    bytes
}

/// Appends `count` lines of 100 bytes, and syncs after every 40 lines. A sync after each line would give the
/// same extents, because adjacent inline extents are merged until they reach 4 KiB.
async fn append(client: &Client, count: usize) -> Vec<u8> {
    let (file, mut bytes) = (client.open("/log", OpenOptions::writing()).await.unwrap(), Vec::new());
    for number in 0..count {
        if number % 40 == 0 {
            file.sync().await.unwrap();
        }
        let line = format!("{number:9} ").repeat(10);
        file.write_at(bytes.len() as u64, line.clone().into()).await.unwrap();
        bytes.extend_from_slice(line.as_bytes());
    }
    file.close().await.unwrap();
    bytes
}

/// Returns three numbers for a file: its number of extents, the length of its blocks divided by its size, and
/// the length of its inline bytes divided by its size.
async fn layout(client: &Client, path: &str) -> (usize, f64, f64) {
    let (attr, ranges) = client.locate(client.stat(path).await.unwrap().inode).await.unwrap();
    let (mut blocks, mut inline) = (BTreeMap::new(), 0);
    for range in &ranges {
        match range.place {
            Place::Block { block, .. } => blocks.extend([(block.id, f64::from(block.len))]),
            _ => inline += range.len,
        }
    }
    let stored = blocks.values().fold(0.0, |sum, len| sum + len);
    (ranges.len(), stored / attr.size as f64, inline as f64 / attr.size as f64)
}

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

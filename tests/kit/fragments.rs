//! Files of many small extents, for the test and the benchmark of compaction.

use std::collections::BTreeMap;

use pohmelfs_client::{Client, ExtentLocation, OpenOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::content_of;

const PAGE: usize = 4096;
pub const BLOCK: usize = 4 << 20;

/// Writes a file, overwrites `count` random pages, and syncs after every 64 pages. Returns the file's
/// contents.
pub async fn overwrite(client: &Client, len: usize, count: usize) -> Vec<u8> {
    let mut bytes = content_of("image", BLOCK).repeat(len / BLOCK);
    let mut dice = StdRng::seed_from_u64(27);
    let file = client.open("/image", OpenOptions::writing()).await.unwrap();
    file.write_at(0, bytes.clone().into()).await.unwrap();
    for number in 0..count {
        if number % 64 == 0 {
            file.sync().await.unwrap();
        }
        let at = dice.random_range(0..len / PAGE) * PAGE;
        let page = format!("{number:16}").repeat(PAGE / 16);
        bytes[at..at + PAGE].copy_from_slice(page.as_bytes());
        file.write_at(at as u64, page.into()).await.unwrap();
    }
    file.close().await.unwrap();
    bytes
}

/// Appends `count` lines of 100 bytes, and syncs after every 40 lines. A sync after each line would give the
/// same extents, because adjacent inline extents are merged until they reach 4 KiB.
pub async fn append(client: &Client, count: usize) -> Vec<u8> {
    let file = client.open("/log", OpenOptions::writing()).await.unwrap();
    let mut bytes = Vec::new();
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
pub async fn layout(client: &Client, path: &str) -> (usize, f64, f64) {
    let (attr, ranges) = client.locate(client.stat(path).await.unwrap().inode).await.unwrap();
    let mut blocks = BTreeMap::new();
    let mut inline = 0;
    for range in &ranges {
        match range.place {
            ExtentLocation::Block { block, .. } => blocks.extend([(block.id, f64::from(block.len))]),
            _ => inline += range.len,
        }
    }
    let stored = blocks.values().fold(0.0, |sum, len| sum + len);
    (ranges.len(), stored / attr.size as f64, inline as f64 / attr.size as f64)
}

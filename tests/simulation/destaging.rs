//! A client overwrites and syncs single pages while faults strike. The pages are too few and too far apart
//! for compaction, so only destaging gives them a block.
//!
//! The rules: destaging occurs, and each page has the bytes of its last acknowledged write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pohmelfs::client::{ClientError, OpenOptions, Place};
use pohmelfs::runtime;
use pohmelfs_kit::content_of;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::workload::{self, Work, until_done};

const PAGE: usize = 4096;
const PAGES: u64 = 12;
const PAUSE: Duration = Duration::from_millis(300);
/// After the faults, the first block may take this long.
const PATIENCE: Duration = Duration::from_secs(100);

/// Returns the rules that were broken.
pub async fn run(work: Work, until: Duration) -> Vec<String> {
    let client = workload::connect("destaging", &meta_addresses()).await;
    let dir = work.make_aside(&client, "destaging").await;
    let create = || client.create_open_at(dir, name("table"), OpenOptions::writing());
    let inode = until_done(create).await.file.inode();
    let now = || Duration::from_nanos(work.clock.now());
    let (mut pages, mut unknown) = (BTreeMap::new(), BTreeSet::new());
    while now() < until {
        let offset = (1 + runtime::random_below(PAGES)) * 2 * PAGE as u64;
        let bytes = content_of(&work.clock.now().to_string(), PAGE);
        let write = async {
            let file = client.open_inode(inode, OpenOptions::writing()).await?;
            file.write_at(offset, bytes.clone().into()).await?;
            file.sync().await
        };
        // A failed write may still take effect at any time.
        unknown.extend(Box::pin(write).await.is_err().then_some(offset));
        pages.insert(offset, bytes);
        runtime::sleep(PAUSE).await;
    }
    pages.retain(|offset, _| !unknown.contains(offset));
    loop {
        let (_, parts) = until_done(|| client.locate(inode)).await;
        // A single page waits for a minute.
        if pages.len() < 2 || parts.iter().any(|part| matches!(part.place, Place::Block { .. })) {
            break;
        }
        if now() > until + PATIENCE {
            return vec![format!("file {inode} is not destaged")];
        }
        runtime::sleep(PAUSE).await;
    }
    let mut broken = Vec::new();
    for (offset, bytes) in &pages {
        let read = || async {
            let file = client.open_inode(inode, OpenOptions::reading()).await?;
            Ok::<_, ClientError>(file.read_at(*offset, PAGE).await? == *bytes)
        };
        broken.extend((!until_done(read).await).then(|| format!("file {inode} has other bytes at {offset}")));
    }
    client.close().await;
    broken
}

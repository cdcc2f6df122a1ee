//! A client overwrites and syncs single pages while faults strike. The pages are too few and too far apart
//! for compaction, so only destaging gives them a block.
//!
//! The rules: destaging occurs, and each page has the bytes of its last acknowledged write, also for a
//! reader beside the next write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pohmelfs_client::{ClientError, ExtentLocation, OpenOptions, Reader};
use pohmelfs_kit::content_of;
use pohmelfs_transport::runtime;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::direct_writes::{as_mount, write_directly};
use super::workload::{self, Work, until_done};

const PAGE: usize = 4096;
const PAGES: u64 = 12;
const PAUSE: Duration = Duration::from_millis(300);
/// After the faults, the first block may take this long.
const PATIENCE: Duration = Duration::from_secs(100);

/// Returns the rules that were broken.
pub async fn run(work: Work, until: Duration) -> Vec<String> {
    let client = as_mount(workload::connect("destaging", &meta_addresses()).await);
    let dir = work.make_aside(&client, "destaging").await;
    let create = || client.create_open_at(dir, name("table"), OpenOptions::writing());
    let inode = until_done(create).await.file.inode();
    let now = || Duration::from_nanos(work.clock.now());
    let mut pages = BTreeMap::<u64, Vec<u8>>::new();
    let mut unknown = BTreeSet::<u64>::new();
    let mut broken = Vec::new();
    while now() < until || pages.len() < 2 {
        let offset = (1 + runtime::random_below(PAGES)) * 2 * PAGE as u64;
        let bytes = content_of(&work.clock.now().to_string(), PAGE);
        let write = async {
            let file = client.open_inode(inode, OpenOptions::writing()).await?;
            let reader = Reader::new(file.clone());
            let read = |at| reader.read(at, PAGE as u64);
            let other = pages.iter().find(|(at, _)| **at > offset && !unknown.contains(*at));
            let beside = read(other.map_or(0, |(at, _)| *at));
            let (written, beside) =
                futures::future::join(write_directly(&file, offset, &bytes), beside).await;
            written?;
            let own = (!unknown.contains(&offset)).then_some((&offset, &bytes));
            for (page, found) in [(other, beside), (own, read(offset).await)] {
                // A read may fail in an outage.
                if let (Some((at, expected)), Ok(found)) = (page, found)
                    && found.concat() != *expected
                {
                    broken.push(format!("the writer of file {inode} reads old bytes at {at}"));
                }
            }
            Ok::<_, ClientError>(())
        };
        // A failed write may still take effect at any time.
        let has_failed = Box::pin(write).await.is_err();
        unknown.extend(has_failed.then_some(offset));
        pages.insert(offset, bytes);
        runtime::sleep(PAUSE).await;
    }
    pages.retain(|offset, _| !unknown.contains(offset));
    loop {
        let (_, parts) = until_done(|| client.locate(inode)).await;
        // A single page waits for a minute.
        if pages.len() < 2 || parts.iter().any(|part| matches!(part.place, ExtentLocation::Block { .. })) {
            break;
        }
        if now() > until + PATIENCE {
            return vec![format!("file {inode} is not destaged")];
        }
        runtime::sleep(PAUSE).await;
    }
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

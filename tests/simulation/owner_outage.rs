//! The story of an owner that is cut off for longer than its session lives, with changes in its log.
//!
//! The rule: nobody else touches its files, so each change takes effect exactly once, and the owner never
//! sees its files without them. In one round the last batch arrives and its answer is lost; in the other it
//! is lost.

use std::time::Duration;

use pohmelfs::client::{Client, ClientError, OpenOptions};
use pohmelfs::net::simulated::{HostId, Network};
use pohmelfs::runtime;
use pohmelfs::types::{FsError, InodeId, ROOT_INODE};

use super::cluster::meta_addresses;
use super::owner_stories::{Held, PACKED, mkdir, name};
use super::workload;

/// Longer than a session lives.
const OUTAGE: Duration = Duration::from_secs(14);
/// The story proves nothing if the client owns none of this many new directories.
const ATTEMPTS: u32 = 20;

/// Runs on the host `own`, which comes after those of all servers. Returns the rules that were broken.
pub async fn run(network: Network, own: HostId) -> Vec<String> {
    let owner = workload::connect("cut-off owner", &meta_addresses()).await;
    owner.start_write_back();
    let cut = |inward, outward| {
        for other in 0..own {
            network.cut(other, own, inward);
            network.cut(own, other, outward);
        }
    };
    let mut broken = Vec::new();
    for arrives in [true, false] {
        runtime::sleep(Duration::from_secs(2)).await;
        let session = owner.session_id();
        let held = Box::pin(play(&owner, arrives, &cut)).await;
        cut(false, false);
        println!("OUTAGE {held:?}, sessions {session:?} and {:?}", owner.session_id());
        if matches!(held, Ok(false)) || owner.write_back_use().lost > 0 {
            broken.push(format!("the story of an outage does not hold (the batch arrives: {arrives})"));
        }
    }
    owner.close().await;
    broken
}

async fn play(owner: &Client, arrives: bool, cut: &impl Fn(bool, bool)) -> Held {
    let (mut top, mut dir) = (String::new(), ROOT_INODE);
    // A grant ends whenever the cluster map changes, as it does in a new cluster and during faults.
    for attempt in 0..ATTEMPTS {
        top = format!("outage-{arrives}-{attempt}");
        dir = mkdir(owner, ROOT_INODE, &top).await?;
        // The first file makes the client fetch the policy. The log has no block, so no rewrite recalls it.
        append(owner, dir, "first", PACKED).await?;
        append(owner, dir, "log", b"zero").await?;
        owner.store_changes().await;
        runtime::sleep(Duration::from_millis(500)).await;
        if owner.owns(dir) {
            break;
        }
    }
    if !owner.owns(dir) {
        return Err(FsError::Busy.into());
    }
    cut(true, !arrives);
    append(owner, dir, "log", b"one").await?;
    runtime::sleep(Duration::from_millis(300)).await;
    cut(true, true);
    append(owner, dir, "log", b"two").await?;
    append(owner, dir, "new", PACKED).await?;
    runtime::sleep(OUTAGE).await;
    cut(false, false);
    let new = match owner.read(format!("/{top}/new")).await {
        Err(error) if error.is_not_found() => return Ok(false),
        other => other?,
    };
    Ok(new == PACKED && owner.read(format!("/{top}/log")).await? == b"zeroonetwo")
}

async fn append(owner: &Client, dir: InodeId, text: &str, bytes: &'static [u8]) -> Result<u64, ClientError> {
    owner.create_open_at(dir, name(text), OpenOptions::writing()).await?.file.append(bytes.into()).await
}

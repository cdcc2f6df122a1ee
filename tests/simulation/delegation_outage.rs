//! The story of a holder that is cut off for longer than its session lives, with changes in its log.
//!
//! The rule: nobody else touches its files, so each change takes effect exactly once, and the holder never
//! sees its files without them. In one round the last batch arrives and its answer is lost; in the other it
//! is lost.

use std::time::Duration;

use pohmelfs_base::types::{FsError, InodeId, ROOT_INODE};
use pohmelfs_client::{Client, ClientError, OpenOptions};
use pohmelfs_transport::net::simulated::{HostId, Network};
use pohmelfs_transport::runtime;

use super::cluster::{META, meta_addresses};
use super::delegation_stories::{Held, PACKED, mkdir, name};
use super::sharing_stories::data_server;
use super::stage::{SHORT, Stage};
use super::workload;

/// Longer than a session lives.
const OUTAGE: Duration = Duration::from_secs(14);
/// The story proves nothing if the client holds none of this many new directories.
const ATTEMPTS: u32 = 20;

/// Runs on the host `own`, which comes after those of all servers. Returns the rules that were broken.
pub async fn run(network: Network, own: HostId) -> Vec<String> {
    let holder = workload::connect("cut-off holder", &meta_addresses()).await;
    holder.start_write_back();
    let cut = |inward, outward| {
        for other in 0..own {
            network.cut(other, own, inward);
            network.cut(own, other, outward);
        }
    };
    let mut broken = Vec::new();
    for arrives in [true, false] {
        runtime::sleep(Duration::from_secs(2)).await;
        let session = holder.session_id();
        let held = Box::pin(play(&holder, arrives, &cut)).await;
        cut(false, false);
        println!("OUTAGE {held:?}, sessions {session:?} and {:?}", holder.session_id());
        if matches!(held, Ok(false)) || holder.write_back_use().lost > 0 {
            broken.push(format!("the story of an outage does not hold (the batch arrives: {arrives})"));
        }
    }
    holder.close().await;
    broken
}

async fn play(holder: &Client, arrives: bool, cut: &impl Fn(bool, bool)) -> Held {
    let mut top = String::new();
    let mut dir = ROOT_INODE;
    // A delegation ends whenever the cluster map changes, as it does in a new cluster and during faults.
    for attempt in 0..ATTEMPTS {
        top = format!("outage-{arrives}-{attempt}");
        dir = mkdir(holder, ROOT_INODE, &top).await?;
        // The first file makes the client fetch the policy. The log has no block, so no rewrite recalls it.
        append(holder, dir, "first", PACKED).await?;
        append(holder, dir, "log", b"zero").await?;
        holder.store_changes().await;
        runtime::sleep(Duration::from_millis(500)).await;
        if holder.is_delegated(dir) {
            break;
        }
    }
    if !holder.is_delegated(dir) {
        return Err(FsError::Busy.into());
    }
    cut(true, !arrives);
    append(holder, dir, "log", b"one").await?;
    runtime::sleep(Duration::from_millis(300)).await;
    cut(true, true);
    append(holder, dir, "log", b"two").await?;
    append(holder, dir, "new", PACKED).await?;
    runtime::sleep(OUTAGE).await;
    cut(false, false);
    let new = match holder.read(format!("/{top}/new")).await {
        Err(error) if error.is_not_found() => return Ok(false),
        other => other?,
    };
    Ok(new == PACKED && holder.read(format!("/{top}/log")).await? == b"zeroonetwo")
}

async fn append(holder: &Client, dir: InodeId, text: &str, bytes: &'static [u8]) -> Result<u64, ClientError> {
    holder.create_open_at(dir, name(text), OpenOptions::writing()).await?.file.append(bytes.into()).await
}

#[test]
fn an_outage_repeats_no_change() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.set_round_trip(2);
    (1..=3).for_each(|number| stage.hosts.push(data_server(&stage, number)));
    stage.pass(3000);
    assert_eq!(stage.run(Box::pin(run(stage.network.clone(), META))), Vec::<String>::new());
}

//! One client punches, zeroes, collapses and inserts ranges of its files, which are long edits under the
//! bounds of this feature. The rule: another client then reads the whole change, whatever has failed since.

use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::FallocateMode::{Allocate, Collapse, Insert, Punch, Zero};
use pohmelfs_base::types::{InodeId, KeyRole};
use pohmelfs_client::{Client, ClientError, OpenOptions};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::workload::{self, Work};

/// More sessions than the leader asks about orphans one by one.
pub const CROWD: usize = 16;

async fn connect(label: &str) -> Client {
    workload::connect_as(keys::of(KeyRole::Client), workload::options(label), &meta_addresses()).await
}

/// Keeps idle sessions until the cluster's time is `until`, so that the other clients get surveys.
pub async fn crowd(work: Work, until: Duration) -> Vec<String> {
    let clients = futures::future::join_all((0..CROWD).map(|_| Box::pin(connect("idler")))).await;
    runtime::sleep(until.saturating_sub(Duration::from_nanos(work.clock.now()))).await;
    futures::future::join_all(clients.into_iter().map(Client::close)).await;
    Vec::new()
}

/// Edits until the cluster's time is `until`. Returns the rules that were broken.
pub async fn run(work: Work, until: Duration) -> Vec<String> {
    let editor = Box::pin(connect("editor")).await;
    let reader = Box::pin(connect("proofreader")).await;
    let dir = work.make_aside(&editor, "editor").await;
    let mut broken = Vec::new();
    for round in (0..).take_while(|_| Duration::from_nanos(work.clock.now()) < until) {
        match Box::pin(edit(&editor, &reader, dir, round)).await {
            Ok(wrong) => broken.extend(wrong),
            // The outcome is unknown, so the next round takes a new file.
            Err(error) => println!("EDIT round {round} has failed: {error}"),
        }
        runtime::sleep(Duration::from_millis(500)).await;
    }
    editor.close().await;
    reader.close().await;
    broken
}

async fn edit(
    editor: &Client,
    reader: &Client,
    dir: InodeId,
    round: u32,
) -> Result<Option<String>, ClientError> {
    let file = editor.open_at(dir, &name(&format!("f{round}")), OpenOptions::writing()).await?.file;
    let mut expected = Vec::from_iter(1..=100_u8);
    file.write_at(0, Bytes::from(expected.clone())).await?;
    file.flush().await?;
    for offset in (3..100).step_by(8) {
        file.change_range(offset as u64, 1, Punch).await?;
        expected[offset] = 0;
    }
    let seen = reader.open_inode(file.inode(), OpenOptions::reading()).await?;
    for _ in 0..3 {
        let below = |end: usize| usize::try_from(runtime::random_below(end as u64)).unwrap();
        let offset = below(expected.len() / 3);
        let len = 1 + below(expected.len() / 2);
        let mode = [Allocate, Collapse, Insert, Punch, Zero][below(5)];
        file.change_range(offset as u64, len as u64, mode).await?;
        match mode {
            Allocate => {}
            Collapse => drop(expected.drain(offset..offset + len)),
            Insert => drop(expected.splice(offset..offset, vec![0; len])),
            _ => expected[offset..offset + len].fill(0),
        }
        runtime::sleep(Duration::from_millis(runtime::random_below(200))).await;
        let read = seen.read_at(0, 1000).await?;
        if read != expected {
            return Ok(Some(format!("{mode:?} of {offset}+{len} has left {read:?}, not {expected:?}")));
        }
    }
    Ok(None)
}

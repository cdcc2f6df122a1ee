//! Makes the replicas that writers have skipped.
//!
//! A writer goes on without a server that is slow, or that it cannot reach. So each server asks every second
//! which blocks of its groups were published, and fetches those that it lacks. That needs nothing of the
//! writer, which may be gone.
//! Holds: such a replica counts as missing in the heartbeats until it is stored, however slow the fetches
//! are. If the metadata servers cannot name all new blocks, `catch_up` compares all blocks.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::Notify;

use super::core::DataCore;
use super::fetch::fetch;
use super::fetch_queue::is_stayer;
use super::meta_servers::unexpected;
use super::replica_check::lacking_of;
use crate::runtime::{self, StopSignal};
use crate::types::BlockRef;
use crate::wire::RpcError;
use crate::wire::history::{HistoryReply, HistoryRequest};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::Home;

/// Time between two questions, and between two attempts to fetch a block.
const PERIOD: Duration = Duration::from_secs(1);
/// Number of blocks in one round of fetches.
const PAGE: usize = 256;
/// Beyond this many missing blocks, a pass of `catch_up` takes over.
const SKIPPED_MAX: usize = 16 << 10;

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    let found = Notify::new();
    let finding = async {
        loop {
            runtime::sleep(PERIOD).await;
            if core.standing.lock().registered_with.is_none() || core.went_back() {
                continue;
            }
            // No warning here: heartbeats fail for the same reason, and `membership` warns of that.
            if let Err(error) = find(&core).await {
                logs::debug!(%error, "cannot ask which blocks were published");
            }
            found.notify_one();
        }
    };
    let fetching = async {
        let mut after = Unbounded;
        loop {
            let page: Vec<BlockRef> =
                core.skipped.lock().range((after, Unbounded)).take(PAGE).map(|(_, block)| *block).collect();
            after = page.get(PAGE - 1).map_or(Unbounded, |last| Excluded(last.id));
            if page.is_empty()
                || !make(&core, page).await.inspect_err(|e| core.catch_up.failed(e)).unwrap_or(false)
            {
                found.notified().await;
            }
        }
    };
    // After its next start, the server compares all blocks.
    tokio::select! {
        () = stop.stopped() => {}
        () = finding => {}
        () = fetching => {}
    }
}

/// Notes the newly published blocks that this server lacks.
async fn find(core: &DataCore) -> Result<(), RpcError> {
    let after = *core.published_until.lock();
    let ask = MetaRequest::History(HistoryRequest::Published { node: core.node, after });
    let (blocks, until) = match core.meta.ask(&ask).await?.0 {
        MetaReply::History(HistoryReply::Published { blocks, until }) => (blocks, until),
        other => return Err(unexpected(&other)),
    };
    *core.published_until.lock() = until;
    let Some(blocks) = blocks else {
        core.catch_up.call();
        return Ok(());
    };
    if blocks.is_empty() {
        return Ok(());
    }
    core.blocks_changed.notify_one();
    let map = core.map();
    for share in blocks.iter().filter_map(|block| map.share(*block, core.node)) {
        core.unpublished.lock().remove(&share.id);
    }
    let mut lacking = lacking_of(core, map.clone(), blocks).await;
    lacking.retain(|block| is_stayer(&map, core.node, block.group));
    if core.skipped.lock().len() + lacking.len() > SKIPPED_MAX {
        core.whole.lock().was_away();
        core.skipped.lock().clear();
        core.catch_up.call();
    } else {
        core.skipped.lock().extend(lacking.into_iter().map(|block| (block.id, block)));
    }
    Ok(())
}

/// Fetches those of `blocks` that still belong here. True if none of them is missing any more.
async fn make(core: &DataCore, blocks: Vec<BlockRef>) -> Result<bool, RpcError> {
    let ask = MetaRequest::Homes { node: core.node, blocks: blocks.iter().map(|block| block.id).collect() };
    let homes = match core.meta.ask(&ask).await?.0 {
        MetaReply::Homes(homes) if homes.len() == blocks.len() => homes,
        other => return Err(unexpected(&other)),
    };
    let settle = |(block, home): (BlockRef, Home)| async move {
        let is_wanted = home == Home::Here && is_stayer(&core.map(), core.node, block.group);
        if is_wanted && !lacking_of(core, core.map(), vec![block]).await.is_empty() {
            if core.catch_up.is_paused() {
                return Ok(false);
            }
            fetch(core, block).await?;
            core.fetched.fetch_add(1, Relaxed);
        }
        core.skipped.lock().remove(&block.id);
        Ok(true)
    };
    let fetches = futures::stream::iter(blocks.into_iter().zip(homes)).map(settle);
    let settled: Vec<Result<bool, String>> = fetches.buffer_unordered(core.transfers_max()).collect().await;
    if let Some(Err(error)) = settled.iter().find(|outcome| outcome.is_err()) {
        core.catch_up.failed(error);
    }
    Ok(settled.iter().all(|outcome| *outcome == Ok(true)))
}

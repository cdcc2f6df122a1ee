//! Garbage collection: the worker that deletes blocks which nothing refers to, and no others.
//!
//! ```text
//! queue:  ask for the reclaim queue of our groups          -> delete the blocks stored here -> report them
//! sweep:  ask about stored blocks whose summaries differ   -> quarantine the garbage
//! recent: the same for blocks that were received, and are not known to be published
//! ```
//!
//! The queue holds blocks whose last reference was removed. The sweep finds blocks that were uploaded and
//! never published, deleted copies that reappeared after a crash, and leftovers of groups that this server
//! has left.
//!
//! Holds: a block is deleted only if a metadata server answered that nothing refers to it and nothing ever
//! will. That answer must come from a linearizable read; in a sweep, from one made after this server listed
//! the block. An answer is ignored if it comes from a cluster that this server has left meanwhile, or
//! from a state that went back (`history_check`). Only the queue proves that a block was freed. A block that
//! the namespace merely does not know is quarantined, and can come back for a day. So is a block whose id an
//! older state may have handed out again: the id was freed in another group, or is `DataCore::disputed`.
//!
//! Two kinds of blocks stay although nothing refers to them (`Pending`). An unpublished block stays while the
//! session of its writer lives. After a restore, older blocks that the namespace does not know stay for a
//! grace period; the sweep counts them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::compare::{self, PAGE, Wanted};
use super::core::DataCore;
use super::history_check;
use super::meta_servers::unexpected;
use super::runner::{self, DataJob};
use super::store::{BlockStore, StoreError};
use super::worker::{Woken, Worker};
use crate::runtime::{self, Backoff, Instant, StopSignal};
use crate::types::{BLOCK_LEN_MAX, BlockId, Capacity, ClusterId, Unreferenced};
use crate::wire::RpcError;
use crate::wire::message::{BlockFate, Grace, Kept, MetaReply, MetaRequest};

/// Other work has its turn on a disk after this many deletions.
const UNLINK_BATCH: usize = 16;
/// The rest of the queue is counted first once a page has this many blocks to delete.
const COUNTED_MIN: u64 = 64;
/// Time between two looks at the reclaim queue. The worker looks sooner if the answer to a heartbeat says
/// that the queue has blocks.
const QUEUE_PERIOD: Duration = Duration::from_secs(30);
/// Least time between two looks at the reclaim queue. It grows while heartbeats say that the queue has blocks
/// and passes delete nothing: the blocks may all wait for another server to delete its replicas.
const QUIET: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// A server is nearly full if it has room for fewer full blocks than this.
const ROOM_BLOCKS_MIN: u64 = 16;

/// The blocks that are gone after a removal, and how many of them were stored here.
type Gone = (Vec<BlockId>, u64);

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    let job = Reclaim { swept: None, quiet: QUIET.min, quiet_until: runtime::now() };
    runner::run(core, stop, job).await;
}

struct Reclaim {
    /// The cluster of the last sweep, and when the next is due.
    swept: Option<(Option<ClusterId>, Instant)>,
    quiet: Duration,
    quiet_until: Instant,
}

/// What is `left` of a pause of the length `quiet` on a server with this capacity. A nearly full server takes
/// only the shortest pause, because writers get ENOSPC once the queue has stood still for a few seconds.
fn pause_left(quiet: Duration, left: Duration, capacity: Capacity) -> Duration {
    let is_nearly_full = capacity.free < ROOM_BLOCKS_MIN * u64::from(BLOCK_LEN_MAX);
    if is_nearly_full { (left + QUIET.min).saturating_sub(quiet) } else { left }
}

impl DataJob for Reclaim {
    const REST: Duration = QUEUE_PERIOD;

    fn worker(core: &DataCore) -> &Worker {
        &core.reclaim
    }

    fn is_ready(core: &DataCore) -> bool {
        runner::may_delete(core, &core.reclaim)
    }

    /// An interrupted pass may have deleted blocks without reporting them. These blocks stay in the queue, so
    /// the next pass finds that they are gone, and reports them.
    async fn pass(&mut self, core: &DataCore, _: Woken) -> Result<Duration, RpcError> {
        let began = runtime::now();
        if began < self.quiet_until {
            let store = core.store.clone();
            let capacity = runtime::blocking("capacity", move || store.capacity()).await;
            let left = pause_left(self.quiet, self.quiet_until - began, capacity);
            if !left.is_zero() {
                return Ok(left);
            }
        }
        let outcome = self.delete(core).await;
        core.reclaim.set_left(0);
        let is_futile = outcome == Ok(0) && began < self.quiet_until + QUIET.min;
        self.quiet = if is_futile { QUIET.after(self.quiet) } else { QUIET.min };
        self.quiet_until = runtime::now() + self.quiet;
        let deleted = outcome?;
        let kept = core.kept.lock().map_or_else(String::new, |kept| {
            format!("; keeps {} blocks for the grace period after a restore", kept.block_count)
        });
        core.reclaim.say(format!(
            "waits; deleted {deleted} blocks in the last pass, {} since the start{kept}; {} are quarantined",
            core.reclaimed.load(Relaxed),
            core.store.quarantined_count()
        ));
        Ok(QUEUE_PERIOD)
    }
}

impl Reclaim {
    async fn delete(&mut self, core: &DataCore) -> Result<u64, RpcError> {
        if core.sweep_due.swap(false, Relaxed) {
            self.swept = None;
        }
        core.reclaim.begin();
        let mut deleted = queue(core).await? + recent(core).await?;
        // If the last sweep kept blocks for the grace period after a restore, ask in every pass whether that
        // period is over; if so, sweep at once. The question also repeats the count of kept blocks to the
        // leader, because a new leader would not know it.
        let keeps = core.kept.lock().is_some();
        let is_over = keeps && grace(core).await?.is_none();
        let cluster = core.store.cluster();
        if is_over || self.swept.is_none_or(|(swept, due)| swept != cluster || runtime::now() >= due) {
            deleted += sweep(core).await?;
            let due = runtime::now() + runner::period(&core.reclaim);
            self.swept = (!core.reclaim.is_paused()).then_some((cluster, due));
        }
        if core.store.quarantined_count() > 0 {
            history_check::confirm(core).await?;
            let now = runtime::now();
            let clock = runtime::wall_clock();
            core.with_store("expire", move |store| store.expire_quarantined(now, clock)).await;
        }
        Ok(deleted)
    }
}

/// A page of the reclaim queue, and the lengths of what this server stores for its blocks.
async fn queued(core: &DataCore, after: Option<BlockId>) -> Result<(Vec<Unreferenced>, Vec<u32>), RpcError> {
    let ask =
        MetaRequest::ReclaimList { node: core.node, after, limit: u32::try_from(PAGE).unwrap_or(u32::MAX) };
    let blocks = match core.meta.ask(&ask).await?.0 {
        MetaReply::ReclaimList(blocks) => blocks,
        other => return Err(unexpected(&other)),
    };
    let ids = blocks.iter().flat_map(|entry| shards_of(entry).chain([entry.block]));
    let lens = ids.filter_map(|id| Some(core.store.stat(id).ok()?.len)).collect();
    Ok((blocks, lens))
}

fn shards_of(entry: &Unreferenced) -> impl Iterator<Item = BlockId> {
    let count = entry.group.class().code().map_or(0, |code| code.data_count + code.parity_count);
    (0..count).map(|number| entry.block.shard(number))
}

/// The number of stored blocks in the reclaim queue after `after`.
async fn count_queued(core: &DataCore, mut after: Option<BlockId>) -> Result<u64, RpcError> {
    let mut count = 0;
    loop {
        let (blocks, lens) = queued(core, after).await?;
        let Some(last) = blocks.last() else { return Ok(count) };
        after = Some(last.block);
        count += lens.len() as u64;
    }
}

/// Deletes this server's replicas of the blocks in the reclaim queue. Returns how many it has deleted.
pub(super) async fn queue(core: &DataCore) -> Result<u64, RpcError> {
    let mut after = None;
    let mut count = 0;
    let mut is_counted = false;
    let cluster = core.store.cluster();
    loop {
        let (blocks, lens) = queued(core, after).await?;
        let Some(last) = blocks.last() else {
            core.reclaim.set_left(0);
            return Ok(count);
        };
        if core.reclaim.is_paused() {
            core.reclaim.set_left(0);
            return Ok(count);
        }
        if !is_counted && lens.len() as u64 >= COUNTED_MIN {
            core.reclaim.set_left(count_queued(core, after).await?);
            is_counted = true;
            // A deletion rests on a fresh answer.
            continue;
        }
        after = Some(last.block);
        core.reclaim.say("deletes the blocks of the queue");
        let (gone, deleted) = delete_queued(core, cluster, &blocks).await?;
        lens.into_iter().for_each(|len| core.reclaim.done(len));
        count += deleted;
        if !gone.is_empty() {
            match core.meta.ask(&MetaRequest::Reclaimed { node: core.node, blocks: gone }).await?.0 {
                MetaReply::Done => {}
                other => return Err(unexpected(&other)),
            }
        }
    }
}

/// As [`delete_freed`], but also deletes the shards of the coded blocks in `queued`.
async fn delete_queued(
    core: &DataCore,
    cluster: Option<ClusterId>,
    queued: &[Unreferenced],
) -> Result<Gone, RpcError> {
    let shards: Vec<BlockId> =
        queued.iter().flat_map(shards_of).filter(|shard| core.store.stat(*shard).is_ok()).collect();
    let (shards_gone, shard_count) = delete_freed(core, cluster, shards.clone()).await?;
    let (mut gone, count) =
        delete_freed(core, cluster, queued.iter().map(|entry| entry.block).collect()).await?;
    for shard in shards.iter().filter(|shard| !shards_gone.contains(shard)) {
        gone.retain(|block| *block != shard.whole());
    }
    Ok((gone, shard_count + count))
}

/// Tells the leader how many blocks are kept for the grace period after a restore, and asks whether that
/// period is still running. Returns `None` if no grace period is running. An error stops the sweep.
async fn grace(core: &DataCore) -> Result<Option<Grace>, RpcError> {
    let kept = *core.kept.lock();
    match core.meta.ask(&MetaRequest::Grace { node: core.node, kept }).await?.0 {
        MetaReply::Grace(grace) => Ok(grace),
        other => Err(unexpected(&other)),
    }
}

/// Asks about the stored blocks that may not belong here, quarantines garbage, and counts the blocks that
/// stay for the grace period after a restore. Returns how many were quarantined.
pub(super) async fn sweep(core: &DataCore) -> Result<u64, RpcError> {
    core.reclaim.begin();
    let mut count = 0;
    let mut seen = 0_u64;
    let cluster = core.store.cluster();
    let in_grace = grace(core).await?;
    let mut kept = Kept::default();
    let differences = compare::differences(core, &core.reclaim, Wanted::Surplus).await?;
    for page in compare::pages(&core.store, differences) {
        if core.standing.lock().registered_with.is_none() {
            // Stop the sweep: this server may be switching to a restored cluster. Until it has registered
            // again, it cannot be sure which cluster an answer comes from.
            return Err(RpcError::NotReady { reason: "this server is no longer registered".into() });
        }
        if core.reclaim.is_paused() {
            return Ok(count);
        }
        core.reclaim.listed(page.len());
        seen += page.len() as u64;
        core.reclaim.say(format!("asks which stored blocks are garbage: {seen} so far"));
        let blocks: Vec<BlockId> = page.iter().map(|block| block.id).collect();
        let fates = fates(core, &blocks).await?;
        let mut garbage = Vec::new();
        for (block, fate) in page.into_iter().zip(fates) {
            match fate {
                BlockFate::Garbage => garbage.push(block.id),
                // `Pending` normally means that the writer's session is alive. But this block is older than
                // the restore, so that session ended with the old cluster. The block is kept only because of
                // the grace period.
                BlockFate::Pending if in_grace.is_some_and(|grace| grace.covers(block.id)) => {
                    kept.block_count += 1;
                    kept.len += u64::from(block.len);
                }
                BlockFate::Pending | BlockFate::Queued | BlockFate::Referenced => {}
            }
        }
        count += quarantine(core, cluster, garbage).await?.1;
    }
    if core.store.cluster() == cluster {
        *core.kept.lock() = in_grace.map(|_| kept);
    }
    if in_grace.is_some() {
        grace(core).await?;
    }
    Ok(count)
}

/// Removes what failed writers have left, long before the next sweep. Returns the number of these blocks.
async fn recent(core: &DataCore) -> Result<u64, RpcError> {
    let cluster = core.store.cluster();
    let blocks = Vec::from_iter(core.unpublished.lock().iter().copied());
    let mut count = 0;
    for page in blocks.chunks(PAGE).take_while(|_| !core.reclaim.is_paused()) {
        count += remove_unused(core, cluster, page).await?.1;
    }
    Ok(count)
}

/// Quarantines those of `blocks` that nothing will refer to. Call [`queue`] first: it deletes the blocks that
/// were freed in the groups of this server.
pub(super) async fn remove_unused(
    core: &DataCore,
    cluster: Option<ClusterId>,
    blocks: &[BlockId],
) -> Result<Gone, RpcError> {
    let mut unused = Vec::new();
    for (&id, fate) in blocks.iter().zip(fates(core, blocks).await?) {
        match fate {
            BlockFate::Queued | BlockFate::Garbage => unused.push(id),
            BlockFate::Referenced => {
                core.unpublished.lock().remove(&id);
            }
            BlockFate::Pending => {}
        }
    }
    quarantine(core, cluster, unused).await
}

/// Called when a writer sends other bytes under the id of a stored block. An older state hands out the ids of
/// a newer one again. So the stored block is quarantined, unless it was received or published under the
/// present state. True if the id is free now.
pub(super) async fn free_id(core: &DataCore, id: BlockId) -> Result<bool, RpcError> {
    let cluster = core.store.cluster();
    let is_received = || core.unpublished.lock().contains(&id);
    if is_received() || fates(core, &[id]).await? != [BlockFate::Pending] || is_received() {
        return Ok(false);
    }
    Ok(!quarantine(core, cluster, vec![id]).await?.0.is_empty())
}

pub(super) async fn fates(core: &DataCore, blocks: &[BlockId]) -> Result<Vec<BlockFate>, RpcError> {
    if blocks.is_empty() {
        return Ok(Vec::new());
    }
    match core.meta.ask(&MetaRequest::Fates { blocks: blocks.to_vec() }).await?.0 {
        MetaReply::Fates(fates) if fates.len() == blocks.len() => Ok(fates),
        other => Err(unexpected(&other)),
    }
}

/// Deletes blocks that `cluster` has freed, or that are whole on other servers.
pub(super) async fn delete(
    core: &DataCore,
    cluster: Option<ClusterId>,
    blocks: Vec<BlockId>,
) -> Result<Gone, RpcError> {
    remove(core, cluster, blocks, BlockStore::delete).await
}

/// Deletes the blocks whose ids `cluster` has freed. Disputed ones are quarantined.
async fn delete_freed(
    core: &DataCore,
    cluster: Option<ClusterId>,
    blocks: Vec<BlockId>,
) -> Result<Gone, RpcError> {
    core.dispute_if_interrupted();
    let (disputed, certain) = blocks.into_iter().partition(|id| core.disputed.lock().contains(id));
    let (deleted, count) = delete(core, cluster, certain).await?;
    let (quarantined, quarantined_count) = quarantine(core, cluster, disputed).await?;
    Ok(([deleted, quarantined].concat(), count + quarantined_count))
}

/// Quarantines blocks for which `cluster` has no use.
pub(super) async fn quarantine(
    core: &DataCore,
    cluster: Option<ClusterId>,
    blocks: Vec<BlockId>,
) -> Result<Gone, RpcError> {
    remove(core, cluster, blocks, BlockStore::quarantine).await
}

/// Takes blocks out of the store on the word of `cluster`, unless its state went back.
async fn remove(
    core: &DataCore,
    cluster: Option<ClusterId>,
    blocks: Vec<BlockId>,
    how: fn(&BlockStore, BlockId) -> Result<bool, StoreError>,
) -> Result<Gone, RpcError> {
    if !blocks.is_empty() {
        history_check::confirm(core).await?;
    }
    let mut gone = Vec::with_capacity(blocks.len());
    let mut count = 0;
    let take_out = move |store: &BlockStore, id| (store.cluster() == cluster).then(|| (id, how(store, id)));
    let results = runner::on_each_disk(core, ("delete", UNLINK_BATCH), &blocks, |id| *id, take_out).await;
    for (id, result) in results.into_iter().flatten() {
        match result {
            Ok(was_here) => {
                gone.push(id);
                core.disputed.lock().remove(&id);
                core.unpublished.lock().remove(&id);
                count += u64::from(was_here);
                core.reclaimed.fetch_add(u64::from(was_here), Relaxed);
            }
            Err(error) => core.reclaim.failed(format_args!("block={id} step=delete reason={error}")),
        }
    }
    if count > 0 {
        core.store.forget_cached(&gone);
        core.blocks_changed.notify_one();
    }
    Ok((gone, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_full_server_takes_only_the_shortest_pause() {
        let secs = Duration::from_secs;
        for (free, left, expected) in [(1 << 30, 14, 14), (1 << 20, 14, 0), (0, 15, 1)] {
            let capacity = Capacity { total: 1 << 40, free, block_count: 1 };
            assert_eq!(pause_left(secs(15), secs(left), capacity), secs(expected));
        }
    }
}

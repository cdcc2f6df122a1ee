//! The job `shift`, which moves blocks between the directories of this server. This module also carries out
//! an operator's orders for a directory, such as a drain.
//!
//! Holds: the worker moves one block at a time, at the rate that the leader allows for fetches. Not here:
//! which copies move, and how (`store/disk_balancer`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::core::Core;
use super::store::{BlockStore, DiskMove, StoreError};
use super::worker::Woken;
use crate::runtime::{self, Backoff, StopSignal};
use crate::wire::RpcError;
use crate::wire::recovery::{DirectoryDrain, DirectoryOrder};

/// The worker lists this many stored blocks at a time.
const PAGE: usize = 1024;
/// Pause between two passes: enough for the directories to report their space. It grows while no block moves.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(64));

/// Carries out an operator's order for the directory at `path`. Returns the progress of that directory's
/// drain.
pub(super) async fn order(
    core: &Core,
    path: String,
    order: DirectoryOrder,
) -> Result<DirectoryDrain, RpcError> {
    let progress = core.disk_balancer.progress();
    let is_change = order != DirectoryOrder::Look;
    let obey = move |store: &BlockStore| {
        let index = store.directory_at(Path::new(&path))?;
        let was_leaving = store.is_leaving(index);
        match order {
            DirectoryOrder::Look => {}
            DirectoryOrder::Drain => store.set_leaving(index, true)?,
            DirectoryOrder::Keep => store.set_leaving(index, false)?,
            DirectoryOrder::Replace(new) => store.replace(index, store.directory_at(Path::new(&new))?)?,
        }
        let (left_count, left_len) = store.held_in(index);
        Ok(DirectoryDrain {
            was_leaving,
            is_retired: store.is_retired(index),
            left_count,
            left_len,
            progress,
        })
    };
    let drain = core.with_store("directory order", obey).await;
    if is_change {
        core.disk_balancer.call();
    }
    drain.map_err(|error: StoreError| RpcError::Refused { reason: error.to_string() })
}

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<Core>, stop: StopSignal) {
    let mut pause = PAUSE.min;
    core.disk_balancer.say("waits");
    while core.disk_balancer.rest(pause, &stop).await != Woken::Stop {
        let work = async {
            let mut moved = 0;
            let plans = core.with_store("plan-moves", BlockStore::plan_moves).await;
            core.disk_balancer.begin();
            for plan in plans {
                if moved == 0 || plan.to.is_none() {
                    moved += pass(&core, plan).await;
                }
            }
            moved
        };
        // A stop drops `work`, but a block that is being moved at that moment still finishes its move.
        let Some(moved) = stop.until(work).await else { return };
        pause = if moved > 0 { PAUSE.min } else { PAUSE.after(pause) };
    }
}

/// Moves blocks out of one directory as `plan` says, and returns the number of bytes that have moved.
async fn pass(core: &Core, plan: DiskMove) -> u64 {
    let worker = &core.disk_balancer;
    let (count, len) = core.store.held_in(plan.from);
    worker.found(count.min(plan.len / (len / count.max(1)).max(1)));
    worker.say(if plan.to.is_some() { "evens out the directories" } else { "drains a directory" });
    let (mut after, mut moved) = (None, 0);
    'pages: loop {
        let page = core.store.list(after, PAGE);
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        for block in page.into_iter().filter(|block| core.store.is_to_move(block.id, plan)) {
            if worker.is_paused() {
                return moved;
            }
            if moved + u64::from(block.len) > plan.len {
                break 'pages;
            }
            let moving = core.with_store("disk-balancer", move |store| store.move_copy(block.id, plan));
            match futures::join!(moving, runtime::sleep(core.time_for(block.len))).0 {
                Ok(()) => {
                    moved += u64::from(block.len);
                    worker.done(block.len);
                }
                Err(error) => {
                    worker.failed(format_args!("block={} step=shift reason={error}", block.id));
                    if !matches!(error, StoreError::BlockCorrupt { .. }) {
                        return moved;
                    }
                    core.catch_up.call();
                }
            }
        }
        runtime::yield_now().await;
    }
    if plan.to.is_some() && moved == 0 {
        // No block could move. That can happen with mirrors: the target directory may already have a copy of
        // every block of the source. Reset the progress, so that the status shows no work left.
        worker.begin();
    }
    match core.with_store("retire", move |store| store.retire(plan.from)).await {
        Ok(()) => worker.say("waits"),
        Err(error) => worker.failed(error),
    }
    moved
}

//! The worker that moves blocks between the directories of this server. This module also carries out an
//! operator's orders for a directory, such as a drain.
//!
//! Holds: the worker moves one block at a time, at the rate that the leader allows for fetches. Not here:
//! which copies move, and how (`store/shift`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::core::Core;
use super::store::{BlockStore, Shift, StoreError};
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
    let progress = core.shift.progress();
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
        core.shift.call();
    }
    drain.map_err(|error: StoreError| RpcError::Refused { reason: error.to_string() })
}

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<Core>, stop: StopSignal) {
    let mut pause = PAUSE.min;
    core.shift.say("waits");
    while core.shift.rest(pause, &stop).await != Woken::Stop {
        let work = async {
            let mut moved = 0;
            let shifts = core.with_store("shifts", BlockStore::shifts).await;
            core.shift.begin();
            for shift in shifts {
                if moved == 0 || shift.to.is_none() {
                    moved += pass(&core, shift).await;
                }
            }
            moved
        };
        // A stop drops `work`, but a block that is being moved at that moment still finishes its move.
        let Some(moved) = stop.until(work).await else { return };
        pause = if moved > 0 { PAUSE.min } else { PAUSE.after(pause) };
    }
}

/// Moves blocks out of one directory as `shift` plans, and returns the number of bytes that have moved.
async fn pass(core: &Core, shift: Shift) -> u64 {
    let worker = &core.shift;
    let (count, len) = core.store.held_in(shift.from);
    worker.found(count.min(shift.len / (len / count.max(1)).max(1)));
    worker.say(if shift.to.is_some() { "evens out the directories" } else { "drains a directory" });
    let (mut after, mut moved) = (None, 0);
    'pages: loop {
        let page = core.store.list(after, PAGE);
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        for block in page.into_iter().filter(|block| core.store.is_to_move(block.id, shift)) {
            if worker.is_paused() {
                return moved;
            }
            if moved + u64::from(block.len) > shift.len {
                break 'pages;
            }
            let moving = core.with_store("shift", move |store| store.shift(block.id, shift));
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
    if shift.to.is_some() && moved == 0 {
        // No block could move. That can happen with mirrors: the target directory may already have a copy of
        // every block of the source. Reset the progress, so that the status shows no work left.
        worker.begin();
    }
    match core.with_store("retire", move |store| store.retire(shift.from)).await {
        Ok(()) => worker.say("waits"),
        Err(error) => worker.failed(error),
    }
    moved
}

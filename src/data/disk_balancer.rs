//! The job `shift`, which restores `local_copies`, and then moves blocks between the directories of this
//! server. This module also carries out an operator's orders for a directory, such as a drain.
//!
//! Holds: moves that share no directory run at the same time, together at the rate limit, and give way to
//! clients. Not here: which copies move, and how (`store/disk_balancer`).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::join_all;

use super::client_load::give_way;
use super::compare::PAGE;
use super::core::DataCore;
use super::local_copies;
use super::runner::{self, DataJob};
use super::store::{BlockStore, DiskMove, StoreError, StoredBlock};
use super::worker::{Woken, Worker};
use crate::runtime::{self, Backoff, StopSignal};
use crate::wire::RpcError;
use crate::wire::recovery::{DirectoryDrain, DirectoryOrder};

/// Blocks that leave one directory at a time: while one is read, the others are written and read back.
const MOVES_MAX: usize = 3;
/// Pause between two passes: enough for the directories to report their space. It grows while no block moves.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(64));

/// Carries out an operator's order for the directory at `path`. Returns the progress of that directory's
/// drain.
pub(super) async fn order(
    core: &DataCore,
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
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    core.disk_balancer.say("waits");
    let job = runner::run(core.clone(), stop.clone(), DiskBalancer { pause: PAUSE.min });
    futures::future::join(job, stop.until(local_copies::watch(&core))).await;
}

struct DiskBalancer {
    pause: Duration,
}

impl DataJob for DiskBalancer {
    const REST: Duration = PAUSE.min;

    fn worker(core: &DataCore) -> &Worker {
        &core.disk_balancer
    }

    /// A block that is being moved when the server stops still finishes its move.
    async fn pass(&mut self, core: &DataCore, _: Woken) -> Result<Duration, RpcError> {
        core.disk_balancer.begin();
        let has_restored = local_copies::restore(core).await;
        let mut plans = core.with_store("plan-moves", BlockStore::plan_moves).await;
        let mut moved = 0;
        // With local copies, the first plans may move nothing: their targets may have a copy of every block.
        while moved == 0 && !plans.is_empty() {
            let wave = take_disjoint(&mut plans);
            let count = |plan: &DiskMove| {
                let (count, len) = core.store.held_in(plan.from);
                count.min(plan.len / (len / count.max(1)).max(1))
            };
            core.disk_balancer.set_left(wave.iter().map(count).sum());
            let is_drain = wave.iter().any(|plan| plan.to.is_none());
            core.disk_balancer.say(if is_drain { "drains a directory" } else { "evens out the directories" });
            moved = join_all(wave.into_iter().map(|plan| carry_out(core, plan))).await.into_iter().sum();
            if moved == 0 && !is_drain && !core.disk_balancer.is_paused() {
                core.disk_balancer.set_left(core.store.lacking_copies_count());
            }
        }
        self.pause = if moved > 0 || has_restored { PAUSE.min } else { PAUSE.after(self.pause) };
        Ok(self.pause)
    }
}

/// Takes the first plans that share no directory.
fn take_disjoint(plans: &mut Vec<DiskMove>) -> Vec<DiskMove> {
    let mut used = BTreeSet::new();
    let is_free = |plan: &mut DiskMove| {
        let own = BTreeSet::from_iter(plan.to.into_iter().chain([plan.from]));
        let is_free = used.is_disjoint(&own);
        if is_free {
            used.extend(own);
        }
        is_free
    };
    plans.extract_if(.., is_free).collect()
}

/// Moves blocks out of one directory as `plan` says, and returns the number of bytes that have moved.
async fn carry_out(core: &DataCore, plan: DiskMove) -> u64 {
    let worker = &core.disk_balancer;
    let moved = &AtomicU64::new(0);
    let has_failed = &AtomicBool::new(false);
    let move_one = |StoredBlock { id, len, .. }| async move {
        let moving = core.with_store("disk-balancer", move |store| store.move_copy(id, plan));
        let paid = runtime::sleep_until(worker.book(core.time_for(len)));
        match futures::join!(give_way(core, true, (&[], len), moving), paid).0 {
            Ok(()) => {
                moved.fetch_add(len.into(), Relaxed);
                worker.done(len);
            }
            Err(error) => {
                worker.failed(format_args!("block={id} step=shift reason={error}"));
                match error {
                    StoreError::BlockCorrupt { .. } => core.catch_up.call(),
                    _ => has_failed.store(true, Relaxed),
                }
            }
        }
    };
    // `room` is `None` once the plan is used up.
    let mut after = None;
    let mut room = Some(plan.len);
    while room.is_some() {
        let page = core.with_store("list", move |store| store.list_in(plan.from, after, PAGE)).await;
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        let mut page = page.into_iter();
        let next = || {
            let block = page.find(|block| core.store.is_to_move(block.id, plan))?;
            let left = room?.checked_sub(block.len.into());
            room = if has_failed.load(Relaxed) { None } else { left };
            room.map(|_| move_one(block))
        };
        runner::each(worker, || MOVES_MAX, next).await;
        // A drain may take hours, for which newly missing local copies must not wait.
        let has_urgent_work = worker.is_called() && core.store.lacking_copies_count() > 0;
        if has_urgent_work || worker.is_paused() || has_failed.load(Relaxed) {
            return moved.load(Relaxed);
        }
    }
    match core.with_store("retire", move |store| store.retire(plan.from)).await {
        Ok(()) => worker.say("waits"),
        Err(error) => worker.failed(error),
    }
    moved.load(Relaxed)
}

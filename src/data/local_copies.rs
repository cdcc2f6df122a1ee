//! Restores missing local copies, as the first part of each pass of the job `shift`.
//!
//! Holds: while a block lacks a local copy, the server reports a failed check.
//! Not here: which blocks lack one (`store/local_copies`).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::client_load::give_way;
use super::core::DataCore;
use super::runner;
use super::store::{StoreError, StoredBlock};
use crate::config::DirectoryMode;
use crate::runtime;
use crate::wire::health::{Finding, HealthCode};

/// Time between two looks at the number of missing local copies.
const PERIOD: Duration = Duration::from_secs(1);
/// A pass ends once its failed writes outnumber its successes by this many. A few bad blocks then hold up no
/// others, and a disk that takes nothing does not make the server read all blocks.
const FAILURES_MAX: u64 = 64;

/// Wakes the job whenever more blocks lack a local copy than before.
pub(super) async fn watch(core: &DataCore) {
    if core.config.mode != DirectoryMode::Mirror {
        return;
    }
    let mut before = 0;
    loop {
        runtime::sleep(PERIOD).await;
        let count = core.store.lacking_copies_count();
        if count > std::mem::replace(&mut before, count) {
            core.disk_balancer.call();
            core.health_checks_due.notify_one();
        }
    }
}

/// Restores the local copies for which there is room. True if there were any.
pub(super) async fn restore(core: &DataCore) -> bool {
    let worker = &core.disk_balancer;
    let count = core.store.lacking_copies_count();
    if count == 0 {
        return false;
    }
    worker.set_left(count);
    worker.say("restores local copies");
    // A block on the only data server, or with one replica, may have no redundancy left.
    let can_wait = core.map().groups.values().all(|group| group.members.len() > 1);
    let done = &AtomicU64::new(0);
    let failed = &AtomicU64::new(0);
    let restore_one = |StoredBlock { id, len, .. }| async move {
        let writing = core.with_store("local-copy", move |store| store.restore_local_copies(id));
        let paid = runtime::sleep_until(worker.book(core.time_for(len)));
        match futures::join!(give_way(core, can_wait, (&[], len), writing), paid).0 {
            Ok(()) => {
                done.fetch_add(1, Relaxed);
                worker.done(len);
            }
            Err(error) => {
                worker.failed(format_args!("block={id} step=local-copy reason={error}"));
                if matches!(error, StoreError::BlockCorrupt { .. }) {
                    core.catch_up.call();
                } else {
                    failed.fetch_add(1, Relaxed);
                }
            }
        }
    };
    let goes_on = || {
        !worker.is_paused()
            && failed.load(Relaxed) < done.load(Relaxed) + FAILURES_MAX
            && core.store.working_directories().count() > 1
    };
    let mut cursor = Some(None);
    while let Some(after) = cursor
        && goes_on()
    {
        let (page, next) = core.with_store("list", move |store| store.to_copy(after)).await;
        let mut page = page.into_iter();
        let next_restore = || {
            let block = page.next()?;
            if goes_on() { Some(restore_one(block)) } else { None }
        };
        runner::each(worker, || core.transfers_max(), next_restore).await;
        cursor = next.map(Some);
    }
    let left = core.store.lacking_copies_count();
    worker.set_left(left);
    worker.say(if left == 0 { "waits" } else { "waits for a disk that takes the missing local copies" });
    done.load(Relaxed) > 0
}

pub(super) fn check(core: &DataCore) -> Option<Finding> {
    let count = core.store.lacking_copies_count();
    let hint = if core.disk_balancer.is_paused() {
        "run `pohmelfs workers resume shift`: that job restores them"
    } else {
        "take no working disk out of the server until the job `shift` has restored them; if `pohmelfs \
         workers` shows no progress, replace its failed disks, free some space, or add a disk with \
         `pohmelfs disk add`"
    };
    (count > 0).then(|| {
        Finding::new(
            HealthCode::LocalCopiesMissing,
            format!("{count} blocks of data server {} lack a local copy", core.config.name),
            hint,
        )
        .on([core.node])
    })
}

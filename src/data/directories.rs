//! Checks each data directory every second. Puts a directory back into use when it works again after a
//! failure. Carries out the orders of `pohmelfs disk`.
//!
//! Each directory has its own loop, so that a slow directory delays no other. Holds: after a directory has
//! come back, `catch_up` compares the stored blocks with those that this server should hold. Not here: how a
//! directory is put back into use (`store`).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::process::{getegid, geteuid};

use super::core::{DataCore, REMOVED};
use super::store::{BlockStore, StoreError};
use crate::runtime;
use crate::wire::RpcError;
use crate::wire::disks::{DiskAnswer, DiskOrder};

/// Time between two checks of a directory.
const PERIOD: Duration = Duration::from_secs(1);

/// The task that checks all directories. If the server stops during a check, the check still runs to its end.
pub(super) async fn run(core: Arc<DataCore>) {
    let mut loops = FuturesUnordered::new();
    loop {
        loops.extend((loops.len()..core.store.directory_count()).map(|index| watch(&core, index)));
        // The loops never end, and go on after an interruption.
        tokio::select! {
            biased;
            () = core.directory_added.notified() => {}
            _ = loops.next() => {}
        }
    }
}

async fn watch(core: &DataCore, index: usize) {
    loop {
        runtime::sleep(PERIOD).await;
        if core.with_store("directory", move |store| store.look_after(index)).await {
            note_change(core);
        }
    }
}

/// Wakes the workers after blocks have appeared or vanished with a directory.
fn note_change(core: &DataCore) {
    core.whole.lock().was_away();
    core.catch_up.call();
    // A directory that comes back still has the blocks that were deleted while it was out of use.
    core.sweep_due.store(true, Relaxed);
    core.reclaim.call();
    core.hand_over.call();
    core.disk_balancer.call();
}

/// Carries out an order of `pohmelfs disk`, to its end even if the command is interrupted.
pub(super) async fn order(
    core: &Arc<DataCore>,
    path: String,
    order: DiskOrder,
) -> Result<DiskAnswer, RpcError> {
    if core.is_removed() {
        let again = "For the fast disks of a machine, `pohmelfs init --join HOST --start` stops the server, and with \
                     `--fast-dirs DISK` starts a new one";
        return Err(RpcError::Refused { reason: format!("{REMOVED}. {again}") });
    }
    let called = core.clone();
    let answer = move |store: &BlockStore| {
        let path = Path::new(&path);
        Ok(DiskAnswer {
            has_changed: obey(&called, path, order)?,
            is_known: store.knows(path),
            is_readable: store.is_readable(path),
            directories: store.configured().iter().map(|path| path.display().to_string()).collect(),
            owner: (geteuid().as_raw(), getegid().as_raw()),
        })
    };
    let answer = core.with_store("disk order", answer).await;
    answer.map_err(|error: StoreError| RpcError::Refused { reason: error.to_string() })
}

fn obey(core: &DataCore, path: &Path, order: DiskOrder) -> Result<bool, StoreError> {
    let store = &core.store;
    let count = core.store.directory_count();
    let changed = match order {
        DiskOrder::Look => return Ok(false),
        DiskOrder::Remove => return store.remove_directory(path, false),
        DiskOrder::GiveUp => store.remove_directory(path, true),
        DiskOrder::Add | DiskOrder::Renew => store.add_directory(path, order == DiskOrder::Renew),
    };
    // An order that fails halfway may have changed the directories too.
    if matches!(changed, Ok(true)) || store.directory_count() > count {
        note_change(core);
        core.directory_added.notify_one();
        core.health_checks_due.notify_one();
    }
    let has_changed = changed?;
    let may_join = order == DiskOrder::Renew && store.cluster().is_none();
    Ok((may_join && !core.has_new_disks.swap(true, Relaxed)) || has_changed)
}

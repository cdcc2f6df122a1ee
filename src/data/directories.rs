//! Checks each data directory every second. Puts a directory back into use when it works again after a
//! failure.
//!
//! Each directory has its own task, so that a slow directory delays no other. Holds: after a directory has
//! come back, `catch_up` compares the stored blocks with those that this server should hold. Not here: how a
//! directory is put back into use (`store`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::core::Core;
use crate::runtime::{self, StopSignal};
use crate::types::Level;

/// Time between two checks of a directory.
const PERIOD: Duration = Duration::from_secs(1);

/// The task that checks directory `index`.
pub(super) async fn run(core: Arc<Core>, index: usize, stop: StopSignal) {
    loop {
        let work = async {
            runtime::sleep(PERIOD).await;
            core.with_store("directory", move |store| store.look_after(index)).await
        };
        // If the server stops during a check, the check still runs to its end; its result is ignored.
        let Some(is_back) = stop.until(work).await else { return };
        if is_back {
            core.whole.lock().was_away();
            core.catch_up.call();
            // The directory still has the blocks that were deleted while it was out of use.
            core.sweep_due.store(true, Relaxed);
            core.reclaim.call();
            core.hand_over.call();
        }
    }
}

/// The task that allows journals once the format level of the cluster has them. An interrupted question
/// changes nothing.
pub(super) async fn await_level(core: Arc<Core>) {
    while core.meta.level().await < Some(Level::JOURNALS) {
        runtime::sleep(PERIOD).await;
    }
    core.store.allow_journals();
}

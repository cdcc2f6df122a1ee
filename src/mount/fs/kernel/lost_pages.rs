//! Drops the kernel's pages that may have lost bytes: writes that did not reach the file, or stores through a
//! mapping under a lock that is lost.
//!
//! Holds: such pages are gone before any lock is granted. Until then, the mount refuses those that the kernel
//! writes back, and the next sync reports that. A fenced file keeps its pages, because it cannot be read:
//! its mappings would raise SIGBUS. (Decision 0065.)
//! Not here: the client's own buffers (`client/file/after_outage`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::mapped::Mappings;
use crate::client::Client;
use crate::fs::Common;
use crate::fs::convert::errno;
use crate::fs::locks::fence::Fence;
use crate::fs::open_files::{Handles, OpenFile};
use crate::fuse::Errno;
use crate::runtime;
use crate::types::SessionId;

/// How long a call that grants no lock waits for the drops.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause between two sweeps in the background.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

/// Spares locks the pass over all open files while nothing is lost.
#[derive(Debug, Default)]
struct Sweeps {
    /// How often pages were tied to locks.
    tie_count: AtomicU64,
    /// The session, the number of losses and `tie_count` at the start of the last complete sweep.
    done: Mutex<(Option<SessionId>, u64, u64)>,
}

/// Finds and drops the pages with lost bytes.
#[derive(Debug)]
pub(in crate::fs) struct LostPages {
    sweeps: Sweeps,
    client: Client,
    files: Arc<Handles<OpenFile>>,
    fence: Arc<Fence>,
    mappings: Arc<Mappings>,
}

impl LostPages {
    pub(in crate::fs) fn new(common: &Common, fence: &Arc<Fence>, mappings: &Arc<Mappings>) -> Self {
        Self {
            sweeps: Sweeps::default(),
            client: common.client.clone(),
            files: common.files.clone(),
            fence: fence.clone(),
            mappings: mappings.clone(),
        }
    }

    /// Call this before the fence forgets a lock that may be lost. The kernel may send the pages that were
    /// changed under it much later.
    pub(in crate::fs) fn tie_pages_to_locks(&self) {
        for open in self.files.all().iter().filter(|open| open.writable && open.kernel.may_be_dirty()) {
            let locks = self.fence.of_change((open.opener, open.cred.uid), Some(open.file.inode()));
            open.kernel.basis.tie_to(locks);
        }
        self.sweeps.tie_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns when only fenced files have pages with lost bytes.
    pub(in crate::fs) async fn drop_lost_pages(&self) -> Result<(), Errno> {
        let (client, sweeps) = (&self.client, &self.sweeps);
        let now = (client.session_id(), client.lost_count(), sweeps.tie_count.load(Ordering::SeqCst));
        if *sweeps.done.lock() == now {
            return Ok(());
        }
        let mut is_complete = true;
        for open in self.files.all() {
            let (file, kernel) = (&open.file, &open.kernel);
            if !kernel.has_pages() {
                continue;
            }
            if self.fence.of_file(file.inode()).has_lost() {
                is_complete = false;
                continue;
            }
            file.recover_writes().await.map_err(|e| errno(&e))?;
            if kernel.basis.is_lost(file) {
                Box::pin(self.mappings.refresh_pages(file, kernel)).await?;
            }
        }
        if is_complete {
            *sweeps.done.lock() = now;
        }
        Ok(())
    }

    /// As [`Self::drop_lost_pages`], but leaves the work to a later sweep if it fails or takes long.
    pub(in crate::fs) async fn try_drop_lost_pages(&self) {
        if runtime::timeout(PATIENCE, Box::pin(self.sweep_if_connected())).await.is_err() {
            logs::warn!("mappings may still show lost changes: their pages are dropped later");
        }
    }

    /// Serves the programs that take no lock; never returns.
    pub(in crate::fs) async fn sweep_lost_pages(&self) {
        loop {
            runtime::sleep(SWEEP_PERIOD).await;
            self.sweep_if_connected().await;
        }
    }

    /// Sweeps unless there is an outage, during which the kernel could not fill the pages again.
    async fn sweep_if_connected(&self) {
        if self.client.are_locks_confirmed()
            && let Err(error) = self.drop_lost_pages().await
        {
            logs::debug!(%error, "cannot drop the pages with lost changes yet");
        }
    }
}

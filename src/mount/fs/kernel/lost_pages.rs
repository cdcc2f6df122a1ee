//! Drops the kernel's pages that may have lost bytes: writes that did not reach the file, or stores through a
//! mapping under a lock that is lost.
//!
//! Holds: such pages are gone before any lock is granted. Until then, the mount refuses those that the kernel
//! writes back, and the next sync reports that. A fenced file keeps its pages, because it cannot be read:
//! its mappings would raise SIGBUS. (Decision 0065.) No mapping gets older bytes in place of a page that was
//! refused or discarded, before its opener knows of the loss (`kernel_inode/refused_pages`).
//! Not here: the client's own buffers (`client/file/after_outage`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::mapped::Mappings;
use crate::client::Client;
use crate::client::fencing::LockSet;
use crate::fs::Common;
use crate::fs::convert::errno;
use crate::fs::fence::Fence;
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
            open.kernel.basis.tie_to(self.fence.of_pages(open.file.inode()));
        }
        self.sweeps.tie_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Notes that the fence has refused pages because of these `locks`. The kernel keeps their bytes, and
    /// would send them again with the next store of any process.
    pub(in crate::fs) fn note_fenced(&self, open: &OpenFile, locks: LockSet) {
        // A tie during the drop of these pages would condemn the next ones too.
        if !open.kernel.page_locks().has_lost() {
            open.kernel.basis.tie_to(locks);
            self.sweeps.tie_count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Call this before the state of the open files is handed over.
    pub(in crate::fs) fn note_all_discarded(&self) {
        for open in self.files.all() {
            note_discarded(&self.files, &open);
        }
    }

    /// Returns when only fenced files have pages with lost bytes.
    pub(in crate::fs) async fn drop_lost_pages(&self) -> Result<(), Errno> {
        let client = &self.client;
        let sweeps = &self.sweeps;
        let now = (client.session_id(), client.lost_count(), sweeps.tie_count.load(Ordering::SeqCst));
        if *sweeps.done.lock() == now {
            return Ok(());
        }
        let mut is_complete = !self.fence.has_unjudged_pages();
        for open in self.files.all() {
            let file = &open.file;
            let kernel = &open.kernel;
            if !kernel.has_pages() {
                continue;
            }
            if self.fence.of_file(file.inode()).has_lost() {
                is_complete = false;
                continue;
            }
            file.recover_writes().await.map_err(|e| errno(&e))?;
            note_discarded(&self.files, &open);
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

/// Notes that written-back pages are refused. Call this before a sync can report that.
pub(super) fn note_refused(files: &Handles<OpenFile>, open: &OpenFile, range: Range<u64>) {
    // Under this mutex, an opener that closes is either not found or dismissed afterwards.
    let mut refused = open.kernel.refused.lock();
    refused.add(range, possible_mappers(files, open, |_| true));
}

/// Notes the written-back pages that the client had accepted, and has discarded since.
pub(super) fn note_discarded(files: &Handles<OpenFile>, open: &OpenFile) {
    let mut refused = open.kernel.refused.lock();
    for (loss, ranges) in open.file.take_discarded_pages() {
        let unaware = possible_mappers(files, open, |other| other.told.has_missed(loss));
        for range in ranges {
            refused.add(range, unaware.iter().copied());
        }
    }
}

/// The handles of the wanted openers that can change the file of `open` through a mapping.
fn possible_mappers(
    files: &Handles<OpenFile>,
    open: &OpenFile,
    is_wanted: impl Fn(&OpenFile) -> bool,
) -> Vec<u64> {
    let inode = open.file.inode();
    let openers =
        files.select(|other| other.file.inode() == inode && other.allows_stores() && is_wanted(other));
    openers.into_iter().map(|(handle, _)| handle).collect()
}

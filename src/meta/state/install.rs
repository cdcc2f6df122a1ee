//! Replaces the state by a snapshot that another server has sent.
//!
//! Not here: receiving it (`checkpointing`, `raft/snapshot`).

use std::path::Path;
use std::sync::atomic::Ordering;

use super::core::StateCore;
use super::frozen::Frozen;
use super::memory::Memory;
use super::recover;
use super::snapshot::verify;
use crate::namespace::feed::Backlog;
use crate::namespace::summaries::Summaries;
use crate::namespace::{self, Memo};
use crate::{SnapshotFile, StoreError};

impl StateCore {
    /// Verifies a received snapshot, and replaces the state by it.
    ///
    /// The steps are safe against a crash. Until the received file is renamed to its final name, the old
    /// state stays. After the rename, the newest snapshot is newer than the view, so the next open loads that
    /// snapshot. Once the new manifest is written, the next open uses the new view and removes the old one.
    pub(super) fn install_snapshot(&self, received: &Path) -> Result<SnapshotFile, StoreError> {
        let _work = self.snapshot_work.lock();
        self.usable()?;
        let disk = &*self.config.disk;
        let (stamp, level) = match self.checkpoint_at(received)?.map(Frozen::of) {
            Some(state) => {
                let (level, _) =
                    namespace::level(&state).map_err(|e| StoreError::new("installing a snapshot", e))?;
                (state.stamp, level)
            }
            None => verify(disk, received).map_err(|fault| fault.into_error("verifying", received))?,
        };
        let known = self.config.levels;
        if !known.has(level) {
            let doing = format!("installing snapshot {}", received.display());
            return Err(StoreError::new(doing, known.unknown(level)));
        }
        disk.open(received)
            .and_then(|file| file.sync())
            .map_err(|e| StoreError::new(format!("syncing {}", received.display()), e))?;
        let mut memo = self.applier.lock();
        *memo = Memo::default();
        let file = self.snapshots.adopt(received, &stamp)?;
        self.growth.store(0, Ordering::Relaxed);
        self.replace_by(&file.path).inspect_err(|e| {
            self.fail(&e.to_string());
        })?;
        drop(memo);
        *self.incoming.lock() = None;
        self.remove_unused_tables().map(|()| file)
    }

    /// Loads a snapshot into a new view next to the running one, and swaps them. The caller holds `applier`.
    fn replace_by(&self, path: &Path) -> Result<(), StoreError> {
        let mut manifest = self.manifest.lock().clone();
        recover::remove_views(&*self.config.disk, &self.config.dir, Some(manifest.view))?;
        manifest.view += 1;
        let (engine, stamp) = recover::load(&self.config, &self.tables, manifest.view, path)?
            .map_err(|fault| fault.into_error("loading", path))?;
        let mut disk = self.disk.lock();
        manifest.write(&*self.config.disk, &self.config.dir)?;
        *self.manifest.lock() = manifest.clone();
        self.queue.clear();
        disk.clone_from(&stamp);
        let backlog = Backlog::after(stamp.position.index);
        let mut memory = self.memory.write();
        let old = std::mem::replace(&mut *memory, Memory::new(engine, stamp));
        *self.summaries.write() = Summaries::default();
        drop(memory);
        drop(disk);
        drop(old);
        self.backlog.send_replace(backlog);
        self.locks.all_changed();
        if let Some(changed) = &mut *self.changed.lock() {
            // The snapshot may have changed any file and any policy.
            changed.has_new_policy = true;
        }
        recover::remove_views(&*self.config.disk, &self.config.dir, Some(manifest.view))
    }
}

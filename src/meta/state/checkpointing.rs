//! What the state does with checkpoints: builds, receives and verifies them, and removes unused tables.
//!
//! ```text
//! pinned view ──> tables, synced ──> checkpoint, synced ──> new view above it ──> old files removed
//! ```
//!
//! Holds: tables are written and removed only under `snapshot_work`; a table stays while a file in
//! `snapshots/`, the view or a transfer names it.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::batch::Batch;
use super::cache::PageCache;
use super::checkpoint::{Checkpoint, CheckpointListing};
use super::compaction::{self, Compactor};
use super::core::StateCore;
use super::engine::Engine;
use super::frozen::Frozen;
use super::manifest::Manifest;
use super::merge::merge;
use super::page::PageRecord;
use super::record::StateStamp;
use super::section::Sections;
use super::snapshot::SnapshotFault;
use super::snapshots::Snapshots;
use super::sorted_run::{Caching, RunId};
use super::tables::Lifetime;
use super::transfer::{self, Incoming, TransferStep};
use super::{quarantine, recover, writer};
use crate::namespace::Key;
use crate::runtime::Failures;
use crate::{SnapshotFile, StoreError};

/// A view with more bytes of records gets a checkpoint, however short the log is.
const VIEW_LEN_MAX: u64 = 256 << 20;

impl StateCore {
    /// The checkpoint below the view.
    pub(super) fn base(&self) -> Option<Checkpoint> {
        self.memory.read().engine.as_ref()?.base.clone()
    }

    fn base_sections(&self) -> Sections {
        self.base().map(|base| base.sections).unwrap_or_default()
    }

    /// Runs `work`, which writes tables, and then removes the unused ones.
    fn with_tables<R>(&self, work: impl FnOnce() -> Result<R, StoreError>) -> Result<R, StoreError> {
        let lock = self.snapshot_work.lock();
        self.usable()?;
        let done = work();
        let removed = self.remove_unused_tables();
        drop(lock);
        if done.is_err() {
            // The error may end the process, and the next start must know of damage.
            self.verify_suspect_tables()?;
        }
        done.and_then(|done| removed.map(|()| done))
    }

    /// Builds a checkpoint of the applied state, which may include entries that are applied meanwhile.
    pub(super) fn build_checkpoint(&self) -> Result<SnapshotFile, StoreError> {
        self.with_tables(|| {
            let covered = self.growth.load(Ordering::Relaxed);
            self.engine()?.keeps_tombstones.store(true, Ordering::SeqCst);
            let (checkpoint, later) = self.write_view(Lifetime::Durable)?;
            let path = self.snapshots.building_path(&Snapshots::id(&checkpoint.stamp));
            self.tables.secure(checkpoint.sections.tables())?;
            checkpoint.write(&path)?;
            let file = self.snapshots.adopt(&path, &checkpoint.stamp)?;
            match self.rebase(&checkpoint, later) {
                Ok(()) => _ = self.growth.fetch_sub(covered, Ordering::Relaxed),
                Err(error) => logs::warn!(%error, "the old database stays until the next snapshot"),
            }
            self.usable()?;
            let view = self.manifest.lock().view;
            recover::remove_views(&*self.config.disk, &self.config.dir, Some(view))?;
            Ok(file)
        })
    }

    /// The applied state, to be read while the state changes. It may include entries that are applied during
    /// this call. Building or installing a snapshot must wait while it is made, but not while it is read.
    pub(super) fn freeze(&self) -> Result<Frozen, StoreError> {
        self.with_tables(|| {
            let room = self.room()?;
            if room.is_short() {
                let reason = format!(
                    "the copy and the log may need {} MiB, but only {} MiB are free: free some space on the \
                     disk of this metadata server",
                    room.needed >> 20,
                    room.free >> 20
                );
                return Err(StoreError::new(
                    format!("copying the state in {}", self.config.dir.display()),
                    reason,
                ));
            }
            self.write_view(Lifetime::Temporary).map(|(checkpoint, _)| Frozen::of(checkpoint))
        })
    }

    /// Links the applied state into a folder of the quarantine, and returns that folder.
    pub(super) fn quarantine(&self) -> Result<PathBuf, StoreError> {
        self.with_tables(|| {
            let (checkpoint, _) = self.write_view(Lifetime::Durable)?;
            let id = Snapshots::id(&checkpoint.stamp);
            let path = self.snapshots.building_path(&id);
            self.tables.secure(checkpoint.sections.tables())?;
            quarantine::link_tables(&self.config, &checkpoint.sections, &id)?;
            checkpoint.write(&path)?;
            quarantine::keep(&self.config, &path, &id)
        })
    }

    /// Writes a pinned version of the view into tables. Also returns the first run that may have later
    /// changes.
    fn write_view(&self, lifetime: Lifetime) -> Result<(Checkpoint, RunId), StoreError> {
        writer::wait_until_written(self).map_err(|e| self.ended(e))?;
        let is_frozen = matches!(lifetime, Lifetime::Temporary);
        let mut compactor = Compactor::new(&self.tables, self.base_sections(), lifetime)?;
        let (stamp, later) = self.read_changes(&*self.engine()?, 0, &mut |record| {
            if is_frozen {
                self.frozen_len.fetch_add(super::table::weight(record), Ordering::Relaxed);
            }
            compactor.change(record)
        })?;
        let checkpoint = Checkpoint::new(stamp, compactor.finish()?, &self.tables);
        Ok((checkpoint.map_err(|reason| self.found_damage(reason))?, later))
    }

    /// Calls `each` for the changes in a pinned version of the runs from `first` on. Returns the stamp of
    /// that version, and the first id after its runs.
    fn read_changes(
        &self,
        engine: &Engine,
        first: RunId,
        each: &mut dyn FnMut(PageRecord<'_>) -> Result<(), StoreError>,
    ) -> Result<(StateStamp, RunId), StoreError> {
        let (stamp, partitions) = engine.pin_version()?;
        let mut later = first;
        // Each partition is dropped when it is read, so that the store can remove its runs.
        for partition in partitions {
            later = later.max(partition.version() + 1);
            let runs = &partition.runs[partition.runs.partition_point(|l| l.id < first)..];
            let mut done = Ok(());
            let read = merge(&engine.runs, runs, &Key::default(), Caching::Pass, &mut |record| {
                done = each(record);
                if done.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            read.map_err(|reason| self.found_damage(reason)).and(done)?;
        }
        Ok((stamp, later))
    }

    fn found_damage(&self, reason: String) -> StoreError {
        self.damaged(&reason);
        StoreError::new(format!("the state in {}", self.config.dir.display()), reason)
    }

    /// Replaces the view by one that has only the changes after `base`, which are in the runs from `later`
    /// on. The view is a new database, because sled's files never shrink. Entries are applied meanwhile.
    fn rebase(&self, base: &Checkpoint, later: RunId) -> Result<(), StoreError> {
        let old = self.engine()?;
        let view = self.manifest.lock().view + 1;
        recover::remove_views(&*self.config.disk, &self.config.dir, Some(view - 1))?;
        let new = recover::view_above(&self.config, view, base)?;
        let cache = PageCache::for_one_pass();
        let writer = self.disk.lock();
        let mut batch = Batch::begin(&new, &|| false);
        let (stamp, _) = self.read_changes(&old, later, &mut |(key, value)| {
            let is_new = base.sections.get(&cache, key)?.as_deref() != value;
            if is_new { batch.append_record((key, value)) } else { Ok(()) }
        })?;
        batch.end(&stamp)?;
        let mut manifest = self.manifest.lock();
        Manifest { view, ..manifest.clone() }.write(&*self.config.disk, &self.config.dir)?;
        manifest.view = view;
        drop(manifest);
        self.memory.write().engine = Some(Arc::new(new));
        drop(writer);
        // A run of entries may still read the old view.
        drop(self.applier.lock());
        self.tables.cache.keep_only(&base.sections.ids().collect());
        Ok(())
    }

    /// The caller holds `snapshot_work`, or is the only user of the state.
    pub(super) fn remove_unused_tables(&self) -> Result<(), StoreError> {
        self.usable()?;
        let mut used = self.snapshots.table_ids()?;
        used.extend(self.base_sections().ids());
        used.extend(self.incoming.lock().iter().flat_map(|incoming| incoming.compactor.sections.ids()));
        self.tables.keep_only(&used)
    }

    /// The checkpoint in the file `path`. `None` for a snapshot of one file.
    pub(super) fn checkpoint_at(&self, path: &Path) -> Result<Option<Checkpoint>, StoreError> {
        let failed = |fault: SnapshotFault| fault.into_error("reading", path);
        let listing = CheckpointListing::read(&*self.config.disk, path).map_err(failed)?;
        listing.map(|listing| listing.open(&self.tables, 0).map_err(failed)).transpose()
    }

    /// If a damaged checkpoint has left this state empty, keeps its whole sections for the next transfer.
    pub(super) fn keep_remains(&self) -> Result<(), StoreError> {
        let is_empty = self.memory.read().stamp.tally.records == 0;
        if is_empty && let Some(listing) = self.snapshots.damaged_checkpoint()? {
            let compactor =
                Compactor::new(&self.tables, listing.whole_sections(&self.tables), Lifetime::Durable)?;
            *self.incoming.lock() = Some(Incoming { stamp: listing.stamp, compactor });
            self.tables.folder.is_suspect.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Answers one message of the transfer of snapshot `id`.
    pub(super) fn receive(&self, id: &str, message: Bytes) -> Result<Vec<u8>, StoreError> {
        let step = TransferStep::decode(message)?;
        let _work = self.snapshot_work.lock();
        self.usable()?;
        let mut slot = self.incoming.lock();
        let incoming = match (&mut *slot, &step) {
            (Some(incoming), TransferStep::Begin(_)) => incoming,
            (Some(incoming), _) if Snapshots::id(&incoming.stamp) == id => incoming,
            (empty, TransferStep::Begin(stamp)) => {
                logs::info!(snapshot = id, "receiving a snapshot");
                let compactor = Compactor::new(&self.tables, self.base_sections(), Lifetime::Durable)?;
                empty.insert(Incoming { stamp: stamp.clone(), compactor })
            }
            _ => return Err(transfer::failed("another one has begun meanwhile")),
        };
        let answer = incoming.answer(step);
        drop(slot);
        answer.or_else(|error| self.remove_unused_tables().and(Err(error)))
    }

    /// Ends the transfer of snapshot `id`, and returns the file to install. `None` if there is no such
    /// transfer.
    pub(super) fn received(&self, id: &str) -> Result<Option<PathBuf>, StoreError> {
        self.with_tables(|| {
            let mut slot = self.incoming.lock();
            let incoming = slot.as_mut().filter(|incoming| Snapshots::id(&incoming.stamp) == id);
            let Some(Incoming { stamp, compactor }) = incoming else { return Ok(None) };
            let checkpoint = Checkpoint::new(stamp.clone(), compactor.finish()?, &self.tables)
                .map_err(transfer::failed)?;
            let path = self.snapshots.incoming_path(id)?;
            self.tables.secure(checkpoint.sections.tables())?;
            checkpoint.write(&path).map(|()| Some(path))
        })
    }

    /// True if a second copy of the tables would take the reserve. When a third voter is removed, both others
    /// make their copies at once, and with full disks they could not even commit a new voter.
    pub(super) fn lacks_room_for_duplicates(&self) -> bool {
        static FAILURES: Failures = Failures::new();
        let len = self.base_sections().disk_bytes();
        let lacks = len > 0 && self.room().is_ok_and(|room| room.free < room.reserve.saturating_add(len));
        if lacks && FAILURES.failed("no room").is_some() {
            logs::warn!(
                dir = %self.config.dir.display(),
                bytes = len,
                "there are fewer than three voters, and no room for a second copy of the tables: free some \
                 space, or add a voter"
            );
        }
        lacks
    }

    /// True if the newest snapshot is a checkpoint of which no view has a whole copy.
    pub(super) fn lacks_base(&self) -> Result<bool, StoreError> {
        let _work = self.snapshot_work.lock();
        let (Some(_), Some(newest)) = (self.base(), self.snapshots.newest()?) else { return Ok(false) };
        let bases = recover::bases(&*self.config.disk, &self.config.dir)?;
        Ok(bases.iter().all(|(_, stamp)| Snapshots::id(stamp) != newest.id))
    }

    /// Reads all tables below the view, and mends their copies. A table without a whole copy stops the state.
    pub(super) fn verify_tables(&self) -> Result<(), StoreError> {
        for id in Vec::from_iter(self.base_sections().ids()) {
            let _work = self.snapshot_work.lock();
            self.usable()?;
            let Some(table) = self.base_sections().tables().find(|t| t.name.id == id).cloned() else {
                continue;
            };
            self.tables.mend(&table).map_err(|fault| match fault {
                SnapshotFault::Damaged(reason) => self.found_damage(reason),
                fault => fault.into_error("mending", &table.path()),
            })?;
        }
        Ok(())
    }

    fn verify_suspect_tables(&self) -> Result<(), StoreError> {
        if !self.tables.folder.is_suspect.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        // The damage may be in a table that has just arrived.
        let work = self.snapshot_work.lock();
        *self.incoming.lock() = None;
        drop(work);
        self.verify_tables()
    }

    /// Does what is due without a request of consensus.
    pub(super) fn tend(&self) -> Result<(), StoreError> {
        self.verify_suspect_tables()?;
        let index = self.memory.read().stamp.position.index;
        let overtaken = |slot: &mut Option<Incoming>| slot.take_if(|one| one.stamp.position.index <= index);
        if self.incoming.try_lock().is_some_and(|mut slot| overtaken(&mut slot).is_some()) {
            self.with_tables(|| Ok(()))?;
        }
        if self.snapshot_work.is_locked() {
            return Ok(());
        }
        let is_due = self.engine()?.extent().0 > VIEW_LEN_MAX
            || self.base_sections().0.iter().any(|section| compaction::is_due(&self.tables, section, 0));
        if is_due && !self.room()?.is_short() {
            self.build_checkpoint()?;
        }
        Ok(())
    }
}

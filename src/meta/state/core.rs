//! The core that all parts of the state share, and its operations: apply, build a snapshot, install one,
//! close.
//!
//! Locks, in the order in which they may be taken together (a reader takes only `memory`):
//!
//! ```text
//! snapshot_work   one build, install or close at a time
//! incoming        the transfer of a leader's checkpoint
//! applier         one run of entries, or the swap to an installed snapshot, at a time;
//!                 this lock also guards the `Memo`, which passes what one run has learnt to the next run
//! disk            one step of the writer, or that swap, at a time
//! memory          memtable, stamp, engine; locked for writing only to add changes to the memtable, to drop
//!                 written changes from it, or to swap the engine
//! queue, locks, manifest, failure   no other lock is taken while one of these is held
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::cache::Prefetcher;
use super::copy::{self, CopyFailure, SnapshotContents};
use super::engine::Engine;
use super::frozen::Frozen;
use super::handover_lock::HandoverLock;
use super::lock_watch::LockWatch;
use super::manifest::{DirLock, Manifest};
use super::memory::{ApplyView, Memory};
use super::packing::SnapshotPacking;
use super::record::{self, KEY_LEN_MAX, StateStamp, VALUE_LEN_MAX, show};
use super::recover::{self, OpenedEngine};
use super::snapshot::{RECORD_HEAD_LEN, SnapshotWriter, verify};
use super::snapshots::Snapshots;
use super::tables::Tables;
use super::transfer::Incoming;
use super::writer::{self, Ended, WriteQueue};
use super::{StateConfig, compaction, quarantine};
use crate::namespace::feed::Backlog;
use crate::namespace::rewrite::Changed;
use crate::namespace::summaries::Summaries;
use crate::namespace::{self, ChangeSet, Memo, Published};
use crate::runtime;
use crate::{Position, Room, SnapshotFile, StoreError};

/// While entries are applied, the building of a snapshot rests after each slice of work. All servers build
/// theirs at the same index, so writers would otherwise lose a processor on each.
const SNAPSHOT_SLICE: Duration = Duration::from_millis(10);
const SNAPSHOT_REST: Duration = Duration::from_millis(90);

/// Shared by all clones of the state and its writer.
pub(super) struct StateCore {
    pub config: StateConfig,
    pub snapshots: Snapshots,
    pub tables: Arc<Tables>,
    pub incoming: Mutex<Option<Incoming>>,
    pub prefetcher: Prefetcher,
    /// What the last snapshot of this view has.
    pub snapshot_work: Mutex<SnapshotContents>,
    pub applier: Mutex<Memo>,
    /// The stamp of the state in sled.
    pub disk: Mutex<StateStamp>,
    pub memory: HandoverLock<Memory>,
    /// The requests of clients that wait for locks on files.
    pub locks: LockWatch,
    /// The changes since the rewriter last took them; `None` unless this server rewrites.
    pub changed: Mutex<Option<Changed>>,
    /// The blocks that were published lately. The list is never behind `memory`, except after a snapshot.
    pub published: HandoverLock<Published>,
    /// The summaries of the blocks. They always match `memory`, because they are locked only while `memory`
    /// is locked.
    pub summaries: HandoverLock<Summaries>,
    /// The events below watched directories. They are never ahead of `memory`.
    pub backlog: watch::Sender<Backlog>,
    pub queue: WriteQueue,
    pub manifest: Mutex<Manifest>,
    /// Why nothing more can be applied.
    pub failure: Mutex<Option<String>>,
    /// Notified when damage was found, after the manifest says so.
    damage: Notify,
    /// The number of dumps and checks that wait for `snapshot_work`.
    pub copies_waiting: AtomicU64,
    /// The bytes of the records that frozen states have copied from the view.
    pub frozen_len: AtomicU64,
    /// By how many bytes the records have grown since the last snapshot. What an earlier process added is
    /// estimated.
    pub growth: AtomicI64,
    /// Bytes of the view's files when the room was last measured.
    pub view_len: AtomicU64,
    /// How many times apply had to wait for the writer.
    pub waits: AtomicU64,
    /// Why the view was rebuilt when it was opened.
    pub rebuilt: Option<String>,
    // Last, so that the directory is released after everything in it is closed.
    _lock: DirLock,
}

impl StateCore {
    /// Makes the shared part from what recovery found.
    pub(super) fn new(
        config: StateConfig,
        opened: OpenedEngine,
        snapshots: Snapshots,
        tables: Arc<Tables>,
        lock: DirLock,
    ) -> Self {
        let OpenedEngine { engine, stamp, manifest, rebuilt } = opened;
        let (len, count) = engine.extent();
        // Outdated records are taken to be as long as the others. A snapshot has three more bytes for each.
        let each = len.checked_div(count).map_or(0, |each| each + 3);
        let growth = match engine.base {
            Some(_) => len,
            None => snapshots.growth(&stamp, each.saturating_mul(stamp.tally.records)),
        };
        let view_len = AtomicU64::new(engine.disk_bytes());
        let memory = Memory::new(engine, stamp.clone());
        let queue = WriteQueue::new(config.overlay_bytes_max, config.disk.has_threads());
        Self {
            config,
            snapshots,
            tables,
            incoming: Mutex::default(),
            prefetcher: Prefetcher::default(),
            snapshot_work: Mutex::default(),
            applier: Mutex::default(),
            backlog: watch::Sender::new(Backlog::after(stamp.position.index)),
            disk: Mutex::new(stamp),
            memory: HandoverLock::new(memory),
            locks: LockWatch::default(),
            changed: Mutex::default(),
            published: HandoverLock::default(),
            summaries: HandoverLock::default(),
            queue,
            manifest: Mutex::new(manifest),
            failure: Mutex::default(),
            damage: Notify::new(),
            copies_waiting: AtomicU64::new(0),
            frozen_len: AtomicU64::new(0),
            growth: AtomicI64::new(growth.cast_signed()),
            view_len,
            waits: AtomicU64::new(0),
            rebuilt,
            _lock: lock,
        }
    }

    /// True until something fails or the state is shut down.
    pub(super) fn is_usable(&self) -> bool {
        self.failure.lock().is_none()
    }

    /// Notes that the view is damaged or cannot be written. Nothing more is applied, and the next start
    /// rebuilds the view.
    pub(super) fn damaged(&self, reason: &str) {
        if !self.fail(reason) {
            return;
        }
        logs::error!(
            reason,
            "the database (the view) is damaged: restart this server to rebuild it from snapshot and log"
        );
        let mut manifest = self.manifest.lock();
        manifest.bad = Some(reason.to_owned());
        if let Err(e) = manifest.write(&*self.config.disk, &self.config.dir) {
            logs::error!(
                error = %e,
                "cannot mark the database as damaged; the next start will find the damage again"
            );
        }
        self.damage.notify_waiters();
    }

    /// Returns when damage was found.
    pub(super) async fn until_damaged(&self) -> StoreError {
        loop {
            let found = self.damage.notified();
            let is_bad = self.manifest.lock().bad.is_some();
            match self.usable() {
                Err(error) if is_bad => return error,
                _ => found.await,
            }
        }
    }

    /// Stops all further applies. False if they were stopped before.
    fn fail(&self, reason: &str) -> bool {
        let mut failure = self.failure.lock();
        let first = failure.is_none();
        failure.get_or_insert_with(|| reason.to_owned());
        first
    }

    pub(super) fn usable(&self) -> Result<(), StoreError> {
        match &*self.failure.lock() {
            Some(reason) => Err(StoreError::new(
                format!("the state in {}", self.config.dir.display()),
                format!("{reason}; restart this server to rebuild its database from snapshot and log"),
            )),
            None => Ok(()),
        }
    }

    pub(super) fn engine(&self) -> Result<Arc<Engine>, StoreError> {
        self.memory.read().engine.clone().ok_or_else(|| StoreError::new("the state", "it is shut down"))
    }

    pub(super) fn ended(&self, Ended: Ended) -> StoreError {
        self.usable()
            .err()
            .unwrap_or_else(|| StoreError::new("waiting for the database", "the writer has ended"))
    }

    /// Runs `decide` on the state, and applies the changes that it returns. One caller at a time.
    pub(super) fn apply<R>(
        &self,
        position: Position,
        decide: impl FnOnce(&ApplyView<'_>, Memo) -> Result<(R, ChangeSet, Memo), StoreError>,
    ) -> Result<R, StoreError> {
        let mut memo = self.applier.lock();
        self.usable()?;
        if writer::wait_for_room(self).map_err(|e| self.ended(e))? {
            self.waits.fetch_add(1, Ordering::Relaxed);
        }
        let mut stamp = self.memory.read().stamp.clone();
        if position.index <= stamp.position.index {
            let reason = format!("index {} does not follow {}", position.index.0, stamp.position.index.0);
            return Err(StoreError::new("applying to the state", reason));
        }
        let (result, changes, learnt) = decide(&ApplyView { core: self }, std::mem::take(&mut memo))?;
        // If a read within `decide` failed, discard the result of `decide`, which may have overlooked the
        // failure.
        self.usable()?;
        for change in &changes {
            if change.key.is_empty()
                || change.key.len() > KEY_LEN_MAX
                || change.new.as_ref().is_some_and(|value| value.len() > VALUE_LEN_MAX)
            {
                let reason = format!(
                    "the key or the value under {} has a length that no record may have",
                    show(&change.key)
                );
                return Err(StoreError::new("applying to the state", reason));
            }
            record::follow(&mut stamp.tally, change);
        }
        self.growth.fetch_add(changes.iter().map(record::growth).sum(), Ordering::Relaxed);
        self.published.write().note(stamp.position.index, position.index, &changes);
        stamp.position = position;
        let mut memory = self.memory.write();
        memory.add(&changes, stamp);
        self.summaries.write().note(&changes);
        self.queue.push(&memory.memtable);
        drop(memory);
        self.locks.changed(&changes);
        if let Some(changed) = &mut *self.changed.lock() {
            changed.note(&changes);
        }
        *memo = learnt;
        Ok(result)
    }

    /// Builds a snapshot of the applied state. The snapshot may include entries that are applied during this
    /// call.
    pub(super) fn build_snapshot(&self, packing: SnapshotPacking) -> Result<SnapshotFile, StoreError> {
        let mut last = self.snapshot_work.lock();
        if self.base().is_some() {
            // A checkpoint has come while this call waited.
            drop(last);
            return self.build_checkpoint();
        }
        let covered = self.growth.load(Ordering::Relaxed);
        let (file, contents) = self.copy(
            (packing, &last),
            &mut self.pace(),
            |stamp| self.snapshots.building_path(&Snapshots::id(stamp)),
            |out, stamp, path| {
                out.finish()?;
                self.snapshots.adopt(path, stamp)
            },
        )?;
        self.growth.fetch_sub(covered, Ordering::Relaxed);
        *last = contents;
        last.path.clone_from(&file.path);
        Ok(file)
    }

    /// Returns a function that rests after each [`SNAPSHOT_SLICE`] in which entries were applied. On a nearly
    /// full disk it does not, because the log grows meanwhile, nor while a dump or a check waits.
    fn pace(&self) -> impl FnMut() {
        let may_rest =
            self.config.disk.has_threads() && self.room().is_ok_and(|room| !room.is_low(room.reserve));
        let mut slice = None;
        move || {
            let (began, set) = *slice.get_or_insert_with(|| (runtime::now(), self.queue.next_number()));
            if may_rest && began.elapsed() >= SNAPSHOT_SLICE {
                let newest = self.queue.next_number();
                if newest != set && self.copies_waiting.load(Ordering::Relaxed) == 0 {
                    std::thread::sleep(SNAPSHOT_REST);
                }
                slice = Some((runtime::now(), newest));
            }
        }
    }

    /// Writes the applied state into a folder of the quarantine, and returns that folder.
    pub(super) fn quarantine(&self) -> Result<PathBuf, StoreError> {
        let last = self.snapshot_work.lock();
        if self.base().is_some() {
            drop(last);
            return self.quarantine_checkpoint();
        }
        self.copy(
            (SnapshotPacking::Lz4, &last),
            &mut || (),
            |stamp| self.snapshots.building_path(&Snapshots::id(stamp)),
            |out, stamp, path| {
                out.finish()?;
                quarantine::keep(&self.config, path, &Snapshots::id(stamp))
            },
        )
        .map(|(folder, _)| folder)
    }

    /// Writes a pinned version of the state to a file. The closure `place` chooses the path. The closure
    /// `end` finishes the file and makes the return value. The caller holds `snapshot_work`.
    fn copy<R>(
        &self,
        (packing, last): (SnapshotPacking, &SnapshotContents),
        rest: &mut dyn FnMut(),
        place: impl FnOnce(&StateStamp) -> PathBuf,
        end: impl FnOnce(SnapshotWriter, &StateStamp, &Path) -> Result<R, StoreError>,
    ) -> Result<(R, SnapshotContents), StoreError> {
        self.usable()?;
        writer::wait_until_written(self).map_err(|e| self.ended(e))?;
        let engine = self.engine()?;
        let (stamp, partitions) = engine.pin_version()?;
        let disk = &*self.config.disk;
        let path = place(&stamp);
        let written = SnapshotWriter::create(disk, &path, &stamp, packing).and_then(|mut out| {
            match copy::write(&engine, partitions, (disk, last), &mut out, rest) {
                Ok(contents) => Ok((end(out, &stamp, &path)?, contents)),
                Err(CopyFailure::File(error)) => Err(error),
                Err(CopyFailure::View(reason)) => {
                    self.damaged(&reason);
                    Err(StoreError::new("building a snapshot", reason))
                }
            }
        });
        written.inspect_err(|_| {
            // If the unlink fails too, the partial file does no harm, and the next open removes it.
            let _left_over = self.config.disk.unlink(&path);
        })
    }

    /// Verifies a received snapshot, and replaces the state by it.
    ///
    /// The steps are safe against a crash. Until the received file is renamed to its final name, the old
    /// state stays. After the rename, the newest snapshot is newer than the view, so the next open loads that
    /// snapshot. Once the new manifest is written, the next open uses the new view and removes the old one.
    pub(super) fn install_snapshot(&self, received: &Path) -> Result<SnapshotFile, StoreError> {
        let mut last = self.snapshot_work.lock();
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
        *last = SnapshotContents::default();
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

    /// Room on the disk of the state.
    pub(super) fn room(&self) -> Result<Room, StoreError> {
        self.room_for(self.growth.load(Ordering::Relaxed).max(0).unsigned_abs())
    }

    /// The room if the next snapshot is `growth` bytes longer than the newest.
    pub(super) fn room_for(&self, growth: u64) -> Result<Room, StoreError> {
        let (engine, unwritten, count) = {
            let memory = self.memory.read();
            (memory.engine.clone(), memory.memtable.bytes(), memory.stamp.tally.records)
        };
        let (view_len, written) =
            engine.as_ref().map_or((0, 0), |engine| (engine.runs.store.disk_bytes(), engine.extent().0));
        let (newest, records_len) = match engine.as_ref().and_then(|engine| engine.base.as_ref()) {
            Some(base) => {
                let stored = base.sections.disk_bytes();
                self.view_len.store(view_len + stored, Ordering::Relaxed);
                let heads = base.stamp.tally.records * RECORD_HEAD_LEN;
                let now = (base.sections.weight() - heads)
                    .saturating_add_signed(self.growth.load(Ordering::Relaxed));
                (stored.min(compaction::budget(&self.tables, &base.sections)), now)
            }
            None => {
                self.view_len.store(view_len, Ordering::Relaxed);
                (self.snapshots.newest_len()?, written + unwritten)
            }
        };
        self.snapshots.room(newest, view_len, records_len + count * RECORD_HEAD_LEN, growth)
    }

    /// Closes sled cleanly, and marks the view as clean in the manifest unless something failed before. The
    /// writer must have ended.
    pub(super) fn close(&self) -> Result<(), StoreError> {
        let _work = self.snapshot_work.lock();
        let _applier = self.applier.lock();
        let healthy = self.fail("the state is shut down");
        let (engine, stamp) = {
            let mut memory = self.memory.write();
            (memory.engine.take(), memory.stamp.clone())
        };
        let Some(engine) = engine.and_then(Arc::into_inner) else { return Ok(()) };
        engine.close()?;
        if healthy && *self.disk.lock() == stamp {
            let mut manifest = self.manifest.lock();
            manifest.clean = true;
            manifest.write(&*self.config.disk, &self.config.dir)?;
        }
        Ok(())
    }
}

//! The core that all parts of the state share: its locks, its failure, its room on the disk, and its end.
//! Not here: its operations (`applying`, `checkpointing`, `install`).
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

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::cache::Prefetcher;
use super::engine::Engine;
use super::handover_lock::HandoverLock;
use super::lock_watch::LockWatch;
use super::manifest::{DirLock, Manifest};
use super::memory::Memory;
use super::record::StateStamp;
use super::recover::OpenedEngine;
use super::snapshot::RECORD_HEAD_LEN;
use super::snapshots::Snapshots;
use super::tables::Tables;
use super::transfer::Incoming;
use super::write_queue::{Ended, WriteQueue};
use super::{StateConfig, compaction};
use crate::namespace::feed::Backlog;
use crate::namespace::rewrite::Changed;
use crate::namespace::summaries::Summaries;
use crate::namespace::{Memo, Published};
use crate::{Room, StoreError};

/// Shared by all clones of the state and its writer.
pub(super) struct StateCore {
    pub config: StateConfig,
    pub snapshots: Snapshots,
    pub tables: Arc<Tables>,
    pub incoming: Mutex<Option<Incoming>>,
    pub prefetcher: Prefetcher,
    pub snapshot_work: Mutex<()>,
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
        let (growth, _) = engine.extent();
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
    pub(super) fn fail(&self, reason: &str) -> bool {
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

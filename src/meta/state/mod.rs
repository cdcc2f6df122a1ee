//! The state of a metadata server: an ordered map of records, stored on disk as a log-structured merge tree
//! (LSM tree). The Raft log is its write-ahead log.
//!
//! Names are ordered by hash, so creates change keys all over the map, and a B-tree would rewrite a page for
//! nearly each one. An LSM tree gathers changes in memory, writes them sorted, and merges them later.
//!
//! | place | holds | after a power loss |
//! |---|---|---|
//! | memory | the *memtable* with the newest changes; indexes; bounded caches of pages | is lost |
//! | sled, the *view* | *sorted runs* with the flushed changes since the last checkpoint | is rebuilt |
//! | `tables/` | *SSTables* with all records as of the last *checkpoint* | is intact |
//!
//! 1. `apply` adds the changes of committed entries to the `memtable`. Queries see them at once.
//! 2. About two seconds later, the `writer` flushes the memtable into the view (`engine`), where a `batch`
//!    writes a new `sorted_run` for each changed range of keys. A reply waits for that only if the memtable
//!    is full. Under inline writes the flush comes up to a minute later, when few of their bytes are left.
//! 3. From time to time, `checkpointing` merges the view into the SSTables (`table`, `compaction`), and
//!    begins a new view. The `checkpoint` lists these tables, and serves as Raft's snapshot.
//! 4. A read asks the memtable, then the runs, then the tables, always the newest first (`read_path`). A
//!    Bloom `filter` spares it most pages that lack the key. A deleted key has a tombstone, which hides
//!    older values.
//! 5. A start keeps the view if it can be trusted, and otherwise begins from the newest snapshot (`recover`).
//!    Raft then replays the rest of the log.
//!
//! Until its first checkpoint, the view holds all records. A `snapshot` of one file, as stored below format
//! level 6, is read and sent, but never written. On a simulated disk, a `journal` takes sled's place.
//!
//! Each version of the state has a *stamp*: its log position, and a *tally*, which is the number of its
//! records and the sum of their hashes (`record`). Such a multiset hash follows each change without a pass
//! over the state. It shows damage on a disk, and differences between servers (`transfer`).
//!
//! `raft` applies entries and installs snapshots, `service` reads. Holds: a reader sees one applied position;
//! the view and its checkpoint together give the state at one log index; every value read from a file is
//! checked before it is used.
//! Not here: what the records mean (`namespace`), when the log is purged (`raft/log_compaction`).

mod applying;
mod batch;
mod cache;
mod checkpoint;
mod checkpointing;
mod cold_reads;
mod compaction;
mod core;
mod database;
mod engine;
mod filter;
mod frozen;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod gaps;
mod handover_lock;
mod install;
mod journal;
mod legacy;
mod lock_watch;
mod manifest;
mod memory;
mod memtable;
mod merge;
#[cfg(feature = "testing")]
pub mod observer;
mod packing;
mod page;
mod prefetch;
mod quarantine;
mod read_path;
mod record;
mod recover;
mod salvage;
mod scratch;
mod section;
mod snapshot;
mod snapshots;
mod sorted_run;
mod store;
mod table;
mod tables;
#[cfg(test)]
mod tests;
mod transfer;
mod write_queue;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;

use self::core::StateCore;
pub use self::frozen::Frozen;
pub use self::lock_watch::LockWatch;
use self::manifest::DirLock;
use self::memory::Memory;
use self::read_path::ReadView;
pub(super) use self::recover::{Needed, OpenError, is_in_view};
use self::snapshots::Snapshots;
use self::tables::Tables;
use self::transfer::Outgoing;
use super::{Entry, Machine, Position, Room, SnapshotFile, StateHash, StoreError};
use crate::machine::Difference;
use crate::namespace::{self, ChangeSet, Command, Memo, Reply, Txn, View, ViewError};
use crate::runtime::disk::{Disk, RealDisk};
use crate::runtime::{self, Task};
use crate::types::sites::Sites;
use crate::types::{Epoch, LevelRange, LogIndex, codec};

/// So many extents of inline writes, about half a MiB, are worth delaying a snapshot.
const STAGED_IN_SNAPSHOT: usize = 128;

/// Where the state lives and how much memory it may take.
#[derive(Clone, Debug)]
pub struct StateConfig {
    /// The disk that holds the state.
    pub disk: Arc<dyn Disk>,
    /// Directory of this node's state; made if missing. Only one process at a time may use it.
    pub dir: PathBuf,
    /// Limit of the read cache, in bytes with overhead.
    pub cache_bytes: u64,
    /// Limit of the changes that are applied but not yet in sled, in bytes with overhead. Above the limit,
    /// apply waits, but a single run of entries may overshoot the limit.
    pub overlay_bytes_max: u64,
    /// Limit of sled's own page cache, in bytes. sled's real use of memory exceeds this limit
    /// (benches/view.rs).
    pub sled_cache_bytes: u64,
    /// Format levels that this program knows. The program refuses to open or receive a state of any other
    /// level, and refuses to apply a command of a later level.
    pub levels: LevelRange,
    /// The id of the machine's current boot. If `None`, the id is taken from `disk`. A view that was opened
    /// during another boot and never closed is rebuilt.
    pub boot_id: Option<String>,
}

impl StateConfig {
    /// The defaults for a directory of this machine.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            disk: Arc::new(RealDisk),
            dir: dir.into(),
            cache_bytes: 256 << 20,
            overlay_bytes_max: 512 << 20,
            sled_cache_bytes: 256 << 20,
            levels: LevelRange::OURS,
            boot_id: None,
        }
    }
}

/// How the state is doing, for the status page.
#[derive(Clone, Debug, Serialize)]
pub struct StateStatus {
    /// Last log index applied in memory.
    pub applied_index: LogIndex,
    /// Log index of the state in sled. None while sled is being written, because a slow disk could make the
    /// status wait for any length of time.
    pub sled_index: Option<LogIndex>,
    /// State hash at the applied index, in hex.
    pub hash: String,
    /// Records in the state.
    pub record_count: u64,
    /// Bytes applied but not yet in sled, with overhead.
    pub overlay_bytes: u64,
    /// Limit of `overlay_bytes`; above it, apply waits.
    pub overlay_bytes_max: u64,
    /// Changes applied but not yet in sled.
    pub overlay_records: u64,
    /// How many times apply has waited for room in the memtable.
    pub overlay_waits: u64,
    /// Bytes in the read cache, with overhead.
    pub cache_bytes: u64,
    /// Bytes of sled's files, and of the tables below it.
    pub sled_disk_bytes: u64,
    /// Names of the snapshots, newest first.
    pub snapshots: Vec<String>,
    /// Why this process rebuilt the view when it opened it, if it did.
    pub rebuilt: Option<String>,
    /// Why nothing more can be applied, if so: the node must be restarted.
    pub failure: Option<String>,
}

/// The state of this metadata server. Clones are cheap and share it. If the last clone is dropped without
/// [`State::shutdown`], sled may lack the newest changes. The next start then replays them from the log, as
/// after a crash of the process.
#[derive(Clone)]
pub struct State {
    owner: Arc<StopOnDrop>,
}

/// Ends the writer when the last handle is dropped.
struct StopOnDrop {
    core: Arc<StateCore>,
    writer: Mutex<Option<Writer>>,
}

/// What moves applied changes into the view.
enum Writer {
    Thread(JoinHandle<()>),
    /// The writer is a task if the disk has no threads. The task ends when it is dropped.
    Task(Task<()>),
}

impl StopOnDrop {
    fn end_writer(&self, drain: bool) {
        self.core.queue.stop(drain);
        match self.writer.lock().take() {
            Some(Writer::Thread(thread)) => {
                let ended = thread.join();
                if ended.is_err() {
                    self.core.damaged("the writer of the view panicked");
                }
            }
            Some(Writer::Task(task)) => {
                drop(task);
                writer::finish(&self.core);
            }
            None => {}
        }
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.end_writer(false);
    }
}

impl State {
    /// Opens the state. If sled's files cannot be trusted, rebuilds them from the newest good snapshot.
    ///
    /// # Errors
    /// The directory is in use by another process, or cannot be read or written, or the state has a format
    /// level that this program does not know.
    pub fn open(config: StateConfig) -> Result<Self, StoreError> {
        Self::open_with(config, Needed::Nothing).map_err(|(OpenError::Lacks(e) | OpenError::Failed(e))| e)
    }

    /// As [`State::open`], but refuses a directory that lacks what is `needed`, and removes no view from it.
    pub(super) fn open_with(config: StateConfig, needed: Needed) -> Result<Self, OpenError> {
        let boot = config.boot_id.clone().unwrap_or_else(|| config.disk.boot_id());
        recover::check(&config, &boot, needed)?;
        Self::start(config, |config, snapshots, tables| {
            recover::open(config, &boot, snapshots, tables, needed)
        })
    }

    /// Copies the newest whole state in `from` to the empty directory `config.dir`, and opens the copy.
    /// Changes nothing in `from`. What could not be used there is added to `notes`.
    pub(super) fn open_copy(
        config: StateConfig,
        from: &Path,
        notes: &mut Vec<String>,
    ) -> Result<Self, StoreError> {
        Self::start(config, |config, _, tables| salvage::copy(config, tables, from, notes))
    }

    /// Locks the directory, gets a view from `open`, and starts the writer.
    fn start<E: From<StoreError>>(
        config: StateConfig,
        open: impl FnOnce(&StateConfig, &Snapshots, &Arc<Tables>) -> Result<recover::OpenedEngine, E>,
    ) -> Result<Self, E> {
        let dir = &config.dir;
        let disk = &config.disk;
        disk.make_dirs(dir).map_err(|e| StoreError::new(format!("making {}", dir.display()), e))?;
        let lock = DirLock::take(&**disk, dir)?;
        let snapshots = Snapshots::open(disk.clone(), dir.join("snapshots"))?;
        let tables =
            Arc::new(Tables::at(disk, dir, config.cache_bytes - config.cache_bytes / engine::RUNS_SHARE)?);
        let opened = open(&config, &snapshots, &tables)?;
        let core = Arc::new(StateCore::new(config, opened, snapshots, tables, lock));
        let writer = match core.queue.woken() {
            Some(woken) => {
                Writer::Task(runtime::spawn("view-writer", writer::run_as_task(Arc::downgrade(&core), woken)))
            }
            None => {
                let core = Arc::clone(&core);
                let thread = std::thread::Builder::new().name("view-writer".into());
                let thread = thread.spawn(move || writer::run(&core));
                Writer::Thread(thread.map_err(|e| StoreError::new("starting the writer of the view", e))?)
            }
        };
        let state = Self { owner: Arc::new(StopOnDrop { core, writer: Mutex::new(Some(writer)) }) };
        let levels = state.core().config.levels;
        let dir = &state.core().config.dir;
        let of_state = || format!("the state in {}", dir.display());
        match state.read(namespace::level) {
            Ok((level, _)) if levels.has(level) => {}
            Ok((level, _)) => return Err(StoreError::new(of_state(), levels.unknown(level)).into()),
            Err(e) => return Err(StoreError::new(of_state(), e).into()),
        }
        state.core().keep_remains()?;
        state.core().remove_unused_tables()?;
        Ok(state)
    }

    fn core(&self) -> &StateCore {
        &self.owner.core
    }

    /// Runs `f` on the state at one applied position, under a read lock. So `f` must be short (a lookup, a
    /// page of a listing) and must not call `read` again: if an apply began to wait for the lock between the
    /// two calls, the apply and the inner call would both wait for ever.
    pub fn read<R>(&self, f: impl FnOnce(&dyn View) -> R) -> R {
        self.read_at(|_, view| f(view))
    }

    /// As [`State::read`], and tells `f` the log index too.
    pub fn read_at<R>(&self, f: impl FnOnce(LogIndex, &dyn View) -> R) -> R {
        let memory = self.lock_to_read();
        f(memory.stamp.position.index, &ReadView { memory: &memory, core: self.core() })
    }

    /// Keeps the code of the lock out of the many instances of [`State::read_at`].
    #[inline(never)]
    fn lock_to_read(&self) -> parking_lot::RwLockReadGuard<'_, Memory> {
        self.core().memory.read()
    }

    /// As [`State::read_at`], but other tasks run while a lookup waits for the disk. `f` may be repeated.
    pub(super) async fn read_async<R>(&self, f: impl Fn(LogIndex, &dyn View) -> R + Sync) -> R {
        cold_reads::read(self.core(), &f).await.unwrap_or_else(|| self.read_at(f))
    }

    /// Runs `f` on a copy of the applied state. `f` may take long: entries can be applied and snapshots built
    /// meanwhile. The copy may include entries that are applied during this call. The copy takes disk space
    /// like a snapshot until `f` returns. If a snapshot is being built, the call first waits for it.
    ///
    /// # Errors
    /// The copy cannot be written, or the state is damaged.
    pub fn frozen<R>(&self, f: impl FnOnce(LogIndex, &dyn View) -> R) -> Result<R, StoreError> {
        let frozen = self.core().freeze()?;
        Ok(f(frozen.stamp.position.index, &frozen))
    }

    /// Makes a copy of the applied state as [`State::frozen`] does, and returns it to be read block by block.
    /// The copy takes disk space until it is dropped.
    ///
    /// # Errors
    /// As [`State::frozen`].
    pub fn freeze(&self) -> Result<Frozen, StoreError> {
        self.core().freeze()
    }

    /// A number of bytes that rises while [`State::freeze`] works.
    pub(super) fn frozen_len(&self) -> u64 {
        self.core().frozen_len.load(Ordering::Relaxed)
    }

    /// Returns when the view was found damaged. Only a new start repairs it.
    pub(super) async fn until_damaged(&self) -> StoreError {
        self.core().until_damaged().await
    }

    pub(super) fn disk(&self) -> &dyn Disk {
        &*self.core().config.disk
    }

    /// The requests that wait for locks, and where they wait.
    pub fn locks(&self) -> &LockWatch {
        &self.core().locks
    }

    /// Locks the place where apply notes changes for the rewriter. Apply notes nothing while the value is
    /// `None`, and waits while this lock is held.
    pub(super) fn changed(&self) -> parking_lot::MutexGuard<'_, Option<namespace::rewrite::Changed>> {
        self.core().changed.lock()
    }

    /// Locks the list of the blocks that were published lately. Apply waits while this lock is held.
    pub(super) fn published(&self) -> parking_lot::RwLockReadGuard<'_, namespace::Published> {
        self.core().published.read()
    }

    /// Locks the summaries of the blocks. Call this only within [`State::read`].
    pub(super) fn summaries(&self) -> parking_lot::RwLockWriteGuard<'_, namespace::summaries::Summaries> {
        self.core().summaries.write()
    }

    /// The events below watched directories. Apply waits while they are borrowed.
    pub(super) fn backlog(&self) -> tokio::sync::watch::Receiver<namespace::feed::Backlog> {
        self.core().backlog.subscribe()
    }

    /// Hash of the applied state, and its log index.
    pub fn hash(&self) -> (LogIndex, StateHash) {
        let memory = self.core().memory.read();
        (memory.stamp.position.index, memory.stamp.tally.hash)
    }

    /// Puts a change set into memory and moves the position: the part of [`Machine::apply`] that stores.
    ///
    /// # Errors
    /// The node must stop: the view is damaged or cannot be written, or the position does not move forward.
    pub fn apply_changes(&self, position: Position, changes: ChangeSet) -> Result<(), StoreError> {
        // Reset the memo: these changes may be of any kind, so they may invalidate what earlier runs have
        // memoized.
        self.core().apply(position, |_, _| Ok(((), changes, Memo::default())))
    }

    /// How the state is doing. Does blocking I/O, but holds no lock meanwhile.
    pub fn status(&self) -> StateStatus {
        let core = self.core();
        let engine = core.memory.read().engine.clone();
        let sled_disk_bytes = engine.map_or(0, |engine| engine.disk_bytes());
        let names = core.snapshots.files().unwrap_or_default();
        let name = |path: &PathBuf| path.file_stem().map(|name| name.to_string_lossy().into_owned());
        StateStatus { sled_disk_bytes, snapshots: names.iter().filter_map(name).collect(), ..self.figures() }
    }

    /// As [`State::status`], but from memory alone, so that a disk that hangs does not delay it. It lists no
    /// snapshots, and has the size of the view as last measured.
    pub(super) fn figures(&self) -> StateStatus {
        let core = self.core();
        let (stamp, overlay_bytes, overlay_records, cache_bytes) = {
            let memory = core.memory.read();
            let engine = memory.engine.as_ref();
            (
                memory.stamp.clone(),
                memory.memtable.bytes(),
                memory.memtable.record_count(),
                engine.map_or(0, |e| e.runs.cache_bytes()) + core.tables.cache_bytes(),
            )
        };
        StateStatus {
            applied_index: stamp.position.index,
            sled_index: core.disk.try_lock().map(|stamp| stamp.position.index),
            hash: stamp.tally.hash.to_string(),
            record_count: stamp.tally.records,
            overlay_bytes,
            overlay_bytes_max: core.config.overlay_bytes_max,
            overlay_records,
            overlay_waits: core.waits.load(Ordering::Relaxed),
            cache_bytes,
            sled_disk_bytes: core.view_len.load(Ordering::Relaxed),
            snapshots: Vec::new(),
            rebuilt: core.rebuilt.clone(),
            failure: core.failure.lock().clone(),
        }
    }

    /// Writes all changes from memory to sled, then fsyncs and closes sled. The view then needs no rebuild,
    /// even after a reboot. Later calls get errors. May take seconds.
    pub fn shutdown(&self) {
        self.owner.end_writer(true);
        if let Err(e) = self.core().close() {
            logs::error!(error = %e, "the view was not closed in order; the next start may rebuild it");
        }
    }
}

/// Decodes the commands of an entry. A command that a program with `levels` cannot apply is an error.
fn commands(bytes: &[u8], levels: LevelRange) -> Result<Vec<Command>, String> {
    // If a command cannot be decoded, the most likely cause is that a newer program wrote it.
    let commands: Vec<Command> = codec::decode(bytes)
        .map_err(|e| format!("{e}: if a later program wrote it, start that one again on this server"))?;
    match commands.iter().map(|command| command.op.level()).find(|level| *level > levels.last) {
        Some(level) => Err(levels.unknown(level)),
        None => Ok(commands),
    }
}

impl Machine for State {
    fn room(&self) -> Result<Room, StoreError> {
        self.core().room()
    }

    fn delete_spare_files(&self) {
        if let Err(error) = self.core().snapshots.keep_newest() {
            logs::warn!(%error, "the disk is nearly full, and an older snapshot cannot be removed");
        }
        // A quarantined state may be an only copy, so it stays until its room is needed for files.
        if let Some(_work) = self.core().snapshot_work.try_lock()
            && self.core().room_for(0).is_ok_and(|room| room.free < room.reserve)
            && let Err(error) = quarantine::remove_but(&self.core().config, 0)
        {
            logs::warn!(%error, "the disk is nearly full, and a quarantined state cannot be removed");
        }
    }

    fn quarantine(&self) -> Result<(), StoreError> {
        if self.core().memory.read().stamp.tally.records > 0 {
            let folder = self.core().quarantine()?;
            logs::info!(folder = %folder.display(), "the state is quarantined before a snapshot replaces it");
        }
        Ok(())
    }

    fn position(&self) -> Position {
        self.core().memory.read().stamp.position.clone()
    }

    fn state_hash(&self) -> StateHash {
        self.hash().1
    }

    fn epoch(&self) -> Result<Option<Epoch>, StoreError> {
        let superblock =
            self.read(namespace::superblock).map_err(|e| StoreError::new("reading the epoch", e))?;
        Ok(superblock.filter(|s| s.restoring.is_none()).map(|s| s.epoch))
    }

    fn sites(&self) -> Result<Option<Sites>, StoreError> {
        self.read(namespace::sites::sites).map_err(|e| StoreError::new("reading the sites", e))
    }

    fn has_lost_snapshot(&self) -> bool {
        self.core().snapshots.has_lost()
    }

    fn apply(&self, entries: &[Entry]) -> Result<Vec<Vec<Reply>>, StoreError> {
        let Some(last) = entries.last() else { return Ok(Vec::new()) };
        let unreadable = |e: ViewError| StoreError::new("applying entries", e);
        let mut events = Vec::with_capacity(entries.len());
        let replies = self.core().apply(last.position.clone(), |view, memo| {
            let decode = |entry: &Entry| match &entry.commands {
                Some(bytes) => commands(bytes, self.core().config.levels)
                    .map_err(|e| StoreError::new(format!("applying entry {}", entry.position.index.0), e)),
                None => Ok(Vec::new()),
            };
            let decoded: Vec<Vec<Command>> = entries.iter().map(decode).collect::<Result<_, _>>()?;
            let prefetcher = &self.core().prefetcher;
            let waits = &self.core().tables.cache.slow_reads;
            if prefetcher.is_on() {
                prefetch::run(view, decoded.iter().flatten().collect());
            }
            let waits_before = waits.load(Ordering::Relaxed);
            let mut txn = Txn::knowing(view, memo);
            let mut replies = Vec::with_capacity(entries.len());
            for (entry, commands) in entries.iter().zip(&decoded) {
                let run = commands.iter().map(|command| namespace::apply(&mut txn, command));
                replies.push(run.collect::<Result<_, _>>().map_err(unreadable)?);
                events.push((entry.position.index, txn.take_events()));
            }
            prefetcher
                .note(decoded.iter().flatten().count() as u64, waits.load(Ordering::Relaxed) - waits_before);
            #[cfg(feature = "testing")]
            observer::show(&decoded, &replies);
            let (changes, memo) = txn.finish_knowing();
            Ok((replies, changes, memo))
        })?;
        self.core().backlog.send_if_modified(|backlog| {
            let has_news = events.iter().any(|(_, events)| !events.is_empty());
            events.into_iter().for_each(|(index, events)| backlog.add(index, events));
            has_news
        });
        Ok(replies)
    }

    fn awaits_destaging(&self) -> bool {
        self.core().memory.read().memtable.awaits_destaging(STAGED_IN_SNAPSHOT)
    }

    fn build_snapshot(&self) -> Result<SnapshotFile, StoreError> {
        self.core().build_checkpoint()
    }

    fn current_snapshot(&self) -> Result<Option<SnapshotFile>, StoreError> {
        self.core().snapshots.newest()
    }

    fn is_whole(&self, snapshot: &Path) -> Result<bool, StoreError> {
        let is_whole = self.core().snapshots.is_whole(snapshot)? && !self.core().lacks_base()?;
        self.core().verify_tables().map(|()| is_whole)
    }

    fn set_duplicated(&self, is_duplicated: bool) {
        let tables = &self.core().tables;
        if is_duplicated
            && !tables.is_duplicated.load(Ordering::Relaxed)
            && self.core().lacks_room_for_duplicates()
        {
            return;
        }
        if !tables.is_duplicated.swap(is_duplicated, Ordering::Relaxed) && is_duplicated {
            // Verifying the tables makes their duplicates.
            tables.folder.is_suspect.store(true, Ordering::Relaxed);
        }
    }

    fn tend(&self) -> Result<(), StoreError> {
        self.core().tend()
    }

    fn difference(&self, id: &str, path: &Path) -> Result<Option<Box<dyn Difference>>, StoreError> {
        let checkpoint = match self.core().base().filter(|base| Snapshots::id(&base.stamp) == id) {
            None => self.core().checkpoint_at(path)?,
            base => base,
        };
        Ok(checkpoint.map(|checkpoint| Box::new(Outgoing::new(checkpoint)) as _))
    }

    fn receive(&self, id: &str, message: Bytes) -> Result<Vec<u8>, StoreError> {
        self.core().receive(id, message)
    }

    fn received(&self, id: &str) -> Result<Option<PathBuf>, StoreError> {
        self.core().received(id)
    }

    fn incoming_path(&self, id: &str) -> Result<PathBuf, StoreError> {
        self.core().snapshots.incoming_path(id)
    }

    fn install_snapshot(&self, received: &Path) -> Result<SnapshotFile, StoreError> {
        self.core().install_snapshot(received)
    }
}

//! The raft log of this node, a segmented write-ahead log with group commit. A record holds either an entry
//! or the *marks*, which are the vote and all other state besides the entries (`HardState`).
//!
//! `store` implements openraft's storage traits on top of this log; `join` stores in it whether this node may
//! vote. Appending, voting and purging only queue records, in order. One thread or task (`writer`) writes all
//! queued records with one write and one fsync, and then reports the result to the callers.
//!
//! Holds: entries can be read as soon as `append` returns; success is reported after the fsync, in the order
//! of the calls; a write that finds the disk full is repeated until there is room; after any other failed
//! write, or a failed fsync, all later calls fail. Not here: what an entry means.

mod duplicate;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod lengths;
mod old_pages;
mod outline;
mod probe;
mod read;
mod record;
mod salvage;
mod scan;
mod spares;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::StoreError;

pub use self::record::ENTRY_LEN_MAX;
use super::types::log_index;
use crate::runtime::disk::{Disk, DiskLock};
use crate::runtime::{self, Task};
use crate::types::{Checksum, LogIndex};
use record::{Behind, HEADER_LEN};
use scan::{EntrySlot, Segment, io_error, next};
use spares::{Spare, Spares};
use writer::{Before, SegmentFolder};

pub(super) use outline::Outline;
pub(super) use read::ReadError;
pub(super) use record::{EntryId, EntryKind, HardState, INDEX_MAX, MemberStanding, StoredEntry, StoredVote};
pub(super) use salvage::Remains;

/// Maximum number of bytes of entries that one read returns; a longer first entry is returned alone. This
/// also limits an append message: sending 1 MiB at 1 Gbit/s takes 8 ms, well below a heartbeat interval.
pub(super) const READ_LEN_MAX: usize = 1 << 20;
/// The maximum number of bytes that are queued for the disk. Beyond that, callers that append must wait.
const QUEUED_LEN_MAX: usize = 64 << 20;
/// Applied entries may fill only one of so many parts of the cache, which is enough for followers that are in
/// step. New entries then get the memory of recent ones, and no fresh pages from the system.
const APPLIED_CACHE_PARTS: usize = 8;

/// A callback that is called once: when the records that were queued with it are on disk, or when they could
/// not be written.
pub(super) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Size limits in bytes: of the cache of entries, and of one segment file.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogOptions {
    pub(super) cache_len: usize,
    pub(super) segment_len: u32,
}

/// The log in one directory. All clones share one log, which closes when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Log {
    handle: Arc<Handle>,
}

/// Closes the log when its last user is gone.
struct Handle {
    shared: Arc<Shared>,
    writer: Mutex<Option<Writer>>,
}

/// The thread or task that writes the log.
enum Writer {
    Thread(std::thread::JoinHandle<()>),
    /// Used if the disk allows no threads (`Disk::has_threads`). Dropping this handle ends the task.
    Task(Task<()>),
}

impl Writer {
    fn start(shared: &Arc<Shared>) -> io::Result<Self> {
        Ok(match &shared.woken {
            Some(woken) => {
                let writer = writer::run_as_task(Arc::downgrade(shared), woken.clone());
                Self::Task(runtime::spawn("raft-log", writer))
            }
            None => {
                let shared = shared.clone();
                let thread = std::thread::Builder::new().name("raft-log".into());
                let thread = thread.spawn(move || writer::run(&shared));
                Self::Thread(thread?)
            }
        })
    }
}

struct Shared {
    dir: PathBuf,
    options: LogOptions,
    state: Mutex<State>,
    disk: Arc<dyn Disk>,
    /// Wakes the writer if it is a thread.
    work: Condvar,
    /// Wakes the writer if it is a task. `None` if the writer is a thread.
    woken: Option<Arc<Notify>>,
    /// The segment whose last bytes are written but not synced, if any. The writer holds this lock while it
    /// writes a batch.
    writing: Mutex<Option<Arc<Segment>>>,
    /// Wakes callers that wait for the queue to shrink.
    room: Notify,
    /// True while the disk is full and the writer waits for room.
    is_full: AtomicBool,
    findings: Mutex<probe::Findings>,
    /// For tests: an extra delay of each sync, in milliseconds.
    #[cfg(test)]
    sync_delay: std::sync::atomic::AtomicU64,
    /// The lock file. It is held until the log is closed, so that no other process opens the log.
    lock: Mutex<Option<Box<dyn DiskLock>>>,
}

struct State {
    hard: HardState,
    /// The log index of the entry in `slots[0]`.
    first: u64,
    slots: VecDeque<EntrySlot>,
    /// The newest entries. Unless the cache is empty, it ends with the last entry of the log.
    cache: VecDeque<StoredEntry>,
    cache_len: usize,
    /// The last entry that the state machine has applied.
    applied: LogIndex,
    segments: VecDeque<Arc<Segment>>,
    /// Where the next record goes in the last segment.
    tail_len: u32,
    /// Whether all segments should have duplicates.
    is_duplicated: bool,
    spares: Spares,
    queue: Vec<Chunk>,
    queued_len: usize,
    /// The position up to which records are written to the file (`written`) and synced to the disk
    /// (`synced`). Each is a segment number and an offset.
    written: (u64, u32),
    synced: (u64, u32),
    failure: Option<String>,
    closing: bool,
    /// For tests: the first entry may have any index.
    #[cfg(test)]
    begins_anywhere: bool,
}

/// Records for one segment, to be written together.
struct Chunk {
    segment: Arc<Segment>,
    /// True if this chunk creates the segment; then `bytes` begin with the segment header.
    creates: bool,
    /// The purged files that the new segment takes over.
    spare: Option<Spare>,
    bytes: Vec<u8>,
    /// The offset in the segment at which `bytes` end.
    end: u32,
    sync: bool,
    done: Vec<Done>,
    /// Segments to retire when this chunk is on disk.
    unlink: Vec<Arc<Segment>>,
}

/// The boot id of the machine that has `disk`; 0 if there is none.
fn boot_of(disk: &dyn Disk) -> u128 {
    u128::from_str_radix(&disk.boot_id().replace('-', ""), 16).unwrap_or(0)
}

impl Shared {
    fn place(&self) -> SegmentFolder<'_> {
        SegmentFolder { disk: &*self.disk, dir: &self.dir, segment_len: self.options.segment_len }
    }

    fn wake(&self) {
        match &self.woken {
            Some(woken) => woken.notify_one(),
            None => {
                self.work.notify_one();
            }
        }
    }
}

/// A log that is locked and verified, and of which nothing has been changed yet.
pub(super) struct Verified {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    boot: u128,
    /// `None` if the directory does not exist.
    lock: Option<Box<dyn DiskLock>>,
    found: scan::ScannedLog,
}

impl Verified {
    /// Reads all records of the log in `dir` of `disk`. Does blocking I/O.
    pub(super) fn read(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, StoreError> {
        let boot = boot_of(&*disk);
        Self::read_in_boot(disk, dir, boot)
    }

    fn read_in_boot(disk: Arc<dyn Disk>, dir: &Path, boot: u128) -> Result<Self, StoreError> {
        let (lock, found) = match disk.list(dir) {
            Ok(_) => (Some(lock(&*disk, dir)?), scan::scan(&*disk, dir, boot)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => (None, scan::ScannedLog::default()),
            Err(e) => return Err(io_error("reading", dir)(e)),
        };
        Ok(Self { disk, dir: dir.to_owned(), boot, lock, found })
    }

    pub(super) fn hard(&self) -> &HardState {
        &self.found.hard
    }
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DiskLock>, StoreError> {
    disk.lock(&dir.join("lock")).map_err(|e| match e.kind() {
        io::ErrorKind::WouldBlock => StoreError::new(
            format!("raft log {}", dir.display()),
            "another process has it open: stop that one first",
        ),
        _ => io_error("taking the lock in", dir)(e),
    })
}

impl Log {
    #[cfg(test)]
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, options: LogOptions) -> Result<Self, StoreError> {
        Self::resume(Verified::read(disk, dir)?, options)
    }

    #[cfg(test)]
    fn open_in_boot(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
        boot: u128,
    ) -> Result<Self, StoreError> {
        Self::resume(Verified::read_in_boot(disk, dir, boot)?, options)
    }

    /// Opens a verified log for writing, or creates an empty one. Does blocking I/O.
    pub(super) fn resume(verified: Verified, options: LogOptions) -> Result<Self, StoreError> {
        let Verified { disk, dir, boot, lock: held, found } = verified;
        let dir = dir.as_path();
        disk.make_dirs(dir).map_err(io_error("making", dir))?;
        let (lock, found) = match held {
            Some(held) => (held, found),
            None => (lock(&*disk, dir)?, scan::scan(&*disk, dir, boot)?),
        };
        scan::tidy(&*disk, dir, &found)?;
        let mut state = State {
            hard: found.hard,
            first: found.first,
            slots: found.slots,
            cache: VecDeque::new(),
            cache_len: 0,
            applied: LogIndex(0),
            is_duplicated: found.segments.back().is_some_and(|tail| tail.is_duplicated),
            segments: found.segments,
            tail_len: found.tail_len,
            spares: Spares::new(),
            queue: Vec::new(),
            queued_len: 0,
            written: (0, 0),
            synced: (0, 0),
            failure: None,
            closing: false,
            #[cfg(test)]
            begins_anywhere: false,
        };
        state.hard.boot = boot;
        match state.segments.back() {
            None => state.roll(dir),
            Some(tail) => {
                let at = (tail.number, state.tail_len);
                state.written = at;
                state.put_state();
            }
        }
        state.want_sync(None);
        if state.tail().behind == Behind::End {
            // A segment of version 1 has no room ahead, so it gets no more entries.
            state.roll(dir);
        }
        let first = std::mem::take(&mut state.queue);
        state.queued_len = 0;
        let place = SegmentFolder { disk: &*disk, dir, segment_len: options.segment_len };
        for chunk in &first {
            let written = writer::write(&place, chunk, Before::Unknown).inspect_err(|_| {
                if let (false, Ok(file)) = (chunk.creates, chunk.segment.file()) {
                    writer::blank(file, chunk);
                }
            });
            written.map_err(io_error("writing", &chunk.segment.path))?;
            state.written = (chunk.segment.number, chunk.end);
            state.synced = state.written;
        }

        let shared = Arc::new(Shared {
            dir: dir.to_path_buf(),
            options,
            state: Mutex::new(state),
            work: Condvar::new(),
            woken: (!disk.has_threads()).then(Arc::default),
            writing: Mutex::default(),
            disk,
            room: Notify::new(),
            is_full: AtomicBool::new(false),
            findings: Mutex::default(),
            #[cfg(test)]
            sync_delay: std::sync::atomic::AtomicU64::new(0),
            lock: Mutex::new(Some(lock)),
        });
        let writer = Writer::start(&shared).map_err(io_error("starting the writer of", dir))?;
        Ok(Self { handle: Arc::new(Handle { shared, writer: Mutex::new(Some(writer)) }) })
    }

    fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    /// The marks (vote, standing and so on), as of the newest queued record.
    pub(super) fn hard(&self) -> HardState {
        self.shared().state.lock().hard.clone()
    }

    /// The index of the last entry, counted from 1 as everywhere outside consensus.
    pub(super) fn last(&self) -> LogIndex {
        self.shared().state.lock().hard.last.map_or(LogIndex(0), |last| log_index(last.index))
    }

    /// Lets the entries up to `applied` leave the cache early.
    pub(super) fn set_applied(&self, applied: LogIndex) {
        self.shared().state.lock().applied = applied;
    }

    /// Bytes of the records in all segment files, without the preallocated zeros.
    pub(super) fn len(&self) -> u64 {
        let state = self.shared().state.lock();
        state.segments.iter().map(|segment| u64::from(segment.len.load(Ordering::Relaxed))).sum()
    }

    /// Waits until the write queue is shorter than `QUEUED_LEN_MAX`, or the log has failed.
    pub(super) async fn room(&self) {
        loop {
            let room = self.shared().room.notified();
            {
                let state = self.shared().state.lock();
                if state.queued_len < QUEUED_LEN_MAX || state.failure.is_some() {
                    return;
                }
            }
            room.await;
        }
    }

    /// Queues entries, which must follow the last entry of the log. The new entries can be read at once.
    pub(super) fn append(&self, entries: Vec<StoredEntry>, done: Done) -> io::Result<()> {
        let mut state = self.shared().state.lock();
        state.check()?;
        for entry in entries {
            if entry.data.len() > ENTRY_LEN_MAX {
                return Err(io::Error::other(format!("an entry of {} bytes is too long", entry.data.len())));
            }
            let expected = next(state.hard.last);
            #[cfg(test)]
            let expected = if state.begins_with(&entry) { entry.id.index } else { expected };
            if entry.id.index != expected {
                let found = entry.id.index;
                return Err(io::Error::other(format!("cannot append entry {found}: {expected} is next")));
            }
            state.begin_segment_if_full(
                &self.shared().dir,
                entry.record_len(),
                self.shared().options.segment_len,
            );
            state.put_entry(entry);
        }
        state.want_sync(Some(done));
        state.evict(self.shared().options.cache_len);
        drop(state);
        self.shared().wake();
        Ok(())
    }

    /// Changes the marks (all state besides the entries), and queues the change. If `done` is given, the
    /// change is written and synced right away. Otherwise it is written with the next append. A crash may
    /// lose a change that still waits for an append, but that breaks no promise: the leader sends the commit
    /// index again, and truncations and purges are repeated.
    pub(super) fn update(&self, change: impl FnOnce(&mut HardState), done: Option<Done>) -> io::Result<()> {
        let mut state = self.shared().state.lock();
        state.check()?;
        let mut hard = state.hard.clone();
        change(&mut hard);
        if hard == state.hard && done.is_none() {
            return Ok(());
        }
        // If a new segment is needed, begin it before the change is applied: the first record of a segment
        // must repeat the marks (`HardState`) with which the previous segment ended.
        state.begin_segment_if_full(&self.shared().dir, HEADER_LEN + 256, self.shared().options.segment_len);
        state.hard = hard;
        state.trim();
        state.put_state();
        if done.is_some() {
            state.want_sync(done);
            drop(state);
            self.shared().wake();
        }
        Ok(())
    }

    /// As [`Log::update`], but returns when the change is on disk.
    pub(super) async fn update_durably(&self, change: impl FnOnce(&mut HardState)) -> io::Result<()> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        // Ignore a failed `send`: it only means that the caller has stopped waiting.
        self.update(change, Some(Box::new(move |result| drop(tx.send(result)))))?;
        rx.await.unwrap_or_else(|_| Err(closed()))
    }

    /// Drops the entries after `last`.
    pub(super) fn truncate_after(&self, last: Option<EntryId>) -> io::Result<()> {
        self.update(|hard| hard.last = hard.last.min(last), None)
    }

    /// Drops the entries up to and including `upto`. Once the purge is on disk, the writer retires the
    /// segment files that hold only purged entries.
    pub(super) fn purge(&self, upto: EntryId) -> io::Result<()> {
        self.update(
            |hard| {
                hard.purged = hard.purged.max(Some(upto));
                if next(hard.last) <= upto.index {
                    hard.last = Some(upto);
                }
            },
            None,
        )?;
        let mut state = self.shared().state.lock();
        let keep = state.slots.front().map_or(u64::MAX, |slot| slot.segment);
        let mut gone = Vec::new();
        while state.segments.len() > 1 && state.segments[0].number < keep {
            let segment = state.segments.pop_front().expect("more than one segment");
            gone.push(segment);
        }
        if !gone.is_empty() {
            state.want_sync(None);
            let chunk = state.queue.last_mut().expect("the purge is queued, or want_sync made a chunk");
            chunk.unlink.extend(gone);
        }
        drop(state);
        self.shared().wake();
        Ok(())
    }

    pub(super) fn is_duplicated(&self) -> bool {
        self.shared().state.lock().is_duplicated
    }

    /// Says whether records are stored twice from now on. `probe` copies the earlier segments, and duplicates
    /// that are no longer needed go with their segments.
    pub(super) fn set_duplicated(&self, is_duplicated: bool) {
        let mut state = self.shared().state.lock();
        if state.check().is_ok()
            && std::mem::replace(&mut state.is_duplicated, is_duplicated) != is_duplicated
        {
            state.roll(&self.shared().dir);
            drop(state);
            self.shared().wake();
        }
    }

    /// Lets an empty log begin at any index, which openraft's storage tests require.
    #[cfg(test)]
    pub(super) fn begin_anywhere(&self) {
        self.shared().state.lock().begins_anywhere = true;
    }

    #[cfg(test)]
    pub(super) fn delay_syncs(&self, by: std::time::Duration) {
        let millis = u64::try_from(by.as_millis()).expect("a short time");
        self.shared().sync_delay.store(millis, Ordering::Relaxed);
    }

    /// Writes the queued records, and closes the log. Does blocking I/O. Later calls get errors.
    pub(super) fn close(&self) {
        self.handle.close();
    }
}

impl Handle {
    fn close(&self) {
        self.shared.state.lock().closing = true;
        self.shared.work.notify_all();
        match self.writer.lock().take() {
            Some(Writer::Thread(thread)) => {
                let ended = thread.join();
                if ended.is_err() {
                    logs::error!(dir = %self.shared.dir.display(), "the writer of the raft log panicked");
                }
            }
            Some(Writer::Task(task)) => {
                drop(task);
                // The log is closing: if the disk is full, the records that cannot be written are dropped.
                writer::step(&self.shared);
            }
            None => {}
        }
        self.shared.lock.lock().take();
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Do not join a writer thread: this drop may run in an async task, and the thread may be in an fsync.
        // If the writer is a task, it ends here, and the callers whose records are still unwritten get an
        // error.
        self.shared.state.lock().closing = true;
        self.shared.work.notify_all();
    }
}

fn closed() -> io::Error {
    io::Error::other("the raft log is closed")
}

impl State {
    fn check(&self) -> io::Result<()> {
        match &self.failure {
            Some(failure) => Err(io::Error::other(failure.clone())),
            None if self.closing => Err(closed()),
            None => Ok(()),
        }
    }

    #[cfg(test)]
    fn begins_with(&mut self, entry: &StoredEntry) -> bool {
        let begins = self.begins_anywhere && self.hard.last.is_none();
        if begins {
            self.first = entry.id.index;
        }
        begins
    }

    fn tail(&self) -> &Arc<Segment> {
        self.segments.back().expect("an open log has a segment")
    }

    /// Bytes of the last segment that are known to be on disk.
    fn synced_len(&self) -> u32 {
        if self.synced.0 == self.tail().number { self.synced.1 } else { 0 }
    }

    /// The chunk that the next record goes to.
    fn chunk(&mut self) -> &mut Chunk {
        let tail = self.tail().clone();
        if self.queue.last().is_none_or(|chunk| chunk.segment.number != tail.number) {
            self.queue.push(Chunk {
                segment: tail,
                creates: false,
                spare: None,
                bytes: Vec::new(),
                end: self.tail_len,
                sync: false,
                done: Vec::new(),
                unlink: Vec::new(),
            });
        }
        self.queue.last_mut().expect("a chunk was just pushed")
    }

    fn put(&mut self, put: impl FnOnce(&mut Vec<u8>, record::RecordPosition, u32)) -> (u32, u32) {
        let tail = self.tail();
        let offset = self.tail_len;
        let synced = self.synced_len();
        let place = record::RecordPosition { number: tail.number, behind: tail.behind, offset };
        let chunk = self.chunk();
        let before = chunk.bytes.len();
        put(&mut chunk.bytes, place, synced);
        let len = u32::try_from(chunk.bytes.len() - before).expect("a record is at most BODY_LEN_MAX");
        chunk.end = offset + len;
        self.tail_len = offset + len;
        self.tail().len.store(self.tail_len, Ordering::Relaxed);
        self.queued_len += len as usize;
        (offset, len)
    }

    fn put_state(&mut self) {
        let hard = self.hard.clone();
        self.put(|out, place, synced| record::put_state(out, &hard, place, synced));
    }

    fn put_entry(&mut self, entry: StoredEntry) {
        let (offset, len) = self.put(|out, place, synced| record::put_entry(out, &entry, place, synced));
        let segment = self.tail().number;
        self.slots.push_back(EntrySlot {
            term: entry.id.term,
            segment,
            offset,
            len,
            crc: Checksum::of(&entry.data).0,
        });
        self.hard.last = Some(entry.id);
        self.cache_len += entry.record_len();
        self.cache.push_back(entry);
    }

    /// Asks for a sync of everything that is queued so far.
    fn want_sync(&mut self, done: Option<Done>) {
        let chunk = self.chunk();
        chunk.sync = true;
        chunk.done.extend(done);
    }

    /// Begins a new segment if the last one has no room for a record of `len` bytes.
    fn begin_segment_if_full(&mut self, dir: &Path, len: usize, segment_len: u32) {
        if self.tail_len as usize + len > segment_len as usize {
            self.roll(dir);
        }
    }

    fn roll(&mut self, dir: &Path) {
        let number = self.segments.back().map_or(scan::FIRST_SEGMENT, |tail| tail.number + 1);
        let spare = self.spares.take(self.is_duplicated);
        let behind = spare.as_ref().map_or(Behind::Room, |spare| spare.behind);
        self.segments.push_back(Arc::new(Segment::new(dir, number, behind, self.is_duplicated)));
        self.tail_len = 0;
        let header = record::segment_header(number, behind);
        self.put(|out, _, _| out.extend_from_slice(&header));
        self.chunk().creates = true;
        self.put_state();
        if let Some(spare) = spare {
            self.put(|out, place, synced| record::put_old_pages(out, &spare.sums, place, synced));
            self.chunk().spare = Some(spare);
        }
    }

    /// Drops slots and cached entries that are cut off or purged.
    fn trim(&mut self) {
        let end = next(self.hard.last);
        while !self.slots.is_empty() && self.first + self.slots.len() as u64 > end {
            self.slots.pop_back();
            if let Some(entry) = self.cache.pop_back() {
                self.cache_len -= entry.record_len();
            }
        }
        scan::trim(&self.hard, &mut self.first, &mut self.slots);
        while self.cache.len() > self.slots.len() {
            if let Some(entry) = self.cache.pop_front() {
                self.cache_len -= entry.record_len();
            }
        }
    }

    /// Evicts the oldest entries until the cache is within its limit. Entries that are not written to a file
    /// yet are never evicted.
    fn evict(&mut self, cache_len: usize) {
        while let Some(oldest) = self.cache.front() {
            let is_applied = log_index(oldest.id.index) <= self.applied;
            let len_max = if is_applied { cache_len / APPLIED_CACHE_PARTS } else { cache_len };
            let slot = self.slots[self.slots.len() - self.cache.len()];
            if self.cache_len <= len_max || (slot.segment, slot.offset) >= self.written {
                return;
            }
            if let Some(entry) = self.cache.pop_front() {
                self.cache_len -= entry.record_len();
            }
        }
    }
}

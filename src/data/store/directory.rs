//! One directory of a block store: whether it is in use, how much room it has, and the calls to its disk.
//!
//! `BlockStore` decides which directories get a block, and calls this module. The threads of the directory
//! (`io_pool`) do everything that touches the disk (`files`). Holds: every call has a timeout; an error of
//! the disk takes the directory out of use.
//! Not here: which blocks there are (`index`), what becomes of a put when a directory fails, and whether a
//! failed directory may be used again (`reattach`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::demand::{DiskAccess, DiskDemand};
use super::error::{CopyFault, StoreError};
use super::failures::{Unusable, WriteStep};
use super::files::Files;
use super::format::{BlockHead, HEAD_LEN, file_len};
use super::identity::{self, IdentityRecord, LOCK};
use super::io_pool::{IoPool, IoTicket, Silent, start_watchdog};
use super::quarantine::Quarantine;
use super::space::{Taken, loan_max, reserve};
use super::status::DirectoryState;
use super::{StoredBlock, format, pages};
use crate::runtime::disk::{Disk, DiskLock, DiskSpace, Way};
use crate::runtime::{Backoff, Instant, now};
use crate::types::BLOCK_LEN_MAX;

/// The timeout for a filesystem to report its space. It can be short, because a filesystem answers this from
/// memory, or only has to ask the program that serves its mount.
const SPACE_PATIENCE: Duration = Duration::from_secs(3);
/// The timeout to read, write or delete a block. It is long enough for a busy disk. Clients do not wait this
/// long: they try another server much sooner.
pub(super) const BLOCK_PATIENCE: Duration = Duration::from_secs(10);
/// The timeout for one step of opening a directory. A step may read tens of thousands of names that are not
/// cached, or create 256 folders.
pub(super) const OPEN_PATIENCE: Duration = Duration::from_mins(1);
/// Once a directory has been silent for this long, its blocks get new copies elsewhere. The time is long
/// enough for a restart of the machine or program that serves the directory's mount.
const GIVEN_UP_AFTER: Duration = Duration::from_mins(1);
/// Time until a directory that is out of use is tried again. It grows if the directory soon fails again.
const AGAIN: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_hours(1));

/// One configured directory.
#[derive(Debug)]
pub(super) struct Directory {
    pub path: PathBuf,
    /// The path before its symlinks were resolved.
    pub configured: PathBuf,
    pub(super) files: Arc<Files>,
    pub(super) quarantine: Mutex<Quarantine>,
    pub(super) io_pool: IoPool,
    /// Held while the journal begins or ends, and while the index file is saved.
    pub(super) tending: Mutex<()>,
    /// Held while the directory is looked after, added or removed.
    pub(super) attending: Mutex<()>,
    pub(super) outcomes: Mutex<Outcomes>,
    is_removed: AtomicBool,
    reserve_bytes: u64,
    condition: Mutex<Condition>,
    /// True once the store's index marks the copies in this directory as bad.
    distrusted: AtomicBool,
    /// Bytes of all writes that were begun in this directory. `put` prefers the directory where this number
    /// is lowest relative to the free space, so directories get new bytes in proportion to their free space.
    given_bytes: AtomicU64,
    taken: Mutex<Taken>,
    /// The lock of the directory, unless its watchdog holds it.
    lock: Mutex<Option<Box<dyn DiskLock>>>,
    /// True while this process or its watchdog may have the lock. Nothing in the directory changes without
    /// it.
    is_locked: AtomicBool,
}

/// How the writes to a directory that is in use turn out (`probe`).
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcomes {
    /// Why the last probe has failed, although the directory had room.
    pub refusal: Option<String>,
    /// The free inodes of the filesystem, and all its inodes.
    pub inodes: Option<(u64, u64)>,
    /// A block whose write has failed since the last successful probe.
    pub(super) failed: Option<StoredBlock>,
    pub(super) probed_at: Option<Instant>,
}

/// Whether a directory is in use.
#[derive(Debug)]
struct Condition {
    state: DirectoryState,
    /// Why the directory is not healthy.
    reason: Option<String>,
    since: Instant,
    /// `again_at` is the time of the next attempt to use the directory; `again` is the pause between
    /// attempts.
    again_at: Instant,
    again: Duration,
}

/// A guard that keeps the bytes of one write counted in `pending_bytes`. The guard is dropped when the write
/// ends, or when the write is given up before it has begun.
struct Pending {
    files: Arc<Files>,
    len: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.files.pending_bytes.fetch_sub(self.len, Relaxed);
    }
}

/// A write that has begun: see [`Directory::end_write`].
pub(super) type BlockWrite = (StoredBlock, IoTicket<Result<(), (WriteStep, io::Error)>>);

/// True if the disk is full, which is no failure of the disk.
pub(super) fn is_full(error: &io::Error) -> bool {
    [Errno::NOSPC, Errno::DQUOT].iter().any(|e| error.raw_os_error() == Some(e.raw_os_error()))
}

/// True if this process ran out of a resource. Such an error says nothing about the disk.
fn is_ours(error: &io::Error) -> bool {
    [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::INTR, Errno::AGAIN]
        .iter()
        .any(|e| error.raw_os_error() == Some(e.raw_os_error()))
}

/// True if the error says that the directory is silent: it has not answered in time.
fn is_silence(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::TimedOut && error.raw_os_error().is_none()
}

impl Directory {
    /// A configured directory that has not been opened yet.
    pub(super) fn new(
        configured: PathBuf,
        path: PathBuf,
        disk: Arc<dyn Disk>,
        reserve_bytes: u64,
        io_pool: IoPool,
    ) -> Self {
        let files = Files::new(path.clone(), disk);
        let now = now();
        let condition = Condition {
            state: DirectoryState::Missing,
            reason: None,
            since: now,
            again_at: now + AGAIN.min,
            again: AGAIN.min,
        };
        Self {
            path,
            configured,
            files: Arc::new(files),
            quarantine: Mutex::default(),
            io_pool,
            tending: Mutex::new(()),
            attending: Mutex::new(()),
            outcomes: Mutex::default(),
            is_removed: AtomicBool::new(false),
            reserve_bytes,
            condition: Mutex::new(condition),
            distrusted: AtomicBool::new(true),
            given_bytes: AtomicU64::new(0),
            taken: Mutex::default(),
            lock: Mutex::new(None),
            is_locked: AtomicBool::new(false),
        }
    }

    /// Runs `work` on a thread of the directory, and passes it the disk and the directory's path.
    ///
    /// # Errors
    /// [`Silent`] if that takes longer than `patience`.
    pub(super) fn call<T: Send + 'static>(
        &self,
        patience: Duration,
        work: impl FnOnce(&dyn Disk, &Path) -> T + Send + 'static,
    ) -> Result<T, Silent> {
        let files = self.files.clone();
        self.io_pool.run(patience, move || work(&*files.disk, &files.path))
    }

    /// Takes the lock of the directory, unless this process has it already, and closes it to other users.
    ///
    /// # Errors
    /// `WouldBlock` if another process has the lock, `TimedOut` if the directory is silent; otherwise the
    /// error of the system.
    pub(super) fn lock(&self) -> io::Result<()> {
        let locked = self.take_lock();
        // A watchdog that is late may still get the lock.
        self.is_locked.store(locked.as_ref().err().is_none_or(is_silence), Relaxed);
        locked?;
        let closed = self.call(BLOCK_PATIENCE, |disk, path| disk.close_to_others(path));
        closed.map_err(|Silent| io::ErrorKind::TimedOut.into())
    }

    fn take_lock(&self) -> io::Result<()> {
        if let Some(watchdog) = self.io_pool.watchdog() {
            return watchdog.lock();
        }
        if self.lock.lock().is_some() {
            return Ok(());
        }
        let lock = self.call(BLOCK_PATIENCE, |disk, path| disk.lock(&path.join(LOCK)));
        *self.lock.lock() = Some(lock.unwrap_or_else(|Silent| Err(io::ErrorKind::TimedOut.into()))?);
        Ok(())
    }

    /// Closes the open files of a directory that is out of use, so that its disk can be unmounted and
    /// repaired. Does nothing while a call runs or hangs. A watchdog is replaced by a new one of `program`.
    pub(super) fn let_go(&self, program: Option<&Path>) {
        if self.io_pool.is_silent() || self.running_count() > 0 || !self.is_locked.swap(false, Relaxed) {
            return;
        }
        if self.files.journal().is_some()
            && let Err(error) = self.with_files(BLOCK_PATIENCE, Files::hold_journal)
        {
            logs::warn!(dir = %self.path.display(), %error, "cannot read the journal of a failed directory");
        }
        if let Some(program) = program
            && self.io_pool.watchdog().is_some()
        {
            self.is_locked.store(!self.renew_watchdog(program), Relaxed);
        } else if let Some(lock) = self.take_held_lock() {
            // Even a close may hang. The directory is out of use already, so its silence changes nothing.
            let _ = self.call(BLOCK_PATIENCE, move |_, _| drop(lock));
        }
    }

    /// Closes the files that short reads have left open. Later reads may leave files open only in a healthy
    /// directory on a local filesystem: elsewhere a close may hang, and the server could then not end.
    pub(super) fn close_blocks(&self) {
        self.files.open_blocks.allow(self.takes_writes() && self.files.suits_journal.load(Relaxed));
        if !self.files.open_blocks.is_empty() {
            let files = self.files.clone();
            if self.io_pool.run(BLOCK_PATIENCE, move || files.open_blocks.close_all()).is_err() {
                self.fall_silent();
            }
        }
    }

    fn take_held_lock(&self) -> Option<Box<dyn DiskLock>> {
        self.lock.lock().take()
    }

    /// Ends the watchdog, and with it the lock. False if no new one starts; the old one then stays.
    fn renew_watchdog(&self, program: &Path) -> bool {
        let Some(watchdog) = start_watchdog(program, &self.path) else { return false };
        // Keep it even if the directory is silent: it will report when the directory answers.
        let _ = watchdog.first_look();
        self.io_pool.set_watchdog(Some(watchdog));
        *self.taken.lock() = Taken::default();
        true
    }

    /// Refuses all further calls to the disk, and releases the lock of the directory.
    pub(super) fn close(&self) {
        self.io_pool.close();
        self.take_held_lock();
    }

    /// Takes the directory out of use for good, and closes its files.
    pub(super) fn remove(&self) {
        self.is_removed.store(true, Relaxed);
        self.distrusted.store(true, Relaxed);
        self.condition.lock().state = DirectoryState::Missing;
        self.is_locked.store(false, Relaxed);
        *self.quarantine.lock() = Quarantine::default();
        self.close_blocks();
        // Even a close may hang. The directory is out of use already, so its silence changes nothing.
        let _ = self.with_files(BLOCK_PATIENCE, |files| {
            let journal = files.journal.lock().take();
            journal.iter().for_each(|journal| journal.close());
            Ok(())
        });
        self.close();
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Relaxed)
    }

    /// True while writes fail, although the directory is in use and has room.
    pub(super) fn refuses(&self) -> bool {
        self.outcomes.lock().refusal.is_some()
    }

    /// Counts this directory's threads that are in a disk call. The process cannot end until they return.
    pub(super) fn running_count(&self) -> usize {
        self.io_pool.running_count()
    }

    /// The state of the directory, and the reason if the directory is not healthy.
    pub(super) fn state(&self) -> (DirectoryState, Option<String>) {
        let condition = self.condition.lock();
        (condition.state, condition.reason.clone())
    }

    pub(super) fn takes_writes(&self) -> bool {
        self.condition.lock().state == DirectoryState::Healthy && !self.io_pool.is_silent()
    }

    /// True while the store relies on the copies in this directory. If the directory falls silent, the store
    /// relies on them for a while longer, because most silent directories answer again.
    pub(super) fn is_trusted(&self) -> bool {
        let condition = self.condition.lock();
        match condition.state {
            DirectoryState::Healthy => true,
            DirectoryState::Silent => condition.since.elapsed() < GIVEN_UP_AFTER,
            DirectoryState::ReadOnly | DirectoryState::Failed | DirectoryState::Missing => false,
        }
    }

    /// True at the first call after [`Directory::is_trusted`] turns false, so each failure is reported once.
    pub(super) fn is_newly_failed(&self) -> bool {
        !self.is_trusted() && !self.distrusted.swap(true, Relaxed)
    }

    /// True while some call to this directory is slow.
    pub(super) fn is_slow(&self) -> bool {
        self.io_pool.is_slow()
    }

    pub(super) fn sync_count(&self) -> u64 {
        self.files.sync_count.load(Relaxed)
    }

    /// Returns the space of the filesystem, and the bytes that new blocks may take. These bytes are the free
    /// space minus the reserve and minus unfinished writes. If there is a watchdog, its last measurement is
    /// used. A directory that does not report its space is taken out of use.
    pub(super) fn space(&self) -> io::Result<(DiskSpace, u64)> {
        let Some(watchdog) = self.io_pool.watchdog() else { return self.space_now() };
        self.io_pool.look();
        let Some(seen) = watchdog.seen() else {
            return Err(self.fall_silent());
        };
        if self.io_pool.is_silent() {
            return Err(self.fall_silent());
        }
        let pending = self.files.pending_bytes.load(Relaxed);
        self.taken.lock().note(seen.number, self.given_bytes().saturating_sub(pending));
        let space = seen.space.map_err(io::Error::from);
        Ok(self.with_room(space.inspect_err(|error| self.note_error("statvfs", error))?))
    }

    /// As [`Directory::space`], but asks the filesystem now.
    fn space_now(&self) -> io::Result<(DiskSpace, u64)> {
        let space = self.call(SPACE_PATIENCE, |disk, path| disk.space(path));
        let space = space.unwrap_or_else(|Silent| Err(self.fall_silent()));
        Ok(self.with_room(space.inspect_err(|error| self.note_error("statvfs", error))?))
    }

    /// Quarantined blocks count as free space: [`Directory::make_room`] deletes them when needed.
    fn with_room(&self, mut space: DiskSpace) -> (DiskSpace, u64) {
        space.free =
            space.free.saturating_add(self.quarantine.lock().file_bytes()).min(space.total.max(space.free));
        let taken = reserve(self.reserve_bytes, space).saturating_add(self.files.pending_bytes.load(Relaxed));
        (space, space.free.saturating_sub(taken))
    }

    /// Returns the bytes that new blocks may take. With a watchdog, this is an estimate from its last
    /// measurement; if the estimate is below `need`, the filesystem is asked directly.
    pub(super) fn room_for(&self, need: u64) -> io::Result<u64> {
        let (space, room) = self.space()?;
        if self.io_pool.watchdog().is_none() {
            return Ok(room);
        }
        let taken = self.taken.lock().since_look(self.given_bytes());
        let room = space.free.saturating_sub(reserve(self.reserve_bytes, space).saturating_add(taken));
        if room >= need { Ok(room) } else { self.space_now().map(|(_, room)| room) }
    }

    /// The bytes that blocks may take if they borrow from the reserve.
    pub(super) fn room_with_loan(&self) -> io::Result<u64> {
        let pending = self.files.pending_bytes.load(Relaxed);
        let (space, _) = self.space_now()?;
        let reserve = reserve(self.reserve_bytes, space);
        Ok(space.free.saturating_sub((reserve - loan_max(reserve)).saturating_add(pending)))
    }

    /// Bytes of all writes that were begun in this directory.
    pub(super) fn given_bytes(&self) -> u64 {
        self.given_bytes.load(Relaxed)
    }

    /// Takes the directory out of use after an error, unless the disk is full or this process has run out of
    /// a resource such as file descriptors. Also ignores silence, which `fall_silent` has handled already.
    pub(super) fn note_error(&self, what: &str, error: &io::Error) {
        if !is_full(error) && !is_ours(error) && !is_silence(error) {
            self.condemn(what, error);
        }
    }

    /// Takes the directory out of use, whatever the error. Call this if the directory's files are in doubt.
    pub(super) fn condemn(&self, what: &str, error: &io::Error) {
        let read_only = error.raw_os_error() == Some(Errno::ROFS.raw_os_error());
        let now = if read_only { DirectoryState::ReadOnly } else { DirectoryState::Failed };
        if self.leave(now, format!("{what}: {error}")) {
            logs::error!(dir = %self.path.display(), state = ?now, step = what, reason = %error,
                "data directory takes no more writes; repair the disk, replace it or mount it again: this server tries it again by itself");
        }
    }

    /// Notes that the directory has not answered, and returns the error that says so.
    pub(super) fn fall_silent(&self) -> io::Error {
        if self.leave(DirectoryState::Silent, Unusable::Silent.to_string()) {
            logs::error!(dir = %self.path.display(), reason = %Unusable::Silent,
                "data directory is silent; its blocks are read from other servers until it answers again");
        }
        io::Error::new(io::ErrorKind::TimedOut, Unusable::Silent)
    }

    /// Takes the directory out of use. False if it was out of use already.
    fn leave(&self, state: DirectoryState, reason: String) -> bool {
        let mut condition = self.condition.lock();
        if condition.state != DirectoryState::Healthy {
            return false;
        }
        let now = now();
        let is_again =
            now.saturating_duration_since(condition.since) < AGAIN.max && state != DirectoryState::Silent;
        condition.again = if is_again { AGAIN.after(condition.again) } else { AGAIN.min };
        // A silent directory needs no pause before the next try. The store can see when it answers again: the
        // watchdog reports that, or the hanging calls return.
        condition.again_at = if state == DirectoryState::Silent { now } else { now + condition.again };
        condition.state = state;
        condition.reason = Some(reason);
        condition.since = now;
        true
    }

    /// True if the directory is out of use, and it is time to try it again.
    pub(super) fn is_due(&self) -> bool {
        let condition = self.condition.lock();
        condition.state != DirectoryState::Healthy && now() >= condition.again_at
    }

    /// Ends the pause before the next attempt to use the directory.
    #[cfg(test)]
    pub(super) fn look_now(&self) {
        self.condition.lock().again_at = now();
    }

    /// Keeps the directory out of use, and notes why. True if the reason is new.
    pub(super) fn stay_away(&self, reason: &Unusable) -> bool {
        let mut condition = self.condition.lock();
        let is_silent = *reason == Unusable::Silent;
        condition.again_at = if is_silent { now() } else { now() + condition.again };
        if condition.state == DirectoryState::Silent && !is_silent {
            condition.state = DirectoryState::Failed;
        }
        let shown = Some(reason.to_string());
        let is_new = condition.reason != shown;
        condition.reason = shown;
        is_new
    }

    /// Notes that the directory, which is not in use, serves reads.
    pub(super) fn serve_reads(&self) {
        let mut condition = self.condition.lock();
        if condition.state == DirectoryState::Missing {
            condition.state = DirectoryState::ReadOnly;
        }
        self.distrusted.store(false, Relaxed);
    }

    /// Puts the directory into use.
    pub(super) fn take(&self) {
        let mut condition = self.condition.lock();
        condition.state = DirectoryState::Healthy;
        condition.reason = None;
        condition.since = now();
        self.distrusted.store(false, Relaxed);
    }

    /// Allows calls to a silent directory again. If the watchdog has ended, starts a new watchdog with
    /// `program`. Returns false if the directory still does not answer.
    pub(super) fn resume(&self, program: Option<&Path>) -> bool {
        if let Some(program) = program
            && self.io_pool.watchdog().is_some_and(|watchdog| watchdog.has_ended())
        {
            if !self.renew_watchdog(program) || self.io_pool.watchdog().and_then(|new| new.seen()).is_none() {
                return false;
            }
            self.is_locked.store(false, Relaxed);
        }
        self.io_pool.resume()
    }

    /// Writes the identity file of the directory, durably.
    ///
    /// # Errors
    /// As [`identity::write`], and if the file is that of another directory.
    pub(super) fn write_identity(&self, record: &IdentityRecord) -> Result<(), StoreError> {
        if !self.is_locked.load(Relaxed) {
            return Err(StoreError::Directory { dir: self.path.clone(), problem: "is out of use".into() });
        }
        let record = record.clone();
        let written = self.call(BLOCK_PATIENCE, move |disk, path| {
            // After a swap of disks, this write would make one look like a copy of the other for good.
            if matches!(identity::read(disk, path), Ok(Some(there)) if there.directory != record.directory) {
                let source = io::Error::other("another data directory is at this path now");
                return Err(StoreError::Io { what: "identify", path: path.to_owned(), source });
            }
            identity::write(disk, path, &record)
        });
        let written = written.unwrap_or_else(|Silent| {
            let source = self.fall_silent();
            Err(StoreError::Io { what: "write the identity of", path: self.path.clone(), source })
        });
        if let Err(StoreError::Io { what, source, .. }) = &written {
            self.note_error(what, source);
        }
        written
    }

    /// Begins to store a block. `replaces` says that this directory has a copy of the block already.
    pub(super) fn begin_write(&self, head: &BlockHead, data: &[Bytes], replaces: bool) -> BlockWrite {
        let len = file_len(head.block.len as usize);
        self.files.pending_bytes.fetch_add(len, Relaxed);
        self.given_bytes.fetch_add(len, Relaxed);
        super::disk_parts::count_block(&*self.files.disk, len);
        let pending = Pending { files: self.files.clone(), len };
        self.make_room(0);
        let head = head.clone();
        let data = data.to_vec();
        let block = head.block;
        let demand = DiskDemand::new(DiskAccess::Write, block.len);
        let writing = self
            .io_pool
            .begin_for(demand, BLOCK_PATIENCE, move |gate| pending.files.write(&head, &data, replaces, gate));
        (block, writing)
    }

    /// Waits for a write. On success the block is durable, and has replaced any earlier copy in this
    /// directory. A failed write adds no copy, unless the directory fell silent. In that case the
    /// block may have been stored, and the store finds it when it uses the directory again.
    pub(super) fn end_write(&self, (block, writing): BlockWrite) -> io::Result<()> {
        let written = self.io_pool.wait(writing).map_err(|Silent| self.fall_silent())?;
        self.checkpoint_if_due(now());
        written.map_err(|(step, error)| {
            self.outcomes.lock().failed = Some(block);
            // A disk that shows free space may still be full: of inodes, or by a quota.
            if is_full(&error) {
                self.free_quarantined(BLOCK_LEN_MAX.into());
            }
            // After a failed fsync that others share, nobody knows which changes would survive a crash.
            if step.is_shared_sync() {
                self.condemn(step.name(), &error)
            } else {
                self.note_error(step.name(), &error)
            }
            error
        })
    }

    /// Replaces the copy of a block in this directory, durably.
    pub(super) fn write(&self, head: &BlockHead, data: &[Bytes]) -> io::Result<()> {
        self.end_write(self.begin_write(head, data, true))
    }

    /// Begins a read; see [`Directory::read`].
    pub(super) fn begin_read(
        &self,
        block: StoredBlock,
        start: u32,
        end: u32,
        way: Way,
    ) -> IoTicket<Result<(BlockHead, Bytes), CopyFault>> {
        let files = self.files.clone();
        let demand = DiskDemand::new(DiskAccess::read(way), end - start);
        self.io_pool.begin_for(demand, BLOCK_PATIENCE, move |gate| files.read(&block, start, end, way, gate))
    }

    /// Reads and verifies bytes `start..end` of a block. If the range is the whole block, also verifies the
    /// block's checksum. The caller must ensure `start < end <= block.len`.
    pub(super) fn read(
        &self,
        block: &StoredBlock,
        start: u32,
        end: u32,
        way: Way,
    ) -> Result<(BlockHead, Bytes), CopyFault> {
        let read = self.io_pool.wait(self.begin_read(*block, start, end, way));
        read.unwrap_or_else(|Silent| {
            self.fall_silent();
            Err(CopyFault::Silent)
        })
    }

    /// True if the page table in the block's file is damaged ([`pages::is_table_damaged`]). False if the file
    /// cannot be opened; the next read will report that fault.
    pub(super) fn is_table_damaged(&self, head: &BlockHead) -> bool {
        let has_table = format::page_table_len(head.block.len as usize) > 0;
        let path = self.files.block_path(&head.block);
        let head = head.clone();
        let look = move |disk: &dyn Disk, _: &Path| {
            disk.open(&path).is_ok_and(|file| pages::is_table_damaged(&*file, &head))
        };
        has_table && self.call(BLOCK_PATIENCE, look).unwrap_or(false)
    }

    /// Removes a block; it is no error if the block is not there. Also succeeds if the directory is out of
    /// use. The block may then remain, and the store finds it when it uses the directory again.
    pub(super) fn unlink(&self, block: &StoredBlock) -> io::Result<()> {
        self.unlink_at(self.files.block_path(block), *block)
    }

    /// As [`Directory::unlink`], for any file of `block`.
    pub(super) fn unlink_at(&self, path: PathBuf, block: StoredBlock) -> io::Result<()> {
        if self.io_pool.is_silent()
            || !self.is_locked.load(Relaxed)
            || self.state().0 == DirectoryState::ReadOnly
        {
            return Ok(());
        }
        match self.remove_in_turn(move |files| files.unlink(&path, block)) {
            Err(error) if is_silence(&error) => Ok(()),
            unlinked => unlinked.inspect_err(|error| self.note_error("unlink", error)),
        }
    }

    /// As [`Directory::unlink`], but keeps the file in quarantine.
    pub(super) fn quarantine(&self, block: StoredBlock) -> io::Result<()> {
        if !self.takes_writes() {
            return Ok(());
        }
        match self.remove_in_turn(move |files| files.quarantine(&block)) {
            Ok(()) => {
                self.quarantine.lock().add(block);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            // A disk without room for one more name needs the space now.
            Err(error) if is_full(&error) => self.unlink(&block),
            Err(error) => {
                self.note_error("rename", &error);
                Err(error)
            }
        }
    }

    /// As [`Directory::with_files`], but in the turn of the current user.
    fn remove_in_turn(
        &self,
        remove: impl FnOnce(&Files) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let files = self.files.clone();
        let demand = DiskDemand::new(DiskAccess::Other, 0);
        let removing = self.io_pool.begin_for(demand, BLOCK_PATIENCE, move |_| remove(&files));
        self.io_pool.wait(removing).map_err(|Silent| self.fall_silent())?
    }

    /// Makes a quarantined block a durable copy again. False if it is not here, or the disk fails.
    pub(super) fn bring_back(&self, block: StoredBlock) -> bool {
        if !self.takes_writes() || !self.quarantine.lock().has(block) {
            return false;
        }
        let (step, error) = match self.with_files(BLOCK_PATIENCE, move |files| Ok(files.bring_back(&block))) {
            Ok(Ok(())) => return true,
            Ok(Err(failed)) => failed,
            Err(silence) => (WriteStep::Rename, silence),
        };
        logs::warn!(block = %block.id, step = step.name(), reason = %error, "cannot bring back a quarantined block");
        if step.is_shared_sync() {
            self.condemn(step.name(), &error);
        } else if error.kind() == io::ErrorKind::NotFound {
            self.quarantine.lock().remove(block);
        }
        false
    }

    /// Deletes as many quarantined blocks as the reserve and the unfinished writes need.
    /// `more` further bytes are left free too.
    pub(super) fn make_room(&self, more: u64) {
        let quarantined = self.quarantine.lock().file_bytes();
        if quarantined > 0
            && let Ok(room) = self.room_for(quarantined.saturating_add(more))
        {
            self.free_quarantined(quarantined.saturating_add(more).saturating_sub(room));
        }
    }

    fn free_quarantined(&self, mut len: u64) {
        while len > 0
            && let Some(block) = self.delete_quarantined(Quarantine::pop)
        {
            len = len.saturating_sub(file_len(block.len as usize));
        }
    }

    /// Deletes the block that `pop` takes from the quarantine, and returns it.
    pub(super) fn delete_quarantined(
        &self,
        pop: impl FnOnce(&mut Quarantine) -> Option<StoredBlock>,
    ) -> Option<StoredBlock> {
        let block = pop(&mut self.quarantine.lock())?;
        // After an error the file is a leftover, which the status names.
        self.unlink_at(self.files.quarantine_path(&block), block).is_ok().then_some(block)
    }

    /// True if the header of this block's file is intact. Used to choose between two files with one block id.
    pub(super) fn head_is_whole(&self, block: &StoredBlock) -> bool {
        let files = self.files.clone();
        let block = *block;
        let read = move || {
            let file = files.disk.open(&files.block_path(&block))?;
            Ok::<_, io::Error>(BlockHead::decode(&file.read_at(0, HEAD_LEN)?, &block).is_ok())
        };
        self.files.held(&block).is_some() || matches!(self.io_pool.run(BLOCK_PATIENCE, read), Ok(Ok(true)))
    }

    /// Runs `work` on a thread of the directory. If that takes too long, the directory is silent.
    pub(super) fn with_files<T: Send + 'static>(
        &self,
        patience: Duration,
        work: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let files = self.files.clone();
        self.io_pool.run(patience, move || work(&files)).map_err(|Silent| self.fall_silent())?
    }
}

//! One directory of a block store: writes, reads and unlinks the files of blocks.
//!
//! `BlockStore` decides which directories get a block, and calls this module. The threads of the directory
//! (`crew`) do everything that touches the disk. A write takes five steps. The right column says what is on
//! disk after a crash at each step:
//!
//! ```text
//! create NAME.tmp        nothing, or a leftover that the next open removes
//! write header and data  the same
//! fdatasync              the same; from here on the contents are durable
//! rename to NAME         nothing, the leftover, or the whole block: never part of it
//! fsync the folder       the whole block; only now is the put answered
//! ```
//!
//! Holds: a file gets the name of a block only when it is whole and durable. Writers in a folder share
//! fsyncs: a writer that arrives during an fsync waits for the next fsync. Unlinking is not synced: a block
//! that a crash brings back is still unreferenced, and is deleted again.
//! Not here: which blocks there are (`index`), what becomes of a put when a directory fails, and whether a
//! failed directory may be used again (`take_back`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, FairMutex, Mutex};
use rustix::io::Errno;

use super::crew::{Crew, Silent, Ticket, start_watchdog};
use super::error::{CopyFault, StoreError};
use super::format::{
    BLOCKS, FANOUT_COUNT, HEAD_LEN, Head, TEMP_SUFFIX, block_name, fanout, fanout_name, file_len, parse_name,
};
use super::identity::{self, LOCK, Record};
use super::space::Taken;
use super::status::{DirectoryState, count};
use super::{StoredBlock, checksums, format, pages};
use crate::runtime::disk::{Disk, DiskFile, DiskLock, DiskSpace, Way};
use crate::runtime::{BUFFER_KEPT_MIN, Buffer, Instant, now};
use crate::types::{PAGE_LEN, SECTOR_LEN};

/// Names the last step of a write in error messages. That step makes the name of the new file durable.
const SYNC_FOLDER: &str = "fsync of the folder";
/// The reason that is shown for a *silent* directory: one that has not answered in time.
pub(super) const NO_ANSWER: &str = "does not answer: check its disk, or the program that serves its mount";
/// A direct read of a whole block waits at most this long for its turn, and then runs anyway. Such reads take
/// turns so that one block is checked and sent while the disk reads the next. Without turns, they would all
/// end together, and the disk would be idle while their blocks are sent. The wait is short because turns do
/// not help a slower disk: that disk is the bottleneck in any case, or it works better with parallel reads.
const TURN_PATIENCE: Duration = Duration::from_millis(10);
/// The timeout for a filesystem to report its space. It can be short, because a filesystem answers this from
/// memory, or only has to ask the program that serves its mount.
const SPACE_PATIENCE: Duration = Duration::from_secs(3);
/// The timeout to read, write or delete a block. It is long enough for a busy disk. Clients do not wait this
/// long: they try another server much sooner.
pub(super) const BLOCK_PATIENCE: Duration = Duration::from_secs(10);
/// The timeout for one step of opening a directory. A step may read tens of thousands of names that are not
/// cached, or create 256 folders.
pub(super) const OPEN_PATIENCE: Duration = Duration::from_secs(60);
/// Once a directory has been silent for this long, its blocks get new copies elsewhere. The time is long
/// enough for a restart of the machine or program that serves the directory's mount.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(60);
/// Time until a directory that is out of use is tried again. If the directory soon fails again, this time
/// doubles, up to `AGAIN_MAX`.
const AGAIN_MIN: Duration = Duration::from_secs(10);
const AGAIN_MAX: Duration = Duration::from_secs(3600);

/// One configured directory.
#[derive(Debug)]
pub(super) struct Directory {
    pub path: PathBuf,
    pub(super) files: Arc<Files>,
    crew: Crew,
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

/// The part of a [`Directory`] that its threads share and use for their work on the disk.
#[derive(Debug)]
pub(super) struct Files {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    folders: Vec<Folder>,
    sync_count: AtomicU64,
    /// Bytes of unfinished puts into this directory: they count against its free space.
    pending_bytes: AtomicU64,
    /// Held during a direct read of a whole block, so that only one such read runs at a time.
    pub(super) turn: FairMutex<()>,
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
pub(super) type Writing = Ticket<Result<(), (&'static str, io::Error)>>;

/// A subdirectory with block files, such as `blocks/3f`. The writers in a folder share its fsyncs.
#[derive(Debug)]
struct Folder {
    path: PathBuf,
    state: Mutex<FolderState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct FolderState {
    /// Renames done in this folder.
    renamed: u64,
    /// How many of the renames in `renamed` are durable.
    synced: u64,
    running: bool,
    /// The errno of an fsync that failed. The renames before that fsync may be lost, even if a later fsync
    /// succeeds.
    failed: Option<i32>,
}

impl Folder {
    /// Makes the caller's rename durable, together with those of other writers.
    fn sync(&self, disk: &dyn Disk, sync_count: &AtomicU64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.renamed += 1;
        let mine = state.renamed;
        loop {
            if let Some(errno) = state.failed {
                return Err(io::Error::from_raw_os_error(errno));
            }
            if state.synced >= mine {
                return Ok(());
            }
            if state.running {
                self.changed.wait(&mut state);
                continue;
            }
            state.running = true;
            let covered = state.renamed;
            drop(state);
            count(sync_count, 1);
            let result = disk.sync_dir(&self.path);
            state = self.state.lock();
            state.running = false;
            match result {
                Ok(()) => state.synced = covered,
                Err(e) => state.failed = Some(e.raw_os_error().unwrap_or(Errno::IO.raw_os_error())),
            }
            self.changed.notify_all();
        }
    }
}

/// Reads up to `len` bytes of a file. Long reads go into recycled memory.
fn read_bytes(file: &dyn DiskFile, offset: u64, len: usize, way: Way) -> io::Result<Bytes> {
    if len < BUFFER_KEPT_MIN {
        return Ok(file.read_at(offset, len)?.into());
    }
    // Direct reads need whole pages, so round the length up. `freeze` cuts off the extra bytes.
    let mut room = Buffer::new(len.next_multiple_of(PAGE_LEN as usize), 0, 0);
    let read = file.read_into(&mut room, offset, way)?;
    Ok(room.freeze(read.min(len)))
}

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
    pub(super) fn new(path: PathBuf, disk: Arc<dyn Disk>, reserve_bytes: u64, crew: Crew) -> Self {
        let folder = |index| Folder {
            path: path.join(BLOCKS).join(fanout_name(index)),
            state: Mutex::default(),
            changed: Condvar::new(),
        };
        let files = Files {
            folders: (0..FANOUT_COUNT).map(folder).collect(),
            path: path.clone(),
            disk,
            sync_count: AtomicU64::new(0),
            pending_bytes: AtomicU64::new(0),
            turn: FairMutex::new(()),
        };
        let now = now();
        let condition = Condition {
            state: DirectoryState::Missing,
            reason: None,
            since: now,
            again_at: now + AGAIN_MIN,
            again: AGAIN_MIN,
        };
        Self {
            path,
            files: Arc::new(files),
            crew,
            reserve_bytes,
            condition: Mutex::new(condition),
            distrusted: AtomicBool::new(true),
            given_bytes: AtomicU64::new(0),
            taken: Mutex::default(),
            lock: Mutex::new(None),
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
        self.crew.run(patience, move || work(&*files.disk, &files.path))
    }

    /// Takes the lock of the directory, unless this process has it already.
    ///
    /// # Errors
    /// `WouldBlock` if another process has the lock, `TimedOut` if the directory is silent; otherwise the
    /// error of the system.
    pub(super) fn lock(&self) -> io::Result<()> {
        if let Some(watchdog) = self.crew.watchdog() {
            return watchdog.lock();
        }
        if self.lock.lock().is_some() {
            return Ok(());
        }
        let lock = self.call(BLOCK_PATIENCE, |disk, path| disk.lock(&path.join(LOCK)));
        *self.lock.lock() = Some(lock.unwrap_or_else(|Silent| Err(io::ErrorKind::TimedOut.into()))?);
        Ok(())
    }

    /// Refuses all further calls to the disk, and releases the lock of the directory.
    pub(super) fn close(&self) {
        self.crew.close();
        self.lock.lock().take();
    }

    /// Counts this directory's threads that are in a disk call. The process cannot end until they return.
    pub(super) fn running_count(&self) -> usize {
        self.crew.running_count()
    }

    /// The state of the directory, and the reason if the directory is not healthy.
    pub(super) fn state(&self) -> (DirectoryState, Option<String>) {
        let condition = self.condition.lock();
        (condition.state, condition.reason.clone())
    }

    pub(super) fn takes_writes(&self) -> bool {
        self.condition.lock().state == DirectoryState::Healthy && !self.crew.is_silent()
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
        self.crew.is_slow()
    }

    pub(super) fn sync_count(&self) -> u64 {
        self.files.sync_count.load(Relaxed)
    }

    /// Returns the space of the filesystem, and the bytes that new blocks may take. These bytes are the free
    /// space minus the reserve and minus unfinished writes. If there is a watchdog, its last measurement is
    /// used. A directory that does not report its space is taken out of use.
    pub(super) fn space(&self) -> io::Result<(DiskSpace, u64)> {
        let Some(watchdog) = self.crew.watchdog() else { return self.space_now() };
        self.crew.look();
        let Some(seen) = watchdog.seen().filter(|_| !self.crew.is_silent()) else {
            return Err(self.fall_silent());
        };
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

    fn with_room(&self, space: DiskSpace) -> (DiskSpace, u64) {
        let taken = self.reserve_bytes.saturating_add(self.files.pending_bytes.load(Relaxed));
        (space, space.free.saturating_sub(taken))
    }

    /// Returns the bytes that new blocks may take. With a watchdog, this is an estimate from its last
    /// measurement; if the estimate is below `need`, the filesystem is asked directly.
    pub(super) fn room_for(&self, need: u64) -> io::Result<u64> {
        let (space, room) = self.space()?;
        if self.crew.watchdog().is_none() {
            return Ok(room);
        }
        let taken = self.taken.lock().since_look(self.given_bytes());
        let room = space.free.saturating_sub(self.reserve_bytes.saturating_add(taken));
        if room >= need { Ok(room) } else { self.space_now().map(|(_, room)| room) }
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
            tracing::error!(dir = %self.path.display(), state = ?now, step = what, reason = %error,
                "data directory takes no more writes; repair the disk, replace it or mount it again: this server tries it again by itself");
        }
    }

    /// Notes that the directory has not answered, and returns the error that says so.
    fn fall_silent(&self) -> io::Error {
        if self.leave(DirectoryState::Silent, NO_ANSWER.to_owned()) {
            tracing::error!(dir = %self.path.display(), reason = NO_ANSWER,
                "data directory is silent; its blocks are read from other servers until it answers again");
        }
        io::Error::new(io::ErrorKind::TimedOut, NO_ANSWER)
    }

    /// Takes the directory out of use. False if it was out of use already.
    fn leave(&self, state: DirectoryState, reason: String) -> bool {
        let mut condition = self.condition.lock();
        if condition.state != DirectoryState::Healthy {
            return false;
        }
        let now = now();
        let is_again = now.saturating_duration_since(condition.since) < AGAIN_MAX;
        condition.again = if is_again && state != DirectoryState::Silent {
            (condition.again * 2).min(AGAIN_MAX)
        } else {
            AGAIN_MIN
        };
        // A silent directory needs no pause before the next try. The store can see when it answers again: the
        // watchdog reports that, or the hanging calls return.
        condition.again_at = if state == DirectoryState::Silent { now } else { now + condition.again };
        (condition.state, condition.reason, condition.since) = (state, Some(reason), now);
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
    pub(super) fn stay_away(&self, reason: &str) -> bool {
        let mut condition = self.condition.lock();
        let is_silent = reason == NO_ANSWER;
        condition.again_at = if is_silent { now() } else { now() + condition.again };
        if condition.state == DirectoryState::Silent && !is_silent {
            condition.state = DirectoryState::Failed;
        }
        let is_new = condition.reason.as_deref() != Some(reason);
        condition.reason = Some(reason.to_owned());
        is_new
    }

    /// Puts the directory into use.
    pub(super) fn take(&self) {
        let mut condition = self.condition.lock();
        (condition.state, condition.reason) = (DirectoryState::Healthy, None);
        condition.since = now();
        self.distrusted.store(false, Relaxed);
    }

    /// Allows calls to a silent directory again. If the watchdog has ended, starts a new watchdog with
    /// `program`. Returns false if the directory still does not answer.
    pub(super) fn resume(&self, program: Option<&Path>) -> bool {
        if let Some(program) = program
            && self.crew.watchdog().is_some_and(|watchdog| watchdog.has_ended())
        {
            // The old watchdog has ended, so it no longer holds the directory's lock. Keep the new watchdog
            // even if the directory is still silent: the watchdog will report when the directory answers.
            let Some(watchdog) = start_watchdog(program, &self.path) else { return false };
            let is_seen = watchdog.first_look().is_some();
            self.crew.set_watchdog(Some(watchdog));
            *self.taken.lock() = Taken::default();
            if !is_seen {
                return false;
            }
        }
        self.crew.resume()
    }

    /// Writes the identity file of the directory, durably.
    ///
    /// # Errors
    /// As [`identity::write`].
    pub(super) fn write_identity(&self, record: &Record) -> Result<(), StoreError> {
        let record = record.clone();
        let written = self.call(BLOCK_PATIENCE, move |disk, path| identity::write(disk, path, &record));
        let written = written.unwrap_or_else(|Silent| {
            let source = self.fall_silent();
            Err(StoreError::Io { what: "write the identity of", path: self.path.clone(), source })
        });
        if let Err(StoreError::Io { what, source, .. }) = &written {
            self.note_error(what, source);
        }
        written
    }

    /// Begins to store a block.
    pub(super) fn begin_write(&self, head: &Head, data: &Bytes) -> Writing {
        let len = file_len(data.len());
        self.files.pending_bytes.fetch_add(len, Relaxed);
        self.given_bytes.fetch_add(len, Relaxed);
        let pending = Pending { files: self.files.clone(), len };
        let (head, data) = (head.clone(), data.clone());
        self.crew.begin(BLOCK_PATIENCE, move || pending.files.write(&head, &data))
    }

    /// Waits for a write. On success the block is durable, and has replaced any earlier copy in this
    /// directory. A failed write leaves nothing behind, unless the directory fell silent. In that case the
    /// block may have been stored, and the store finds it when it uses the directory again.
    pub(super) fn end_write(&self, writing: Writing) -> io::Result<()> {
        let written = self.crew.wait(writing).map_err(|Silent| self.fall_silent())?;
        written.map_err(|(what, error)| {
            // After a failed fsync of a folder, nobody knows which of its names would survive a crash.
            if what == SYNC_FOLDER {
                self.condemn(what, &error)
            } else {
                self.note_error(what, &error)
            }
            error
        })
    }

    /// Stores a block durably. Replaces any earlier copy of the block in this directory.
    pub(super) fn write(&self, head: &Head, data: &Bytes) -> io::Result<()> {
        self.end_write(self.begin_write(head, data))
    }

    /// Begins a read; see [`Directory::read`].
    pub(super) fn begin_read(
        &self,
        block: StoredBlock,
        start: u32,
        end: u32,
        way: Way,
    ) -> Ticket<Result<(Head, Bytes), CopyFault>> {
        let files = self.files.clone();
        self.crew.begin(BLOCK_PATIENCE, move || files.read(&block, start, end, way))
    }

    /// Reads and verifies bytes `start..end` of a block. If the range is the whole block, also verifies the
    /// block's checksum. The caller must ensure `start < end <= block.len`.
    pub(super) fn read(
        &self,
        block: &StoredBlock,
        start: u32,
        end: u32,
        way: Way,
    ) -> Result<(Head, Bytes), CopyFault> {
        let read = self.crew.wait(self.begin_read(*block, start, end, way));
        read.unwrap_or_else(|Silent| {
            self.fall_silent();
            Err(CopyFault::Silent)
        })
    }

    /// True if the page table in the block's file is damaged ([`pages::is_table_damaged`]). False if the file
    /// cannot be opened; the next read will report that fault.
    pub(super) fn is_table_damaged(&self, head: &Head) -> bool {
        let has_table = format::page_table_len(head.block.len as usize) > 0;
        let (head, path) = (head.clone(), self.files.block_path(&head.block));
        let look = move |disk: &dyn Disk, _: &Path| {
            disk.open(&path).is_ok_and(|file| pages::is_table_damaged(&*file, &head))
        };
        has_table && self.call(BLOCK_PATIENCE, look).unwrap_or(false)
    }

    /// Removes a block; it is no error if the block is not there. Also succeeds if the directory does not
    /// answer. The block may then remain, and the store finds it when it uses the directory again.
    pub(super) fn unlink(&self, block: &StoredBlock) -> io::Result<()> {
        if self.crew.is_silent() {
            return Ok(());
        }
        let (files, path) = (self.files.clone(), self.files.block_path(block));
        match self.crew.run(BLOCK_PATIENCE, move || files.disk.unlink(&path)) {
            Err(Silent) => {
                self.fall_silent();
                Ok(())
            }
            Ok(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                self.note_error("unlink", &error);
                Err(error)
            }
            Ok(_) => Ok(()),
        }
    }

    /// True if the header of this block's file is intact. Used to choose between two files with one block id.
    pub(super) fn head_is_whole(&self, block: &StoredBlock) -> bool {
        let (files, block) = (self.files.clone(), *block);
        let read = move || {
            let file = files.disk.open(&files.block_path(&block))?;
            Ok::<_, io::Error>(Head::decode(&file.read_at(0, HEAD_LEN)?, &block).is_ok())
        };
        matches!(self.crew.run(BLOCK_PATIENCE, read), Ok(Ok(true)))
    }

    /// Lists all blocks of the directory, removes leftovers, and makes the listed names durable: an earlier
    /// process may have renamed a file without syncing its folder, and a power cut could undo that rename.
    pub(super) fn scan(&self) -> io::Result<Vec<StoredBlock>> {
        let mut blocks = Vec::new();
        for index in 0..FANOUT_COUNT {
            let files = self.files.clone();
            let found = self.crew.run(OPEN_PATIENCE, move || files.scan_folder(index));
            blocks.extend(found.map_err(|Silent| self.fall_silent())??);
        }
        Ok(blocks)
    }
}

impl Files {
    /// Stores a block, durably. A failure leaves nothing behind.
    fn write(&self, head: &Head, data: &[u8]) -> Result<(), (&'static str, io::Error)> {
        let folder = &self.folders[fanout(head.block.id)];
        let name = block_name(&head.block);
        let (path, temp) = (folder.path.join(&name), folder.path.join(name + TEMP_SUFFIX));
        let written = self.write_temp(&temp, head, data);
        if let Err(error) = written {
            self.drop_debris(&temp);
            return Err(error);
        }
        if let Err(error) = self.disk.rename(&temp, &path) {
            self.drop_debris(&temp);
            return Err(("rename", error));
        }
        folder.sync(&*self.disk, &self.sync_count).map_err(|error| {
            self.drop_debris(&path);
            (SYNC_FOLDER, error)
        })
    }

    fn write_temp(&self, temp: &Path, head: &Head, data: &[u8]) -> Result<(), (&'static str, io::Error)> {
        let mut file = self.disk.create(temp).map_err(|e| ("create", e))?;
        file.write(&[&head.encode(), data, &head.tail(data)]).map_err(|e| ("write", e))?;
        file.sync().map_err(|e| ("fsync", e))
    }

    /// Removes the file that a failed write left. If the removal fails too, no harm is done. A temporary file
    /// is removed when the store next opens, and a file that already has its final name is complete.
    fn drop_debris(&self, path: &Path) {
        if let Err(error) = self.disk.unlink(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(file = %path.display(), reason = %error, "cannot delete the leftover of a failed write");
        }
    }

    fn block_path(&self, block: &StoredBlock) -> PathBuf {
        self.folders[fanout(block.id)].path.join(block_name(block))
    }

    fn read(&self, block: &StoredBlock, start: u32, end: u32, way: Way) -> Result<(Head, Bytes), CopyFault> {
        let path = self.block_path(block);
        let fault = |error: io::Error| {
            if error.kind() == io::ErrorKind::NotFound {
                return CopyFault::Missing;
            }
            tracing::warn!(block = %block.id, file = %path.display(), reason = %error, "cannot read a block");
            CopyFault::Io
        };
        let file = self.disk.open(&path).map_err(fault)?;
        if let Some(read) = pages::read(&*file, block, start, end) {
            return Ok(read);
        }
        let first = start / SECTOR_LEN;
        let (from, to) = (first * SECTOR_LEN, end.next_multiple_of(SECTOR_LEN).min(block.len));
        let len = (to - from) as usize;
        let (head, sectors) = if first == 0 {
            let turn = if way == Way::Direct { self.turn.try_lock_for(TURN_PATIENCE) } else { None };
            // Header and data are next to each other in the file, so one read gets both.
            let bytes = read_bytes(&*file, 0, HEAD_LEN + len, way).map_err(fault)?;
            drop(turn);
            let head = Head::decode(&bytes, block)?;
            (head, bytes.slice(HEAD_LEN..))
        } else {
            let head = Head::decode(&file.read_at(0, HEAD_LEN).map_err(fault)?, block)?;
            (head, read_bytes(&*file, HEAD_LEN as u64 + u64::from(from), len, way).map_err(fault)?)
        };
        if sectors.len() != len {
            return Err(CopyFault::Short);
        }
        let mut wanted = head.sectors.iter().skip(first as usize);
        for sector in sectors.chunks(SECTOR_LEN as usize) {
            if wanted.next() != Some(&crc32c::crc32c(sector)) {
                return Err(CopyFault::Checksum);
            }
        }
        if (start, end) == (0, block.len) && checksums::of_whole(&head.sectors, len) != block.checksum {
            return Err(CopyFault::Checksum);
        }
        Ok((head, sectors.slice((start - from) as usize..(end - from) as usize)))
    }

    fn scan_folder(&self, index: usize) -> io::Result<Vec<StoredBlock>> {
        let folder = &self.folders[index];
        let mut blocks = Vec::new();
        let entries = self.disk.list(&folder.path)?;
        for entry in &entries {
            let name = entry.name.to_string_lossy();
            match parse_name(&name) {
                Some(block) if fanout(block.id) == index => blocks.push(block),
                None if name.ends_with(TEMP_SUFFIX) => self.disk.unlink(&folder.path.join(&entry.name))?,
                _ => tracing::warn!(dir = %folder.path.display(), file = %name,
                    "ignoring a file that does not belong in this folder of blocks; it is not deleted"),
            }
        }
        if !entries.is_empty() {
            self.disk.sync_dir(&folder.path)?;
        }
        folder.state.lock().failed = None;
        Ok(blocks)
    }
}

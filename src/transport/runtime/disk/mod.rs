//! The interface between the servers and their disks.
//!
//! The raft log, the state, the block store and the code that keeps small files next to them use it.
//! [`RealDisk`] is the disk of the system; tests and the simulation use `MemoryDisk` instead, which can
//! forget what was not synced. Holds: no call here retries or hides an error; each call documents what it
//! promises about a crash; if [`Disk::has_threads`] is false, the users of the disk start no threads. Not
//! here: the order of calls, which is up to the callers.
//!
//! Files: this one (the interface), `real`, `direct` (large writes and reads), `write_through` (small durable
//! writes), `stream` (a file from start to end), `metered` (counts written bytes), `memory_disk` and
//! `memory_files`; and `watchdog`, a process that watches over a directory.

mod direct;
#[cfg(any(test, feature = "testing"))]
mod memory_disk;
#[cfg(any(test, feature = "testing"))]
mod memory_files;
mod metered;
mod real;
mod stream;
#[cfg(test)]
mod tests;
mod watchdog;
mod write_through;

use std::ffi::OsString;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;

use super::Instant;

#[cfg(any(test, feature = "testing"))]
pub use memory_disk::{CrashKeeps, DiskSpeed, MemoryDisk};
pub use metered::{DiskPart, MeteredDisk, WriteMeter};
pub use real::RealDisk;
pub use stream::FileStream;
pub use watchdog::{Probe, Watchdog, watch};

/// An open file. It stays readable after its name is removed.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Writes `parts`, one after the other, as the contents of a file that was just created.
    ///
    /// # Errors
    /// Any I/O error; part of the bytes may have been written.
    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()>;

    /// As [`DiskFile::write`], for one of several pieces. `offset` is the length of the earlier ones, which
    /// are whole pages. Returns when the device has the bytes, so that [`DiskFile::sync`] only has to flush.
    fn write_piece(&mut self, parts: &[&[u8]], _offset: u64, _way: Way) -> io::Result<()> {
        self.write(parts)
    }

    /// Gives the device the changed pages among `len` bytes, and if it `waits`, returns when the device has
    /// them. That makes nothing durable. After an error the contents are unknown, as after a failed sync.
    fn write_back(&self, _offset: u64, _len: usize, _waits: bool) -> io::Result<()> {
        Ok(())
    }

    /// Makes the written bytes durable (`fdatasync`): contents and length, not the name.
    ///
    /// # Errors
    /// Any I/O error. The contents are then unknown and must be thrown away: the kernel reports a
    /// failed write-back once, and a second fsync would succeed although the bytes are lost.
    fn sync(&self) -> io::Result<()>;

    /// Writes `bytes` from `offset` on, over the old contents, in one system call if the system takes them
    /// all. The file grows as needed. A crash before [`DiskFile::sync`] may leave any part of the write.
    ///
    /// # Errors
    /// Any I/O error; part of the bytes may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes `bytes` from `offset` on, like [`DiskFile::write_at`], and makes them durable. Earlier writes
    /// that were not synced may stay unsynced. The file must already be long enough. The bytes after `bytes`
    /// become zeros, up to the next multiple of 4 KiB.
    ///
    /// # Errors
    /// Those of [`DiskFile::write_at`] and [`DiskFile::sync`]; the contents are then unknown.
    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(&padded(bytes, offset), offset)?;
        self.sync()
    }

    /// Cuts the file, or extends it with zeros, to `len` bytes. A crash before [`DiskFile::sync`] may undo
    /// this.
    ///
    /// # Errors
    /// Any I/O error.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Length of the file in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn length(&self) -> io::Result<u64>;

    /// Reads exactly `room.len()` bytes from `offset` on.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends too early; else any I/O error.
    fn read_exact_at(&self, room: &mut [u8], offset: u64) -> io::Result<()> {
        let read = self.read_into(room, offset, Way::Cached)?;
        if read < room.len() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    /// Reads up to `len` bytes from `offset` on; fewer only where the file ends.
    ///
    /// # Errors
    /// Any I/O error.
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let read = self.read_into(&mut bytes, offset, Way::Cached)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// As [`DiskFile::read_at`], but by [`Way::Direct`] at any offset and length. A verification reads in
    /// this way, because the page cache hides damage. No other thread may use this handle meanwhile.
    fn read_uncached_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let head = usize::try_from(offset % direct::ALIGN as u64).map_err(io::Error::other)?;
        let pages_len = (head + len).next_multiple_of(direct::ALIGN);
        let mut memory = vec![0; pages_len + direct::ALIGN];
        let pages = direct::aligned(&mut memory, pages_len);
        let read = self.read_into(pages, offset - head as u64, Way::Direct)?;
        Ok(pages[head.min(read)..read.min(head + len)].to_vec())
    }

    /// Fills `room` with the bytes from `offset` on and returns their number; less than `room.len()` only
    /// where the file ends.
    ///
    /// # Errors
    /// Any I/O error.
    fn read_into(&self, room: &mut [u8], offset: u64, way: Way) -> io::Result<usize>;

    /// Makes all contents and names durable on the filesystem of this file (`syncfs`). Rely on it only where
    /// [`Disk::syncs_together`] says so.
    ///
    /// # Errors
    /// If any write to the filesystem has failed since this file was opened. A failure is reported once.
    fn sync_filesystem(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Asks the disk to fetch `len` bytes that will be read soon. Does not wait for them.
    fn prefetch(&self, _offset: u64, _len: usize) {}

    /// Turns read-ahead off for this handle.
    fn expect_random_reads(&self) {}

    /// As [`DiskFile::read_at`], but may fail with `WouldBlock` instead of waiting for the disk. The disk has
    /// then been asked for the bytes.
    fn try_read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.read_at(offset, len)
    }
}

/// How bytes are read from a disk, or written to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Through the page cache: the next read of the same bytes gets them from memory.
    Cached,
    /// Bypasses the page cache if possible. For that, the disk must support direct I/O, and the offset,
    /// length and memory address must be multiples of a page.
    Direct,
}

/// A lock that is held while a directory is in use. Dropping it releases the lock.
pub trait DiskLock: Send + Sync + fmt::Debug {}

/// Space of the filesystem under a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes in all.
    pub total: u64,
    /// Bytes that a process without privileges may still take.
    pub free: u64,
    /// Number of the filesystem: directories with the same number share their space.
    pub device: u64,
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskEntry {
    /// Its name in the directory.
    pub name: OsString,
    /// True if the entry is itself a directory.
    pub is_dir: bool,
}

/// `bytes`, followed by so many zeros that a write at `offset` ends at a multiple of 4 KiB.
#[must_use]
pub fn padded(bytes: &[u8], offset: u64) -> Vec<u8> {
    const ZEROS: &[u8] = &[0; direct::ALIGN];
    let end = offset + bytes.len() as u64;
    let missing = end.next_multiple_of(direct::ALIGN as u64) - end;
    let missing = usize::try_from(missing).expect("less than a page");
    [bytes, &ZEROS[..missing]].concat()
}

/// True if an error means that the disk or the quota is full. The same call may succeed once there is room.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// True if an error may come from the sectors of one file, or from the filesystem's records of that file.
#[must_use]
pub fn is_damage(error: &io::Error) -> bool {
    let of_file = [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::BADMSG, Errno::UCLEAN];
    Errno::from_io_error(error).is_some_and(|errno| of_file.contains(&errno))
}

/// Access to files by absolute path. One `Disk` may therefore stand for several physical disks.
pub trait Disk: Send + Sync + fmt::Debug + 'static {
    /// Makes an empty file to write to, or empties the existing file of that name. Neither name nor contents
    /// are durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file to read.
    ///
    /// # Errors
    /// Any I/O error.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file that exists, to read and to write.
    ///
    /// # Errors
    /// Any I/O error.
    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file and replaces the one that had the new name. After a crash the old file or the new one
    /// has that name.
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives a short, durable file that never changes the new name `to` as well: by a hard link if possible,
    /// and else by a copy. The name is not durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.is_the_systems() && std::fs::hard_link(from, to).is_ok() {
            return Ok(());
        }
        self.replace(to, &to.with_extension("tmp"), &self.read(from)?)
    }

    /// Removes a name. A crash may bring it back until its directory is synced.
    ///
    /// # Errors
    /// Any I/O error.
    fn unlink(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory. It is an error if it exists.
    ///
    /// # Errors
    /// Any I/O error.
    fn make_dir(&self, path: &Path) -> io::Result<()>;

    /// Keeps other users out of a server's directory, which an operator may have made. A failure is logged.
    fn close_to_others(&self, _dir: &Path) {}

    /// Makes a directory and its missing parents. Afterwards their names are durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn make_dirs(&self, path: &Path) -> io::Result<()> {
        if self.canonical(path).is_err() {
            // Make the parent first, and durably: a directory that exists must never lie in one whose name
            // may be lost.
            if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                self.make_dirs(parent)?;
            }
            self.make_dir(path)?;
        }
        // Sync even if the directory existed: the process that made it may have ended before it synced the
        // name.
        match self.sync_parent(path) {
            // No permission: somebody else made the directory and is responsible for syncing its name.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        }
    }

    /// Removes a directory with everything in it. A crash may bring back all or part of it.
    ///
    /// # Errors
    /// Any I/O error; part of the directory may be gone.
    fn remove_tree(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// True if both directories lie on one filesystem, on which [`DiskFile::sync_filesystem`] is reliable.
    fn syncs_together(&self, _one: &Path, _other: &Path) -> bool {
        false
    }

    /// True if [`Disk::stamp`] is reliable for the directories in `path`.
    fn has_stamps(&self, _path: &Path) -> bool {
        false
    }

    /// A number that changes with the names in a directory, whichever program changes them, and that a crash
    /// keeps or loses together with them. Changes within one tick of the kernel's clock may share a stamp.
    /// `None` if the stamp cannot be read.
    fn stamp(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// The free inodes of the filesystem under `path`, and all its inodes, if it tells them.
    fn inodes(&self, _path: &Path) -> Option<(u64, u64)> {
        None
    }

    /// Says what to do if `file` and its directory belong to another user. That user's server could not use
    /// the files that this process would make there.
    fn foreign_owner(&self, _file: &Path) -> Option<String> {
        None
    }

    /// The entries of a directory, in no particular order.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self, path: &Path) -> io::Result<Vec<DiskEntry>>;

    /// Space of the filesystem under `path`.
    ///
    /// # Errors
    /// Any I/O error.
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;

    /// The path of an existing file, with all symlinks resolved.
    ///
    /// # Errors
    /// Any I/O error.
    fn canonical(&self, path: &Path) -> io::Result<PathBuf>;

    /// Checks that this process may make files in the directory `path`, without making any.
    ///
    /// # Errors
    /// If the directory is missing, read-only, or closed to this user.
    fn may_write(&self, path: &Path) -> io::Result<()> {
        self.list(path).map(drop)
    }

    /// Locks the file at `path`, and makes that file first if it is missing.
    ///
    /// # Errors
    /// `WouldBlock` if another holder has the lock; else any I/O error.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;

    /// Identifies the current boot of the machine; empty if unknown. As long as the id stays the same, all
    /// data written under that id is still there, synced or not.
    fn boot_id(&self) -> String;

    /// True if users of this disk may start threads for it. If false, all work is done in async tasks or
    /// directly in the calling code, in an order that is the same in every run.
    fn has_threads(&self) -> bool {
        true
    }

    /// True if the files of this disk are real files of the operating system, so that a library that opens
    /// files by itself (sled) finds them.
    fn is_the_systems(&self) -> bool {
        false
    }

    /// The simulated duration of the next read, or of the next write with its sync. The calling task sleeps
    /// that long first. Zero for real disks.
    fn latency(&self) -> Duration {
        Duration::ZERO
    }

    /// True for a simulated disk that needs time for each byte.
    fn has_speed(&self) -> bool {
        false
    }

    /// Queues a request of `len` bytes at such a disk, and returns when it will end. It needs a seek, unless
    /// the last request had the same `place`.
    fn book(&self, _place: u64, _len: usize) -> Option<Instant> {
        None
    }

    /// The counts of written bytes, if this disk keeps them.
    fn meter(&self) -> Option<&WriteMeter> {
        None
    }

    /// All bytes of a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let len = usize::try_from(file.length()?).map_err(io::Error::other)?;
        file.read_at(0, len)
    }

    /// All bytes of a file, by [`DiskFile::read_uncached_at`].
    fn read_uncached(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        file.read_uncached_at(0, usize::try_from(file.length()?).map_err(io::Error::other)?)
    }

    /// Durably puts `bytes` into the file `path`: after a crash the file has its old contents or all of the
    /// new ones. The bytes are first written to `temporary`, in the same directory; a crash may leave that
    /// file behind.
    ///
    /// # Errors
    /// Any I/O error; the file has its old contents or the new ones.
    fn replace(&self, path: &Path, temporary: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.create(temporary)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        drop(file);
        self.rename(temporary, path)?;
        self.sync_parent(path)
    }

    /// Makes the creation or removal of the name `path` durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_parent(&self, path: &Path) -> io::Result<()> {
        match path.parent() {
            Some(parent) if parent.as_os_str().is_empty() => self.sync_dir(Path::new(".")),
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }
}

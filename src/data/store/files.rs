//! The files of the blocks in one directory: writes, reads, lists and unlinks them.
//!
//! The threads of a `directory` call this module. A write takes five steps. The right column says what is on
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
//! Not here: timeouts, and what an error means for the directory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, FairMutex, Mutex};
use rustix::io::Errno;

use super::error::CopyFault;
use super::format::{
    BLOCKS, FANOUT_COUNT, HEAD_LEN, Head, TEMP_SUFFIX, block_name, fanout, fanout_name, parse_name,
};
use super::status::count;
use super::{StoredBlock, checksums, pages};
use crate::runtime::disk::{Disk, DiskFile, Way};
use crate::runtime::{BUFFER_KEPT_MIN, Buffer};
use crate::types::{PAGE_LEN, SECTOR_LEN};

/// The subdirectory for blocks that are set aside. It is made when it is first needed.
const ASIDE: &str = "aside";
/// Names the last step of a write in error messages. That step makes the name of the new file durable.
pub(super) const SYNC_FOLDER: &str = "fsync of the folder";
/// A direct read of a whole block waits at most this long for its turn, and then runs anyway. Such reads take
/// turns so that one block is checked and sent while the disk reads the next. Without turns, they would all
/// end together, and the disk would be idle while their blocks are sent. The wait is short because turns do
/// not help a slower disk: that disk is the bottleneck in any case, or it works better with parallel reads.
const TURN_PATIENCE: Duration = Duration::from_millis(10);

/// The part of a directory that its threads share and use for their work on the disk.
#[derive(Debug)]
pub(super) struct Files {
    pub path: PathBuf,
    pub disk: Arc<dyn Disk>,
    folders: Vec<Folder>,
    pub sync_count: AtomicU64,
    /// Bytes of unfinished puts into this directory: they count against its free space.
    pub pending_bytes: AtomicU64,
    /// Files whose unlink has failed and is to be repeated, each with its block.
    pub leftovers: Mutex<BTreeMap<PathBuf, StoredBlock>>,
    /// Held during a direct read of a whole block, so that only one such read runs at a time.
    pub(super) turn: FairMutex<()>,
}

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

impl Files {
    pub(super) fn new(path: PathBuf, disk: Arc<dyn Disk>) -> Self {
        let folder = |index| Folder {
            path: path.join(BLOCKS).join(fanout_name(index)),
            state: Mutex::default(),
            changed: Condvar::new(),
        };
        Self {
            folders: (0..FANOUT_COUNT).map(folder).collect(),
            path,
            disk,
            sync_count: AtomicU64::new(0),
            pending_bytes: AtomicU64::new(0),
            turn: FairMutex::new(()),
            leftovers: Mutex::default(),
        }
    }

    /// Stores a block, durably. `replaces` says that this directory has a copy of the block already.
    pub(super) fn write(
        &self,
        head: &Head,
        data: &[u8],
        replaces: bool,
    ) -> Result<(), (&'static str, io::Error)> {
        let folder = &self.folders[fanout(head.block.id)];
        let name = block_name(&head.block);
        let (path, temp) = (folder.path.join(&name), folder.path.join(name + TEMP_SUFFIX));
        let written = self.write_temp(&temp, head, data);
        if let Err(error) = written {
            self.drop_debris(&temp, head.block);
            return Err(error);
        }
        if let Err(error) = self.disk.rename(&temp, &path) {
            self.drop_debris(&temp, head.block);
            return Err(("rename", error));
        }
        folder.sync(&*self.disk, &self.sync_count).map_err(|error| {
            // If the rename has replaced an earlier copy, the file may be the only copy of an acknowledged
            // block. Its name was durable before.
            if !replaces {
                self.drop_debris(&path, head.block);
            }
            (SYNC_FOLDER, error)
        })
    }

    fn write_temp(&self, temp: &Path, head: &Head, data: &[u8]) -> Result<(), (&'static str, io::Error)> {
        let mut file = self.disk.create(temp).map_err(|e| ("create", e))?;
        file.write(&[&head.encode(), data, &head.tail(data)]).map_err(|e| ("write", e))?;
        file.sync().map_err(|e| ("fsync", e))
    }

    /// Removes the file that a failed write left.
    fn drop_debris(&self, path: &Path, block: StoredBlock) {
        if let Err(error) = self.unlink(path, block) {
            logs::warn!(file = %path.display(), reason = %error, "cannot delete the leftover of a failed write");
        }
    }

    /// Removes a file of `block`, if it is there. After an error the file is one of the `leftovers`.
    pub(super) fn unlink(&self, path: &Path, block: StoredBlock) -> io::Result<()> {
        match self.disk.unlink(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                self.leftovers.lock().insert(path.to_owned(), block);
                Err(error)
            }
            _ => {
                self.leftovers.lock().remove(path);
                Ok(())
            }
        }
    }

    /// Moves the file of a block out of its folder. A crash may undo this.
    pub(super) fn set_aside(&self, block: &StoredBlock) -> io::Result<()> {
        let folder = self.path.join(ASIDE);
        if self.disk.canonical(&folder).is_err() {
            match self.disk.make_dir(&folder) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => self.disk.sync_dir(&self.path)?,
            }
        }
        self.disk.rename(&self.block_path(block), &self.aside_path(block))
    }

    /// Undoes [`Files::set_aside`], durably.
    pub(super) fn bring_back(&self, block: &StoredBlock) -> Result<(), (&'static str, io::Error)> {
        self.disk.rename(&self.aside_path(block), &self.block_path(block)).map_err(|e| ("rename", e))?;
        self.folders[fanout(block.id)].sync(&*self.disk, &self.sync_count).map_err(|e| (SYNC_FOLDER, e))
    }

    pub(super) fn list_aside(&self) -> io::Result<Vec<StoredBlock>> {
        match self.disk.list(&self.path.join(ASIDE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => Ok(entries?.iter().filter_map(|entry| parse_name(entry.name.to_str()?)).collect()),
        }
    }

    pub(super) fn aside_path(&self, block: &StoredBlock) -> PathBuf {
        self.path.join(ASIDE).join(block_name(block))
    }

    pub(super) fn block_path(&self, block: &StoredBlock) -> PathBuf {
        self.folders[fanout(block.id)].path.join(block_name(block))
    }

    pub(super) fn read(
        &self,
        block: &StoredBlock,
        start: u32,
        end: u32,
        way: Way,
    ) -> Result<(Head, Bytes), CopyFault> {
        let path = self.block_path(block);
        let fault = |error: io::Error| {
            if error.kind() == io::ErrorKind::NotFound {
                return CopyFault::Missing;
            }
            logs::warn!(block = %block.id, file = %path.display(), reason = %error, "cannot read a block");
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

    /// The blocks in a folder. Changes nothing on the disk.
    pub(super) fn list_folder(&self, index: usize) -> io::Result<Vec<StoredBlock>> {
        let entries = self.disk.list(&self.folders[index].path)?;
        let blocks = entries.iter().filter_map(|entry| parse_name(entry.name.to_str()?));
        Ok(blocks.filter(|block| fanout(block.id) == index).collect())
    }

    /// The blocks in a folder. Also removes temporary files, and makes the names durable.
    pub(super) fn scan_folder(&self, index: usize) -> io::Result<Vec<StoredBlock>> {
        let folder = &self.folders[index];
        let mut blocks = Vec::new();
        let entries = self.disk.list(&folder.path)?;
        for entry in &entries {
            let name = entry.name.to_string_lossy();
            match parse_name(&name) {
                Some(block) if fanout(block.id) == index => blocks.push(block),
                None if name.ends_with(TEMP_SUFFIX) => {
                    let path = folder.path.join(&entry.name);
                    match parse_name(name.trim_end_matches(TEMP_SUFFIX)) {
                        Some(block) => self.drop_debris(&path, block),
                        None => self.disk.unlink(&path)?,
                    }
                }
                _ => logs::warn!(dir = %folder.path.display(), file = %name,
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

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
//! A block that the `journal` has made durable needs neither fsync.
//!
//! Holds: a file gets the name of a block only when it is whole, and the block is durable. Writers in a
//! folder share fsyncs. Unlinking is not synced: a block that a crash brings back is still unreferenced, and
//! is deleted again.
//! Not here: timeouts, and what an error means for the directory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use parking_lot::Mutex;

use super::error::CopyFault;
use super::failures::WriteStep;
use super::format::{
    BLOCKS, BlockHead, FANOUT_COUNT, HEAD_LEN, Layout, TEMP_SUFFIX, block_name, fanout, fanout_name,
    parse_name,
};
use super::index_file::FolderListing;
use super::journal::Journal;
use super::journal_format::JournalRecord;
use super::listings::Listings;
use super::open_blocks::OpenBlocks;
use super::pages::PagedFile;
use super::pieces::{self, Gate};
use super::read_turns::ReadTurns;
use super::shared_sync::SharedSync;
use super::status::count;
use super::{StoredBlock, checksums, pages};
use crate::runtime::disk::{Disk, DiskFile, Way, is_full};
use crate::runtime::{BUFFER_KEPT_MIN, Buffer};
use crate::types::{BlockId, PAGE_LEN, SECTOR_LEN};

/// The subdirectory for quarantined blocks. It is made when it is first needed.
const QUARANTINE: &str = "aside";

/// The part of a directory that its threads share and use for their work on the disk.
#[derive(Debug)]
pub(super) struct Files {
    pub path: PathBuf,
    pub disk: Arc<dyn Disk>,
    folders: Vec<Folder>,
    pub listings: Listings,
    pub sync_count: AtomicU64,
    /// Bytes of unfinished puts into this directory: they count against its free space.
    pub pending_bytes: AtomicU64,
    /// Files whose unlink has failed and is to be repeated, each with its block.
    pub leftovers: Mutex<BTreeMap<PathBuf, StoredBlock>>,
    pub(super) turns: ReadTurns,
    pub(super) open_blocks: OpenBlocks,
    /// True if a checkpoint can make the files of this directory durable.
    pub suits_journal: AtomicBool,
    pub journal: Mutex<Option<Arc<Journal>>>,
    /// The blocks of a journal whose files cannot be trusted (`replay`).
    pub held: Mutex<BTreeMap<BlockId, JournalRecord>>,
}

/// A subdirectory with block files, such as `blocks/3f`. The writers in a folder share its fsyncs.
#[derive(Debug)]
struct Folder {
    path: PathBuf,
    syncs: SharedSync,
}

/// Reads up to `len` bytes of a file. Long reads go into recycled memory.
fn read_bytes(
    file: &dyn DiskFile,
    offset: u64,
    len: usize,
    way: Way,
    gate: Option<&dyn Gate>,
) -> io::Result<Bytes> {
    if let Some(gate) = gate {
        return pieces::read(gate, file, offset, len, way);
    }
    if len < BUFFER_KEPT_MIN {
        let read =
            if way == Way::Direct { file.read_uncached_at(offset, len) } else { file.read_at(offset, len) };
        return read.map(Bytes::from);
    }
    // Direct reads need whole pages, so round the length up. `freeze` cuts off the extra bytes.
    let mut room = Buffer::new(len.next_multiple_of(PAGE_LEN as usize), 0, 0);
    let read = file.read_into(&mut room, offset, way)?;
    Ok(room.freeze(read.min(len)))
}

impl Files {
    pub(super) fn new(path: PathBuf, disk: Arc<dyn Disk>) -> Self {
        let folder =
            |index| Folder { path: path.join(BLOCKS).join(fanout_name(index)), syncs: SharedSync::default() };
        Self {
            folders: (0..FANOUT_COUNT).map(folder).collect(),
            listings: Listings::new(disk.clone(), path.clone()),
            path,
            disk,
            sync_count: AtomicU64::new(0),
            pending_bytes: AtomicU64::new(0),
            turns: ReadTurns::default(),
            open_blocks: OpenBlocks::default(),
            leftovers: Mutex::default(),
            suits_journal: AtomicBool::new(false),
            journal: Mutex::default(),
            held: Mutex::default(),
        }
    }

    pub(super) fn journal(&self) -> Option<Arc<Journal>> {
        self.journal.lock().clone()
    }

    pub(super) fn held(&self, block: &StoredBlock) -> Option<JournalRecord> {
        self.held.lock().get(&block.id).filter(|held| held.head.block == *block).cloned()
    }

    /// Makes the names durable in the folder of the block `id`.
    pub(super) fn sync_folder(&self, id: BlockId) -> io::Result<()> {
        let folder = &self.folders[fanout(id)];
        folder.syncs.sync(|| {
            count(&self.sync_count, 1);
            self.disk.sync_dir(&folder.path)
        })
    }

    /// Stores a block, durably. `replaces` says that this directory has a copy of the block already.
    pub(super) fn write(
        &self,
        head: &BlockHead,
        data: &[Bytes],
        replaces: bool,
        gate: Option<&dyn Gate>,
    ) -> Result<(), (WriteStep, io::Error)> {
        if let Some(journal) = self.journal()
            && !replaces
            && let Some(_appended) = journal.append(head, data)?
        {
            return self.write_file(head, data, None, |_| Ok(())).or_else(|failed| {
                self.forget(&head.block).map_err(|e| (WriteStep::WriteJournal, e)).and(Err(failed))
            });
        }
        self.write_file(head, data, gate, |file| file.sync())?;
        if let Err(error) = self.sync_folder(head.block.id) {
            // If the rename has replaced an earlier copy, the file may be the only copy of an acknowledged
            // block. Its name was durable before.
            if !replaces {
                self.drop_debris(&self.block_path(&head.block), head.block);
            }
            return Err((WriteStep::SyncFolder, error));
        }
        self.release(&head.block);
        Ok(())
    }

    /// Writes the file of a block, passes it to `sync`, and gives it its name.
    fn write_file(
        &self,
        head: &BlockHead,
        data: &[Bytes],
        gate: Option<&dyn Gate>,
        sync: fn(&dyn DiskFile) -> io::Result<()>,
    ) -> Result<(), (WriteStep, io::Error)> {
        let path = self.block_path(&head.block);
        let temp = path.with_file_name(block_name(&head.block) + TEMP_SUFFIX);
        let write = || {
            let mut file = self.create(fanout(head.block.id), &temp).map_err(|e| (WriteStep::Create, e))?;
            let header = head.encode();
            let [front, tail] = head.around(data);
            let mut parts = vec![&header[..], &front[..]];
            parts.extend(data.iter().map(|part| &part[..]));
            parts.push(&tail[..]);
            let written = match gate {
                Some(gate) => pieces::write(gate, &mut *file, &parts),
                None => file.write(&parts),
            };
            written.map_err(|e| (WriteStep::Write, e))?;
            sync(&*file).map_err(|e| (WriteStep::Sync, e))?;
            drop(file);
            self.rename(head.block.id, &temp, &path).map_err(|e| (WriteStep::Rename, e))
        };
        write().inspect_err(|_| self.drop_debris(&temp, head.block))
    }

    /// Writes a temporary file of `len` bytes into a folder, and removes it.
    pub(super) fn write_trial(&self, folder: usize, len: u32) -> io::Result<()> {
        let path = self.folders[folder].path.join(format!("trial{TEMP_SUFFIX}"));
        let file = self.create(folder, &path);
        let written =
            file.and_then(|mut file| file.write(&[&vec![1; len as usize]]).and_then(|()| file.sync()));
        written.and(self.remove(folder, &path))
    }

    /// Times flushes of a temporary file, and removes it.
    pub(super) fn time_flushes(&self) -> io::Result<crate::wire::probe::Flushes> {
        let path =
            self.folders[0].path.join(format!("flushes-{:x}{TEMP_SUFFIX}", crate::runtime::random_u64()));
        let device = self.disk.space(&self.path)?.device;
        let timed = crate::net::probe::flushes(&*self.create(0, &path)?, device);
        self.remove(0, &path).and(timed)
    }

    fn create(&self, folder: usize, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.listings.change(folder, [None, Some(path)], || self.disk.create(path))
    }

    fn rename(&self, id: BlockId, from: &Path, to: &Path) -> io::Result<()> {
        self.listings.change(fanout(id), [Some(from), Some(to)], || self.disk.rename(from, to))?;
        self.open_blocks.close(id);
        Ok(())
    }

    fn remove(&self, folder: usize, path: &Path) -> io::Result<()> {
        self.listings.change(folder, [Some(path), None], || self.disk.unlink(path))
    }

    /// Stops holding `block` in memory.
    fn release(&self, block: &StoredBlock) {
        if self.held(block).is_some() {
            self.held.lock().remove(&block.id);
        }
    }

    /// Takes `block` out of the journal, if it is there.
    fn forget(&self, block: &StoredBlock) -> io::Result<()> {
        self.release(block);
        match self.journal().map_or(Ok(()), |journal| journal.note_removed(block)) {
            // A full disk must still delete. After a crash, the block is deleted again.
            Err(error) if is_full(&error) => Ok(()),
            noted => noted,
        }
    }

    /// Removes the file that a failed write left.
    fn drop_debris(&self, path: &Path, block: StoredBlock) {
        if let Err(error) = self.unlink(path, block) {
            logs::warn!(file = %path.display(), reason = %error, "cannot delete the leftover of a failed write");
        }
    }

    /// Removes a file of `block`, if it is there. After an error the file is one of the `leftovers`.
    pub(super) fn unlink(&self, path: &Path, block: StoredBlock) -> io::Result<()> {
        self.open_blocks.close(block.id);
        let forgotten = if path == self.block_path(&block) { self.forget(&block) } else { Ok(()) };
        match forgotten.and_then(|()| self.remove(fanout(block.id), path)) {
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
    pub(super) fn quarantine(&self, block: &StoredBlock) -> io::Result<()> {
        let folder = self.path.join(QUARANTINE);
        if self.disk.canonical(&folder).is_err() {
            match self.disk.make_dir(&folder) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => self.disk.sync_dir(&self.path)?,
            }
        }
        // A replay does not look among the quarantined blocks, so the file must be durable.
        if self.journal().is_some_and(|journal| journal.has(block))
            && let Ok((head, data)) = self.read(block, 0, block.len, Way::Cached, None)
        {
            self.write(&head, &[data], true, None).map_err(|(_, error)| error)?;
        }
        self.forget(block)?;
        self.rename(block.id, &self.block_path(block), &self.quarantine_path(block))
    }

    /// Undoes [`Files::quarantine`], durably.
    pub(super) fn bring_back(&self, block: &StoredBlock) -> Result<(), (WriteStep, io::Error)> {
        self.journal()
            .map_or(Ok(false), |journal| journal.settle(block.id))
            .map_err(|e| (WriteStep::SyncJournal, e))?;
        self.rename(block.id, &self.quarantine_path(block), &self.block_path(block))
            .map_err(|e| (WriteStep::Rename, e))?;
        self.sync_folder(block.id).map_err(|e| (WriteStep::SyncFolder, e))
    }

    pub(super) fn list_quarantined(&self) -> io::Result<Vec<StoredBlock>> {
        match self.disk.list(&self.path.join(QUARANTINE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => Ok(entries?.iter().filter_map(|entry| parse_name(entry.name.to_str()?)).collect()),
        }
    }

    pub(super) fn quarantine_path(&self, block: &StoredBlock) -> PathBuf {
        self.path.join(QUARANTINE).join(block_name(block))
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
        gate: Option<&dyn Gate>,
    ) -> Result<(BlockHead, Bytes), CopyFault> {
        if let Some(JournalRecord { head, data, .. }) = self.held(block) {
            return Ok((head, data.slice(start as usize..end as usize)));
        }
        self.read_file(block, start, end, way, gate)
    }

    /// As [`Files::read`], but from the file even if the block is held.
    pub(super) fn read_file(
        &self,
        block: &StoredBlock,
        start: u32,
        end: u32,
        way: Way,
        gate: Option<&dyn Gate>,
    ) -> Result<(BlockHead, Bytes), CopyFault> {
        let open = || PagedFile::load(self.disk.open(&self.block_path(block)).ok()?, block, start, end);
        if pages::suits(block, start, end)
            && let Some(read) = self.open_blocks.read(block, start, end, open)
        {
            return Ok(read);
        }
        let path = self.block_path(block);
        let fault = |error: io::Error| {
            if error.kind() == io::ErrorKind::NotFound {
                return CopyFault::Missing;
            }
            if pieces::is_abandoned(&error) {
                return CopyFault::Silent;
            }
            logs::warn!(block = %block.id, file = %path.display(), reason = %error, "cannot read a block");
            CopyFault::Io
        };
        let file = self.disk.open(&path).map_err(fault)?;
        let first = start / SECTOR_LEN;
        let from = first * SECTOR_LEN;
        let to = end.next_multiple_of(SECTOR_LEN).min(block.len);
        let len = (to - from) as usize;
        let (head, sectors) = if first == 0 {
            // One read gets the header and the data, in either layout.
            let read_len = Layout::newest(block.len).data_at() + len;
            let read = || read_bytes(&*file, 0, read_len, way, gate).map_err(fault);
            let bytes = if way == Way::Direct { self.turns.run(len, read) } else { read() }?;
            let head = BlockHead::decode(&bytes, block)?;
            let data = head.layout.data_at()..head.layout.data_at() + len;
            (head, bytes.slice_ref(bytes.get(data).ok_or(CopyFault::Short)?))
        } else {
            let head = BlockHead::decode(&file.read_at(0, HEAD_LEN).map_err(fault)?, block)?;
            let offset = head.layout.data_at() as u64 + u64::from(from);
            (head, read_bytes(&*file, offset, len, way, gate).map_err(fault)?)
        };
        if sectors.len() != len {
            return Err(CopyFault::Short);
        }
        let mut wanted = head.sectors.iter().skip(first as usize);
        for sector in sectors.chunks(SECTOR_LEN as usize) {
            if wanted.next() != Some(&checksums::of(sector)) {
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

    /// The blocks in a folder: those of `saved`, unless the folder has changed. Makes the names durable.
    pub(super) fn scan_folder(&self, index: usize, saved: FolderListing) -> io::Result<Vec<StoredBlock>> {
        let folder = &self.folders[index];
        let blocks = match self.listings.confirm(index, saved) {
            Some(blocks) => blocks,
            None => self.listings.renew(index, || self.sweep_folder(index))?,
        };
        if !blocks.is_empty() {
            self.disk.sync_dir(&folder.path)?;
        }
        folder.syncs.forget_failure();
        Ok(blocks)
    }

    /// Lists a folder, and removes its temporary files.
    fn sweep_folder(&self, index: usize) -> io::Result<Vec<StoredBlock>> {
        let folder = &self.folders[index];
        let entries = self.disk.list(&folder.path)?;
        let mut blocks = Vec::with_capacity(entries.len());
        for entry in &entries {
            let name = entry.name.to_string_lossy();
            match parse_name(&name) {
                Some(block) if fanout(block.id) == index => blocks.push(block),
                None if name.ends_with(TEMP_SUFFIX) => {
                    let path = folder.path.join(&entry.name);
                    match parse_name(name.trim_end_matches(TEMP_SUFFIX)) {
                        Some(block) => self.drop_debris(&path, block),
                        None => self.remove(index, &path)?,
                    }
                }
                _ => logs::warn!(dir = %folder.path.display(), file = %name,
                    "ignoring a file that does not belong in this folder of blocks; it is not deleted"),
            }
        }
        Ok(blocks)
    }
}

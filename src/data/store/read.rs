//! Reads blocks: ranges and whole blocks. Verifies them, and repairs bad copies from good ones.
//!
//! The data server calls this module to serve reads, to scrub and to catch up. Holds: bytes are returned only
//! if their sectors or pages match their checksums. A bad copy is remembered, counted, and named in a
//! warning. If a block has no good copy, a read fails with [`StoreError::BlockCorrupt`], and `corrupt()`
//! lists the block until it is put again or deleted.

use std::ops::Range;

use bytes::Bytes;

use super::demand::DiskAccess;
use super::directory::BLOCK_PATIENCE;
use super::error::{CopyFault, StoreError};
use super::format::fanout;
use super::index::{DirectorySet, IndexedBlock};
use super::status::count;
use super::{BlockStore, StoredBlock};
use crate::runtime::disk::Way;
use crate::types::BlockId;

/// The result of verifying a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The block.
    pub block: StoredBlock,
    /// Good copies after the repair.
    pub copy_count: u32,
    /// Copies that were damaged or missing and were written again.
    pub mended_count: u32,
}

impl BlockStore {
    /// Returns the bytes in `range` of a block. Reads and verifies only the sectors or pages that cover the
    /// range.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the block is not stored here; [`StoreError::BadRange`] unless
    /// `start <= end <= len`; [`StoreError::BlockCorrupt`] if every copy here is damaged in these sectors.
    pub fn get(&self, id: BlockId, range: Range<u32>) -> Result<Bytes, StoreError> {
        let block = self.stat(id)?;
        let Range { start, end } = range;
        if start > end || end > block.len {
            return Err(StoreError::BadRange { block: id, start, end, len: block.len });
        }
        if start == end {
            return Ok(Bytes::new());
        }
        let way = if (start, end) == (0, block.len) { self.way(id, end) } else { Way::Cached };
        let bytes =
            self.read_any(id, |copy, block| copy.read(block, start, end, way).map(|(_, bytes)| bytes))?;
        count(&self.counters.get_count, 1);
        count(&self.counters.get_bytes, bytes.len() as u64);
        Ok(bytes)
    }

    /// Frees the memory that caches parts of `blocks`. Call it once for a whole batch of deleted blocks.
    pub(crate) fn forget_cached(&self, blocks: &[BlockId]) {
        self.hot.forget(blocks);
    }

    /// As [`BlockStore::get`], but for an async task: it does not block the caller's thread. Reads only the
    /// copy that `get` would try first. Returns `None` if that copy cannot be read, or if the disk allows no
    /// threads (`Disk::has_threads`). The caller should then call `get`.
    pub async fn get_first(&self, id: BlockId, range: Range<u32>) -> Option<Bytes> {
        let entry = self.index.lock().get(id)?;
        let Range { start, end } = range;
        if start >= end || end > entry.len {
            return None;
        }
        if !self.disk.has_threads() {
            self.simulate(DiskAccess::CachedRead, end - start).await;
            return None;
        }
        let (_, copy) = self.by_turn(&entry).into_iter().next()?;
        let part = (id, entry.block(id).checksum, start, end);
        let bytes = if let Some(bytes) = self.hot.get(&part)
            && entry.bad == 0
        {
            bytes
        } else {
            let way = if (start, end) == (0, entry.len) { self.way(id, end) } else { Way::Cached };
            let (_, bytes) = copy.begin_read(entry.block(id), start, end, way).await.ok()?.ok()?;
            self.hot.note(part, &bytes);
            bytes
        };
        count(&self.counters.get_count, 1);
        count(&self.counters.get_bytes, bytes.len() as u64);
        Some(bytes)
    }

    /// The whole block, verified against the checksums of its sectors and against the checksum of the block.
    ///
    /// # Errors
    /// As [`BlockStore::get`].
    pub fn get_all(&self, id: BlockId) -> Result<(StoredBlock, Bytes), StoreError> {
        let (head, bytes) =
            self.read_any(id, |copy, block| copy.read(block, 0, block.len, self.way(id, block.len)))?;
        count(&self.counters.get_count, 1);
        count(&self.counters.get_bytes, bytes.len() as u64);
        Ok((head.block, bytes))
    }

    /// Chooses how to read a whole block. The first read of a block bypasses the kernel's page cache, because
    /// most whole blocks are read only once. Later reads use the page cache, and so do those of short blocks.
    fn way(&self, id: BlockId, len: u32) -> Way {
        if (len as usize) < crate::runtime::BUFFER_KEPT_MIN || self.lately.lock().note(id) {
            Way::Cached
        } else {
            Way::Direct
        }
    }

    /// Reads every copy to its end, and repairs damaged copies. Adds copies if the block has fewer than the
    /// configured number.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the block is not stored here; [`StoreError::BlockCorrupt`] if no copy is
    /// good, or if the only good ones are in failed directories ([`CopyFault::Stranded`]).
    pub fn verify(&self, id: BlockId) -> Result<Verified, StoreError> {
        let _guard = self.busy.enter(id);
        let entry = self.index.lock().get(id).ok_or(StoreError::NotFound(id))?;
        count(&self.counters.verify_count, 1);
        self.repair_locked(id, entry)
    }

    /// Looks whether the files of a block still exist, and reads none of them. A missing one counts as a bad
    /// copy. True if one is newly missing.
    pub(crate) fn look_for_files(&self, id: BlockId) -> bool {
        let Some(entry) = self.index.lock().get(id) else { return false };
        let block = entry.block(id);
        let mut is_gone = false;
        for (index, copy) in self.holders(entry.copies & !entry.bad).filter(|(_, copy)| copy.takes_writes()) {
            let open = copy.with_files(BLOCK_PATIENCE, move |files| {
                if files.held(&block).is_some() {
                    Ok(())
                } else {
                    files.disk.open(&files.block_path(&block)).map(drop)
                }
            });
            if open.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
                is_gone |= self.note_bad(id, index, CopyFault::Missing);
            }
        }
        if is_gone && !self.is_corrupt(id) {
            self.repair(id);
        }
        is_gone
    }

    /// The directories with a copy, in the order in which a read tries them. Copies known to be bad come
    /// last. Apart from that, healthy directories come before the others. If there is still a tie, a
    /// directory in which some disk call is slow comes later.
    fn by_turn(&self, entry: &IndexedBlock) -> Vec<(usize, &super::Directory)> {
        let mut copies: Vec<_> = self.holders(entry.copies).collect();
        if copies.len() > 1 {
            copies.sort_by_key(|(index, copy)| {
                (entry.bad & 1 << index != 0, !copy.takes_writes(), copy.is_slow(), *index)
            });
        }
        copies
    }

    /// Tries one copy after the other.
    fn read_any<T>(
        &self,
        id: BlockId,
        read: impl Fn(&super::Directory, &StoredBlock) -> Result<T, CopyFault>,
    ) -> Result<T, StoreError> {
        let entry = self.index.lock().get(id).ok_or(StoreError::NotFound(id))?;
        let block = entry.block(id);
        let mut bad: DirectorySet = 0;
        let mut last = CopyFault::Missing;
        let mut silent = None;
        for (index, copy) in self.by_turn(&entry) {
            match read(copy, &block) {
                Ok(found) => {
                    if bad != 0 {
                        self.repair(id);
                    }
                    return Ok(found);
                }
                Err(CopyFault::Silent) => silent = Some(copy.path.clone()),
                Err(fault) => {
                    self.note_bad(id, index, fault);
                    bad |= 1 << index;
                    last = fault;
                }
            }
        }
        // No copy could be read, but perhaps only because the block was deleted or moved meanwhile. Look it
        // up again. If it now has a copy in another directory, start over.
        let copies = self.index.lock().get(id).ok_or(StoreError::NotFound(id))?.copies;
        if copies & !entry.copies != 0 {
            return self.read_any(id, read);
        }
        match silent {
            Some(dir) => Err(StoreError::Silent { dir }),
            None => Err(StoreError::BlockCorrupt { block: id, fault: last }),
        }
    }

    /// Marks a copy as bad. The first time, logs that and returns true.
    fn note_bad(&self, id: BlockId, directory_index: usize, fault: CopyFault) -> bool {
        let bit: DirectorySet = 1 << directory_index;
        let mut index = self.index.lock();
        let Some(mut entry) = index.get(id).filter(|entry| entry.copies & bit != 0 && entry.bad & bit == 0)
        else {
            return false;
        };
        entry.bad |= bit;
        index.set(id, entry);
        drop(index);
        count(&self.counters.bad_copy_count, 1);
        logs::warn!(block = %id, dir = %self.directories[directory_index].path.display(), reason = fault.as_str(),
            "bad copy of a block");
        if fault == CopyFault::Missing {
            self.directories[directory_index].files.listings.doubt(fanout(id));
        }
        true
    }

    /// Repairs a block after a read has found a bad copy and a good one. If the repair fails, the scrub tries
    /// again.
    fn repair(&self, id: BlockId) {
        let _guard = self.busy.enter(id);
        let Some(entry) = self.index.lock().get(id) else { return };
        if let Err(error) = self.repair_locked(id, entry) {
            logs::warn!(block = %id, reason = %error, "cannot repair a block");
        }
    }

    /// Reads every copy to its end, rewrites bad ones and adds missing ones. The caller must have locked the
    /// block with `busy.enter`.
    pub(super) fn repair_locked(&self, id: BlockId, entry: IndexedBlock) -> Result<Verified, StoreError> {
        let block = entry.block(id);
        let mut good: DirectorySet = 0;
        let mut bad: DirectorySet = 0;
        let mut silent: DirectorySet = 0;
        // `slow` is the set of directories whose copy has good data but a damaged page table. Such a copy is
        // slow, because even a short read has to read whole sectors.
        let mut whole = None;
        let mut last = CopyFault::Missing;
        let mut slow = 0;
        for (index, copy) in self.holders(entry.copies) {
            match copy.read(&block, 0, block.len, Way::Direct) {
                Ok(found) => {
                    good |= 1 << index;
                    slow |= DirectorySet::from(copy.is_table_damaged(&found.0)) << index;
                    whole = Some(found);
                }
                Err(CopyFault::Silent) => silent |= 1 << index,
                Err(fault) => {
                    self.note_bad(id, index, fault);
                    bad |= 1 << index;
                    last = fault;
                }
            }
        }
        // A copy in a failed directory does not count, even if its bytes are good. The block gets a new copy
        // elsewhere.
        let trusted = |copies: DirectorySet| -> DirectorySet {
            self.holders(copies).filter(|(_, copy)| copy.is_trusted()).fold(0, |set, (i, _)| set | 1 << i)
        };
        let Some((head, data)) = whole else {
            return Err(match self.holders(trusted(silent)).next() {
                Some((_, copy)) => StoreError::Silent { dir: copy.path.clone() },
                None => StoreError::BlockCorrupt { block: id, fault: last },
            });
        };
        let mut mended: DirectorySet = 0;
        for (index, copy) in self.holders(bad | slow).filter(|(_, copy)| copy.takes_writes()) {
            match copy.write(&head, std::slice::from_ref(&data)) {
                Ok(()) => mended |= 1 << index,
                Err(error) => logs::warn!(block = %id, dir = %copy.path.display(), step = "mend",
                    reason = %error, "cannot rewrite a bad copy"),
            }
        }
        let wanted = usize::from(self.config.mode.copy_count());
        let sound = trusted(good | mended | silent);
        let lacking = wanted.saturating_sub(sound.count_ones() as usize);
        let mut copies = entry.copies;
        if lacking > 0
            && let Ok(added) = self.write_copies(&head, &data, lacking, copies)
        {
            copies |= added;
            mended |= added;
        }
        good |= mended;
        let sound = trusted(good | silent);
        if sound == 0 {
            // The only good copies are in failed directories, where they may soon be lost: the block counts
            // as damaged.
            self.index.lock().set(id, IndexedBlock { copies, bad: copies, ..entry });
            return Err(StoreError::BlockCorrupt { block: id, fault: CopyFault::Stranded });
        }
        let mut surplus: DirectorySet = 0;
        if trusted(copies) == copies && silent == 0 && mended == 0 {
            // Drop surplus copies. They arise when a directory comes back into use after the store has made
            // new copies of its blocks elsewhere. Nothing is dropped if this call wrote a copy, because that
            // copy has not been read back yet.
            surplus = self.holders(good).skip(wanted).fold(0, |set, (index, _)| set | 1 << index);
            copies &= !surplus;
            good &= !surplus;
        }
        // Keep a copy in a failed directory marked as bad, even if its bytes are intact. A block counts as
        // damaged only when all its copies are marked. Without the mark, this copy would hide the loss of the
        // other copies.
        self.index.lock().set(id, IndexedBlock { copies, bad: copies & !sound, ..entry });
        for (_, directory) in self.holders(surplus) {
            if let Err(error) = directory.unlink(&block) {
                logs::warn!(block = %id, dir = %directory.path.display(), reason = %error, "cannot delete a surplus copy");
            }
        }
        let mended_count = mended.count_ones();
        if mended_count > 0 {
            count(&self.counters.mended_count, u64::from(mended_count));
            logs::info!(block = %id, mended_count, "repaired copies of a block");
        }
        Ok(Verified { block, copy_count: good.count_ones(), mended_count })
    }
}

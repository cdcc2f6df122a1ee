//! Deletes blocks, quarantines them, and brings them back.
//!
//! Holds: a file whose unlink fails is unlinked later, unless it has become a copy of its block again. A
//! quarantined block is not in the index, and its space counts as free.
//! Not here: which blocks may go. The caller has the proof.

use super::directory::Directory;
use super::index::IndexedBlock;
use super::status::count;
use super::{BlockStore, StoreError, StoredBlock};
use crate::runtime::Instant;
use crate::types::{BlockId, Timestamp};

/// One call deletes at most this many leftovers or expired blocks of a directory, so that it ends within
/// seconds.
const BATCH: usize = 4096;

impl BlockStore {
    /// Deletes a block, and returns true if it was here. A crash may undo the deletion. The caller then finds
    /// the block in the store's listing, and deletes it again.
    ///
    /// # Errors
    /// If a directory fails to delete its copy. Even then the block is no longer served, and
    /// [`BlockStore::look_after`] deletes the copy later.
    pub fn delete(&self, id: BlockId) -> Result<bool, StoreError> {
        let _guard = self.busy.enter(id);
        let Some(entry) = self.index.lock().remove(id) else { return Ok(false) };
        count(&self.counters.delete_count, 1);
        let mut result = Ok(true);
        for (_, directory) in self.holders(entry.copies) {
            if let Err(source) = directory.unlink(&entry.block(id)) {
                result =
                    Err(StoreError::Io { what: "delete a block in", path: directory.path.clone(), source });
            }
        }
        result
    }

    /// As [`BlockStore::delete`], but [`BlockStore::bring_back`] can undo it for a day, unless the space is
    /// needed earlier. After an error, the remaining copies stay in use.
    pub(crate) fn quarantine(&self, id: BlockId) -> Result<bool, StoreError> {
        let _guard = self.busy.enter(id);
        let Some(entry) = self.index.lock().remove(id) else { return Ok(false) };
        let mut copies = entry.copies;
        for (index, directory) in self.holders(entry.copies) {
            if let Err(source) = directory.quarantine(entry.block(id)) {
                self.index.lock().set(id, IndexedBlock { copies, bad: entry.bad & copies, ..entry });
                return Err(StoreError::Io {
                    what: "quarantine a block in",
                    path: directory.path.clone(),
                    source,
                });
            }
            copies &= !(1 << index);
        }
        count(&self.counters.delete_count, 1);
        Ok(true)
    }

    /// Stores `block` again if it is quarantined, and no other block has its id now.
    pub(crate) fn bring_back(&self, block: StoredBlock) {
        // Without this check, the caller would wait for a put of the block, however slow.
        if !self.is_quarantined(block) {
            return;
        }
        let _guard = self.busy.enter(block.id);
        if self.stat(block.id).is_ok() {
            return;
        }
        for (index, directory) in self.directories.iter().enumerate() {
            if directory.bring_back(block) {
                logs::info!(block = %block.id, dir = %directory.path.display(), "a quarantined block is needed again");
                self.add_copy(index, block);
                directory.quarantine.lock().remove(block);
            }
        }
    }

    /// Any quarantined block with this id.
    pub(crate) fn find_quarantined(&self, id: BlockId) -> Option<StoredBlock> {
        self.directories.iter().find_map(|directory| directory.quarantine.lock().find(id))
    }

    pub(crate) fn is_quarantined(&self, block: StoredBlock) -> bool {
        self.directories.iter().any(|directory| directory.quarantine.lock().has(block))
    }

    /// The number of quarantined copies.
    pub(crate) fn quarantined_count(&self) -> usize {
        self.directories.iter().map(|directory| directory.quarantine.lock().count()).sum()
    }

    /// Deletes the blocks that have been in quarantine for long enough, and those that leave less than twice
    /// the reserve free. The reserve is meant for metadata servers on the same disk, which ask for room at
    /// twice their own.
    pub(crate) fn expire_quarantined(&self, now: Instant, clock: Timestamp) {
        for directory in self.directories.iter().filter(|directory| directory.takes_writes()) {
            directory.make_room(self.config.reserve_bytes);
            for _ in 0..BATCH {
                if directory.delete_quarantined(|quarantine| quarantine.pop_expired(now, clock)).is_none() {
                    break;
                }
            }
        }
    }

    /// The number of files in working directories whose unlink has failed.
    pub(crate) fn leftover_count(&self) -> usize {
        let working = self.directories.iter().filter(|directory| directory.takes_writes());
        working.map(|directory| directory.files.leftovers.lock().len()).sum()
    }

    /// Repeats the unlinks that have failed in a directory.
    pub(super) fn delete_leftovers(&self, index: usize) {
        let directory = &self.directories[index];
        let Directory { files, quarantine, .. } = directory;
        let batch: Vec<_> =
            files.leftovers.lock().iter().take(BATCH).map(|(path, block)| (path.clone(), *block)).collect();
        for (path, block) in batch {
            let _guard = self.busy.enter(block.id);
            let entry = self.index.lock().get(block.id).filter(|entry| entry.copies & 1 << index != 0);
            let is_copy = entry.is_some_and(|entry| path == files.block_path(&entry.block(block.id)));
            if is_copy || (path == files.quarantine_path(&block) && quarantine.lock().has(block)) {
                files.leftovers.lock().remove(&path);
            } else if let Err(error) = directory.unlink_at(path, block) {
                logs::debug!(block = %block.id, reason = %error, "a file still cannot be deleted");
                return;
            }
        }
    }
}

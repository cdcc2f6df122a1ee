//! Finds and restores missing local copies.
//!
//! A block *lacks a local copy* if it has a good copy in this store, but fewer than the configuration asks
//! for.
//! Holds: the index counts these blocks at each change, so the queue is complete whatever the cause, and is
//! the same after a restart. Not here: the pace (`data/local_copies`), and blocks without a good copy.

use super::format::file_len;
use super::index::IndexedBlock;
use super::{BlockStore, StoreError, StoredBlock, WALK_STEP};
use crate::types::BlockId;

impl BlockStore {
    /// The number of blocks that lack a local copy.
    pub(crate) fn lacking_copies_count(&self) -> u64 {
        self.index.lock().lacking_copies_count() as u64
    }

    /// The next blocks that lack a local copy, and where the next page begins. Leaves out the blocks for
    /// which no directory has room, so that they are not read in vain.
    pub(crate) fn to_copy(&self, after: Option<BlockId>) -> (Vec<StoredBlock>, Option<BlockId>) {
        let takers =
            self.working_directories().filter(|at| self.stays(*at) && !self.directories[*at].refuses());
        // An error has taken the directory out of use.
        let rooms = Vec::from_iter(takers.filter_map(|at| Some((at, self.directories[at].space().ok()?.1))));
        let has_place = |entry: &IndexedBlock| {
            rooms.iter().any(|&(at, room)| {
                entry.bad & 1 << at != 0
                    || (entry.copies & 1 << at == 0 && room >= file_len(entry.len as usize))
            })
        };
        let page = self.index.lock().lacking_copies(after, WALK_STEP);
        let blocks = page.iter().filter(|(_, entry)| has_place(entry)).map(|(id, entry)| entry.block(*id));
        (blocks.collect(), page.last().map(|(id, _)| *id))
    }

    /// Writes the local copies that a block lacks. Fails if it lacks some, and none could be written.
    pub(crate) fn restore_local_copies(&self, id: BlockId) -> Result<(), StoreError> {
        let _guard = self.busy.enter(id);
        let copy_count = self.config.mode.copy_count();
        let lacking = || self.index.lock().get(id).filter(|entry| entry.lacks_copy(copy_count));
        let Some(entry) = lacking() else { return Ok(()) };
        let is_stuck = self.repair_locked(id, entry)?.mended_count == 0 && lacking().is_some();
        if is_stuck { Err(StoreError::NoDirectory) } else { Ok(()) }
    }
}

//! The index: a table in memory of all stored blocks, ordered by id, with the directories that hold each.
//!
//! `BlockStore` fills the index from the names of files when the store opens, and updates the index after
//! each change on disk. Holds: a block in the index is durable in each directory that its entry names. An
//! entry takes about [`INDEX_BYTES_PER_BLOCK`] bytes. Once the index has `block_count_max` entries, puts of
//! new blocks are refused.
//! Not here: the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::StoredBlock;
use crate::types::{BlockId, Checksum};

/// Memory that the index takes for each block, in bytes. Key and entry take 28 bytes in a leaf of the B-tree.
/// Leaves are only half full when ids arrive in order, so each block costs 56 bytes there. The other 8 bytes
/// are the block's share of the tree's inner nodes. One million blocks take 64 MB of index, and hold up to
/// 4 TiB of data.
pub const INDEX_BYTES_PER_BLOCK: usize = 64;

/// A set of directories, by position: bit `i` is directory `i`.
pub(super) type DirectorySet = u16;

/// Maximum number of directories of one store: the width of a [`DirectorySet`].
pub(super) const DIRECTORY_COUNT_MAX: usize = DirectorySet::BITS as usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub len: u32,
    pub checksum: Checksum,
    /// Directories that hold a copy.
    pub copies: DirectorySet,
    /// The directories in `copies` that have failed, or whose copy is damaged.
    pub bad: DirectorySet,
}

impl Entry {
    pub(super) fn block(&self, id: BlockId) -> StoredBlock {
        StoredBlock { id, len: self.len, checksum: self.checksum }
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    blocks: BTreeMap<BlockId, Entry>,
    /// Blocks without a good copy, to be fetched from another data server.
    corrupt: BTreeSet<BlockId>,
    /// Number of copies in each directory, and their bytes.
    usage: [(u64, u64); DIRECTORY_COUNT_MAX],
}

impl Index {
    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    pub(super) fn get(&self, id: BlockId) -> Option<Entry> {
        self.blocks.get(&id).copied()
    }

    /// Replaces what was known about `id`.
    pub(super) fn set(&mut self, id: BlockId, entry: Entry) {
        debug_assert!(entry.copies != 0 && entry.bad & !entry.copies == 0, "block {id}: {entry:?}");
        if let Some(old) = self.blocks.insert(id, entry) {
            self.account(old.copies, old.len, false);
        }
        self.account(entry.copies, entry.len, true);
        if entry.bad == entry.copies {
            self.corrupt.insert(id);
        } else {
            self.corrupt.remove(&id);
        }
    }

    pub(super) fn remove(&mut self, id: BlockId) -> Option<Entry> {
        let entry = self.blocks.remove(&id)?;
        self.account(entry.copies, entry.len, false);
        self.corrupt.remove(&id);
        Some(entry)
    }

    /// Up to `limit` blocks after `after`, in the order of their ids.
    pub(super) fn list(&self, after: Option<BlockId>, limit: usize) -> Vec<StoredBlock> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.blocks.range((from, Bound::Unbounded)).take(limit).map(|(&id, e)| e.block(id)).collect()
    }

    /// The `limit` highest ids.
    pub(super) fn last_ids(&self, limit: usize) -> Vec<BlockId> {
        self.blocks.keys().rev().take(limit).copied().collect()
    }

    /// Up to `limit` blocks without a good copy.
    pub(super) fn corrupt(&self, limit: usize) -> Vec<BlockId> {
        self.corrupt.iter().take(limit).copied().collect()
    }

    /// True if the block has no good copy.
    pub(super) fn is_corrupt(&self, id: BlockId) -> bool {
        self.corrupt.contains(&id)
    }

    /// Marks all copies in a directory as bad, and returns how many there are. The copies lose the mark when
    /// the directory is taken back into use.
    pub(super) fn distrust(&mut self, directory_index: usize) -> u64 {
        let bit: DirectorySet = 1 << directory_index;
        let mut count = 0;
        for (id, entry) in self.blocks.iter_mut().filter(|(_, entry)| entry.copies & bit != 0) {
            entry.bad |= bit;
            count += 1;
            if entry.bad == entry.copies {
                self.corrupt.insert(*id);
            }
        }
        count
    }

    /// The total length of all blocks. A block with several copies counts once.
    pub(super) fn block_bytes(&self) -> u64 {
        self.blocks.values().map(|entry| u64::from(entry.len)).sum()
    }

    /// Number of copies in a directory, and their bytes.
    pub(super) fn usage(&self, directory_index: usize) -> (u64, u64) {
        self.usage[directory_index]
    }

    fn account(&mut self, copies: DirectorySet, len: u32, add: bool) {
        for (index, (count, bytes)) in self.usage.iter_mut().enumerate() {
            if copies & 1 << index == 0 {
                continue;
            }
            if add {
                *count += 1;
                *bytes += u64::from(len);
            } else {
                *count -= 1;
                *bytes -= u64::from(len);
            }
        }
    }
}

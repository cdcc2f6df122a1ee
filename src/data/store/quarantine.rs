//! The table of the blocks that one directory has quarantined, oldest first.
//!
//! A block is quarantined instead of deleted if the only reason is that the namespace does not know it.
//! Holds: a block expires only when the wall clock and the monotonic clock both say so. The monotonic clock
//! does not outlast the process, so the time begins anew when the directory is listed.
//! Not here: the files (`files`), and deleting blocks early to make room (`directory`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::StoredBlock;
use super::format::file_len;
use crate::runtime::{self, Instant};
use crate::types::{BlockId, Timestamp};

/// How long a block stays: a day, in which an operator can notice that files are missing.
const KEPT_MS: u64 = 24 * 3_600_000;

/// Id, length and checksum. The id is not enough: metadata that went back hands out ids a second time.
type Key = (BlockId, u32, u32);

const fn key(block: StoredBlock) -> Key {
    (block.id, block.len, block.checksum.0)
}

#[derive(Debug, Default)]
pub(super) struct Quarantine {
    /// The blocks by their order of arrival, each with its expiry on both clocks.
    queue: BTreeMap<u64, (StoredBlock, Instant, Timestamp)>,
    places: BTreeMap<Key, u64>,
    file_bytes: u64,
}

impl Quarantine {
    pub(super) fn of(mut blocks: Vec<StoredBlock>) -> Self {
        let mut quarantine = Self::default();
        blocks.sort_unstable_by_key(|block| key(*block));
        blocks.into_iter().for_each(|block| quarantine.add(block));
        quarantine
    }

    pub(super) fn add(&mut self, block: StoredBlock) {
        self.remove(block);
        let place = self.queue.last_key_value().map_or(0, |(last, _)| last + 1);
        let due = runtime::now() + Duration::from_millis(KEPT_MS);
        self.queue.insert(place, (block, due, runtime::wall_clock().plus_millis(KEPT_MS)));
        self.places.insert(key(block), place);
        self.file_bytes += file_len(block.len as usize);
    }

    /// True if the block was in the table.
    pub(super) fn remove(&mut self, block: StoredBlock) -> bool {
        let Some(place) = self.places.remove(&key(block)) else { return false };
        self.queue.remove(&place);
        self.file_bytes -= file_len(block.len as usize);
        true
    }

    /// Removes the oldest block.
    pub(super) fn pop(&mut self) -> Option<StoredBlock> {
        let &(block, ..) = self.queue.values().next()?;
        self.remove(block).then_some(block)
    }

    /// Removes the oldest block if its time is over.
    pub(super) fn pop_expired(&mut self, now: Instant, clock: Timestamp) -> Option<StoredBlock> {
        let &(_, due, due_by_clock) = self.queue.values().next()?;
        if now >= due && clock >= due_by_clock { self.pop() } else { None }
    }

    /// Any block with this id.
    pub(super) fn find(&self, id: BlockId) -> Option<StoredBlock> {
        let (_, place) = self.places.range((id, 0, 0)..=(id, u32::MAX, u32::MAX)).next()?;
        self.queue.get(place).map(|(block, ..)| *block)
    }

    pub(super) fn has(&self, block: StoredBlock) -> bool {
        self.places.contains_key(&key(block))
    }

    pub(super) fn count(&self) -> usize {
        self.queue.len()
    }

    pub(super) const fn file_bytes(&self) -> u64 {
        self.file_bytes
    }
}

//! A cache of the sectors and pages that were read, shared by all files of a client.
//!
//! `file/reader` uses the cache for small reads.
//! Holds: the cache keeps at most the configured number of bytes. It is never stale, because blocks never
//! change, and each read looks up anew which blocks the file has.
//! Not here: read-ahead data (`file/reader`). A sequential reader needs those bytes only once.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use crate::types::{BlockId, SECTOR_LEN};

/// A block, the length of a sector or of a page, and the index of that sector or page.
type Key = (BlockId, u32, u32);

#[derive(Clone, Debug)]
struct ByLength;

impl Weighter<Key, Bytes> for ByLength {
    fn weight(&self, _: &Key, bytes: &Bytes) -> u64 {
        bytes.len() as u64
    }
}

/// Sectors and pages of blocks.
pub(crate) struct SectorCache {
    kept: Cache<Key, Bytes, ByLength>,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl SectorCache {
    /// Keeps at most `len_max` bytes.
    pub(crate) fn new(len_max: usize) -> Self {
        // By default, `quick_cache` gives new entries only 3 % of the room; the rest is for entries that were
        // used again. With only 3 %, the files of a directory tree would be evicted before a program reads
        // them again. The cache would then keep an earlier program's data for good. So new entries get half
        // the room.
        let options = OptionsBuilder::new()
            .estimated_items_capacity((len_max / SECTOR_LEN as usize).max(16))
            .weight_capacity(len_max as u64)
            .hot_allocation(0.5)
            .build()
            .expect("both capacities are given");
        let kept = Cache::with_options(options, ByLength, Default::default(), DefaultLifecycle::default());
        Self { kept, hits: AtomicU64::new(0), misses: AtomicU64::new(0) }
    }

    /// The sector or page, if the cache has it.
    pub(crate) fn get(&self, key: Key) -> Option<Bytes> {
        let found = self.kept.get(&key);
        if found.is_some() { &self.hits } else { &self.misses }.fetch_add(1, Ordering::Relaxed);
        found
    }

    /// True if the cache has all sectors that cover `len` bytes of a block, starting at the offset `from`.
    pub(crate) fn has(&self, block: BlockId, from: u32, len: u32) -> bool {
        let mut sectors = from / SECTOR_LEN..(from + len).div_ceil(SECTOR_LEN);
        sectors.all(|index| self.kept.contains_key(&(block, SECTOR_LEN, index)))
    }

    /// Adds a sector or page. `bytes` should not be a slice of a longer buffer: the whole buffer would stay
    /// in memory.
    pub(crate) fn put(&self, key: Key, bytes: Bytes) {
        self.kept.insert(key, bytes);
    }

    /// Adds all sectors of a block, unless the block would displace much of the cache.
    pub(crate) fn put_block(&self, block: BlockId, bytes: &[u8]) {
        if bytes.len() as u64 <= self.kept.capacity() / 4 {
            for (sector, index) in bytes.chunks(SECTOR_LEN as usize).zip(0..) {
                self.put((block, SECTOR_LEN, index), Bytes::copy_from_slice(sector));
            }
        }
    }

    /// Bytes in the cache, reads that it served, and reads that it could not serve.
    pub(crate) fn usage(&self) -> (u64, u64, u64) {
        (self.kept.weight(), self.hits.load(Ordering::Relaxed), self.misses.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SessionId;

    #[test]
    fn small_files_find_room_in_a_full_cache() {
        let cache = SectorCache::new(32 << 20);
        let key = |index| (BlockId { session: SessionId(1), index }, SECTOR_LEN, 0);
        let (sector, small) = (Bytes::from(vec![0; 64 << 10]), Bytes::from(vec![0; 6 << 10]));
        (0..2_000).for_each(|index| cache.put(key(index), sector.clone()));
        (2_000..3_000).for_each(|index| cache.put(key(index), small.clone()));
        assert_eq!((2_000..3_000).filter(|index| cache.get(key(*index)).is_none()).count(), 0);
    }
}

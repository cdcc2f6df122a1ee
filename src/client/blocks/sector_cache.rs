//! The blocks, sectors and pages that were read, in memory and shared by all files of a client.
//!
//! Holds: the cache keeps at most its capacity. It is never stale, because blocks never change, and each read
//! looks up anew which blocks the file has. Bytes that are read once do not displace those in steady use.
//! Not here: fetching (`cached`).

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use crate::types::{BLOCK_LEN_MAX, BlockId, BlockRef, Checksum, PAGE_LEN, SECTOR_LEN};

/// The memory that an entry takes beside its bytes.
const OVERHEAD: u64 = 128;
/// An entry must fit into half a shard. A shard of this length has room for a whole block.
const SHARD_LEN_MIN: usize = 4 * BLOCK_LEN_MAX as usize;
/// A block whose length is a multiple of this fills the buffer in which it arrives, so it needs no copy.
const UNCOPIED_STEP: u32 = 1 << 20;

/// A block, a unit (the length of a page, a sector or a full block), and an index in that unit. The checksum
/// is part of it, because a cluster that went back to an older state uses ids again.
type Key = (BlockId, Checksum, u32, u32);

/// In place of a unit: the entry has no bytes, and only says that a scan has passed.
const PASSED: u32 = 0;
/// In place of a unit: the entry has only the last bytes of a page. A confined key reads no byte beside a
/// file, and files begin anywhere in a block. The first bytes of a page are simply a short page.
const PAGE_END: u32 = 1;

/// When fetched bytes enter the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keep {
    Always,
    /// For scans. Most are not repeated, and in a virtual machine new memory can cost as much as the read.
    IfRepeated,
    Never,
}

const fn key(block: &BlockRef, unit: u32, index: u32) -> Key {
    (block.id, block.checksum, unit, index)
}

#[derive(Clone, Debug)]
struct ByLength;

impl Weighter<Key, Bytes> for ByLength {
    fn weight(&self, _: &Key, bytes: &Bytes) -> u64 {
        bytes.len() as u64 + OVERHEAD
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
            .shards(if len_max >= 4 * SHARD_LEN_MIN { 4 } else { 1 })
            .build()
            .expect("both capacities are given");
        let kept = Cache::with_options(options, ByLength, Default::default(), DefaultLifecycle::default());
        Self { kept, hits: AtomicU64::new(0), misses: AtomicU64::new(0) }
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.kept.capacity()
    }

    pub(crate) fn set_capacity(&self, len_max: u64) {
        self.kept.set_capacity(len_max);
    }

    /// The first bytes of `range` that one entry has, or `None` for the first bytes that the cache lacks; and
    /// the offset at which they end. With `used_unit` they count as used, and as one hit for each unit.
    pub(super) fn first(
        &self,
        block: &BlockRef,
        range: Range<u32>,
        used_unit: Option<u32>,
    ) -> (Option<Bytes>, u32) {
        let Range { start, end } = range;
        for kind in [BLOCK_LEN_MAX, SECTOR_LEN, PAGE_LEN, PAGE_END] {
            let unit = kind.max(PAGE_LEN);
            let key = key(block, kind, start / unit);
            let entry = if used_unit.is_some() { self.kept.get(&key) } else { self.kept.peek(&key) };
            let Some(bytes) = entry else { continue };
            let len = (unit - start % unit).min(end - start);
            let lacking = if kind == PAGE_END { unit as usize - bytes.len() } else { 0 };
            let skip = ((start % unit) as usize).checked_sub(lacking);
            if let Some(skip) = skip.filter(|skip| bytes.len() >= skip + len as usize) {
                self.hits.fetch_add(used_unit.map_or(0, |unit| len.div_ceil(unit).into()), Ordering::Relaxed);
                return (Some(bytes.slice(skip..skip + len as usize)), start + len);
            }
        }
        if self.kept.is_empty() {
            return (None, end);
        }
        let begins =
            |at: u32, unit| at.is_multiple_of(unit) && self.kept.contains_key(&key(block, unit, at / unit));
        let mut pages = ((start + 1).next_multiple_of(PAGE_LEN)..end).step_by(PAGE_LEN as usize);
        (None, pages.find(|at| begins(*at, SECTOR_LEN) || begins(*at, PAGE_LEN)).unwrap_or(end))
    }

    /// True if the cache has `len` bytes of a block, starting at the offset `from`.
    pub(crate) fn has(&self, block: &BlockRef, mut from: u32, len: u32) -> bool {
        let end = from + len;
        while from < end {
            let (Some(_), next) = self.first(block, from..end, None) else { return false };
            from = next;
        }
        true
    }

    /// Adds bytes that had to be fetched, starting at the offset `from`.
    pub(super) fn put(&self, block: &BlockRef, from: u32, bytes: &Bytes, keep: Keep) {
        if keep == Keep::Never {
            return;
        }
        self.misses.fetch_add(bytes.len().div_ceil(SECTOR_LEN as usize) as u64, Ordering::Relaxed);
        let passed = key(block, PASSED, from / PAGE_LEN);
        let fills_buffer = bytes.len() == block.len as usize && block.len.is_multiple_of(UNCOPIED_STEP);
        if keep == Keep::IfRepeated && self.kept.remove(&passed).is_none() {
            self.kept.insert(passed, Bytes::new());
        } else if fills_buffer && self.kept.shard_capacity() >= SHARD_LEN_MIN as u64 {
            self.kept.insert(key(block, BLOCK_LEN_MAX, 0), bytes.clone());
        } else {
            self.copy(block, from, bytes);
        }
    }

    /// Adds a block that was just written.
    pub(crate) fn put_block(&self, block: &BlockRef, bytes: &[u8]) {
        self.copy(block, 0, bytes);
    }

    /// Adds copies of the whole sectors, and of the pages beside them, unless they would displace much
    /// of the cache. A slice would keep its whole buffer alive.
    fn copy(&self, block: &BlockRef, from: u32, bytes: &[u8]) {
        if bytes.len() as u64 > self.kept.capacity() / 4 {
            return;
        }
        let whole = |at: u32, unit: u32| {
            let part = bytes.get((at - from) as usize..((at + unit).min(block.len) - from) as usize)?;
            at.is_multiple_of(unit).then_some((unit, part))
        };
        let mut at = from.next_multiple_of(PAGE_LEN);
        while at < block.len
            && let Some((unit, part)) = whole(at, SECTOR_LEN).or_else(|| whole(at, PAGE_LEN))
        {
            self.kept.insert(key(block, unit, at / unit), Bytes::copy_from_slice(part));
            at += unit;
        }
        let head = bytes.get(..(from.next_multiple_of(PAGE_LEN) - from) as usize);
        for (kind, at, part) in [(PAGE_END, from, head), (PAGE_LEN, at, bytes.get((at - from) as usize..))] {
            let (key, part) = (key(block, kind, at / PAGE_LEN), part.unwrap_or_default());
            if !part.is_empty() && self.kept.peek(&key).is_none_or(|known| known.len() < part.len()) {
                self.kept.insert(key, Bytes::copy_from_slice(part));
            }
        }
    }

    /// Bytes in the cache, reads that it served, and reads that it could not serve.
    pub(crate) fn usage(&self) -> (u64, u64, u64) {
        let len = self.kept.weight().saturating_sub(self.kept.len() as u64 * OVERHEAD);
        (len, self.hits.load(Ordering::Relaxed), self.misses.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{GroupId, SessionId};

    fn block(index: u64) -> BlockRef {
        BlockRef {
            id: BlockId { session: SessionId(1), index },
            group: GroupId(1),
            len: BLOCK_LEN_MAX,
            checksum: Checksum(0),
        }
    }

    #[test]
    fn small_files_find_room_in_a_full_cache() {
        let cache = SectorCache::new(32 << 20);
        (0..2_000).for_each(|index| cache.put_block(&block(index), &vec![0; 64 << 10]));
        (2_000..3_000)
            .for_each(|index| cache.put_block(&BlockRef { len: 6 << 10, ..block(index) }, &[0; 6 << 10]));
        assert!((2_000..3_000).all(|index| cache.has(&block(index), 0, 1)));
    }

    #[test]
    fn a_scan_of_ten_times_the_cache_stays_within_it_and_spares_what_is_in_use() {
        let (cache, full) = (SectorCache::new(64 << 20), Bytes::from(vec![0; BLOCK_LEN_MAX as usize]));
        cache.set_capacity(256 << 20);
        let are_kept =
            || (0..6).all(|index| cache.first(&block(index), 5..70_000, Some(SECTOR_LEN)).0.is_some());
        (0..6).for_each(|index| cache.put(&block(index), 0, &full, Keep::Always));
        assert!(are_kept());
        (6..646).for_each(|index| cache.put(&block(index), 0, &full, Keep::Always));
        assert!(are_kept() && (200 << 20..=256 << 20).contains(&cache.usage().0));
        cache.set_capacity(16 << 20);
        assert!(cache.usage().0 <= 16 << 20);
    }
}

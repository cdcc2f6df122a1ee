//! The blocks, sectors and pages that were read, in memory and shared by all files of a client.
//!
//! Holds: the cache keeps at most its capacity. It is never stale, because blocks never change, and each read
//! looks up anew which blocks the file has. Bytes that are read once do not displace those in steady use.
//! Not here: fetching (`cached`).

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use crate::types::{BLOCK_LEN_MAX, BlockId, BlockRef, Checksum, PAGE_LEN, SECTOR_LEN};

/// The memory that an entry takes beside its bytes.
const OVERHEAD: u64 = 128;
/// An entry must fit into half a shard. A shard of this length has room for a whole block.
const SHARD_LEN_MIN: usize = 4 * BLOCK_LEN_MAX as usize;
/// The tail of a block stays in the buffer in which it has arrived, if it is at least this long.
const UNCOPIED_MIN: usize = 768 << 10;
/// The length of such a buffer is a multiple of this.
const BUFFER_STEP: usize = 256 << 10;

/// A block, a unit (the length of a page, a sector or a full block), and an index in that unit. The checksum
/// is part of it, because a cluster that went back to an older state uses ids again. The entry of a full
/// block may lack the first bytes.
type Key = (BlockId, Checksum, u32, u32);

/// In place of a unit: the entry has no bytes, and only says that a scan has passed.
const PASSED: u32 = 0;
/// In place of a unit: the entry has parts of a page, each after its offset in the block and its length. A
/// confined key reads no byte beside a file, and a page may have many files.
const PAGE_PARTS: u32 = 1;
/// Parts may overlap, so the oldest ones go when their entry grows longer than this.
const PAGE_PARTS_LEN_MAX: usize = 2 * PAGE_LEN as usize;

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

/// The offsets and bytes in an entry of [`PAGE_PARTS`].
fn parts(mut entry: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        let (from, rest) = entry.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (part, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        entry = rest;
        Some((u32::from_le_bytes(*from), part))
    })
}

#[derive(Clone, Debug)]
struct ByLength;

impl Weighter<Key, Bytes> for ByLength {
    fn weight(&self, _: &Key, bytes: &Bytes) -> u64 {
        let step = if bytes.len() >= UNCOPIED_MIN { BUFFER_STEP } else { 1 };
        bytes.len().next_multiple_of(step) as u64 + OVERHEAD
    }
}

/// Sectors and pages of blocks.
pub(crate) struct SectorCache {
    kept: Cache<Key, Bytes, ByLength>,
    /// Held while an entry of parts is replaced: the files of a page are fetched at the same time.
    adding: Mutex<()>,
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
        Self { kept, adding: Mutex::default(), hits: AtomicU64::new(0), misses: AtomicU64::new(0) }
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
        let Range { start, mut end } = range;
        for kind in [BLOCK_LEN_MAX, SECTOR_LEN, PAGE_LEN, PAGE_PARTS] {
            let unit = kind.max(PAGE_LEN);
            let key = key(block, kind, start / unit);
            let entry = if used_unit.is_some() { self.kept.get(&key) } else { self.kept.peek(&key) };
            let Some(bytes) = entry else { continue };
            let len = (unit - start % unit).min(end - start);
            let cut = |(from, part): (u32, &[u8])| {
                let skip = start.checked_sub(from)? as usize;
                part.get(skip..skip + len as usize).map(|wanted| bytes.slice_ref(wanted))
            };
            let found = if kind == PAGE_PARTS {
                parts(&bytes).find_map(cut)
            } else if kind == BLOCK_LEN_MAX {
                let Ok(tail_len) = u32::try_from(bytes.len()) else { continue };
                let from = block.len.saturating_sub(tail_len);
                if start < from {
                    end = end.min(from);
                }
                cut((from, &bytes))
            } else {
                cut((start - start % unit, &bytes))
            };
            if found.is_some() {
                self.hits.fetch_add(used_unit.map_or(0, |unit| len.div_ceil(unit).into()), Ordering::Relaxed);
                return (found, start + len);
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
        let is_long_tail = bytes.len() >= UNCOPIED_MIN && from as usize + bytes.len() == block.len as usize;
        if keep == Keep::IfRepeated && self.kept.remove(&passed).is_none() {
            self.kept.insert(passed, Bytes::new());
        } else if is_long_tail && self.kept.shard_capacity() >= SHARD_LEN_MIN as u64 {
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
        let head_len = (from.next_multiple_of(PAGE_LEN) - from) as usize;
        self.add_part(block, from, bytes.get(..head_len).unwrap_or(bytes));
        // The first bytes of a page are simply a short page.
        let key = key(block, PAGE_LEN, at / PAGE_LEN);
        let tail = bytes.get((at - from) as usize..).unwrap_or_default();
        if tail.len() > self.kept.peek(&key).map_or(0, |known| known.len()) {
            self.kept.insert(key, Bytes::copy_from_slice(tail));
        }
    }

    /// Adds bytes that lie within one page.
    fn add_part(&self, block: &BlockRef, from: u32, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let _turn = self.adding.lock();
        let key = key(block, PAGE_PARTS, from / PAGE_LEN);
        let known = self.kept.peek(&key).unwrap_or_default();
        let mut all = Vec::new();
        let adds = |(at, part): &(u32, &[u8])| *at < from || (at - from) as usize + part.len() > bytes.len();
        for (at, part) in std::iter::once((from, bytes)).chain(parts(&known).filter(adds)) {
            if let Ok(len) = u16::try_from(part.len())
                && all.len() + part.len() <= PAGE_PARTS_LEN_MAX
            {
                all.extend([&at.to_le_bytes()[..], &len.to_le_bytes(), part].concat());
            }
        }
        self.kept.insert(key, all.into_boxed_slice().into());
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
    fn packed_files_that_come_one_by_one_are_all_kept_and_the_bytes_between_them_are_not() {
        let cache = SectorCache::new(32 << 20);
        let pack = Bytes::from_iter((0..=250).cycle().take(20_000));
        let files = || (0..60_u32).map(|index| index * 37 % 60 * 301);
        let bytes = |from: u32, to: u32| pack.slice(from as usize..to as usize);
        files().for_each(|from| cache.put(&block(1), from, &bytes(from, from + 300), Keep::Always));
        for from in files() {
            assert!(cache.has(&block(1), from, 300) && !cache.has(&block(1), from + 300, 1), "{from}");
            let (found, end) = cache.first(&block(1), from + 7..from + 290, None);
            assert_eq!(found, Some(bytes(from + 7, end)));
        }
    }

    #[test]
    fn the_long_tail_of_a_block_is_kept_without_a_copy() {
        let cache = SectorCache::new(32 << 20);
        let short = BlockRef { len: 1 << 20, ..block(1) };
        let tail = Bytes::from(vec![1; (1 << 20) - 8192]);
        cache.put(&short, 8192, &tail, Keep::Always);
        assert_eq!(cache.first(&short, 0..20_000, None), (None, 8192));
        let (found, end) = cache.first(&short, 8200..short.len, None);
        assert_eq!((found.unwrap().as_ptr(), end), (tail[8..].as_ptr(), short.len));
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
        let cache = SectorCache::new(64 << 20);
        let full = Bytes::from(vec![0; BLOCK_LEN_MAX as usize]);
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

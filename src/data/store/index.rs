//! The index: a table in memory of all stored blocks, ordered by id, with the directories that hold each.
//!
//! `BlockStore` fills the index when the store opens, and updates it after each change on disk. The index is
//! a tree of sorted pages with 24 bytes for each copy. Holds: a block in the index is durable in each
//! directory that its entry names. All copies of a block are in one page, and no page is empty.
//! Not here: the disk, and the index file of a directory (`listings`).

use std::collections::BTreeMap;
use std::ops::Range;

use super::StoredBlock;
use crate::types::{BLOCK_LEN_MAX, BlockId, Checksum};

/// The most memory that one copy of a block takes, in bytes. The index keeps about 27 of them. The rest is
/// needed only while the list of a directory is read.
pub const INDEX_BYTES_PER_BLOCK: usize = 64;

/// A set of directories, by position: bit `i` is directory `i`.
pub(super) type DirectorySet = u128;

/// The number of positions for directories: the width of a [`DirectorySet`].
pub(super) const POSITION_COUNT: usize = DirectorySet::BITS as usize;

/// A longer page is split. An insertion moves half a page on average: about 2 KiB.
const PAGE_LEN_MAX: usize = 2 * POSITION_COUNT;
/// A page grows by this many copies at a time. Doubling would waste a third of the memory.
const PAGE_GROWTH: usize = 16;
/// The bits of [`Row::packed`]: the length, then the directory, then the mark of a bad copy.
const LEN_BITS: u32 = 24;
const BAD: u32 = 1 << 31;
const _: () = assert!(BLOCK_LEN_MAX < 1 << LEN_BITS && POSITION_COUNT << LEN_BITS <= BAD as usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexedBlock {
    pub len: u32,
    pub checksum: Checksum,
    /// Directories that hold a copy.
    pub copies: DirectorySet,
    /// The directories in `copies` that have failed, or whose copy is damaged.
    pub bad: DirectorySet,
}

impl IndexedBlock {
    pub(super) fn block(&self, id: BlockId) -> StoredBlock {
        StoredBlock { id, len: self.len, checksum: self.checksum }
    }

    /// True if the block has a good copy, but fewer than `copy_count`.
    pub(super) fn lacks_copy(&self, copy_count: u8) -> bool {
        (1..u32::from(copy_count)).contains(&(self.copies & !self.bad).count_ones())
    }

    /// The entry that the rows of one block stand for.
    fn of(rows: &[Row]) -> Option<Self> {
        let StoredBlock { len, checksum, .. } = rows.first()?.block();
        let mut entry = Self { len, checksum, copies: 0, bad: 0 };
        for row in rows {
            entry.copies |= 1 << row.directory();
            entry.bad |= DirectorySet::from(row.is_bad()) << row.directory();
        }
        Some(entry)
    }
}

fn positions(mut set: DirectorySet) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let lowest = set.trailing_zeros();
        set &= set.checked_sub(1)?;
        Some(lowest)
    })
}

/// One copy of a block.
#[derive(Clone, Copy, Debug)]
struct Row {
    id: BlockId,
    checksum: Checksum,
    packed: u32,
}

impl Row {
    const fn block(&self) -> StoredBlock {
        StoredBlock { id: self.id, len: self.packed % (1 << LEN_BITS), checksum: self.checksum }
    }

    const fn directory(&self) -> usize {
        ((self.packed & !BAD) >> LEN_BITS) as usize
    }

    const fn is_bad(&self) -> bool {
        self.packed & BAD != 0
    }
}

#[derive(Debug, Default)]
struct Page {
    rows: Vec<Row>,
    /// The directories that have or had a copy in this page, and whether a copy is or was bad. A search
    /// skips the other pages.
    holders: DirectorySet,
    had_bad: bool,
    /// The number of blocks in this page that lack a local copy.
    lacking_copies_count: usize,
}

impl Page {
    /// Where the rows of `id` are, or would be.
    fn place(&self, id: BlockId) -> Range<usize> {
        let start = self.rows.partition_point(|row| row.id < id);
        start..start + self.rows[start..].iter().take_while(|row| row.id == id).count()
    }

    /// The rows of each block.
    fn blocks(&self) -> impl DoubleEndedIterator<Item = &[Row]> {
        self.rows.chunk_by(|a, b| a.id == b.id)
    }

    fn corrupt(&self) -> impl Iterator<Item = BlockId> {
        self.blocks().filter(|rows| rows.iter().all(Row::is_bad)).map(|rows| rows[0].id)
    }

    fn lacking_copies(&self, copy_count: u8) -> impl Iterator<Item = (BlockId, IndexedBlock)> {
        let entries = self.blocks().filter_map(|rows| Some((rows[0].id, IndexedBlock::of(rows)?)));
        entries.filter(move |(_, entry)| entry.lacks_copy(copy_count))
    }

    fn recount(&mut self, copy_count: u8) {
        if copy_count > 1 {
            let count = self.lacking_copies(copy_count).count();
            self.lacking_copies_count = count;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    /// A page has the ids from its key up to the next key.
    pages: BTreeMap<BlockId, Page>,
    block_count: usize,
    block_bytes: u64,
    /// The number of blocks without a good copy.
    corrupt_count: usize,
    /// The number of copies that each block should have.
    copy_count: u8,
    /// The number of blocks that lack a local copy.
    lacking_copies_count: usize,
    /// Number of copies in each directory, and their bytes.
    usage: Vec<(u64, u64)>,
}

impl Index {
    pub(super) fn new(copy_count: u8) -> Self {
        Self { copy_count, ..Self::default() }
    }

    pub(super) const fn len(&self) -> usize {
        self.block_count
    }

    pub(super) fn get(&self, id: BlockId) -> Option<IndexedBlock> {
        let (_, page) = self.pages.range(..=id).next_back()?;
        IndexedBlock::of(&page.rows[page.place(id)])
    }

    /// Replaces what was known about `id`.
    pub(super) fn set(&mut self, id: BlockId, entry: IndexedBlock) {
        debug_assert!(entry.copies != 0 && entry.bad & !entry.copies == 0, "block {id}: {entry:?}");
        let page = match self.pages.range_mut(..=id).next_back() {
            Some((_, page)) => page,
            None => {
                let first = self.pages.pop_first().map(|(_, page)| page).unwrap_or_default();
                self.pages.entry(id).or_insert(first)
            }
        };
        let place = page.place(id);
        let old = IndexedBlock::of(&page.rows[place.clone()]);
        page.rows.drain(place.clone());
        for directory in positions(entry.copies) {
            if page.rows.len() == page.rows.capacity() {
                page.rows.reserve_exact(PAGE_GROWTH);
            }
            let bad = if entry.bad & 1 << directory == 0 { 0 } else { BAD };
            let packed = entry.len | directory << LEN_BITS | bad;
            page.rows.insert(place.start, Row { id, checksum: entry.checksum, packed });
        }
        page.holders |= entry.copies;
        page.had_bad |= entry.bad != 0;
        page.lacking_copies_count += usize::from(entry.lacks_copy(self.copy_count));
        page.lacking_copies_count -= usize::from(old.is_some_and(|old| old.lacks_copy(self.copy_count)));
        if page.rows.len() > PAGE_LEN_MAX {
            let middle = page.rows[page.rows.len() / 2].id;
            let mut upper = Page { rows: page.rows.split_off(page.place(middle).start), ..*page };
            // Copy the rows, because an allocator may shrink a piece of memory without freeing any of it.
            page.rows = page.rows.clone();
            upper.recount(self.copy_count);
            page.lacking_copies_count -= upper.lacking_copies_count;
            self.pages.insert(middle, upper);
        }
        if let Some(old) = old {
            self.account(old, -1);
        }
        self.account(entry, 1);
    }

    pub(super) fn remove(&mut self, id: BlockId) -> Option<IndexedBlock> {
        let (&key, page) = self.pages.range_mut(..=id).next_back()?;
        let entry = IndexedBlock::of(page.rows.drain(page.place(id)).as_slice())?;
        page.lacking_copies_count -= usize::from(entry.lacks_copy(self.copy_count));
        if page.rows.is_empty() {
            self.pages.remove(&key);
        } else if page.rows.capacity() > page.rows.len() + PAGE_GROWTH {
            page.rows = page.rows.clone();
        }
        self.account(entry, -1);
        Some(entry)
    }

    /// Forgets the copy of a block in one directory, and the block too if that was its last copy.
    pub(super) fn remove_copy(&mut self, id: BlockId, directory_index: usize) {
        let others: DirectorySet = !(1 << directory_index);
        if let Some(entry) = self.remove(id).filter(|entry| entry.copies & others != 0) {
            self.set(id, IndexedBlock { copies: entry.copies & others, bad: entry.bad & others, ..entry });
        }
    }

    /// The pages that may have ids after `after`.
    fn pages_after(&self, after: Option<BlockId>) -> impl Iterator<Item = &Page> {
        let first = after.and_then(|id| self.pages.range(..=id).next_back());
        first.map_or_else(|| self.pages.range(..), |(key, _)| self.pages.range(key..)).map(|(_, page)| page)
    }

    /// Up to `limit` blocks after `after`, in the order of their ids.
    pub(super) fn list(&self, after: Option<BlockId>, limit: usize) -> Vec<StoredBlock> {
        let blocks = self.pages_after(after).flat_map(Page::blocks).map(|rows| rows[0].block());
        blocks.skip_while(|block| Some(block.id) <= after).take(limit).collect()
    }

    /// As [`Index::list`], for the blocks with a copy in one directory.
    pub(super) fn list_in(&self, directory: usize, after: Option<BlockId>, limit: usize) -> Vec<StoredBlock> {
        if self.usage(directory).0 == 0 {
            return Vec::new();
        }
        let pages = self.pages_after(after).filter(|page| page.holders & 1 << directory != 0);
        let rows = pages.flat_map(|page| &page.rows).filter(|row| row.directory() == directory);
        rows.skip_while(|row| Some(row.id) <= after).take(limit).map(Row::block).collect()
    }

    /// The `limit` highest ids.
    pub(super) fn last_ids(&self, limit: usize) -> Vec<BlockId> {
        self.pages.values().flat_map(Page::blocks).rev().take(limit).map(|rows| rows[0].id).collect()
    }

    /// Up to `limit` blocks without a good copy.
    pub(super) fn corrupt(&self, limit: usize) -> Vec<BlockId> {
        let pages = self.pages.values().filter(|page| page.had_bad);
        pages.flat_map(Page::corrupt).take(limit.min(self.corrupt_count)).collect()
    }

    /// Up to `limit` blocks after `after` that lack a local copy.
    pub(super) fn lacking_copies(
        &self,
        after: Option<BlockId>,
        limit: usize,
    ) -> Vec<(BlockId, IndexedBlock)> {
        let pages = self.pages_after(after).filter(|page| page.lacking_copies_count > 0);
        let blocks = pages.flat_map(|page| page.lacking_copies(self.copy_count));
        blocks.skip_while(|(id, _)| Some(*id) <= after).take(limit.min(self.lacking_copies_count)).collect()
    }

    pub(super) const fn lacking_copies_count(&self) -> usize {
        self.lacking_copies_count
    }

    /// True if the block has no good copy.
    pub(super) fn is_corrupt(&self, id: BlockId) -> bool {
        self.corrupt_count > 0 && self.get(id).is_some_and(|entry| entry.bad == entry.copies)
    }

    /// Marks all copies in a directory as bad, and returns how many there are. The copies lose the mark when
    /// the directory is taken back into use.
    pub(super) fn distrust(&mut self, directory_index: usize) -> u64 {
        for page in self.pages.values_mut().filter(|page| page.holders & 1 << directory_index != 0) {
            if std::mem::replace(&mut page.had_bad, true) {
                self.corrupt_count -= page.corrupt().count();
            }
            for row in page.rows.iter_mut().filter(|row| row.directory() == directory_index) {
                row.packed |= BAD;
            }
            self.corrupt_count += page.corrupt().count();
            self.lacking_copies_count -= page.lacking_copies_count;
            page.recount(self.copy_count);
            self.lacking_copies_count += page.lacking_copies_count;
        }
        self.usage(directory_index).0
    }

    /// The total length of all blocks. A block with several copies counts once.
    pub(super) const fn block_bytes(&self) -> u64 {
        self.block_bytes
    }

    /// Number of copies in a directory, and their bytes.
    pub(super) fn usage(&self, directory_index: usize) -> (u64, u64) {
        self.usage.get(directory_index).copied().unwrap_or_default()
    }

    /// Adds `entry` to the sums if `sign` is 1, and takes it off if `sign` is -1.
    fn account(&mut self, entry: IndexedBlock, sign: i8) {
        let len = i64::from(sign) * i64::from(entry.len);
        self.block_count = self.block_count.wrapping_add_signed(sign.into());
        self.block_bytes = self.block_bytes.wrapping_add_signed(len);
        if entry.bad == entry.copies {
            self.corrupt_count = self.corrupt_count.wrapping_add_signed(sign.into());
        }
        if entry.lacks_copy(self.copy_count) {
            self.lacking_copies_count = self.lacking_copies_count.wrapping_add_signed(sign.into());
        }
        self.usage.resize(POSITION_COUNT, (0, 0));
        for directory in positions(entry.copies) {
            let (count, bytes) = &mut self.usage[directory as usize];
            *count = count.wrapping_add_signed(sign.into());
            *bytes = bytes.wrapping_add_signed(len);
        }
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::types::SessionId;

    fn id(index: u64) -> BlockId {
        BlockId { session: SessionId(1), index }
    }

    fn entry(copies: DirectorySet, bad: DirectorySet) -> IndexedBlock {
        IndexedBlock { len: BLOCK_LEN_MAX, checksum: Checksum(7), copies, bad: bad & copies }
    }

    #[test]
    fn the_index_agrees_with_a_plain_map() {
        let mut index = Index::new(2);
        let mut map = BTreeMap::<BlockId, IndexedBlock>::new();
        let sets = [1, 1, 2, 1 << 127, 1 << 127 | 1, 6, 1 << 64, !0];
        for step in 0..12_000_u64 {
            let draw = xxh3_64(&step.to_le_bytes());
            let id = id(draw % 1500);
            let [.., copies, bad, kind] = draw.to_le_bytes().map(usize::from);
            assert_eq!(index.get(id), map.get(&id).copied());
            if kind < if step < 6000 { 50 } else { 240 } {
                assert_eq!(index.remove(id), map.remove(&id));
            } else {
                map.insert(id, entry(sets[copies % 8], sets[bad % 8]));
                index.set(id, map[&id]);
            }
            if step % 500 != 0 {
                continue;
            }
            map.values_mut().for_each(|entry| entry.bad |= entry.copies & 2);
            assert_eq!(index.distrust(1), map.values().filter(|e| e.copies & 2 != 0).count() as u64);
            let later = |set: DirectorySet| {
                let later = map.iter().filter(|(other, e)| **other > id && e.copies & set != 0);
                Vec::from_iter(later.take(300).map(|(id, e)| e.block(*id)))
            };
            assert_eq!(index.list(Some(id), 300), later(!0));
            assert_eq!(index.list_in(127, Some(id), 300), later(1 << 127));
            let corrupt = Vec::from_iter(map.iter().filter(|(_, e)| e.bad == e.copies).map(|(id, _)| *id));
            assert_eq!((index.corrupt_count, index.corrupt(usize::MAX)), (corrupt.len(), corrupt));
            let single = map.iter().filter(|(_, e)| (e.copies & !e.bad).is_power_of_two());
            assert_eq!(index.lacking_copies_count(), single.clone().count());
            let single = single.map(|(id, e)| (*id, *e)).filter(|(other, _)| *other > id);
            assert_eq!(index.lacking_copies(Some(id), 300), Vec::from_iter(single.take(300)));
            assert_eq!(index.last_ids(9), Vec::from_iter(map.keys().rev().take(9).copied()));
            assert_eq!((index.len(), index.block_bytes() >> 22), (map.len(), map.len() as u64));
        }
    }

    #[test]
    fn a_block_takes_less_than_28_bytes_in_any_order() {
        let orders: [fn(u64) -> u64; 3] = [|n| n, |n| !n, |n| xxh3_64(&n.to_le_bytes())];
        for order in orders {
            let mut index = Index::default();
            (0..20_000).for_each(|n| index.set(id(order(n)), entry(1, 0)));
            // The nodes of the tree are at least half full.
            let len =
                |page: &Page| page.rows.capacity() * size_of::<Row>() + 2 * size_of::<(BlockId, Page)>();
            assert!(index.pages.values().map(len).sum::<usize>() < 28 * index.len());
        }
    }
}

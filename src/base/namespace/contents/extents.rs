//! The extent map of a file, with reference counting of blocks.
//!
//! Blocks are immutable, so a write trims or splits the extents that it overlaps, and inserts new ones.
//! Splits, clones and snapshots make several extents share a block, which is why its references are counted.
//!
//! ```text
//! before      [----- A -----][--- B ---]      [- C -]
//! insert N            [------ N ------]
//! after       [--- A --][------ N ------][B]  [- C -]      A trimmed, B trimmed; N inside A would split A
//! ```
//!
//! Called by `edits`, `ops/clone`, `ops/orphans`, `ops/rewrite`. Holds: extents of a file overlap only during
//! a long edit; a block's record counts the extents that refer to the block; a block that loses its last
//! reference moves from its record to the reclaim queue. Not here: the size of the file, permissions, times.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::staged;
use crate::namespace::store::records::{Block, Reclaim, Record, Session, StoredExtent, read};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::store::{keys, level_record};
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{View, ViewError};
use crate::types::{
    BLOCK_LEN_MAX, BlockId, BlockRef, Extent, ExtentSource, FsError, GroupId, INLINE_LEN_MAX, InodeId, Level,
    SessionId,
};

/// Largest size of a file in bytes: 2^63 - 1, the largest `off_t`.
pub(in crate::namespace) const SIZE_MAX: u64 = i64::MAX.unsigned_abs();

/// The extent that a record holds.
pub(in crate::namespace) fn from_record(key: &[u8], value: &[u8]) -> Result<Extent, ViewError> {
    let StoredExtent { len, source } = StoredExtent::decode(value)?;
    keys::second(key)
        .and_then(|end| end.checked_sub(len))
        .map(|offset| Extent { offset, len, source })
        .filter(is_possible)
        .ok_or_else(|| corrupt(format!("the extent under key {key:02x?} is not valid")))
}

/// The extents that overlap `start..end`, in order and at most `limit`; and whether there are more.
pub(in crate::namespace) fn touching(
    view: &dyn View,
    inode: InodeId,
    start: u64,
    end: u64,
    limit: usize,
) -> Result<(Vec<Extent>, bool), ViewError> {
    let mut found = Vec::new();
    let mut more = false;
    if start < end {
        let range = keys::extents(inode).starting(&keys::extent(inode, start + 1));
        scan(view, &range, |key, value| {
            let extent = from_record(key, value)?;
            if extent.offset >= end {
                return Ok(ControlFlow::Break(()));
            }
            if found.len() == limit {
                more = true;
                return Ok(ControlFlow::Break(()));
            }
            found.push(extent);
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok((found, more))
}

/// The part of `extent` within `start..end`, which must overlap it.
pub(in crate::namespace) fn part(extent: &Extent, start: u64, end: u64) -> Extent {
    let offset = extent.offset.max(start);
    let len = extent.end().min(end) - offset;
    let cut = offset - extent.offset;
    let source = match &extent.source {
        ExtentSource::Block { block, block_offset } => ExtentSource::Block {
            block: *block,
            block_offset: block_offset + u32::try_from(cut).expect("an extent is no longer than its block"),
        },
        ExtentSource::Inline(bytes) => {
            let from = usize::try_from(cut).expect("an inline extent is short");
            let to = from + usize::try_from(len).expect("an inline extent is short");
            ExtentSource::Inline(bytes.slice(from..to))
        }
        ExtentSource::Zero => ExtentSource::Zero,
    };
    Extent { offset, len, source }
}

/// `a` and `b` as one extent, if their sources allow it. `b` must begin where `a` ends.
fn joined(a: &Extent, b: &Extent) -> Option<Extent> {
    let source = match (&a.source, &b.source) {
        (ExtentSource::Zero, ExtentSource::Zero) => ExtentSource::Zero,
        (ExtentSource::Inline(x), ExtentSource::Inline(y)) if x.len() + y.len() <= INLINE_LEN_MAX => {
            ExtentSource::Inline([x.as_ref(), y.as_ref()].concat().into())
        }
        _ => return None,
    };
    Some(Extent { offset: a.offset, len: a.len + b.len, source })
}

/// Changes of one file's extents within one command: any number of cuts and inserts, then `write_counts`.
pub(in crate::namespace) struct Edit<'r, 'v> {
    records: &'r Overlay<'v>,
    inode: InodeId,
    used: Used,
    /// The references that each block gained and lost.
    blocks: BTreeMap<BlockId, (BlockRef, u64, u64)>,
    /// The new weight for each end at which a staged extent has come or gone.
    staged: BTreeMap<u64, u64>,
}

/// The change in the number of bytes that extents cover. During an edit, this change can exceed the largest
/// file size, hence the `i128`. The reason: to cut, split or move an extent, the edit removes it whole and
/// inserts its parts again, and the extent may itself have the largest size.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::namespace) struct Used(pub(in crate::namespace) i128);

impl Used {
    /// The number of bytes that a file uses after this change; `used` is the number before it.
    pub(in crate::namespace) fn of(self, used: u64) -> u64 {
        let after = (i128::from(used) + self.0).clamp(0, i128::from(SIZE_MAX));
        u64::try_from(after).expect("clamped to what fits")
    }

    /// The number of bytes that all files use after this change; `used` is the number before it.
    pub(in crate::namespace) fn of_all(self, used: u128) -> u128 {
        used.saturating_add_signed(self.0)
    }
}

impl<'r, 'v> Edit<'r, 'v> {
    pub(in crate::namespace) fn new(records: &'r Overlay<'v>, inode: InodeId) -> Self {
        Self { records, inode, used: Used::default(), blocks: BTreeMap::new(), staged: BTreeMap::new() }
    }

    fn refer(&mut self, extent: &Extent) {
        self.used.0 += i128::from(extent.len);
        if let ExtentSource::Block { block, .. } = extent.source {
            self.blocks.entry(block.id).or_insert((block, 0, 0)).1 += 1;
        }
    }

    fn unrefer(&mut self, extent: &Extent) {
        self.used.0 -= i128::from(extent.len);
        if let ExtentSource::Block { block, .. } = extent.source {
            self.blocks.entry(block.id).or_insert((block, 0, 0)).2 += 1;
        }
    }

    /// Makes sure that the block of an extent is reclaimed if nothing comes to refer to it.
    pub(in crate::namespace) fn mention(&mut self, extent: &Extent) {
        self.refer(extent);
        self.unrefer(extent);
    }

    /// Stores an extent in place of the one with the same end. Others in its range stay.
    pub(in crate::namespace) fn put_over(&mut self, extent: &Extent) -> Result<(), ViewError> {
        let key = keys::extent(self.inode, extent.end());
        if let Some(old) = self.records.get(&key)? {
            self.delete(&from_record(&key, &old)?)?;
        }
        self.put(extent)
    }

    /// Stores an extent in a hole.
    pub(in crate::namespace) fn put(&mut self, extent: &Extent) -> Result<(), ViewError> {
        self.refer(extent);
        if let weight @ 1.. = staged::weight(&extent.source, extent.end()) {
            self.staged.insert(extent.end(), weight);
        }
        let record = StoredExtent { len: extent.len, source: extent.source.clone() };
        self.records.put(&keys::extent(self.inode, extent.end()), &record)
    }

    pub(in crate::namespace) fn delete(&mut self, extent: &Extent) -> Result<(), ViewError> {
        self.unrefer(extent);
        if staged::weight(&extent.source, extent.end()) > 0 {
            self.staged.insert(extent.end(), 0);
        }
        self.records.delete(&keys::extent(self.inode, extent.end()))
    }

    /// Turns `start..end` into a hole.
    pub(in crate::namespace) fn cut(&mut self, start: u64, end: u64) -> Result<(), ViewError> {
        let (old, _) = touching(self.records, self.inode, start, end, usize::MAX)?;
        for extent in old {
            self.delete(&extent)?;
            if extent.offset < start {
                self.put(&part(&extent, extent.offset, start))?;
            }
            if extent.end() > end {
                self.put(&part(&extent, end, extent.end()))?;
            }
        }
        Ok(())
    }

    /// Inserts an extent, and replaces the old contents of its range.
    pub(in crate::namespace) fn insert(&mut self, mut extent: Extent) -> Result<(), ViewError> {
        self.cut(extent.offset, extent.end())?;
        // Extents in blocks are not joined with their neighbours here: each keeps its own reference to its
        // block.
        let may_join = match &extent.source {
            ExtentSource::Block { .. } => false,
            ExtentSource::Inline(bytes) => bytes.len() < INLINE_LEN_MAX,
            ExtentSource::Zero => true,
        };
        if may_join {
            // One scan finds both neighbours: the extent that ends where this one begins, and the one that
            // begins where this one ends.
            let from = extent.offset.saturating_sub(1);
            let to = extent.end().saturating_add(1);
            for near in touching(self.records, self.inode, from, to, 2)?.0 {
                let both = if near.end() == extent.offset {
                    joined(&near, &extent)
                } else if near.offset == extent.end() {
                    joined(&extent, &near)
                } else {
                    None
                };
                if let Some(both) = both {
                    self.delete(&near)?;
                    extent = both;
                }
            }
        }
        self.put(&extent)
    }

    /// Replaces all extents of the file with `new`, which are in order and do not overlap. This takes one
    /// scan. An `insert` for each would scan each time, and step over the same deleted records again.
    pub(in crate::namespace) fn replace_all(&mut self, new: Vec<Extent>) -> Result<(), ViewError> {
        self.cut(0, u64::MAX)?;
        let mut new = new.into_iter();
        let Some(mut last) = new.next() else { return Ok(()) };
        for next in new {
            if last.end() == next.offset
                && let Some(both) = joined(&last, &next)
            {
                last = both;
            } else {
                self.put(&std::mem::replace(&mut last, next))?;
            }
        }
        self.put(&last)
    }

    /// Splits the extent that crosses `at`, so that one extent ends there and another begins.
    pub(in crate::namespace) fn split(&mut self, at: u64) -> Result<(), ViewError> {
        let (over, _) = touching(self.records, self.inode, at.saturating_sub(1), at, 1)?;
        if let Some(extent) = over.into_iter().find(|e| e.offset < at && at < e.end()) {
            self.delete(&extent)?;
            self.put(&part(&extent, extent.offset, at))?;
            self.put(&part(&extent, at, extent.end()))?;
        }
        Ok(())
    }

    /// Reserves the holes within `start..end`: they become zeros.
    pub(in crate::namespace) fn fill(&mut self, start: u64, end: u64) -> Result<(), ViewError> {
        let (there, _) = touching(self.records, self.inode, start, end, usize::MAX)?;
        let mut from = start;
        let mut holes = Vec::new();
        for extent in &there {
            if extent.offset > from {
                holes.push((from, extent.offset));
            }
            from = extent.end();
        }
        if from < end {
            holes.push((from, end));
        }
        for (offset, end) in holes {
            self.insert(Extent { offset, len: end - offset, source: ExtentSource::Zero })?;
        }
        Ok(())
    }

    /// Moves the extents that lie at or after `start`, so that the byte at `start` ends up at `to`. No extent
    /// may cross `start`. If `to` is before `start`, the range between them must be a hole.
    pub(in crate::namespace) fn shift(&mut self, start: u64, to: u64) -> Result<(), ViewError> {
        let (mut moved, _) = touching(self.records, self.inode, start, u64::MAX, usize::MAX)?;
        for extent in &moved {
            self.delete(extent)?;
        }
        for extent in &mut moved {
            extent.offset = extent.offset - start + to;
            self.put(extent)?;
        }
        Ok(())
    }

    /// Removes up to `limit` extents from the front and returns how many it removed.
    pub(in crate::namespace) fn remove_some(&mut self, limit: usize) -> Result<usize, ViewError> {
        let (some, _) = touching(self.records, self.inode, 0, u64::MAX, limit)?;
        for extent in &some {
            self.delete(extent)?;
        }
        Ok(some.len())
    }

    /// Writes the reference counts, and puts blocks without references into the reclaim queue. Returns by how
    /// much the covered bytes changed.
    pub(in crate::namespace) fn write_counts(self) -> Result<Used, ViewError> {
        if !self.records.is_authoritative {
            return Ok(self.used);
        }
        staged::follow(self.records, self.inode, &self.staged)?;
        for (id, (block, gained, lost)) in self.blocks {
            let key = keys::block(id);
            let old = read::<Block>(self.records, &key)?;
            let refs = old
                .map_or(0, |b| b.refs)
                .saturating_add(gained)
                .checked_sub(lost)
                .ok_or_else(|| corrupt(format!("block {id} loses references that it does not have")))?;
            if refs > 0 {
                let new = Block { refs, len: block.len, checksum: block.checksum, group: block.group };
                if old != Some(new) {
                    self.records.put(&key, &new)?;
                }
            } else {
                // A new block has no record yet. It ends up here if a later extent of the same publish has
                // overwritten all its bytes. Its replicas exist all the same, so it is queued for reclaim
                // like any other block.
                if old.is_some() {
                    self.records.delete(&key)?;
                }
                self.records.put(&keys::reclaim(id), &Reclaim { group: block.group })?;
            }
        }
        Ok(self.used)
    }
}

/// Adds `gained` to the reference count of a block, and subtracts `lost`. This is for references that are not
/// extents, such as the one that retains a block for a dump.
pub(in crate::namespace) fn count_references(
    records: &Overlay<'_>,
    block: BlockRef,
    gained: u64,
    lost: u64,
) -> Result<(), ViewError> {
    let blocks = [(block.id, (block, gained, lost))].into();
    Edit { blocks, ..Edit::new(records, InodeId(0)) }.write_counts().map(drop)
}

/// True if the extent is not empty and its source has all of its bytes.
fn is_possible(extent: &Extent) -> bool {
    let fits = match &extent.source {
        ExtentSource::Block { block, block_offset } => {
            (1..=BLOCK_LEN_MAX).contains(&block.len)
                && extent.len <= u64::from(block.len)
                && u64::from(*block_offset) + extent.len <= u64::from(block.len)
        }
        ExtentSource::Inline(bytes) => bytes.len() <= INLINE_LEN_MAX && bytes.len() as u64 == extent.len,
        ExtentSource::Zero => true,
    };
    fits && extent.len > 0
}

/// Checks an extent from a client's request, and returns it with `base` added to its offset. Fails if the
/// length, the source or the end of the extent is impossible.
pub(in crate::namespace) fn checked(extent: &Extent, base: u64) -> Result<Extent, FsError> {
    let offset = base.checked_add(extent.offset).ok_or(FsError::TooBig)?;
    match offset.checked_add(extent.len) {
        Some(end) if end <= SIZE_MAX => {}
        _ => return Err(FsError::TooBig),
    }
    if !is_possible(extent) {
        return Err(FsError::BadExtent);
    }
    Ok(Extent { offset, len: extent.len, source: extent.source.clone() })
}

/// Returns EIO unless the session may publish this block. It may if extents already refer to the block, or if
/// the block is a new one of this session. Data servers may delete any other block at any moment.
/// `block.group` is the tag that will be stored (`routes`); `group` is the group that the client has named.
pub(in crate::namespace) fn admit(
    records: &Overlay<'_>,
    session: SessionId,
    block: &BlockRef,
    group: GroupId,
) -> Step<()> {
    let good = if let Some(known) = read::<Block>(records, &keys::block(block.id))? {
        known.agrees(block)
    } else {
        block.id.session == session
            && is_usable(records, block.id)?
            && records.get(&keys::group(group))?.is_some()
            && records.get(&keys::reclaim(block.id))?.is_none()
            && !was_reclaimed(records, block.id)?
    };
    if good || !records.is_authoritative { Ok(()) } else { Err(FsError::BadExtent.into()) }
}

/// False for an id whose deletion would delete the shards of another block, which may be locked.
pub(in crate::namespace) fn is_usable(view: &dyn View, id: BlockId) -> Result<bool, ViewError> {
    Ok(!id.is_ambiguous() || level_record::level(view)?.0 < Level::VERSIONS)
}

/// True if a block was reclaimed. This is recorded only while the session that wrote the block is open.
pub(in crate::namespace) fn was_reclaimed(view: &dyn View, id: BlockId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::reclaimed(id))?.is_some_and(|bits| bit_is_set(&bits, id)))
}

/// True if the bit of `id` is set in `bits`, the bitmap record of this block.
pub(in crate::namespace) fn bit_is_set(bits: &[u8], id: BlockId) -> bool {
    let (byte, bit) = bit_of(id);
    bits.get(byte).is_some_and(|b| b & bit != 0)
}

/// Takes a block out of the reclaim queue. If the session that wrote the block is still open, the block is
/// marked in a bitmap, so that the session cannot publish it again.
pub(in crate::namespace) fn reclaimed(records: &Overlay<'_>, id: BlockId) -> Result<(), ViewError> {
    let key = keys::reclaim(id);
    if records.get(&key)?.is_none() {
        return Ok(());
    }
    records.delete(&key)?;
    if read::<Session>(records, &keys::session(id.session))?.is_some() {
        let key = keys::reclaimed(id);
        let mut bits = records.get(&key)?.map_or_else(empty_bitmap, |b| b.to_vec());
        let (byte, bit) = bit_of(id);
        if let Some(b) = bits.get_mut(byte) {
            *b |= bit;
        }
        records.put_bytes(&key, bits.into())?;
    }
    Ok(())
}

/// Bytes of a bitmap record: the version byte and the bits.
const BITMAP_LEN: usize = 1 + (keys::BITMAP_BITS / 8) as usize;

fn empty_bitmap() -> Vec<u8> {
    let mut bits = vec![0; BITMAP_LEN];
    bits[0] = 1;
    bits
}

/// Where the bit of `id` is: the index of its byte in the record (byte 0 is the version), and its mask in
/// that byte.
fn bit_of(id: BlockId) -> (usize, u8) {
    let index = usize::try_from(id.index % keys::BITMAP_BITS).expect("below 1024");
    (1 + index / 8, 1 << (index % 8))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::namespace::Txn;
    use crate::namespace::store::memory::MemoryView;
    use crate::types::{Checksum, GroupId};

    const FILE: InodeId = InodeId(5);

    fn block(index: u64, len: u32) -> BlockRef {
        let id = BlockId { session: SessionId(1), index };
        BlockRef { id, group: GroupId(1), len, checksum: Checksum(9) }
    }

    fn from_block(offset: u64, len: u64, index: u64, block_offset: u32) -> Extent {
        Extent { offset, len, source: ExtentSource::Block { block: block(index, 100), block_offset } }
    }

    fn inline(offset: u64, text: &'static str) -> Extent {
        let source = ExtentSource::Inline(Bytes::from_static(text.as_bytes()));
        Extent { offset, len: text.len() as u64, source }
    }

    fn all(txn: &Txn<'_>) -> Vec<Extent> {
        touching(&txn.records, FILE, 0, u64::MAX, usize::MAX).unwrap().0
    }

    fn refs(txn: &Txn<'_>, index: u64) -> Option<u64> {
        read::<Block>(&txn.records, &keys::block(block(index, 1).id)).unwrap().map(|b| b.refs)
    }

    fn edit(txn: &Txn<'_>, change: impl FnOnce(&mut Edit<'_, '_>)) -> Used {
        let mut edit = Edit::new(&txn.records, FILE);
        change(&mut edit);
        edit.write_counts().unwrap()
    }

    #[test]
    fn an_insert_splits_what_it_falls_into() {
        let view = MemoryView::default();
        let txn = Txn::new(&view);
        edit(&txn, |e| e.insert(from_block(0, 100, 1, 0)).unwrap());
        let used = edit(&txn, |e| e.insert(from_block(40, 20, 2, 5)).unwrap());
        assert_eq!(used.of(100), 100);
        assert_eq!(all(&txn), [from_block(0, 40, 1, 0), from_block(40, 20, 2, 5), from_block(60, 40, 1, 60)]);
        assert_eq!((refs(&txn, 1), refs(&txn, 2)), (Some(2), Some(1)));
    }

    #[test]
    fn a_cut_at_the_edges_leaves_the_neighbours_whole() {
        let view = MemoryView::default();
        let txn = Txn::new(&view);
        edit(&txn, |e| {
            e.insert(from_block(0, 10, 1, 0)).unwrap();
            e.insert(from_block(10, 10, 2, 0)).unwrap();
            e.insert(from_block(20, 10, 3, 0)).unwrap();
        });
        edit(&txn, |e| e.cut(10, 20).unwrap());
        assert_eq!(all(&txn), [from_block(0, 10, 1, 0), from_block(20, 10, 3, 0)]);
        assert_eq!(refs(&txn, 2), None);
        assert!(txn.records.get(&keys::reclaim(block(2, 1).id)).unwrap().is_some());
    }

    #[test]
    fn inline_neighbours_become_one_and_are_cut_by_bytes() {
        let view = MemoryView::default();
        let txn = Txn::new(&view);
        edit(&txn, |e| {
            e.insert(inline(0, "abc")).unwrap();
            e.insert(inline(6, "ghi")).unwrap();
            e.insert(inline(3, "def")).unwrap();
        });
        assert_eq!(all(&txn), [inline(0, "abcdefghi")]);
        edit(&txn, |e| e.cut(2, 5).unwrap());
        assert_eq!(all(&txn), [inline(0, "ab"), inline(5, "fghi")]);
    }

    #[test]
    fn a_block_hidden_by_the_same_publish_is_reclaimed() {
        let view = MemoryView::default();
        let txn = Txn::new(&view);
        edit(&txn, |e| {
            e.insert(from_block(0, 10, 1, 0)).unwrap();
            e.insert(from_block(0, 20, 2, 0)).unwrap();
        });
        assert_eq!((refs(&txn, 1), refs(&txn, 2)), (None, Some(1)));
        assert!(txn.records.get(&keys::reclaim(block(1, 1).id)).unwrap().is_some());
    }

    #[test]
    fn impossible_extents_are_refused() {
        let bad = |e: &Extent| checked(e, 0).unwrap_err();
        assert_eq!(bad(&from_block(0, 0, 1, 0)), FsError::BadExtent);
        assert_eq!(bad(&from_block(0, 100, 1, 1)), FsError::BadExtent);
        assert_eq!(bad(&from_block(0, u64::MAX - 3, 1, 0)), FsError::TooBig);
        assert_eq!(bad(&Extent { len: 4, ..inline(0, "abc") }), FsError::BadExtent);
        assert_eq!(checked(&inline(SIZE_MAX - 2, "abc"), 0), Err(FsError::TooBig));
        assert_eq!(checked(&inline(u64::MAX, "abc"), u64::MAX), Err(FsError::TooBig));
        assert!(checked(&inline(SIZE_MAX - 3, "abc"), 0).is_ok());
        assert!(checked(&from_block(7, 100, 1, 0), 3).is_ok_and(|e| e.offset == 10));
    }
}

//! Checks extents against their files, and blocks against all that refers to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{each_inode, two};
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::contents::extents;
use crate::namespace::contents::routes::Routes;
use crate::namespace::ops::nodes;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Block, Inode, Reclaim, Record, Superblock};
use crate::namespace::{ViewError, edits, snapshots};
use crate::types::sorter::{Sorted, Sorter};
use crate::types::{
    BlockId, BlockRef, Checksum, ExtentSource, FileKind, GroupId, InodeId, SessionId, Timestamp,
};

/// Names an extent in a violation.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct ExtentLabel {
    inode: InodeId,
    offset: u64,
    len: u64,
}

impl fmt::Display for ExtentLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "extent {}+{} of inode {}", self.offset, self.len, self.inode)
    }
}

/// What a reference says about its block.
type Description = (u32, Checksum, GroupId);
/// Only the extent of a file has a place.
type Reference = (Description, Option<ExtentLabel>);

struct Contents<'c> {
    check: &'c Checker<'c>,
    references: Sorter<BlockId, Reference>,
    /// The bytes that all extents so far cover.
    total: u128,
    /// The files whose records a long edit has yet to put in order, with their surplus of bytes.
    edited: BTreeMap<InodeId, i128>,
}

/// Returns the number of blocks.
pub(super) fn verify(check: &Checker<'_>, superblock: &Superblock) -> Result<u64, ViewError> {
    let mut contents =
        Contents { check, references: check.sorter(), total: 0, edited: edits::verify(check)? };
    let mut rest = keys::all_extents();
    each_inode(check, |id, inode| {
        // The range includes the extents of missing inodes before this one.
        let range = Range { from: std::mem::take(&mut rest.from), to: keys::extents(id).to };
        let said = u128::from(inode.used);
        let used = contents.extents(&range, Some((id, inode)))?;
        let used =
            used.saturating_add_signed(contents.edited.get(&id).map_or(0, |more| more.saturating_neg()));
        hold!(check, said == used, "inode {id} counts {said} used bytes, but its extents cover {used}");
        rest.from = range.to;
        Ok(())
    })?;
    contents.extents(&rest, None)?;
    let surplus = contents.edited.values().copied().fold(0, i128::saturating_add);
    let said = superblock.used;
    let total = contents.total.saturating_add_signed(surplus.saturating_neg());
    hold!(check, said == total, "the superblock counts {said} used bytes, but extents cover {total}");
    let retained = keys::retained_before(Timestamp(i64::MAX));
    check.each(&retained, |_, block| contents.refer(BlockRef::decode(block)?, None))?;
    snapshots::old_blocks(check, |block| contents.refer(block, None))?;
    let count = blocks(check, contents.references.finish()?)?;
    check.each(&keys::all_reclaims(), |key, value| {
        let id = Reclaim::decode(value).and(block_in(key))?;
        let is_referenced = check.view.get(&keys::block(id))?.is_some();
        hold!(check, !is_referenced, "block {id} waits for reclaim and has references");
        Ok(())
    })?;
    Ok(count)
}

impl Contents<'_> {
    fn refer(&mut self, block: BlockRef, place: Option<ExtentLabel>) -> Result<(), ViewError> {
        Ok(self.references.push(block.id, ((block.len, block.checksum, block.group), place))?)
    }

    /// Checks the extents of a range in which only the inode `owner` exists. Returns the bytes of its own.
    fn extents(&mut self, range: &Range, owner: Option<(InodeId, &Inode)>) -> Result<u128, ViewError> {
        let check = self.check;
        let mut before = (InodeId(0), 0);
        let mut used = 0_u128;
        check.each(range, |key, value| {
            let id = InodeId(two(key)?.0);
            let extent = extents::from_record(key, value)?;
            let at = ExtentLabel { inode: id, offset: extent.offset, len: extent.len };
            let is_edited = self.edited.contains_key(&id);
            hold!(check, is_edited || (id, extent.offset) >= before, "{at} overlaps the extent before it");
            before = (id, extent.end());
            self.total += u128::from(extent.len);
            hold!(check, extents::checked(&extent, 0).is_ok(), "{at} is not valid");
            if let ExtentSource::Block { block, .. } = extent.source {
                self.refer(block, Some(at))?;
            }
            let Some((_, inode)) = owner.filter(|(owner, _)| *owner == id) else {
                check.report(format_args!("{at}: the inode is missing"));
                return Ok(());
            };
            used = used.saturating_add(extent.len.into());
            hold!(check, inode.kind == FileKind::File, "{at}: the inode is not a file");
            let is_within = extent.source == ExtentSource::Zero || extent.end() <= inode.size;
            hold!(check, is_edited || is_within, "{at} reaches beyond the end of the file");
            Ok(())
        })?;
        Ok(used)
    }
}

fn block_in(key: &[u8]) -> Result<BlockId, ViewError> {
    two(key).map(|(session, index)| BlockId { session: SessionId(session), index })
}

fn blocks(check: &Checker<'_>, mut references: Sorted<BlockId, Reference>) -> Result<u64, ViewError> {
    let groups = BTreeSet::from_iter(nodes::groups(check.view)?.into_iter().map(|group| group.group));
    let mut routes = Routes::new(check.view);
    let mut block_count = 0;
    check.each(&keys::all_blocks(), |key, value| {
        let id = block_in(key)?;
        let Block { refs, len, checksum, group } = Block::decode(value)?;
        block_count += 1;
        unrecorded(check, &mut references, Some(id))?;
        if let Some((seen, count)) = take(check, &mut references, id)? {
            hold!(check, count == refs, "block {id} counts {refs} references, but has {count}");
            hold!(check, seen == (len, checksum, group), "block {id} and its extents contradict each other");
        } else {
            check.report(format_args!("block {id} has a record, but no reference"));
        }
        let group = routes.group(id, group)?;
        hold!(check, groups.contains(&group), "block {id} is in group {group}, which is missing");
        Ok(())
    })?;
    unrecorded(check, &mut references, None)?;
    Ok(block_count)
}

/// Reports the references that come before those to the block `next`.
fn unrecorded(
    check: &Checker<'_>,
    references: &mut Sorted<BlockId, Reference>,
    next: Option<BlockId>,
) -> Result<(), ViewError> {
    while let Some(id) = references.peek().copied().filter(|id| next.is_none_or(|next| *id < next)) {
        take(check, references, id)?;
        check.report(format_args!("block {id} has references, but no record"));
    }
    Ok(())
}

/// Takes the references to a block. Returns what the first one says, and their number.
fn take(
    check: &Checker<'_>,
    references: &mut Sorted<BlockId, Reference>,
    id: BlockId,
) -> Result<Option<(Description, u64)>, ViewError> {
    let mut found = None;
    while let Some((_, (said, place))) = references.pop_if(|next| *next == id)? {
        let (first, count) = found.get_or_insert((said, 0));
        *count += 1;
        if let Some(at) = place {
            hold!(check, *first == said, "{at} contradicts another extent about block {id}");
        }
    }
    Ok(found)
}

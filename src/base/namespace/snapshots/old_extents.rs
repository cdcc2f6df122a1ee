//! The extents that only snapshots have, for the rewriter: it destages their inline bytes, and gives their
//! blocks a new erasure code (decision 0099).
//!
//! Holds: a swap replaces only the source of a whole old extent. Its key, length and lists stay, so every
//! snapshot reads the same bytes as before. Not here: the plans (`rewrite/snapshot_bytes`).

use std::collections::BTreeMap;

use super::past::Past;
use super::records::{OLD, Old, old_key, snapshot_key, split_old, wrong};
use crate::namespace::contents::dump_history::Backups;
use crate::namespace::contents::dump_retention::{self, Dumps};
use crate::namespace::contents::{extents, staged};
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::ops::rewrite::{admit_block, copied};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Inode, Record, StoredExtent, read};
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{Txn, View, ViewError};
use crate::types::snapshots::{OldPlace, Snapshot};
use crate::types::{BlockRef, Extent, ExtentSource, InodeId, SwapPiece, Timestamp};

/// The records of all old extents.
pub(in crate::namespace) fn all() -> Range {
    Range::prefix(&[OLD, keys::EXTENT])
}

pub(in crate::namespace) fn is_key(key: &[u8]) -> bool {
    key.starts_with(&[OLD, keys::EXTENT])
}

fn key_of(place: OldPlace) -> Vec<u8> {
    old_key(&keys::extent(place.file, place.end), place.era)
}

/// The extent in the old record of `key`; `None` for another table, or if the key was absent.
fn extent_in(key: &[u8], era: u32, old: &Old) -> Result<Option<(OldPlace, Extent)>, ViewError> {
    let (Some(value), Some(&keys::EXTENT)) = (&old.value, key.first()) else { return Ok(None) };
    let extent = extents::from_record(key, value)?;
    let file = keys::subject(key).ok_or_else(|| wrong(key))?;
    Ok(Some((OldPlace { file, era, end: extent.end() }, extent)))
}

/// Reads a record of [`all`].
pub(in crate::namespace) fn decode(
    key: &[u8],
    value: &[u8],
) -> Result<Option<(OldPlace, Extent)>, ViewError> {
    let (key, era) = split_old(key)?;
    extent_in(&key, era, &Old::decode(value)?)
}

pub(in crate::namespace) fn at(view: &dyn View, place: OldPlace) -> Result<Option<Extent>, ViewError> {
    let key = key_of(place);
    let Some(value) = view.get(&key)? else { return Ok(None) };
    Ok(decode(&key, &value)?.map(|(_, extent)| extent))
}

/// An inode as it was when `era` began.
pub(in crate::namespace) fn inode_then(
    view: &dyn View,
    id: InodeId,
    era: u32,
) -> Result<Option<Inode>, ViewError> {
    inode_of(&Past::new(view, era, None), id)
}

/// For each directory, the newest snapshot that keeps the extent.
pub(in crate::namespace) fn keepers(view: &dyn View, place: OldPlace) -> Result<Vec<Snapshot>, ViewError> {
    let lists = read::<Old>(view, &key_of(place))?.map(|old| old.lists).unwrap_or_default();
    lists.iter().filter_map(|list| read(view, &snapshot_key(list.number)).transpose()).collect()
}

/// The place and the weight of an old record, if it is a staged extent.
pub(super) fn staged_in(key: &[u8], era: u32, old: &Old) -> Result<Option<(OldPlace, u64)>, ViewError> {
    let Some((place, extent)) = extent_in(key, era, old)? else { return Ok(None) };
    let weight = staged::weight(&extent.source, place.end);
    Ok((weight > 0).then_some((place, weight)))
}

/// The weight that the index of staged extents should have for `place`.
pub(super) fn staged_weight(view: &dyn View, place: OldPlace) -> Result<u64, ViewError> {
    Ok(at(view, place)?.map_or(0, |extent| staged::weight(&extent.source, place.end)))
}

pub(super) fn list_staged(records: &Overlay<'_>, places: &[OldPlace]) -> Result<(), ViewError> {
    places.iter().try_for_each(|place| staged::follow_old(records, *place, staged_weight(records, *place)?))
}

/// Puts the block `named` into those old extents that still have the bytes that were copied.
pub(super) fn swap(txn: &Txn<'_>, now: Timestamp, named: BlockRef, pieces: &[(u32, SwapPiece)]) -> Step<()> {
    let records = &txn.records;
    let block = admit_block(txn, named)?;
    let mut unchanged = BTreeMap::new();
    for &(era, SwapPiece { inode, offset, len, was, block_offset, .. }) in pieces {
        let source = ExtentSource::Block { block, block_offset };
        let new = extents::checked(&Extent { offset, len, source }, 0)?;
        let place = OldPlace { file: inode, era, end: new.end() };
        if let Some(old) = at(records, place)?
            && old.len == len
            && copied(&old) == Some(was)
        {
            unchanged.insert(key_of(place), (place, old.source, StoredExtent { len, source: new.source }));
        }
    }
    // A block that gets no reference enters the reclaim queue.
    extents::count_references(records, block, unchanged.len() as u64, 0)?;
    let is_dumped = Dumps::read(records)?.is_recent(now, Backups::read(records)?.as_ref());
    for (key, (place, replaced, new)) in unchanged {
        let old = read::<Old>(records, &key)?.ok_or_else(|| wrong(&key))?;
        records.put(&key, &Old { value: Some(new.encode()), ..old })?;
        staged::follow_old(records, place, 0)?;
        if let ExtentSource::Block { block: replaced, .. } = replaced {
            if is_dumped {
                dump_retention::retain(records, &replaced, now)?;
            }
            extents::count_references(records, replaced, 0, 1)?;
        }
    }
    Ok(())
}

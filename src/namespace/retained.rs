//! Blocks that a rewrite has replaced, and that a dump still needs.
//!
//! A dump has the extents of its time. If a rewrite freed their blocks, a restore would lose files that
//! nobody has changed. So such a block keeps one reference here, and data servers treat it like any other.
//! Holds: the last two dumps that were begun keep their blocks, each for [`RETAINED_MS`].

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::ops::level;
use super::records::{Block, Inode, Reclaim, Record, read};
use super::txn::Overlay;
use super::view::scan;
use super::{View, ViewError, keys};
use crate::types::{BlockRef, RewriteStep, Timestamp};

/// Eight days: enough for weekly dumps.
const RETAINED_MS: u64 = 8 * 24 * 3_600_000;

/// When the last two dumps began. Two, because the last one may have failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Dumps {
    pub(super) last: Timestamp,
    pub(super) before: Timestamp,
}

impl Record for Dumps {
    const NAME: &'static str = "dumps";
}

impl Record for BlockRef {
    const NAME: &'static str = "retained block";
}

/// Dumps were not noted before the upgrade to this level, so the upgrade counts as one.
fn dumps(view: &dyn View) -> Result<Dumps, ViewError> {
    let upgraded = level::level(view)?.1.unwrap_or_default();
    Ok(read(view, keys::DUMPS)?.unwrap_or(Dumps { last: upgraded, before: upgraded }))
}

pub(super) fn note_dump(records: &Overlay<'_>, at: Timestamp) -> Result<(), ViewError> {
    records.put(keys::DUMPS, &Dumps { last: at, before: dumps(records)?.last })
}

/// True if a recent dump has the contents that `file` has at `now`.
pub(super) fn is_dumped(view: &dyn View, file: &Inode, now: Timestamp) -> Result<bool, ViewError> {
    let last = dumps(view)?.last;
    Ok(file.mtime.min(file.ctime).max(file.btime) <= last && now < last.plus_millis(RETAINED_MS))
}

/// Takes `block` back from the reclaim queue, if this command has put it there.
pub(super) fn retain(records: &Overlay<'_>, block: &BlockRef, at: Timestamp) -> Result<(), ViewError> {
    if records.get(&keys::block(block.id))?.is_some() {
        return Ok(());
    }
    let BlockRef { id, group, len, checksum } = *block;
    records.delete(&keys::reclaim(id))?;
    records.put(&keys::block(id), &Block { refs: 1, len, checksum, group })?;
    records.put(&keys::retained(at, id), block)
}

/// The first `limit` blocks that were retained before `until`, with their keys.
pub(super) fn oldest(
    view: &dyn View,
    until: Timestamp,
    limit: usize,
) -> Result<Vec<(Vec<u8>, BlockRef)>, ViewError> {
    let mut found = Vec::new();
    scan(view, &keys::retained_before(until), |key, value| {
        found.push((key.to_vec(), BlockRef::decode(value)?));
        Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

pub(super) fn release(records: &Overlay<'_>, until: Timestamp) -> Result<(), ViewError> {
    for (key, BlockRef { id, group, .. }) in oldest(records, until, RewriteStep::ITEMS_MAX)? {
        records.delete(&key)?;
        if let Some(block) = read::<Block>(records, &keys::block(id))?.filter(|block| block.refs > 1) {
            records.put(&keys::block(id), &Block { refs: block.refs - 1, ..block })?;
        } else {
            records.delete(&keys::block(id))?;
            records.put(&keys::reclaim(id), &Reclaim { group })?;
        }
    }
    Ok(())
}

/// True if blocks are retained for dumps.
///
/// # Errors
/// When the view cannot be read.
pub fn retains_blocks(view: &dyn View) -> Result<bool, ViewError> {
    Ok(!oldest(view, Timestamp(i64::MAX), 1)?.is_empty())
}

/// The step that frees retained blocks, if no dump needs some of them at `now`.
///
/// # Errors
/// When the view cannot be read.
pub fn release_due(view: &dyn View, now: Timestamp) -> Result<Option<RewriteStep>, ViewError> {
    let Dumps { last, before } = dumps(view)?;
    let until = [before, last].into_iter().find(|dump| now < dump.plus_millis(RETAINED_MS)).unwrap_or(now);
    Ok((!oldest(view, until, 1)?.is_empty()).then_some(RewriteStep::Release(until)))
}

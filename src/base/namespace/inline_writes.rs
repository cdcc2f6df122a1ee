//! Admission control for a publish that carries the bytes of a synchronous write.
//!
//! Holds: such publishes never raise the staged extents (`contents/staged`) above [`STAGED_MAX`]. A refusal
//! is EBUSY, and is remembered like any reply, so the writer may safely send the same bytes in a block.

use crate::namespace::command::Caller;
use crate::namespace::contents::staged;
use crate::namespace::ops::{nodes, publish};
use crate::namespace::servers::tiers;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ViewError, room_for_files};
use crate::types::{ExtentSource, FsError, INLINE_LEN_MAX, Job, Publish, UpdateReply};

/// The bound on the weight of all staged extents: as much as the log holds between two checkpoints.
const STAGED_MAX: u64 = 64 << 20;
/// Unit tests reach the bound with fewer writes.
const BOUND: u64 = if cfg!(test) { 2 << 20 } else { STAGED_MAX };
/// The room of the data servers costs a read for each, so it is checked only while the weight is below
/// that of a few writes, and when it passes a multiple of this step. A refused publish does not pass it, so
/// the next one is checked again.
const ROOM_CHECK_STEP: u64 = 1 << 20;
const ALWAYS_CHECKED: u64 = 64 << 10;
/// Data servers report their room late, so they must have a sixteenth of their space to spare, or this much.
const SPARE_MAX: u64 = 1 << 30;

pub(crate) fn publish(txn: &mut Txn<'_>, caller: &Caller<'_>, asked: &Publish) -> Step<UpdateReply> {
    let base = if asked.append { txn.inode(asked.inode)?.size } else { 0 };
    let mut inline_len = 0;
    let mut added = 0;
    for extent in &asked.extents {
        if let ExtentSource::Inline(bytes) = &extent.source {
            inline_len += bytes.len();
            added +=
                staged::weight(&extent.source, base.saturating_add(extent.offset).saturating_add(extent.len));
        }
    }
    if inline_len > Publish::INLINE_MAX {
        return Err(FsError::Invalid.into());
    }
    if added > 0 {
        let old = staged::total(&txn.records)?;
        let new = old.saturating_add(added);
        if new > BOUND || (inline_len > INLINE_LEN_MAX && !can_destage(txn, old, new)?) {
            return Err(FsError::Busy.into());
        }
    }
    publish::publish(txn, caller, asked)
}

/// True if the rewriter can move the staged bytes into blocks after their weight has grown to `new`.
fn can_destage(txn: &mut Txn<'_>, old: u64, new: u64) -> Result<bool, ViewError> {
    if nodes::orders(&txn.records)?.paused.contains(&Job::Rewrite) {
        return Ok(false);
    }
    if old >= ALWAYS_CHECKED && old.div_ceil(ROOM_CHECK_STEP) == new.div_ceil(ROOM_CHECK_STEP) {
        return Ok(true);
    }
    let nodes = tiers::standard_nodes(&txn.records)?;
    let sites = crate::namespace::sites::sites(&txn.records)?;
    let (total, free) = room_for_files(nodes, txn.founded()?.layout, sites.as_ref());
    Ok(free >= new.next_multiple_of(ROOM_CHECK_STEP) + (total / 16).min(SPARE_MAX))
}

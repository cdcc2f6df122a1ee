//! Counts extents and their bytes. Quotas and the reply to an update need the used bytes before the commit.

use std::ops::{ControlFlow, Range};

use xxhash_rust::xxh3::xxh3_128;

use super::change::ExtentChange;
use super::records::{Count, EditLock, at_once_max, counted_max, ending_in, lock_key};
use crate::namespace::contents::extents;
use crate::namespace::store::records::read;
use crate::namespace::store::view::scan;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{FsError, InodeId, RequestId, SessionId};

/// The bytes that extents cover in `ranges`. Each extent costs one of `budget`. If that runs out, also
/// returns the offset below which all is counted.
fn sum(
    view: &dyn View,
    file: InodeId,
    ranges: impl IntoIterator<Item = Range<u64>>,
    budget: &mut usize,
) -> Result<(u64, Option<u64>), ViewError> {
    let mut covered = 0_u64;
    let mut rest = None;
    for range in ranges.into_iter().filter(|range| !range.is_empty()) {
        scan(view, &ending_in(file, range.start, u64::MAX), |key, value| {
            let extent = extents::from_record(key, value)?;
            let start = extent.offset.max(range.start);
            if start >= range.end || *budget == 0 {
                rest = (start < range.end).then_some(start);
                return Ok(ControlFlow::Break(()));
            }
            *budget -= 1;
            covered = covered.saturating_add(extent.end().min(range.end) - start);
            Ok(ControlFlow::Continue(()))
        })?;
        if rest.is_some() {
            break;
        }
    }
    Ok((covered, rest))
}

/// True if a change of a file with `used` bytes touches too many extents for one command.
pub(super) fn is_long(
    view: &dyn View,
    (file, used): (InodeId, u64),
    change: &ExtentChange,
) -> Result<bool, ViewError> {
    let (source, carried) = change.carried(file);
    let mut budget = at_once_max();
    // An extent has at least one byte, so the first write to a file needs no scan.
    if source == file && used <= budget as u64 {
        return Ok(false);
    }
    Ok(sum(view, file, change.replaced(), &mut budget)?.1.is_some()
        || sum(view, source, [carried], &mut budget)?.1.is_some())
}

/// The bytes that extents cover in `ranges`, which are in order and apart. If they are too many, locks the
/// file and defers the update. The count then goes on when the client sends the update again.
pub(super) fn covered(
    txn: &mut Txn<'_>,
    request: (SessionId, RequestId),
    file: InodeId,
    ranges: &[Range<u64>],
) -> Step<u64> {
    let bounds = ranges.iter().flat_map(|range| [range.start, range.end]);
    let digest = xxh3_128(&Vec::from_iter(bounds.flat_map(u64::to_le_bytes)));
    let (below, counted) = match read(&txn.records, &lock_key(file))? {
        Some(EditLock::Counting(count)) if count.digest == digest => (count.below, count.covered),
        _ => (0, 0),
    };
    // For all or most of a file, it is faster to count the rest.
    if let (0, [only]) = (below, ranges)
        && let (outside, None) =
            sum(&txn.records, file, [0..only.start, only.end..u64::MAX], &mut at_once_max())?
    {
        return Ok(txn.named(file)?.used.saturating_sub(outside));
    }
    let left = ranges.iter().map(|range| range.start.max(below)..range.end);
    let (more, rest) = sum(&txn.records, file, left, &mut counted_max())?;
    let covered = counted.saturating_add(more);
    let Some(below) = rest else { return Ok(covered) };
    let count = Count { request, digest, below, covered, is_idle: false };
    txn.records.put(&lock_key(file), &EditLock::Counting(count))?;
    Err(FsError::TooManyInFlight.into())
}

//! Carries out a [`RangeClaim`]: a writer begins, changes, checks or yields its claim.

use std::ops::Range;

use super::range_claim::{changed, claim_whole, note_claim, others};
use super::{lapsed_claims, yielded_claims};
use crate::namespace::Txn;
use crate::namespace::command::Caller;
use crate::namespace::store::records::StoredRangeClaim;
use crate::namespace::txn::Step;
use crate::types::{FileKind, FsError, InodeId, RangeClaim, UpdateReply};

/// As for a publish, permissions were checked when the file was opened.
pub(crate) fn update(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    id: InodeId,
    step: &RangeClaim,
) -> Step<UpdateReply> {
    let file = txn.inode(id)?;
    let session = caller.session;
    if file.kind != FileKind::File {
        return Err(FsError::Invalid.into());
    }
    let (number, ranges) = match step {
        RangeClaim::Check { session, number } => {
            let is_kept = file.range_claims.iter().any(|held| held.claim == (*session, *number));
            return if is_kept { Ok(UpdateReply::Done) } else { Err(FsError::NotFound.into()) };
        }
        RangeClaim::CheckRanges { session, number, ranges } => {
            return lapsed_claims::check(txn, id, (*session, *number), ranges);
        }
        RangeClaim::Yield { number } => return yielded_claims::begin(txn, caller, id, *number),
        RangeClaim::Begin { number, or_whole: true, .. } if others(&file, session).next().is_none() => {
            claim_whole(txn, id, (session, *number))?;
            return Ok(UpdateReply::Claimed(file.attr(id), RangeClaim::WHOLE));
        }
        RangeClaim::Begin { number, range, .. } => (*number, vec![range.clone()]),
        RangeClaim::Change { number, ranges, ahead_to } => {
            (*number, changed(&file, (session, *number), ranges, *ahead_to)?)
        }
    };
    if ranges.iter().any(Range::is_empty) {
        return Err(FsError::Invalid.into());
    }
    let last = ranges.last().ok_or(FsError::Invalid)?.clone();
    txn.with_inode(id, |file| {
        file.claim = None;
        if let Some(held) = file.range_claims.iter_mut().find(|held| held.claim == (session, number)) {
            held.ranges = ranges;
        } else {
            let rank = file.range_claims.last().map_or(0, |newest| newest.rank.saturating_add(1));
            file.range_claims.retain(|held| held.claim.0 != session);
            file.range_claims.push(StoredRangeClaim {
                claim: (session, number),
                rank,
                ranges,
                has_lapsed: false,
            });
        }
    })?;
    note_claim(txn, session, id)?;
    Ok(UpdateReply::Claimed(file.attr(id), last))
}

//! The ends of mirrors (`types/mirrors`, decision 0117).
//!
//! Holds: unless somebody promotes a target, at most one end is writable. Both ends keep a round in common,
//! whichever message is lost or late. A target's complete round is a whole snapshot of its source.
//! Not here: what a seal refuses (`mirror_seal`).
//!
//! Reading order: `ends`, `meeting`, `steps`, `unstored`.

mod ends;
mod meeting;
mod steps;
#[cfg(test)]
mod tests;
mod unstored;

pub(super) use ends::follow_path;
pub(super) use unstored::unstored;

use super::updates;
use crate::namespace::Txn;
use crate::namespace::command::Caller;
use crate::namespace::txn::Step;
use crate::types::UpdateReply;
use crate::types::snapshots::SnapshotUpdate;

/// Applies any update of snapshots, with what it means for a mirror.
pub(crate) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &SnapshotUpdate) -> Step<UpdateReply> {
    if let SnapshotUpdate::Mirror(dir, step) = update {
        return steps::step(txn, caller, *dir, step);
    }
    let mut reply = updates::update(txn, caller, update)?;
    if let (SnapshotUpdate::FinishRebuild(_), UpdateReply::Snapshot(made)) = (update, &mut reply) {
        steps::arrived(txn, caller, made)?;
    }
    Ok(reply)
}

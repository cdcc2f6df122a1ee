//! What waits for the end of a long edit.

use std::collections::BTreeSet;

use super::records::{EditLock, final_task, lock_key};
use super::steps::{Phase, in_progress};
use crate::namespace::inodes::backrefs;
use crate::namespace::store::records::read;
use crate::namespace::txn::Step;
use crate::namespace::{Touched, Txn, View, ViewError};
use crate::types::{FsError, InodeId, RequestId, SessionId, Update};

/// A file with more names than this may be in any directory.
const NAMES_MAX: usize = 64;

pub(in crate::namespace) fn is_locked(view: &dyn View, file: InodeId) -> Result<bool, ViewError> {
    Ok(view.get(&lock_key(file))?.is_some())
}

/// Defers an update that writes, claims or copies a locked file. Names and attributes may change, and
/// writes may overtake tasks that only delete.
pub(in crate::namespace) fn admit(
    view: &dyn View,
    request: (SessionId, RequestId),
    update: &Update,
) -> Step<()> {
    let admit_to = |file, may_overtake: bool| match read(view, &lock_key(file))? {
        Some(EditLock::Counting(count)) if count.request == request => Ok(()),
        Some(EditLock::Rewriting { .. }) if may_overtake && final_task(view, file)?.is_none() => Ok(()),
        Some(_) => Err(FsError::TooManyInFlight.into()),
        None => Step::Ok(()),
    };
    if matches!(update, Update::Resend(_)) {
        Touched::by(update).inodes.into_iter().try_for_each(|file| admit_to(file, false))
    } else if update.writes() {
        update.describe().reach.read.map_or(Ok(()), |(source, _)| admit_to(source, false))?;
        update.subject().map_or(Ok(()), |file| admit_to(file, !matches!(update, Update::Clone(_))))
    } else {
        Ok(())
    }
}

/// Defers a snapshot of `dir` while a file below it has tasks: the snapshot would keep half of an edit.
pub(in crate::namespace) fn admit_snapshot(txn: &mut Txn<'_>, dir: InodeId) -> Step<()> {
    let mut next = Vec::new();
    let mut seen = BTreeSet::new();
    for (id, _) in in_progress(&txn.records)?.into_iter().filter(|(_, phase)| *phase == Phase::Rewriting) {
        let file = txn.named(id)?;
        let names = backrefs::of(&txn.records, id, &file, NAMES_MAX)?;
        next.extend(names.iter().map(|(parent, _)| *parent).chain((names.len() >= NAMES_MAX).then_some(dir)));
    }
    while let Some(at) = next.pop() {
        if at == dir {
            return Err(FsError::TooManyInFlight.into());
        }
        if seen.insert(at) {
            next.extend(txn.any_inode(at)?.map(|inode| inode.parent));
        }
    }
    Ok(())
}

//! The locks of lapsed sessions. They are kept beside the table of a file, so they keep nobody out.
//!
//! Holds: no lapsed lock conflicts with a held one. A session keeps or loses all its locks on a file
//! together.

use serde::{Deserialize, Serialize};

use super::{LOCKS_MAX, StoredLock, wanted};
use crate::namespace::store::keys::clients::{LOCKS, key};
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::{InodeId, Lock, RangeClaim, SessionId, Update};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LapsedLocks(pub(in crate::namespace) Vec<StoredLock>);

records! {
    LapsedLocks = "lapsed locks";
}

pub(in crate::namespace) fn on(view: &dyn View, file: InodeId) -> Result<Vec<StoredLock>, ViewError> {
    Ok(read::<LapsedLocks>(view, &key(LOCKS, file.0))?.unwrap_or_default().0)
}

/// Keeps the locks of one session, unless the file has too many lapsed ones.
pub(in crate::namespace) fn keep(
    records: &Overlay<'_>,
    file: InodeId,
    locks: &[StoredLock],
) -> Result<(), ViewError> {
    let all = [&on(records, file)?, locks].concat();
    if all.len() <= LOCKS_MAX { records.put(&key(LOCKS, file.0), &LapsedLocks(all)) } else { Ok(()) }
}

/// Takes all locks on a file from each session that has one which `gives_way`, and returns them.
pub(in crate::namespace) fn revoke(
    records: &Overlay<'_>,
    file: InodeId,
    gives_way: impl Fn(&StoredLock) -> bool,
) -> Result<Vec<StoredLock>, ViewError> {
    let mut kept = on(records, file)?;
    let losers = Vec::from_iter(kept.iter().filter(|lock| gives_way(lock)).map(|lock| lock.session));
    let gone = Vec::from_iter(kept.extract_if(.., |lock| losers.contains(&lock.session)));
    match (gone.is_empty(), kept.is_empty()) {
        (true, _) => {}
        (false, true) => records.delete(&key(LOCKS, file.0))?,
        (false, false) => records.put(&key(LOCKS, file.0), &LapsedLocks(kept))?,
    }
    Ok(gone)
}

/// Call this after each successful update. A write conflicts with all lapsed locks on its file: the writer
/// may know that their holder is away.
pub(in crate::namespace) fn follow_update(records: &Overlay<'_>, update: &Update) -> Result<(), ViewError> {
    let writes = update.writes() && !matches!(update, Update::ClaimRanges(_, RangeClaim::Check { .. }));
    match update.subject().filter(|_| writes) {
        Some(file) => revoke(records, file, |_| true).map(drop),
        None => Ok(()),
    }
}

/// True if a test of `lock` must take lapsed locks away before it may be answered.
///
/// # Errors
/// When the view cannot be read.
pub fn is_lapsed_lock_in_the_way(view: &dyn View, lock: &Lock) -> Result<bool, ViewError> {
    let Ok(wanted) = wanted(SessionId(0), lock) else { return Ok(false) };
    Ok(on(view, lock.inode)?.iter().any(|lapsed| lapsed.conflicts(&wanted)))
}

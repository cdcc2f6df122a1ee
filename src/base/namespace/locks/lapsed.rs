//! The locks of lapsed sessions. They are kept beside the table of a file.
//!
//! From [`Level::GRACE`] on, they keep requests out until they are revoked: only the leader knows whether
//! the client of a request was cut off too. Below that level, they give way to any request.
//!
//! Holds: no lapsed lock conflicts with a held one. A session keeps or loses all its locks on a file
//! together.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{LOCKS_MAX, LockTable, StoredLock, wanted};
use crate::namespace::store::keys::clients::{CONTESTED, LOCKS, key};
use crate::namespace::store::level_record::level;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};
use crate::types::{InodeId, Level, Lock, SessionId, Update};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LapsedLocks(pub(in crate::namespace) Vec<StoredLock>);

records! {
    LapsedLocks = "lapsed locks";
}

pub(in crate::namespace) fn on(view: &dyn View, file: InodeId) -> Result<Vec<StoredLock>, ViewError> {
    Ok(read::<LapsedLocks>(view, &key(LOCKS, file.0))?.unwrap_or_default().0)
}

/// The lapsed locks on a file that keep requests out.
pub(in crate::namespace) fn in_force(view: &dyn View, file: InodeId) -> Result<Vec<StoredLock>, ViewError> {
    let kept = on(view, file)?;
    Ok(if kept.is_empty() || level(view)?.0 >= Level::GRACE { kept } else { Vec::new() })
}

/// Lists a file for the leader while a request waits there that only lapsed locks conflict with.
pub(super) fn note_contest(
    records: &Overlay<'_>,
    file: InodeId,
    is_contested: bool,
) -> Result<(), ViewError> {
    let key = key(CONTESTED, file.0);
    match (records.get(&key)?.is_some(), is_contested) {
        (false, true) => records.put_bytes(&key, Bytes::from_static(&[1])),
        (true, false) => records.delete(&key),
        _ => Ok(()),
    }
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

/// As [`remove`], and grants the requests that have waited for these locks.
pub(in crate::namespace) fn revoke(
    records: &Overlay<'_>,
    file: InodeId,
    gives_way: impl Fn(&StoredLock) -> bool,
) -> Result<(), ViewError> {
    if remove(records, file, gives_way)?.is_empty() { Ok(()) } else { serve_waiters(records, file) }
}

/// Call this after lapsed locks on a file were given up.
pub(in crate::namespace) fn serve_waiters(records: &Overlay<'_>, file: InodeId) -> Result<(), ViewError> {
    let mut table = LockTable::load(records, file)?;
    if level(records)?.0 >= Level::GRACE {
        table.grant();
    }
    table.store(records)
}

/// Takes all locks on a file from each session that has one which `gives_way`, and returns them.
pub(in crate::namespace) fn remove(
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
    update.written_file().map_or(Ok(()), |file| revoke(records, file, |_| true))
}

/// True if a test of `lock` must take lapsed locks away before it may be answered.
///
/// # Errors
/// When the view cannot be read.
pub fn is_lapsed_lock_in_the_way(view: &dyn View, lock: &Lock) -> Result<bool, ViewError> {
    let Ok(wanted) = wanted(SessionId(0), lock) else { return Ok(false) };
    Ok(on(view, lock.inode)?.iter().any(|lapsed| lapsed.conflicts(&wanted)))
}

//! Lets a session lapse, and forgets it later.

use super::records::{INFO, LAPSED, Lapsed, all, is_evicted, key, numbers};
use crate::namespace::feed::closes;
use crate::namespace::locks::{self, LockTable, lapsed as lapsed_locks};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Session, read};
use crate::namespace::{Txn, View, ViewError, ops};
use crate::types::sessions::ClientInfo;
use crate::types::{InodeId, Level, SessionId, Timestamp};

/// A lapsed session is kept for this long: a laptop may sleep for a night, and its owner come late.
pub const KEPT_MS: u64 = 24 * 3_600_000;
/// Maximum number of lapsed sessions. One switch may cut off all clients.
const LAPSED_MAX: usize = if cfg!(test) { 4 } else { 4096 };

/// Ends a session, if it is open, and keeps what its client may come back for.
pub(super) fn lapse(
    txn: &mut Txn<'_>,
    at: Timestamp,
    id: SessionId,
    files: &[InodeId],
) -> Result<(), ViewError> {
    let Some(session) = read::<Session>(&txn.records, &keys::session(id))? else { return Ok(()) };
    let client = read(&txn.records, &key(INFO, id.0))?;
    let mut lapsed =
        Lapsed { session, client, at, locked: Vec::new(), files: files.to_vec(), is_evicted: false };
    let mut held = Vec::new();
    for file in locks::files_of(&txn.records, id, usize::MAX)? {
        let table = LockTable::load(&txn.records, file)?;
        let own = Vec::from_iter(table.holders().filter(|lock| lock.session == id).copied());
        held.extend((!own.is_empty()).then_some((file, own)));
    }
    lapsed.locked.extend(held.iter().map(|(file, _)| *file));
    let has_grace = ops::level::is_reached(txn, Level::GRACE)?;
    if has_grace {
        // Kept before the session ends, the locks go to no waiter.
        held.drain(..).try_for_each(|(file, own)| lapsed_locks::keep(&txn.records, file, &own))?;
    }
    ops::session::end_but_replies(txn, id)?;
    for (file, own) in held {
        // A request that was waiting has its lock by now.
        let table = LockTable::load(&txn.records, file)?;
        if own.iter().all(|lock| table.conflict(lock).is_none()) {
            lapsed_locks::keep(&txn.records, file, &own)?;
        }
    }
    let is_writing = has_grace && closes::are_owed(&txn.records, id)?;
    if !is_writing {
        closes::session_ended(txn, id)?;
    }
    if is_evicted(&txn.records, id)? {
        strip(txn, id, lapsed)?;
    } else if lapsed.client.is_none() && lapsed.locked.is_empty() && !is_writing {
        return txn.records.delete_range(&keys::replies(id), usize::MAX).map(drop);
    } else {
        txn.records.put(&key(LAPSED, id.0), &lapsed)?;
    }
    make_room(txn)
}

/// Stores a lapsed session as evicted: it keeps only its replies.
pub(super) fn strip(txn: &mut Txn<'_>, id: SessionId, lapsed: Lapsed) -> Result<(), ViewError> {
    revoke(txn, id, &lapsed)?;
    txn.records.put(&key(LAPSED, id.0), &Lapsed { files: Vec::new(), is_evicted: true, ..lapsed })
}

/// Releases the locks of a lapsed session, and reports its unclosed files as written.
fn revoke(txn: &mut Txn<'_>, id: SessionId, lapsed: &Lapsed) -> Result<(), ViewError> {
    for file in &lapsed.locked {
        lapsed_locks::revoke(&txn.records, *file, |lock| lock.session == id)?;
    }
    closes::session_ended(txn, id)
}

/// Forgets the lapsed session that matters least, if there are too many: one without locks, then one without
/// open files, and then the oldest.
fn make_room(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    if numbers(&txn.records, LAPSED, 0, LAPSED_MAX + 1)?.len() <= LAPSED_MAX {
        return Ok(());
    }
    let mut ranked = Vec::new();
    for (id, lapsed) in all::<Lapsed>(&txn.records, LAPSED)? {
        let has_files = !lapsed.files.is_empty() || closes::are_owed(&txn.records, SessionId(id))?;
        ranked.push(((!lapsed.locked.is_empty(), has_files, lapsed.at), SessionId(id), lapsed));
    }
    ranked.iter().min_by_key(|(rank, ..)| *rank).map_or(Ok(()), |(_, id, lapsed)| forget(txn, *id, lapsed))
}

pub(super) fn forget(txn: &mut Txn<'_>, id: SessionId, lapsed: &Lapsed) -> Result<(), ViewError> {
    revoke(txn, id, lapsed)?;
    txn.records.delete_range(&keys::replies(id), usize::MAX)?;
    txn.records.delete(&key(LAPSED, id.0))
}

pub(super) fn forget_if_over(txn: &mut Txn<'_>, now: Timestamp, id: SessionId) -> Result<(), ViewError> {
    match read::<Lapsed>(&txn.records, &key(LAPSED, id.0))? {
        Some(lapsed) if lapsed.at.plus_millis(KEPT_MS) <= now => forget(txn, id, &lapsed),
        _ => Ok(()),
    }
}

/// All lapsed sessions.
///
/// # Errors
/// When the view cannot be read.
pub fn lapsed_sessions(view: &dyn View) -> Result<Vec<SessionId>, ViewError> {
    Ok(numbers(view, LAPSED, 0, usize::MAX)?.into_iter().map(SessionId).collect())
}

/// When a session has lapsed, and the files that are kept for it.
///
/// # Errors
/// When the view cannot be read.
pub fn kept_files(view: &dyn View, id: SessionId) -> Result<Option<(Timestamp, Vec<InodeId>)>, ViewError> {
    Ok(read::<Lapsed>(view, &key(LAPSED, id.0))?.map(|lapsed| (lapsed.at, lapsed.files)))
}

/// True if the client of an open session can use its open files in its next one.
///
/// # Errors
/// When the view cannot be read.
pub fn keeps_files(view: &dyn View, id: SessionId) -> Result<bool, ViewError> {
    Ok(read::<ClientInfo>(view, &key(INFO, id.0))?.is_some_and(|client| client.keeps_files))
}

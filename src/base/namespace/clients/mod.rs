//! Sessions whose clients have fallen silent, come back, or are evicted (decision 0065).
//!
//! A silent client is treated like a *courtesy client* of an NFSv4 server. Its session *lapses*: the session
//! ends, but its locks and replies are kept. So a client keeps its locks through an outage, unless another
//! client has asked for them meanwhile.
//!
//! ```text
//! open ── silence ──> lapsed ── the client's next session resumes it ──> forgotten
//!   │                   ├────── a conflicting request ──> it loses its locks on that file
//!   └── eviction ───────┴────── a day, or too many lapsed sessions ────> forgotten
//! ```
//!
//! Holds: a lapsed session changes nothing. Its client gets a lock back only if no other client can have
//! noticed that the lock was free.
//!
//! Reading order: `records`, `../locks/lapsed`, `lapse`, `resume`, `contests`, `eviction`, `listing`.

mod contests;
mod eviction;
mod lapse;
mod listing;
pub(super) mod records;
mod resume;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use super::locks::lapsed::is_lapsed_lock_in_the_way;
pub use super::store::session_kinds::sessions_of_kind;
pub use contests::{Contest, Holders, contests, holders_against_lock, holders_against_write};
pub(super) use eviction::evict;
pub use eviction::{barred_until, ended_evictions};
pub use lapse::{KEPT_MS, keeps_files, kept_files, lapsed_sessions};
pub use listing::{
    ListedClient, ListedLock, LockState, claims_on_locks, fences, list, locked_files, locks_on, path_of,
};
pub use records::is_evicted;

use self::records::{FENCES, Fences, INFO, KIND, LAPSED, LOCK_CLAIMS, LOCKS, Lapsed, all};
use super::command::Caller;
use super::locks::claims::{self, LockClaims};
use super::locks::lapsed::{self as lapsed_locks, LapsedLocks};
use super::txn::Step;
use super::{Txn, View, ViewError, locks, ops, session_alive};
use crate::types::sessions::{SessionStep, SessionUpdate};
use crate::types::{InodeId, RequestId, SessionId, Timestamp, UpdateReply};

pub(super) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &SessionUpdate) -> Step<UpdateReply> {
    match update {
        SessionUpdate::Resume(resume) => resume::resume(txn, caller, resume).map(UpdateReply::Resumed),
        SessionUpdate::Forget(sessions) => resume::forget(txn, caller, sessions).map(|()| UpdateReply::Done),
        SessionUpdate::Fences(fences) => {
            let key = records::key(FENCES, caller.session.0);
            if fences.is_empty() {
                txn.records.delete(&key)?;
            } else {
                txn.records.put(&key, &Fences(fences.clone()))?;
            }
            Ok(UpdateReply::Done)
        }
        SessionUpdate::DeclareKind(kind) => {
            txn.records.put(&records::key(KIND, caller.session.0), kind)?;
            Ok(UpdateReply::Done)
        }
        SessionUpdate::ClaimLocks(file) => claims::begin(txn, caller, *file),
        SessionUpdate::ReturnLocks { file, held } => claims::end(txn, caller.session, *file, held.as_deref()),
        SessionUpdate::RetainLocks { unlock, keeper } => ops::lock::retain(txn, caller, unlock, *keeper),
        &SessionUpdate::Evict { session, barred_ms } => {
            eviction::evict(txn, caller.at, session, barred_ms).map(|()| UpdateReply::Done)
        }
    }
}

pub(super) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &SessionStep) -> Step<UpdateReply> {
    match step {
        SessionStep::Lapse { session, files } => lapse::lapse(txn, at, *session, files)?,
        SessionStep::Tested(lock) => {
            let wanted = locks::wanted(SessionId(0), lock)?;
            lapsed_locks::revoke(&txn.records, lock.inode, |lapsed| lapsed.conflicts(&wanted))?;
        }
        SessionStep::Forget(sessions) => {
            for session in sessions {
                eviction::forget_if_over(txn, at, *session)?;
                lapse::forget_if_over(txn, at, *session)?;
            }
        }
    }
    Ok(UpdateReply::Done)
}

/// Ends a session at the wish of its client. An evicted client is still to learn of its eviction.
pub(super) fn close(txn: &mut Txn<'_>, at: Timestamp, session: SessionId) -> Step<UpdateReply> {
    if is_evicted(&txn.records, session)? {
        lapse::lapse(txn, at, session, &[])?;
    }
    ops::session::end(txn, session)
}

/// The oldest reply of each lapsed session, and a line for each record that contradicts others.
pub(super) fn verify(view: &dyn View) -> Result<(BTreeMap<SessionId, RequestId>, Vec<String>), ViewError> {
    let lapsed = BTreeMap::from_iter(all::<Lapsed>(view, LAPSED)?);
    let mut bad = Vec::new();
    for session in lapsed.keys() {
        if session_alive(view, SessionId(*session))? {
            bad.push(format!("session {session} has lapsed, but is open"));
        }
    }
    let sessions_with = |kind| records::numbers(view, kind, 0, usize::MAX);
    for session in [sessions_with(INFO)?, sessions_with(FENCES)?, sessions_with(KIND)?].concat() {
        if !session_alive(view, SessionId(session))? {
            bad.push(format!("session {session} has ended, but still describes its client"));
        }
    }
    for (file, LapsedLocks(kept)) in all(view, LOCKS)? {
        let table = locks::LockTable::load(view, InodeId(file))?;
        for lock in kept {
            let is_owned = lapsed.get(&lock.session.0).is_some_and(|of| of.locked.contains(&InodeId(file)));
            if !is_owned || table.conflict(&lock).is_some() {
                bad.push(format!("a lapsed lock on inode {file} should be gone: {lock:?}"));
            }
        }
    }
    for (file, LockClaims(claims)) in all(view, LOCK_CLAIMS)? {
        let listed = locks_on(view, InodeId(file))?;
        for claim in
            claims.iter().filter(|claim| listed.iter().all(|(lock, _)| lock.session != claim.session))
        {
            bad.push(format!("session {} claims the locks of inode {file}, but has none", claim.session));
        }
    }
    Ok((lapsed.into_iter().map(|(id, lapsed)| (SessionId(id), lapsed.session.oldest)).collect(), bad))
}

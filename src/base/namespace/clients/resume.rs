//! Gives a client's new session what its lapsed ones have kept.
//!
//! Holds: only the key that has opened a session resumes it. The lapsed record stays until the client has
//! the answer, so a resume whose answer is lost can be repeated in yet another session.

use std::collections::BTreeSet;

use super::records::{INFO, LAPSED, Lapsed, key};
use super::{eviction, lapse};
use crate::namespace::command::Caller;
use crate::namespace::feed::closes;
use crate::namespace::locks::{LOCKS_MAX, LockTable, StoredLock, claims, lapsed as lapsed_locks};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Born, Orphan, read};
use crate::namespace::store::view::corrupt;
use crate::namespace::txn::Step;
use crate::namespace::{Opener, Txn, ViewError, orphans, remembered};
use crate::types::sessions::{ClientInfo, Resume, Resumed};
use crate::types::{FsError, InodeId, SessionId, codec};

/// Most orphans that are searched for those that a client could not name.
const ORPHANS_MAX: usize = 4096;

pub(super) fn resume(txn: &mut Txn<'_>, caller: &Caller<'_>, resume: &Resume) -> Step<Option<Resumed>> {
    let Resume { client, earlier, unanswered, open } = resume;
    if earlier.contains(&caller.session) {
        return Err(FsError::Invalid.into());
    }
    txn.records.put(&key(INFO, caller.session.0), client)?;
    for id in earlier {
        // The client has given this session up, and the leader has not noticed yet.
        if Opener::of(&txn.records, *id)? == Opener::of(&txn.records, caller.session)? {
            let files = if client.keeps_files { maybe_open(txn, *id, open)? } else { Vec::new() };
            lapse::lapse(txn, caller.at, *id, &files)?;
        }
    }
    let kept = own(txn, caller, earlier)?;
    let Some(&(first, _)) = kept.first().filter(|(id, _)| Some(id) == earlier.first()) else {
        return Ok(None);
    };
    let is_evicted = kept.iter().any(|(_, lapsed)| lapsed.is_evicted);
    let mut resumed = Resumed { is_evicted, ..Resumed::default() };
    let ids = Vec::from_iter(kept.iter().map(|(id, _)| *id));
    if !is_evicted {
        for (id, lapsed) in kept.iter() {
            lapsed.locked.iter().try_for_each(|file| take_locks(txn, *file, *id, caller.session))?;
            lapsed.files.iter().try_for_each(|file| take_orphan(txn, *file, &ids, caller.session))?;
            closes::pass_on(txn, *id, caller.session)?;
        }
    }
    for file in BTreeSet::from_iter(kept.iter().flat_map(|(_, lapsed)| &lapsed.locked)) {
        resumed
            .lost
            .extend((!LockTable::load(&txn.records, *file)?.is_held_by(caller.session)).then_some(*file));
    }
    for request in BTreeSet::from_iter(unanswered) {
        if let Some(reply) = remembered(&txn.records, first, *request)? {
            let reply = codec::encode(&reply).map_err(|error| corrupt(error.to_string()))?;
            resumed.replies.push((*request, reply.into()));
        }
    }
    Ok(Some(resumed))
}

pub(super) fn forget(txn: &mut Txn<'_>, caller: &Caller<'_>, sessions: &[SessionId]) -> Step<()> {
    for (id, lapsed) in own(txn, caller, sessions)? {
        lapse::forget(txn, id, &lapsed)?;
        eviction::forget_if_over(txn, caller.at, id)?;
    }
    Ok(())
}

/// The orphans that a session may have open. Those that its client has `named` come first. The kernel holds
/// others without an open file, and an unanswered request may have made one.
fn maybe_open(txn: &Txn<'_>, id: SessionId, named: &[InodeId]) -> Result<Vec<InodeId>, ViewError> {
    let mut files = Vec::new();
    for file in named {
        files.extend(read::<Orphan>(&txn.records, &keys::orphan(*file))?.map(|_| *file));
    }
    let named = BTreeSet::from_iter(named);
    let mut others = orphans(&txn.records, None, ORPHANS_MAX)?;
    others.retain(|one| !one.freeing && id < one.sessions_below && one.holder.is_none_or(|own| own == id));
    others.sort_by_key(|one| (one.holder.is_none(), one.at));
    files.extend(others.iter().map(|one| one.inode).filter(|file| !named.contains(file)));
    files.truncate(ClientInfo::FILES_MAX);
    Ok(files)
}

/// Those of `sessions` that have lapsed, and that the caller's key has opened.
fn own(txn: &Txn<'_>, caller: &Caller<'_>, sessions: &[SessionId]) -> Step<Vec<(SessionId, Lapsed)>> {
    let opener = Opener::of(&txn.records, caller.session)?;
    let mut found = Vec::new();
    for id in sessions {
        let lapsed = read::<Lapsed>(&txn.records, &key(LAPSED, id.0))?;
        let is_own = |lapsed: &Lapsed| Some(Opener::split(&lapsed.session.label).0) == opener;
        found.extend(lapsed.filter(is_own).map(|lapsed| (*id, lapsed)));
    }
    Ok(found)
}

fn take_locks(txn: &Txn<'_>, file: InodeId, from: SessionId, to: SessionId) -> Result<(), ViewError> {
    let kept = lapsed_locks::remove(&txn.records, file, |lock| lock.session == from)?;
    let mut table = LockTable::load(&txn.records, file)?;
    if table.len() + kept.len() <= LOCKS_MAX && table.has_room(&txn.records, to)? {
        kept.into_iter().for_each(|lock| table.hold(StoredLock { session: to, ..lock }));
        claims::pass_on(&txn.records, file, from, to)?;
        return table.store(&txn.records);
    }
    lapsed_locks::serve_waiters(&txn.records, file)
}

/// Makes the leader ask the session `to` before it frees an orphan that one of `from` may have had open.
/// A resume whose answer was lost has passed the orphan from one of them to the next.
fn take_orphan(txn: &mut Txn<'_>, file: InodeId, from: &[SessionId], to: SessionId) -> Result<(), ViewError> {
    let orphan = read::<Orphan>(&txn.records, &keys::orphan(file))?;
    let Some(orphan) =
        orphan.filter(|orphan| !orphan.freeing && from.iter().any(|id| *id < orphan.sessions_below))
    else {
        return Ok(());
    };
    let born = orphan
        .born
        .map(|born| if from.contains(&born.session) { Born { session: to, ..born } } else { born });
    let sessions_below = txn.founded()?.next_session;
    txn.records.put(&keys::orphan(file), &Orphan { sessions_below, born, ..orphan })
}

//! Finds the lapsed sessions whose locks other clients want.
//!
//! Not here: whether a holder has had its time to return. The leader decides that.

use std::collections::{BTreeMap, BTreeSet};

use super::records::{CONTESTED, LAPSED, LOCKS, Lapsed, key, numbers};
use crate::namespace::locks::{self, LockTable, StoredLock, lapsed as lapsed_locks};
use crate::namespace::store::records::read;
use crate::namespace::{View, ViewError};
use crate::types::{DelegationUpdate, InodeId, Lock, Logged, SessionId, Update, codec};

/// Lapsed sessions, each with its ttl in milliseconds.
pub type Holders = BTreeMap<SessionId, u32>;

/// A waiting request that only lapsed locks conflict with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contest {
    pub waiter: SessionId,
    pub lock: Lock,
    pub holders: Holders,
}

/// The contests on the first `limit` files that have any.
///
/// # Errors
/// When the view cannot be read.
pub fn contests(view: &dyn View, limit: usize) -> Result<Vec<Contest>, ViewError> {
    let mut found = Vec::new();
    for inode in numbers(view, CONTESTED, 0, limit)?.into_iter().map(InodeId) {
        let table = LockTable::load(view, inode)?;
        for (_, request) in table.waiters() {
            let StoredLock { session: waiter, owner, pid, range, write, .. } = *request;
            let lock = Lock { inode, owner, pid, range, write, wait: true };
            let holders = with_ttls(view, table.lapsed_conflicts(request).iter().map(|held| held.session))?;
            found.extend((!holders.is_empty()).then_some(Contest { waiter, lock, holders }));
        }
    }
    Ok(found)
}

/// The lapsed sessions that keep `lock` from `session`, if no open one does.
///
/// # Errors
/// When the view cannot be read.
pub fn holders_against_lock(view: &dyn View, session: SessionId, lock: &Lock) -> Result<Holders, ViewError> {
    match locks::wanted(session, lock) {
        Ok(wanted) if lapsed_locks::is_lapsed_lock_in_the_way(view, lock)? => {
            let conflicts = LockTable::load(view, lock.inode)?.lapsed_conflicts(&wanted);
            with_ttls(view, conflicts.iter().map(|held| held.session))
        }
        _ => Ok(Holders::new()),
    }
}

/// The lapsed sessions that lose their locks on a file if `update` writes to it, also within a batch or a
/// resend. A resend does not wait for the session whose changes it carries.
///
/// # Errors
/// When the view cannot be read.
pub fn holders_against_write(view: &dyn View, update: &Update) -> Result<Holders, ViewError> {
    let mut files = BTreeSet::from_iter(update.written_file());
    if let Update::CloneDelegated { clone, .. } = update {
        files.insert(clone.to);
    }
    let mut own = None;
    if let Update::Resend(resend) = update {
        own = Some(resend.session);
        files.extend(resend.changes.iter().filter_map(|resent| resent.update()?.written_file()));
    } else if let Some(DelegationUpdate::Batch { steps, .. }) = update.of_holder()
        // Batches are frequent, so they are decoded only while there are lapsed locks.
        && !numbers(view, LOCKS, 0, 1)?.is_empty()
    {
        files.extend(steps.iter().filter_map(file_written_by));
    }
    let mut sessions = Vec::new();
    for file in files {
        sessions.extend(lapsed_locks::in_force(view, file)?.iter().map(|lock| lock.session));
    }
    with_ttls(view, sessions.into_iter().filter(|session| Some(*session) != own))
}

fn file_written_by(step: &Logged) -> Option<InodeId> {
    let Logged::Change { update, .. } = step else { return None };
    let update: Update = codec::decode(update).ok()?;
    update.written_file()
}

fn with_ttls(view: &dyn View, sessions: impl Iterator<Item = SessionId>) -> Result<Holders, ViewError> {
    let mut holders = Holders::new();
    for id in BTreeSet::from_iter(sessions) {
        let lapsed = read::<Lapsed>(view, &key(LAPSED, id.0))?;
        holders.extend(lapsed.map(|lapsed| (id, lapsed.session.ttl_ms)));
    }
    Ok(holders)
}

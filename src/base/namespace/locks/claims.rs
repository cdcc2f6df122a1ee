//! Claims on locks: a session grants the locks of a file by itself, as under an NFSv4 delegation.
//!
//! A claim replaces the session's locks on the file by *stand-ins*: its strongest `flock` and its strongest
//! record lock, each widened to the whole file (lock escalation, as in databases). The client then grants all
//! locks that a stand-in covers ([`LocalLocks`]). At the claim's end, the real locks replace the stand-ins.
//!
//! Holds: stand-ins are ordinary locks, so they lapse, are resumed and are revoked like any other, and the
//! claim goes with them. No request is decided by the stand-in of an open session: it waits for the recall.
//! Not here: recalls (`meta/coherence/claims`); when a claim pays (`client/coherence/claims/locks`).
//! (Decision 0089.)

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FILES_MAX, LockTable, Standing, StoredLock, file_count, lapsed, range_of, wanted};
use crate::namespace::command::Caller;
use crate::namespace::store::keys;
use crate::namespace::store::keys::clients::{LOCK_CLAIMS, key};
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{Txn, View, ViewError};
use crate::types::sessions::SessionUpdate;
use crate::types::{
    Claim, FileKind, FsError, HeldLock, InodeId, Lock, LockKind, LockRange, RequestId, SessionId, Unlock,
    Update, UpdateReply,
};

/// A client claims the locks of at most this many files. A handover waits until it has ended all claims.
pub const CLAIMED_FILES_MAX: usize = 64;
/// Maximum number of claims on one file. The locks that they may bring back must fit into its table.
const CLAIMS_MAX: usize = super::LOCKS_MAX / SessionUpdate::CLAIMED_LOCKS_MAX;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LockClaim {
    pub(in crate::namespace) session: SessionId,
    /// The request that began the claim.
    pub(in crate::namespace) request: RequestId,
    /// The locks that the session held then.
    pub(in crate::namespace) before: Vec<HeldLock>,
}

/// The claims on the locks of one file. Never empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LockClaims(pub(in crate::namespace) Vec<LockClaim>);

records! {
    LockClaims = "lock claims";
}

fn on(view: &dyn View, file: InodeId) -> Result<Vec<LockClaim>, ViewError> {
    Ok(read::<LockClaims>(view, &key(LOCK_CLAIMS, file.0))?.unwrap_or_default().0)
}

fn put(records: &Overlay<'_>, file: InodeId, claims: Vec<LockClaim>) -> Result<(), ViewError> {
    let key = key(LOCK_CLAIMS, file.0);
    if claims.is_empty() { records.delete(&key) } else { records.put(&key, &LockClaims(claims)) }
}

fn stored(session: SessionId, lock: &HeldLock) -> StoredLock {
    let HeldLock { owner, pid, range, write, .. } = *lock;
    StoredLock { session, owner, pid, range, write, standing: Standing::Held }
}

fn is_flock(lock: &HeldLock) -> bool {
    lock.owner.kind == LockKind::Flock
}

fn stand_ins(held: &[HeldLock]) -> Vec<HeldLock> {
    let strongest =
        |flock: bool| held.iter().filter(|one| is_flock(one) == flock).max_by_key(|one| one.write);
    let found = [true, false].into_iter().filter_map(strongest);
    found.map(|lock| HeldLock { range: LockRange::WHOLE, ..*lock }).collect()
}

fn is_covered(stand_ins: &[HeldLock], lock: &HeldLock) -> bool {
    stand_ins.iter().any(|wide| is_flock(wide) == is_flock(lock) && (wide.write || !lock.write))
}

/// Begins a claim, unless a request waits or another session has a lock in the way of a stand-in.
pub(in crate::namespace) fn begin(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    file: InodeId,
) -> Step<UpdateReply> {
    // The locks of a directory tell which of its snapshots are in use.
    if txn.inode(file)?.kind != FileKind::File {
        return Err(FsError::Invalid.into());
    }
    let session = caller.session;
    let mut claims = on(&txn.records, file)?;
    let mut table = LockTable::load(&txn.records, file)?;
    let before = Vec::from_iter(table.holders().filter(|one| one.session == session).map(StoredLock::held));
    // An idle claim counts as a locked file, and must not use up the session's last ones.
    let has_room = claims.len() < CLAIMS_MAX
        && before.len() <= SessionUpdate::CLAIMED_LOCKS_MAX
        && file_count(&txn.records, session)? <= FILES_MAX / 2;
    let is_busy = table.waiters().next().is_some()
        || table.retainers().contains(&session)
        || claims.iter().any(|claim| claim.session == session);
    if before.is_empty() || is_busy || !has_room {
        return Err(FsError::WouldBlock.into());
    }
    table.forget(session);
    for lock in stand_ins(&before).iter().map(|lock| stored(session, lock)) {
        if !table.in_the_way_of_new(&lock, false).is_empty() {
            return Err(FsError::WouldBlock.into());
        }
        table.hold(lock);
    }
    table.store(&txn.records)?;
    claims.push(LockClaim { session, request: caller.request, before: before.clone() });
    put(&txn.records, file, claims)?;
    Ok(UpdateReply::LocksClaimed(before))
}

/// Ends the claim of a session, if it has one. A claim that was revoked brings no lock back.
pub(in crate::namespace) fn end(
    txn: &mut Txn<'_>,
    session: SessionId,
    file: InodeId,
    held: Option<&[HeldLock]>,
) -> Step<UpdateReply> {
    let mut claims = on(&txn.records, file)?;
    let Some(at) = claims.iter().position(|claim| claim.session == session) else {
        return Ok(UpdateReply::Done);
    };
    let before = claims.remove(at).before;
    let mut table = LockTable::load(&txn.records, file)?;
    let stand_ins = stand_ins(&before);
    table.forget(session);
    for lock in held.unwrap_or(&before) {
        let real = StoredLock { range: range_of(lock.owner, lock.range)?, ..stored(session, lock) };
        if !is_covered(&stand_ins, lock) || table.conflict(&real).is_some() {
            return Err(FsError::Invalid.into());
        }
        table.hold(real);
    }
    // Requests may have queued while the session had lapsed.
    table.grant();
    put(&txn.records, file, claims)?;
    table.store(&txn.records)?;
    Ok(UpdateReply::Done)
}

/// Forgets the claims whose stand-ins are neither in `table` nor among the lapsed locks.
pub(super) fn follow(records: &Overlay<'_>, table: &LockTable) -> Result<(), ViewError> {
    let mut claims = on(records, table.inode)?;
    if claims.iter().all(|claim| table.is_held_by(claim.session)) {
        return Ok(());
    }
    let kept = lapsed::on(records, table.inode)?;
    claims.retain(|one| table.is_held_by(one.session) || kept.iter().any(|lock| lock.session == one.session));
    put(records, table.inode, claims)
}

/// Moves a claim to the session that resumes its stand-ins. Call this before their table is stored.
pub(in crate::namespace) fn pass_on(
    records: &Overlay<'_>,
    file: InodeId,
    from: SessionId,
    to: SessionId,
) -> Result<(), ViewError> {
    let mut claims = on(records, file)?;
    let Some(claim) = claims.iter_mut().find(|claim| claim.session == from) else { return Ok(()) };
    claim.session = to;
    claim.before.iter_mut().for_each(|lock| lock.session = to);
    put(records, file, claims)
}

pub(super) fn is_claimed_by(view: &dyn View, file: InodeId, session: SessionId) -> Result<bool, ViewError> {
    Ok(on(view, file)?.iter().any(|claim| claim.session == session))
}

/// The claims of open sessions on the locks of a file, each with the locks that were held when it began.
///
/// # Errors
/// When the view cannot be read.
pub fn standing(view: &dyn View, file: InodeId) -> Result<BTreeMap<Claim, Vec<HeldLock>>, ViewError> {
    let mut found = BTreeMap::new();
    for LockClaim { session, request, before } in on(view, file)? {
        if view.get(&keys::session(session))?.is_some() {
            found.insert(Claim::of_locks(session, request.0, file), before);
        }
    }
    Ok(found)
}

/// The claims that must end before `session` may take or test `lock`. Its own claim is one of them.
///
/// # Errors
/// When the view cannot be read.
pub fn against_lock(view: &dyn View, session: SessionId, lock: &Lock) -> Result<Vec<Claim>, ViewError> {
    let Ok(wanted) = wanted(session, lock) else { return Ok(Vec::new()) };
    let mut claims = standing(view, lock.inode)?;
    claims.retain(|claim, before| {
        claim.session == session
            || stand_ins(before).iter().any(|wide| stored(claim.session, wide).conflicts(&wanted))
    });
    Ok(claims.into_keys().collect())
}

/// The claims on locks for which an update of `session` must wait.
pub(in crate::namespace) fn in_the_way(
    view: &dyn View,
    session: SessionId,
    update: &Update,
) -> Result<Vec<Claim>, ViewError> {
    let unlock = match update {
        Update::Lock(lock) => return against_lock(view, session, lock),
        Update::Unlock(unlock) => unlock,
        Update::Session(update) => match &**update {
            SessionUpdate::RetainLocks { unlock, .. } => unlock,
            _ => return Ok(Vec::new()),
        },
        _ => return Ok(Vec::new()),
    };
    Ok(standing(view, unlock.inode)?.into_keys().filter(|claim| claim.session == session).collect())
}

/// The real locks behind the stand-ins of a claim. Its client keeps them, by the rules of the cluster.
pub struct LocalLocks {
    session: SessionId,
    stand_ins: Vec<HeldLock>,
    table: LockTable,
}

impl LocalLocks {
    /// `held` is the answer to the claim.
    #[must_use]
    pub fn new(session: SessionId, inode: InodeId, held: &[HeldLock]) -> Self {
        let locks = (0..).zip(held.iter().map(|lock| stored(session, lock))).collect();
        let table = LockTable { inode, before: BTreeMap::new(), locks, lapsed: Vec::new() };
        Self { session, stand_ins: stand_ins(held), table }
    }

    fn covered(&self, lock: &Lock) -> Option<StoredLock> {
        wanted(self.session, lock).ok().filter(|wanted| is_covered(&self.stand_ins, &wanted.held()))
    }

    /// A new lock in the middle of an old one turns one lock into three.
    fn has_room(&self) -> bool {
        self.table.len() + 2 <= SessionUpdate::CLAIMED_LOCKS_MAX
    }

    /// The first lock that conflicts with `lock`, if any. The outer `None`: only the cluster knows.
    #[must_use]
    pub fn test(&self, lock: &Lock) -> Option<Option<HeldLock>> {
        self.covered(lock).map(|wanted| self.table.conflict(&wanted))
    }

    /// Refuses a lock, or grants it if `confirm` agrees. `None`: the cluster must decide, or queue it.
    pub fn lock(&mut self, lock: &Lock, confirm: impl FnOnce() -> bool) -> Option<Result<(), FsError>> {
        let wanted = self.covered(lock)?;
        if !self.has_room() {
            return None;
        }
        if self.table.conflict(&wanted).is_some() {
            return (!lock.wait).then_some(Err(FsError::WouldBlock));
        }
        confirm().then(|| self.table.hold(wanted)).map(Ok)
    }

    /// Releases locks. `None`: the cluster must do that.
    pub fn unlock(&mut self, unlock: &Unlock) -> Option<()> {
        let range = range_of(unlock.owner, unlock.range).ok()?;
        self.has_room().then(|| self.table.release((self.session, unlock.owner), range))
    }

    /// The locks for the end of the claim.
    #[must_use]
    pub fn held(&self) -> Vec<HeldLock> {
        self.table.holders().map(StoredLock::held).collect()
    }
}

//! A *rebuild* is a session's work of turning a directory into another state: a receive or a rollback.
//!
//! Holds: a directory has one rebuild at a time, which ends with its session. Every change below the
//! directory by another session is noticed.
//! Not here: the steps, which are ordinary updates (`client/backup`).

use super::records::{REBUILDS, Rebuild, Rebuilds};
use crate::namespace::command::Caller;
use crate::namespace::inodes::mirror_seals::with_all_above;
use crate::namespace::store::records::read;
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{Txn, View, ViewError, session_alive};
use crate::types::{FsError, InodeId, SessionId, Timestamp};

/// Most rebuilds at a time in a cluster. They share one record, which each command reads.
const COUNT_MAX: usize = 256;
/// A snapshot that is due waits this long at most, so that no client can stop a schedule.
const DELAY_MS_MAX: u64 = 3_600_000;

pub(super) fn may_exist(view: &dyn View) -> Result<bool, ViewError> {
    Ok(view.get(REBUILDS)?.is_some())
}

fn living(view: &dyn View) -> Result<Vec<Rebuild>, ViewError> {
    let mut living = Vec::new();
    for rebuild in read::<Rebuilds>(view, REBUILDS)?.map(|all| all.0).unwrap_or_default() {
        living.extend(session_alive(view, rebuild.session)?.then_some(rebuild));
    }
    Ok(living)
}

fn store(records: &Overlay<'_>, all: Vec<Rebuild>) -> Result<(), ViewError> {
    if all.is_empty() { records.delete(REBUILDS) } else { records.put(REBUILDS, &Rebuilds(all)) }
}

/// Begins the caller's rebuild of `dir`, or begins it anew, if `snapshot` succeeds.
pub(super) fn begin<T>(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    dir: InodeId,
    snapshot: impl FnOnce(&mut Txn<'_>) -> Step<T>,
) -> Step<T> {
    let session = caller.session;
    let mut all = living(&txn.records)?;
    all.retain(|other| (other.dir, other.session) != (dir, session));
    if all.len() >= COUNT_MAX || all.iter().any(|other| other.dir == dir) {
        return Err(FsError::WouldBlock.into());
    }
    let taken = snapshot(txn)?;
    all.push(Rebuild { dir, session, uid: caller.cred.uid, is_disturbed: false });
    store(&txn.records, all)?;
    Ok(taken)
}

/// Ends the caller's rebuild of `dir` with `snapshot`, unless another session has disturbed it.
pub(super) fn finish<T>(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    dir: InodeId,
    snapshot: impl FnOnce(&mut Txn<'_>) -> Step<T>,
) -> Step<T> {
    let mut all = living(&txn.records)?;
    let own = all.iter().position(|one| (one.dir, one.session) == (dir, caller.session) && !one.is_disturbed);
    all.remove(own.ok_or(FsError::WouldBlock)?);
    let taken = snapshot(txn)?;
    store(&txn.records, all)?;
    Ok(taken)
}

/// Notes that a command of `author` has changed these inodes.
pub(super) fn follow(txn: &mut Txn<'_>, author: SessionId, changed: Vec<InodeId>) -> Result<(), ViewError> {
    let mut all = living(&txn.records)?;
    let is_open = |rebuild: &Rebuild| rebuild.session != author && !rebuild.is_disturbed;
    if all.iter().any(is_open) {
        let reached = with_all_above(txn, changed)?;
        for rebuild in all.iter_mut().filter(|rebuild| is_open(rebuild)) {
            rebuild.is_disturbed = reached.contains(&rebuild.dir);
        }
    }
    store(&txn.records, all)
}

/// Ends the rebuild of `dir`, whose session may no longer change it.
pub(super) fn displace(records: &Overlay<'_>, dir: InodeId) -> Result<(), ViewError> {
    let mut all = living(records)?;
    all.retain(|rebuild| rebuild.dir != dir);
    store(records, all)
}

/// True if a rebuild runs at, above or below `dir`.
pub(in crate::namespace) fn meets_rebuild(txn: &mut Txn<'_>, dir: InodeId) -> Result<bool, ViewError> {
    let tops = Vec::from_iter(living(&txn.records)?.iter().map(|rebuild| rebuild.dir));
    let above = with_all_above(txn, vec![dir])?;
    Ok(tops.iter().any(|top| above.contains(top)) || with_all_above(txn, tops)?.contains(&dir))
}

/// True if the snapshot of `dir` that is `due` would show half a rebuild, and may still wait for its end.
/// Only root and the directory's owner can make it wait.
pub(super) fn delays(
    txn: &mut Txn<'_>,
    dir: InodeId,
    due: Timestamp,
    now: Timestamp,
) -> Result<bool, ViewError> {
    if now.0.abs_diff(due.0) / 1_000_000 >= DELAY_MS_MAX {
        return Ok(false);
    }
    for rebuild in living(&txn.records)? {
        let may_delay = txn.any_inode(dir)?.is_some_and(|dir| [0, dir.uid].contains(&rebuild.uid));
        if may_delay
            && (with_all_above(txn, vec![rebuild.dir])?.contains(&dir)
                || with_all_above(txn, vec![dir])?.contains(&rebuild.dir))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

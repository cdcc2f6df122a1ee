//! Checks sessions and what belongs to them: replies, bitmaps of reclaimed blocks, and locks.
//!
//! These tables grow with the clients and not with the files, so their summaries are kept in memory.

use std::collections::{BTreeMap, BTreeSet};

use super::{one, two};
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::contents::extents;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::locks::{LOCKS_MAX, LockCount, LockTable, StoredLock};
use crate::namespace::ops::session;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, Session, StoredReply, Superblock};
use crate::namespace::{ViewError, clients};
use crate::types::{BlockId, InodeId, SessionId};

pub(super) fn verify(check: &Checker<'_>, superblock: &Superblock) -> Result<(), ViewError> {
    let mut oldest = BTreeMap::new();
    check.each(&keys::all_sessions(), |key, value| {
        oldest.insert(SessionId(one(key)?), Session::decode(value)?.oldest);
        Ok(())
    })?;
    let open = oldest.keys().copied().collect();
    let (lapsed, bad) = clients::verify(check.view)?;
    oldest.extend(lapsed);
    bad.iter().for_each(|violation| check.report(violation));
    let mut counts: BTreeMap<SessionId, u64> = BTreeMap::new();
    check.each(&keys::all_replies(), |key, value| {
        let (session, request) = two(key)?;
        let session = SessionId(session);
        StoredReply::decode(value)?;
        *counts.entry(session).or_default() += 1;
        let kept = oldest.get(&session).is_some_and(|oldest| request >= oldest.0);
        hold!(check, kept, "the reply to {session}/{request} belongs to no session, or should be pruned");
        Ok(())
    })?;
    for (session, count) in counts {
        hold!(
            check,
            count <= session::KEPT_MAX,
            "session {session} has {count} remembered replies, which is too many"
        );
    }
    if let Some((last, _)) = oldest.last_key_value() {
        hold!(check, *last < superblock.next_session, "session {last} has an id above the counter");
    }
    reclaimed(check, &open)?;
    locks(check, &open)
}

fn reclaimed(check: &Checker<'_>, open: &BTreeSet<SessionId>) -> Result<(), ViewError> {
    check.each(&keys::all_reclaimed(), |key, value| {
        let (session, page) = two(key)?;
        let session = SessionId(session);
        hold!(
            check,
            open.contains(&session),
            "session {session} has ended, but still has a bitmap of reclaimed blocks"
        );
        for within in 0..keys::BITMAP_BITS {
            let id =
                BlockId { session, index: page.saturating_mul(keys::BITMAP_BITS).saturating_add(within) };
            if extents::bit_is_set(value, id) {
                let used = check.view.get(&keys::block(id))?.is_some()
                    || check.view.get(&keys::reclaim(id))?.is_some();
                hold!(check, !used, "block {id} was reclaimed, but is in use again");
            }
        }
        Ok(())
    })
}

fn locks(check: &Checker<'_>, open: &BTreeSet<SessionId>) -> Result<(), ViewError> {
    let mut files = BTreeSet::new();
    check.each(&keys::all_locks(), |key, _| {
        files.insert(InodeId(two(key)?.0));
        Ok(())
    })?;
    let mut counts: BTreeMap<(SessionId, InodeId), u64> = BTreeMap::new();
    for file in files {
        let usable = inode_of(check.view, file)?.is_some_and(|inode| !inode.freeing);
        hold!(check, usable, "inode {file} is gone, but still has locks");
        let table = LockTable::load(check.view, file)?;
        hold!(
            check,
            table.len() <= 2 * LOCKS_MAX,
            "inode {file} has {} locks, which is too many",
            table.len()
        );
        let holders: Vec<&StoredLock> = table.holders().collect();
        for (index, lock) in holders.iter().enumerate() {
            let conflict = holders[..index].iter().any(|other| {
                lock.conflicts(other) || (lock.locker() == other.locker() && lock.range.overlaps(other.range))
            });
            hold!(check, !conflict, "a lock on inode {file} conflicts with another one: {lock:?}");
        }
        hold!(check, table.next().is_none(), "a request waits for a lock on inode {file} that it could get");
        for lock in holders.into_iter().chain(table.waiters().map(|(_, waiter)| waiter)) {
            let alive = open.contains(&lock.session);
            hold!(check, alive, "session {} has ended, but still has a lock on inode {file}", lock.session);
            let count = counts.entry((lock.session, file)).or_insert(0);
            if *count == 0 {
                *count = 1;
                *counts.entry((lock.session, InodeId(0))).or_insert(0) += 1;
            } else {
                *count += 1;
            }
        }
    }
    let mut stored = BTreeMap::new();
    check.each(&keys::all_lock_counts(), |key, value| {
        let (session, inode) = two(key)?;
        stored.insert((SessionId(session), InodeId(inode)), LockCount::decode(value)?.count);
        Ok(())
    })?;
    hold!(check, stored == counts, "the stored numbers of locks are {stored:?} instead of {counts:?}");
    Ok(())
}

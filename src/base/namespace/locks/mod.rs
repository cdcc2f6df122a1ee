//! The locks of one file: which are held, which requests wait, and which of them is next.
//!
//! ```text
//! A holds       [=== write ===]                  A unlocks the middle and keeps two locks:  [==]     [==]
//! B waits for   [--- write ---]                  until A has unlocked all of it
//! C asks for                      [- read -]     and gets it at once: no lock and no request is in the way
//! ```
//!
//! `ops/lock` loads the table of a file, changes it and stores it; `query` and `check` read it.
//!
//! Holds:
//! - Locks held by different owners do not conflict.
//! - The locks of one owner do not overlap. Two of them with the same mode do not touch either.
//! - A request waits only if it conflicts with a held or lapsed lock, or with an earlier request that waits.
//! - Requests wait in the order of their commands. A request loses its place when its session ends.
//!
//! Two kinds of requests pass the queue, so a waiter can starve, as in Linux. One is a request that does not
//! wait, which clients also try first for each shared lock. The other comes from an owner that holds locks
//! already: an earlier request may wait for one of these, and then both would wait for ever.
//!
//! A *retained* lock protects bytes that its session cannot store yet. The owners of that session see these
//! bytes, so they pass the lock, and the requests that may wait for it (decision 0097).
//!
//! Not here: sessions; permissions (an open file is enough); how a waiting client learns that it has the
//! lock.

pub mod claims;
pub(super) mod lapsed;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::store::keys;
use super::store::records::{Record, read, records};
use super::store::view::{corrupt, scan};
use super::txn::Overlay;
use super::{View, ViewError};
use crate::types::{FsError, HeldLock, InodeId, Lock, LockKind, LockOwner, LockRange, RequestId, SessionId};

/// Limit on the locks and waiting requests of one file. The limit exists because each change reads the file's
/// whole table. A request that would exceed it is refused. The table can still grow to twice this number,
/// because granting a waiting request may split an older lock of its owner in two.
pub(super) const LOCKS_MAX: usize = 1024;
/// Maximum number of files on which one session has locks. The limit exists because a single command visits
/// all these files when the session ends.
pub(super) const FILES_MAX: u64 = 4096;
/// The number of owners that the search for a deadlock visits before it gives up.
const DEADLOCK_STEPS: usize = 64;
/// Maximum number of a session's files that are searched for the locks of one owner.
const SEARCHED_FILES: usize = 16;

/// A lock that is held or waited for. The records of a file's locks are sorted in the order in which the
/// requests arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredLock {
    pub(super) session: SessionId,
    pub(super) owner: LockOwner,
    pub(super) pid: u32,
    pub(super) range: LockRange,
    pub(super) write: bool,
    pub(super) standing: Standing,
}

/// Whom a lock keeps out. The first two variants have the bytes of an `Option<Waiting>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Standing {
    /// All other owners.
    Held,
    /// At most later requests.
    Waiting(Waiting),
    /// The owners of other sessions.
    Retained,
}

/// The additional fields of a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Waiting {
    pub(super) request: RequestId,
    pub(super) heeds_waiters: bool,
}

/// The number of locks and waiting requests that a session has on a file. The record for inode 0 instead
/// counts the files on which the session has any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LockCount {
    pub(super) count: u64,
}

records! { StoredLock = "lock"; }

records! { LockCount = "lock count"; }

/// The owner of a lock: a session, and an owner within it.
pub(super) type Locker = (SessionId, LockOwner);

impl StoredLock {
    pub(super) fn locker(&self) -> Locker {
        (self.session, self.owner)
    }

    const fn waiting(&self) -> Option<Waiting> {
        if let Standing::Waiting(waiting) = self.standing { Some(waiting) } else { None }
    }

    fn is_retained(&self) -> bool {
        self.standing == Standing::Retained
    }

    /// True if two locks cannot be held at the same time.
    pub(super) fn conflicts(&self, other: &Self) -> bool {
        let passes = self.session == other.session && (self.is_retained() || other.is_retained());
        self.locker() != other.locker()
            && !passes
            && (self.owner.kind == LockKind::Flock) == (other.owner.kind == LockKind::Flock)
            && (self.write || other.write)
            && self.range.overlaps(other.range)
    }

    pub(super) fn held(&self) -> HeldLock {
        let Self { session, owner, pid, range, write, .. } = *self;
        HeldLock { session, owner, pid, range, write }
    }
}

/// The lock that a request asks for.
pub(super) fn wanted(session: SessionId, lock: &Lock) -> Result<StoredLock, FsError> {
    let range = range_of(lock.owner, lock.range)?;
    Ok(StoredLock {
        session,
        owner: lock.owner,
        pid: lock.pid,
        range,
        write: lock.write,
        standing: Standing::Held,
    })
}

/// The range that a request means: for a flock, the whole file.
pub(super) fn range_of(owner: LockOwner, range: LockRange) -> Result<LockRange, FsError> {
    match owner.kind {
        LockKind::Flock => Ok(LockRange::WHOLE),
        _ if range.first > range.last => Err(FsError::Invalid),
        _ => Ok(range),
    }
}

/// The locks and waiting requests of one file.
pub(super) struct LockTable {
    inode: InodeId,
    before: BTreeMap<u64, StoredLock>,
    locks: BTreeMap<u64, StoredLock>,
    /// The locks of lapsed sessions that keep requests out.
    lapsed: Vec<StoredLock>,
}

impl LockTable {
    pub(super) fn load(view: &dyn View, inode: InodeId) -> Result<Self, ViewError> {
        let mut locks = BTreeMap::new();
        scan(view, &keys::locks(inode), |key, value| {
            let number = keys::second(key).ok_or_else(|| corrupt(format!("lock key {key:02x?}")))?;
            locks.insert(number, StoredLock::decode(value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        let lapsed = lapsed::in_force(view, inode)?;
        Ok(Self { inode, before: locks.clone(), locks, lapsed })
    }

    pub(super) fn len(&self) -> usize {
        self.locks.len()
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = &StoredLock> {
        self.locks.values().filter(|l| l.waiting().is_none())
    }

    /// True if `session` holds any lock on this file.
    pub(super) fn is_held_by(&self, session: SessionId) -> bool {
        self.holders().any(|held| held.session == session)
    }

    pub(super) fn waiters(&self) -> impl Iterator<Item = (u64, &StoredLock)> {
        self.locks.iter().filter(|(_, l)| l.waiting().is_some()).map(|(number, l)| (*number, l))
    }

    /// Of the held locks that conflict with `lock`, the one whose range begins first.
    pub(super) fn conflict(&self, lock: &StoredLock) -> Option<HeldLock> {
        let in_the_way = self.holders().filter(|held| held.conflicts(lock));
        in_the_way.map(StoredLock::held).min_by_key(|held| (held.range, held.session, held.owner))
    }

    /// The lapsed locks that conflict with `lock`, if no held one does.
    pub(super) fn lapsed_conflicts(&self, lock: &StoredLock) -> Vec<HeldLock> {
        let found =
            Vec::from_iter(self.lapsed.iter().filter(|one| one.conflicts(lock)).map(StoredLock::held));
        if found.is_empty() || self.conflict(lock).is_none() { found } else { Vec::new() }
    }

    /// The owners for which the request `lock`, with sequence number `number`, has to wait.
    pub(super) fn in_the_way(&self, number: u64, lock: &StoredLock, heeds_waiters: bool) -> BTreeSet<Locker> {
        let heeds_waiters = heeds_waiters && !self.retainers().contains(&lock.session);
        let holders = self.holders().chain(&self.lapsed).filter(|held| held.conflicts(lock));
        let earlier = self
            .waiters()
            .filter(|(n, waiter)| heeds_waiters && *n < number && waiter.conflicts(lock))
            .map(|(_, waiter)| waiter);
        holders.chain(earlier).map(StoredLock::locker).collect()
    }

    /// True if `locker` holds any lock on this file.
    pub(super) fn is_holder(&self, locker: Locker) -> bool {
        self.holders().any(|held| held.locker() == locker)
    }

    /// True if the owner of `lock` already holds a lock that covers its range and permits as much.
    pub(super) fn has_as_strong(&self, lock: &StoredLock) -> bool {
        let as_strong = |held: &StoredLock| held.write || !lock.write;
        self.holders().any(|h| h.locker() == lock.locker() && h.range.covers(lock.range) && as_strong(h))
    }

    fn next_number(&self) -> u64 {
        self.locks.last_key_value().map_or(0, |(number, _)| number + 1)
    }

    /// The owners for which a new request for `lock` has to wait.
    pub(super) fn in_the_way_of_new(&self, lock: &StoredLock, heeds_waiters: bool) -> BTreeSet<Locker> {
        self.in_the_way(self.next_number(), lock, heeds_waiters)
    }

    /// Puts a request for `lock` at the end of the queue.
    pub(super) fn queue(&mut self, lock: StoredLock, waiting: Waiting) {
        let number = self.next_number();
        self.locks.insert(number, StoredLock { standing: Standing::Waiting(waiting), ..lock });
    }

    /// Takes a waiting request out of the queue; false if it does not wait.
    pub(super) fn cancel(&mut self, session: SessionId, request: RequestId) -> bool {
        let number = self.waiter_of(session, request);
        number.is_some_and(|number| self.locks.remove(&number).is_some())
    }

    pub(super) fn waiter_of(&self, session: SessionId, request: RequestId) -> Option<u64> {
        self.waiters().find(|(_, l)| is_request(l, session, request)).map(|(number, _)| number)
    }

    /// Releases the locks of `locker` within `range`. The parts outside stay held.
    pub(super) fn release(&mut self, locker: Locker, range: LockRange) {
        let mine: Vec<(u64, StoredLock)> = self
            .locks
            .iter()
            .filter(|(_, l)| l.waiting().is_none() && l.locker() == locker && l.range.overlaps(range))
            .map(|(number, l)| (*number, *l))
            .collect();
        for (number, lock) in mine {
            self.locks.remove(&number);
            if lock.range.first < range.first {
                let left = LockRange { first: lock.range.first, last: range.first - 1 };
                self.locks.insert(number, StoredLock { range: left, ..lock });
            }
            if lock.range.last > range.last {
                let right = LockRange { first: range.last + 1, last: lock.range.last };
                let number = self.next_number();
                self.locks.insert(number, StoredLock { range: right, ..lock });
            }
        }
    }

    /// Makes `lock` held, in place of its owner's locks in that range, and joins it with adjacent locks of
    /// the same mode.
    pub(super) fn hold(&mut self, lock: StoredLock) {
        let standing = if lock.is_retained() { Standing::Retained } else { Standing::Held };
        self.release(lock.locker(), lock.range);
        let mut range = lock.range;
        let like: Vec<u64> = self
            .locks
            .iter()
            .filter(|(_, l)| {
                l.standing == standing
                    && l.locker() == lock.locker()
                    && l.write == lock.write
                    && (l.range.last.checked_add(1) == Some(range.first)
                        || range.last.checked_add(1) == Some(l.range.first))
            })
            .map(|(number, _)| *number)
            .collect();
        for number in like {
            if let Some(l) = self.locks.remove(&number) {
                range =
                    LockRange { first: range.first.min(l.range.first), last: range.last.max(l.range.last) };
            }
        }
        let number = self.next_number();
        self.locks.insert(number, StoredLock { range, standing, ..lock });
    }

    /// Gives the owner with the id `keeper` retained copies of the locks of `locker` within `range`.
    pub(super) fn retain(&mut self, locker: Locker, range: LockRange, keeper: u64) {
        let owner = LockOwner { id: keeper, ..locker.1 };
        let mut copies = Vec::new();
        for lock in self.holders() {
            if lock.locker() == (locker.0, owner) {
                copies.push(*lock);
            } else if lock.locker() == locker && lock.range.overlaps(range) {
                let first = lock.range.first.max(range.first);
                let last = lock.range.last.min(range.last);
                let range = LockRange { first, last };
                copies.push(StoredLock { owner, range, standing: Standing::Retained, ..*lock });
            }
        }
        // Exclusive locks come last, so that no shared one replaces them.
        copies.sort_by_key(|lock| lock.write);
        copies.into_iter().for_each(|lock| self.hold(lock));
    }

    /// The sessions that have retained locks.
    fn retainers(&self) -> BTreeSet<SessionId> {
        self.holders().filter(|lock| lock.is_retained()).map(|lock| lock.session).collect()
    }

    /// Removes all locks and waiting requests of a session.
    pub(super) fn forget(&mut self, session: SessionId) {
        self.locks.retain(|_, l| l.session != session);
    }

    /// Removes all locks and waiting requests.
    pub(super) fn clear(&mut self) {
        self.locks.clear();
    }

    /// The first waiting request that can be granted. Every change of a table calls this, and a table may
    /// have a thousand waiting requests. That is still cheap: most requests conflict with the first waiting
    /// request, so most searches for a conflict end there.
    pub(super) fn next(&self) -> Option<u64> {
        let holders: Vec<&StoredLock> = self.holders().chain(&self.lapsed).collect();
        let retainers = self.retainers();
        let mut earlier: Vec<&StoredLock> = Vec::new();
        for (number, waiter) in self.waiters() {
            let heeds_waiters =
                waiter.waiting().is_some_and(|w| w.heeds_waiters) && !retainers.contains(&waiter.session);
            let conflicts = |others: &[&StoredLock]| others.iter().any(|other| other.conflicts(waiter));
            let is_kept_out = conflicts(&holders) || heeds_waiters && conflicts(&earlier);
            if !is_kept_out {
                return Some(number);
            }
            earlier.push(waiter);
        }
        None
    }

    /// Grants all waiting requests that can be granted, in their order.
    pub(super) fn grant(&mut self) {
        while let Some(lock) = self.next().and_then(|number| self.locks.remove(&number)) {
            self.hold(lock);
        }
    }

    fn counts(locks: &BTreeMap<u64, StoredLock>) -> BTreeMap<SessionId, u64> {
        let mut counts = BTreeMap::new();
        for lock in locks.values() {
            *counts.entry(lock.session).or_insert(0) += 1;
        }
        counts
    }

    /// True if `session` has locks on this file already, or may have locks on one more file.
    pub(super) fn has_room(&self, records: &Overlay<'_>, session: SessionId) -> Result<bool, ViewError> {
        Ok(self.before.values().any(|l| l.session == session) || file_count(records, session)? < FILES_MAX)
    }

    /// Writes the records that changed. Lapsed locks give way to the held ones.
    pub(super) fn store(self, records: &Overlay<'_>) -> Result<(), ViewError> {
        lapsed::remove(records, self.inode, |lock| self.conflict(lock).is_some())?;
        if self.before.values().chain(self.locks.values()).any(|lock| lock.waiting().is_some()) {
            let is_contested = self.waiters().any(|(_, waiter)| !self.lapsed_conflicts(waiter).is_empty());
            lapsed::note_contest(records, self.inode, is_contested)?;
        }
        for number in self.before.keys().filter(|number| !self.locks.contains_key(number)) {
            records.delete(&keys::lock(self.inode, *number))?;
        }
        for (number, lock) in &self.locks {
            if self.before.get(number) != Some(lock) {
                records.put(&keys::lock(self.inode, *number), lock)?;
            }
        }
        let before = Self::counts(&self.before);
        let now = Self::counts(&self.locks);
        for session in before.keys().chain(now.keys()).collect::<BTreeSet<_>>() {
            let old = before.get(session).copied();
            let new = now.get(session).copied();
            if old == new {
                continue;
            }
            put_count(records, *session, self.inode, new.unwrap_or(0))?;
            let files = file_count(records, *session)?;
            let files =
                files.saturating_add(u64::from(old.is_none())).saturating_sub(u64::from(new.is_none()));
            put_count(records, *session, InodeId(0), files)?;
        }
        claims::follow(records, &self)
    }
}

/// The number of files on which a session holds locks or waits for one.
pub(super) fn file_count(view: &dyn View, session: SessionId) -> Result<u64, ViewError> {
    count(view, session, InodeId(0))
}

fn count(records: &dyn View, session: SessionId, inode: InodeId) -> Result<u64, ViewError> {
    Ok(read::<LockCount>(records, &keys::lock_count(session, inode))?.map_or(0, |c| c.count))
}

fn put_count(records: &Overlay<'_>, session: SessionId, inode: InodeId, count: u64) -> Result<(), ViewError> {
    let key = keys::lock_count(session, inode);
    if count == 0 { records.delete(&key) } else { records.put(&key, &LockCount { count }) }
}

/// Files on which a session holds locks or waits for one, at most `limit`.
pub(super) fn files_of(view: &dyn View, session: SessionId, limit: usize) -> Result<Vec<InodeId>, ViewError> {
    let mut files = Vec::new();
    scan(view, &keys::lock_counts(session), |key, _| {
        match keys::second(key) {
            Some(0) | None => {}
            Some(inode) => files.push(InodeId(inode)),
        }
        Ok(if files.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(files)
}

/// As [`files_of`], without the files whose locks the session has claimed. It waits on none of these, and a
/// client ends the claims on an owner's locks before that owner waits.
fn unclaimed_files_of(view: &dyn View, session: SessionId, limit: usize) -> Result<Vec<InodeId>, ViewError> {
    let mut files = Vec::new();
    for file in files_of(view, session, limit + claims::CLAIMED_FILES_MAX)? {
        if files.len() < limit && !claims::is_claimed_by(view, file, session)? {
            files.push(file);
        }
    }
    Ok(files)
}

/// Decodes the key of a lock or of a waiting request. Returns the file, and the position in the file's lock
/// table. None for any other key.
#[must_use]
pub fn lock_place(key: &[u8]) -> Option<(InodeId, u64)> {
    if key.first() != Some(&keys::LOCK) {
        return None;
    }
    Some((InodeId(keys::first(key)?), keys::second(key)?))
}

/// The position of a waiting request in the lock table of a file; none if the request does not wait.
///
/// # Errors
/// When the view cannot be read.
pub fn waiting_at(
    view: &dyn View,
    inode: InodeId,
    session: SessionId,
    request: RequestId,
) -> Result<Option<u64>, ViewError> {
    let mut place = None;
    scan(view, &keys::locks(inode), |key, value| {
        if is_request(&StoredLock::decode(value)?, session, request) {
            place = keys::second(key);
        }
        Ok(if place.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(place)
}

/// True if a request still waits at the position that [`waiting_at`] found. A request keeps its position
/// until it is granted.
///
/// # Errors
/// When the view cannot be read.
pub fn still_waits_at(
    view: &dyn View,
    inode: InodeId,
    place: u64,
    session: SessionId,
    request: RequestId,
) -> Result<bool, ViewError> {
    let lock = read::<StoredLock>(view, &keys::lock(inode, place))?;
    Ok(lock.is_some_and(|lock| is_request(&lock, session, request)))
}

fn is_request(lock: &StoredLock, session: SessionId, request: RequestId) -> bool {
    lock.session == session && lock.waiting().is_some_and(|waiting| waiting.request == request)
}

/// True if `locker` is known to hold no lock. If its session has locks on more than [`SEARCHED_FILES`] files,
/// they are not searched, and the answer is false.
pub(super) fn holds_nothing(view: &dyn View, locker: Locker) -> Result<bool, ViewError> {
    let files = unclaimed_files_of(view, locker.0, SEARCHED_FILES + 1)?;
    if files.len() > SEARCHED_FILES {
        return Ok(false);
    }
    for inode in files {
        if LockTable::load(view, inode)?.is_holder(locker) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// True if waiting would deadlock: an owner in `in_the_way` already waits for `locker`, directly or through
/// others. Only the locks that belong to a process (POSIX locks) count. The other locks belong to an open
/// file, and any thread may release them, so waiting for one proves no deadlock. As in Linux, the search
/// gives up after some steps.
pub(super) fn deadlocks(
    view: &dyn View,
    locker: Locker,
    in_the_way: &BTreeSet<Locker>,
) -> Result<bool, ViewError> {
    if locker.1.kind != LockKind::Posix {
        return Ok(false);
    }
    let mut seen: BTreeSet<Locker> = BTreeSet::new();
    let mut tables: BTreeMap<InodeId, LockTable> = BTreeMap::new();
    let mut next: Vec<Locker> = in_the_way.iter().copied().collect();
    while let Some(other) = next.pop() {
        if other == locker {
            return Ok(true);
        }
        if other.1.kind != LockKind::Posix || !seen.insert(other) {
            continue;
        }
        if seen.len() > DEADLOCK_STEPS {
            return Ok(false);
        }
        for inode in unclaimed_files_of(view, other.0, SEARCHED_FILES)? {
            // Owners that wait for each other mostly wait for the same files, so each table is loaded only
            // once.
            let table = match tables.entry(inode) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(LockTable::load(view, inode)?),
            };
            for (number, waiter) in table.waiters().filter(|(_, w)| w.locker() == other) {
                let heeds = waiter.waiting().is_some_and(|w| w.heeds_waiters);
                next.extend(table.in_the_way(number, waiter, heeds));
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::store::records::tests::frozen;

    /// Running clusters have these bytes on their disks. If this test fails, give the record a new version;
    /// do not change the expected bytes.
    #[test]
    fn record_bytes_are_frozen() {
        let held = StoredLock {
            session: SessionId(1),
            owner: LockOwner { kind: LockKind::Posix, id: 9 },
            pid: 300,
            range: LockRange { first: 2, last: u64::MAX },
            write: true,
            standing: Standing::Held,
        };
        frozen(&held, "01010109fb2c0102fdffffffffffffffff0100");
        let standing = Standing::Waiting(Waiting { request: RequestId(5), heeds_waiters: true });
        frozen(&StoredLock { standing, ..held }, "01010109fb2c0102fdffffffffffffffff01010501");
        let whole = LockRange::WHOLE;
        let flock = LockOwner { kind: LockKind::Flock, id: 0x1_0000 };
        frozen(
            &StoredLock { owner: flock, range: whole, write: false, ..held },
            "010100fc00000100fb2c0100fdffffffffffffffff0000",
        );
        let ofd = LockOwner { kind: LockKind::Ofd, id: 8 };
        frozen(&StoredLock { owner: ofd, pid: 0, ..held }, "010102080002fdffffffffffffffff0100");
        frozen(&LockCount { count: 251 }, "01fbfb00");
    }
}

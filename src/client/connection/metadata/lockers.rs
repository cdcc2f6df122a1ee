//! The file locks of a client, by file and lock owner: held locks, unfinished requests, and the order in
//! which an owner's requests run. "Owner" here means a [`LockOwner`].
//!
//! `names/locks` notes here which locks it requests from the cluster, and the outcomes. A signal may end a
//! caller's wait while no server answers. The cluster may then still grant the lock, although nobody waits
//! for it. The client gives that lock back, except for bytes that the owner requests again or holds by
//! another request.
//! Holds: an owner is known while it holds a lock or has a request that has not ended. A lock that was
//! reported to its owner belongs to the owner until the owner gives it up, or it is lost with a session.
//! Not here: sending requests; which locks conflict (`namespace`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::MutexGuard;

use crate::fencing::FileLocks;
use crate::types::{InodeId, LockKind, LockOwner, LockRange, SessionId};

/// Bytes of a file, as ranges that neither overlap nor touch.
#[derive(Debug, Default)]
struct Ranges(Vec<LockRange>);

impl Ranges {
    fn add(&mut self, mut range: LockRange) {
        self.0.retain(|other| {
            let apart =
                other.last.saturating_add(1) < range.first || range.last.saturating_add(1) < other.first;
            if !apart {
                range = LockRange { first: range.first.min(other.first), last: range.last.max(other.last) };
            }
            apart
        });
        self.0.push(range);
    }

    fn remove(&mut self, range: LockRange) {
        self.0 = self.0.iter().flat_map(|other| other.without(range)).collect();
    }

    /// The parts of `range` that are not in the set.
    fn missing(&self, range: LockRange) -> Vec<LockRange> {
        let mut missing = vec![range];
        for other in &self.0 {
            missing = missing.into_iter().flat_map(|range| range.without(*other)).collect();
        }
        missing
    }
}

/// The locks and requests of one owner on one file.
#[derive(Debug, Default)]
struct Locker {
    /// Locks that the owner holds: they were granted, and the owner was told so.
    held: Ranges,
    /// The part of `held` that was reported to the owner since the mutex `turn` was last acquired.
    told_since: Ranges,
    /// Requests that have not ended, by number. While a caller waits for the answer, the value is the
    /// requested range.
    requests: BTreeMap<u64, Option<LockRange>>,
    /// This mutex is held while a file lock of this owner is given back. New lock requests wait for the
    /// mutex; otherwise the unlock could also release a file lock that was granted meanwhile.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Set from the first granted lock on.
    of_file: Option<FileLocks>,
}

#[derive(Debug, Default)]
struct Table {
    /// The session in which the locks are held. None after they are lost with no session to follow.
    session: Option<SessionId>,
    owners: HashMap<(InodeId, LockOwner), Locker>,
    /// The [`FileLocks`] of each file, and how many owners have them.
    files: HashMap<InodeId, (Weak<AtomicBool>, usize)>,
}

impl Table {
    fn note_held(&mut self, whose: (InodeId, LockOwner), range: LockRange) -> &mut Locker {
        let locker = self.owners.entry(whose).or_default();
        locker.held.add(range);
        locker.of_file.get_or_insert_with(|| {
            let (known, count) = self.files.entry(whose.0).or_default();
            let locks = known.upgrade().map_or_else(FileLocks::default, FileLocks);
            *known = Arc::downgrade(&locks.0);
            *count += 1;
            locks
        });
        locker
    }

    fn remove(&mut self, whose: (InodeId, LockOwner)) {
        if self.owners.remove(&whose).is_some_and(|locker| locker.of_file.is_some())
            && let Some((_, count)) = self.files.get_mut(&whose.0)
        {
            *count -= 1;
            if *count == 0 {
                self.files.remove(&whose.0);
            }
        }
    }
}

/// All locks and requests of a client, by file and owner. They pass from session to session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lockers(Arc<Mutex<Table>>);

/// The ranges that each owner holds in each file.
pub(super) type HeldRanges = Vec<(InodeId, LockOwner, Vec<LockRange>)>;

impl Lockers {
    /// All locks. `None` while a request has not ended.
    pub(super) fn held(&self) -> Option<HeldRanges> {
        let lockers = self.0.lock();
        let held = lockers.owners.iter().map(|((inode, owner), locker)| {
            locker.requests.is_empty().then(|| (*inode, *owner, locker.held.0.clone()))
        });
        held.collect()
    }

    pub(super) fn holding(session: SessionId, held: HeldRanges) -> Self {
        let mut table = Table { session: Some(session), ..Table::default() };
        for (inode, owner, ranges) in held {
            for range in ranges {
                table.note_held((inode, owner), range);
            }
        }
        Self(Arc::new(Mutex::new(table)))
    }

    /// Moves the locks into the next session. Returns the files on which held locks are lost.
    pub(super) fn move_to(
        &self,
        session: Option<SessionId>,
        is_lost: impl Fn(InodeId) -> bool,
    ) -> BTreeSet<InodeId> {
        let table = &mut *self.0.lock();
        let mut lost = BTreeSet::new();
        table.session = session;
        table.files.retain(|inode, _| !is_lost(*inode));
        table.owners.retain(|(inode, _), locker| {
            if is_lost(*inode) {
                locker.told_since = Ranges::default();
                let of_file = locker.of_file.take();
                if !std::mem::take(&mut locker.held).0.is_empty() {
                    of_file.iter().for_each(FileLocks::lose);
                    lost.insert(*inode);
                }
            }
            !locker.requests.is_empty() || !locker.held.0.is_empty()
        });
        lost
    }

    /// Notes that a caller requests a lock and waits for the answer.
    pub(crate) fn ask(&self, inode: InodeId, owner: LockOwner, range: LockRange) -> Asked {
        let mut lockers = self.0.lock();
        let locker = lockers.owners.entry((inode, owner)).or_default();
        let asked = self.note(locker, (inode, owner), range);
        locker.requests.insert(asked.number, Some(asked.range));
        asked
    }

    /// Notes that an owner gives up a lock. None if the owner neither holds nor requests a lock on the file.
    pub(crate) fn give_up(&self, inode: InodeId, owner: LockOwner, range: LockRange) -> Option<Asked> {
        let mut lockers = self.0.lock();
        lockers.owners.get_mut(&(inode, owner)).map(|locker| self.note(locker, (inode, owner), range))
    }

    fn note(&self, locker: &mut Locker, whose: (InodeId, LockOwner), range: LockRange) -> Asked {
        let number = locker.requests.last_key_value().map_or(0, |(last, _)| last + 1);
        locker.requests.insert(number, None);
        // A `flock` always covers the whole file, whatever range the request names.
        let range = if whose.1.kind == LockKind::Flock { LockRange::WHOLE } else { range };
        Asked { lockers: self.clone(), whose, range, number, turn: locker.turn.clone() }
    }

    /// Whether the lock owner holds a lock on the file, or has an unfinished request that may give it one.
    pub(crate) fn knows(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.0.lock().owners.contains_key(&(inode, owner))
    }

    pub(crate) fn are_held_in(&self, session: SessionId) -> bool {
        self.0.lock().session == Some(session)
    }

    /// True if no owner holds or requests a lock.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().owners.is_empty()
    }

    /// The locks on a file, if `owner` has one of them.
    pub(crate) fn of_owner(&self, inode: InodeId, owner: LockOwner) -> Option<FileLocks> {
        self.0.lock().owners.get(&(inode, owner))?.of_file.clone()
    }

    /// Whether all requests of a lock owner for this file have ended.
    #[cfg(test)]
    pub(crate) fn have_ended(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.0.lock().owners.get(&(inode, owner)).is_none_or(|locker| locker.requests.is_empty())
    }
}

/// A request about a lock, from before it is sent until it has ended.
#[derive(Debug)]
pub(crate) struct Asked {
    lockers: Lockers,
    whose: (InodeId, LockOwner),
    range: LockRange,
    number: u64,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Asked {
    fn locker<T>(&self, act: impl FnOnce(&mut Locker) -> T) -> T {
        act(self.lockers.0.lock().owners.entry(self.whose).or_default())
    }

    /// Waits until no lock of this owner is being given back. While the guard lives, no other lock of the
    /// owner is given back, and new lock requests of the owner wait.
    #[macros::boxed]
    pub(crate) async fn turn(&self) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        self.locker(|locker| locker.told_since = Ranges::default());
        turn
    }

    /// Notes that the lock was granted in `session`, and is reported to its owner. False if the locks have
    /// left that session since: this one may be lost, and must be requested again.
    #[must_use]
    pub(crate) fn held(&self, session: SessionId) -> bool {
        let mut table = self.lockers.0.lock();
        let is_current = table.session == Some(session);
        if is_current {
            let locker = table.note_held(self.whose, self.range);
            locker.requests.insert(self.number, None);
            locker.told_since.add(self.range);
        }
        is_current
    }

    /// Notes that the request waits in the cluster's queue. For a `flock`, also notes that the old lock is
    /// gone: the cluster releases an owner's shared `flock` when it queues that owner's request for an
    /// exclusive one.
    pub(crate) fn queued(&self) {
        if self.whose.1.kind == LockKind::Flock {
            self.given_up();
        }
    }

    /// True if the owner holds a lock on some of the requested bytes.
    pub(crate) fn is_conversion(&self) -> bool {
        self.locker(|locker| locker.held.0.iter().any(|held| held.overlaps(self.range)))
    }

    /// Notes that the caller no longer waits for the answer.
    pub(crate) fn left(&self) {
        self.locker(|locker| locker.requests.insert(self.number, None));
    }

    /// Returns the ranges to release if this lock was granted after its caller had stopped waiting. The
    /// result leaves out ranges that the owner holds through another request. Returns `None` while a new
    /// request of the owner overlaps this lock, because the lock on those bytes will belong to the new
    /// request. Call this only while holding the guard from [`Asked::turn`].
    pub(crate) fn stray(&self) -> Option<Vec<LockRange>> {
        self.locker(|locker| {
            let is_asked_for = locker.requests.values().flatten().any(|range| range.overlaps(self.range));
            (!is_asked_for).then(|| locker.held.missing(self.range))
        })
    }

    /// Notes that the range was unlocked. A lock still counts as held if it was granted since [`Asked::turn`]
    /// last returned. The cluster may have granted such a lock after the unlock.
    pub(crate) fn given_up(&self) {
        self.locker(|locker| {
            locker.held.remove(self.range);
            for range in &locker.told_since.0 {
                locker.held.add(*range);
            }
        });
    }
}

impl Drop for Asked {
    fn drop(&mut self) {
        let mut lockers = self.lockers.0.lock();
        if let Some(locker) = lockers.owners.get_mut(&self.whose) {
            locker.requests.remove(&self.number);
            if locker.requests.is_empty() && locker.held.0.is_empty() {
                lockers.remove(self.whose);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INODE: InodeId = InodeId(3);
    const BOB: LockOwner = LockOwner { kind: LockKind::Posix, id: 7 };

    fn range(first: u64, last: u64) -> LockRange {
        LockRange { first, last }
    }

    fn take(lockers: &Lockers, bytes: LockRange) {
        assert!(lockers.ask(INODE, BOB, bytes).held(SessionId(1)));
    }

    fn any_holds(lockers: &Lockers) -> bool {
        lockers.0.lock().owners.values().any(|locker| !locker.held.0.is_empty())
    }

    async fn give_up(lockers: &Lockers, bytes: LockRange) {
        let unlock = lockers.give_up(INODE, BOB, bytes).unwrap();
        let _turn = unlock.turn().await;
        unlock.given_up();
    }

    #[test]
    fn ranges_join_and_are_cut() {
        let mut ranges = Ranges::default();
        for (first, last) in [(0, 9), (20, 29), (10, 12), (u64::MAX, u64::MAX)] {
            ranges.add(range(first, last));
        }
        assert_eq!(ranges.0, [range(20, 29), range(0, 12), range(u64::MAX, u64::MAX)]);
        assert_eq!(ranges.missing(range(5, 25)), [range(13, 19)]);
        assert_eq!(ranges.missing(LockRange::WHOLE), [range(13, 19), range(30, u64::MAX - 1)]);
        ranges.remove(range(5, 24));
        assert_eq!(ranges.0, [range(25, 29), range(0, 4), range(u64::MAX, u64::MAX)]);
        ranges.remove(LockRange::WHOLE);
        assert!(ranges.0.is_empty());
    }

    #[tokio::test]
    async fn an_owner_is_known_until_it_has_given_up_all_its_locks() {
        let lockers = Lockers::holding(SessionId(1), Vec::new());
        drop(lockers.ask(INODE, BOB, range(0, 9)));
        assert!(!lockers.knows(INODE, BOB), "it was refused");
        assert!(lockers.give_up(INODE, BOB, LockRange::WHOLE).is_none());
        take(&lockers, range(0, 9));
        take(&lockers, range(20, 29));
        drop(lockers.ask(INODE, BOB, range(50, 59)));
        for (bytes, is_known) in [(range(0, 9), true), (range(15, 40), false)] {
            give_up(&lockers, bytes).await;
            assert_eq!((lockers.knows(INODE, BOB), any_holds(&lockers)), (is_known, is_known));
        }
    }

    #[tokio::test]
    async fn a_lock_granted_while_another_is_given_up_stays_known() {
        let lockers = Lockers::holding(SessionId(1), Vec::new());
        take(&lockers, range(0, 9));
        let waits = lockers.ask(INODE, BOB, range(5, 14));
        let unlock = lockers.give_up(INODE, BOB, LockRange::WHOLE).unwrap();
        let turn = unlock.turn().await;
        assert!(waits.held(SessionId(1)));
        unlock.given_up();
        drop((turn, waits));
        drop(unlock);
        assert!(any_holds(&lockers));
        give_up(&lockers, range(5, 14)).await;
        assert!(!any_holds(&lockers));
    }

    /// An owner that waits for an exclusive `flock` loses its shared `flock`. Here the caller stops waiting,
    /// but the exclusive lock is granted anyway. The whole lock is given back, because the owner holds
    /// nothing else.
    #[tokio::test]
    async fn waiting_for_a_stronger_flock_gives_up_the_weaker_one() {
        let lockers = Lockers::holding(SessionId(1), Vec::new());
        let owner = LockOwner { kind: LockKind::Flock, ..BOB };
        assert!(lockers.ask(INODE, owner, LockRange::WHOLE).held(SessionId(1)));
        let stronger = lockers.ask(INODE, owner, LockRange::WHOLE);
        drop(stronger.turn().await);
        stronger.queued();
        stronger.left();
        assert_eq!((any_holds(&lockers), stronger.stray()), (false, Some(vec![LockRange::WHOLE])));
    }

    #[test]
    fn an_abandoned_lock_is_given_back_except_for_bytes_that_its_owner_holds_or_requests() {
        let lockers = Lockers::holding(SessionId(1), Vec::new());
        take(&lockers, range(0, 4));
        let stray = lockers.ask(INODE, BOB, range(0, 9));
        stray.left();
        assert_eq!(stray.stray(), Some(vec![range(5, 9)]));
        let apart = lockers.ask(INODE, BOB, range(10, 19));
        assert_eq!(stray.stray(), Some(vec![range(5, 9)]));
        let again = lockers.ask(INODE, BOB, range(9, 9));
        assert_eq!(stray.stray(), None);
        assert!(again.held(SessionId(1)));
        assert_eq!(stray.stray(), Some(vec![range(5, 8)]));
        drop((apart, again));
    }

    #[test]
    fn locks_pass_to_the_next_session_unless_they_are_lost() {
        for is_lost in [false, true] {
            let lockers = Lockers::holding(SessionId(1), Vec::new());
            take(&lockers, range(0, 9));
            let before = lockers.of_owner(INODE, BOB).unwrap();
            let late = lockers.ask(INODE, BOB, range(20, 29));
            assert_eq!(lockers.move_to(Some(SessionId(2)), |_| is_lost).len(), usize::from(is_lost));
            assert_eq!((before.are_lost(), any_holds(&lockers)), (is_lost, !is_lost));
            assert!(!late.held(SessionId(1)), "a grant in the ended session proves nothing");
            assert!(late.held(SessionId(2)));
            assert_eq!(lockers.of_owner(INODE, BOB).unwrap() == before, !is_lost);
        }
    }
}

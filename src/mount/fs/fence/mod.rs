//! Fencing: a program that has lost a lock must not go on as if it held it.
//!
//! While a mount is silent, the cluster may give its locks to other clients. POSIX has no way to tell a
//! program of that, so the mount fails the program's calls with EIO, as the Linux NFS client does.
//!
//! 1. When a lock is granted, the [`Fence`] records a [`Holding`]: the ranges, and a token
//!    ([`FileLocks`]) that the client marks when the lock is lost.
//! 2. For each request, the fence collects the tokens on which the request relies. A read or a write relies
//!    on all locks of its file. By default, any change also relies on the exclusive locks that its process
//!    holds, because a lock file often protects other files ([`FenceScope`]).
//! 3. `locks/fenced_calls` fails the request if one of these tokens is marked.
//!
//! A record lock is held by its process, and a `flock` or an OFD lock by whoever has its open file. A child
//! that a holder has started under the lock is an *heir*: it holds the lock too, and so do its descendants.
//!
//! FUSE reports neither forks nor passed descriptors, but it reports each close, also at an exit or exec. So
//! a process that has ever had an open file either has sent a FLUSH for it, or still shows it in `/proc`.
//! That lets the mount put the search off: a change gets an open verdict, which a FLUSH of its process
//! decides, or else a look into `/proc` once the session is in doubt.
//!
//! While no lock can be lost, even step 2 is put off: a change only gets a number (`changes`). A written-back
//! page has no process, and relies on the locks of all that may have changed it (`mappers`).
//!
//! Reading order: `proc`, `family`, `evidence`, and then `matching` and `tracer` of `locks`.
//!
//! Holds: a fence stands until its lock is unlocked, closed or taken again. (Decision 0065.)
//! Not here: stopping changes that have begun, or that wait in memory (`client/fencing`).

mod changes;
pub(super) mod evidence;
pub(super) mod family;
pub(super) mod held;
mod mappers;
pub(super) mod proc;

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use self::changes::Author;
use self::evidence::{Evidence, LockOrigin};
use self::held::HeldLocks;
use self::proc::Moment;
use crate::client::Client;
use crate::client::fencing::{FileLocks, LockSet};
use crate::fuse::Errno;
use crate::types::sessions::FencedLock;
use crate::types::{InodeId, Lock, LockKind, LockOwner, LockRange, SessionId, Unlock};

/// Whose changes a lost exclusive lock stops, besides those of its own file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FenceScope {
    /// No other file is fenced. This suits file servers, which hold the locks of all their clients.
    File,
    /// The holders of the lock can change no file.
    #[default]
    Process,
    /// No process can change any file on the mount.
    Mount,
}

impl FenceScope {
    /// The mount option that chooses this scope.
    #[must_use]
    pub const fn option(self) -> &'static str {
        match self {
            Self::File => "fence=file",
            Self::Process => "fence=process",
            Self::Mount => "fence=mount",
        }
    }

    pub(crate) const ALL: [Self; 3] = [Self::File, Self::Process, Self::Mount];

    pub(crate) fn name(self) -> &'static str {
        self.option().trim_start_matches("fence=")
    }
}

impl FromStr for FenceScope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|scope| scope.name().eq_ignore_ascii_case(text));
        found.ok_or_else(|| format!("{text:?}: give file, process or mount"))
    }
}

/// Where a change comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Changer {
    /// The call of a thread, with its user.
    Thread(u32, u32),
    /// The kernel's pages of this file.
    Pages(InodeId),
}

/// Always empty: [`Evidence`] has the holders. Release 0.7 reads a handover only if it has this.
#[derive(Clone, Debug, Default, Serialize)]
struct NoHolder {
    processes: [u32; 0],
}

/// Locks of one owner on one file, which are kept or lost together.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Holding {
    pub(super) owner: LockOwner,
    held: HeldLocks,
    #[serde(skip_deserializing)]
    holder: NoHolder,
    /// True once the log has reported the loss.
    is_reported: bool,
    #[serde(skip)]
    locks: FileLocks,
}

/// Whether an owner has an exclusive lock; `None` if it has no lock.
fn mode_of(holdings: &[Holding], owner: LockOwner) -> Option<bool> {
    holdings.iter().filter(|one| one.owner == owner).map(|one| one.held.has_exclusive()).max()
}

/// The holdings on their way to the next program, each with its file and whether it is lost.
pub(super) type HandedFence = Vec<(InodeId, Holding, bool)>;

/// For each lock, the pids of its holders, and the user to whom it is widened.
pub(super) type LockHolders = HashMap<(InodeId, LockOwner), (Vec<u32>, Option<u32>)>;

/// The locks that the programs on this mount believe they hold, by file.
#[derive(Debug, Default)]
pub(super) struct Fence {
    scope: Mutex<FenceScope>,
    files: RwLock<HashMap<InodeId, Vec<Holding>>>,
    /// Locked after `files`.
    evidence: Arc<Mutex<Evidence>>,
    /// True if any lock is exclusive. It changes under the mutex of `evidence`.
    is_any_exclusive: AtomicBool,
    /// A session in which no lock is lost. Locked after `files`.
    clear_in: Mutex<Option<SessionId>>,
    is_inherited: AtomicBool,
}

impl Fence {
    pub(super) fn set_scope(&self, scope: FenceScope) {
        *self.scope.lock() = scope;
    }

    pub(super) const fn evidence(&self) -> &Arc<Mutex<Evidence>> {
        &self.evidence
    }

    /// Notes that a thread and its user open a file for reading and writing.
    pub(super) fn note_opener(&self, file: InodeId, opener: (u32, u32)) {
        let now = Moment::now();
        self.evidence.lock().note_opener(file, opener, now);
    }

    /// Tells the evidence the `holdings` of a file, after those of `owner` have changed.
    fn note_holdings(&self, evidence: &mut Evidence, file: InodeId, owner: LockOwner, holdings: &[Holding]) {
        evidence.note_mode(file, owner, mode_of(holdings, owner));
        let exclusive = holdings.iter().filter(|one| one.held.has_exclusive());
        evidence.changes.set_locks(file, exclusive.map(|one| (one.owner, one.locks.clone())).collect());
        self.is_any_exclusive.store(evidence.changes.locked_files().len() > 0, Ordering::SeqCst);
    }

    /// Notes a lock that is reported to its caller. It makes up for the same lock, if that was lost.
    pub(super) fn hold(&self, lock: Lock, locks: FileLocks, origin: &LockOrigin) {
        let Lock { owner, range, write, .. } = lock;
        let files = &mut *self.files.write();
        let holdings = files.entry(lock.inode).or_default();
        // The conversion of a record lock is atomic, so it carries a loss on.
        let converted = |old: &&Holding| {
            old.owner == owner
                && owner.kind != LockKind::Flock
                && old.locks.are_lost()
                && old.held.converts(range, write)
        };
        let locks = holdings.iter().find(converted).map_or(locks, |old| old.locks.clone());
        if locks.are_lost() {
            *self.clear_in.lock() = None;
        }
        holdings.iter_mut().filter(|old| old.owner == owner).for_each(|old| old.held.remove(range));
        if let Some(same) = holdings.iter_mut().find(|old| old.owner == owner && old.locks == locks) {
            same.held.add(range, write);
        } else {
            let mut held = HeldLocks::default();
            held.add(range, write);
            holdings.push(Holding { owner, held, holder: NoHolder::default(), is_reported: false, locks });
        }
        holdings.retain(|holding| !holding.held.is_empty());
        let mut evidence = self.evidence.lock();
        evidence.note_grant(lock.inode, owner, origin);
        self.note_holdings(&mut evidence, lock.inode, owner, holdings);
    }

    /// Notes that a program no longer relies on a lock, whatever becomes of it in the cluster.
    pub(super) fn release(&self, Unlock { inode, owner, range }: Unlock) {
        let files = &mut *self.files.write();
        let Some(holdings) = files.get_mut(&inode) else { return };
        holdings.iter_mut().filter(|old| old.owner == owner).for_each(|old| old.held.remove(range));
        holdings.retain(|holding| !holding.held.is_empty());
        self.note_holdings(&mut self.evidence.lock(), inode, owner, holdings);
        if holdings.is_empty() {
            files.remove(&inode);
        }
    }

    /// Checks a request against the record locks that are lost.
    ///
    /// # Errors
    /// EIO if it builds on lost locks of its owner. EAGAIN if it conflicts with those of another owner, which
    /// may still rely on them for other files, as SQLite does for its WAL.
    pub(super) fn admit(&self, lock: Lock) -> Result<(), Errno> {
        let files = self.files.read();
        let is_lost = |old: &&Holding| old.locks.are_lost() && old.owner.kind != LockKind::Flock;
        let lost = if lock.owner.kind == LockKind::Flock { None } else { files.get(&lock.inode) };
        let lost = lost.into_iter().flatten();
        let (own, others): (Vec<_>, Vec<_>) = lost.filter(is_lost).partition(|old| old.owner == lock.owner);
        if !own.is_empty() && !own.iter().any(|old| old.held.includes(lock.range, lock.write)) {
            return Err(Errno::IO);
        }
        if others.iter().any(|old| old.held.excludes(lock.range, lock.write)) {
            Err(Errno::AGAIN)
        } else {
            Ok(())
        }
    }

    /// True if an owner believes that it has an exclusive lock on the file.
    pub(super) fn has_exclusive(&self, file: InodeId, owner: LockOwner) -> bool {
        self.files.read().get(&file).is_some_and(|holdings| mode_of(holdings, owner) == Some(true))
    }

    /// True if an owner believes that it has locks on the file, and all are shared.
    pub(super) fn has_only_shared(&self, file: InodeId, owner: LockOwner) -> bool {
        self.files.read().get(&file).is_some_and(|holdings| mode_of(holdings, owner) == Some(false))
    }

    /// The locks on which a read of a file relies.
    pub(super) fn of_file(&self, file: InodeId) -> LockSet {
        self.files.read().get(&file).into_iter().flatten().map(|holding| holding.locks.clone()).collect()
    }

    /// True if a change may rely on the locks of other files than its own.
    pub(super) fn reaches_other_files(&self) -> bool {
        self.is_any_exclusive.load(Ordering::SeqCst) && *self.scope.lock() != FenceScope::File
    }

    /// True if it depends on the caller which locks a change relies on.
    pub(super) fn follows_holders(&self) -> bool {
        *self.scope.lock() == FenceScope::Process
    }

    /// True if any lock is lost. Locks are lost only between two sessions, so one look in each is enough.
    pub(super) fn stands(&self, client: &Client) -> bool {
        let session = client.session_id();
        let files = self.files.read();
        let mut clear_in = self.clear_in.lock();
        if session.is_some() && *clear_in == session {
            return false;
        }
        let stands = files.values().flatten().any(|holding| holding.locks.are_lost());
        *clear_in = if stands { None } else { session };
        stands
    }

    /// True if any lock is lost, or may turn out to be.
    pub(super) fn is_alert(&self, client: &Client) -> bool {
        // In this order: a loss is marked before the next session is confirmed.
        !client.are_locks_confirmed() || self.stands(client)
    }

    fn author(&self, evidence: &mut Evidence, changer: Changer) -> Option<Author> {
        let scope = *self.scope.lock();
        match (scope, changer) {
            (FenceScope::File, _) => None,
            (FenceScope::Mount, _) => Some(Author::Everybody),
            (FenceScope::Process, Changer::Pages(file)) => Some(Author::Mappers(file)),
            (FenceScope::Process, Changer::Thread(thread, uid)) => {
                Some(Author::Process(evidence.family.identify(thread), uid))
            }
        }
    }

    /// The exclusive locks on which a change relies, some of them by an open verdict. Looks at all of them.
    pub(super) fn of_changer(&self, changer: Changer) -> LockSet {
        let mut evidence = self.evidence.lock();
        self.author(&mut evidence, changer).map(|author| evidence.all_ties(author)).unwrap_or_default()
    }

    /// As [`Self::of_changer`], but looks at no lock. The result counts only if the fence is not
    /// [alert](Self::is_alert) after this call: the client then has its ledger completed before any loss.
    pub(super) fn number_change(&self, changer: Changer) -> LockSet {
        let mut evidence = self.evidence.lock();
        self.author(&mut evidence, changer).map(|author| evidence.changes.add(author)).unwrap_or_default()
    }

    /// The locks on which the kernel's pages of a file rely now.
    pub(super) fn of_pages(&self, file: InodeId) -> LockSet {
        let mut locks = self.of_file(file);
        locks.add(self.of_changer(Changer::Pages(file)));
        locks
    }

    /// True while a result of [`Self::of_pages`] has an open verdict.
    pub(super) fn has_unjudged_pages(&self) -> bool {
        self.evidence.lock().has_awaited_cases()
    }

    /// The lost locks whose holders are `named`. The first time, each comes with the scope of its fence.
    pub(super) fn standing(&self, named: &LockHolders) -> Vec<(FencedLock, Option<FenceScope>)> {
        let scope = *self.scope.lock();
        let mut lost = Vec::new();
        for (inode, holdings) in self.files.write().iter_mut() {
            for holding in holdings.iter_mut().filter(|holding| holding.locks.are_lost()) {
                let Some((pids, uid)) = named.get(&(*inode, holding.owner)) else { continue };
                let exclusive = holding.held.has_exclusive();
                let uid = if exclusive && scope == FenceScope::Process { *uid } else { None };
                let lock = FencedLock {
                    inode: *inode,
                    kind: holding.owner.kind,
                    exclusive,
                    range: holding.held.span().unwrap_or(LockRange::WHOLE),
                    processes: pids.iter().copied().take(FencedLock::PROCESSES_MAX).collect(),
                    uid,
                };
                lost.push((lock, (!std::mem::replace(&mut holding.is_reported, true)).then_some(scope)));
            }
        }
        lost.sort_by_key(|(lock, _)| (!lock.exclusive, lock.inode));
        lost
    }

    pub(super) fn handed(&self) -> HandedFence {
        let of_file = |(inode, all): (&InodeId, &Vec<Holding>)| {
            Vec::from_iter(all.iter().map(|holding| (*inode, holding.clone(), holding.locks.are_lost())))
        };
        self.files.read().iter().flat_map(of_file).collect()
    }

    /// Takes the holdings of the last program. The client must have its session.
    pub(super) fn inherit(&self, client: &Client, handed: HandedFence, mut evidence: Evidence) {
        let mut files = self.files.write();
        for (inode, holding, is_lost) in handed {
            let locks = if is_lost { None } else { client.file_locks(inode, holding.owner) };
            let locks = locks.unwrap_or_else(FileLocks::lost);
            files.entry(inode).or_default().push(Holding { locks, ..holding });
        }
        for (inode, holdings) in files.iter() {
            holdings.iter().for_each(|one| self.note_holdings(&mut evidence, *inode, one.owner, holdings));
        }
        *self.evidence.lock() = evidence;
        *self.clear_in.lock() = None;
        self.is_inherited.store(true, Ordering::Relaxed);
    }

    /// True if another program has served the mount before.
    pub(super) fn is_inherited(&self) -> bool {
        self.is_inherited.load(Ordering::Relaxed)
    }

    /// True if a lock on the file is lost, or may turn out to be.
    pub(super) fn may_be_fenced(&self, client: &Client, file: InodeId) -> bool {
        let locks = self.of_file(file);
        // In this order: a loss is marked before the next session is confirmed.
        !locks.is_empty() && (!client.are_locks_confirmed() || locks.has_lost())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(5);
    const OWNER: LockOwner = LockOwner { kind: LockKind::Posix, id: 1 };

    fn lock(write: bool) -> Lock {
        Lock { inode: FILE, owner: OWNER, pid: 0, range: LockRange { first: 0, last: 9 }, write, wait: false }
    }

    #[test]
    fn a_lost_lock_stops_those_whom_its_mode_and_the_scope_name() {
        let own = std::process::id();
        let parent = std::os::unix::process::parent_id();
        // Root's process that locks, the caller with its user, and whether the caller counts as a holder.
        let callers = [
            (own, (own, 8), true),
            (own, (parent, 0), false),
            (own, (0, 0), true),
            (own, (0, 8), false),
            (0, (own, 0), true),
            (0, (own, 8), false),
        ];
        for scope in FenceScope::ALL {
            for ((pid, caller, is_holder), write) in
                callers.iter().flat_map(|one| [(one, false), (one, true)])
            {
                let fence = Fence::default();
                fence.set_scope(scope);
                fence.hold(
                    lock(write),
                    FileLocks::lost(),
                    &LockOrigin { pid: *pid, ..LockOrigin::default() },
                );
                let is_stopped =
                    write && (scope == FenceScope::Mount || (scope == FenceScope::Process && *is_holder));
                let changer = Changer::Thread(caller.0, caller.1);
                let numbered = fence.number_change(changer);
                fence.evidence.lock().complete_ledgers();
                for locks in [numbered, fence.of_changer(changer)] {
                    assert_eq!(locks.has_lost(), is_stopped, "{scope:?} {pid} {caller:?}");
                }
                assert!(fence.of_file(FILE).has_lost() && fence.of_pages(FILE).has_lost());
                fence.release(Unlock { inode: FILE, owner: OWNER, range: LockRange::WHOLE });
                assert!(fence.of_changer(changer).is_empty() && fence.of_pages(FILE).is_empty());
            }
        }
    }

    #[test]
    fn only_the_same_lock_makes_up_for_a_lost_one() {
        for (again, stays) in [(true, false), (false, true)] {
            let fence = Fence::default();
            fence.hold(lock(true), FileLocks::lost(), &LockOrigin::default());
            assert_eq!(fence.admit(Lock { range: LockRange::WHOLE, ..lock(true) }), Err(Errno::IO));
            assert_eq!(
                fence.admit(Lock { owner: LockOwner { id: 2, ..OWNER }, ..lock(false) }),
                Err(Errno::AGAIN)
            );
            fence.hold(lock(again), FileLocks::default(), &LockOrigin::default());
            assert_eq!(fence.of_file(FILE).has_lost(), stays);
        }
    }

    /// The longest run needs several ledgers.
    #[test]
    fn a_numbered_change_relies_on_the_locks_of_its_own_time() {
        let pid = std::process::id();
        for round_count in [1, 600] {
            let fence = Fence::default();
            let change = || fence.number_change(Changer::Thread(pid, 0));
            let mut changes = vec![(change(), false)];
            for _ in 0..round_count {
                fence.hold(lock(true), FileLocks::lost(), &LockOrigin { pid, ..LockOrigin::default() });
                changes.push((change(), true));
                fence.release(Unlock { inode: FILE, owner: OWNER, range: LockRange::WHOLE });
                changes.push((change(), false));
            }
            let mut merged = changes[0].0.clone();
            merged.add(changes[1].0.clone());
            changes.push((merged, true));
            fence.evidence.lock().complete_ledgers();
            for (index, (locks, relies)) in changes.iter().enumerate() {
                assert_eq!((locks.has_lost(), locks.is_empty()), (*relies, !*relies), "{index}");
            }
        }
    }
}

//! Fencing: a program that has lost a lock must not go on as if it held it.
//!
//! While a mount is silent, the cluster may give its locks to other clients. POSIX has no way to tell a
//! program of that, so the mount fails the program's calls with EIO, as the Linux NFS client does.
//!
//! 1. When a lock is granted, the [`Fence`] records a [`Holding`]: the ranges, the [`Holder`], and a token
//!    ([`FileLocks`]) that the client marks when the lock is lost.
//! 2. For each request, the fence collects the tokens on which the request relies. A read or a write relies
//!    on all locks of its file. By default, any change also relies on the exclusive locks of its process and
//!    of that process's ancestors, because a lock file often protects other files ([`FenceScope`]).
//! 3. `fenced_calls` fails the request if one of these tokens is marked.
//!
//! Holds: a fence stands until its lock is unlocked, closed or taken again. (Decision 0065.)
//! Not here: stopping changes that have begun, or that wait in memory (`client/fencing`).

use std::collections::HashMap;
use std::str::FromStr;

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::held::HeldLocks;
use super::lineage::Lineages;
use crate::client::Client;
use crate::client::fencing::{FileLocks, LockSet};
use crate::fuse::Errno;
use crate::types::{InodeId, Lock, LockKind, LockOwner, Unlock};

/// Whose changes a lost exclusive lock stops, besides those of its own file.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum FenceScope {
    /// No other file is fenced. This suits file servers, which hold the locks of all their clients.
    File,
    /// The holder of the lock and its descendants can change no file.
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

/// The processes and the user that rely on a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holder {
    /// The process that has asked for the lock, and for a `flock` also the one that has opened the file.
    /// Empty if the mount cannot see them, or they have ended and left their descriptor to others.
    pub(super) processes: Vec<u32>,
    pub(super) uid: Option<u32>,
}

/// The process of a thread, if the mount can see it.
fn process_of(thread: u32) -> Option<u32> {
    crate::fs::caller::process_and_parent(thread).map(|(process, _)| process)
}

impl Holder {
    /// The holder of a lock that is taken through a file which the thread `opener` has opened as `uid`.
    pub(super) fn of(lock: Lock, opener: u32, uid: u32) -> Self {
        // flock(1) locks a descriptor of the shell, and ends.
        let is_passed_on = lock.owner.kind == LockKind::Flock && opener != lock.pid;
        let opener = is_passed_on.then(|| process_of(opener)).flatten();
        let processes = opener.into_iter().chain([lock.pid]).filter(|process| *process != 0).collect();
        Self { processes, uid: Some(uid) }
    }

    /// True if the holder is root, and its processes are unknown: it may have started a service of any user.
    fn may_be_anybody(&self) -> bool {
        self.processes.is_empty() && self.uid == Some(0)
    }

    /// If the mount cannot tell a caller from the holder, their user decides.
    fn includes(&self, lineage: &[u32], uid: u32) -> bool {
        if self.processes.is_empty() || lineage.is_empty() {
            return self.uid == Some(uid) || self.may_be_anybody();
        }
        self.processes.iter().any(|process| lineage.contains(process))
    }
}

/// Locks of one owner on one file, which are kept or lost together.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::fs) struct Holding {
    owner: LockOwner,
    held: HeldLocks,
    holder: Holder,
    /// True once the log has reported the loss.
    is_reported: bool,
    #[serde(skip)]
    locks: FileLocks,
}

/// The holdings on their way to the next program, each with its file and whether it is lost.
pub(in crate::fs) type HandedFence = Vec<(InodeId, Holding, bool)>;

/// The locks that the programs on this mount believe they hold, by file.
#[derive(Debug, Default)]
pub(in crate::fs) struct Fence {
    scope: Mutex<FenceScope>,
    files: RwLock<HashMap<InodeId, Vec<Holding>>>,
    lineages: Lineages,
}

impl Fence {
    pub(in crate::fs) fn set_scope(&self, scope: FenceScope) {
        *self.scope.lock() = scope;
    }

    /// Notes a lock that is reported to its caller. It makes up for the same lock, if that was lost.
    pub(super) fn hold(&self, lock: Lock, locks: FileLocks, holder: Holder) {
        let (Lock { owner, range, write, .. }, files) = (lock, &mut *self.files.write());
        let holdings = files.entry(lock.inode).or_default();
        // The conversion of a record lock is atomic, so it carries a loss on.
        let converted = |old: &&Holding| {
            old.owner == owner
                && owner.kind != LockKind::Flock
                && old.locks.are_lost()
                && old.held.converts(range, write)
        };
        let locks = holdings.iter().find(converted).map_or(locks, |old| old.locks.clone());
        holdings.iter_mut().filter(|old| old.owner == owner).for_each(|old| old.held.remove(range));
        if let Some(same) = holdings.iter_mut().find(|old| old.owner == owner && old.locks == locks) {
            same.held.add(range, write);
            same.holder.processes.retain(|process| !holder.processes.contains(process));
            same.holder.processes.extend(holder.processes);
        } else {
            let mut held = HeldLocks::default();
            held.add(range, write);
            holdings.push(Holding { owner, held, holder, is_reported: false, locks });
        }
        holdings.retain(|holding| !holding.held.is_empty());
    }

    /// Notes that a program no longer relies on a lock, whatever becomes of it in the cluster.
    pub(super) fn release(&self, Unlock { inode, owner, range }: Unlock) {
        let files = &mut *self.files.write();
        let Some(holdings) = files.get_mut(&inode) else { return };
        holdings.iter_mut().filter(|old| old.owner == owner).for_each(|old| old.held.remove(range));
        holdings.retain(|holding| !holding.held.is_empty());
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
        let lost =
            files.get(&lock.inode).filter(|_| lock.owner.kind != LockKind::Flock).into_iter().flatten();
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

    /// The locks on which a read of a file relies.
    pub(in crate::fs) fn of_file(&self, file: InodeId) -> LockSet {
        self.files.read().get(&file).into_iter().flatten().map(|holding| holding.locks.clone()).collect()
    }

    /// The locks on which a change by a thread of the user `uid` relies. `file` is the one that it writes.
    pub(in crate::fs) fn of_change(&self, (thread, uid): (u32, u32), file: Option<InodeId>) -> LockSet {
        let scope = *self.scope.lock();
        let has_exclusive = self.files.read().values().flatten().any(|holding| holding.held.has_exclusive());
        let lineage =
            if scope == FenceScope::Process && has_exclusive { self.lineages.of(thread) } else { Vec::new() };
        let relies = |holding: &Holding| match scope {
            FenceScope::File => false,
            FenceScope::Process => holding.held.has_exclusive() && holding.holder.includes(&lineage, uid),
            FenceScope::Mount => holding.held.has_exclusive(),
        };
        let files = self.files.read();
        let all =
            files.iter().flat_map(|(inode, holdings)| holdings.iter().map(move |holding| (*inode, holding)));
        all.filter(|(inode, holding)| Some(*inode) == file || relies(holding))
            .map(|(_, holding)| holding.locks.clone())
            .collect()
    }

    /// Call this about once a second. Forgets processes that have ended. Returns the files whose locks are
    /// newly lost, each with its holder and with whose changes elsewhere stop.
    pub(super) fn sweep(&self) -> Vec<(InodeId, Holder, FenceScope)> {
        self.lineages.clear();
        let (scope, mut lost) = (*self.scope.lock(), Vec::new());
        let known = |holding: &Holding| holding.holder.processes.clone();
        let mut ended = Vec::from_iter(self.files.read().values().flatten().flat_map(known));
        ended.sort_unstable();
        ended.dedup();
        ended.retain(|process| process_of(*process).is_none());
        for (inode, holdings) in self.files.write().iter_mut() {
            for holding in holdings {
                holding.holder.processes.retain(|process| ended.binary_search(process).is_err());
                if holding.locks.are_lost() && !std::mem::replace(&mut holding.is_reported, true) {
                    let scope = match scope {
                        _ if !holding.held.has_exclusive() => FenceScope::File,
                        FenceScope::Process if holding.holder.may_be_anybody() => FenceScope::Mount,
                        scope => scope,
                    };
                    lost.push((*inode, holding.holder.clone(), scope));
                }
            }
        }
        lost
    }

    pub(super) fn handed(&self) -> HandedFence {
        let of_file = |(inode, all): (&InodeId, &Vec<Holding>)| {
            Vec::from_iter(all.iter().map(|holding| (*inode, holding.clone(), holding.locks.are_lost())))
        };
        self.files.read().iter().flat_map(of_file).collect()
    }

    /// Takes the holdings of the last program. The client must have its session.
    pub(super) fn inherit(&self, client: &Client, handed: HandedFence) {
        for (inode, holding, is_lost) in handed {
            let locks =
                client.file_locks(inode, holding.owner).filter(|_| !is_lost).unwrap_or_else(FileLocks::lost);
            self.files.write().entry(inode).or_default().push(Holding { locks, ..holding });
        }
    }

    /// True if a lock on the file is lost, or may turn out to be.
    pub(in crate::fs) fn may_be_fenced(&self, client: &Client, file: InodeId) -> bool {
        let locks = self.of_file(file);
        // In this order: a loss is marked before the next session is confirmed.
        !locks.is_empty() && (!client.are_locks_confirmed() || locks.has_lost())
    }
}

impl Holding {
    /// Record locks whose holder the last program has not noted.
    pub(super) fn of_unknown_holder(owner: LockOwner, held: HeldLocks) -> Self {
        Self { owner, held, holder: Holder::default(), is_reported: false, locks: FileLocks::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LockRange;

    const FILE: InodeId = InodeId(5);
    const OWNER: LockOwner = LockOwner { kind: LockKind::Posix, id: 1 };

    fn lock(write: bool) -> Lock {
        Lock { inode: FILE, owner: OWNER, pid: 0, range: LockRange { first: 0, last: 9 }, write, wait: false }
    }

    #[test]
    fn a_lost_lock_stops_those_whom_its_mode_and_the_scope_name() {
        let (own, parent) = (std::process::id(), std::os::unix::process::parent_id());
        // The holder, the caller with its user, and whether the caller counts as the holder.
        let callers = [
            (vec![own], (own, 8), true),
            (vec![parent], (own, 8), true),
            (vec![own], (parent, 7), false),
            (vec![own], (0, 7), true),
            (vec![own], (0, 8), false),
            (vec![], (own, 7), true),
            (vec![], (own, 8), false),
        ];
        for scope in FenceScope::ALL {
            for ((processes, caller, is_holder), write) in
                callers.iter().flat_map(|one| [(one, false), (one, true)])
            {
                let fence = Fence::default();
                fence.set_scope(scope);
                fence.hold(
                    lock(write),
                    FileLocks::lost(),
                    Holder { processes: processes.clone(), uid: Some(7) },
                );
                let is_stopped =
                    write && (scope == FenceScope::Mount || (scope == FenceScope::Process && *is_holder));
                assert_eq!(
                    fence.of_change(*caller, None).has_lost(),
                    is_stopped,
                    "{scope:?} {processes:?} {caller:?}"
                );
                assert!(fence.of_file(FILE).has_lost() && fence.of_change(*caller, Some(FILE)).has_lost());
                fence.release(Unlock { inode: FILE, owner: OWNER, range: LockRange::WHOLE });
                assert!(fence.of_change(*caller, Some(FILE)).is_empty());
            }
        }
    }

    #[test]
    fn a_lock_that_root_has_left_to_a_service_stops_all_users() {
        let (own, parent) = (std::process::id(), std::os::unix::process::parent_id());
        for (processes, scope) in [(vec![], FenceScope::Mount), (vec![own], FenceScope::Process)] {
            let fence = Fence::default();
            fence.hold(lock(true), FileLocks::lost(), Holder { processes, uid: Some(0) });
            assert_eq!(fence.of_change((parent, 8), None).has_lost(), scope == FenceScope::Mount);
            assert_eq!(fence.sweep()[0].2, scope);
        }
    }

    #[test]
    fn only_the_same_lock_makes_up_for_a_lost_one() {
        for (again, stays) in [(true, false), (false, true)] {
            let fence = Fence::default();
            fence.hold(lock(true), FileLocks::lost(), Holder::default());
            assert_eq!(fence.admit(Lock { range: LockRange::WHOLE, ..lock(true) }), Err(Errno::IO));
            assert_eq!(
                fence.admit(Lock { owner: LockOwner { id: 2, ..OWNER }, ..lock(false) }),
                Err(Errno::AGAIN)
            );
            fence.hold(lock(again), FileLocks::default(), Holder::default());
            assert_eq!(fence.of_file(FILE).has_lost(), stays);
        }
    }
}

//! What the mount knows of the holders of each lock, and the verdicts that follow from it.
//!
//! The fence notes grants and unlocks, and `tracer` notes closes and what it finds in `/proc`.
//! Holds: the record of a lock outlasts its unlock while the lock can still be lost, and changes await a
//! verdict. Nothing here waits for a process.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock, Weak};

use serde::{Deserialize, Serialize};

use super::family::{Family, Process, ProcessId, Processes};
use super::proc::{self, Moment};
use crate::client::fencing::{FileLocks, Tie, Verdict};
use crate::runtime::{self, Instant};
use crate::types::{InodeId, LockOwner};

/// How a lock came to its first holder.
#[derive(Clone, Debug, Default)]
pub(in crate::fs) struct Origin {
    /// The process that has asked for it; 0 if the mount cannot see it, or has inherited the lock.
    pub(in crate::fs) pid: u32,
    /// The user who has opened the file.
    pub(in crate::fs) uid: u32,
    /// The handle of the open file that owns the lock. `None` if a process owns it.
    pub(in crate::fs) handle: Option<u64>,
    /// Other threads that have had the open file, and may still have it.
    pub(in crate::fs) earlier: Vec<u32>,
}

/// What one look into `/proc` has shown about one lock.
#[derive(Debug, Default)]
pub(super) struct Finding {
    pub(super) having: Processes,
    pub(super) hidden: Processes,
    pub(super) exiting: Processes,
}

/// A verdict that is not given yet, and the time of the last change that awaits it.
type OpenVerdict = (Weak<OnceLock<bool>>, Instant);

/// The holders of one owner's locks on one file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Holders {
    pub(super) owner: LockOwner,
    pub(super) handle: Option<u64>,
    pub(super) uid: u32,
    /// True if the first holder is unknown, so that all processes of the user count.
    pub(super) is_widened: bool,
    is_exclusive: bool,
    pub(super) is_unlocked: bool,
    /// When the lock was granted, or became exclusive.
    since: Moment,
    /// The processes that have asked for the lock, and have not closed its open file since.
    pub(super) lockers: Processes,
    /// The processes that have had the open file, each with its last close, unless it was seen later.
    pub(super) had: BTreeMap<ProcessId, Option<Moment>>,
    /// The processes that are known to have started without the open file.
    strangers: Processes,
    /// By process and user.
    #[serde(skip)]
    verdicts: BTreeMap<(ProcessId, u32), OpenVerdict>,
}

impl Holders {
    fn may_be_started_by_holder(&self, child: &Process) -> bool {
        let held_then =
            |close: &Option<Moment>| close.is_none_or(|at| child.is_younger_than(at) != Some(true));
        child.parent.and_then(|parent| self.had.get(&parent)).is_some_and(held_then)
            && child.is_younger_than(self.since) != Some(false)
            && !self.strangers.contains(&child.id)
    }

    /// True if a process holds the lock whatever `/proc` shows of its descriptors.
    pub(super) fn includes(&self, family: &Family, id: ProcessId) -> bool {
        // A fork copies all descriptors. So a child that never had the open file is older than its parent's.
        let is_heir = |child: &Process| {
            self.may_be_started_by_holder(child)
                && (self.handle.is_none() || self.is_widened || self.had.contains_key(&child.id))
        };
        self.lockers.contains(&id) || family.lineage(id).any(is_heir)
    }

    /// The processes whose descriptors decide whether `id` is a holder.
    pub(super) fn witnesses(&self, family: &Family, id: ProcessId) -> Processes {
        let possible_heirs = family.lineage(id).filter(|process| self.had.contains_key(&process.id));
        possible_heirs.filter_map(|process| process.parent).chain([id]).collect()
    }

    /// The processes with changes that await a verdict.
    pub(super) fn suspects(&self) -> impl Iterator<Item = ProcessId> {
        self.verdicts.iter().filter(|(_, (verdict, _))| verdict.strong_count() > 0).map(|((id, _), _)| *id)
    }

    /// Gives the verdicts for which `decide` has an answer.
    fn give(&mut self, decide: impl Fn(&Self, (ProcessId, u32), Instant) -> Option<bool>) {
        let mut verdicts = std::mem::take(&mut self.verdicts);
        verdicts.retain(|whose, (verdict, used)| {
            let Some(verdict) = verdict.upgrade() else { return false };
            let Some(holds) = decide(self, *whose, *used) else { return true };
            verdict.get_or_init(|| holds);
            false
        });
        self.verdicts = verdicts;
    }

    /// Notes what a look has found that `began` then.
    pub(super) fn note_finding(&mut self, family: &Family, finding: &Finding, began: Moment) {
        for id in finding.having.union(&finding.hidden) {
            let inherits = family.lineage(*id).take(1).any(|child| self.may_be_started_by_holder(child));
            if finding.having.contains(id) || inherits {
                self.had.entry(*id).or_default().take_if(|close| *close < began);
            }
        }
    }

    /// Notes that a process lacks the open file, and is not closing it.
    pub(super) fn note_lack(&mut self, id: ProcessId) {
        if !self.had.contains_key(&id) {
            self.strangers.insert(id);
        }
    }

    /// Gives verdicts on the `judged` processes. Acquits only of changes that were made by `acquit_until`.
    pub(super) fn judge(
        &mut self,
        family: &Family,
        judged: &Processes,
        finding: &Finding,
        acquit_until: Option<Instant>,
    ) {
        self.give(|lock, (id, uid), used| {
            if !judged.contains(&id) {
                return None;
            }
            let may_hold = finding.hidden.contains(&id) && (uid == lock.uid || lock.had.contains_key(&id));
            if may_hold || finding.having.contains(&id) || lock.includes(family, id) {
                return Some(true);
            }
            let is_clear = lock.witnesses(family, id).is_disjoint(&finding.exiting);
            (is_clear && acquit_until.is_some_and(|until| used <= until)).then_some(false)
        });
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LockedFile {
    pub(super) locks: Vec<Holders>,
    /// By handle, the processes that have closed a descriptor, and the children that they had then.
    pub(super) traces: BTreeMap<u64, Processes>,
}

impl LockedFile {
    fn current(&mut self, owner: LockOwner) -> Option<&mut Holders> {
        self.locks.iter_mut().find(|lock| lock.owner == owner && !lock.is_unlocked)
    }

    /// Forgets the locks that are unlocked, and for which no verdict can matter.
    fn forget_unlocked(&mut self, may_be_lost: impl Fn(LockOwner) -> bool) {
        self.locks.retain_mut(|lock| {
            if lock.is_unlocked && !may_be_lost(lock.owner) {
                lock.give(|_, _, _| Some(false));
            }
            !lock.is_unlocked || lock.suspects().next().is_some()
        });
    }
}

/// The holders of all locks of a mount.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct Evidence {
    pub(super) family: Family,
    pub(super) files: HashMap<InodeId, LockedFile>,
}

impl Evidence {
    pub(in crate::fs) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(in crate::fs) fn knows(&mut self, inode: InodeId, owner: LockOwner) -> bool {
        self.files.get_mut(&inode).and_then(|file| file.current(owner)).is_some()
    }

    /// Notes a grant. [`Self::note_mode`] must follow.
    pub(in crate::fs) fn note_grant(&mut self, inode: InodeId, owner: LockOwner, origin: &Origin) {
        let (locker, file) = (self.family.identify(origin.pid), self.files.entry(inode).or_default());
        file.forget_unlocked(|other| other != owner);
        if file.current(owner).is_none() {
            let earlier = origin.earlier.iter().filter_map(|thread| self.family.identify(*thread));
            file.locks.push(Holders {
                owner,
                handle: origin.handle,
                uid: origin.uid,
                is_widened: locker.is_none(),
                is_exclusive: false,
                is_unlocked: false,
                since: if locker.is_some() { Moment::now() } else { Moment::default() },
                lockers: Processes::new(),
                had: earlier.map(|id| (id, None)).collect(),
                strangers: Processes::new(),
                verdicts: BTreeMap::new(),
            });
        }
        if let (Some(lock), Some(locker)) = (file.current(owner), locker) {
            // The kernel may give the owner's number to its next open file (`owners`).
            lock.handle = origin.handle;
            lock.lockers.insert(locker);
            lock.had.insert(locker, None);
        }
    }

    /// Notes whether an owner has an exclusive lock on the file now; `None` if it has no lock.
    pub(in crate::fs) fn note_mode(&mut self, inode: InodeId, owner: LockOwner, is_exclusive: Option<bool>) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        match (file.current(owner), is_exclusive) {
            (Some(lock), Some(is_exclusive)) => {
                if is_exclusive && !lock.is_exclusive && !lock.is_widened {
                    lock.since = Moment::now();
                }
                lock.is_exclusive = is_exclusive;
            }
            (Some(lock), None) => lock.is_unlocked = true,
            (None, _) => {}
        }
        file.forget_unlocked(|_| true);
        if file.locks.is_empty() {
            self.files.remove(&inode);
        }
    }

    /// Notes that a thread closes a descriptor of an open file. Returns its process, if the file is locked.
    pub(super) fn note_close(&mut self, inode: InodeId, handle: u64, thread: u32) -> Option<ProcessId> {
        let file = self.files.get_mut(&inode)?;
        let closer = self.family.identify(thread)?;
        let trace = file.traces.entry(handle).or_default();
        trace.insert(closer);
        if file.locks.iter().any(|lock| lock.is_exclusive) {
            // If this is an exit, the children are about to get another parent.
            let children = self.family.pid(closer).map(proc::children).unwrap_or_default();
            trace.extend(children.into_iter().filter_map(|child| self.family.identify(child)));
        }
        for lock in file.locks.iter_mut().filter(|lock| lock.handle == Some(handle)) {
            lock.lockers.remove(&closer);
            lock.had.insert(closer, Some(Moment::now()));
            lock.give(|_, (id, _), _| (id == closer).then_some(true));
        }
        Some(closer)
    }

    /// How a change by a thread of the user `uid` relies on each of these locks.
    pub(in crate::fs) fn ties(
        &mut self,
        (thread, uid): (u32, u32),
        exclusive: Vec<(InodeId, LockOwner, FileLocks)>,
    ) -> Vec<Tie> {
        let (process, now) = (self.family.identify(thread), runtime::now());
        let tie = |(inode, owner, locks): (InodeId, LockOwner, FileLocks)| -> Option<Tie> {
            let lock = self.files.get_mut(&inode)?.current(owner)?;
            let counts_by_user = uid == lock.uid && (lock.is_widened || process.is_none());
            if counts_by_user || lock.includes(&self.family, process?) {
                return Some((locks, None));
            }
            let whose = (process.filter(|_| lock.handle.is_some())?, uid);
            let known = lock.verdicts.get(&whose).and_then(|(verdict, _)| verdict.upgrade());
            let verdict: Verdict = known.unwrap_or_default();
            lock.verdicts.insert(whose, (Arc::downgrade(&verdict), now));
            Some((locks, Some(verdict)))
        };
        exclusive.into_iter().filter_map(tie).collect()
    }

    pub(super) fn locks(&self) -> impl Iterator<Item = &Holders> {
        self.files.values().flat_map(|file| &file.locks)
    }

    pub(super) fn suspects(&self) -> Processes {
        self.locks().flat_map(|lock| lock.suspects()).collect()
    }

    /// Forgets the locks, open files and processes that no longer matter.
    pub(super) fn sweep(
        &mut self,
        may_be_lost: impl Fn(InodeId, LockOwner) -> bool,
        is_open: impl Fn(u64) -> bool,
    ) {
        self.files.retain(|inode, file| {
            file.forget_unlocked(|owner| may_be_lost(*inode, owner));
            !file.locks.is_empty()
        });
        if self.files.is_empty() {
            self.family.clear();
        }
        let suspects = self.suspects();
        let kept = self.family.sweep(&suspects);
        for file in self.files.values_mut() {
            file.traces.retain(|handle, _| is_open(*handle));
            file.traces.values_mut().for_each(|trace| trace.retain(|id| kept.contains(id)));
            for lock in &mut file.locks {
                lock.had.retain(|id, _| kept.contains(id));
                lock.strangers.retain(|id| kept.contains(id));
                lock.verdicts.retain(|_, (verdict, _)| verdict.strong_count() > 0);
            }
        }
    }
}

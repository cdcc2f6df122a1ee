//! What the mount knows of the holders of each lock, and the verdicts that follow from it.
//!
//! The fence notes grants and unlocks, and `tracer` notes closes and what it finds in `/proc`.
//! Holds: the record of a lock outlasts its unlock while the lock can still be lost, and changes await a
//! verdict. Before the holders of a lock change, the earlier changes are tied to it. Nothing here waits for a
//! process.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};

use serde::{Deserialize, Serialize};

use super::changes::{Author, NumberedChanges, Untied};
use super::family::{Family, KnownProcess, ProcessId, Processes};
use super::mappers::{PageCase, PossibleMappers};
use super::proc::Moment;
use crate::client::fencing::{FileLocks, LockSet, Tie, Verdict};
use crate::runtime::{self, Instant};
use crate::types::{InodeId, LockOwner};

/// How a lock came to its first holder.
#[derive(Clone, Debug, Default)]
pub(in crate::fs) struct LockOrigin {
    /// The process that has asked for it; 0 if the mount cannot see it.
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
pub(in crate::fs) struct TraceFinding {
    pub(in crate::fs) having: Processes,
    pub(in crate::fs) hidden: Processes,
    pub(in crate::fs) exiting: Processes,
}

/// A verdict that is not given yet, and the time of the last change that awaits it.
type OpenVerdict = (Weak<OnceLock<bool>>, Instant);

/// When a change is tied to its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timing {
    BeforeItRuns,
    /// It was made at this time.
    After(Instant),
}

/// The holders of one owner's locks on one file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::fs) struct Holders {
    pub(in crate::fs) owner: LockOwner,
    pub(in crate::fs) handle: Option<u64>,
    pub(in crate::fs) uid: u32,
    /// True if the first holder is unknown, so that all processes of the user count.
    pub(in crate::fs) is_widened: bool,
    is_exclusive: bool,
    pub(in crate::fs) is_unlocked: bool,
    /// When the lock was granted, or became exclusive.
    since: Moment,
    /// The processes that have asked for the lock, and have not closed its open file since.
    pub(in crate::fs) lockers: Processes,
    /// The processes that have had the open file, each with its last close, unless it was seen later.
    pub(in crate::fs) had: BTreeMap<ProcessId, Option<Moment>>,
    /// The processes that are known to have started without the open file.
    strangers: Processes,
    /// By process and user.
    #[serde(skip)]
    verdicts: BTreeMap<(ProcessId, u32), OpenVerdict>,
    #[serde(skip)]
    cases: Vec<PageCase>,
}

impl Holders {
    fn may_be_started_by_holder(&self, child: &KnownProcess) -> bool {
        let held_then =
            |close: &Option<Moment>| close.is_none_or(|at| child.is_younger_than(at) != Some(true));
        child.parent.and_then(|parent| self.had.get(&parent)).is_some_and(held_then)
            && child.is_younger_than(self.since) != Some(false)
            && !self.strangers.contains(&child.id)
    }

    /// True if a process holds the lock whatever `/proc` shows of its descriptors.
    pub(in crate::fs) fn includes(&self, family: &Family, id: ProcessId) -> bool {
        // A fork copies all descriptors. So a child that never had the open file is older than its parent's.
        let is_heir = |child: &KnownProcess| {
            self.may_be_started_by_holder(child)
                && (self.handle.is_none() || self.is_widened || self.had.contains_key(&child.id))
        };
        self.lockers.contains(&id) || family.lineage(id).any(is_heir)
    }

    /// The processes whose descriptors decide whether `id` is a holder.
    pub(in crate::fs) fn witnesses(&self, family: &Family, id: ProcessId) -> Processes {
        let possible_heirs = family.lineage(id).filter(|process| self.had.contains_key(&process.id));
        possible_heirs.filter_map(|process| process.parent).chain([id]).collect()
    }

    /// The processes with changes that await a verdict.
    pub(in crate::fs) fn suspects(&self) -> impl Iterator<Item = ProcessId> {
        self.verdicts.iter().filter(|(_, (verdict, _))| verdict.strong_count() > 0).map(|((id, _), _)| *id)
    }

    /// The open verdict on the changes of a process and its user.
    fn verdict_on_process(&mut self, whose: (ProcessId, u32), timing: Timing) -> Verdict {
        let made = if let Timing::After(made) = timing { made } else { runtime::now() };
        let (known, used) = self.verdicts.entry(whose).or_insert((Weak::new(), made));
        let verdict = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&verdict);
        *used = made.max(*used);
        verdict
    }

    /// Opens a case on the pages of a file.
    fn verdict_on_pages(&mut self, file: InodeId, timing: Timing) -> Verdict {
        let verdict = Verdict::default();
        self.cases.push(PageCase {
            file,
            verdict: Arc::downgrade(&verdict),
            opened: runtime::now(),
            is_awaited: timing == Timing::BeforeItRuns,
            holders: self.lockers.clone(),
        });
        verdict
    }

    /// Notes for the open cases that these processes hold the lock.
    pub(in crate::fs) fn note_holders(&mut self, holders: &Processes) {
        self.cases.retain(PageCase::is_open);
        self.cases.iter_mut().for_each(|case| case.holders.extend(holders));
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
    pub(in crate::fs) fn note_finding(&mut self, family: &Family, finding: &TraceFinding, began: Moment) {
        for id in finding.having.union(&finding.hidden) {
            let inherits = family.lineage(*id).take(1).any(|child| self.may_be_started_by_holder(child));
            if finding.having.contains(id) || inherits {
                self.had.entry(*id).or_default().take_if(|close| *close < began);
            }
        }
    }

    /// Notes that a process lacks the open file, and is not closing it.
    pub(in crate::fs) fn note_lack(&mut self, id: ProcessId) {
        if !self.had.contains_key(&id) {
            self.strangers.insert(id);
        }
    }

    /// Gives verdicts on the `judged` processes. Acquits only of changes that were made by `acquit_until`.
    pub(in crate::fs) fn judge(
        &mut self,
        family: &Family,
        judged: &Processes,
        finding: &TraceFinding,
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
pub(in crate::fs) struct LockedFile {
    pub(in crate::fs) locks: Vec<Holders>,
    /// By handle, the processes that have closed a descriptor, and the children that they had then.
    pub(in crate::fs) traces: BTreeMap<u64, Processes>,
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
                // An awaited case may be about a lock that is lost already.
                lock.cases.iter().filter(|case| !case.is_awaited).for_each(|case| case.decide(false));
            }
            !lock.is_unlocked || lock.suspects().next().is_some() || lock.cases.iter().any(PageCase::is_open)
        });
    }
}

/// The holders of all locks of a mount.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct Evidence {
    pub(in crate::fs) family: Family,
    pub(in crate::fs) files: HashMap<InodeId, LockedFile>,
    mappers: HashMap<InodeId, PossibleMappers>,
    #[serde(skip)]
    pub(super) changes: NumberedChanges,
    /// The verdicts of the awaited cases. Some may be given.
    #[serde(skip)]
    awaited: Vec<Weak<OnceLock<bool>>>,
    /// How often a change was compared with a lock.
    #[cfg(test)]
    #[serde(skip)]
    pub(in crate::fs) comparison_count: usize,
}

impl Evidence {
    pub(in crate::fs) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Notes a grant. [`Self::note_mode`] must follow.
    pub(in crate::fs) fn note_grant(&mut self, inode: InodeId, owner: LockOwner, origin: &LockOrigin) {
        self.tie_changes(inode);
        let locker = self.family.identify(origin.pid);
        let file = self.files.entry(inode).or_default();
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
                cases: Vec::new(),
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
        self.tie_changes(inode);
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

    /// Notes that a thread closes a descriptor of an open file.
    pub(in crate::fs) fn note_close(&mut self, inode: InodeId, handle: u64, thread: u32) {
        self.tie_changes(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        let Some(closer) = self.family.identify(thread) else { return };
        let trace = file.traces.entry(handle).or_default();
        trace.insert(closer);
        let ends_now = |lock: &Holders| lock.handle.is_none() && lock.lockers.contains(&closer);
        if file.locks.iter().any(|lock| lock.is_exclusive && !ends_now(lock)) {
            // If this is an exit, the children are about to get another parent.
            trace.extend(self.family.identify_children(closer));
        }
        for lock in file.locks.iter_mut().filter(|lock| lock.handle == Some(handle)) {
            lock.lockers.remove(&closer);
            lock.note_holders(&[closer].into());
            lock.had.insert(closer, Some(Moment::now()));
            lock.give(|_, (id, _), _| (id == closer).then_some(true));
        }
    }

    /// Notes that a thread of the user `uid` has opened a file for reading and writing, not before `since`.
    pub(in crate::fs) fn note_opener(&mut self, file: InodeId, (thread, uid): (u32, u32), since: Moment) {
        self.mappers.entry(file).or_insert_with(|| PossibleMappers::since(since)).note_user(uid, thread != 0);
        self.note_possible_mapper(file, thread);
    }

    /// Notes that a thread has the open file of such an opener.
    pub(in crate::fs) fn note_possible_mapper(&mut self, file: InodeId, thread: u32) {
        if let Some(mappers) = self.mappers.get_mut(&file) {
            mappers.processes.extend(self.family.identify(thread));
        }
    }

    /// See [`PossibleMappers::include`].
    pub(in crate::fs) fn is_possible_mapper(&self, file: InodeId, id: ProcessId, is_fork: bool) -> bool {
        self.mappers.get(&file).is_none_or(|mappers| mappers.include(&self.family, id, is_fork))
    }

    /// How a change relies on one exclusive lock; `None` if it does not.
    fn tie(
        &mut self,
        author: Author,
        timing: Timing,
        inode: InodeId,
        (owner, locks): (LockOwner, FileLocks),
    ) -> Option<Tie> {
        #[cfg(test)]
        {
            self.comparison_count += 1;
        }
        let lock = self.files.get_mut(&inode)?.current(owner)?;
        match author {
            Author::Everybody => Some((locks, None)),
            Author::Process(process, uid) => {
                let counts_by_user = uid == lock.uid && (lock.is_widened || process.is_none());
                if counts_by_user || lock.includes(&self.family, process?) {
                    return Some((locks, None));
                }
                lock.handle?;
                Some((locks, Some(lock.verdict_on_process((process?, uid), timing))))
            }
            Author::Mappers(file) => {
                let mappers = self.mappers.get(&file);
                if file == inode || mappers.is_some_and(|all| all.count_by_user(lock.uid, lock.is_widened)) {
                    return Some((locks, None));
                }
                let verdict = lock.verdict_on_pages(file, timing);
                if timing == Timing::BeforeItRuns {
                    self.awaited.push(Arc::downgrade(&verdict));
                }
                Some((locks, Some(verdict)))
            }
        }
    }

    /// How a change relies on the exclusive locks of one file.
    fn ties(&mut self, author: Author, timing: Timing, inode: InodeId) -> Vec<Tie> {
        let locks = self.changes.locks_on(inode).to_vec();
        locks.into_iter().filter_map(|lock| self.tie(author, timing, inode, lock)).collect()
    }

    /// How a change that is about to run relies on all exclusive locks.
    pub(super) fn all_ties(&mut self, author: Author) -> LockSet {
        let files = Vec::from_iter(self.changes.locked_files());
        files.into_iter().flat_map(|inode| self.ties(author, Timing::BeforeItRuns, inode)).collect()
    }

    /// Ties the numbered changes to the exclusive locks of one file.
    fn tie_changes(&mut self, inode: InodeId) {
        for Untied { author, ledger, numbers, used } in self.changes.take_untied(inode) {
            for tie in self.ties(author, Timing::After(used), inode) {
                ledger.enter(numbers.clone(), tie);
            }
        }
    }

    /// Ties the numbered changes to all exclusive locks.
    pub(in crate::fs) fn complete_ledgers(&mut self) {
        for inode in Vec::from_iter(self.changes.locked_files()) {
            self.tie_changes(inode);
        }
        self.changes.complete();
    }

    pub(in crate::fs) fn has_awaited_cases(&mut self) -> bool {
        self.awaited.retain(|verdict| verdict.upgrade().is_some_and(|verdict| verdict.get().is_none()));
        !self.awaited.is_empty()
    }

    /// The open cases. Their holders include the possible mappers that were heirs, and have ended.
    pub(in crate::fs) fn open_cases(&self) -> Vec<PageCase> {
        let mut all = Vec::new();
        for lock in self.locks() {
            for mut case in lock.cases.iter().filter(|case| case.is_open()).cloned() {
                let mappers = self.mappers.get(&case.file).into_iter().flat_map(|all| &all.processes);
                case.holders.extend(mappers.filter(|id| lock.includes(&self.family, **id)));
                all.push(case);
            }
        }
        all
    }

    pub(in crate::fs) fn locks(&self) -> impl Iterator<Item = &Holders> {
        self.files.values().flat_map(|file| &file.locks)
    }

    pub(in crate::fs) fn suspects(&self) -> Processes {
        self.locks().flat_map(|lock| lock.suspects()).collect()
    }

    /// Forgets the authors and mappers that no verdict can need. Returns the processes that one may need.
    fn sweep_authors(&mut self, is_in_use: impl Fn(InodeId) -> bool) -> Processes {
        let mut needed = self.suspects();
        let mut unjudged = HashSet::new();
        for author in self.changes.sweep() {
            match author {
                Author::Process(process, _) => needed.extend(process),
                Author::Mappers(file) => unjudged.extend([file]),
                Author::Everybody => {}
            }
        }
        for case in self.open_cases() {
            unjudged.insert(case.file);
            needed.extend(case.holders);
        }
        self.mappers.retain(|file, _| unjudged.contains(file) || is_in_use(*file));
        for mappers in self.mappers.values_mut() {
            mappers.forget_oldest_ended(&self.family);
            needed.extend(&mappers.processes);
        }
        needed
    }

    /// Forgets the locks, open files and processes that no longer matter.
    pub(in crate::fs) fn sweep(
        &mut self,
        may_be_lost: impl Fn(InodeId, LockOwner) -> bool,
        is_open: impl Fn(u64) -> bool,
        is_in_use: impl Fn(InodeId) -> bool,
    ) {
        self.files.retain(|inode, file| {
            file.forget_unlocked(|owner| may_be_lost(*inode, owner));
            !file.locks.is_empty()
        });
        let needed = self.sweep_authors(is_in_use);
        if self.files.is_empty() && needed.is_empty() {
            self.family.clear();
        }
        let kept = self.family.sweep(&needed);
        for file in self.files.values_mut() {
            file.traces.retain(|handle, _| is_open(*handle));
            file.traces.values_mut().for_each(|trace| trace.retain(|id| kept.contains(id)));
            for lock in &mut file.locks {
                lock.had.retain(|id, _| kept.contains(id));
                lock.cases.retain(PageCase::is_open);
                lock.strangers.retain(|id| kept.contains(id));
                lock.verdicts.retain(|_, (verdict, _)| verdict.strong_count() > 0);
            }
        }
    }
}

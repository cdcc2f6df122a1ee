//! The processes that the mount has met, and who started whom.
//!
//! Holds: a process keeps the parent with which it was first seen, also after that parent has ended. A later
//! process with the same pid gets another [`ProcessId`]. Nothing here waits for a process.

use std::collections::{BTreeSet, HashMap};

use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use super::proc::{Children, Moment};
use crate::fs::caller;
use crate::fuse::Errno;

/// Longer lines of ancestors are cut, or a program that forks and exits in a loop would fill the memory.
const DEPTH_MAX: usize = 256;

/// Never used twice. A parent has a lower one than its children.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(in crate::fs) struct ProcessId(pub(in crate::fs) u64);

pub(in crate::fs) type Processes = BTreeSet<ProcessId>;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::fs) struct KnownProcess {
    pub(in crate::fs) id: ProcessId,
    pub(in crate::fs) pid: u32,
    pub(in crate::fs) parent: Option<ProcessId>,
    /// When the mount first saw it.
    seen: Moment,
    /// The tick at which it started, once the mount has read that.
    pub(in crate::fs) born: Option<u64>,
}

impl KnownProcess {
    /// Whether it started after a moment. `None` if that is unknown.
    pub(in crate::fs) fn is_younger_than(&self, moment: Moment) -> Option<bool> {
        match self.born {
            Some(born) => moment.precedes(self.pid, born),
            None => self.seen.is_surely_by(moment).then_some(false),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct Family {
    last: u64,
    all: HashMap<ProcessId, KnownProcess>,
    /// The living processes, by pid.
    living: HashMap<u32, ProcessId>,
    /// The threads that were identified since the last sweep.
    #[serde(skip)]
    threads: HashMap<u32, ProcessId>,
    /// The children that were listed since the last sweep.
    #[serde(skip)]
    children: HashMap<ProcessId, Children>,
}

impl Family {
    /// The process of a thread. `None` if it has ended, or the mount cannot see it.
    pub(in crate::fs) fn identify(&mut self, thread: u32) -> Option<ProcessId> {
        if let Some(known) = self.threads.get(&thread) {
            return Some(*known);
        }
        let mut unknown = Vec::new();
        let mut found = None;
        let mut next = thread;
        while found.is_none() && unknown.len() < DEPTH_MAX {
            let Some((pid, parent)) = caller::process_and_parent(next) else { break };
            found = self.living.get(&pid).copied();
            if found.is_none() {
                unknown.push(pid);
                found = self.living.get(&parent).copied();
                next = parent;
            }
        }
        for pid in unknown.into_iter().rev() {
            self.last += 1;
            let id = ProcessId(self.last);
            self.all.insert(id, KnownProcess { id, pid, parent: found, seen: Moment::now(), born: None });
            self.living.insert(pid, id);
            found = Some(id);
        }
        self.threads.insert(thread, found?);
        found
    }

    /// Identifies the present children of a process.
    pub(super) fn identify_children(&mut self, id: ProcessId) -> Processes {
        let Some(pid) = self.pid(id) else { return Processes::new() };
        let mut children = self.children.remove(&id).unwrap_or_default();
        children.update(pid);
        let found = children.pids.iter().filter_map(|child| self.identify(*child)).collect();
        self.children.insert(id, children);
        found
    }

    /// The pid of a process, unless it is known to have ended.
    pub(in crate::fs) fn pid(&self, id: ProcessId) -> Option<u32> {
        self.all.get(&id).map(|process| process.pid).filter(|pid| self.living.get(pid) == Some(&id))
    }

    /// A process, and then its ancestors.
    pub(in crate::fs) fn lineage(&self, id: ProcessId) -> impl Iterator<Item = &KnownProcess> {
        std::iter::successors(self.all.get(&id), |child| self.all.get(&child.parent?)).take(DEPTH_MAX)
    }

    /// Notes when the process with the pid of `id` started. False if that shows it to be another process.
    pub(in crate::fs) fn note_birth(&mut self, id: ProcessId, born: u64) -> bool {
        let Some(process) = self.all.get_mut(&id) else { return false };
        let is_same = process.born.map_or(born <= process.seen.ticks, |known| known == born);
        if is_same {
            process.born = Some(born);
        } else {
            self.living.retain(|_, other| *other != id);
            self.threads.clear();
        }
        is_same
    }

    /// Forgets the processes that have ended, except those in `needed` and all ancestors. Returns the rest.
    pub(in crate::fs) fn sweep(&mut self, needed: &Processes) -> Processes {
        self.threads.clear();
        self.children.clear();
        let exists = |pid: Pid| test_kill_process(pid) != Err(Errno::SRCH);
        self.living.retain(|pid, _| Pid::from_raw(pid.cast_signed()).is_some_and(exists));
        let lineages = self.living.values().chain(needed).flat_map(|id| self.lineage(*id));
        let kept: Processes = lineages.map(|process| process.id).collect();
        self.all.retain(|id, _| kept.contains(id));
        kept
    }

    pub(in crate::fs) fn clear(&mut self) {
        *self = Self { last: self.last, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::super::proc::birth;
    use super::*;

    #[test]
    fn threads_are_their_process_and_a_reused_pid_is_not() {
        let mut family = Family::default();
        let pid = std::process::id();
        let thread = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        let own = family.identify(thread).unwrap();
        let born = birth(pid).unwrap();
        assert_eq!((family.identify(pid), family.identify(0)), (Some(own), None));
        assert!(family.note_birth(own, born) && !family.note_birth(own, born + 1));
        assert!(family.identify(pid).unwrap() != own && family.pid(own).is_none());
        assert!(family.sweep(&[own].into()).contains(&own));
        assert!(!family.sweep(&Processes::new()).contains(&own));
    }
}

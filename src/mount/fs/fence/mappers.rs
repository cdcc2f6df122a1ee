//! Who may have changed the pages of a file, and the open verdicts on such pages.
//!
//! FUSE reports neither `mmap` nor a store, and the kernel writes a page back through any open file that has
//! mapped it. `/proc` shows the mappings that exist. This module remembers who may have had one that is gone.
//! Not here: the verdicts (`locks/tracer/pages`).

use std::collections::BTreeSet;
use std::sync::{OnceLock, Weak};

use serde::{Deserialize, Serialize};

use super::family::{Family, KnownProcess, ProcessId, Processes};
use super::proc::Moment;
use crate::runtime::Instant;
use crate::types::InodeId;

/// How many ended processes a file remembers. They matter only until their last pages are stored.
const ENDED_MAX: usize = 256;

/// Those who have had a file open for reading and writing, which a writable shared mapping needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct PossibleMappers {
    /// When the first of them opened it.
    since: Moment,
    /// The processes that have opened it, closed it, or read a page of it.
    pub(in crate::fs) processes: Processes,
    /// The users who have opened it.
    users: BTreeSet<u32>,
    /// The users who have opened it in a process that the mount cannot see.
    unseen_users: BTreeSet<u32>,
}

impl PossibleMappers {
    pub(super) fn since(since: Moment) -> Self {
        Self { since, ..Self::default() }
    }

    pub(super) fn note_user(&mut self, uid: u32, is_seen: bool) {
        self.users.insert(uid);
        if !is_seen {
            self.unseen_users.insert(uid);
        }
    }

    /// True if a lock of this user counts, because either its holders or the mappers are unknown.
    pub(super) fn count_by_user(&self, uid: u32, is_lock_widened: bool) -> bool {
        self.unseen_users.contains(&uid) || (is_lock_widened && self.users.contains(&uid))
    }

    /// True for one of them, and for a process that may have inherited a mapping from one. `is_fork` says
    /// that the process has run no program of its own: its unknown parent may be one of those that ended.
    pub(in crate::fs) fn include(&self, family: &Family, id: ProcessId, is_fork: bool) -> bool {
        let may_be_orphan = is_fork && self.processes.iter().any(|one| family.pid(*one).is_none());
        let inherits = |child: &KnownProcess| {
            child.is_younger_than(self.since) != Some(false)
                && (may_be_orphan || child.parent.is_some_and(|parent| self.processes.contains(&parent)))
        };
        self.processes.contains(&id) || family.lineage(id).any(inherits)
    }

    pub(super) fn forget_oldest_ended(&mut self, family: &Family) {
        let ended = self.processes.iter().rev().copied().filter(|id| family.pid(*id).is_none());
        for id in Vec::from_iter(ended.skip(ENDED_MAX)) {
            self.processes.remove(&id);
        }
    }
}

/// The question whether a holder of one lock may have changed some pages of a file.
#[derive(Clone, Debug)]
pub(in crate::fs) struct PageCase {
    pub(in crate::fs) file: InodeId,
    pub(in crate::fs) verdict: Weak<OnceLock<bool>>,
    pub(in crate::fs) opened: Instant,
    /// True if no write-back of these pages is answered before the verdict.
    pub(in crate::fs) is_awaited: bool,
    /// The processes that were seen to hold the lock since then.
    pub(in crate::fs) holders: Processes,
}

impl PageCase {
    pub(in crate::fs) fn is_open(&self) -> bool {
        self.verdict.upgrade().is_some_and(|verdict| verdict.get().is_none())
    }

    pub(in crate::fs) fn decide(&self, relies: bool) {
        if let Some(verdict) = self.verdict.upgrade() {
            verdict.get_or_init(|| relies);
        }
    }
}

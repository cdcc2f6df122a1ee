//! Numbers the changes of a mount, so that they can be tied to their locks later.
//!
//! ```text
//! changes of one author     1   2   3       4   5
//! an exclusive lock           |-----------|          at the unlock, changes 2 to 3 are tied to it
//! another one           |-------------------------   no work until the session is in doubt
//! ```
//!
//! Holds: the holders of a file's locks have not changed since the last change that is tied to them.
//! Not here: who holds a lock (`evidence`).

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use super::family::ProcessId;
use crate::client::fencing::{FileLocks, Ledger, LockSet};
use crate::runtime::{self, Instant};
use crate::types::{InodeId, LockOwner};

/// An author gets a new ledger after this many ties. One that always has unstored changes would otherwise
/// keep its first ledger for ever.
const TIES_MAX: usize = 256;

/// Whose locks a change relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::fs) enum Author {
    /// A process, unless the mount cannot see it, and its user.
    Process(Option<ProcessId>, u32),
    /// All processes that may have changed the pages of this file.
    Mappers(InodeId),
    Everybody,
}

/// A ledger that is not complete yet.
#[derive(Clone, Debug)]
struct OpenLedger {
    ledger: Weak<Ledger>,
    /// The number of its last change, and the time.
    last: u64,
    used: Instant,
}

/// Changes of one author that are not tied to the locks of some file yet.
pub(super) struct Untied {
    pub(super) author: Author,
    pub(super) ledger: Arc<Ledger>,
    pub(super) numbers: RangeInclusive<u64>,
    pub(super) used: Instant,
}

/// The exclusive locks on one file.
#[derive(Clone, Debug)]
struct Exclusive {
    locks: Vec<(LockOwner, FileLocks)>,
    /// The changes up to this number need no more ties to them.
    tied_until: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct NumberedChanges {
    last: u64,
    /// The ledgers of each author, the newest last.
    ledgers: HashMap<Author, Vec<OpenLedger>>,
    files: HashMap<InodeId, Exclusive>,
}

impl NumberedChanges {
    /// Numbers a change. Looks at no lock.
    pub(super) fn add(&mut self, author: Author) -> LockSet {
        self.last += 1;
        let own = self.ledgers.entry(author).or_default();
        let newest = own.pop_if(|open| open.ledger.upgrade().is_none_or(|one| one.tie_count() < TIES_MAX));
        let ledger = newest.and_then(|open| open.ledger.upgrade()).unwrap_or_default();
        own.push(OpenLedger { ledger: Arc::downgrade(&ledger), last: self.last, used: runtime::now() });
        LockSet::in_ledger(ledger, self.last)
    }

    /// Sets the exclusive locks of a file for all further changes. The earlier ones must be tied.
    pub(super) fn set_locks(&mut self, file: InodeId, locks: Vec<(LockOwner, FileLocks)>) {
        if locks.is_empty() {
            self.files.remove(&file);
        } else {
            self.files.insert(file, Exclusive { locks, tied_until: self.last });
        }
    }

    pub(super) fn locked_files(&self) -> impl ExactSizeIterator<Item = InodeId> {
        self.files.keys().copied()
    }

    pub(super) fn locks_on(&self, file: InodeId) -> &[(LockOwner, FileLocks)] {
        self.files.get(&file).map(|exclusive| exclusive.locks.as_slice()).unwrap_or_default()
    }

    /// The unstored changes that the caller must tie to the locks of a file now.
    pub(super) fn take_untied(&mut self, file: InodeId) -> Vec<Untied> {
        let mut untied = Vec::new();
        let Some(exclusive) = self.files.get_mut(&file) else { return untied };
        let first = std::mem::replace(&mut exclusive.tied_until, self.last) + 1;
        for (author, ledgers) in &self.ledgers {
            for open in ledgers.iter().filter(|open| open.last >= first) {
                if let Some(ledger) = open.ledger.upgrade() {
                    untied.push(Untied {
                        author: *author,
                        ledger,
                        numbers: first..=open.last,
                        used: open.used,
                    });
                }
            }
        }
        untied
    }

    /// Call this when all changes are tied to the locks of all files.
    pub(super) fn complete(&mut self) {
        let all = self.ledgers.drain().flat_map(|(_, ledgers)| ledgers);
        all.filter_map(|open| open.ledger.upgrade()).for_each(|ledger| ledger.complete());
    }

    /// Forgets the authors whose changes are all stored, and returns the others.
    pub(super) fn sweep(&mut self) -> Vec<Author> {
        self.ledgers.retain(|_, ledgers| {
            ledgers.retain(|open| open.ledger.strong_count() > 0);
            !ledgers.is_empty()
        });
        self.ledgers.keys().copied().collect()
    }
}

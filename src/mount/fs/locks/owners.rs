//! The owners of record locks, as the cluster knows them.
//!
//! The kernel names a lock owner by a number, which stands for a process's table of files or for an open file
//! (OFD locks). When an owner is gone, the kernel reuses its number at once. The old owner's locks may still
//! be held then, because the bytes written under them must be stored first.
//!
//! Holds: after an owner has closed its files, the next owner with its number is a new owner to the cluster.
//!
//! There is one exception. The kernel may give the number of a closed open file A to a new open file B, and
//! report the end of A only a moment later. If B locks something on the same inode before that report, A and
//! B count as one owner. When the report arrives, the locks that were requested through B stay.
//!
//! A `flock` has no such problem: its owner is named by the handle of the open file, and handles are never
//! reused.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::fs::caller::SystemCall;
use crate::fs::fence::held::around;
use crate::types::{InodeId, LockKind, LockOwner, LockRange, Unlock};

/// A lock owner to which the kernel has given a number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct OwnerLocks {
    id: u64,
    /// Files on which the owner has requested locks since it opened them. Each handle that the owner used
    /// maps to a range that covers all its requests through that handle.
    files: HashMap<InodeId, BTreeMap<u64, LockRange>>,
    /// Whether the owner is known to be a process, and not an open file. `None` before its first lock.
    #[serde(skip)]
    is_process: Option<bool>,
}

fn leave(known: &mut HashMap<u64, OwnerLocks>, number: u64, inode: InodeId) -> Option<LockOwner> {
    let owner = known.get_mut(&number)?;
    owner.files.remove(&inode)?;
    let id = owner.id;
    if owner.files.is_empty() {
        known.remove(&number);
    }
    Some(LockOwner { kind: LockKind::Posix, id })
}

/// All lock owners, by the kernel's numbers.
#[derive(Debug, Default)]
pub(in crate::fs) struct Owners {
    last: AtomicU64,
    known: Mutex<HashMap<u64, OwnerLocks>>,
}

/// [`Owners`] on their way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::fs) struct HandedOwners {
    last: u64,
    known: HashMap<u64, OwnerLocks>,
}

impl Owners {
    pub(super) fn handed(&self) -> HandedOwners {
        HandedOwners { last: self.last.load(Ordering::Relaxed), known: self.known.lock().clone() }
    }

    pub(super) fn inherit(&self, handed: HandedOwners) {
        self.last.store(handed.last, Ordering::Relaxed);
        *self.known.lock() = handed.known;
    }

    /// Learns the kind of an owner from the system call in which `thread` waits for a lock. FUSE omits it.
    pub(super) async fn learn_kind(&self, number: u64, thread: u32) {
        /// `F_SETLK`, `F_SETLKW`, and their variants for large files in 32-bit programs.
        const OF_PROCESS: [u64; 4] = [6, 7, 13, 14];
        if self.known.lock().get(&number).is_none_or(|owner| owner.is_process.is_some()) {
            return;
        }
        let is_process = SystemCall::of(thread).await.is_some_and(|call| OF_PROCESS.contains(&call.args[1]));
        if let Some(owner) = self.known.lock().get_mut(&number) {
            owner.is_process = Some(is_process);
        }
    }

    pub(super) fn is_process(&self, number: u64) -> bool {
        self.known.lock().get(&number).is_some_and(|owner| owner.is_process == Some(true))
    }

    fn new_id(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the owner with this number, and notes that it is about to lock `range` of `inode` through the
    /// open file `handle`. An owner has the same id on all files, so that the cluster can detect owners that
    /// wait for each other.
    pub(super) fn locking(&self, number: u64, inode: InodeId, handle: u64, range: LockRange) -> LockOwner {
        let mut known = self.known.lock();
        let owner =
            known.entry(number).or_insert_with(|| OwnerLocks { id: self.new_id(), ..OwnerLocks::default() });
        let asked = owner.files.entry(inode).or_default().entry(handle).or_insert(range);
        *asked = around(*asked, range);
        LockOwner { kind: LockKind::Posix, id: owner.id }
    }

    /// Notes that an owner has closed a file, but still holds its locks until a late unlock. If the owner
    /// locks the file again before that unlock, the owner keeps its id.
    pub(super) fn stay(&self, number: u64, owner: LockOwner, inode: InodeId) {
        let mut known = self.known.lock();
        let same =
            known.entry(number).or_insert_with(|| OwnerLocks { id: owner.id, ..OwnerLocks::default() });
        if same.id == owner.id {
            same.files.entry(inode).or_default();
        }
    }

    /// Called when a file has no late unlock left. Forgets the owners that have closed the file and have
    /// requested no lock since.
    pub(super) fn late_unlocks_done(&self, inode: InodeId) {
        self.known.lock().retain(|_, owner| {
            if owner.files.get(&inode).is_some_and(BTreeMap::is_empty) {
                owner.files.remove(&inode);
            }
            !owner.files.is_empty()
        });
    }

    /// The owner with this number, if it has requested locks on the file.
    pub(in crate::fs) fn on(&self, number: u64, inode: InodeId) -> Option<LockOwner> {
        let known = self.known.lock();
        let owner = known.get(&number).filter(|owner| owner.files.contains_key(&inode))?;
        Some(LockOwner { kind: LockKind::Posix, id: owner.id })
    }

    /// The owner with this number, for a query. An unknown number gets a new owner without locks.
    pub(super) fn asking(&self, number: u64) -> LockOwner {
        let id = self.known.lock().get(&number).map(|owner| owner.id);
        LockOwner { kind: LockKind::Posix, id: id.unwrap_or_else(|| self.new_id()) }
    }

    /// Notes that an owner has closed a file. Returns the owner if it had requested locks on the file.
    pub(super) fn leave(&self, number: u64, inode: InodeId) -> Option<LockOwner> {
        leave(&mut self.known.lock(), number, inode)
    }

    /// Notes that the open file `handle` is gone. Returns the locks that the owner `number` must give back.
    /// The list is empty if that owner has requested no lock through `handle`.
    pub(super) fn closed(&self, number: u64, inode: InodeId, handle: u64) -> Vec<Unlock> {
        let mut known = self.known.lock();
        let Some(owner) = known.get_mut(&number) else { return Vec::new() };
        let Some(through) = owner.files.get_mut(&inode) else { return Vec::new() };
        if through.remove(&handle).is_none() {
            return Vec::new();
        }
        let id = owner.id;
        let ranges: Vec<_> = match through.values().copied().reduce(around) {
            Some(asked) => LockRange::WHOLE.without(asked).collect(),
            None => {
                leave(&mut known, number, inode);
                vec![LockRange::WHOLE]
            }
        };
        let owner = LockOwner { kind: LockKind::Posix, id };
        ranges.into_iter().map(|range| Unlock { inode, owner, range }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(1);
    const B: InodeId = InodeId(2);

    fn range(first: u64, last: u64) -> LockRange {
        LockRange { first, last }
    }

    #[test]
    fn a_reused_number_is_a_new_owner() {
        let owners = Owners::default();
        let locking = |number, inode| owners.locking(number, inode, 1, LockRange::WHOLE);
        let first = locking(7, A);
        assert_eq!(locking(7, B), first, "one process, two files");
        assert_ne!(locking(8, A), first);
        assert_eq!((owners.on(7, A), owners.on(8, B)), (Some(first), None));
        assert_eq!(owners.leave(7, A), Some(first));
        assert_eq!((owners.leave(7, A), owners.asking(7)), (None, first));
        assert_eq!(owners.leave(7, B), Some(first));
        assert_ne!(owners.asking(7), first);
        owners.stay(7, first, A);
        assert_eq!((locking(7, A), owners.leave(7, A)), (first, Some(first)));
        assert_ne!(locking(7, A), first);
        // The kernel reuses the number of a process that is gone.
        owners.leave(7, A);
        owners.stay(7, first, A);
        owners.late_unlocks_done(B);
        assert_eq!(owners.asking(7), first);
        owners.late_unlocks_done(A);
        assert_ne!(locking(7, A), first);
    }

    /// The kernel gives a new open file the owner number of an old one, and reports the end of the old one
    /// only later. The new open file keeps its locks.
    #[test]
    fn closing_an_open_file_keeps_the_locks_of_the_next_one_with_its_owner_number() {
        let owners = Owners::default();
        let first = owners.locking(7, A, 1, range(0, 99));
        assert_eq!(owners.locking(7, A, 2, range(50, 59)), first);
        owners.locking(7, A, 2, range(40, 44));
        let ranges = |handle| {
            let unlocks = owners.closed(7, A, handle);
            assert!(unlocks.iter().all(|unlock| (unlock.inode, unlock.owner) == (A, first)));
            unlocks.into_iter().map(|unlock| unlock.range).collect::<Vec<_>>()
        };
        assert_eq!(ranges(1), [range(0, 39), range(60, u64::MAX)]);
        assert!(ranges(1).is_empty());
        assert_eq!(owners.on(7, A), Some(first));
        assert_eq!(ranges(2), [LockRange::WHOLE]);
        // The kernel has reported the end of the open file before it reuses the number. So the next open file
        // with that number is a new owner.
        assert_ne!(owners.locking(7, A, 3, LockRange::WHOLE), first);
    }
}

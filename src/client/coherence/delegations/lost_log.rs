//! Reports to programs that changes of the holder's log have not reached their place. By then, the calls that
//! made these changes have long returned, so later calls must fail instead.
//!
//! Holds: calls on other inodes do not fail. For each inode that lacks a change, for its directory, and for
//! the root, which stands for the whole filesystem, each of these calls fails once:
//!
//! - the next sync;
//! - the next sync through each descriptor that was open at the time of the loss.
//!
//! So does the next rename or link of an incomplete file, unless a sync of it has reported the loss before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::ClientError;
use crate::types::{InodeId, ROOT_INODE};

/// Limits each set of inodes in [`Losses`]. If a set is larger than this when another loss happens, the set
/// is emptied before the new inodes are added.
const INODES_MAX: usize = 1 << 18;

/// Each open file or directory has such a mark. The mark counts the losses of written-back changes that need
/// no report there: they came before the open, or a sync has reported them. See
/// [`Client::sync_changes`](crate::Client::sync_changes).
#[doc(hidden)]
#[derive(Debug)]
pub struct SyncMark(AtomicU64);

impl Clone for SyncMark {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.0.load(Ordering::Relaxed)))
    }
}

#[derive(Debug, Default)]
pub(super) struct Losses {
    count: u64,
    /// For each inode: the number of its last loss, and true until a sync has reported that loss.
    inodes: BTreeMap<InodeId, (u64, bool)>,
    /// Inodes whose next rename or link fails, because they may lack lost writes. Otherwise a program could
    /// rename such an incomplete file over a good one.
    incomplete: BTreeSet<InodeId>,
}

fn fail_if(is_lost: bool) -> Result<(), ClientError> {
    const LOST: &str = "earlier changes could not be written back to their place: \
                        the log has the reason, and names any conflict copies";
    if is_lost { Err(std::io::Error::other(LOST).into()) } else { Ok(()) }
}

impl Losses {
    pub(super) fn add(
        &mut self,
        inodes: impl Iterator<Item = InodeId>,
        incomplete: impl IntoIterator<Item = InodeId>,
    ) {
        if self.inodes.len() > INODES_MAX {
            self.inodes.clear();
            self.incomplete.clear();
        }
        self.count += 1;
        self.inodes.extend(inodes.chain([ROOT_INODE]).map(|inode| (inode, (self.count, true))));
        self.incomplete.extend(incomplete);
    }

    pub(super) const fn mark(&self) -> SyncMark {
        SyncMark(AtomicU64::new(self.count))
    }

    pub(super) fn is_any_since(&self, mark: &SyncMark) -> bool {
        mark.0.load(Ordering::Relaxed) < self.count
    }

    pub(super) fn has_incomplete(&self) -> bool {
        !self.incomplete.is_empty()
    }

    pub(super) fn tell_sync(&mut self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        self.incomplete.remove(&inode);
        let known = mark.0.swap(self.count, Ordering::Relaxed);
        fail_if(
            self.inodes
                .get_mut(&inode)
                .is_some_and(|(last, is_untold)| std::mem::take(is_untold) || known < *last),
        )
    }

    /// Fails a close if changes of the file were lost while it was open. This error does not count as the
    /// report of the loss, so the next sync still fails.
    pub(super) fn tell_close(&self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        fail_if(self.inodes.get(&inode).is_some_and(|(last, _)| mark.0.load(Ordering::Relaxed) < *last))
    }

    /// Call this before an update gives a new name to the inode `named`. Fails once if it is incomplete.
    pub(super) fn tell_change(&mut self, named: Option<InodeId>) -> Result<(), ClientError> {
        fail_if(named.is_some_and(|inode| self.incomplete.remove(&inode)))
    }
}

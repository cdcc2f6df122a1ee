//! Reports to programs that the owner's log was lost. By then, the calls that made the lost changes have long
//! returned, so later calls must fail instead.
//!
//! Holds: after a loss, each of these calls fails once:
//!
//! - the next change of a name;
//! - the next sync;
//! - the next sync through each descriptor that was open at the time of the loss;
//! - the next sync of each inode that the log had changed;
//! - the next rename or link of each such inode, unless a sync of the inode has reported the loss before.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use super::super::ClientError;
use crate::types::InodeId;

/// Limits each set of inodes in [`Losses`]. If a set is larger than this when another loss happens, the set
/// is emptied before the new inodes are added.
const INODES_MAX: usize = 1 << 18;

/// Each open file or directory has such a mark. The mark counts the losses of written-back changes that need
/// no report there: they came before the open, or a sync has reported them. See
/// [`Client::sync_changes`](crate::client::Client::sync_changes).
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
    /// Inodes whose next sync fails.
    inodes: BTreeSet<InodeId>,
    /// Inodes whose next rename or link fails, because they may lack lost writes. Otherwise a program could
    /// rename such an incomplete file over a good one.
    incomplete: BTreeSet<InodeId>,
    fails_sync: bool,
    fails_change: bool,
}

fn fail_if(is_lost: bool) -> Result<(), ClientError> {
    const LOST: &str = "earlier changes could not be written back and may be lost: check the newest files; \
                        the log has the reason";
    if is_lost { Err(std::io::Error::other(LOST).into()) } else { Ok(()) }
}

impl Losses {
    pub(super) fn add(&mut self, inodes: &BTreeSet<InodeId>) {
        for unreported in [&mut self.inodes, &mut self.incomplete] {
            if unreported.len() > INODES_MAX {
                unreported.clear();
            }
            unreported.extend(inodes);
        }
        (self.count, self.fails_sync, self.fails_change) = (self.count + 1, true, true);
    }

    pub(super) const fn mark(&self) -> SyncMark {
        SyncMark(AtomicU64::new(self.count))
    }

    pub(super) fn is_any_since(&self, mark: &SyncMark) -> bool {
        mark.0.load(Ordering::Relaxed) < self.count
    }

    /// True if a change of a name may have to report a loss.
    pub(super) fn may_fail_change(&self) -> bool {
        self.fails_change || self.has_incomplete()
    }

    pub(super) fn has_incomplete(&self) -> bool {
        !self.incomplete.is_empty()
    }

    pub(super) fn tell_sync(&mut self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        self.incomplete.remove(&inode);
        let is_news = mark.0.swap(self.count, Ordering::Relaxed) < self.count;
        fail_if(is_news | self.inodes.remove(&inode) | std::mem::take(&mut self.fails_sync))
    }

    /// Fails a close if changes of the file were lost while it was open. This error does not count as the
    /// report of the loss, so the next sync still fails.
    pub(super) fn tell_close(&self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        fail_if(self.is_any_since(mark) && self.inodes.contains(&inode))
    }

    /// Call this before an update that changes a name. The first such call after a loss fails. `named` is the
    /// inode to which the update gives a new name; the call also fails once if that inode is in `incomplete`.
    pub(super) fn tell_change(&mut self, named: Option<InodeId>) -> Result<(), ClientError> {
        let is_incomplete = named.is_some_and(|inode| self.incomplete.remove(&inode));
        fail_if(is_incomplete | std::mem::take(&mut self.fails_change))
    }
}

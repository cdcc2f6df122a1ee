//! The record of changes that were lost after their calls had returned: unpublished bytes of open files, and
//! steps of the write-back log.
//!
//! It works like `errseq_t` of Linux. Losses are numbered, each inode has the number of its last one, and
//! each descriptor a cursor ([`SyncMark`]). A loss is entered for its inodes, for the directories above them,
//! and for the root, which stands for the whole filesystem.
//! Holds: the next sync of each of these fails, and so does the next one through each descriptor that was
//! open. Calls on other inodes do not fail, unless the directories are unknown or the record overflows.

pub(crate) mod conflict_copies;
pub(crate) mod handed;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::ClientError;
use crate::types::{InodeId, ROOT_INODE, SessionId};
use crate::wire::Applied;

/// Beyond this many inodes, their entries merge into one that holds for every inode.
const INODES_MAX: usize = 1 << 18;

/// The number of the last loss that needs no report through one descriptor. See
/// [`Client::sync_changes`](crate::Client::sync_changes).
#[derive(Debug)]
pub struct SyncMark(AtomicU64);

impl SyncMark {
    pub(crate) const fn at(number: u64) -> Self {
        Self(AtomicU64::new(number))
    }

    pub(crate) fn number(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Clone for SyncMark {
    fn clone(&self) -> Self {
        Self::at(self.number())
    }
}

/// Decides which error reports a loss.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum LossCause {
    /// Only the log of the program tells more.
    #[default]
    Logged,
    /// Bytes that were written in this session.
    Unpublished(SessionId),
    /// Bytes that were refused with this errno.
    Refused(i32),
}

impl LossCause {
    fn fail_if(self, is_lost: bool) -> Result<(), ClientError> {
        const LOST: &str = "earlier changes could not be stored in their place: \
                            the log has the reason, and names the files and any conflict copies";
        match self {
            _ if !is_lost => Ok(()),
            Self::Logged => Err(std::io::Error::other(LOST).into()),
            Self::Unpublished(session) => Err(ClientError::SessionExpired { session, applied: Applied::No }),
            Self::Refused(errno) => Err(std::io::Error::from_raw_os_error(errno).into()),
        }
    }
}

/// A loss, as it concerns one inode.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Loss {
    pub(crate) cause: LossCause,
    /// A program that writes on would leave zeros in the place of the lost bytes.
    pub(crate) leaves_gap: bool,
    /// The next rename or link fails, so that the incomplete file does not replace a good one.
    pub(crate) bars_rename: bool,
    /// A sync has already failed for these bytes, so later openers need no report.
    pub(crate) is_reported: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    last: u64,
    last_gap: u64,
    is_unreported: bool,
    cause: LossCause,
}

#[derive(Debug, Default)]
pub(crate) struct LossRecord {
    last: u64,
    /// Lost changes, for the statistics and the unmount.
    count: u64,
    inodes: BTreeMap<InodeId, Entry>,
    /// The entry of all other inodes.
    merged: Entry,
    incomplete: BTreeSet<InodeId>,
    /// The directories of a loss are unknown, so the next sync of any directory reports it.
    has_unplaced: bool,
}

impl LossRecord {
    /// Enters a loss for one inode alone.
    pub(crate) fn add(&mut self, inode: InodeId, loss: Loss) {
        if self.inodes.len() >= INODES_MAX {
            let merged = Entry { last: self.last, last_gap: self.last, ..Entry::default() };
            self.inodes.retain(|inode, _| *inode == ROOT_INODE);
            self.merged = merged;
            self.incomplete = BTreeSet::new();
            self.has_unplaced = true;
        }
        self.last += 1;
        let entry = self.inodes.entry(inode).or_insert(self.merged);
        entry.last = self.last;
        entry.cause = loss.cause;
        entry.is_unreported |= !loss.is_reported;
        if loss.leaves_gap {
            entry.last_gap = self.last;
        }
        self.incomplete.extend(loss.bars_rename.then_some(inode));
    }

    /// Counts lost changes, and enters them for the root and the directories above them, if any are known.
    pub(crate) fn add_below(&mut self, dirs: &[InodeId], count: u64) {
        self.count += count;
        self.has_unplaced |= dirs.is_empty();
        dirs.iter().chain([&ROOT_INODE]).for_each(|dir| self.add(*dir, Loss::default()));
    }

    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// The number of the last loss.
    pub(crate) const fn last(&self) -> u64 {
        self.last
    }

    /// The number of the inode's last loss.
    pub(crate) fn last_of(&self, inode: InodeId) -> u64 {
        self.entry(inode).last
    }

    fn entry(&self, inode: InodeId) -> Entry {
        self.inodes.get(&inode).copied().unwrap_or(self.merged)
    }

    /// The cursor of a new descriptor. It lies before a loss that no sync has reported, because databases
    /// write through one descriptor and sync through another.
    pub(crate) fn mark_for(&self, inode: InodeId) -> SyncMark {
        let entry = self.entry(inode);
        SyncMark::at(entry.last.saturating_sub(entry.is_unreported.into()))
    }

    /// The result of a sync. Only this counts as the report of a loss.
    pub(crate) fn report(&mut self, inode: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        let entry = self.entry(inode);
        let known = mark.0.swap(self.last, Relaxed);
        self.incomplete.remove(&inode);
        self.inodes.entry(inode).and_modify(|entry| entry.is_unreported = false);
        entry.cause.fail_if(entry.is_unreported || known < entry.last)
    }

    /// As [`Self::report`], for a directory.
    pub(crate) fn report_below(&mut self, dir: InodeId, mark: &SyncMark) -> Result<(), ClientError> {
        self.report(dir, mark)?;
        LossCause::Logged.fail_if(dir != ROOT_INODE && std::mem::take(&mut self.has_unplaced))
    }

    /// Fails if the inode has a loss after the one with the number `known`.
    pub(crate) fn check(&self, inode: InodeId, known: u64) -> Result<(), ClientError> {
        let entry = self.entry(inode);
        entry.cause.fail_if(known < entry.last)
    }

    /// As [`Self::check`], for losses that [leave a gap](Loss::leaves_gap).
    pub(crate) fn check_write(&self, inode: InodeId, known: u64) -> Result<(), ClientError> {
        let entry = self.entry(inode);
        entry.cause.fail_if(known < entry.last_gap)
    }

    pub(crate) fn has_incomplete(&self) -> bool {
        !self.incomplete.is_empty()
    }

    /// Call this before the inode gets a new name. See [`Loss::bars_rename`].
    pub(crate) fn check_rename(&mut self, inode: InodeId) -> Result<(), ClientError> {
        LossCause::Logged.fail_if(self.incomplete.remove(&inode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflow_hides_no_loss_from_an_open_descriptor_or_from_the_root() {
        let mut record = LossRecord::default();
        let file = InodeId(7);
        let open = record.mark_for(file);
        record.add(file, Loss { leaves_gap: true, ..Loss::default() });
        record.add_below(&[InodeId(6)], 1);
        (100..).take(INODES_MAX).for_each(|inode| record.add(InodeId(inode), Loss::default()));
        assert!(record.inodes.len() < 10);
        record.check_write(file, open.number()).unwrap_err();
        for (inode, mark) in [(file, open), (ROOT_INODE, record.mark_for(ROOT_INODE))] {
            record.report(inode, &mark).unwrap_err();
            record.report(inode, &mark).unwrap();
        }
    }
}

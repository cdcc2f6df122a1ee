//! Commits a change: a small one whole, a long one as its new extents and a list of tasks.
//!
//! New extents are stored at once, among the old ones that they replace. So no task refers to a block.

use std::ops::Range;

use super::change::ExtentChange;
use super::count;
use super::overtake::overtake;
use super::records::{EditLock, Task, Work, lock_key, task_key};
use super::view::Edited;
use crate::namespace::contents::extents::{self, Edit, Used};
use crate::namespace::store::level_record;
use crate::namespace::store::records::read;
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{MemoryView, Txn, ViewError};
use crate::types::{Extent, FsError, InodeId, Level};

/// Changes the extents of a file. Returns by how much its used bytes change. Call this before any other
/// write, because it may defer the update with [`FsError::TooManyInFlight`].
pub(in crate::namespace) fn apply(txn: &mut Txn<'_>, file: InodeId, change: ExtentChange) -> Step<Used> {
    // A step of a batch cannot wait. So a holder does not log a long change, but sends it by itself.
    let is_holder = !txn.records.is_authoritative;
    if !(txn.deferrable.is_some() || is_holder) || level_record::level(&txn.records)?.0 < Level::LONG_EDITS {
        return Ok(change.at_once(&txn.records, file)?);
    }
    let used = txn.any_inode(file)?.map_or(0, |inode| inode.used);
    if !is_holder && let Some(EditLock::Rewriting { surplus }) = read(&txn.records, &lock_key(file))? {
        if count::is_long(&Edited(&txn.records), (file, used), &change)? {
            return Err(FsError::TooManyInFlight.into());
        }
        return Ok(overtake(&txn.records, file, surplus, change)?);
    }
    if !count::is_long(&txn.records, (file, used), &change)? {
        return Ok(change.at_once(&txn.records, file)?);
    }
    let request = txn.deferrable.ok_or(FsError::TooManyInFlight)?;
    let change = match change {
        ExtentChange::Copy { from, size } if from == file => ExtentChange::Cut(size..u64::MAX),
        other => other,
    };
    let replaced = change.replaced();
    let removed = count::covered(txn, request, file, &replaced)?;
    let copied = match change {
        ExtentChange::Copy { from, size } => {
            count::covered(txn, request, from, std::slice::from_ref(&(0..size)))?
        }
        _ => 0,
    };
    let mut commit = Commit { edit: Edit::new(&txn.records, file), tasks: Vec::new(), added: copied };
    commit.plan(&txn.records, change, &replaced)?;
    for task in &commit.tasks {
        txn.records.put(&task_key(file, task), task)?;
    }
    let used = Used(i128::from(commit.added) - i128::from(removed));
    let surplus = commit.edit.write_counts()?.0 - used.0;
    txn.records.put(&lock_key(file), &EditLock::Rewriting { surplus })?;
    Ok(used)
}

struct Commit<'r, 'v> {
    edit: Edit<'r, 'v>,
    tasks: Vec<Task>,
    /// The bytes that extents will cover in the replaced ranges.
    added: u64,
}

impl Commit<'_, '_> {
    fn plan(
        &mut self,
        records: &Overlay<'_>,
        change: ExtentChange,
        replaced: &[Range<u64>],
    ) -> Result<(), ViewError> {
        match change {
            ExtentChange::Write(pieces) => {
                pieces.iter().for_each(|piece| self.edit.mention(piece));
                self.replace(replaced, visible(pieces)?)?;
            }
            ExtentChange::Replace(pieces) => self.replace(replaced, pieces)?,
            ExtentChange::Cut(_) => self.replace(replaced, Vec::new())?,
            ExtentChange::Copy { from, size } => {
                self.replace(replaced, Vec::new())?;
                if size > 0 {
                    self.leave(0, size, Work::Copy(from));
                    records.put(&lock_key(from), &EditLock::Copied)?;
                }
            }
            ExtentChange::Fill(range) => {
                self.added = range.end - range.start;
                self.leave(range.start, range.end, Work::Fill);
            }
            ExtentChange::Collapse(range) => {
                self.replace(replaced, Vec::new())?;
                self.leave(range.end, u64::MAX, Work::Lower(range.end - range.start));
            }
            ExtentChange::Insert { hole, size } => {
                self.edit.split(hole.start)?;
                self.replace(replaced, Vec::new())?;
                self.leave(hole.start, size, Work::Raise { by: hole.end - hole.start, window: size });
            }
        }
        Ok(())
    }

    /// Stores `pieces`, which lie in `ranges`, and leaves all other keys of the ranges to be deleted.
    fn replace(&mut self, ranges: &[Range<u64>], pieces: Vec<Extent>) -> Result<(), ViewError> {
        // All splits come first, while no extents overlap.
        ranges.iter().flat_map(|range| [range.start, range.end]).try_for_each(|at| self.edit.split(at))?;
        let mut pieces = pieces.into_iter().peekable();
        for range in ranges {
            let mut after = range.start;
            while let Some(piece) = pieces.next_if(|piece| piece.end() <= range.end) {
                self.edit.put_over(&piece)?;
                self.added += piece.len;
                self.leave(after, piece.end() - 1, Work::Delete);
                after = piece.end();
            }
            self.leave(after, range.end, Work::Delete);
        }
        Ok(())
    }

    fn leave(&mut self, after: u64, last: u64, work: Work) {
        self.tasks.extend((after < last).then_some(Task { after, last, work }));
    }
}

/// The extents that writing `pieces` leaves in an empty file.
fn visible(pieces: Vec<Extent>) -> Result<Vec<Extent>, ViewError> {
    let empty = MemoryView::default();
    let file = InodeId(0);
    let scratch = Txn::new(&empty);
    let mut edit = Edit::new(&scratch.records, file);
    pieces.into_iter().try_for_each(|piece| edit.insert(piece))?;
    Ok(extents::touching(&scratch.records, file, 0, u64::MAX, usize::MAX)?.0)
}

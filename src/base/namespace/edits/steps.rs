//! The leader's commands that carry out the tasks of a long edit.
//!
//! Holds: a step changes no inode and no byte that a reader sees, so it recalls no lease.

use super::records::{Count, EditLock, Task, Work, all_locks, ending_in, lock_key, step_extents, tasks};
use crate::namespace::contents::extents::{self, Edit};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, read};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::txn::{Overlay, Step};
use crate::namespace::{Txn, View, ViewError};
use crate::types::{Extent, InodeId, UpdateReply};

/// What a step does for a locked file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The client drives the count. Two steps without an update between them give it up.
    Counting,
    /// It rewrites some extents.
    Rewriting,
}

/// The files that need steps, in the order of their ids.
///
/// # Errors
/// When the view cannot be read.
pub fn in_progress(view: &dyn View) -> Result<Vec<(InodeId, Phase)>, ViewError> {
    let mut all = Vec::new();
    for (key, lock) in page(view, &all_locks(), usize::MAX)? {
        let phase = match EditLock::decode(&lock)? {
            EditLock::Counting(_) => Phase::Counting,
            EditLock::Rewriting { .. } => Phase::Rewriting,
            EditLock::Copied => continue,
        };
        all.extend(keys::first(&key[1..]).map(|file| (InodeId(file), phase)));
    }
    Ok(all)
}

pub(in crate::namespace) fn step(txn: &Txn<'_>, file: InodeId) -> Step<UpdateReply> {
    let records = &txn.records;
    let key = lock_key(file);
    let next = match read(records, &key)? {
        None | Some(EditLock::Copied) => return Ok(UpdateReply::Done),
        Some(EditLock::Counting(count)) => {
            (!count.is_idle).then_some(EditLock::Counting(Count { is_idle: true, ..count }))
        }
        Some(EditLock::Rewriting { surplus }) => {
            let surplus = surplus.saturating_add(rewrite(records, file)?);
            (!page(records, &tasks(file), 1)?.is_empty()).then_some(EditLock::Rewriting { surplus })
        }
    };
    next.map_or_else(|| records.delete(&key), |lock| records.put(&key, &lock))?;
    Ok(UpdateReply::Done)
}

/// Works on the first tasks. Returns by how much the covered bytes have changed.
fn rewrite(records: &Overlay<'_>, file: InodeId) -> Result<i128, ViewError> {
    let mut edit = Edit::new(records, file);
    let mut cost = 0;
    for (key, task) in page(records, &tasks(file), step_extents())? {
        let mut task = Task::decode(&task)?;
        while task.after < task.last && cost < step_extents() {
            cost += 1 + advance(records, &mut edit, file, &mut task)?;
        }
        if task.after < task.last {
            records.put(&key, &task)?;
            break;
        }
        records.delete(&key)?;
        if let Work::Copy(from) = task.work {
            records.delete(&lock_key(from))?;
        }
    }
    Ok(edit.write_counts()?.0)
}

/// Does a part of a task, and takes it out of the task. Returns the number of extents that it has read.
fn advance(
    records: &Overlay<'_>,
    edit: &mut Edit<'_, '_>,
    file: InodeId,
    task: &mut Task,
) -> Result<usize, ViewError> {
    let Task { after, last, work } = *task;
    let limit = step_extents();
    let (found, more) = match work {
        Work::Delete | Work::Lower(_) => ending(records, file, after, last)?,
        Work::Raise { window, .. } => ending(records, file, after.max(last.saturating_sub(window)), last)?,
        Work::Fill => extents::touching(records, file, after, last, limit)?,
        Work::Copy(from) => extents::touching(records, from, after, last, limit)?,
    };
    let page_end = if more { found.last() } else { None };
    let reached = page_end.map_or(last, Extent::end);
    match work {
        Work::Delete => found.iter().try_for_each(|extent| edit.delete(extent))?,
        Work::Lower(by) => carry(edit, &found, |end| end.checked_sub(by))?,
        Work::Fill => edit.fill(after, reached)?,
        Work::Copy(_) => found.iter().try_for_each(|extent| edit.put(&extents::part(extent, after, last)))?,
        Work::Raise { by, mut window } => {
            if more {
                window = window.min(last - after) / 2;
            } else {
                carry(edit, &found, |end| end.checked_add(by))?;
                task.last = after.max(last.saturating_sub(window));
                window = window.saturating_mul(if 2 * found.len() <= limit { 2 } else { 1 });
            }
            task.work = Work::Raise { by, window: window.max(1) };
            return Ok(found.len());
        }
    }
    task.after = reached;
    Ok(found.len())
}

/// The first extents that end in `after + 1..=last`, and whether there are more.
fn ending(view: &dyn View, file: InodeId, after: u64, last: u64) -> Result<(Vec<Extent>, bool), ViewError> {
    let limit = step_extents();
    let found = page(view, &ending_in(file, after, last), limit + 1)?;
    let first = found.iter().take(limit).map(|(key, value)| extents::from_record(key, value));
    Ok((first.collect::<Result<_, _>>()?, found.len() > limit))
}

/// Moves extents. `to` turns an old end into the new one.
fn carry(edit: &mut Edit<'_, '_>, all: &[Extent], to: impl Fn(u64) -> Option<u64>) -> Result<(), ViewError> {
    all.iter().try_for_each(|extent| edit.delete(extent))?;
    all.iter().try_for_each(|extent| {
        let offset = to(extent.end()).and_then(|end| end.checked_sub(extent.len));
        let offset = offset.ok_or_else(|| corrupt("a long edit moves an extent out of its file".into()))?;
        edit.put(&Extent { offset, ..extent.clone() })
    })
}

//! Shows the extents of a file as they will be when its tasks are done.
//!
//! Clients get their records through this view, so they know nothing of long edits. A hole that is yet to
//! be reserved shows as a hole, which has the same bytes.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::records::{Task, Work, deletion_of, deletions, ending_in, final_task, lock_key};
use crate::namespace::contents::extents;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, StoredExtent};
use crate::namespace::store::view::scan;
use crate::namespace::{View, ViewError};
use crate::types::InodeId;

/// The tasks that a scan reads at a time. More than one, so that a final task comes with its deletion.
const TASKS_MAX: usize = 4;

/// A view whose scans of a file's extents show the outcome of its long edit. A `get` does so only if all
/// tasks delete.
pub struct Edited<'v>(pub &'v dyn View);

/// The stored extents of `file` in the bytes `after..last`, which belong `shift` bytes further up.
struct Segment {
    file: InodeId,
    after: u64,
    last: u64,
    shift: i128,
}

fn shifted(offset: u64, by: i128) -> u64 {
    u64::try_from((i128::from(offset) + by).max(0)).unwrap_or(u64::MAX)
}

/// Where the next extents that end above `done` are, in their final order. Also returns the `done` for more.
fn segments(view: &dyn View, file: InodeId, done: u64) -> Result<(Vec<Segment>, Option<u64>), ViewError> {
    let final_task = final_task(view, file)?;
    // Extents that are yet to move may lie anywhere.
    let mut done = if final_task.is_some() { 0 } else { done };
    let mut all = deletions(view, file, done, TASKS_MAX)?;
    let mut segments = Vec::new();
    let has_more = all.len() == TASKS_MAX && final_task.is_none();
    all.extend(final_task);
    all.sort_by_key(|task| task.after);
    for Task { after, last, work } in all {
        let (from, shift, end) = match work {
            Work::Fill => continue,
            Work::Delete => (None, 0, last),
            Work::Lower(by) => (Some(file), -i128::from(by), last),
            Work::Raise { by, .. } => (Some(file), by.into(), last),
            Work::Copy(from) => (Some(from), 0, u64::MAX),
        };
        segments.push(Segment { file, after: done, last: after, shift: 0 });
        segments.extend(from.map(|file| Segment { file, after, last, shift }));
        done = done.max(end);
    }
    segments.extend((!has_more).then_some(Segment { file, after: done, last: u64::MAX, shift: 0 }));
    Ok((segments, has_more.then_some(done)))
}

impl View for Edited<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match keys::subject(key).zip(keys::second(key)) {
            Some((file, end)) if key[0] == keys::EXTENT && deletion_of(self.0, file, end)?.is_some() => {
                Ok(None)
            }
            _ => self.0.get(key),
        }
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let edited = match keys::subject(from) {
            Some(file) if from[0] == keys::EXTENT && self.0.get(&lock_key(file))?.is_some() => file,
            _ => return self.0.scan(from, to, each),
        };
        let skipped = from.get(..17).and_then(keys::second).map_or(0, |end| end.saturating_sub(1));
        let mut flow = ControlFlow::Continue(());
        let mut next = Vec::new().into_iter();
        let mut more = Some(skipped);
        while flow.is_continue() {
            let Some(Segment { file, after, last, shift }) = next.next() else {
                let Some(done) = more else { break };
                let (found, rest) = segments(self.0, edited, done)?;
                next = found.into_iter();
                more = rest;
                continue;
            };
            let start = after.max(shifted(skipped, -shift));
            if start >= last {
                continue;
            }
            // The extents of a copied file are not split at the edges.
            let is_copied = file != edited;
            scan(self.0, &ending_in(file, start, if is_copied { u64::MAX } else { last }), |key, value| {
                let mut extent = extents::from_record(key, value)?;
                if extent.offset >= last {
                    return Ok(ControlFlow::Break(()));
                }
                if is_copied {
                    extent = extents::part(&extent, after, last);
                }
                let key = keys::extent(edited, shifted(extent.end(), shift));
                if &key[..] >= to {
                    flow = ControlFlow::Break(());
                } else if &key[..] >= from {
                    flow = each(&key, &StoredExtent { len: extent.len, source: extent.source }.encode());
                }
                Ok(flow)
            })?;
        }
        Ok(())
    }
}

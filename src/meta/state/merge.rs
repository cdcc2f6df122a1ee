//! A k-way merge, which reads several sorted runs as one sequence of records.
//!
//! Holds: keys ascend; if several runs have a key, the newest one counts. Deleted keys are passed on.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::page::{PageRecord, RecordPage};
use super::sorted_run::{Caching, RunStore, SortedRun};
use crate::namespace::Key;

/// A place in a run.
struct Cursor<'a> {
    run: &'a SortedRun,
    page_index: usize,
    page: RecordPage,
    index: usize,
}

impl Cursor<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.page.record(self.index).map(|(key, _)| key)
    }
}

/// Calls `each` for the records of `stack`, which come oldest first, from the key `from` on.
pub(super) fn merge(
    runs: &RunStore,
    stack: &[Arc<SortedRun>],
    from: &Key,
    caching: Caching,
    each: &mut dyn FnMut(PageRecord<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, String> {
    let mut cursors = Vec::with_capacity(stack.len());
    for run in stack.iter().rev() {
        let page_index = run.page_of(from);
        let page = runs.page(run, page_index, caching)?;
        cursors.push(Cursor { run, page_index, index: page.seek(from), page });
    }
    loop {
        for cursor in &mut cursors {
            if cursor.index == cursor.page.count() && cursor.page_index + 1 < cursor.run.pages.len() {
                cursor.page_index += 1;
                cursor.index = 0;
                cursor.page = runs.page(cursor.run, cursor.page_index, caching)?;
            }
        }
        // The two lowest keys. Of equal keys, that of the newer run comes first.
        let mut lowest = None;
        let mut second = None;
        for found in cursors.iter().enumerate().filter_map(|(at, cursor)| Some((cursor.key()?, at))) {
            if lowest.is_none_or(|lowest| found < lowest) {
                second = lowest.replace(found);
            } else if second.is_none_or(|second| found < second) {
                second = Some(found);
            }
        }
        let Some((key, at)) = lowest else { return Ok(ControlFlow::Continue(())) };
        if let Some((_, outdated)) = second.filter(|(other, _)| *other == key) {
            cursors[outdated].index += 1;
            continue;
        }
        let mut index = cursors[at].index;
        while let Some(record) = cursors[at].page.record(index)
            && second.is_none_or(|(other, _)| record.0 < other)
        {
            if each(record).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            index += 1;
        }
        cursors[at].index = index;
    }
}

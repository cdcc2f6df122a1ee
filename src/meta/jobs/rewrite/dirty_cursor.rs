//! Goes round a queue of dirty ranges in the namespace, and finds those that are due.

use std::time::Duration;

use crate::namespace::pending;
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::types::Timestamp;
use crate::types::pending::{Dirty, Queue};
use crate::wire::RpcError;

/// The ranges that are read under one lock, and the number of such pages in one call.
const PAGE: usize = 256;
const PAGES_MAX: usize = 8;

pub(super) struct DirtyCursor {
    queue: Queue,
    next: u64,
}

impl DirtyCursor {
    pub(super) const fn new(queue: Queue) -> Self {
        Self { queue, next: 0 }
    }

    /// The next ranges that have been due for `delay`, at most `limit`. No range has to wait for more than
    /// `wait_ms_max`: a later time comes from a wrong clock or an earlier policy, and counts as due.
    pub(super) fn due(
        &mut self,
        reader: &StateReader,
        delay: Duration,
        wait_ms_max: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Dirty)>, RpcError> {
        let now = runtime::wall_clock();
        let mut found = Vec::new();
        let latest = now.plus_millis(wait_ms_max.saturating_add(pending::SKEW_MS));
        for _ in 0..PAGES_MAX {
            let page = reader.read(|view, _| pending::dirty_ranges(view, self.queue, self.next, PAGE))?;
            for &(range, dirty) in &page {
                self.next = range.saturating_add(1);
                found
                    .extend((after(dirty.due, delay) <= now || dirty.due > latest).then_some((range, dirty)));
                if found.len() >= limit {
                    return Ok(found);
                }
            }
            if page.len() < PAGE {
                self.next = 0;
                break;
            }
        }
        Ok(found)
    }
}

pub(super) fn after(at: Timestamp, time: Duration) -> Timestamp {
    at.plus_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

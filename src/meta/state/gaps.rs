//! Remembers ranges in which scans have met only tombstones, so that later scans skip them.
//!
//! A deleted key stays until its section is rewritten. A queue is read from its head again and again, so each
//! scan would pass all that has left the queue. Holds: between two batches, a gap has no record.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::page::PageRecord;
use crate::namespace::Key;

/// A gap begins after this many deleted keys in a row. Fewer are passed faster than skipped.
const RUN_MIN: usize = if cfg!(test) { 2 } else { 32 };
/// With more gaps, the least recently used one is forgotten.
const GAPS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Gaps {
    ranges: Mutex<VecDeque<Range<Key>>>,
    /// Counts the batches. Changes only while `ranges` is locked.
    batches: AtomicU64,
}

impl Gaps {
    /// Ends each gap at its first new record. Call this once scans see `changes`, whose keys ascend.
    pub(super) fn trim(&self, changes: &[PageRecord<'_>]) {
        let keys: Vec<&[u8]> = changes.iter().filter_map(|(key, value)| value.map(|_| *key)).collect();
        let mut ranges = self.ranges.lock();
        self.batches.fetch_add(1, Ordering::SeqCst);
        for gap in ranges.iter_mut() {
            let next = keys.get(keys.partition_point(|key| **key < gap.start[..]));
            if let Some(key) = next.filter(|key| ***key < gap.end[..]) {
                gap.end = Key::from(*key);
            }
        }
    }

    pub(super) fn begin_scan(&self) -> Tombstones<'_> {
        Tombstones { gaps: self, batches: self.batches.load(Ordering::SeqCst), count: 0, start: None }
    }
}

/// The deleted keys that one scan has met since its last record.
pub(super) struct Tombstones<'a> {
    gaps: &'a Gaps,
    batches: u64,
    count: usize,
    start: Option<Key>,
}

impl Tombstones<'_> {
    /// Notes a deleted key. Returns a later key if the scan may continue there.
    pub(super) fn pass(&mut self, key: &[u8]) -> Option<Key> {
        self.count += 1;
        if !self.count.is_multiple_of(RUN_MIN) {
            return None;
        }
        let key = Key::from(key);
        let end = self.gaps.ranges.lock().iter().find(|gap| gap.contains(&key)).map(|gap| gap.end.clone());
        self.start.get_or_insert(key);
        end
    }

    /// Notes that the tombstones end at `key`.
    pub(super) fn end(&mut self, key: &[u8]) {
        self.count = 0;
        let Some(start) = self.start.take() else { return };
        let new = start..Key::from(key);
        let mut ranges = self.gaps.ranges.lock();
        if self.gaps.batches.load(Ordering::SeqCst) == self.batches {
            ranges.retain(|gap| gap.start < new.start || gap.end > new.end);
            ranges.truncate(GAPS_MAX - 1);
            ranges.push_front(new);
        }
    }
}

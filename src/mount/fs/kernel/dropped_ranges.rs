//! The ranges of a file in which `mapped_writes` skips pages that are written back late.
//!
//! Holds: no range stays here while the kernel may have a page of it that a program can change.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;

/// Maximum number of ranges: more than writes overtake a request that the kernel has queued.
const DROPPED_MAX: usize = 256;

/// Written ranges whose pages the kernel has not filled since their drop, the oldest first. What it writes
/// back there is older than the write.
#[derive(Debug, Default)]
pub(in crate::fs) struct DroppedRanges(Mutex<VecDeque<Range<u64>>>);

impl DroppedRanges {
    pub(in crate::fs) fn begin(&self, range: Range<u64>) -> Dropping<'_> {
        let mut ranges = self.0.lock();
        let excess = ranges.len().saturating_sub(DROPPED_MAX);
        ranges.drain(..excess);
        ranges.push_back(range.clone());
        Dropping(self, Some(range))
    }

    /// The ranges that overlap `range`.
    pub(in crate::fs) fn within(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        self.0.lock().iter().filter(|one| one.start < range.end && range.start < one.end).cloned().collect()
    }

    /// Notes that the kernel may have the pages that `range` touches.
    pub(in crate::fs) fn filled(&self, range: Range<u64>) {
        let (mut ranges, page_len) = (self.0.lock(), rustix::param::page_size() as u64);
        let pages = range.start - range.start % page_len..range.end.next_multiple_of(page_len);
        *ranges = ranges.drain(..).flat_map(|old| around(&old, &pages)).collect();
    }
}

/// A drop, with its range until the kernel has done it.
pub(in crate::fs) struct Dropping<'d>(&'d DroppedRanges, Option<Range<u64>>);

impl Dropping<'_> {
    pub(in crate::fs) fn done(mut self) {
        self.1.take();
    }
}

impl Drop for Dropping<'_> {
    fn drop(&mut self) {
        if let Some(range) = self.1.take() {
            self.0.filled(range);
        }
    }
}

/// The parts of `range` outside `gap`.
pub(in crate::fs) fn around(
    range: &Range<u64>,
    gap: &Range<u64>,
) -> impl Iterator<Item = Range<u64>> + use<> {
    let parts = [range.start..range.end.min(gap.start), range.start.max(gap.end)..range.end];
    parts.into_iter().filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_counts_as_dropped_until_its_page_is_filled_or_its_drop_fails() {
        let (dropped, page) = (DroppedRanges::default(), rustix::param::page_size() as u64);
        dropped.begin(10..3 * page).done();
        drop(dropped.begin(5 * page..6 * page));
        dropped.filled(page + 1..page + 2);
        assert_eq!(*dropped.0.lock(), [10..page, 2 * page..3 * page]);
    }
}

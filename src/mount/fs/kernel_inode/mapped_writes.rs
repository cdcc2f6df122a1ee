//! Lets a mapping and write(2) change the same page at the same time.
//!
//! The kernel drops the page before it sends the write. But another thread may use the mapping right then:
//!
//! ```text
//! write(2) of A ── kernel drops the page ───────────────────────> mount stores A
//! store of B    ──────────────── kernel reads the page without A ──> later writes it back: A is lost
//! ```
//!
//! So the mount drops the page again before it answers the write. Until that answer, the mount skips the
//! range of the write when it stores pages that the kernel writes back.
//! Copies of the page may still be on their way then, so the range is skipped until the page is read again.
//! A write through the page cache has the same race if its page is dropped and read again before the request
//! is stored. So it drops its pages too, if another thread has read them since the previous such write.
//! Holds: when write(2) returns, the kernel has no page of its range that lacks the written bytes. No range
//! is skipped while the kernel may have a page of it that a program can change.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;

use crate::fuse::Errno;
use crate::runtime::{self, Instant};
use crate::types::{InodeId, overlap};

/// Longest wait for a drop. The kernel may have to send another request for it, and cannot queue that while
/// many asynchronous writes are waiting.
const DROP_PATIENCE: Duration = Duration::from_secs(5);
/// The same for a write through the page cache, which may keep its last page locked until the answer.
const CACHED_PATIENCE: Duration = Duration::from_millis(100);
/// Maximum number of noted reads. Older ones are merged.
const READS_MAX: usize = 64;
/// Maximum number of dropped ranges: more than writes overtake a request that the kernel has queued.
const DROPPED_MAX: usize = 256;

#[derive(Debug, Default)]
pub(in crate::fs) struct MappedWrites {
    /// The ranges of the write(2) calls in progress.
    writes: Mutex<Vec<Range<u64>>>,
    /// Written ranges whose pages the kernel has not filled since their drop, the oldest first.
    dropped: Mutex<VecDeque<Range<u64>>>,
    /// The reads of pages since the last write through the page cache.
    reads: Mutex<Vec<PageRead>>,
    /// Held while the mount stores pages that the kernel has written back.
    pub(in crate::fs) storing: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct PageRead {
    /// 0 stands for any thread.
    thread: u32,
    range: Range<u64>,
    at: Instant,
}

/// A write(2) in progress.
pub(in crate::fs) struct WriteInProgress<'m> {
    of: &'m MappedWrites,
    range: Range<u64>,
    is_dropping: bool,
}

impl MappedWrites {
    pub(in crate::fs) fn begin(&self, range: Range<u64>) -> WriteInProgress<'_> {
        self.writes.lock().push(range.clone());
        WriteInProgress { of: self, range, is_dropping: false }
    }

    /// The parts of written-back pages that are not older than a write(2).
    pub(in crate::fs) fn to_store(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut newer = self.writes.lock().clone();
        newer.extend(
            self.dropped.lock().iter().filter(|one| one.start < range.end && range.start < one.end).cloned(),
        );
        newer
            .iter()
            .fold(vec![range], |parts, write| parts.iter().flat_map(|part| around(part, write)).collect())
    }

    /// Notes that `thread` is about to get pages.
    pub(in crate::fs) fn note_read(&self, thread: u32, range: Range<u64>) {
        let mut reads = self.reads.lock();
        let mut read = PageRead { thread, range, at: runtime::now() };
        if reads.len() >= READS_MAX {
            read.thread = 0;
            for PageRead { range, .. } in reads.drain(..) {
                read.range = read.range.start.min(range.start)..read.range.end.max(range.end);
            }
        }
        reads.push(read);
    }

    /// Notes that the kernel may have cleared `range`. Like a read, that may undo a write through the cache.
    pub(in crate::fs) fn note_cleared(&self, range: Range<u64>) {
        self.note_read(0, range);
    }

    /// Notes that the pages are gone which were read before `began`.
    pub(in crate::fs) fn forget_reads(&self, began: Instant) {
        self.reads.lock().retain(|read| read.at >= began);
    }

    /// True if another thread than `writer` may have read pages of `range` that lack its write.
    fn take_reads(&self, writer: u32, range: &Range<u64>) -> bool {
        let reads = std::mem::take(&mut *self.reads.lock());
        reads.iter().any(|read| (read.thread == 0 || read.thread != writer) && overlap(&read.range, range))
    }

    /// Notes that the kernel may have the pages that `range` touches.
    pub(in crate::fs) fn filled(&self, range: Range<u64>) {
        let mut ranges = self.dropped.lock();
        let page_len = rustix::param::page_size() as u64;
        let pages = range.start - range.start % page_len..range.end.next_multiple_of(page_len);
        *ranges = ranges.drain(..).flat_map(|old| around(&old, &pages)).collect();
    }
}

impl WriteInProgress<'_> {
    /// Ends the write with `dropping`, which makes the kernel drop its pages when it is polled.
    pub(in crate::fs) async fn end(
        mut self,
        inode: InodeId,
        dropping: impl Future<Output = Result<(), Errno>>,
    ) {
        self.drop_pages(DROP_PATIENCE, dropping).await;
        if self.is_dropping {
            logs::warn!(
                inode = inode.0,
                offset = self.range.start,
                "a memory mapping may show old bytes: the kernel did not drop the page after a write"
            );
        }
    }

    /// As [`WriteInProgress::end`], for a write of `thread` through the page cache.
    pub(in crate::fs) async fn end_cached(
        mut self,
        thread: u32,
        dropping: impl Future<Output = Result<(), Errno>>,
    ) {
        if self.of.take_reads(thread, &self.range) {
            self.drop_pages(CACHED_PATIENCE, dropping).await;
        }
    }

    async fn drop_pages(&mut self, patience: Duration, dropping: impl Future<Output = Result<(), Errno>>) {
        {
            let mut ranges = self.of.dropped.lock();
            let excess = ranges.len().saturating_sub(DROPPED_MAX);
            ranges.drain(..excess);
            ranges.push_back(self.range.clone());
        }
        self.is_dropping = true;
        self.is_dropping = !matches!(runtime::timeout(patience, dropping).await, Ok(Ok(())));
    }
}

impl Drop for WriteInProgress<'_> {
    fn drop(&mut self) {
        if self.is_dropping {
            self.of.filled(self.range.clone());
        }
        let mut writes = self.of.writes.lock();
        if let Some(at) = writes.iter().position(|range| *range == self.range) {
            writes.swap_remove(at);
        }
    }
}

/// The parts of `range` outside `gap`.
pub(super) fn around(range: &Range<u64>, gap: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
    let parts = [range.start..range.end.min(gap.start), range.start.max(gap.end)..range.end];
    parts.into_iter().filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_cached_write_drops_only_pages_that_another_thread_has_just_read() {
        let mapped = MappedWrites::default();
        for (reader, read, drops) in [(7, 0..4096, false), (8, 4096..8192, false), (8, 0..4096, true)] {
            mapped.note_read(reader, read);
            assert_eq!([(); 2].map(|()| mapped.take_reads(7, &(10..20))), [drops, false]);
        }
    }

    #[test]
    fn a_page_is_stored_around_the_writes_in_progress() {
        let mapped = MappedWrites::default();
        let _writes = [30..35, 0..12, 32..40, 60..70].map(|range| mapped.begin(range));
        assert_eq!(mapped.to_store(10..50), [12..30, 40..50]);
        let _whole = mapped.begin(12..50);
        assert_eq!(mapped.to_store(10..50), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_range_counts_as_dropped_until_its_page_is_filled_or_its_drop_fails() {
        let mapped = MappedWrites::default();
        let page = rustix::param::page_size() as u64;
        let inode = InodeId(5);
        mapped.begin(10..3 * page).end(inode, ready(Ok(()))).await;
        mapped.begin(4 * page..5 * page).end(inode, ready(Err(Errno::IO))).await;
        mapped.begin(5 * page..6 * page).end(inode, pending()).await;
        let given_up = mapped.begin(6 * page..7 * page).end(inode, pending()).now_or_never();
        mapped.filled(page + 1..page + 2);
        assert_eq!(given_up, None);
        assert_eq!(mapped.to_store(0..8 * page), [0..10, page..2 * page, 3 * page..8 * page]);
    }
}

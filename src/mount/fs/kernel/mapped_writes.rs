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
//! Before Linux 6.16, a drop does not wait for copies of the page that are on their way to the mount. The
//! next read of the page does (`fuse_wait_on_page_writeback`), so the range is skipped until then.
//! Holds: when write(2) returns, the kernel has no page of its range that lacks the written bytes.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::dropped_ranges::around;
use super::mapped::Pages;
use crate::fs::MountFs;
use crate::fuse::{Answer, Caller, Errno};
use crate::runtime;

/// Longest time that a write waits for the kernel to drop the cached pages of its range. To drop the pages,
/// the kernel may have to send another request. It cannot queue that request while many asynchronous writes
/// are waiting, so a wait without a limit might never end.
const DROP_PATIENCE: Duration = Duration::from_secs(5);

/// A write(2) in progress.
struct Writing<'p>(&'p Pages, Range<u64>);

impl<'p> Writing<'p> {
    fn begin(pages: &'p Pages, range: Range<u64>) -> Self {
        pages.writes.lock().push(range.clone());
        Self(pages, range)
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut writes = self.0.writes.lock();
        if let Some(at) = writes.iter().position(|range| *range == self.1) {
            writes.swap_remove(at);
        }
    }
}

/// The parts of `range` that none of `writes` covers.
fn uncovered(range: Range<u64>, writes: &[Range<u64>]) -> Vec<Range<u64>> {
    writes
        .iter()
        .fold(vec![range], |parts, write| parts.iter().flat_map(|part| around(part, write)).collect())
}

impl MountFs {
    /// The answer to a write request that has failed; `len` is the number of its bytes.
    ///
    /// Pages that the kernel writes back count as written, and the file keeps the error. The kernel would
    /// give it to the first close only, of whichever process, and would not tell the mount of that close
    /// (`fuse_flush`): the record locks of the process would stay.
    pub(in crate::fs) fn write_failed(
        &self,
        thread: u32,
        (handle, len, from_cache): (u64, usize, bool),
        error: Errno,
    ) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(error)?;
        if !from_cache {
            open.pages.truncate_guard.failed(thread, error);
            return Err(error);
        }
        let len = u32::try_from(len).map_err(|_| error)?;
        open.file.note_refused(len, error.raw_os_error());
        Ok(Answer::Written(len))
    }

    /// Answers a write request. The request comes from write(2) or, with `from_cache`, from pages that the
    /// kernel writes back.
    pub(in crate::fs) async fn write_beside_pages(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        data: Bytes,
        flags: u32,
        from_cache: bool,
    ) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let (pages, inode) = (&open.pages, open.file.inode());
        let len = u32::try_from(data.len()).map_err(|_| Errno::INVAL)?;
        let range = offset..offset.saturating_add(len.into());
        if from_cache {
            self.shared.pinned_reads.written_back(inode);
            let _storing = pages.storing.lock().await;
            let mut newer = pages.writes.lock().clone();
            newer.extend(pages.dropped.within(&range));
            let parts = uncovered(range, &newer);
            let index = |at: u64| usize::try_from(at - offset).expect("within the request");
            for part in parts {
                let bytes = data.slice(index(part.start)..index(part.end));
                self.write(caller.clone(), handle, part.start, bytes, flags, true).await?;
            }
            return Ok(Answer::Written(len));
        }
        let _writing = Writing::begin(pages, range.clone());
        if pages.any() {
            // Wait for written-back pages that are being stored right now. The request that stores them began
            // before this range was registered, so that request does not skip the range.
            drop(pages.storing.lock().await);
        }
        let written = self.write(caller, handle, offset, data, flags, false).await?;
        if pages.any() && len > 0 {
            let begun = pages.dropped.begin(range);
            let dropping = self.shared.notifier.drop_range(self.number(inode), (offset, len.into()));
            if matches!(runtime::timeout(DROP_PATIENCE, dropping).await, Ok(Ok(()))) {
                begun.done();
            } else {
                logs::warn!(
                    inode = inode.0,
                    offset,
                    "a memory mapping may show old bytes: the kernel did not drop the page after a write"
                );
            }
        }
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_stored_around_the_writes_in_progress() {
        assert_eq!(uncovered(10..50, &[30..35, 0..12, 32..40, 60..70]), [12..30, 40..50]);
        assert_eq!(uncovered(10..50, &[0..20, 20..50]), []);
    }
}

//! Keeps `fstat` from showing a size that the kernel does not have yet.
//!
//! `sendfile(2)` and mappings end at the size in the kernel's inode. A write raises that size when its thread
//! wakes. An `fstat` beside the write shows the mount's answer, but the kernel may not store that answer. So
//! an answer that includes the latest write waits until the writer has woken.
//! Holds: writers never wait; `stat` waits only for a file that is open for reading.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::wakeup::{SENDING, STARVED_MAX, Wakeup};
use crate::fs::caller;
use crate::runtime;

/// Pause between two looks at the writer.
const LOOK_PERIOD: Duration = Duration::from_millis(1);

/// The latest write to an open file. The kernel sends a write that makes a file longer only after all earlier
/// writes have returned, and no other write beside it.
#[derive(Debug, Default)]
pub(in crate::fs) struct Growth {
    has_reader: AtomicBool,
    latest: Mutex<Option<Write>>,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    request: u64,
    thread: u32,
    end: u64,
    /// `None` until the write is answered.
    wakeup: Option<Wakeup>,
}

/// A write in progress. Drop it right before the answer.
pub(in crate::fs) struct Growing<'g>(&'g Growth, u64);

impl Growth {
    /// Notes an open of the file.
    pub(in crate::fs) fn opened(&self, readable: bool) {
        self.has_reader.fetch_or(readable, Ordering::Relaxed);
    }

    /// True if a program has opened the file for reading, which a mapping needs.
    pub(in crate::fs) fn has_reader(&self) -> bool {
        self.has_reader.load(Ordering::Relaxed)
    }

    /// Notes the request of a write that ends at offset `end`.
    pub(in crate::fs) fn begin(&self, request: u64, thread: u32, end: u64) -> Growing<'_> {
        *self.latest.lock() = Some(Write { request, thread, end, wakeup: None });
        Growing(self, request)
    }

    /// Notes that `thread` has sent another request, so its write has returned.
    pub(in crate::fs) fn returned(&self, thread: u32) {
        self.latest.lock().take_if(|write| write.thread == thread && write.wakeup.is_some());
    }

    /// Waits until the kernel knows of the write that gave the file this size.
    pub(in crate::fs) async fn reaches(&self, size: u64) {
        let latest = || *self.latest.lock();
        let is_read = self.has_reader();
        let Some(mut awaited) = latest().filter(|write| is_read && write.end == size) else { return };
        let began = runtime::now();
        while let Some(write) = latest().filter(|write| write.request == awaited.request) {
            awaited.wakeup = awaited.wakeup.or(write.wakeup);
            let mut has_happened = began.elapsed() > STARVED_MAX;
            if let Some(mut wakeup) = awaited.wakeup
                && let Some(seen) = caller::look(SENDING, move || Some((wakeup.has_happened(), wakeup))).await
            {
                (has_happened, awaited.wakeup) = (has_happened || seen.0, Some(seen.1));
            }
            if has_happened {
                self.latest.lock().take_if(|write| write.request == awaited.request);
                return;
            }
            runtime::sleep(LOOK_PERIOD).await;
        }
    }
}

impl Drop for Growing<'_> {
    fn drop(&mut self) {
        if let Some(write) = self.0.latest.lock().as_mut().filter(|write| write.request == self.1) {
            write.wakeup = Some(Wakeup::of(write.thread));
        }
    }
}

//! Keeps `fstat` from showing a size that the kernel does not have yet.
//!
//! An answer that includes the latest write waits until the writer has woken, which raises that size.
//! Holds: writers never wait; `stat` waits only for a file that is open for reading.

use std::time::Duration;

use parking_lot::Mutex;

use crate::fs::caller;
use crate::fs::wakeup::{SENDING, STARVED_MAX, Wakeup};
use crate::runtime;

/// Pause between two looks at the writer.
const LOOK_PERIOD: Duration = Duration::from_millis(1);

/// The latest write to an open file. No other write runs beside one that makes the file longer.
#[derive(Debug, Default)]
pub(in crate::fs) struct Growth(Mutex<Option<Write>>);

#[derive(Clone, Copy, Debug)]
struct Write {
    request: u64,
    thread: u32,
    end: u64,
    /// `None` until the write is answered.
    wakeup: Option<Wakeup>,
}

impl Growth {
    /// Notes the request of a write that ends at offset `end`.
    pub(in crate::fs) fn begin(&self, request: u64, thread: u32, end: u64) {
        *self.0.lock() = Some(Write { request, thread, end, wakeup: None });
    }

    /// Call this right before the request is answered.
    pub(in crate::fs) fn answered(&self, request: u64) {
        if let Some(write) = self.0.lock().as_mut().filter(|write| write.request == request) {
            write.wakeup = Some(Wakeup::of(write.thread));
        }
    }

    /// Notes that `thread` has sent another request, so its write has returned.
    pub(in crate::fs) fn returned(&self, thread: u32) {
        self.0.lock().take_if(|write| write.thread == thread && write.wakeup.is_some());
    }

    /// True if the latest write has yet to be answered, and then raises a smaller size to `size`.
    pub(in crate::fs) fn ends_at(&self, size: u64) -> bool {
        self.0.lock().is_some_and(|write| write.end == size && write.wakeup.is_none())
    }

    /// Waits until the kernel knows of the write that gave the file this size.
    pub(in crate::fs) async fn reaches(&self, size: u64) {
        let latest = || *self.0.lock();
        let Some(mut awaited) = latest().filter(|write| write.end == size) else { return };
        let began = runtime::now();
        while let Some(write) = latest().filter(|write| write.request == awaited.request) {
            awaited.wakeup = awaited.wakeup.or(write.wakeup);
            let mut has_happened = began.elapsed() > STARVED_MAX;
            if let Some(mut wakeup) = awaited.wakeup
                && let Some(seen) = caller::look(SENDING, move || Some((wakeup.has_happened(), wakeup))).await
            {
                has_happened = has_happened || seen.0;
                awaited.wakeup = Some(seen.1);
            }
            if has_happened {
                self.0.lock().take_if(|write| write.request == awaited.request);
                return;
            }
            runtime::sleep(LOOK_PERIOD).await;
        }
    }
}

//! Requests for attributes whose answers `kernel` does not follow: they are not finished, or go to a thread
//! that the mount cannot see.
//!
//! A barrier after a change of a directory costs the next call a request, so only such an answer causes one.
//! Holds: in doubt, [`AttrRequests::has_any`] is true.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};

/// The mount assumes that an unknown thread receives its answer within this time, even on a busy machine.
const TAKEN_AFTER: Duration = Duration::from_secs(1);
/// The number that the kernel sends for every thread of another PID namespace.
const UNKNOWN_THREAD: u32 = 0;

#[derive(Debug, Default)]
pub(super) struct AttrRequests {
    /// Requests without an answer yet.
    running: AtomicUsize,
    /// The time of the latest answer to an unknown thread.
    answered: Mutex<Option<Instant>>,
}

/// A guard for a request. The request counts as running until the guard is dropped.
pub(super) struct AttrRequest<'a> {
    attr_requests: &'a AttrRequests,
    thread: u32,
}

impl AttrRequests {
    pub(super) fn begin(&self, thread: u32) -> AttrRequest<'_> {
        self.running.fetch_add(1, Ordering::SeqCst);
        AttrRequest { attr_requests: self, thread }
    }

    /// True if such an answer may be on its way.
    pub(super) fn has_any(&self) -> bool {
        self.running.load(Ordering::SeqCst) > 0
            || self.answered.lock().is_some_and(|at| at.elapsed() < TAKEN_AFTER)
    }
}

impl Drop for AttrRequest<'_> {
    fn drop(&mut self) {
        // In this order, `has_any` misses the request at no moment.
        if self.thread == UNKNOWN_THREAD {
            *self.attr_requests.answered.lock() = Some(runtime::now());
        }
        self.attr_requests.running.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_running_requests_and_recent_answers_to_unknown_threads_count() {
        let attr_requests = AttrRequests::default();
        let asking = attr_requests.begin(7);
        runtime::sleep(2 * TAKEN_AFTER).await;
        assert!(attr_requests.has_any(), "its request still runs");
        drop(asking);
        assert!(!attr_requests.has_any());
        drop(attr_requests.begin(UNKNOWN_THREAD));
        assert!(attr_requests.has_any());
        runtime::sleep(TAKEN_AFTER).await;
        assert!(!attr_requests.has_any());
    }
}

//! Requests for attributes whose answers `kernel` does not follow: they are not finished, or go to a thread
//! that the mount cannot see.
//!
//! A barrier after a change of a directory costs the next call a request, so only such an answer causes one.
//! Holds: in doubt, [`AttrRequests::has_any`] is true.

use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};

/// The mount assumes that an unknown thread receives its answer within this time, even on a busy machine.
const TAKEN_AFTER: Duration = Duration::from_secs(1);
/// The number that the kernel sends for every thread of another PID namespace.
const UNKNOWN_THREAD: u32 = 0;

#[derive(Debug, Default)]
pub(super) struct AttrRequests(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Requests without an answer yet.
    running: usize,
    /// The time of the latest answer to an unknown thread.
    answered: Option<Instant>,
}

/// A guard for a request. The request counts as running until the guard is dropped.
pub(super) struct AttrRequest<'a> {
    attr_requests: &'a AttrRequests,
    thread: u32,
}

impl AttrRequests {
    pub(super) fn begin(&self, thread: u32) -> AttrRequest<'_> {
        self.0.lock().running += 1;
        AttrRequest { attr_requests: self, thread }
    }

    /// True if such an answer may be on its way.
    pub(super) fn has_any(&self) -> bool {
        let state = self.0.lock();
        state.running > 0 || state.answered.is_some_and(|at| at.elapsed() < TAKEN_AFTER)
    }
}

impl Drop for AttrRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.attr_requests.0.lock();
        state.running -= 1;
        if self.thread == UNKNOWN_THREAD {
            state.answered = Some(runtime::now());
        }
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

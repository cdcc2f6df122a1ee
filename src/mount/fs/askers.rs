//! Requests for attributes whose answers `kernel` does not follow: they are not finished, or go to a thread
//! that the mount cannot see.
//!
//! The kernel caches an answer only when the asking thread wakes up. If another thread changes a directory
//! meanwhile, the kernel caches the old attributes of that directory, unless the mount tells it to forget
//! them. That costs the next call a request, so the mount does it only if an answer may be on its way.
//!
//! Holds: in doubt, [`Askers::has_any`] is true.

use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};

/// The mount assumes that an unknown thread receives its answer within this time, even on a busy machine.
const TAKEN_AFTER: Duration = Duration::from_secs(1);
/// The number that the kernel sends for every thread of another PID namespace.
const UNKNOWN_THREAD: u32 = 0;

#[derive(Debug, Default)]
pub(super) struct Askers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Requests without an answer yet.
    running: usize,
    /// The time of the latest answer to an unknown thread.
    answered: Option<Instant>,
}

/// A guard for a request. The request counts as running until the guard is dropped.
pub(super) struct Asking<'a> {
    askers: &'a Askers,
    thread: u32,
}

impl Askers {
    pub(super) fn begin(&self, thread: u32) -> Asking<'_> {
        self.0.lock().running += 1;
        Asking { askers: self, thread }
    }

    /// True if such an answer may be on its way.
    pub(super) fn has_any(&self) -> bool {
        let state = self.0.lock();
        state.running > 0 || state.answered.is_some_and(|at| at.elapsed() < TAKEN_AFTER)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        let mut state = self.askers.0.lock();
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
        let askers = Askers::default();
        let asking = askers.begin(7);
        runtime::sleep(2 * TAKEN_AFTER).await;
        assert!(askers.has_any(), "its request still runs");
        drop(asking);
        assert!(!askers.has_any());
        drop(askers.begin(UNKNOWN_THREAD));
        assert!(askers.has_any());
        runtime::sleep(TAKEN_AFTER).await;
        assert!(!askers.has_any());
    }
}

//! Which threads have lately asked for attributes that the kernel may cache.
//!
//! The kernel caches an answer only when the asking thread wakes up. If another thread changes a directory
//! meanwhile, the kernel caches the old attributes of that directory, unless the mount tells it to forget
//! them. The asking thread itself sleeps until its answer arrives, and cannot make such a change. So a
//! program with one thread needs no such notification.
//!
//! Holds: in doubt, [`Askers::has_other_than`] is true.

use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};

/// The mount assumes that a thread receives its answer within this time, even on a busy machine.
const TAKEN_AFTER: Duration = Duration::from_secs(1);
/// The number that the kernel sends for every thread of another PID namespace.
const UNKNOWN_THREAD: u32 = 0;

#[derive(Debug, Default)]
pub(super) struct Askers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Requests without an answer yet.
    running: usize,
    /// The thread that got the last answer, and when.
    last: Option<(u32, Instant)>,
    /// The time of the latest answer to any thread other than the one in `last`.
    other: Option<Instant>,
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

    /// True if an answer may be on its way to a thread other than `thread`.
    pub(super) fn has_other_than(&self, thread: u32) -> bool {
        let state = self.0.lock();
        let answered = match state.last {
            Some((last, _)) if last == thread && thread != UNKNOWN_THREAD => state.other,
            last => last.map(|(_, at)| at),
        };
        state.running > 0 || answered.is_some_and(|at| at.elapsed() < TAKEN_AFTER)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        let mut state = self.askers.0.lock();
        state.running -= 1;
        if let Some((last, at)) = state.last.replace((self.thread, runtime::now()))
            && last != self.thread
        {
            state.other = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_answers_to_other_threads_count() {
        let askers = Askers::default();
        let asking = askers.begin(7);
        runtime::sleep(2 * TAKEN_AFTER).await;
        assert!(askers.has_other_than(8), "its request still runs");
        drop(asking);
        assert!(!askers.has_other_than(7) && askers.has_other_than(8));
        (0..2).for_each(|_| drop(askers.begin(8)));
        assert!(askers.has_other_than(7) && askers.has_other_than(8));
        runtime::sleep(TAKEN_AFTER).await;
        drop(askers.begin(8));
        assert!(!askers.has_other_than(8));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unknown_thread_always_counts_as_another_thread() {
        let askers = Askers::default();
        drop(askers.begin(UNKNOWN_THREAD));
        assert!(askers.has_other_than(UNKNOWN_THREAD));
    }
}

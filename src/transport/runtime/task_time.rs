//! Logs the processor time of tasks, with `--log pohmelfs::runtime::task_time=trace`.
//!
//! A task uses one core at a time, so the busiest task bounds the speed of a large machine. A profiler sees
//! only threads. Each line has the time since the last line of its task.

use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use logs::tracing::{Level, enabled};

/// A task is logged whenever it has used this much. More lines would distort the figures.
const STEP: Duration = Duration::from_millis(2);
/// The same at the end of a task.
const REST_MIN: Duration = Duration::from_micros(100);

/// Returns `future`, timed if the log wants that.
pub(super) fn timed<T: 'static>(
    name: &'static str,
    mut future: BoxFuture<'static, T>,
) -> BoxFuture<'static, T> {
    if !is_wanted() {
        return future;
    }
    let mut spent = Spent { name, time: Duration::ZERO };
    Box::pin(std::future::poll_fn(move |cx| spent.during(|| future.as_mut().poll(cx))))
}

fn is_wanted() -> bool {
    #[cfg(feature = "simulation")]
    if super::simulated::is_simulated() {
        return false;
    }
    enabled!(target: "pohmelfs::runtime::task_time", Level::TRACE)
}

struct Spent {
    name: &'static str,
    time: Duration,
}

impl Spent {
    fn during<T>(&mut self, poll: impl FnOnce() -> Poll<T>) -> Poll<T> {
        let before = thread_time();
        let result = poll();
        self.time += thread_time().saturating_sub(before);
        if self.time >= if result.is_ready() { REST_MIN } else { STEP } {
            let id = tokio::task::id();
            let micros = std::mem::take(&mut self.time).as_micros();
            logs::trace!(task = self.name, %id, micros, "processor time of a task");
        }
        result
    }
}

#[allow(unsafe_code, reason = "the standard library has no clock of a thread")]
fn thread_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes `time`. It cannot fail, because Linux has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

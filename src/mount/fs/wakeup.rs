//! Finds out in `/proc` whether a thread has taken the answer to its request, which may take it a second.
//!
//! Holds: a thread that is gone, or cannot be seen from here, counts as awake.

use std::time::Duration;

use crate::fs::caller::proc_file;
use crate::runtime::{self, Instant};

/// The mount waits at most this long for a thread that gets no processor.
pub(super) const STARVED_MAX: Duration = Duration::from_secs(5);
/// Processor time in which the kernel has stored the longest answer, a page of a directory.
const STORING: Duration = Duration::from_millis(1);
/// A finished answer reaches the kernel within this time. A thread that waits for FUSE after that waits for
/// another answer.
pub(super) const SENDING: Duration = Duration::from_millis(50);

/// The wake-up of a thread that was answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wakeup {
    pub(super) thread: u32,
    pub(super) answered: Instant,
    /// The thread's processor time at the first look.
    ran: Option<Duration>,
}

impl Wakeup {
    /// Call this right before `thread` is answered.
    pub(super) fn of(thread: u32) -> Self {
        Self { thread, answered: runtime::now(), ran: None }
    }

    /// Looks at the thread. A thread that keeps running needs two looks. Call this only within
    /// [`look`](crate::fs::caller::look): `wchan` waits for a thread in `execve`, which closes files.
    pub(super) fn has_happened(&mut self) -> bool {
        let thread = self.thread;
        let age = self.answered.elapsed();
        let read = |file: &str| proc_file(thread, file).unwrap_or_default();
        // In this order, a thread that is woken between the two reads is noticed by the second one.
        let is_waiting = (age < SENDING && may_wait_for_fuse(&read("wchan"))) || is_runnable(&read("status"));
        if !is_waiting || age > STARVED_MAX {
            return true;
        }
        let nanos = read("schedstat").split(' ').next().and_then(|nanos| nanos.parse().ok());
        match nanos.filter(|nanos| *nanos > 0).map(Duration::from_nanos) {
            Some(ran) => ran >= *self.ran.get_or_insert(ran) + STORING,
            // This kernel does not count, so a starved thread looks like a busy one.
            None => age >= SENDING,
        }
    }
}

/// `wchan` names the function of the kernel in which a thread sleeps. It is `0` while the thread is on a run
/// queue, and since Linux 6.12 a thread may stay there for a while after it has gone to sleep.
fn may_wait_for_fuse(wchan: &str) -> bool {
    wchan == "0" || wchan.contains("request_wait_answer") || wchan.contains("fuse")
}

fn is_runnable(status: &str) -> bool {
    status.contains("\nState:\tR")
}

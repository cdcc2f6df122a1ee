//! Lets a page fault wait for the end of an outage, because the kernel turns its failure into SIGBUS.
//!
//! The kernel fills pages with the same request for a fault, a cached read and read-ahead. So each attempt
//! keeps its timeout, and the mount then looks at what the caller is doing.
//! Holds: the wait ends when its thread is killed or the mount is gone. A definite failure is never repeated.

use std::time::Duration;

use crate::client::outages;
use crate::fs::caller::{self, SystemCall};
use crate::fuse::{Answer, Errno, Interrupt};
use crate::runtime;

/// Pause between two attempts, which may fail at once.
const PAUSE: Duration = Duration::from_millis(200);

/// Repeats `attempt`, which fills pages for `thread`, while an outage would kill that thread.
pub(in crate::fs) async fn fill_patiently<F: Future<Output = Result<Answer, Errno>>>(
    thread: u32,
    interrupt: &Interrupt,
    attempt: impl Fn() -> F,
) -> Result<Answer, Errno> {
    loop {
        let (answer, has_met_outage) = outages::watch(Box::pin(attempt())).await;
        let may_succeed_later =
            answer.as_ref().is_err_and(|error| has_met_outage || *error == Errno::TIMEDOUT);
        if !may_succeed_later || interrupt.is_unmounted() || !may_be_in_fault(thread, interrupt).await {
            return answer;
        }
        runtime::sleep(PAUSE).await;
    }
}

/// False if `thread` needs no pages any more, or is in a system call that can return an error.
async fn may_be_in_fault(thread: u32, interrupt: &Interrupt) -> bool {
    if thread == 0 {
        // The thread is in another PID namespace, where any signal may be a fatal one.
        return !interrupt.is_interrupted();
    }
    if caller::process(thread).is_none() || caller::is_dying(thread) {
        return false;
    }
    // The C library aborts if the wait for a mutex in a mapping fails.
    SystemCall::of(thread).await.is_none_or(|call| call.number == libc::SYS_futex)
}

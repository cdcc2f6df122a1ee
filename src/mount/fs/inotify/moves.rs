//! Keeps echoes out of the way while the kernel moves a directory that a lookup has found in a new parent.
//!
//! A repeated lookup would get a second node, without the directory's mounts and watches.
//! Holds: every wait is bounded, because an echo may itself wait for the lock that a lookup holds.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use super::answers::LOOK_PERIOD;
use super::{Inotify, Interceptor};
use crate::fs::caller::SystemCall;
use crate::fs::kernel::{Arrival, MoveAttempt};
use crate::fuse::{Answer, Errno, Inside, Interrupt, Op, Request};
use crate::runtime;

/// Longest wait of an echo for a move. A repeated lookup waits half as long for an echo: enough for a recall.
const MOVE_MAX: Duration = Duration::from_secs(1);
/// How long a first lookup waits for an echo. The kernel repeats a whole path only once.
const CALL_MAX: Duration = Duration::from_millis(20);
/// `renameat2`, and the numbers of all calls that rename on x86 and Arm, also for 32-bit programs.
const RENAMES: [libc::c_long; 8] = [libc::SYS_renameat2, 38, 82, 264, 302, 329, 353, 382];

impl Inotify {
    /// Makes a system call of an echo, after the moves of other callers.
    pub(super) fn call_between_moves<T>(&self, inside: &Inside<'_>, call: impl FnOnce() -> T) -> T {
        let state = &self.state;
        let kernel = &self.kernel;
        let began = runtime::now();
        // Flag first, then look; a lookup does both in the other order.
        state.is_calling.store(true, SeqCst);
        while began.elapsed() < MOVE_MAX
            && kernel.is_moving(|lookup, _| !state.is_echo(lookup.thread) && lookup.at.elapsed() < MOVE_MAX)
        {
            state.is_calling.store(false, SeqCst);
            inside.sleep(LOOK_PERIOD);
            state.is_calling.store(true, SeqCst);
        }
        let done = call();
        state.is_calling.store(false, SeqCst);
        done
    }
}

impl Interceptor<'_> {
    /// Answers a request of another caller.
    pub(super) async fn serve_moving(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let kernel = &self.inotify.kernel;
        let thread = request.caller.pid;
        let dir = request.inode;
        let is_lookup = matches!(request.op, Op::Lookup { .. });
        // The kernel repeats the whole path. Its earlier steps are the best place to wait, because the last
        // one holds a lock that the echo may need.
        let is_crossed =
            |lookup: Arrival, attempt| (lookup.thread, attempt) == (thread, MoveAttempt::Crossed);
        // A rename holds the locks itself.
        let can_move = |call: SystemCall| !call.is_of_worker && !RENAMES.contains(&call.number);
        if is_lookup
            && kernel.is_moving(is_crossed)
            && Box::pin(SystemCall::of(thread)).await.is_some_and(can_move)
            && self.echo_returns(MOVE_MAX / 2).await
        {
            kernel.mark_moves(is_crossed, MoveAttempt::Excused);
        }
        let answer = self.next.serve(request, interrupt).await;
        let is_free = |lookup: Arrival, attempt| {
            (lookup.thread, lookup.node, attempt) == (thread, dir, MoveAttempt::Free)
        };
        if is_lookup && kernel.is_moving(is_free) && !self.echo_returns(CALL_MAX).await {
            kernel.mark_moves(is_free, MoveAttempt::Crossed);
        }
        answer
    }

    /// False if an echo stays in its system call for that long.
    async fn echo_returns(&self, patience: Duration) -> bool {
        let deadline = runtime::now() + patience;
        while self.inotify.state.is_calling.load(SeqCst) {
            if runtime::now() >= deadline {
                return false;
            }
            runtime::sleep(LOOK_PERIOD).await;
        }
        true
    }
}

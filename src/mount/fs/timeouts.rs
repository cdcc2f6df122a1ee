//! Decides when a call on the mount ends with ETIMEDOUT or EINTR.
//!
//! As on a soft NFS mount, an operation fails when the mount's timeout is over. The timeout begins anew while
//! the operation waits for bytes that are moving, so that a slow link fails no call. A signal ends an
//! operation only if it kills the caller, because programs expect no EINTR from a filesystem.
//!
//! Not here: a wait for a lock, which has no deadline (`locks`). The client may also give up first, and
//! `ClientError::errno` then chooses the error.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::convert::flag;
use super::kernel::KernelCache;
use super::open_files::OpenInodes;
use super::{Common, caller};
use crate::client::Client;
use crate::fuse::{Answer, Errno, Interrupt, LockKind, Op, Request};
use crate::runtime;

/// A whole operation may take the timeout of one client call plus this much. The operation has its own
/// deadline, so that it ends in time even if it makes several calls.
const DEADLINE_SLACK: Duration = Duration::from_secs(1);

/// How long an operation may continue after the mount is gone: enough for the election of a leader.
const UNMOUNT_GRACE: Duration = Duration::from_secs(5);

/// Pause between two checks whether bytes are moving to or from data servers. The checks do not miss a
/// transfer over a slow link, because such a transfer moves bytes all the time.
const MOVING_PERIOD: Duration = Duration::from_secs(1);

/// Ends the operations that take too long, or whose caller is killed.
#[derive(Debug)]
pub(super) struct Timeouts {
    timeout: Duration,
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
}

impl Timeouts {
    pub(super) fn new(common: &Common) -> Self {
        Self {
            timeout: common.options.timeout,
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
        }
    }

    /// Runs an operation of the thread `pid` until it has an answer, times out, or the thread is killed.
    pub(super) async fn limit(
        &self,
        mut running: BoxFuture<'_, Result<Answer, Errno>>,
        moves_bytes: bool,
        pid: u32,
        interrupt: &Interrupt,
    ) -> Result<Answer, Errno> {
        let mut out_of_time = pin!(self.out_of_time(moves_bytes));
        // A dropped operation may have an update on its way; the client makes sure that the update takes
        // effect at most once.
        tokio::select! {
            biased;
            answer = &mut running => return answer,
            () = &mut out_of_time => return Err(Errno::TIMEDOUT),
            () = interrupt.interrupted() => {}
            () = caller::dying_unheard(pid) => return Err(Errno::INTR),
        }
        // The caller got a signal. As on a local disk, the operation continues unless a signal kills the
        // caller. In another PID namespace the mount cannot see that, so such a caller waits for the answer.
        tokio::select! {
            biased;
            answer = &mut running => return answer,
            () = &mut out_of_time => return Err(Errno::TIMEDOUT),
            () = caller::dying(pid, || interrupt.is_unmounted()) => {}
        }
        if !interrupt.is_unmounted() {
            return Err(Errno::INTR);
        }
        runtime::timeout(UNMOUNT_GRACE, running).await.unwrap_or(Err(Errno::TIMEDOUT))
    }

    /// Runs the write-back of mapped pages, which would be lost with their request. Each of its waits has a
    /// deadline of its own.
    pub(super) async fn until_unmounted(
        mut running: BoxFuture<'_, Result<Answer, Errno>>,
        interrupt: &Interrupt,
    ) -> Result<Answer, Errno> {
        // No signal interrupts a request that the kernel sends in the background.
        tokio::select! {
            biased;
            answer = &mut running => return answer,
            () = interrupt.interrupted() => {}
        }
        runtime::timeout(UNMOUNT_GRACE, running).await.unwrap_or(Err(Errno::TIMEDOUT))
    }

    /// True if a request moves bytes of files, or first waits until earlier writes are stored. On a slow link
    /// that may take long.
    pub(super) fn moves_bytes(&self, request: &Request) -> bool {
        let inode = self.kernel.inode(request.inode);
        let stores_first = match &request.op {
            Op::Read { .. }
            | Op::Write { .. }
            | Op::Fsync { .. }
            | Op::Fsyncdir { .. }
            | Op::Syncfs
            | Op::Flush { .. }
            | Op::Fallocate { .. }
            | Op::CopyFileRange { .. } => return true,
            // These operations first fetch bytes that were written through mappings.
            Op::Lseek { .. } | Op::Setlk(_) if self.inodes.may_be_dirty(inode) => return true,
            // These operations first wait until earlier writes are published. For extended attributes, the
            // reason is that publishing removes the file's capabilities, which are such an attribute.
            Op::Setattr(_)
            | Op::Lseek { .. }
            | Op::SetXattr { .. }
            | Op::GetXattr { .. }
            | Op::ListXattr { .. } => true,
            Op::Open { flags, .. } => flags & flag::TRUNCATE != 0,
            Op::Setlk(call) => call.lock.kind != LockKind::Exclusive,
            _ => false,
        };
        let file = if stores_first { self.inodes.get(inode) } else { None };
        file.is_some_and(|file| !file.overlay().is_empty())
    }

    /// Returns when a request has timed out. If the request moves bytes of files (`moves_bytes`), its timeout
    /// begins anew each time the client is seen to move bytes. Any request waits for a log that advances,
    /// and for the limit of the key.
    pub(super) async fn out_of_time(&self, moves_bytes: bool) {
        let patience = self.timeout + DEADLINE_SLACK;
        let mut deadline = runtime::now() + patience;
        while moves_bytes && runtime::now() < deadline {
            runtime::sleep_until(deadline.min(runtime::now() + MOVING_PERIOD)).await;
            if self.client.is_moving() {
                deadline = runtime::now() + patience;
            }
        }
        loop {
            runtime::sleep_until(deadline).await;
            deadline = self.client.prolong(deadline);
            if deadline <= runtime::now() {
                return;
            }
        }
    }
}

//! Corrects the kernel's size of a file for a program that appends under a limit on file sizes (`ulimit -f`).
//!
//! When an append lands below the kernel's offset, a thread of the mount makes the kernel ask for the size.
//! That thread waits for the lock of the inode, which the append holds. It usually runs before the next
//! append, but the kernel lets a running writer take the lock ahead of one that has waited only briefly.
//!
//! Holds: at most one such thread exists, and none for programs without a limit.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::fs::caller::{self, Descriptor, LOOK_MAX, SystemCall};
use crate::fuse::AttrRefresh;
use crate::runtime::{self, Instant};
use crate::types::InodeId;

/// How long a thread that was seen without a limit is not looked at again.
const SPARED: Duration = Duration::from_secs(1);
/// How long an append waits for the mount's thread to reach the lock.
const START_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(in crate::fs) struct SizeLimits {
    refresh: Arc<AttrRefresh>,
    spared: Mutex<Option<(u32, Instant)>>,
}

fn has_limit(limits: &str) -> bool {
    let values = limits.lines().find_map(|line| line.strip_prefix("Max file size"));
    values.is_some_and(|values| !values.trim_start().starts_with("unlimited"))
}

impl SizeLimits {
    /// True if `thread` is the mount's own, whose `chown` must change nothing.
    pub(in crate::fs) fn is_correcting_size(&self, thread: u32) -> bool {
        self.refresh.thread() == Some(thread)
    }

    /// Call this before the answer to an append by `thread` that the kernel has placed too high.
    pub(in crate::fs) async fn correct_size(&self, thread: u32, inode: InodeId) {
        let spared = *self.spared.lock();
        if spared.is_some_and(|(other, at)| other == thread && at.elapsed() < SPARED) {
            return;
        }
        // This file takes no lock that a process holds while it waits.
        if !std::fs::read_to_string(format!("/proc/{thread}/limits")).is_ok_and(|text| has_limit(&text)) {
            *self.spared.lock() = Some((thread, runtime::now()));
            return;
        }
        if let Some(call @ SystemCall { args: [fd, ..], .. }) = SystemCall::of(thread).await
            && call.is_write()
            && let Some(descriptor) = Descriptor::of(thread, fd, inode.0).await
        {
            // The thread for the previous append may have done its work, and not have ended yet.
            self.let_refresh_run().await;
            if self.refresh.start(format!("/proc/{thread}/fd/{fd}"), descriptor.device, inode.0) {
                self.let_refresh_run().await;
            }
        }
    }

    /// Returns when the thread has ended, or waits for the lock.
    async fn let_refresh_run(&self) {
        let began = runtime::now();
        while self.refresh.is_running() && began.elapsed() < START_MAX && !self.refresh_waits().await {
            runtime::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn refresh_waits(&self) -> bool {
        let Some(thread) = self.refresh.thread() else { return false };
        let status = caller::look(LOOK_MAX, move || caller::proc_file(thread, "status")).await;
        status.is_some_and(|status| status.contains("\nState:\tD"))
    }
}

//! Decides who may find an inode by its file handle, if the kernel does not have it.
//!
//! File servers may. An overlay is told that the handle is stale, and does without the lower file.
//! Holds: only a caller that is seen to walk a path is refused.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::fs::caller::{self, SystemCall};
use crate::fuse::{Op, Request};
use crate::runtime::{self, Instant};

/// How long a thread of a file server is not looked at again.
const SPARED: Duration = Duration::from_secs(1);
/// `open_by_handle_at`, also with its numbers for 32-bit programs on x86 and Arm.
const OPENS: [libc::c_long; 3] = [libc::SYS_open_by_handle_at, 342, 371];
/// A new overlay with `index=on` would delete copies whose lower file is stale (`ovl_indexdir_cleanup`).
const MOUNTS: [libc::c_long; 2] = [libc::SYS_mount, libc::SYS_fsconfig];

/// The threads that have lately opened a file by its handle.
#[derive(Debug, Default)]
pub(super) struct FileServers(Mutex<HashMap<u32, Instant>>);

/// True if the kernel asks for the inode of a file handle.
pub(super) fn is_asked(request: &Request) -> bool {
    matches!(&request.op, Op::Lookup { name } if name == ".")
}

impl FileServers {
    /// True if `thread` may find an inode by its handle.
    pub(super) async fn admit(&self, thread: u32) -> bool {
        let is_known = self.0.lock().get(&thread).is_some_and(|seen| seen.elapsed() < SPARED);
        if is_known {
            return true;
        }
        if !caller::may_be_kernel(thread)
            && let Some(call) = SystemCall::of(thread).await
            && !OPENS.contains(&call.number)
        {
            return MOUNTS.contains(&call.number);
        }
        let mut threads = self.0.lock();
        threads.retain(|_, seen| seen.elapsed() < SPARED);
        threads.insert(thread, runtime::now());
        true
    }
}

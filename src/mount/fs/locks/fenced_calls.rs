//! Leads the requests that read or change files past the fence, and reports lost locks.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::fence::{Fence, FenceScope, Holder};
use crate::client::Client;
use crate::client::fencing::LockSet;
use crate::fs::convert::{errno, flag};
use crate::fs::kernel::{KernelCache, LostPages};
use crate::fs::open_files::{Handles, OpenFile, OpenInodes};
use crate::fs::{Common, caller};
use crate::fuse::{Answer, Errno, LockKind as KernelKind, Op, Request};
use crate::types::InodeId;

type Running<'a> = BoxFuture<'a, Result<Answer, Errno>>;

/// What the fence must know of a request.
#[derive(Default)]
pub(in crate::fs) struct Reliance {
    /// The locks on the file that the request reads.
    read: LockSet,
    /// The locks on which the request's change relies.
    change: LockSet,
    /// True if the request may release a lock that is lost, or may turn out to be.
    may_lift: bool,
}

/// Enforces the [`Fence`] on requests.
#[derive(Debug)]
pub(in crate::fs) struct FencedCalls {
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    fence: Arc<Fence>,
    lost_pages: Arc<LostPages>,
}

impl FencedCalls {
    pub(in crate::fs) fn new(common: &Common, fence: &Arc<Fence>, lost_pages: &Arc<LostPages>) -> Self {
        Self {
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            fence: fence.clone(),
            lost_pages: lost_pages.clone(),
        }
    }

    pub(in crate::fs) fn reliance(&self, request: &Request) -> Reliance {
        let (fence, inode) = (&self.fence, self.kernel.inode(request.inode));
        let (caller, mut read) = ((request.caller.pid, request.caller.uid), LockSet::default());
        let written = match &request.op {
            Op::Read { .. } => return Reliance { read: fence.of_file(inode), ..Reliance::default() },
            // A read of cached pages sends no other request.
            Op::Getattr { handle: Some(handle) }
                if self.files.get(*handle).is_some_and(|open| open.is_cached) =>
            {
                return Reliance { read: fence.of_file(inode), ..Reliance::default() };
            }
            // The grant of a lock looks after the pages itself.
            Op::Setlk(call) | Op::SetlkWait(call) if call.lock.kind != KernelKind::Unlock => {
                return Reliance::default();
            }
            Op::Flush { .. } | Op::Release { .. } | Op::Setlk(_) | Op::SetlkWait(_) => {
                return Reliance {
                    may_lift: fence.may_be_fenced(&self.client, inode),
                    ..Reliance::default()
                };
            }
            // The kernel does not know which process has changed a mapped page.
            Op::Write { handle, from_cache: true, .. } => {
                let Some(open) = self.files.get(*handle) else { return Reliance::default() };
                let mut change = fence.of_change((open.opener, open.cred.uid), Some(inode));
                change.add(open.kernel.page_locks());
                return Reliance { change, ..Reliance::default() };
            }
            Op::Write { .. } | Op::Fallocate { .. } => Some(inode),
            Op::Open { flags, .. } if flags & flag::TRUNCATE != 0 => Some(inode),
            Op::Setattr(set) => set.size.map(|_| inode),
            Op::CopyFileRange { to_handle, .. } => {
                read = fence.of_file(inode);
                self.files.get(*to_handle).map(|open| open.file.inode())
            }
            Op::Symlink { .. }
            | Op::Mknod { .. }
            | Op::Mkdir { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename { .. }
            | Op::Link { .. }
            | Op::Create { .. }
            | Op::Tmpfile { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. } => None,
            _ => return Reliance::default(),
        };
        Reliance { read, change: fence.of_change(caller, written), may_lift: false }
    }

    /// Runs a request unless it relies on a lost lock. A read counts only if its locks have lasted until its
    /// end.
    pub(in crate::fs) fn fenced<'a>(&'a self, reliance: Reliance, running: Running<'a>) -> Running<'a> {
        let Reliance { read, change, may_lift } = reliance;
        if read.is_empty() && change.is_empty() && !may_lift {
            return running;
        }
        Box::pin(async move {
            if read.has_lost() || change.has_lost() {
                return Err(Errno::IO);
            }
            if may_lift {
                self.lost_pages.tie_pages_to_locks();
                let answer = running.await;
                self.lost_pages.try_drop_lost_pages().await;
                return answer;
            }
            let answer = change.over(running).await?;
            if !read.is_empty() {
                self.client.confirm_locks().await.map_err(|e| errno(&e))?;
            }
            if read.has_lost() { Err(Errno::IO) } else { Ok(answer) }
        })
    }

    /// Reports the locks that were lost since the last call.
    pub(in crate::fs) fn report_lost_locks(&self) {
        for (inode, Holder { processes, uid }, scope) in self.fence.sweep() {
            let pid = processes.first().copied();
            let program = pid
                .and_then(caller::process)
                .map(|(_, name)| String::from_utf8_lossy(&name).trim().to_owned());
            let further = match (scope, pid) {
                (FenceScope::File, _) => "",
                (FenceScope::Process, Some(_)) => ", and this process and its children can change no file",
                (FenceScope::Process, None) => ", and this user can change no file",
                (FenceScope::Mount, _) => ", and no file can be changed",
            };
            logs::error!(
                path = self.shown_path(inode),
                pid,
                program,
                uid,
                "a lock is lost: on this mount its file can be neither read nor written{further}. \
                 End the process, or make it unlock or close the file"
            );
        }
    }

    fn shown_path(&self, inode: InodeId) -> Option<String> {
        self.inodes.get(inode).map(|file| file.shown_path())
    }
}

//! Leads the requests that read or change files past the fence, and reports lost locks.

use futures::future::BoxFuture;

use super::fence::{FenceScope, Holder};
use crate::client::fencing::{FileLocks, LockSet};
use crate::fs::convert::{errno, flag};
use crate::fs::open_files::OpenFile;
use crate::fs::{MountFs, caller};
use crate::fuse::{Answer, Errno, LockKind as KernelKind, Op, Request};
use crate::types::{InodeId, Lock, LockKind};

type Running<'a> = BoxFuture<'a, Result<Answer, Errno>>;

/// What the fence must know of a request.
#[derive(Default)]
pub(in crate::fs) struct Reliance {
    /// The locks on the file that it reads.
    read: LockSet,
    /// The locks on which its change relies.
    change: LockSet,
    /// True if it may release a lock that is lost, or may turn out to be.
    may_lift: bool,
}

impl MountFs {
    /// Chooses whose changes a lost lock stops.
    #[doc(hidden)]
    pub fn set_fence(&self, scope: FenceScope) {
        self.shared.fence.set_scope(scope);
    }

    /// True if a lock on the file is lost, or may turn out to be.
    pub(in crate::fs) fn may_be_fenced(&self, file: InodeId) -> bool {
        let locks = self.shared.fence.of_file(file);
        // In this order: a loss is marked before the next session is confirmed.
        !locks.is_empty() && (!self.shared.client.are_locks_confirmed() || locks.has_lost())
    }

    pub(in crate::fs) fn reliance(&self, request: &Request) -> Reliance {
        let (fence, inode) = (&self.shared.fence, self.inode(request.inode));
        let (caller, mut read) = ((request.caller.pid, request.caller.uid), LockSet::default());
        let written = match &request.op {
            Op::Read { .. } => return Reliance { read: fence.of_file(inode), ..Reliance::default() },
            // A read of cached pages sends no other request.
            Op::Getattr { handle: Some(handle) }
                if self.shared.files.get(*handle).is_some_and(|open| open.is_cached) =>
            {
                return Reliance { read: fence.of_file(inode), ..Reliance::default() };
            }
            // The grant of a lock looks after the pages itself.
            Op::Setlk(call) | Op::SetlkWait(call) if call.lock.kind != KernelKind::Unlock => {
                return Reliance::default();
            }
            Op::Flush { .. } | Op::Release { .. } | Op::Setlk(_) | Op::SetlkWait(_) => {
                return Reliance { may_lift: self.may_be_fenced(inode), ..Reliance::default() };
            }
            // The kernel does not know which process has changed a mapped page.
            Op::Write { handle, from_cache: true, .. } => {
                let Some(open) = self.shared.files.get(*handle) else { return Reliance::default() };
                let mut change = fence.of_change((open.opener, open.cred.uid), Some(inode));
                change.add(open.kernel.page_locks());
                return Reliance { change, ..Reliance::default() };
            }
            Op::Write { .. } | Op::Fallocate { .. } => Some(inode),
            Op::Open { flags, .. } if flags & flag::TRUNCATE != 0 => Some(inode),
            Op::Setattr(set) => set.size.map(|_| inode),
            Op::CopyFileRange { to_handle, .. } => {
                read = fence.of_file(inode);
                self.shared.files.get(*to_handle).map(|open| open.file.inode())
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
                self.tie_pages_to_locks();
                let answer = running.await;
                self.try_drop_lost_pages().await;
                return answer;
            }
            let answer = change.over(running).await?;
            if !read.is_empty() {
                self.shared.client.confirm_locks().await.map_err(|e| errno(&e))?;
            }
            if read.has_lost() { Err(Errno::IO) } else { Ok(answer) }
        })
    }

    /// Notes a lock that is reported to its caller. `locks` are those of the file when it was granted.
    pub(super) fn note_held(&self, open: &OpenFile, lock: Lock, locks: FileLocks) {
        // flock(1) locks a descriptor of the shell, and ends.
        let is_passed_on = lock.owner.kind == LockKind::Flock && open.opener != lock.pid;
        let opener = is_passed_on.then(|| self.shared.fence.process_of(open.opener)).flatten();
        let processes = opener.into_iter().chain([lock.pid]).filter(|process| *process != 0).collect();
        self.shared.fence.hold(lock, locks, Holder { processes, uid: Some(open.cred.uid) });
    }

    /// Reports the locks that were lost since the last call.
    pub(in crate::fs) fn report_lost_locks(&self) {
        for (inode, Holder { processes, uid }, scope) in self.shared.fence.look() {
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
        self.shared.inodes.get(inode).map(|file| file.shown_path())
    }
}

//! Leads the requests that read or change files past the fence.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::fence::Fence;
use super::holders::tracer::Tracer;
use crate::client::Client;
use crate::client::fencing::{Judge, LockSet};
use crate::fs::Common;
use crate::fs::convert::{errno, flag};
use crate::fs::kernel::{KernelCache, LostPages};
use crate::fs::open_files::{Handles, OpenFile};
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
    /// The caller and the written file, if more locks may count, depending on who holds them.
    changer: Option<((u32, u32), Option<InodeId>)>,
    /// The handle and the thread of a close.
    close: Option<(u64, u32)>,
    /// True for an unlock, after which other processes may still have the open file.
    is_unlock: bool,
    /// True if the request may release a lock that is lost, or may turn out to be.
    may_lift: bool,
}

/// Enforces the [`Fence`] on requests.
#[derive(Debug)]
pub(in crate::fs) struct FencedCalls {
    client: Client,
    kernel: Arc<KernelCache>,
    tracer: Arc<Tracer>,
    files: Arc<Handles<OpenFile>>,
    fence: Arc<Fence>,
    lost_pages: Arc<LostPages>,
}

impl FencedCalls {
    pub(in crate::fs) fn new(
        common: &Common,
        fence: &Arc<Fence>,
        tracer: &Arc<Tracer>,
        lost_pages: &Arc<LostPages>,
    ) -> Self {
        Self {
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            tracer: tracer.clone(),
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
                    close: if let Op::Flush { handle, .. } = request.op {
                        Some((handle, caller.0))
                    } else {
                        None
                    },
                    is_unlock: matches!(request.op, Op::Setlk(_) | Op::SetlkWait(_)),
                    may_lift: fence.may_be_fenced(&self.client, inode),
                    ..Reliance::default()
                };
            }
            // The kernel does not know which process has changed a mapped page.
            Op::Write { handle, from_cache: true, .. } => {
                let Some(open) = self.files.get(*handle) else { return Reliance::default() };
                let mut reliance = self.of_change((open.opener, open.cred.uid), Some(inode));
                reliance.change.add(open.kernel.page_locks());
                return reliance;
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
        Reliance { read, ..self.of_change(caller, written) }
    }

    fn of_change(&self, caller: (u32, u32), written: Option<InodeId>) -> Reliance {
        if self.fence.follows_holders() {
            let change = written.map(|file| self.fence.of_file(file)).unwrap_or_default();
            return Reliance { change, changer: Some((caller, written)), ..Reliance::default() };
        }
        Reliance { change: self.fence.of_change(caller, written), ..Reliance::default() }
    }

    /// In this order: a loss is marked before the next session is confirmed.
    fn is_alert(&self) -> bool {
        !self.client.are_locks_confirmed() || self.fence.stands()
    }

    async fn locks_of(&self, caller: (u32, u32), written: Option<InodeId>) -> LockSet {
        self.tracer.meet(caller.0, self.is_alert()).await;
        // The verdicts are open before the check. So if the session ends after it, the client has them given.
        let locks = self.fence.of_change(caller, written);
        if self.is_alert() && !locks.has_lost() {
            let is_final = self.client.session_id().is_none() || self.fence.stands();
            Box::pin(self.tracer.judge_caller(caller.0, is_final)).await;
        }
        locks
    }

    /// Runs a request unless it relies on a lost lock. A read counts only if its locks have lasted until its
    /// end.
    pub(in crate::fs) fn fenced<'a>(&'a self, reliance: Reliance, mut running: Running<'a>) -> Running<'a> {
        let Reliance { read, mut change, changer, close, is_unlock, may_lift } = reliance;
        if may_lift {
            self.lost_pages.tie_pages_to_locks();
        }
        if let Some((handle, thread)) = close
            && self.tracer.note_close(handle, thread)
        {
            running = Box::pin(async move {
                // A close goes on when its request is given up, and an exit ignores the result.
                let answer = tokio::select! {
                    biased;
                    answer = running => answer,
                    () = self.tracer.until_exit_is_awaited(thread) => Err(Errno::INTR),
                };
                Box::pin(self.tracer.meet_closer(handle, thread)).await;
                answer
            });
        }
        if read.is_unbound() && change.is_unbound() && changer.is_none() && !may_lift {
            return running;
        }
        Box::pin(async move {
            if may_lift {
                if is_unlock {
                    self.tracer.give_verdicts().await;
                }
                let answer = running.await;
                self.lost_pages.try_drop_lost_pages().await;
                return answer;
            }
            if let Some((caller, written)) = changer {
                change.add(self.locks_of(caller, written).await);
            }
            if read.has_lost() || change.has_lost() {
                return Err(Errno::IO);
            }
            let answer = change.over(running).await?;
            if !read.is_empty() {
                self.client.confirm_locks().await.map_err(|e| errno(&e))?;
            }
            if read.has_lost() { Err(Errno::IO) } else { Ok(answer) }
        })
    }
}

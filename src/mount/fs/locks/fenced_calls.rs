//! Leads the requests that read or change files past the fence.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::tracer::Tracer;
use crate::client::Client;
use crate::client::fencing::{Judge, LockSet};
use crate::fs::Common;
use crate::fs::convert::{errno, flag};
use crate::fs::fence::{Changer, Fence};
use crate::fs::kernel::{KernelCache, LostPages};
use crate::fs::open_files::{Handles, OpenFile};
use crate::fuse::{Answer, Errno, LockKind as KernelKind, Op, Request};
use crate::runtime;
use crate::types::InodeId;

/// How long a close waits for the verdicts on pages. A process that closes files during an exec cannot be
/// inspected before the answer.
const VERDICT_PATIENCE: Duration = Duration::from_secs(1);

type Running<'a> = BoxFuture<'a, Result<Answer, Errno>>;

/// What the fence must know of a request.
#[derive(Default)]
pub(in crate::fs) struct Reliance {
    /// The locks on the file that the request reads.
    read: LockSet,
    /// The locks on which the request's change relies.
    change: LockSet,
    /// Set if the locks of other files may count too.
    changer: Option<Changer>,
    /// The open file through which the kernel writes pages back.
    pages: Option<Arc<OpenFile>>,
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
        let fence = &self.fence;
        let inode = self.kernel.inode(request.inode);
        let caller = (request.caller.pid, request.caller.uid);
        if let Op::Read { handle, lock_owner: None, .. } = request.op {
            self.tracer.note_page_read(handle, caller.0);
        }
        let mut read = LockSet::default();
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
                let mut reliance = self.of_change(Changer::Pages(inode), Some(inode));
                reliance.change.add(open.kernel.page_locks());
                return Reliance { pages: Some(open), ..reliance };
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
        Reliance { read, ..self.of_change(Changer::Thread(caller.0, caller.1), written) }
    }

    fn of_change(&self, changer: Changer, written: Option<InodeId>) -> Reliance {
        Reliance {
            change: written.map(|file| self.fence.of_file(file)).unwrap_or_default(),
            changer: self.fence.reaches_other_files().then_some(changer),
            ..Reliance::default()
        }
    }

    /// The exclusive locks on which a change relies.
    async fn locks_of(&self, changer: Changer) -> LockSet {
        let Self { client, fence, tracer, .. } = self;
        let thread = match changer {
            Changer::Thread(thread, _) if fence.follows_holders() => Some(thread),
            _ => None,
        };
        if let Some(thread) = thread {
            tracer.meet(thread, fence.is_alert(client)).await;
        }
        // The change has its number before the check. So if the session ends after it, the change is judged.
        let numbered = fence.number_change(changer);
        if !fence.is_alert(client) {
            return numbered;
        }
        drop(numbered);
        let locks = fence.of_changer(changer);
        if let Some(thread) = thread
            && !locks.has_lost()
        {
            let is_final = client.session_id().is_none() || fence.stands(client);
            Box::pin(tracer.judge_caller(thread, is_final)).await;
        }
        locks
    }

    /// Runs the write-back of pages unless they rely on a lost lock.
    async fn write_back(
        &self,
        open: &OpenFile,
        locks: LockSet,
        running: Running<'_>,
    ) -> Result<Answer, Errno> {
        self.tracer.judge_awaited_pages().await;
        let answer = if locks.has_lost() { Err(Errno::IO) } else { locks.clone().over(running).await };
        if answer.is_err() && locks.has_lost() {
            self.lost_pages.note_fenced(open, locks);
        }
        answer
    }

    /// Runs a request unless it relies on a lost lock. A read counts only if its locks have lasted until its
    /// end.
    pub(in crate::fs) fn fenced<'a>(&'a self, reliance: Reliance, mut running: Running<'a>) -> Running<'a> {
        let Reliance { read, mut change, changer, pages, close, is_unlock, may_lift } = reliance;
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
                // The next grant, write-back or survey gives the verdicts that take longer.
                runtime::timeout(VERDICT_PATIENCE, self.tracer.judge_awaited_pages())
                    .await
                    .unwrap_or_default();
                self.lost_pages.try_drop_lost_pages().await;
                return answer;
            }
            if let Some(changer) = changer
                && !change.has_lost()
            {
                change.add(self.locks_of(changer).await);
            }
            if let Some(open) = pages {
                // A lock may have left the fence since the request arrived.
                change.add(open.kernel.page_locks());
                return self.write_back(&open, change, running).await;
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

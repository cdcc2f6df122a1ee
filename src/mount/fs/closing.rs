//! Closes files, and decides what becomes of their written bytes while the data servers are away.
//!
//! The kernel sends FLUSH for each `close(2)`, and RELEASE once the last descriptor of an open file is gone.
//! FLUSH publishes the writes and reports a failure to the program, as on NFS. The bytes stay in memory after
//! a failure. After RELEASE, a task goes on trying to store them, however long the outage lasts
//! ([`OpenInodes::finish_close`]).
//!
//! Holds: a close that has bytes to publish or locks to release continues even if its caller is killed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use tokio::sync::oneshot;

use super::Common;
use super::convert::errno;
use super::kernel::{KernelCache, PageCache};
use super::locks::Locks;
use super::open_files::{Handles, OpenFile, OpenInodes};
use crate::fuse::{Answer, Errno};
use crate::runtime::{self, Handle};
use crate::types::{InodeId, LockOwner};

/// A `close(2)`, which returns when this value is dropped.
struct Returning<'a> {
    locks: &'a Locks,
    handle: u64,
}

impl Drop for Returning<'_> {
    fn drop(&mut self) {
        self.locks.close_answered(self.handle);
    }
}

/// Closes the open files of a mount.
#[derive(Debug)]
pub(super) struct Closer {
    home: Handle,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    page_cache: Arc<PageCache>,
    locks: Arc<Locks>,
}

impl Closer {
    pub(super) fn new(common: &Common, page_cache: &Arc<PageCache>, locks: &Arc<Locks>) -> Self {
        Self {
            home: common.home.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            page_cache: page_cache.clone(),
            locks: locks.clone(),
        }
    }

    /// `close(2)` of one descriptor; the open file may have more. Publishes writes, reports lost ones, and
    /// releases the record locks of the process.
    pub(super) async fn flush(self: &Arc<Self>, handle: u64, lock_owner: u64) -> Result<Answer, Errno> {
        // The close of a killed process returns when its request is given up.
        let _returning = Returning { locks: &self.locks, handle };
        let open = self.files.get(handle).ok_or(Errno::BADF)?;
        let inode = open.file.inode();
        let (owner, close_guard) = self.locks.descriptor_closed(&open, lock_owner).unzip();
        // The kernel interrupts the closes of a process that is being killed. So a close that has writes to
        // publish or locks to give back must continue even if its request is given up.
        let goes_on = !open.file.overlay().is_empty() || owner.is_some();
        if !goes_on {
            return self.close_one(open, None).await;
        }
        let (told, answer) = oneshot::channel();
        // Keep the shared `File`, even beyond the last close. A program that opens the file again then sees
        // that this close is still running, and waits until the close has given its locks back.
        let is_kept = self.inodes.keep(inode);
        let closer = self.clone();
        {
            let _home = self.home.enter();
            let mut closing = Box::pin(async move {
                let closed = closer.close_one(open, owner.map(|owner| (lock_owner, owner))).await;
                drop(close_guard);
                if is_kept {
                    closer.inodes.finish_close(inode).await;
                }
                // The request may have been given up.
                let _ = told.send(closed);
            });
            // Poll once on this thread. If the file is delegated (write-back), the close only adds to the
            // holder's log, and need not wake another thread.
            if (&mut closing).now_or_never().is_none() {
                runtime::spawn("mount-flush", closing).detach();
            }
        }
        // Err: the runtime is shutting down.
        answer.await.unwrap_or(Err(Errno::IO))
    }

    /// Does the work of one close. `owner` is the lock owner whose locks on the file end now, together with
    /// the kernel's number for that owner.
    async fn close_one(&self, open: Arc<OpenFile>, owner: Option<(u64, LockOwner)>) -> Result<Answer, Errno> {
        let flushed = match owner {
            _ if open.writable => open.file.flush_and_remind(&open.told).await,
            // This descriptor is read-only, but the owner may have written under its locks through another
            // descriptor.
            Some(_) => open.file.flush().await,
            None => Ok(()),
        };
        // The kernel writes the pages of a mapping through any opener.
        let has_written =
            open.has_written.load(Ordering::Relaxed) || (open.writable && open.kernel.has_pages());
        if let Some((number, owner)) = owner {
            self.locks.unlock_after_flush(&open, number, owner, &flushed).await?;
        }
        match flushed {
            // The bytes that lack room are those of other openers, whose own close reports them.
            Err(error) if error.is_lack_of_room() && !has_written => Ok(Answer::Done),
            flushed => flushed.map(|()| Answer::Done).map_err(|e| errno(&e)),
        }
    }

    pub(super) async fn release(
        self: &Arc<Self>,
        handle: u64,
        flock_owner: Option<u64>,
    ) -> Result<Answer, Errno> {
        let Some(open) = self.files.remove(handle) else { return Ok(Answer::Done) };
        let inode = open.file.inode();
        if open.writable {
            open.file.closed_by_writer();
            open.kernel.opener_told(handle);
            self.kernel.closed(inode, &open.kernel);
        }
        self.page_cache.note_release(&open);
        let close_guard = open.closes.begin_release(handle);
        let unlocks = self.locks.file_released(&open, handle, flock_owner.is_some());
        if unlocks.is_empty() {
            self.close(inode);
            return Ok(Answer::Done);
        }
        let closer = self.clone();
        let _home = self.home.enter();
        // End the locks in a task, which continues if the request is given up. No later request would give
        // these locks back.
        runtime::spawn("mount-release", async move {
            closer.locks.end_locks(&open, unlocks).await;
            closer.close(inode);
            drop(close_guard);
        })
        .detach();
        Ok(Answer::Done)
    }

    /// Removes an opener. A task publishes the remaining unpublished writes.
    pub(super) fn close(self: &Arc<Self>, inode: InodeId) {
        if let Some(file) = self.inodes.close(inode) {
            let closer = self.clone();
            let _home = self.home.enter();
            runtime::spawn("mount-release", async move {
                if let Err(error) = file.flush().await {
                    logs::warn!(inode = inode.0, %error, "a closed file cannot be stored yet");
                }
                closer.inodes.finish_close(inode).await;
            })
            .detach();
        }
    }
}

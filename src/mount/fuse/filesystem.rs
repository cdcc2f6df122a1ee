//! The interface between the transport and the filesystem that it serves.
//!
//! Implemented by the mount, and by small filesystems in tests; called by both transports. Holds: every
//! request gets exactly one answer, and a handler that waits does not delay other requests.

use std::future::Future;

use super::answer::Answer;
use super::error::Errno;
use super::interrupt::Interrupt;
use super::op::{Op, Request};
use super::options::Negotiated;

/// A filesystem that answers the kernel's requests.
///
/// A handler starts on a thread of the transport, so it must not block before its first await. Afterwards the
/// handler runs on the tokio runtime in which the mount was started, or, if [`Filesystem::is_brief`] says so,
/// on a runtime of the transport's thread.
pub trait Filesystem: Send + Sync + 'static {
    /// Answers one request. `interrupt` tells when the caller has received a signal. Most operations ignore
    /// that; those that wait for others (a lock, an unreachable server) should end with EINTR.
    fn call(
        &self,
        request: Request,
        interrupt: Interrupt,
    ) -> impl Future<Output = Result<Answer, Errno>> + Send;

    /// Tells what the kernel has agreed to, before the first request.
    fn agreed(&self, negotiated: Negotiated) {
        let _ = negotiated;
    }

    /// True if the handler of `op` needs less processor time than waking another thread would; time spent
    /// waiting does not count. The handler then stays on the thread that received the request. Tasks that the
    /// handler spawns must not rely on that thread, which ends with the mount.
    fn is_brief(&self, op: &Op) -> bool {
        let _ = op;
        false
    }

    /// True if the handler of a write with these open flags drops the data by the time it answers. A ring
    /// then lends its memory instead of copying it, and holds the answer back until the data is dropped.
    fn borrows_writes(&self, flags: u32) -> bool {
        let _ = flags;
        false
    }

    /// True while an answered change is not durable. Where the kernel sends no [`Op::Syncfs`], the transport
    /// makes syncs wait with this method and the next two.
    fn has_unsynced(&self) -> bool {
        false
    }

    /// Makes all answered changes durable, or fails after a timeout.
    fn store_unsynced(&self) -> impl Future<Output = Result<(), Errno>> + Send {
        std::future::ready(Ok(()))
    }

    /// A number that grows whenever answered changes are lost.
    fn loss_count(&self) -> u64 {
        0
    }

    /// The kernel drops `count` of its references to `inode`, which it got from lookups, creates and
    /// directory pages. When no reference is left, the kernel no longer knows the inode. Not called for
    /// references that remain at the unmount. Must not block.
    fn forget(&self, inode: u64, count: u64);
}

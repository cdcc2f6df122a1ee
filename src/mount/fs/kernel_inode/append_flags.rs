//! Follows `RWF_APPEND` and `RWF_NOAPPEND`, which the kernel applies to its own size and does not pass on.
//!
//! The mount traces a writer only if the offset is suspicious:
//!
//! ```text
//!   with O_APPEND, not at the kernel's size                  ──> RWF_NOAPPEND?
//!   without it, at the kernel's size but not at the file's   ──> RWF_APPEND?
//! ```
//!
//! Holds: a write changes its kind only if its thread is seen in `pwritev2(2)` with such a flag. Once a file
//! has met `RWF_APPEND`, each write at the kernel's size is traced, so that none races with other machines.
//! Not here: asynchronous calls, and callers that the mount may not trace.

use bytes::Bytes;
use parking_lot::Mutex;

use super::Write;
use super::sizes::Sizes;
use crate::client::File;
use crate::fs::caller::SystemCall;
use crate::fs::convert::flag;

const APPENDS: u64 = libc::RWF_APPEND as u64;
const NEVER_APPENDS: u64 = libc::RWF_NOAPPEND as u64;

/// How programs write at the kernel's size without `O_APPEND`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Habit {
    #[default]
    Unknown,
    /// With `RWF_APPEND`.
    Appends,
    /// With a call that has no flags, like the ranks of a job. They must not pay for a trace in each write.
    Positions,
}

#[derive(Debug, Default)]
pub(super) struct AppendFlags(Mutex<Habit>);

impl AppendFlags {
    /// Sets or clears `O_APPEND` in the flags of a direct write, as the flags of its call demand.
    pub(super) async fn apply(&self, sizes: &Sizes, file: &File, write: &mut Write) {
        let thread = write.caller.pid;
        if write.flags & flag::APPEND != 0 {
            if !sizes.is_largest(write.offset)
                && Box::pin(write_flags(thread)).await.is_some_and(|flags| flags & NEVER_APPENDS != 0)
            {
                write.flags &= !flag::APPEND;
            }
        } else if sizes.may_be(write.offset)
            && self.is_suspicious(file, write.offset).await
            && self.learn(Box::pin(write_flags(thread)).await)
        {
            write.flags |= flag::APPEND;
            // The transport has only lent the bytes, and an append may keep them.
            write.data = Bytes::copy_from_slice(&write.data);
        }
    }

    async fn is_suspicious(&self, file: &File, offset: u64) -> bool {
        let habit = *self.0.lock();
        match habit {
            Habit::Appends => true,
            Habit::Positions => false,
            // A write of another machine makes this one publish its own writes.
            Habit::Unknown => {
                file.overlay().is_empty() && file.attr().await.is_ok_and(|attr| attr.size != offset)
            }
        }
    }

    /// Notes the flags of a traced write. True if it appends.
    fn learn(&self, flags: Option<u64>) -> bool {
        let appends = flags.is_some_and(|flags| flags & APPENDS != 0);
        let mut habit = self.0.lock();
        if appends {
            *habit = Habit::Appends;
        } else if flags.is_none() && *habit == Habit::Unknown {
            *habit = Habit::Positions;
        }
        appends
    }
}

async fn write_flags(thread: u32) -> Option<u64> {
    SystemCall::of(thread).await?.write_flags
}

//! Keeps the kernel from truncating a file to a size that it has cached.
//!
//! This *rollback* of a failed write looks like `ftruncate(2)`. But before that call the kernel asks for the
//! file's capabilities, unless a write has lately shown that there are none. If the mount can trace the
//! caller, its system call tells as well.
//!
//! Holds: such a rollback is obeyed only if no other machine has changed the file since the kernel surely had
//! its size. Otherwise it is refused: the kernel ignores the error, and a program that was mistaken for the
//! kernel learns that its call had no effect.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::sizes::Sizes;
use crate::client::File;
use crate::fs::caller::SystemCall;
use crate::fs::convert::errno;
use crate::fuse::Errno;
use crate::types::{Attr, Version};

/// Maximum number of threads that are remembered for one file.
const THREADS_MAX: usize = 256;
/// The calls that begin asynchronous writes.
const SUBMITS: [libc::c_long; 2] = [libc::SYS_io_submit, libc::SYS_io_uring_enter];

/// What tells the truncates of one open file apart.
#[derive(Debug, Default)]
pub(in crate::fs) struct TruncateGuard(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Threads that have asked for the capabilities, and changed nothing since.
    asking: BTreeSet<u32>,
    /// Threads whose write has failed since they last asked.
    failed: BTreeMap<u32, Errno>,
    /// True if the kernel may truncate for a program without asking first.
    may_be_silent: bool,
    /// The version of the file whose size the kernel took last.
    since: Option<Version>,
}

/// Why a truncate may be a rollback.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::fs) enum Sign {
    /// A write of the thread has failed.
    Failed(Errno),
    /// The thread has not asked. A write may also fail within the kernel, for a bad address.
    Unasked,
}

impl TruncateGuard {
    /// Notes an open of the file.
    pub(in crate::fs) fn opened(&self, version: Option<Version>) {
        let mut state = self.0.lock();
        state.since = state.since.or(version);
    }

    /// Notes that the kernel takes the size of this version.
    pub(in crate::fs) fn synced(&self, version: Version) {
        self.0.lock().since = Some(version);
    }

    /// Notes that requests for the file went to another program.
    pub(in crate::fs) fn inherited(&self) {
        self.0.lock().may_be_silent = true;
    }

    /// Notes that `thread` asks for the capabilities of the file.
    pub(in crate::fs) fn asks(&self, thread: u32) {
        let mut state = self.0.lock();
        if state.asking.len() >= THREADS_MAX {
            state.asking.clear();
            state.may_be_silent = true;
        }
        state.asking.insert(thread);
        state.failed.remove(&thread);
    }

    /// Notes that `thread` writes, allocates or copies.
    pub(in crate::fs) fn changes(&self, thread: u32) {
        let mut state = self.0.lock();
        state.may_be_silent |= state.asking.remove(&thread);
    }

    /// Notes that a write of `thread` has failed.
    pub(in crate::fs) fn failed(&self, thread: u32, error: Errno) {
        let mut state = self.0.lock();
        if state.failed.len() >= THREADS_MAX {
            state.failed.pop_first();
        }
        state.failed.insert(thread, error);
    }

    /// Notes a truncate or a `chown` by `thread`.
    pub(in crate::fs) fn sign(&self, thread: u32) -> Option<Sign> {
        let mut state = self.0.lock();
        // The number 0 stands for many threads.
        let has_asked = if thread == 0 { state.asking.contains(&0) } else { state.asking.remove(&thread) };
        let unasked = (!has_asked && !state.may_be_silent).then_some(Sign::Unasked);
        state.failed.remove(&thread).map(Sign::Failed).or(unasked)
    }

    /// Call this before a truncate through an opener of `file`. Returns the attributes if nothing is to be
    /// done. Fails for a rollback that could destroy another machine's change.
    pub(in crate::fs) async fn check(
        &self,
        file: &File,
        sizes: &Sizes,
        thread: u32,
        size: u64,
    ) -> Result<Option<Attr>, Errno> {
        let refusal = match self.sign(thread) {
            Some(Sign::Failed(error)) => Some(error),
            _ if !sizes.may_be(size) => return Ok(None),
            Some(Sign::Unasked) => Some(Errno::IO),
            None => None,
        };
        // The pieces that were stored have not raised the kernel's size.
        sizes.add(size);
        let attr = file.attr().await.map_err(|e| errno(&e))?;
        if attr.size == size {
            return Ok(refusal.and(Some(attr)));
        }
        file.saw(&attr);
        let since = self.0.lock().since;
        let is_alone = since.is_some_and(|since| file.has_changed_alone(since, attr.version));
        if is_alone {
            return Ok(None);
        }
        match Box::pin(SystemCall::of(thread)).await {
            Some(call) if call.number == libc::SYS_ftruncate => Ok(None),
            Some(call) if call.is_write() || call.is_of_worker || SUBMITS.contains(&call.number) => {
                Err(refusal.unwrap_or(Errno::IO))
            }
            _ => refusal.map_or(Ok(None), Err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncate_is_a_program_s_if_its_thread_has_asked_or_need_not_ask() {
        let guard = TruncateGuard::default();
        guard.failed(7, Errno::DQUOT);
        guard.asks(8);
        assert_eq!(
            [7, 8, 8].map(|thread| guard.sign(thread)),
            [Some(Sign::Failed(Errno::DQUOT)), None, Some(Sign::Unasked)]
        );
        guard.failed(7, Errno::DQUOT);
        guard.asks(7);
        assert_eq!(guard.sign(7), None, "a program takes its failed write back");
        guard.asks(7);
        guard.changes(7);
        assert_eq!(guard.sign(8), None, "the kernel knows that the file has no capabilities");
    }
}

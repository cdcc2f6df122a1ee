//! Commits that a worker of the kernel carries out, because they may sleep (`blocking_answers`).
//!
//! A commit has no completion of its own: that comes with the entry's next request. But a replacement must
//! know that all commits have ended. So the ring *probes* them, by asking the kernel to cancel each:
//!
//! ```text
//!   not found ──> the commit has ended
//!   running   ──> probe again later
//!   cancelled ──> the entry comes back with its answer, and is committed again
//! ```
//!
//! Holds: each entry can have a worker of its own, so no commit waits for another.

use std::collections::HashMap;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use io_uring::opcode;

use super::Ring;
use crate::fuse::error::Errno;
use crate::runtime;

/// The number of a probe is this one plus the number of its entry.
const PROBE: u64 = 1 << 48;
/// The pause before each round of probes. It lets the workers begin, so that few commits are cancelled.
const PROBE_PAUSE: Duration = Duration::from_millis(2);

/// The thread that carries out a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Committer {
    /// The thread of the ring.
    Owner,
    /// A worker of the kernel. That costs two switches between threads.
    Worker,
}

/// The entries that were given to a worker, by their numbers, until they come back.
#[derive(Default)]
pub(super) struct Aside {
    commits: HashMap<u64, Commit>,
    pause: Option<BoxFuture<'static, ()>>,
}

struct Commit {
    unique: u64,
    /// True once a probe was sent. The completion of a probe is taken before any later commit is sent.
    is_probed: bool,
    has_ended: bool,
}

impl Aside {
    pub(super) fn add(&mut self, number: u64, unique: u64) {
        self.commits.insert(number, Commit { unique, is_probed: false, has_ended: false });
    }

    /// Notes a completion if it is that of a probe. False for all others.
    pub(super) fn note_probe(&mut self, number: u64, result: i32) -> bool {
        if !(PROBE..2 * PROBE).contains(&number) {
            return false;
        }
        if let Some(commit) = self.commits.get_mut(&(number - PROBE)) {
            commit.has_ended = result == -Errno::NOENT.raw_os_error();
        }
        true
    }

    /// Notes the completion of an entry. If its commit was cancelled, returns the request and who is to try
    /// next. Without a probe, the kernel could start no worker.
    pub(super) fn end(&mut self, number: u64, result: i32) -> Option<(u64, Committer)> {
        if self.commits.is_empty() {
            return None;
        }
        let commit = self.commits.remove(&number)?;
        let next = if commit.is_probed { Committer::Worker } else { Committer::Owner };
        (result == -Errno::CANCELED.raw_os_error()).then_some((commit.unique, next))
    }
}

impl Ring {
    /// Lifts the kernel's limit of four workers for each processor. Call this on the ring's thread.
    pub(super) fn allow_workers(&self) -> io::Result<()> {
        let count = u32::try_from(self.parts[0].region.count()).unwrap_or(u32::MAX);
        self.ring.submitter().register_iowq_max_workers(&mut [count; 2])
    }

    /// Ready if all workers have ended their commits. Call this only while no completion is waiting.
    pub fn poll_workers(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let open = self.aside.commits.iter().filter(|(_, commit)| !commit.has_ended);
        let open = Vec::from_iter(open.map(|(number, _)| *number));
        if open.is_empty() {
            self.aside.pause = None;
            return Poll::Ready(());
        }
        let pause = self.aside.pause.get_or_insert_with(|| Box::pin(runtime::sleep(PROBE_PAUSE)));
        ready!(pause.as_mut().poll(cx));
        self.aside.pause = None;
        for number in open {
            self.aside.commits.entry(number).and_modify(|commit| commit.is_probed = true);
            // After an error, the next round probes again.
            let _ = self.push(&opcode::AsyncCancel::new(number).build().user_data(PROBE + number).into());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

//! [`Backlog`]: the blocks of one file on their way to the data servers, bounded by the time that they need.
//!
//! A flush, a recall and the next block of another file all wait for these bytes. They pass two stages:
//!
//! ```text
//! unsent     no server has the bytes yet   at most what the file sends in one horizon, and a block
//! unstored   the block is not durable yet  at most what the file stores in two horizons, and a block
//! ```
//!
//! Holds: the first bound applies from the first block on, and yet is no slow start: each chunk that arrives
//! raises it faster than the windows of `flow_control` grow. A block that travels whole shows no progress, so
//! only the second bound applies to it.
//! Not here: the wait of a writer (`file/memory_limit`, `file/contents`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::drain::Drain;
use crate::runtime;

/// A writer may always begin its next block at this many unsent bytes, so that the link does not rest.
const UNSENT_MIN: u64 = 1 << 20;

/// The uploads of one file. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    shortened: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// One for each [`Stage`].
    stages: [Drain; 2],
    horizon: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Unsent,
    Unstored,
}

impl State {
    fn is_long(&self) -> bool {
        let unsent = &self.stages[Stage::Unsent as usize];
        unsent.awaited() > UNSENT_MIN.max(unsent.len_in(self.horizon))
    }
}

/// One block in a backlog.
#[derive(Debug)]
pub(crate) struct BacklogEntry {
    pub(super) unsent: Queued,
    pub(super) unstored: Queued,
}

/// The bytes of one block that count in one stage. They leave it at the latest when this value is dropped.
#[derive(Debug)]
pub(super) struct Queued {
    backlog: Backlog,
    stage: Stage,
    len: u64,
}

impl Backlog {
    /// Adds a block of `len` bytes.
    pub(super) fn add(&self, len: u64, horizon: Duration) -> BacklogEntry {
        let now = runtime::now();
        let mut state = self.0.state.lock();
        state.horizon = horizon;
        for stage in &mut state.stages {
            stage.add(len, now);
        }
        let queued = |stage| Queued { backlog: self.clone(), stage, len };
        BacklogEntry { unsent: queued(Stage::Unsent), unstored: queued(Stage::Unstored) }
    }

    /// True if the writer must wait before it goes on.
    pub(crate) fn is_long(&self) -> bool {
        self.0.state.lock().is_long()
    }

    /// Returns when the writer may go on. That is at the latest when the first attempts have ended.
    pub(crate) async fn until_short(&self) {
        loop {
            let shortened = self.0.shortened.notified();
            if !self.is_long() {
                return;
            }
            shortened.await;
        }
    }

    /// How many blocks of `block_len` bytes may be on their way.
    pub(crate) fn depth(&self, block_len: usize) -> usize {
        let state = self.0.state.lock();
        state.stages[Stage::Unstored as usize].depth_for(2 * state.horizon, block_len)
    }

    /// The bytes that the file stores in one horizon, if that is known.
    pub(crate) fn timely_len(&self) -> Option<u64> {
        let state = self.0.state.lock();
        state.stages[Stage::Unstored as usize].proven_len_in(state.horizon)
    }
}

impl Queued {
    /// Notes that `len` of the bytes have passed the stage.
    pub(super) fn advance(&mut self, len: u64) {
        self.leave(len, true);
    }

    /// Notes that all the bytes have passed the stage.
    pub(super) fn finish(mut self) {
        self.leave(self.len, true);
    }

    fn leave(&mut self, len: u64, is_progress: bool) {
        let len = len.min(self.len);
        if len == 0 {
            return;
        }
        self.len -= len;
        let mut state = self.backlog.0.state.lock();
        let drain = &mut state.stages[self.stage as usize];
        drain.remove(len, runtime::now());
        if is_progress {
            drain.moved(len);
        }
        let is_long = state.is_long();
        drop(state);
        if !is_long {
            self.backlog.0.shortened.notify_waiters();
        }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.leave(self.len, false);
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    const CHUNK: u64 = 256 << 10;
    const BLOCK: u64 = 16 * CHUNK;
    const SECOND: Duration = Duration::from_secs(1);

    /// How many chunks of the first block arrive before its writer goes on.
    async fn chunks_before_the_second_block(chunk_time: Duration) -> u32 {
        let backlog = Backlog::default();
        let mut entry = backlog.add(BLOCK, SECOND);
        let mut count = 0;
        while backlog.is_long() {
            runtime::sleep(chunk_time).await;
            entry.unsent.advance(CHUNK);
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_chunks_tell_a_fast_link_from_a_slow_one() {
        assert_eq!(chunks_before_the_second_block(Duration::from_millis(1)).await, 2);
        assert_eq!(chunks_before_the_second_block(Duration::from_millis(120)).await, 8);
        assert_eq!(chunks_before_the_second_block(2 * SECOND).await, 12);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_upload_frees_its_writer_and_lowers_no_depth() {
        let backlog = Backlog::default();
        let entry = backlog.add(BLOCK, SECOND);
        let mut waiting = Box::pin(backlog.until_short());
        assert!(poll!(&mut waiting).is_pending());
        runtime::sleep(30 * SECOND).await;
        drop(entry);
        assert!(poll!(&mut waiting).is_ready());
        assert_eq!(backlog.depth(4 << 20), usize::MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn whole_blocks_are_bounded_once_one_has_proved_slow() {
        let backlog = Backlog::default();
        let entry = backlog.add(BLOCK, SECOND);
        entry.unsent.finish();
        assert!(!backlog.is_long());
        runtime::sleep(4 * SECOND).await;
        entry.unstored.finish();
        assert_eq!((backlog.depth(4 << 20), backlog.timely_len()), (2, Some(BLOCK / 4)));
    }
}

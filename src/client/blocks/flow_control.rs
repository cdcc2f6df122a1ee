//! Window-based flow control for uploads, with windows for each data server.
//!
//! A window limits the chunks in flight to one server. As in delay-based congestion control, it grows while
//! chunks arrive quickly, because that shows that no queue has formed.
//!
//! `upload` chooses groups by it, and `chunked_upload` takes a slot of a server's window for each chunk.
//! Holds: users take turns at the slots. Of one user's blocks, the oldest that wants a slot gets the next
//! one, so they become durable one after another, and servers hold the chunks of few. Files take turns block
//! by block, because each has a short `backlog`. Only a block that is not full passes: it ends a flush.
//! The windows keep queues short, so a chunk that is late means trouble.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::connection::link_speed::Lately;
use crate::runtime::{self, FairQueue, Instant, QueueTicket};
use crate::types::{BlockId, NodeId};

/// Chunks that may be under way to one server at first, for each [`Via`]. Of three members, each gets a third
/// from the client, and so has as much to forward as the others.
const WINDOW_MIN: [usize; 2] = [2, 4];
/// A window grows to this multiple. Both together stay at about half the requests of a connection.
const GROWTH_MAX: usize = 6;
/// A window grows while a chunk takes less than this, or than two round trips: no queue has formed then.
const QUICK: Duration = Duration::from_millis(4);
/// A server gets whole blocks for this long after it has refused a chunk, and passes over a bad source.
const PAUSE: Duration = Duration::from_secs(5);
/// A source is bad after this many misses in a row. One stall of a machine makes a whole window miss.
const MISSES_MAX: usize = WINDOW_MIN[Via::Forwarded as usize] + 2;
/// For this long, a server that could not keep up counts as if it had so many more bytes to take.
const SLOW_FOR: Duration = Duration::from_secs(30);
const SLOW_LEN: u64 = 64 << 20;
/// What a slot costs its lane. Any number will do that is high enough to be divided among the users.
const SLOT_COST: u64 = 1 << 16;

/// Where a chunk comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Via {
    Direct,
    Forwarded,
}

/// The [`Flow`] of each server that the client has written to.
#[derive(Default)]
pub(super) struct Flows(Mutex<BTreeMap<NodeId, Arc<Flow>>>);

impl Flows {
    pub(super) fn of(&self, node: NodeId) -> Arc<Flow> {
        self.0.lock().entry(node).or_default().clone()
    }

    /// The bytes that a server has yet to store.
    pub(super) fn load(&self, node: NodeId) -> u64 {
        self.0.lock().get(&node).map_or(0, |flow| {
            let state = flow.state.lock();
            state.owed_len + if is_ahead(state.slow_until) { SLOW_LEN } else { 0 }
        })
    }
}

/// The uploads to one server.
#[derive(Default)]
pub(super) struct Flow {
    state: Mutex<State>,
    /// How long a chunk takes from the client to this server.
    pub(super) direct: Lately,
}

#[derive(Default)]
struct State {
    owed_len: u64,
    windows: [UploadWindow; 2],
    /// Chunks that other servers are fetching from this one.
    serving: usize,
    arrived_count: usize,
    arrived_at: Option<Instant>,
    /// For each source, how often in a row this server got no chunk from it in time, and when last.
    misses: BTreeMap<NodeId, (usize, Instant)>,
    whole_until: Option<Instant>,
    slow_until: Option<Instant>,
}

#[derive(Default)]
struct UploadWindow {
    /// Slots beyond [`WINDOW_MIN`], and slots in use.
    grown: usize,
    taken: usize,
    /// Each lane that has waiting blocks is in `turns` once.
    lanes: BTreeMap<Lane, WaitingBlocks>,
    turns: FairQueue<u64, bool, Lane>,
}

/// The blocks that wait in one line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) user: u64,
    pub(super) is_full: bool,
}

struct WaitingBlocks {
    turn: QueueTicket<u64, bool>,
    blocks: BTreeMap<BlockId, Waker>,
}

impl UploadWindow {
    fn join(&mut self, lane: Lane, block: BlockId, waker: &Waker) {
        let waiting = self.lanes.entry(lane).or_insert_with(|| WaitingBlocks {
            turn: self.turns.push(lane.user, lane.is_full, SLOT_COST, lane),
            blocks: BTreeMap::new(),
        });
        waiting.blocks.insert(block, waker.clone());
    }

    /// The block whose turn it is.
    fn first(&self) -> Option<(&BlockId, &Waker)> {
        self.lanes.get(self.turns.peek()?)?.blocks.first_key_value()
    }

    /// Gives the first block a slot. True if its lane has moved back behind others.
    fn take(&mut self) -> bool {
        self.taken += 1;
        if self.lanes.len() > 1
            && let Some(lane) = self.turns.pop()
            && let Some(waiting) = self.lanes.get_mut(&lane)
        {
            waiting.turn = self.turns.push(lane.user, lane.is_full, SLOT_COST, lane);
            return true;
        }
        false
    }

    /// False if the block was not waiting.
    fn leave(&mut self, lane: Lane, block: BlockId) -> bool {
        let Some(waiting) = self.lanes.get_mut(&lane) else { return false };
        let was_waiting = waiting.blocks.remove(&block).is_some();
        if waiting.blocks.is_empty() {
            self.turns.cancel(&waiting.turn);
            self.lanes.remove(&lane);
        }
        was_waiting
    }
}

impl State {
    /// The block that may take a slot now.
    fn next(&self, via: usize) -> Option<(&BlockId, &Waker)> {
        let window = &self.windows[via];
        if window.taken < WINDOW_MIN[via] + window.grown { window.first() } else { None }
    }

    fn wake(&self, via: usize) {
        if let Some((_, waker)) = self.next(via) {
            waker.wake_by_ref();
        }
    }
}

fn is_ahead(time: Option<Instant>) -> bool {
    time.is_some_and(|time| runtime::now() < time)
}

/// Takes a change of the state back when it is dropped.
struct Undo<F: Fn(&mut State)>(Arc<Flow>, F);

impl<F: Fn(&mut State)> Drop for Undo<F> {
    fn drop(&mut self) {
        self.1(&mut self.0.state.lock());
    }
}

impl Flow {
    /// Counts `len` bytes as outstanding, until the result is dropped.
    pub(super) fn owe(self: &Arc<Self>, len: u32) -> impl Send + use<> {
        self.state.lock().owed_len += u64::from(len);
        Undo(self.clone(), move |state| state.owed_len -= u64::from(len))
    }

    /// Counts a chunk that is fetched from this server, until the result is dropped.
    pub(super) fn serve(self: &Arc<Self>) -> impl Send + use<> {
        self.state.lock().serving += 1;
        Undo(self.clone(), |state| state.serving -= 1)
    }

    pub(super) fn serving(&self) -> usize {
        self.state.lock().serving
    }

    /// Notes that a chunk has arrived, and adapts the window.
    pub(super) fn arrived(&self, via: Via, took: Duration, round_trip: Duration) {
        let mut state = self.state.lock();
        state.arrived_count += 1;
        state.arrived_at = Some(runtime::now());
        let grown = &mut state.windows[via as usize].grown;
        *grown = if took < QUICK.max(2 * round_trip) {
            (*grown + 1).min(WINDOW_MIN[via as usize] * (GROWTH_MAX - 1))
        } else {
            grown.saturating_sub(1)
        };
    }

    pub(super) fn arrived_count(&self) -> usize {
        self.state.lock().arrived_count
    }

    pub(super) fn is_idle(&self) -> bool {
        self.state.lock().windows.iter().all(|window| window.taken == 0)
    }

    pub(super) fn has_moved(&self, within: Duration) -> bool {
        self.state.lock().arrived_at.is_some_and(|at| at.elapsed() < within)
    }

    /// Notes whether this server has got a chunk from `source` in time.
    pub(super) fn fetched(&self, source: NodeId, is_in_time: bool) {
        let misses = &mut self.state.lock().misses;
        let before = misses.remove(&source).map_or(0, |(count, _)| count);
        if !is_in_time {
            misses.insert(source, (before + 1, runtime::now()));
        }
    }

    pub(super) fn may_fetch_from(&self, source: NodeId) -> bool {
        self.state
            .lock()
            .misses
            .get(&source)
            .is_none_or(|(count, at)| *count < MISSES_MAX || at.elapsed() > PAUSE)
    }

    pub(super) fn refused_chunk(&self) {
        self.state.lock().whole_until = Some(runtime::now() + PAUSE);
    }

    pub(super) fn takes_chunks(&self) -> bool {
        !is_ahead(self.state.lock().whole_until)
    }

    pub(super) fn fell_behind(&self) {
        self.state.lock().slow_until = Some(runtime::now() + SLOW_FOR);
    }
}

/// The place of one block in the queue for a server's slots.
pub(super) struct SlotTicket {
    pub(super) flow: Arc<Flow>,
    pub(super) via: Via,
    pub(super) lane: Lane,
    pub(super) block: BlockId,
}

impl SlotTicket {
    /// Waits for a slot, which is free again when the result is dropped. The block keeps the younger ones of
    /// its lane waiting until it steps aside.
    pub(super) async fn slot(&self) -> impl Send + use<> {
        let via = self.via as usize;
        std::future::poll_fn(|cx| {
            let mut state = self.flow.state.lock();
            state.windows[via].join(self.lane, self.block, cx.waker());
            if state.next(via).is_none_or(|(next, _)| *next != self.block) {
                return Poll::Pending;
            }
            if state.windows[via].take() {
                state.wake(via);
            }
            Poll::Ready(())
        })
        .await;
        Undo(self.flow.clone(), move |state| {
            state.windows[via].taken -= 1;
            state.wake(via);
        })
    }

    pub(super) fn step_aside(&self) {
        let mut state = self.flow.state.lock();
        let via = self.via as usize;
        if state.windows[via].leave(self.lane, self.block) {
            state.wake(via);
        }
    }
}

impl Drop for SlotTicket {
    fn drop(&mut self) {
        self.step_aside();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SessionId;

    #[test]
    fn users_take_turns_and_only_a_block_that_is_not_full_passes_the_older_ones_of_its_user() {
        let mut window = UploadWindow::default();
        let block = |index| BlockId { session: SessionId(1), index };
        let crowd = Lane { user: 1, is_full: true };
        (0..8).for_each(|index| window.join(crowd, block(index), Waker::noop()));
        window.join(Lane { user: 1, is_full: false }, block(8), Waker::noop());
        window.join(Lane { user: 2, is_full: true }, block(9), Waker::noop());
        let mut counts = BTreeMap::<u64, u32>::new();
        for _ in 0..40 {
            *counts.entry(window.first().unwrap().0.index).or_default() += 1;
            window.take();
        }
        assert_eq!(Vec::from_iter(counts), [(0, 10), (8, 10), (9, 20)]);

        assert!((0..8).all(|index| window.leave(crowd, block(index))) && !window.leave(crowd, block(0)));
        assert_eq!((window.lanes.len(), window.turns.len()), (2, 2));
    }
}

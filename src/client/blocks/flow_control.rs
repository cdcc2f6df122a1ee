//! Window-based flow control for uploads, with windows for each data server.
//!
//! A window limits the chunks in flight to one server. As in delay-based congestion control, it grows while
//! chunks arrive quickly, because that shows that no queue has formed.
//!
//! `upload` chooses groups by it, and `chunked_upload` takes a slot of a server's window for each chunk.
//! Holds: the oldest block that wants a slot gets the next one, so blocks become durable one after another.
//! The windows keep queues short, so a chunk that is late means trouble.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::connection::link_speed::Lately;
use crate::runtime::{self, Instant};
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
    windows: [Window; 2],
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
struct Window {
    /// Slots beyond [`WINDOW_MIN`], and slots in use.
    grown: usize,
    taken: usize,
    waiting: BTreeMap<BlockId, Waker>,
}

impl State {
    /// The block that may take a slot now.
    fn next(&self, via: usize) -> Option<(&BlockId, &Waker)> {
        let Window { grown, taken, waiting } = &self.windows[via];
        if *taken < WINDOW_MIN[via] + grown { waiting.first_key_value() } else { None }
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
    pub(super) block: BlockId,
}

impl SlotTicket {
    /// Waits for a slot, which is free again when the result is dropped. The block keeps younger ones waiting
    /// until it steps aside.
    pub(super) async fn slot(&self) -> impl Send + use<> {
        let via = self.via as usize;
        std::future::poll_fn(|cx| {
            let mut state = self.flow.state.lock();
            state.windows[via].waiting.insert(self.block, cx.waker().clone());
            if state.next(via).is_none_or(|(next, _)| *next != self.block) {
                return Poll::Pending;
            }
            state.windows[via].taken += 1;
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
        if state.windows[via].waiting.remove(&self.block).is_some() {
            state.wake(via);
        }
    }
}

impl Drop for SlotTicket {
    fn drop(&mut self) {
        self.step_aside();
    }
}

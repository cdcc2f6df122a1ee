//! [`BulkQueue`] decides which long or background call a disk works on next, and how many bytes it may move.
//!
//! A call waits in a fair queue until it may begin. Then it moves its bytes in pieces, and asks before each:
//!
//! ```text
//! push --> waits in a fair queue --> pop --> next_piece, end_piece, ... --> its syncs --> finish
//! ```
//!
//! The *window* is the number of bytes that the disk may have in flight (`window`). A call may begin or go on
//! only if the calls that began before it do not fill the window. A slow disk has a small window, so it works
//! on one block after the other. A fast disk has a large one, and gets many whole blocks at once. A call that
//! only syncs does not count against the window, so that several writers can share one flush.
//!
//! Holds: clients get equal shares of the disk. Background work gets a fifth, however many clients there are.
//! The oldest call always goes on, and a call that hangs holds up the others only for [`STALL`]. The queue
//! reads no clock: each method takes `now`.
//! Not here: threads, and the short calls that pass this queue (`io_pool`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::demand::{DiskAccess, DiskDemand, DiskUser};
use super::window::{DiskWindow, PieceSample};
use crate::runtime::{FairQueue, Instant, QueueTicket};
use crate::types::PAGE_LEN;

/// Background work costs this multiple of its bytes.
const BACKGROUND_COST: u64 = 4;
/// A call or a disk that has ended no piece for this long may hang. A call that waits for its next piece must
/// ask more often.
const STALL: Duration = Duration::from_secs(1);
/// A direct read has no more than this in flight, however long it is (`runtime/disk/direct`).
const DIRECT_READ_LEN: usize = 1 << 20;
/// Beside a long call, one short call runs, and one more for each so many bytes of the window.
const WINDOW_PER_SHORT_CALL: usize = 1 << 20;
/// The whole window, in the unit of [`BulkQueue::load_of`].
const WHOLE: u64 = 1000;

/// The disk is first shared between these two classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WorkClass {
    Clients,
    Background,
}

/// A class divides its share among streams: one for each client, or for each kind of background work.
type Stream = (DiskUser, Option<DiskAccess>);

/// The calls are named by numbers that grow.
#[derive(Debug)]
pub(super) struct BulkQueue<Item> {
    order: FairQueue<WorkClass, Stream, u64>,
    waiting: BTreeMap<u64, Waiting<Item>>,
    /// The oldest first.
    running: Vec<DiskTurn>,
    running_max: usize,
    windows: [DiskWindow; DiskAccess::COUNT],
    /// When the disk last ended a piece or a call.
    moved_at: Option<Instant>,
}

#[derive(Debug)]
struct Waiting<Item> {
    ticket: QueueTicket<WorkClass, Stream>,
    demand: DiskDemand,
    since: Instant,
    item: Item,
}

/// A call that has begun.
#[derive(Debug)]
struct DiskTurn {
    number: u64,
    demand: DiskDemand,
    /// The bytes that it has yet to move, with those of its piece.
    left: usize,
    piece: Option<Piece>,
    /// When it began, or last asked for a piece.
    asked_at: Instant,
    is_cancelled: bool,
}

/// Bytes that the disk has been given.
#[derive(Clone, Copy, Debug)]
struct Piece {
    len: usize,
    /// The bytes in flight when it began, with its own.
    len_before: usize,
    is_probe: bool,
}

/// What a running call does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextPiece {
    /// It moves this many bytes: whole pages, or all that are left.
    Move(usize),
    /// It asks again after another call has ended a piece.
    Wait,
    /// Nobody wants its result.
    Stop,
}

impl DiskTurn {
    fn is_stalled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.asked_at) >= STALL
    }
}

impl<Item> BulkQueue<Item> {
    pub(super) fn new(running_max: usize) -> Self {
        Self {
            order: FairQueue::default(),
            waiting: BTreeMap::new(),
            running: Vec::new(),
            running_max,
            windows: [DiskWindow::NEW; DiskAccess::COUNT],
            moved_at: None,
        }
    }

    pub(super) fn push(&mut self, number: u64, demand: DiskDemand, item: Item, now: Instant) {
        let ticket = if demand.user == DiskUser::Background {
            let cost = demand.cost() * BACKGROUND_COST;
            self.order.push(WorkClass::Background, (demand.user, Some(demand.access)), cost, number)
        } else {
            self.order.push(WorkClass::Clients, (demand.user, None), demand.cost(), number)
        };
        self.waiting.insert(number, Waiting { ticket, demand, since: now, item });
    }

    /// Lets the next call begin, if the disk has room for it. Call this after every other change, until it
    /// returns `None`.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Item> {
        let demand = self.waiting.get(self.order.peek()?)?.demand;
        let has_room = if demand.is_short() {
            self.has_room_for_short(now)
        } else {
            self.load_of(&self.running, now) < WHOLE
        };
        if !has_room || self.running.len() >= self.running_max {
            return None;
        }
        let number = self.order.pop()?;
        let left = if demand.is_short() { 0 } else { demand.len };
        self.running.push(DiskTurn { number, demand, left, piece: None, asked_at: now, is_cancelled: false });
        self.waiting.remove(&number).map(|waiting| waiting.item)
    }

    /// Short calls run beside the long ones. Otherwise a job that makes one after the other would wait for a
    /// whole block each time.
    fn has_room_for_short(&self, now: Instant) -> bool {
        let live = || self.running.iter().filter(|turn| !turn.is_stalled(now));
        live().find(|turn| turn.left > 0).is_none_or(|long| {
            let further = self.window_of(long).allowed_len(now) / WINDOW_PER_SHORT_CALL;
            live().filter(|turn| turn.demand.is_short()).count() <= further
        })
    }

    const fn window_of(&self, turn: &DiskTurn) -> &DiskWindow {
        &self.windows[turn.demand.access as usize]
    }

    fn piece_len_of(&self, turn: &DiskTurn, now: Instant) -> usize {
        let most = if turn.demand.access == DiskAccess::DirectRead { DIRECT_READ_LEN } else { usize::MAX };
        self.window_of(turn).piece_len(now).min(most)
    }

    /// The part of the disk that `turns` take.
    fn load_of(&self, turns: &[DiskTurn], now: Instant) -> u64 {
        let part = |turn: &DiskTurn| {
            let len = turn.left.min(self.piece_len_of(turn, now));
            (len as u64 * WHOLE).div_ceil(self.window_of(turn).allowed_len(now) as u64)
        };
        turns.iter().filter(|turn| !turn.is_stalled(now)).map(part).sum()
    }

    fn len_in_flight(&self) -> usize {
        self.running.iter().filter_map(|turn| turn.piece).map(|piece| piece.len).sum()
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        self.running.iter().position(|turn| turn.number == number)
    }

    /// Begins the next piece of a call. A call that has not begun has to wait.
    pub(super) fn next_piece(&mut self, number: u64, now: Instant) -> NextPiece {
        let Some(index) = self.index_of(number) else { return NextPiece::Wait };
        self.running[index].asked_at = now;
        let turn = &self.running[index];
        if turn.is_cancelled {
            return NextPiece::Stop;
        }
        if turn.left == 0 {
            return NextPiece::Move(0);
        }
        let is_probe = self.window_of(turn).is_probing();
        let is_in_flight = |other: &DiskTurn| other.piece.is_some() && !other.is_stalled(now);
        if self.load_of(&self.running[..index], now) >= WHOLE
            || (is_probe && self.running.iter().any(is_in_flight))
        {
            return NextPiece::Wait;
        }
        let most = self.piece_len_of(turn, now);
        // A small rest is not worth a request of its own.
        let len = if turn.left <= most + most / 4 { turn.left } else { most - most % PAGE_LEN as usize };
        let len_before = self.len_in_flight() + len;
        self.running[index].piece = Some(Piece { len, len_before, is_probe });
        NextPiece::Move(len)
    }

    /// Ends the piece of a call, if it has one. The call has `left` more bytes to move.
    pub(super) fn end_piece(&mut self, number: u64, left: usize, now: Instant) {
        let len_after = self.len_in_flight();
        let Some(turn) = self.running.iter_mut().find(|turn| turn.number == number) else { return };
        let time = now.saturating_duration_since(turn.asked_at);
        turn.left = left;
        turn.asked_at = now;
        if let Some(Piece { len_before, is_probe, .. }) = turn.piece.take() {
            self.windows[turn.demand.access as usize]
                .note(PieceSample { time, len_before, len_after, is_probe }, now);
            self.moved_at = Some(now);
        }
    }

    /// Takes back the piece of a call that moves no more bytes.
    pub(super) fn take_back_piece(&mut self, number: u64) {
        if let Some(index) = self.index_of(number) {
            self.running[index].piece = None;
            self.running[index].left = 0;
        }
    }

    /// Ends a call that has begun. A piece that it has not ended is not measured.
    pub(super) fn finish(&mut self, number: u64, now: Instant) {
        if let Some(index) = self.index_of(number) {
            self.running.remove(index);
            self.moved_at = Some(now);
        }
    }

    /// Takes out a call that waits. A call that has begun gets no further piece.
    pub(super) fn cancel(&mut self, number: u64) -> Option<Item> {
        if let Some(index) = self.index_of(number) {
            self.running[index].is_cancelled = true;
        }
        let waiting = self.waiting.remove(&number)?;
        self.order.cancel(&waiting.ticket);
        Some(waiting.item)
    }

    /// Takes out all calls that wait.
    pub(super) fn drain(&mut self) -> Vec<Item> {
        self.order = FairQueue::default();
        std::mem::take(&mut self.waiting).into_values().map(|waiting| waiting.item).collect()
    }

    /// True if `user` has a call here, and the disk makes progress.
    pub(super) fn is_serving(&self, user: DiskUser, now: Instant) -> bool {
        let running = self.running.iter().map(|turn| turn.demand);
        let mut all = running.chain(self.waiting.values().map(|waiting| waiting.demand));
        self.moved_at.is_some_and(|at| now.saturating_duration_since(at) < STALL)
            && all.any(|demand| demand.user == user)
    }

    /// The longest time for which a call has waited so far. Background work does not count.
    pub(super) fn longest_wait(&self, now: Instant) -> Duration {
        let oldest = self.waiting.values().find(|waiting| waiting.demand.user != DiskUser::Background);
        oldest.map_or(Duration::ZERO, |waiting| now.saturating_duration_since(waiting.since))
    }
}

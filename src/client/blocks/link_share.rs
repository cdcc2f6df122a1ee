//! [`LinkShare`]: long transfers in one direction take turns while several consumers have some.
//!
//! A network serves bytes in the order in which it gets them. So the client gives it only a window of bytes,
//! and keeps the other transfers in a fair queue. The window is what the link has lately carried in one
//! horizon, and a quarter of that between different users.
//!
//! Holds: a consumer that is alone never waits. Nobody waits for a turn unless bytes move, so servers that
//! hang add little to any timeout.
//! Not here: short transfers, which pass on a connection of their own (`data_servers`), and chunks, which
//! take turns at the window of each server (`flow_control`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;

use super::drain::Drain;
use super::fair_semaphore::{FairPermit, FairSemaphore};
use crate::consumer::Consumer;
use crate::runtime::{self, Instant};

/// A rival counts for this long after its last transfer, because a stream has gaps.
pub(super) const RIVAL_FOR: Duration = Duration::from_secs(1);
/// Between users, the window is this many times shorter. That costs rate if the servers answer slowly, which
/// the files of one user should not pay.
const BETWEEN_USERS: u64 = 4;
/// The pause between two checks of a waiter that bytes move.
pub(super) const LOOK_PERIOD: Duration = Duration::from_secs(1);

/// What a window follows from, apart from the rate.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LinkBounds {
    pub(super) horizon: Duration,
    /// The shortest window between users.
    pub(super) window_min: u64,
}

/// The long transfers in one direction.
#[derive(Debug)]
pub(super) struct LinkShare {
    load: Mutex<Load>,
    turns: FairSemaphore,
}

#[derive(Debug, Default)]
struct Load {
    drain: Drain,
    /// How many transfers each consumer has, running or waiting.
    counts: BTreeMap<Consumer, usize>,
    /// When two files last had transfers at the same time, and when two users had.
    files_met_at: Option<Instant>,
    users_met_at: Option<Instant>,
    /// The bounds at the time when the rivals met.
    bounds: LinkBounds,
}

impl Load {
    fn enter(&mut self, consumer: Consumer, now: Instant, bounds: impl FnOnce() -> LinkBounds) {
        self.drain.add(1, now);
        let had_rivals = self.counts.len() > 1 || is_recent(self.files_met_at, now);
        *self.counts.entry(consumer).or_default() += 1;
        if !had_rivals && self.counts.len() > 1 {
            self.bounds = bounds();
        }
        self.note_rivals(now);
    }

    fn leave(&mut self, consumer: Consumer, now: Instant) {
        self.drain.remove(1, now);
        self.note_rivals(now);
        if let Some(count) = self.counts.get_mut(&consumer).filter(|count| **count > 1) {
            *count -= 1;
        } else {
            self.counts.remove(&consumer);
        }
    }

    fn moved(&mut self, len: u64, now: Instant) {
        self.drain.count_time(now);
        self.drain.moved(len);
        self.note_rivals(now);
    }

    fn note_rivals(&mut self, now: Instant) {
        let mut consumers = self.counts.keys();
        let Some((first, last)) = consumers.next().zip(consumers.next_back()) else { return };
        self.files_met_at = Some(now);
        if first.user != last.user {
            self.users_met_at = Some(now);
        }
    }

    /// The bytes that may be in flight. `None` without rivals.
    fn window(&self, now: Instant) -> Option<u64> {
        if !is_recent(self.files_met_at, now) {
            return None;
        }
        let between_files =
            self.drain.len_in(self.bounds.horizon).max(BETWEEN_USERS * self.bounds.window_min);
        Some(if is_recent(self.users_met_at, now) { between_files / BETWEEN_USERS } else { between_files })
    }
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + RIVAL_FOR)
}

impl Default for LinkShare {
    fn default() -> Self {
        Self { load: Mutex::default(), turns: FairSemaphore::new(0) }
    }
}

impl LinkShare {
    /// Begins a transfer of the current consumer. `bounds` is called only when rivals meet.
    pub(super) fn begin(&self, bounds: impl FnOnce() -> LinkBounds) -> SharedTransfer<'_> {
        let consumer = Consumer::current();
        let window = self.change(|load, now| load.enter(consumer, now, bounds));
        SharedTransfer { link: self, consumer, window }
    }

    /// Changes the load, and returns the new window.
    fn change(&self, change: impl FnOnce(&mut Load, Instant)) -> Option<u64> {
        let now = runtime::now();
        let mut load = self.load.lock();
        change(&mut load, now);
        let window = load.window(now)?;
        self.turns.set_capacity(window);
        Some(window)
    }
}

/// One transfer, which counts as a rival of the others until it is dropped.
#[derive(Debug)]
pub(super) struct SharedTransfer<'a> {
    link: &'a LinkShare,
    consumer: Consumer,
    /// The window when the transfer began. `None` if it had no rivals, and so needs no turns.
    pub(super) window: Option<u64>,
}

impl SharedTransfer<'_> {
    /// Waits until `len` bytes may move. They count in the window until the result is dropped.
    pub(super) async fn turn(&self, len: u32, is_moving: impl Fn() -> bool) -> Option<FairPermit> {
        self.window?;
        turn_while_moving(&self.link.turns, self.consumer, len.into(), is_moving).await
    }

    /// Notes that `len` bytes have arrived.
    pub(super) fn moved(&self, len: u32) {
        self.link.change(|load, now| load.moved(len.into(), now));
    }
}

/// Waits for `len` units of `turns`. `None` once no bytes move: the caller then goes on without a turn.
pub(super) async fn turn_while_moving(
    turns: &FairSemaphore,
    consumer: Consumer,
    len: u64,
    is_moving: impl Fn() -> bool,
) -> Option<FairPermit> {
    if let Some(permit) = turns.try_take(len) {
        return Some(permit);
    }
    let mut turn = pin!(turns.take(consumer, len));
    loop {
        if let Ok(permit) = runtime::timeout(LOOK_PERIOD, &mut turn).await {
            return Some(permit);
        }
        if !is_moving() {
            return None;
        }
    }
}

impl Drop for SharedTransfer<'_> {
    fn drop(&mut self) {
        self.link.change(|load, now| load.leave(self.consumer, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn bounds() -> LinkBounds {
        LinkBounds { horizon: SECOND, window_min: 100 }
    }

    #[test]
    fn the_window_follows_the_rate_and_the_rivals() {
        let mut load = Load::default();
        let start = runtime::now();
        let own = Consumer::new(1, 1);
        let other_user = Consumer::new(2, 1);
        load.enter(own, start, bounds);
        load.enter(own, start, bounds);
        assert_eq!(load.window(start), None);
        load.enter(Consumer::new(1, 2), start, bounds);
        assert_eq!(load.window(start), Some(400));

        let at = start + SECOND;
        load.moved(8000, at);
        assert_eq!(load.window(at), Some(8000));
        load.enter(other_user, at, bounds);
        load.leave(other_user, at);
        assert_eq!(load.window(at), Some(2000), "the other user may only pause");

        let at = at + RIVAL_FOR;
        load.leave(Consumer::new(1, 2), at);
        assert_eq!(load.window(at), Some(8000));
        assert_eq!(load.window(at + RIVAL_FOR), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_waits_for_its_turn_only_while_bytes_move() {
        let link = LinkShare::default();
        let lone = link.begin(bounds);
        assert!(lone.turn(1000, || true).await.is_none());
        let rival = Consumer::new(2, 1).over(async { link.begin(bounds) }).await;
        let held = rival.turn(100, || true).await;
        assert!(held.is_some(), "what began without rivals fills no window");
        let began = runtime::now();
        assert!(rival.turn(100, || began.elapsed() < 5 * LOOK_PERIOD).await.is_none());
        assert_eq!(began.elapsed().as_secs(), 5);
    }
}

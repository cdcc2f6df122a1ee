//! Paces the blocks that one server copies: how many at a time, and how many bytes a second.
//!
//! `copier` has a pacer for each data server, and one for its own server. Holds: blocks begin in the order in
//! which they came. While clients keep a server busy, work that can wait gets a third of both limits.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify};

use crate::runtime::{self, Instant};
use crate::wire::compose::Composed;

const BUSY_PARTS: u32 = 3;

pub(super) struct Pacer {
    /// Held by the next block to begin. It has the moment from which the rate allows that.
    next_at: tokio::sync::Mutex<Instant>,
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// The blocks that wait or run.
    ticket_count: u32,
    running_count: u32,
    parallel_max: u32,
    rate_max: u64,
    is_busy: bool,
}

/// The place of one block, until it is dropped.
pub(super) struct PacerTicket<'a> {
    pacer: &'a Pacer,
    can_wait: bool,
    turn: Option<MutexGuard<'a, Instant>>,
    is_running: bool,
}

impl Pacer {
    pub(super) fn new(parallel_max: u32, rate_max: u64) -> Self {
        let state = State { parallel_max, rate_max, ..State::default() };
        Self { next_at: runtime::now().into(), state: state.into(), ended: Notify::new() }
    }

    /// Takes over the limits that a data server has named.
    pub(super) fn follow(&self, told: Composed) {
        let state = &mut *self.state.lock();
        state.parallel_max = told.parallel_max.max(1);
        state.rate_max = told.rate_max;
        state.is_busy = told.is_busy;
    }

    pub(super) fn set_rate(&self, rate_max: u64) {
        self.state.lock().rate_max = rate_max;
    }

    /// The blocks that wait or run, in percent of those that may run.
    pub(super) fn load(&self) -> u32 {
        let state = self.state.lock();
        state.ticket_count * 100 / state.parallel_max
    }

    /// Waits until a block may begin. Later blocks wait until the ticket has begun or is dropped.
    pub(super) async fn wait(&self, can_wait: bool) -> PacerTicket<'_> {
        self.state.lock().ticket_count += 1;
        let mut ticket = PacerTicket { pacer: self, can_wait, turn: None, is_running: false };
        runtime::sleep_until(**ticket.turn.insert(self.next_at.lock().await)).await;
        while !ticket.has_place() {
            self.ended.notified().await;
        }
        ticket
    }
}

impl PacerTicket<'_> {
    fn parts(&self, state: &State) -> u32 {
        if self.can_wait && state.is_busy { BUSY_PARTS } else { 1 }
    }

    fn has_place(&self) -> bool {
        let state = self.pacer.state.lock();
        state.running_count < state.parallel_max.div_ceil(self.parts(&state))
    }

    /// Begins a block that reads and writes `len` bytes.
    pub(super) fn begin(&mut self, len: u64) {
        let Some(mut next_at) = self.turn.take() else { return };
        let state = &mut *self.pacer.state.lock();
        state.running_count += 1;
        self.is_running = true;
        *next_at = runtime::now()
            + Duration::from_micros(len * 1_000_000 / state.rate_max.max(1)) * self.parts(state);
    }
}

impl Drop for PacerTicket<'_> {
    fn drop(&mut self) {
        let state = &mut *self.pacer.state.lock();
        state.ticket_count -= 1;
        state.running_count -= u32::from(self.is_running);
        self.pacer.ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Checksum;

    /// The seconds at which four blocks begin, each of which takes 10 s, and is worth 1 s at the rate.
    async fn beginnings(is_busy: bool, can_wait: bool) -> Vec<u64> {
        let pacer = Pacer::new(1, 1);
        let start = runtime::now();
        pacer.follow(Composed { checksum: Checksum(0), parallel_max: 4, rate_max: 100, is_busy });
        let copy = async || {
            let mut ticket = pacer.wait(can_wait).await;
            ticket.begin(100);
            let began = start.elapsed().as_secs();
            runtime::sleep(Duration::from_secs(10)).await;
            began
        };
        futures::future::join_all([copy(), copy(), copy(), copy()]).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_work_that_can_wait_gives_way_to_clients() {
        assert_eq!(beginnings(false, true).await, [0, 1, 2, 3]);
        assert_eq!(beginnings(true, false).await, [0, 1, 2, 3]);
        assert_eq!(beginnings(true, true).await, [0, 3, 10, 13]);
    }
}

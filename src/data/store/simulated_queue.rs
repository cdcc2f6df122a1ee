//! [`SimulatedQueue`]: spends the time that a simulated disk needs for a call.
//!
//! A simulation has no threads, so a call of the store cannot wait. Its task waits here beforehand, in the
//! same `bulk_queue` as the threads of a real directory.
//! Holds: the time is spent before the call, so a block is not stored earlier than a real disk would have it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::bulk_queue::{BulkQueue, NextPiece};
use super::demand::{DiskAccess, DiskDemand, DiskUser};
use super::disk_times::DiskTimes;
use crate::runtime::disk::Disk;
use crate::runtime::{self, Instant, now};

/// A call that waits asks this often for its next piece, as a thread does.
const LOOK_PERIOD: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct SimulatedQueue {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    bulk: BulkQueue<()>,
    times: DiskTimes,
    call_count: u64,
}

/// Frees the place of a call, also if its task is dropped.
struct Place<'a>(&'a SimulatedQueue, u64);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.change(|bulk| {
            bulk.cancel(self.1);
            bulk.finish(self.1, now());
        });
    }
}

async fn serve(disk: &dyn Disk, number: u64, len: usize) {
    if let Some(until) = disk.book(number, len) {
        runtime::sleep_until(until).await;
    }
}

impl SimulatedQueue {
    pub(super) fn new(threads: usize) -> Self {
        let state =
            State { bulk: BulkQueue::new(threads.max(1)), times: DiskTimes::default(), call_count: 0 };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) async fn spend(&self, disk: &dyn Disk, demand: DiskDemand) {
        let number = self.next_number();
        let queued = now();
        if demand.passes() && demand.access.is_read() {
            // A thread finishes and notes a short read even if its caller has left.
            let until = disk.book(number, demand.len).unwrap_or(queued);
            self.state.lock().times.note(demand, queued, queued, until);
            runtime::sleep_until(until).await;
            return;
        }
        let mut began = queued;
        let mut place = None;
        if !demand.passes() {
            self.change(|bulk| bulk.push(number, demand, (), queued));
            place = Some(Place(self, number));
            began = self.move_pieces(disk, number, demand.len).await;
        }
        if demand.is_short() {
            serve(disk, number, demand.len).await;
        }
        if demand.access == DiskAccess::Write {
            // The flush takes as long as a seek.
            serve(disk, self.next_number(), 0).await;
        }
        drop(place);
        self.state.lock().times.note(demand, queued, began, now());
    }

    /// Waits for the turn of a call, and for its pieces if it is long. Returns when that turn came.
    async fn move_pieces(&self, disk: &dyn Disk, number: u64, mut left: usize) -> Instant {
        let mut began = None;
        loop {
            let changed = self.changed.notified();
            let next = self.state.lock().bulk.next_piece(number, now());
            match next {
                NextPiece::Move(0) | NextPiece::Stop => return began.unwrap_or_else(now),
                NextPiece::Move(len) => {
                    began.get_or_insert_with(now);
                    serve(disk, number, len).await;
                    left -= len;
                    self.change(|bulk| bulk.end_piece(number, left, now()));
                }
                NextPiece::Wait => {
                    if runtime::timeout(LOOK_PERIOD, changed).await.is_err() {
                        self.change(|_| ());
                    }
                }
            }
        }
    }

    fn next_number(&self) -> u64 {
        let mut state = self.state.lock();
        state.call_count += 1;
        state.call_count
    }

    fn change(&self, change: impl FnOnce(&mut BulkQueue<()>)) {
        let mut state = self.state.lock();
        change(&mut state.bulk);
        while state.bulk.pop(now()).is_some() {}
        drop(state);
        self.changed.notify_waiters();
    }

    pub(super) fn is_serving(&self, user: DiskUser) -> bool {
        self.state.lock().bulk.is_serving(user, now())
    }

    pub(super) fn times(&self) -> DiskTimes {
        self.state.lock().times
    }
}

//! [`ReadTurns`]: how many direct reads of whole blocks a disk gets at a time.
//!
//! On a disk that one read keeps busy, reads take turns, so that one block is checked and sent while the disk
//! reads the next. Without turns they would all end together, and the disk would be idle while their blocks
//! are sent. An array or an NVMe disk serves several reads as quickly as one, and gets so many turns.
//! Not here: the upper bound, which is the number of the directory's threads.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::runtime::now;

/// A read waits at most this long for its turn, and then runs anyway. Turns do not help a slower disk, and a
/// disk may hang in one read and still answer others.
const PATIENCE: Duration = Duration::from_millis(10);
/// The time of a shorter read says little about the rate of its disk.
const TIMED_LEN_MIN: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct ReadTurns {
    state: Mutex<State>,
    freed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Turns beyond the first.
    further: usize,
    running: usize,
    waiting: usize,
    begun_count: u64,
    /// Moving average of the time for a MiB of a read that ran alone.
    alone: Option<Duration>,
}

impl ReadTurns {
    /// Runs a `read` of `len` bytes in its turn.
    pub(super) fn run<T, E>(&self, len: usize, read: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let mut state = self.state.lock();
        state.waiting += 1;
        self.freed.wait_while_for(&mut state, |state| state.running > state.further, PATIENCE);
        state.waiting -= 1;
        state.running += 1;
        state.begun_count += 1;
        let number = state.begun_count;
        let is_first = state.running == 1;
        let began = now();
        drop(state);

        let result = read();

        let mut state = self.state.lock();
        state.running -= 1;
        if result.is_ok() && len >= TIMED_LEN_MIN {
            let was_alone = is_first && state.begun_count == number;
            state.learn(began.elapsed().mul_f64(TIMED_LEN_MIN as f64 / len as f64), was_alone);
        }
        for _ in state.running..=state.further {
            self.freed.notify_one();
        }
        result
    }
}

impl State {
    /// Adds a turn while reads wait and hardly slow each other down, and takes one away when they do.
    fn learn(&mut self, time: Duration, was_alone: bool) {
        if was_alone {
            self.alone = Some(self.alone.map_or(time, |usual| (usual * 3 + time) / 4));
        }
        if self.alone.is_none_or(|usual| time > usual * 3 / 2) {
            self.further = self.further.saturating_sub(1);
        } else if self.waiting > 0 && self.running >= self.further {
            self.further += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_follow_the_reads_that_a_disk_serves_at_once() {
        let mut state = State { waiting: 1, ..State::default() };
        for parallel in [1_u32, 8, 2, 1] {
            for round in 0..40 {
                let turns = u32::try_from(state.further).unwrap() + 1;
                assert!(round < 20 || (parallel..=2 * parallel).contains(&turns), "{turns} for {parallel}");
                state.running = state.further;
                state.learn(Duration::from_millis(8) * turns.max(parallel) / parallel, turns == 1);
            }
        }
    }

    #[test]
    fn a_failed_read_gives_its_turn_back() {
        let turns = ReadTurns::default();
        turns.run(TIMED_LEN_MIN, || Err::<(), ()>(())).unwrap_err();
        assert_eq!(turns.state.lock().running, 0);
    }
}

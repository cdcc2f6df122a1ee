//! Passes the lines of the log to a thread that writes them, so that a reader who stalls stops nothing else.
//!
//! Holds: while the output takes lines, a line is written before its caller goes on, so a kill loses none.
//! Otherwise lines wait in a bounded queue, in order, and those beyond it are counted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Longest wait of a caller. After such a wait, nobody waits until the thread has caught up.
const PATIENCE: Duration = Duration::from_millis(50);
/// Most bytes of waiting lines: some thousands of them.
const QUEUED_LEN_MAX: usize = 1 << 20;

/// Writes a line. The number says how many lines were lost before it.
type Sink = Box<dyn FnMut(u64, &[u8]) + Send>;

pub(super) struct LogQueue {
    state: Mutex<State>,
    changed: Condvar,
    sink: Mutex<Sink>,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(u64, Vec<u8>)>,
    len: usize,
    lost_count: u64,
    /// Lines that were queued, and those of them that the sink has taken.
    given_count: u64,
    done_count: u64,
    is_stalled: bool,
    has_thread: bool,
}

impl LogQueue {
    pub(super) fn new(sink: impl FnMut(u64, &[u8]) + Send + 'static) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), changed: Condvar::new(), sink: Mutex::new(Box::new(sink)) })
    }

    pub(super) fn push(self: &Arc<Self>, line: &[u8]) {
        let mut state = self.state.lock();
        // The thread starts with the first line, because a process with threads cannot enter a mount
        // namespace.
        if !state.has_thread {
            let queue = self.clone();
            state.has_thread =
                std::thread::Builder::new().name("log".into()).spawn(move || queue.run()).is_ok();
        }
        if !state.has_thread {
            drop(state);
            return self.sink.lock()(0, line);
        }
        if state.len >= QUEUED_LEN_MAX {
            state.lost_count += 1;
            return;
        }
        let lost_count = std::mem::take(&mut state.lost_count);
        state.lines.push_back((lost_count, line.to_vec()));
        state.len += line.len();
        state.given_count += 1;
        self.changed.notify_all();
        if !state.is_stalled {
            let own = state.given_count;
            self.changed.wait_while_for(&mut state, |state| state.done_count < own, PATIENCE);
            state.is_stalled |= state.done_count < own;
        }
    }

    /// Waits until all lines are written. False if that takes longer than `patience`.
    pub(super) fn flush(&self, patience: Duration) -> bool {
        let mut state = self.state.lock();
        let all = state.given_count;
        self.changed.wait_while_for(&mut state, |state| state.done_count < all, patience);
        state.done_count >= all
    }

    fn run(&self) {
        loop {
            let (lost_count, line) = self.next();
            self.sink.lock()(lost_count, &line);
            let mut state = self.state.lock();
            state.len -= line.len();
            state.done_count += 1;
            state.is_stalled &= !state.lines.is_empty();
            self.changed.notify_all();
        }
    }

    fn next(&self) -> (u64, Vec<u8>) {
        let mut state = self.state.lock();
        loop {
            match state.lines.pop_front() {
                Some(next) => return next,
                None => self.changed.wait(&mut state),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_reader_costs_lines_and_stops_no_caller() {
        let (to, reader) = std::sync::mpsc::sync_channel(0);
        let queue = LogQueue::new(move |lost, line: &[u8]| to.send((lost, line[0])).unwrap());
        (0..7).for_each(|number| queue.push(&vec![number; QUEUED_LEN_MAX / 4]));
        assert!(!queue.flush(Duration::ZERO));
        assert_eq!(Vec::from_iter(reader.iter().take(4)), [(0, 0), (0, 1), (0, 2), (0, 3)]);
        assert!(queue.flush(Duration::MAX));
        queue.push(&[7]);
        assert_eq!(reader.recv(), Ok((3, 7)));
    }
}

//! Raft's ReadIndex, in batches. The leader gets a read index in a *round*, in which a majority confirms that
//! it still leads. Calls that arrive during a round share the next round.
//!
//! Holds: the round that answers a call began after the call, so its index covers everything
//! acknowledged before the call.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::ConsensusError;
use crate::types::LogIndex;

type Answer = Result<LogIndex, ConsensusError>;

/// The calls that wait for a read index. Clones share these calls.
#[derive(Clone, Default)]
pub(super) struct ReadIndexes {
    waiting: Arc<Mutex<Waiting>>,
}

#[derive(Default)]
struct Waiting {
    /// True while a task runs the rounds. That task looks at `calls` once more before it stops.
    is_running: bool,
    calls: Vec<oneshot::Sender<Answer>>,
}

impl ReadIndexes {
    /// Joins the next round. If the returned flag is true, the caller must make sure that
    /// [`ReadIndexes::run`] runs.
    pub(super) fn join(&self) -> (oneshot::Receiver<Answer>, bool) {
        let (tx, rx) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        waiting.calls.push(tx);
        (rx, !std::mem::replace(&mut waiting.is_running, true))
    }

    /// Runs rounds until no call waits.
    pub(super) async fn run<F: Future<Output = Answer>>(&self, round: impl Fn() -> F) {
        let mut running = Running { reads: self, is_over: false };
        loop {
            let calls = {
                let mut waiting = self.waiting.lock();
                if waiting.calls.is_empty() {
                    waiting.is_running = false;
                    running.is_over = true;
                    return;
                }
                std::mem::take(&mut waiting.calls)
            };
            let answer = round().await;
            for call in calls {
                // Sending fails if the caller has stopped waiting; that does no harm.
                drop(call.send(answer.clone()));
            }
        }
    }
}

/// A guard in the task that runs the rounds. If that task is cancelled, the guard drops the waiting calls,
/// which makes them fail.
struct Running<'a> {
    reads: &'a ReadIndexes,
    is_over: bool,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            *self.reads.waiting.lock() = Waiting::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// A call never joins a round that has begun: the round's index could miss updates that were acknowledged
    /// after the round began.
    #[tokio::test]
    async fn a_call_never_joins_a_round_that_has_begun() {
        let reads = ReadIndexes::default();
        let (first, must_run) = reads.join();
        assert!(must_run);
        let rounds = AtomicU64::new(0);
        let late = Mutex::new(Vec::new());
        reads
            .run(|| async {
                let round = rounds.fetch_add(1, Ordering::Relaxed) + 1;
                if round == 1 {
                    for _ in 0..3 {
                        let (rx, must_run) = reads.join();
                        assert!(!must_run);
                        late.lock().push(rx);
                    }
                }
                Ok(LogIndex(round))
            })
            .await;
        assert_eq!(first.await.unwrap(), Ok(LogIndex(1)));
        for rx in late.into_inner() {
            assert_eq!(rx.await.unwrap(), Ok(LogIndex(2)), "three late calls share the second round");
        }
        assert!(reads.join().1, "the next call starts anew");
    }
}

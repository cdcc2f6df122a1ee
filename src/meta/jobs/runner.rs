//! Runs a background job: the job supplies one step, and the runner the pauses, the handling of errors and
//! the status line.
//!
//! Holds: no error ends a job or makes it spin; each error is on the `board`, and the log has few of them.
//! Not here: on which server a job runs (`leading`, `tasks`, `rewrite`).

use std::fmt::Display;
use std::time::Duration;

use super::status_board::{Board, JobLine};
use crate::runtime;
use crate::wire::RpcError;

/// A background job.
pub(crate) trait Worker: Send {
    /// The job's name in `pohmelfs workers`.
    const NAME: &'static str;
    /// The pause after a step that has failed, or has left no work.
    const PAUSE: Duration;
    /// The pause before the first step.
    const DELAY: Duration = Duration::ZERO;

    /// Does some of the work. It may be dropped at any await.
    fn step(&mut self, line: &JobLine) -> impl Future<Output = Result<NextStep, RpcError>> + Send;

    /// Writes a warning. Each job has its own, so that `--log` selects it by the job's module.
    fn warn(error: &dyn Display, failures: u64);

    /// Reports an error on one item, while the step goes on with the others.
    fn item_failed(line: &JobLine, error: &dyn Display) {
        if let Some(failures) = line.failed(error) {
            Self::warn(error, failures);
        }
    }
}

/// When the next step is due.
#[derive(Clone, Copy)]
pub(crate) struct NextStep {
    has_more: bool,
    rest: Duration,
}

impl NextStep {
    /// After the job's pause: no work is left.
    pub(crate) const IDLE: Self = Self::new(false);
    /// At once: more work may be left.
    pub(crate) const MORE: Self = Self::new(true);

    pub(crate) const fn new(has_more: bool) -> Self {
        Self { has_more, rest: Duration::ZERO }
    }

    /// Later by `rest`.
    pub(crate) const fn after(self, rest: Duration) -> Self {
        Self { rest, ..self }
    }
}

/// Runs steps until the future is dropped.
pub(crate) async fn run<W: Worker>(mut worker: W, board: &Board) {
    let line = board.begin(W::NAME);
    let mut pause = W::DELAY;
    loop {
        if !pause.is_zero() {
            runtime::sleep(pause).await;
        }
        pause = match Box::pin(worker.step(&line)).await {
            Ok(NextStep { has_more, rest }) => {
                line.stepped(has_more);
                if has_more { rest } else { rest + W::PAUSE }
            }
            Err(error) => {
                if let Some(failures) = line.step_failed(&error) {
                    W::warn(&error, failures);
                }
                W::PAUSE
            }
        };
        if pause.is_zero() {
            runtime::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local!(static WARNINGS: Cell<u64> = const { Cell::new(0) });

    /// A job whose steps get their number, from 1.
    struct Script(u64, fn(u64, &JobLine) -> Result<NextStep, RpcError>);

    impl Worker for Script {
        const NAME: &'static str = "script";
        const PAUSE: Duration = Duration::from_secs(1);

        async fn step(&mut self, line: &JobLine) -> Result<NextStep, RpcError> {
            self.0 += 1;
            self.1(self.0, line)
        }

        fn warn(_: &dyn Display, _: u64) {
            WARNINGS.set(WARNINGS.get() + 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_goes_on_after_errors_and_its_line_keeps_the_last_one() {
        let script = Script(0, |number, line| match number {
            1 => Err(RpcError::NoLeader),
            2..=31 => Err(RpcError::StoreFailed { reason: format!("page {number}") }),
            32..=99 => Ok(NextStep::MORE),
            100 => {
                Script::item_failed(line, &"one item");
                Ok(NextStep::MORE.after(Duration::from_secs(5)))
            }
            _ => Ok(NextStep::IDLE),
        });
        let board = Board::default();
        let began = runtime::now();
        let mut running = Box::pin(run(script, &board));
        for (ms, state, error_count, last_error, warnings) in [
            (500, "waiting", 0, "", 0),
            (30_500, "waiting", 30, "page 31", 1),
            (35_500, "running", 31, "one item", 2),
            (36_500, "idle", 31, "one item", 2),
        ] {
            assert!(runtime::timeout_at(began + Duration::from_millis(ms), &mut running).await.is_err());
            let work = board.work().remove(0);
            assert_eq!((work.state.word(), work.error_count, WARNINGS.get()), (state, error_count, warnings));
            assert!(work.last_error.contains(last_error), "{work:?}");
        }
        drop(running);
        assert_eq!(board.workers()[0].line, "left to another server; last error: one item");
    }
}

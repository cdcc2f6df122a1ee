//! The leader's work for snapshots of directories: it takes those that are due, frees what removed ones kept,
//! and runs the crawl of names after an upgrade.
//!
//! Holds: all progress is in the replicated state, so the next leader goes on where this one stopped.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use super::runner::{NextStep, Worker};
use super::status_board::{ANOTHER_ATTEMPT, JobLine};
use crate::calendar;
use crate::coherence::Coherence;
use crate::namespace::{Op, Touched, snapshots};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::snapshots::{Flush, NewSnapshot, Period, SnapshotStep};
use crate::types::{FsError, InodeId, Timestamp};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::wire::message::Recall;
use crate::wire::status::WorkStatus;

/// Time between two looks for work.
const PAUSE: Duration = Duration::from_millis(500);
/// After a step in the background, the log is left to clients for so many times as long as the step took.
const REST: u32 = 3;
/// Time until a refused snapshot is tried again. Each attempt makes all mounts store their changes.
const RETRY: Duration = Duration::from_secs(5);

/// The parts of the server that this work needs.
#[derive(Clone, Copy)]
pub(crate) struct Parts<'a> {
    pub(crate) reader: &'a StateReader,
    pub(crate) proposer: &'a Proposer,
    pub(crate) coherence: &'a Coherence,
}

/// Frees what removed snapshots kept, and crawls the names.
pub(crate) struct Chores<'a>(pub(crate) Parts<'a>);

impl Worker for Chores<'_> {
    const NAME: &'static str = "snapshots";
    const PAUSE: Duration = PAUSE;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        let Parts { reader, proposer, .. } = self.0;
        let Some(step) = reader.read(|view, _| snapshots::chore(view))? else { return Ok(NextStep::IDLE) };
        let began = runtime::now();
        proposer.commit(Op::Snapshots(step)).await?;
        Ok(NextStep::MORE.after(PAUSE.min(began.elapsed() * REST)))
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a step for snapshots failed: the leader tries again");
    }
}

/// Takes the snapshots that are due.
pub(crate) struct Schedules<'a> {
    parts: Parts<'a>,
    /// When a snapshot was refused lately, by its directory and the seconds of its period.
    refused: BTreeMap<(InodeId, u32), Instant>,
}

impl Worker for Schedules<'_> {
    const NAME: &'static str = "schedules";
    const PAUSE: Duration = PAUSE;
    const DELAY: Duration = PAUSE;

    async fn step(&mut self, line: &JobLine) -> Result<NextStep, RpcError> {
        self.refused.retain(|_, at| at.elapsed() < RETRY);
        self.take_due(line).await?;
        let waits_for = if self.refused.is_empty() { "" } else { ANOTHER_ATTEMPT };
        line.show(WorkStatus { waits_for: waits_for.into(), ..WorkStatus::default() });
        Ok(NextStep::IDLE)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a step for snapshots failed: the leader tries again");
    }
}

impl<'a> Schedules<'a> {
    pub(crate) const fn new(parts: Parts<'a>) -> Self {
        Self { parts, refused: BTreeMap::new() }
    }

    async fn take_due(&mut self, line: &JobLine) -> Result<(), RpcError> {
        let parts = self.parts;
        let now = runtime::wall_clock();
        let mut wanted = Vec::new();
        for schedule in parts.reader.read(|view, _| snapshots::schedules(view))? {
            let due = schedule.periods.iter().filter(|(period, due)| is_due(*period, *due, now));
            for &(period, due) in due {
                if !self.refused.contains_key(&(schedule.dir, period.secs))
                    && !parts.reader.read(|view, _| snapshots::is_delayed(view, schedule.dir, due, now))?
                {
                    wanted.push((schedule.dir, period, due));
                }
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        line.running();
        let mut flush = Flush { round: runtime::random_u64(), ..Flush::default() };
        let dirs = Vec::from_iter(wanted.iter().map(|(dir, ..)| *dir));
        while !flush.is_over() {
            flush = parts.coherence.claims.flush(flush, &dirs).await?;
        }
        for (dir, period, due) in wanted {
            let name = format!("{}-{}", period.word(), calendar::utc(now).strftime("%Y-%m-%d-%H%M%S"));
            let new = Box::new(NewSnapshot {
                dir,
                name,
                id: runtime::random_u128(),
                received: None,
                silent: flush.silent(),
            });
            let len = i64::from(period.secs.max(1));
            let next = Timestamp::from_parts((now.secs().div_euclid(len) + 1) * len, 0);
            let take = SnapshotStep::Take { new, period_secs: period.secs, due, next };
            let touched = Touched { inodes: vec![Recall::SNAPSHOTS], ..Touched::default() };
            let turn = parts.coherence.recall_for_job(touched).await?;
            match parts.proposer.submit_in_turn(Op::Snapshots(take), turn).await? {
                // A snapshot that waits for a long edit stays due.
                Ok(_) | Err(FsError::TooManyInFlight) => {}
                Err(error) => {
                    self.refused.insert((dir, period.secs), runtime::now());
                    Self::item_failed(line, &refusal(dir, error));
                }
            }
        }
        Ok(())
    }
}

/// Names the directory by its inode, because keys that may not see its path can read the status.
fn refusal(dir: InodeId, error: FsError) -> String {
    let reason = match error {
        FsError::Busy => "the cluster still prepares its files for snapshots".to_owned(),
        FsError::TooManyLinks => "the cluster has too many snapshots".to_owned(),
        _ => error.to_string(),
    };
    format!("no snapshot of the directory with inode {}: {reason}", dir.0)
}

/// A time that lies more than two periods ahead comes from a wrong clock, and must not stop the schedule.
fn is_due(period: Period, due: Timestamp, now: Timestamp) -> bool {
    due <= now || due > now.plus_millis(2000 * u64::from(period.secs))
}

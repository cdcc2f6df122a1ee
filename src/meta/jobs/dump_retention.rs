//! The leader's job that ends retentions: it hears of completed dumps, counts the running time, and releases
//! the blocks that no dump needs any more (decision 0017).
//!
//! `leading` runs [`Retention::job`] while this server leads; `service` reports the ends of dumps.
//! Holds: no moment is counted twice; during the grace, no block from before the restore is freed.
//! Not here: which blocks are retained (`namespace/contents/dump_retention`).

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use super::runner::{NextStep, Worker};
use super::status_board::JobLine;
use super::stopwatch::Stopwatch;
use crate::dumps::grace;
use crate::namespace::{BackupStep, Backups, Op, releasable, versions_piece_ms};
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::types::{Level, RewriteStep, Timestamp};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;

/// Pause between two rounds without work.
const TICK: Duration = Duration::from_millis(250);
/// The running time is committed in pieces of this length. A change of leader loses at most one piece.
const PIECE_MS: u64 = 60_000;
/// A short grace is counted in this many pieces, so that it ends nearly on time.
const GRACE_PIECES: u64 = 20;

/// Ends retentions while this server leads.
pub(crate) struct Retention {
    reader: Arc<StateReader>,
    proposer: Proposer,
    grace_ms: u64,
}

impl Retention {
    pub(crate) fn new(reader: Arc<StateReader>, proposer: Proposer, grace_ms: u64) -> Self {
        Self { reader, proposer, grace_ms }
    }

    /// Records the end of the dump whose newest command has the time `dump`. Fails if that dump may have lost
    /// blocks already.
    pub(crate) async fn dump_ended(&self, dump: Timestamp, is_complete: bool) -> Result<(), RpcError> {
        let stored = self.reader.read(|view, _| Backups::read(view))?.unwrap_or_default().completed;
        if dump < stored.before {
            return Err(RpcError::Refused { reason: "two newer dumps were completed meanwhile".into() });
        }
        // A cluster may be dumped before it migrates. Below this level, its log cannot record that.
        if self.reader.level()? >= Level::SAFEGUARDS {
            self.proposer.commit(Op::Backup(BackupStep::DumpEnded { dump, is_complete })).await?;
        }
        Ok(())
    }

    /// The job, for one term.
    pub(crate) fn job(&self) -> RetentionRounds<'_> {
        RetentionRounds { retention: self, watch: Stopwatch::new(runtime::now()) }
    }

    /// Returns true if more blocks may be due at once.
    async fn round(&self, watch: &mut Stopwatch) -> Result<bool, RpcError> {
        let now = runtime::wall_clock();
        let (counts, grace, until) = self.reader.read(|view, _| {
            let grace = grace::current(view, self.grace_ms)?;
            Ok((Backups::read(view)?.is_some(), grace, releasable(view, now)?))
        })?;
        let piece_ms = grace.map_or(PIECE_MS, |_| PIECE_MS.min(self.grace_ms / GRACE_PIECES));
        let for_versions = self.reader.read(|view, _| versions_piece_ms(view, piece_ms, watch.is_new))?;
        if let Some(ms) = watch.lap(runtime::now(), for_versions.or(counts.then_some(piece_ms))) {
            self.proposer.commit(Op::Backup(BackupStep::Ran { ms })).await?;
        }
        let op = match (until, grace) {
            (Some(until), None) => Op::Rewrite(RewriteStep::Release(until)),
            (Some(until), Some(grace)) => {
                Op::Backup(BackupStep::ForgetRetained { until, below: grace.below })
            }
            (None, _) => return Ok(false),
        };
        self.proposer.commit(op).await.map(|()| true)
    }
}

pub(crate) struct RetentionRounds<'a> {
    retention: &'a Retention,
    watch: Stopwatch,
}

impl Worker for RetentionRounds<'_> {
    const NAME: &'static str = "retention";
    const PAUSE: Duration = TICK;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        let has_more = self.retention.round(&mut self.watch).await;
        if has_more.is_err() {
            // The time before and during a restore must not shorten its grace.
            self.watch = Stopwatch::new(runtime::now());
        }
        has_more.map(NextStep::new)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "a step of the retention failed and is tried again");
    }
}

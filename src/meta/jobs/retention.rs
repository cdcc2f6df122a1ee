//! The leader's job that ends retentions: it hears of completed dumps, counts the running time, and releases
//! the blocks that no dump needs any more (decision 0040).
//!
//! `leading` runs [`Retention::run`] while this server leads; `service` reports the ends of dumps.
//! Holds: no moment is counted twice; during the grace, no block from before the restore is freed.
//! Not here: which blocks are retained (`namespace/retained`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::super::reads::reader::StateReader;
use super::super::updates::proposer::Proposer;
use crate::dumps::grace;
use crate::namespace::{BackupStep, Backups, Completed, Op, releasable};
use crate::runtime::{self, Failures};
use crate::types::{FilesOrder, Level, RewriteStep, Timestamp};
use crate::wire::RpcError;

/// Pause between two rounds without work.
const TICK: Duration = Duration::from_millis(250);
/// One round counts for at most this long: the monotonic clock of a virtual machine may jump too.
const ROUND_MAX: Duration = Duration::from_secs(5);
/// The running time is committed in pieces of this length. A change of leader loses at most one piece.
const PIECE: Duration = Duration::from_secs(60);
/// A short grace is counted in this many pieces, so that it ends nearly on time.
const GRACE_PIECES: u64 = 20;

/// Ends retentions while this server leads.
pub(crate) struct Retention {
    reader: Arc<StateReader>,
    proposer: Proposer,
    grace_ms: u64,
    /// The completed dumps that this server has heard of. Below format level 4, the state does not have them.
    completed: Mutex<Completed>,
}

impl Retention {
    pub(crate) fn new(reader: Arc<StateReader>, proposer: Proposer, grace_ms: u64) -> Self {
        Self { reader, proposer, grace_ms, completed: Mutex::default() }
    }

    /// Records the end of the dump whose newest command has the time `dump`. Fails if that dump may have lost
    /// blocks already.
    pub(crate) async fn dump_ended(&self, dump: Timestamp, is_complete: bool) -> Result<(), RpcError> {
        let stored = self.reader.read(|view, _| Backups::read(view))?.unwrap_or_default().completed;
        if dump < stored.before.max(self.completed.lock().before) {
            return Err(RpcError::Refused { reason: "two newer dumps were completed meanwhile".into() });
        }
        let level = self.reader.level()?;
        if level >= Level::SAFEGUARDS {
            self.commit(Op::Backup(BackupStep::DumpEnded { dump, is_complete })).await?;
        } else if level >= Level::POLICIES && is_complete {
            // The dump may refer to blocks that were published after it began, so note the blocks again.
            self.commit(Op::Rewrite(RewriteStep::Order(FilesOrder::Dumping))).await?;
        }
        if is_complete {
            self.completed.lock().add(dump);
        }
        Ok(())
    }

    /// Runs rounds until the future is dropped.
    pub(crate) async fn run(&self) {
        let (failures, mut ran) = (Failures::new(), Duration::ZERO);
        loop {
            let began = runtime::now();
            let has_more = self.round(&mut ran).await.unwrap_or_else(|error| {
                ran = Duration::ZERO;
                // `NotReady`: the cluster is being restored.
                if !matches!(error, RpcError::NotReady { .. })
                    && let Some(failures) = failures.failed(&error)
                {
                    logs::warn!(%error, failures, "a step of the retention failed and is tried again");
                }
                false
            });
            if !has_more {
                runtime::sleep(TICK).await;
            }
            ran += began.elapsed().min(ROUND_MAX);
        }
    }

    /// `ran` is the running time that is not committed yet. Returns true if more blocks may be due at once.
    async fn round(&self, ran: &mut Duration) -> Result<bool, RpcError> {
        let (now, completed) = (runtime::wall_clock(), *self.completed.lock());
        let (counts, grace, until) = self.reader.read(|view, _| {
            let grace = grace::current(view, self.grace_ms)?;
            Ok((Backups::read(view)?.is_some(), grace, releasable(view, now, completed)?))
        })?;
        let piece = grace.map_or(PIECE, |_| PIECE.min(Duration::from_millis(self.grace_ms / GRACE_PIECES)));
        if !counts {
            *ran = Duration::ZERO;
        } else if *ran > piece {
            let ms = u64::try_from(std::mem::take(ran).as_millis()).unwrap_or(0);
            self.commit(Op::Backup(BackupStep::Ran { ms })).await?;
        }
        let op = match (until, grace) {
            (Some(until), None) => Op::Rewrite(RewriteStep::Release(until)),
            (Some(until), Some(grace)) if self.reader.level()? >= Level::SAFEGUARDS => {
                Op::Backup(BackupStep::ForgetRetained { until, below: grace.below })
            }
            _ => return Ok(false),
        };
        self.commit(op).await.map(|()| true)
    }

    async fn commit(&self, op: Op) -> Result<(), RpcError> {
        let refused =
            |error| RpcError::Internal { reason: format!("the namespace refuses the step: {error}") };
        self.proposer.submit(op).await?.map(drop).map_err(refused)
    }
}

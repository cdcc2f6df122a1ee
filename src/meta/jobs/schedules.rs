//! The leader's work for snapshots of directories: it takes those that are due, frees what removed ones kept,
//! and runs the crawl of names after an upgrade.
//!
//! Holds: all progress is in the replicated state, so the next leader goes on where this one stopped.

use std::time::Duration;

use chrono::DateTime;

use crate::coherence::claims::Claims;
use crate::namespace::{self, Op, snapshots};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Failures};
use crate::types::snapshots::{Flush, NewSnapshot, Period, SnapshotStep};
use crate::types::{Level, Timestamp};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;

/// Time between two looks for work.
const PAUSE: Duration = Duration::from_millis(500);
/// After a step in the background, the log is left to clients for so many times as long as the step took.
const REST: u32 = 3;
/// How long a mount may keep bytes without a claim after an upgrade. The mount asks for claims again 5 s
/// after a refusal, and publishes bytes that are 5 s old.
const UNCLAIMED_MAX: Duration = Duration::from_secs(12);

/// The parts of the server that this work needs.
#[derive(Clone, Copy)]
pub(crate) struct Parts<'a> {
    pub(crate) reader: &'a StateReader,
    pub(crate) proposer: &'a Proposer,
    pub(crate) claims: &'a Claims,
}

/// Never returns. A step that is dropped is decided again by the next leader.
pub(crate) async fn run(parts: Parts<'_>) {
    futures::future::join(repeat(|| take_due(parts)), repeat(|| do_chores(parts))).await;
}

async fn repeat<F: Future<Output = Result<(), RpcError>>>(work: impl Fn() -> F) {
    let failures = Failures::new();
    loop {
        runtime::sleep(PAUSE).await;
        match work().await {
            // The cluster is being restored.
            Ok(()) | Err(RpcError::NotReady { .. }) => {}
            Err(error) => {
                if let Some(failures) = failures.failed(&error) {
                    logs::warn!(%error, failures, "a step for snapshots failed: the leader tries again");
                }
            }
        }
    }
}

async fn commit(parts: Parts<'_>, step: SnapshotStep) -> Result<(), RpcError> {
    let outcome = parts.proposer.submit(Op::Snapshots(step)).await?;
    outcome.map(drop).map_err(|error| RpcError::Refused { reason: error.to_string() })
}

/// At level 2, mounts write without claims, so the leader cannot ask for their buffered bytes. Snapshots wait
/// for the crawl of names, and the crawl waits here until the mounts have published those bytes.
async fn outwait_unclaimed_writes(parts: Parts<'_>) -> Result<(), RpcError> {
    let mut rest = Duration::ZERO;
    while parts.reader.read(|view, _| namespace::level(view))?.0 == Level::PACKED {
        rest = UNCLAIMED_MAX;
        runtime::sleep(PAUSE).await;
    }
    runtime::sleep(rest).await;
    Ok(())
}

async fn do_chores(parts: Parts<'_>) -> Result<(), RpcError> {
    outwait_unclaimed_writes(parts).await?;
    while let Some(step) = parts.reader.read(|view, _| snapshots::chore(view))? {
        let began = runtime::now();
        commit(parts, step).await?;
        runtime::sleep(PAUSE.min(began.elapsed() * REST)).await;
    }
    Ok(())
}

async fn take_due(parts: Parts<'_>) -> Result<(), RpcError> {
    let (now, mut wanted) = (runtime::wall_clock(), Vec::new());
    for schedule in parts.reader.read(|view, _| snapshots::schedules(view))? {
        let due = schedule.periods.iter().filter(|(period, due)| is_due(*period, *due, now));
        for &(period, due) in due {
            if !parts.reader.read(|view, _| snapshots::is_delayed(view, schedule.dir, due, now))? {
                wanted.push((schedule.dir, period, due));
            }
        }
    }
    if wanted.is_empty() {
        return Ok(());
    }
    let mut flush = Flush { round: runtime::random_u64(), ..Flush::default() };
    while !flush.is_over() {
        flush = parts.claims.flush(flush).await?;
    }
    for (dir, period, due) in wanted {
        let name =
            format!("{}-{}", period.word(), DateTime::from_timestamp_nanos(now.0).format("%Y-%m-%d-%H%M%S"));
        let new = Box::new(NewSnapshot {
            dir,
            name,
            id: runtime::random_u128(),
            received: None,
            silent: flush.silent(),
        });
        let len = i64::from(period.secs.max(1));
        let next = Timestamp::from_parts((now.secs().div_euclid(len) + 1) * len, 0);
        commit(parts, SnapshotStep::Take { new, period_secs: period.secs, due, next }).await?;
    }
    Ok(())
}

/// A time that lies more than two periods ahead comes from a wrong clock, and must not stop the schedule.
fn is_due(period: Period, due: Timestamp, now: Timestamp) -> bool {
    due <= now || due > now.plus_millis(2000 * u64::from(period.secs))
}

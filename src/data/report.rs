//! Tells the leader how far the background work has come. The answer contains this server's duties: the rate
//! limit, the paused workers, and whether a catch-up pass is due.
//!
//! Holds: the server reports that it is empty only if it already refuses new blocks and all earlier puts have
//! ended.
//! Not here: heartbeats (`membership`).

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use super::core::{DataCore, spread};
use super::meta_servers::unexpected;
use super::worker::Worker;
use crate::runtime::{self, Instant};
use crate::types::Orders;
use crate::wire::RpcError;
use crate::wire::background::{BackgroundReply, BackgroundRequest};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::Report;

/// Time between two questions whether the rate follows the disks.
const RATE_PERIOD: Duration = Duration::from_secs(2);

/// Runs this task until the server stops. The stop signal may interrupt a report. That loses nothing, because
/// each report contains the whole state.
pub(super) async fn run(core: Arc<DataCore>) {
    let mut rate = Rate { is_auto: false, next_question: runtime::now() };
    loop {
        runtime::sleep(Duration::from_millis(core.config.timers.heartbeat_ms)).await;
        if core.standing.lock().registered_with.is_none() {
            continue;
        }
        if let Err(error) = send(&core, &mut rate).await {
            // No warning here: heartbeats fail for the same reason, and `membership` warns of that.
            logs::debug!(%error, "the leader did not get the report");
        }
    }
}

/// What this server knows of the kind of the rate limit.
struct Rate {
    is_auto: bool,
    next_question: Instant,
}

impl Rate {
    /// The bytes a second for each job, if the orders have the limit `ordered`.
    async fn under(&mut self, core: &DataCore, ordered: u64) -> Result<u64, RpcError> {
        let of_disks = Orders::RATE_PER_DISK * core.disk_count() as u64;
        // An operator has chosen any other limit than that of a new cluster.
        if ordered != Orders::default().rate_max || of_disks <= ordered {
            self.is_auto = false;
        } else if runtime::now() >= self.next_question {
            self.next_question = runtime::now() + RATE_PERIOD;
            let (reply, _) = core.meta.ask(&MetaRequest::Background(BackgroundRequest::IsRateAuto)).await?;
            self.is_auto = reply == MetaReply::Background(BackgroundReply::IsRateAuto(true));
        }
        Ok(if self.is_auto { of_disks } else { ordered })
    }
}

async fn send(core: &DataCore, rate: &mut Rate) -> Result<(), RpcError> {
    let map = core.map();
    // `is_closed` means that no put is running and no further put will be accepted. To be sure of that, read
    // the map first and the counter `puts` second. A put goes in the opposite order: it increments `puts`,
    // and then reads the map. So if this map says that the server takes no new blocks, a put that is not
    // counted yet will see the same, and will be refused.
    let is_closed = core.is_closed(&map) && core.puts.load(SeqCst) == 0;
    let (capacity, usage) = core.with_store("report", |store| (store.capacity(), store.usage())).await;
    let copy_count = u64::from(spread(&core.config).copy_count().max(1));
    let report = Report {
        node: core.node,
        capacity,
        stored: usage.iter().map(|directory| directory.block_bytes).sum::<u64>() / copy_count,
        compared: core.whole.lock().comparison.clone(),
        empty_at: (is_closed && capacity.block_count == 0).then_some(map.epoch),
        workers: core.workers().map(Worker::progress).into(),
    };
    let duties = match core.meta.ask(&MetaRequest::Report(report)).await?.0 {
        MetaReply::Duties(duties) => duties,
        other => return Err(unexpected(&other)),
    };
    // Only a cluster that serves gives duties. While it migrates, the directories keep their format.
    core.store.allow_journals();
    let kept_garbage = core.reclaim.is_paused();
    core.workers().iter().for_each(|worker| worker.obey(&duties.paused));
    if kept_garbage && !core.reclaim.is_paused() {
        // An operator has resumed `reclaim`. `hand_over` also deletes garbage, but skips it while `reclaim`
        // is paused, so wake `hand_over` now. Its garbage is that of groups which this server has left; the
        // reclaim queue does not list those blocks for this server.
        core.hand_over.call();
    }
    let begun = core.whole.lock().begun;
    if begun < duties.compare_at && duties.compare_at <= core.map().epoch {
        core.catch_up.call();
    }
    // A metadata server that hangs must not hold up the next report.
    match runtime::timeout(RATE_PERIOD, rate.under(core, duties.rate_max)).await {
        Ok(Ok(rate_max)) => core.rate_max.store(rate_max, Relaxed),
        failed => logs::debug!(?failed, "cannot ask whether the rate follows the disks"),
    }
    Ok(())
}

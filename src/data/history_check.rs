//! Recognizes metadata that went back: metadata servers that run on an older copy of their directories.
//!
//! ```text
//! blocks change -> raise this server's signature in the state -> look at the state -> write the mark
//! before a deletion, and every second: look at the state, and compare it with the high-water mark
//! ```
//!
//! Holds: while the state is older than the high-water mark, this server only serves reads, and does not
//! sign. So the older state never catches up. The alarm ends when the newer state is back, or when an
//! operator accepts the older one. If only the log index has shown that the state is older, only an operator
//! ends the alarm, because that index does catch up. (Decision 0038.)

use std::sync::Arc;
use std::time::Duration;

use super::core::DataCore;
use super::meta_servers::unexpected;
use super::store::{HighWaterMark, StoreError};
use crate::runtime::{self, Failures};
use crate::types::LogIndex;
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::history::{HistoryReply, HistoryRequest, Mark};
use crate::wire::message::{MetaReply, MetaRequest};

/// Time between two looks, and shortest time between two signatures. Each signature costs a command and two
/// fsyncs.
const PERIOD: Duration = Duration::from_secs(1);
/// Only one mark in this many goes into all directories, because later directories may be slow or hang.
const IN_ALL_EVERY: u64 = 32;
/// Metadata can lose the last [`PERIOD`] without an alarm. A server stores fewer blocks than this meanwhile.
pub(super) const ABOVE_HIGH_WATER_MAX: usize = 16_384;

const HINT: &str = "stop the metadata servers, and start them with their newest directories; if they have those, or \
                    if the newer files are to be given up, run `pohmelfs cluster accept-older-state`";

/// Runs this task until the server stops. An interrupted round leaves a high-water mark that is older than
/// the state, which raises no alarm.
pub(super) async fn run(core: Arc<DataCore>) {
    let failures = Failures::new();
    loop {
        let signs = runtime::timeout(PERIOD, core.blocks_changed.notified()).await.is_ok();
        if core.standing.lock().registered_with.is_none() {
            continue;
        }
        if let Err(error) = round(&core, signs).await {
            if let Some(failures) = failures.failed(&error) {
                logs::info!(%error, failures, "cannot note how far the metadata has come; trying again");
            }
            if signs {
                core.blocks_changed.notify_one();
            }
        }
        if signs {
            runtime::sleep(PERIOD).await;
        }
    }
}

async fn round(core: &DataCore, signs: bool) -> Result<(), RpcError> {
    let high_water = &mut *core.high_water.lock().await;
    let covered = if signs { core.unsigned.lock().len() } else { 0 };
    let looked = async {
        if signs && !core.went_back() {
            sign(core, high_water.mark.signature, high_water.mark.signature).await?;
        }
        compare(core, high_water).await
    };
    let looked = looked.await;
    // The new signature covers the first `covered` blocks. After an interruption, a dispute covers them.
    core.dispute_if_interrupted();
    core.unsigned.lock().drain(..covered);
    looked?;
    if signs && !core.went_back() {
        let in_all = (high_water.serial + 1).is_multiple_of(IN_ALL_EVERY);
        keep(core, high_water, in_all).await;
    }
    Ok(())
}

/// Compares the state with the high-water mark, raises or ends the alarm, and returns the state's log index.
pub(super) async fn look(core: &DataCore) -> Result<LogIndex, RpcError> {
    compare(core, &mut *core.high_water.lock().await).await
}

/// Succeeds if the state has not gone back. Call this between an answer and the deletion that rests on it.
pub(super) async fn confirm(core: &DataCore) -> Result<(), RpcError> {
    refuse_if_back(core)?;
    look(core).await?;
    refuse_if_back(core)
}

/// Fails while the alarm lasts.
pub(super) fn refuse_if_back(core: &DataCore) -> Result<(), RpcError> {
    check(core).map_or(Ok(()), |alarm| Err(RpcError::StoreFailed { reason: alarm.to_string() }))
}

/// The alarm, for the status.
pub(super) fn check(core: &DataCore) -> Option<Finding> {
    let index = (*core.alarm.lock())?;
    let what = format!(
        "the metadata went back to an older state: data server {} has seen a newer one (log index {index}), \
         and neither deletes nor takes blocks",
        core.config.name
    );
    Some(Finding::new(HealthCode::MetadataWentBack, what, HINT).on([core.node]))
}

/// Takes the present state as the right one. False if it was not in question.
pub(super) async fn accept(core: &DataCore) -> Result<bool, RpcError> {
    let high_water = &mut *core.high_water.lock().await;
    compare(core, high_water).await?;
    if !core.went_back() {
        return Ok(false);
    }
    // Sign above the state that is given up, so that its return raises the alarm in turn. That state may have
    // one signature more than the high-water mark.
    sign(core, 0, high_water.mark.signature.saturating_add(1)).await?;
    let accepted = HighWaterMark {
        serial: high_water.serial + 1,
        mark: ask(core, high_water.mark).await?,
        is_in_doubt: false,
    };
    match core.with_store("high-water-mark", move |store| store.keep_high_water(accepted, true)).await {
        // A server whose disks are all read-only must still be able to hand its blocks over.
        Ok(()) | Err(StoreError::NoDirectory) => *high_water = accepted,
        Err(error) => return Err(RpcError::StoreFailed { reason: error.to_string() }),
    }
    core.dispute_newest(usize::MAX);
    logs::warn!(index = %accepted.mark.index, "an operator has accepted the older state of the metadata");
    set_alarm(core, None);
    Ok(true)
}

/// The caller holds the lock of the mark from before the question, so answers cannot overtake each other.
async fn compare(core: &DataCore, high_water: &mut HighWaterMark) -> Result<LogIndex, RpcError> {
    let cluster = core.store.cluster().unwrap_or_default();
    if high_water.mark.cluster != cluster {
        // A restore from a dump begins a new history, and has a grace of its own.
        high_water.mark = Mark { cluster, ..Mark::default() };
        high_water.is_in_doubt = false;
    }
    let seen = high_water.mark;
    let now = ask(core, high_water.mark).await?;
    if now.signature < seen.signature || high_water.is_in_doubt {
        set_alarm(core, Some(seen.index));
    } else if now.index < seen.index {
        high_water.is_in_doubt = true;
        set_alarm(core, Some(seen.index));
        keep(core, high_water, true).await;
    } else {
        high_water.mark = now;
        set_alarm(core, None);
    }
    Ok(now.index)
}

fn set_alarm(core: &DataCore, alarm: Option<LogIndex>) {
    if std::mem::replace(&mut *core.alarm.lock(), alarm) == alarm {
        return;
    }
    match check(core) {
        Some(alarm) => logs::error!("{alarm}"),
        None => logs::info!("this server relies on the metadata again"),
    }
    core.forget_state();
}

async fn keep(core: &DataCore, high_water: &mut HighWaterMark, in_all: bool) {
    static FAILURES: Failures = Failures::new();
    high_water.serial += 1;
    let high_water = *high_water;
    // A full or failed disk must not stop deletions. The high-water mark in memory still holds.
    if let Err(error) =
        core.with_store("high-water-mark", move |store| store.keep_high_water(high_water, in_all)).await
        && let Some(failures) = FAILURES.failed(&error)
    {
        logs::warn!(%error, failures, "cannot store how far the metadata has come");
    }
}

/// Raises the signature in the state past `above`, if it is at least `from`.
async fn sign(core: &DataCore, from: u64, above: u64) -> Result<(), RpcError> {
    let sign = HistoryRequest::Sign { node: core.node, from, to: above.saturating_add(1) };
    // The next look shows the outcome.
    core.meta.ask(&MetaRequest::History(sign)).await.map(drop)
}

async fn ask(core: &DataCore, seen: Mark) -> Result<Mark, RpcError> {
    match core.meta.ask(&MetaRequest::History(HistoryRequest::Look(core.node))).await?.0 {
        MetaReply::History(HistoryReply::Mark(mark)) if mark.cluster == seen.cluster => Ok(mark),
        other => Err(unexpected(&other)),
    }
}

//! Follows the revocation list, stores it, and gives the cluster back what a restore has dropped from it.
//!
//! Holds: the list of this server only grows, so a revocation lasts as long as any data server does.
//! Not here: refusing the revoked keys (`guard`).

use std::sync::Arc;
use std::time::Duration;

use super::core::DataCore;
use super::store::Refusals;
use crate::runtime::{self, Failures};
use crate::wire::RpcError;
use crate::wire::message::MetaRequest;
use crate::wire::rights::RightsRequest;

/// Time between two questions to the metadata servers. After a key is revoked, this server may still accept
/// it for this long.
const ASK_PERIOD: Duration = Duration::from_secs(1);
/// Pause after the list could not be stored.
const STORE_PAUSE: Duration = Duration::from_secs(30);

/// Runs until the server stops. `stored` is what the directories had at its start. An interrupted round is
/// repeated at the next start.
pub(super) async fn run(core: Arc<DataCore>, stored: Refusals) {
    // A slow disk must not delay the next question.
    tokio::join!(follow(&core), store(&core, stored));
}

async fn follow(core: &DataCore) {
    let failures = Failures::new();
    loop {
        core.guard.ask(&core.meta).await;
        if let Err(error) = give_back(core).await
            && let Some(failures) = failures.failed(&error)
        {
            logs::warn!(%error, failures, "the cluster has lost revocations, and does not take them back yet");
        }
        runtime::sleep(ASK_PERIOD).await;
    }
}

async fn give_back(core: &DataCore) -> Result<(), RpcError> {
    for serial in core.guard.forgotten() {
        core.meta.ask(&MetaRequest::Rights(RightsRequest::Revoke(serial))).await?;
        logs::info!(%serial, "the cluster had lost a revocation, and has it again");
    }
    Ok(())
}

async fn store(core: &DataCore, at_start: Refusals) {
    // A directory may be new, so each start writes into all of them.
    let mut stored = (at_start == Refusals::default()).then_some(at_start);
    loop {
        let current = core.guard.refusals();
        if stored.as_ref() != Some(&current) {
            let keep = core
                .with_store("keep-refusals", move |store| store.keep_refusals(&current).map(|()| current));
            match keep.await {
                Ok(kept) => stored = Some(kept),
                Err(error) => {
                    logs::warn!(%error, "cannot store the revocation list");
                    runtime::sleep(STORE_PAUSE).await;
                }
            }
        }
        runtime::sleep(ASK_PERIOD).await;
    }
}

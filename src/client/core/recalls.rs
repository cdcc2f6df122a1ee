//! The worker that gives back this client's claims and delegated inodes. The leader recalls both in one way.
//!
//! Not here: recalls of leased records (`coherence/leases/ask`).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, future};

use super::Core;
use crate::coherence::claims::exchange;
use crate::coherence::delegations::sender;
use crate::connection::limits::exempt;
use crate::types::{Claim, ClaimKind};
use crate::wire::claims::Peek;

/// Gives claims back when they are recalled, dropped or idle. Nothing is lost at a stop: the session ends,
/// and its claims no longer count.
pub(crate) async fn serve(core: Arc<Core>) {
    core.claims.first_use().await;
    future::join3(answer_recalls(&core), end_dropped(&core), core.claims.drop_idle()).await;
}

async fn answer_recalls(core: &Core) {
    let mut recalls = pin!(stream::repeat(()).then(|()| exchange::recalled(&core.connection)));
    let mut running = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    loop {
        // `select!` drops the branch that did not win. No event is lost, because each stream keeps its
        // unfinished futures.
        tokio::select! {
            Some(claims) = recalls.next() => {
                let new = claims.into_iter().filter(|claim| busy.insert(*claim));
                running.extend(new.map(|claim| exempt(give_back(core, claim))));
            }
            Some(claim) = running.next() => {
                busy.remove(&claim);
            }
        }
    }
}

async fn give_back(core: &Core, claim: Claim) -> Claim {
    match claim.kind() {
        ClaimKind::Delegation { number } => {
            sender::give_back(&core.delegations, &core.updates, claim, number).await
        }
        ClaimKind::Peek => {
            let answer = Peek::Tell(claim, core.claims.written(claim.inode));
            if let Err(error) = exchange::peek(&core.connection, answer).await {
                logs::debug!(%error, "cannot tell a reader the size of a file: it will ask again");
            }
        }
        ClaimKind::Flush { .. } => {
            // `quota set` waits for this answer too: no later change may go by the old limits.
            let has_limits = Box::pin(core.learn_limits()).await.is_ok();
            // The files come first, because a file of a holder publishes into the log.
            let has_files = core.claims.store_all().await;
            let has_log = core.delegations.flush_log(Some(core.deadline())).await.is_ok();
            let is_done = has_limits && has_files && has_log && core.connection.is_own(claim.session);
            exchange::end(&core.connection, vec![if is_done { claim.flushed() } else { claim }]).await;
        }
        ClaimKind::Locks => core.lock_claims.recall(claim.inode),
        ClaimKind::Writes => {
            if core.claims.give_back(claim.number).await {
                exchange::end(&core.connection, vec![claim]).await;
            }
        }
    }
    claim
}

async fn end_dropped(core: &Core) {
    loop {
        let dropped = core.claims.next_dropped(|| !core.delegations.is_on()).await;
        let dropped = core.delegations.end_claims(dropped);
        if !dropped.is_empty() {
            exchange::end(&core.connection, dropped).await;
        }
    }
}

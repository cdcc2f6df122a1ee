//! Talks to the leader about claims: recalls the claims of other clients, and gives back this client's own
//! claims.
//!
//! Holds: any request here may fail without harm. A client that needs a file repeats its recall until the
//! claim has ended.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, future};

use super::super::ClientError;
use super::super::connection::{Core, put_off, unexpected};
use super::super::metadata::retry::Patience;
use crate::runtime::{self, Instant, StopSignal};
use crate::types::Claim;
use crate::wire::Applied;
use crate::wire::claims::ClaimsRequest;
use crate::wire::message::{MetaReply, MetaRequest};

/// Dropped claims are collected for this long, so that one command ends many of them.
const GATHER: Duration = Duration::from_millis(50);
/// Time between two searches for idle claims.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// Pause before the client asks the leader for recalls again, if the last request failed or the client has no
/// session.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Longest wait for one answer, before another server is asked.
const PATIENCE: Duration = ClaimsRequest::WAIT_MAX.saturating_mul(3);

impl Core {
    /// Returns when these claims of other sessions have ended, so that their writes are published.
    ///
    /// # Errors
    /// When a claim still stands at the deadline.
    pub(crate) async fn recall_claims(
        &self,
        mut claims: Vec<Claim>,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let began = runtime::now();
        while let Some(Claim { session, inode, .. }) = claims.first() {
            if runtime::now() >= deadline {
                let reason = format!("session {session} is still storing its writes to inode {inode}");
                return Err(put_off(reason, began, Applied::No));
            }
            claims = self
                .ask_about_claims(ClaimsRequest::Recall(claims), deadline + ClaimsRequest::WAIT_MAX)
                .await?;
        }
        Ok(())
    }

    async fn ask_about_claims(
        &self,
        request: ClaimsRequest,
        deadline: Instant,
    ) -> Result<Vec<Claim>, ClientError> {
        match self.request(&MetaRequest::Claims(request), Patience::Short, deadline).await? {
            MetaReply::Claims(claims) => Ok(claims),
            other => Err(unexpected(&other)),
        }
    }

    async fn end_claims(&self, claims: Vec<Claim>) {
        if let Err(error) = self.ask_about_claims(ClaimsRequest::End(claims), self.deadline()).await {
            logs::debug!(%error, "cannot end claims: they stay until another client recalls them");
        }
    }

    /// Asks the leader which claims of this client are recalled. If no claim is recalled yet, the leader
    /// waits a moment before it answers.
    async fn recalled_claims(&self) -> Vec<Claim> {
        if let Some(session) = self.live_session() {
            match self.ask_about_claims(ClaimsRequest::Watch(session.id()), runtime::now() + PATIENCE).await {
                Ok(claims) => return claims,
                Err(error) => logs::debug!(%error, "cannot ask the leader for recalled claims"),
            }
        }
        runtime::sleep(RETRY_PAUSE).await;
        Vec::new()
    }

    async fn give_back_claim(&self, claim: Claim) -> Claim {
        if claim.is_grant() {
            self.give_back_owned(claim).await;
            return claim;
        }
        let claimant = self.claims.table.lock().held.get(&claim.number).cloned().flatten();
        if let Some(claimant) = claimant.as_ref().and_then(Weak::upgrade) {
            claimant.give_back(claim.number).await;
        }
        if !self.claims.table.lock().held.contains_key(&claim.number) {
            self.claims.table.lock().recalled += 1;
            self.end_claims(vec![claim]).await;
        }
        claim
    }
}

/// Gives claims back when they are recalled, dropped or idle.
pub(crate) async fn serve(core: Arc<Core>, stop: StopSignal) {
    let work = async {
        core.claims.used.notified().await;
        future::join3(answer_recalls(&core), end_dropped(&core), drop_idle(&core)).await
    };
    // Nothing is lost at a stop: the session ends, and its claims no longer count.
    tokio::select! {
        () = stop.stopped() => {}
        _ = work => {}
    }
}

async fn answer_recalls(core: &Core) {
    let mut recalls = pin!(stream::repeat(()).then(|()| core.recalled_claims()));
    let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        // `select!` drops the branch that did not win. No event is lost, because each stream keeps its
        // unfinished futures.
        tokio::select! {
            Some(claims) = recalls.next() => {
                let new = claims.into_iter().filter(|claim| busy.insert(*claim));
                running.extend(new.map(|claim| core.give_back_claim(claim)));
            }
            Some(claim) = running.next() => {
                busy.remove(&claim);
            }
        }
    }
}

async fn end_dropped(core: &Core) {
    loop {
        core.claims.dropped.notified().await;
        runtime::sleep(GATHER).await;
        let dropped = std::mem::take(&mut core.claims.table.lock().dropped);
        let dropped = core.owner.end_claims(dropped);
        if !dropped.is_empty() {
            core.end_claims(dropped).await;
        }
    }
}

async fn drop_idle(core: &Core) {
    loop {
        runtime::sleep(IDLE_PERIOD).await;
        let claimants: Vec<_> = core.claims.table.lock().held.values().flatten().cloned().collect();
        claimants.iter().filter_map(Weak::upgrade).for_each(|claimant| claimant.drop_idle_claim());
    }
}

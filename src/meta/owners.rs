//! The metadata server's side of grants: the server recalls owned inodes for other clients, and gives owners
//! the records of their inodes.
//!
//! A grant is recalled like a claim (`claims`). Most clients themselves recall the grants that their queries
//! meet. The server does the recalls for all updates, and for the queries of older clients and of confined
//! keys.
//! Holds: an answer that rests on an owned inode names the grant, and comes without a lease.
//! (Decision 0031.)

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::recalls::Turn;
use super::service::Service;
use crate::namespace;
use crate::net::{PeerInfo, Proof};
use crate::runtime::{self, Instant};
use crate::types::{Claim, Level, OwnerUpdate, Update, codec};
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::message::{LeaseRequest, MetaReply, MetaRequest, UpdateRequest};
use crate::wire::owners::{OwnerReply, OwnerRequest};

/// True if the caller recalls the grants that its queries meet. A confined key cannot: it may name neither a
/// directory above its own, nor a file for which it has no token yet.
pub(super) fn recalls_by_itself(caller: &PeerInfo) -> bool {
    let is_confined = matches!(&caller.proof, Proof::Key(key) if key.is_confined());
    caller.program.levels.has(Level::OWNERS) && !is_confined
}

impl Service {
    pub(super) async fn answer_owner(&self, request: OwnerRequest) -> Result<OwnerReply, RpcError> {
        match request {
            OwnerRequest::WritesBack => Ok(OwnerReply::WritesBack(self.bounds.write_back)),
            OwnerRequest::Records { inodes, .. } if inodes.len() > OwnerUpdate::TAKE_MAX => Err(too_much()),
            OwnerRequest::Records { session, inodes, with_cluster } => {
                // Catch up first: a deposed leader may lack the newest batches.
                self.linearize(runtime::now() + self.bounds.request_max).await?;
                self.read(|view, epoch| {
                    Ok(OwnerReply::Records(
                        namespace::owned_records(view, session, &inodes, with_cluster)?,
                        epoch,
                    ))
                })
            }
        }
    }

    /// Call this first for each update. Returns true if the update comes from an owner.
    pub(super) fn admit_owner(&self, request: &UpdateRequest) -> Result<bool, RpcError> {
        let Update::Owner(update) = &request.update else { return Ok(false) };
        if !update.is_bounded() {
            return Err(too_much());
        }
        self.has_owners.store(true, Ordering::SeqCst);
        // Accept a batch even if the disks are full, because programs were told that its changes are done.
        // Recall the whole grant instead.
        if let OwnerUpdate::Batch { grant, .. } = update
            && self.pulses.is_full()
        {
            self.claims.tell(Claim::of_grant(request.session, *grant, Claim::ALL_INODES));
        }
        Ok(true)
    }

    /// Call this right before an update is proposed. `Some`: the caller must recall these grants, and begin
    /// the update again. The list is empty if the only obstacle is that the update's names now lead to other
    /// inodes.
    pub(super) fn owners_in_the_way(
        &self,
        update: &Update,
        turn: Option<&Turn>,
    ) -> Result<Option<Vec<Claim>>, RpcError> {
        if !self.has_owners.load(Ordering::SeqCst) {
            return Ok(None);
        }
        let needed = namespace::needed_by(update);
        self.read(|view, _| {
            let targets = needed.find_targets(view)?;
            let grants = needed.inodes.iter().chain(&targets).map(|inode| namespace::grant_on(view, *inode));
            let grants: Vec<Claim> = grants.filter_map(Result::transpose).collect::<Result<_, _>>()?;
            let is_recalled =
                turn.is_some_and(|turn| turn.covers(&targets)) || !namespace::Touched::by(update).targets;
            Ok((!grants.is_empty() || !is_recalled).then_some(grants))
        })
    }

    /// Answers the query of a client that does not recall: repeats `answer` until it meets no grant.
    pub(super) async fn answer_past_owners(
        self: &Arc<Self>,
        answer: impl Fn() -> Result<MetaReply, RpcError>,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        let until = runtime::now() + ClaimsRequest::WAIT_MAX;
        loop {
            let reply = answer()?;
            let MetaReply::Owner(OwnerReply::Met { mut claims, .. }) = reply else { return Ok(reply) };
            claims.retain(|claim| claim.is_grant());
            let request = MetaRequest::Claims(self.recall_before(until, claims)?);
            let bytes = codec::encode(&request).map_err(|e| RpcError::Internal { reason: e.to_string() })?;
            self.through_leader(bytes.into(), request, deadline).await?;
            self.linearize(deadline).await?;
        }
    }

    /// Answers a query with a lease, once it meets no grants.
    pub(super) async fn lease_past_owners(&self, request: LeaseRequest) -> Result<MetaReply, RpcError> {
        let until = runtime::now() + ClaimsRequest::WAIT_MAX;
        loop {
            let began = runtime::now();
            self.linearize(began + self.bounds.request_max).await?;
            match self.leases.answer(request.clone(), began, &self.reader, &self.consensus)? {
                Ok(reply) => return Ok(reply),
                Err(grants) => self.claims.answer(self.recall_before(until, grants)?).await?,
            };
        }
    }

    /// The request for one more round of recalls. After `until`, the client is told to ask again, because it
    /// would treat a longer wait as a failure of this server.
    fn recall_before(&self, until: Instant, mut grants: Vec<Claim>) -> Result<ClaimsRequest, RpcError> {
        if runtime::now() >= until {
            return Err(RpcError::Busy { peer: self.own.address.clone() });
        }
        grants.truncate(Claim::BATCH_MAX);
        Ok(ClaimsRequest::Recall(grants))
    }
}

fn too_much() -> RpcError {
    RpcError::Refused { reason: "a request of an owner names too many inodes or steps".into() }
}

//! Write delegations, as in NFSv4 but for directories too: the holder changes inodes locally, and sends a log
//! of its changes later. The server gives holders the records of their inodes, and recalls these inodes for
//! other clients.
//!
//! A delegation is recalled like a claim (`claims`). If a query reads a delegated inode, the client recalls
//! the delegation itself. The server does the recalls for all updates.
//! Holds: an answer that rests on a delegated inode names the delegation, and comes without a lease.
//! (Decision 0031.)

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::claims::Claims;
use super::leases::UpdateTurn;
use crate::namespace;
use crate::peer_health::PeerHealth;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::machines::Setting;
use crate::types::{Claim, DelegationUpdate, NodeAddress, Update};
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::delegations::{DelegationReply, DelegationRequest};
use crate::wire::message::UpdateRequest;

/// The configuration that [`Delegations`] needs.
pub(crate) struct DelegationSettings {
    /// The address of this server.
    pub(crate) address: NodeAddress,
    /// Whether mounts write back by default, until the cluster has shared settings.
    pub(crate) write_back: bool,
    /// Longest wait until the state is new enough for an answer.
    pub(crate) wait_max: Duration,
}

/// Answers the requests of holders, and finds the delegations in the way of other clients' updates.
pub(crate) struct Delegations {
    settings: DelegationSettings,
    reader: Arc<StateReader>,
    linearizer: Arc<Linearizer>,
    claims: Arc<Claims>,
    peer_health: Arc<PeerHealth>,
    /// False until this server meets a holder. While it is false, updates enter the log without a search for
    /// delegations.
    has_holders: AtomicBool,
}

impl Delegations {
    pub(super) const fn new(
        settings: DelegationSettings,
        reader: Arc<StateReader>,
        linearizer: Arc<Linearizer>,
        claims: Arc<Claims>,
        peer_health: Arc<PeerHealth>,
    ) -> Self {
        Self { settings, reader, linearizer, claims, peer_health, has_holders: AtomicBool::new(false) }
    }

    /// Notes that the cluster may have delegations. From now on, each update is checked against them.
    pub(super) fn expect_delegations(&self) {
        self.has_holders.store(true, Ordering::SeqCst);
    }

    pub(crate) async fn answer(&self, request: DelegationRequest) -> Result<DelegationReply, RpcError> {
        match request {
            DelegationRequest::WritesBack => {
                let shared = self.reader.read(|view, _| namespace::machines::settings(view))?;
                Ok(DelegationReply::WritesBack(
                    shared.map_or(self.settings.write_back, |s| s[Setting::WriteBack] != 0),
                ))
            }
            DelegationRequest::Records { inodes, .. } if inodes.len() > DelegationUpdate::TAKE_MAX => {
                Err(too_much())
            }
            DelegationRequest::Records { session, inodes, with_cluster } => {
                // Catch up first: a deposed leader may lack the newest batches.
                self.linearizer.linearize(runtime::now() + self.settings.wait_max).await?;
                self.reader.read(|view, epoch| {
                    Ok(DelegationReply::Records(
                        namespace::delegated_records(view, session, &inodes, with_cluster)?,
                        epoch,
                    ))
                })
            }
        }
    }

    /// Notes an update that comes from a holder, and adapts it to full disks.
    pub(super) fn admit(&self, request: &mut UpdateRequest) {
        // A batch must pass even if its rider must not. The client then sends the rider by itself.
        let has_content =
            matches!(&request.update, Update::MakeDelegated { make, .. } if !make.content.is_empty());
        if let Update::MakeDelegated { batch, .. } | Update::CloneDelegated { batch, .. } = &request.update
            && (self.peer_health.is_full() || has_content)
        {
            request.update = Update::Delegation((**batch).clone());
        }
        let Some(update) = request.update.of_holder() else { return };
        self.expect_delegations();
        // If the disks are full, do not refuse the batch: the holder has already told programs that these
        // changes are done. Accept the batch, and recall the whole delegation so that the holder stops making
        // changes by itself.
        if let DelegationUpdate::Batch { grant: delegation, .. } = update
            && self.peer_health.is_full()
        {
            self.claims.tell(Claim::of_delegation(request.session, *delegation, Claim::ALL_INODES));
        }
    }

    /// Finds the delegations that keep an update from running. Call this right before the update is proposed.
    /// If the result is `Some`, the caller must recall these delegations, and begin the update again. An
    /// empty list means that no delegation is in the way, but the update must begin again anyway: its names
    /// now lead to other inodes, and `turn` has not recalled the leases on those inodes.
    pub(super) fn delegations_in_the_way(
        &self,
        update: &Update,
        turn: Option<&UpdateTurn>,
    ) -> Result<Option<Vec<Claim>>, RpcError> {
        if !self.has_holders.load(Ordering::SeqCst) {
            return Ok(None);
        }
        let needed = namespace::needed_by(update);
        self.reader.read(|view, _| {
            let targets = needed.find_targets(view)?;
            let delegations =
                needed.inodes.iter().chain(&targets).map(|inode| namespace::delegation_on(view, *inode));
            let delegations: Vec<Claim> =
                delegations.filter_map(Result::transpose).collect::<Result<_, _>>()?;
            let is_recalled =
                turn.is_some_and(|turn| turn.covers(&targets)) || !namespace::Touched::by(update).targets;
            Ok((!delegations.is_empty() || !is_recalled).then_some(delegations))
        })
    }

    /// Builds the request for one more round of recalls. Fails with `Busy` if `until` has passed, and the
    /// client then sends its request again. If the client had to wait any longer, it would conclude that this
    /// server has failed.
    pub(crate) fn recall_before(
        &self,
        until: Instant,
        mut delegations: Vec<Claim>,
    ) -> Result<ClaimsRequest, RpcError> {
        if runtime::now() >= until {
            return Err(RpcError::Busy { peer: self.settings.address.clone() });
        }
        delegations.truncate(Claim::BATCH_MAX);
        Ok(ClaimsRequest::Recall(delegations))
    }
}

fn too_much() -> RpcError {
    RpcError::Refused { reason: "a request of a holder names too many inodes or steps".into() }
}

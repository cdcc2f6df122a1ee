//! Cache coherence by callbacks: the leader recalls what clients hold before a conflicting update takes
//! effect. `client/coherence` has the other side of each part.
//!
//! `leases` cover records that many clients read. `claims` cover unpublished writes and locks. `delegations`
//! cover inodes that one client changes without asking. `tenants` knows which holders are bound to a
//! directory. [`Coherence`] owns all four, and recalls for an update in this order:
//!
//! 1. It recalls the claims on the update's file. They come first, because their writers need updates of
//!    their own to publish. The update then keeps its place in the file's queue, so that no new claim begins.
//! 2. It marks the records that the update touches, so that no other client gets a lease on them, and recalls
//!    the leases that exist.
//! 3. It looks for delegations, now that the marks keep the update's names from changing. If one is in the
//!    way, it removes the marks, recalls the delegation, and goes back to step 2. The holder must send its
//!    log, and the marks could make that log wait.
//! 4. After the commit, it recalls all leases of the tenants that have lost a directory. Before the commit,
//!    they could take new leases at once.
//!
//! Not here: whether an update is admitted, and its commit (`service/updates`).

pub(crate) mod claims;
mod clean_writers;
pub(crate) mod delegations;
pub(crate) mod leases;
mod overdue_recalls;
mod silent_writers;
pub(crate) mod tenants;

use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use self::claims::Claims;
use self::delegations::{DelegationSettings, Delegations};
use self::leases::{LeaseManager, Own, UpdateTurn};
use self::tenants::{Bound, Tenants};
use crate::namespace::Touched;
use crate::peer_health::PeerHealth;
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::types::{Claim, FsError, InodeId, Update, UpdateResult};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::message::UpdateRequest;

/// All that clients hold. Each part answers its own requests; recalls for a command go through this type.
pub(crate) struct Coherence {
    pub(crate) leases: Arc<LeaseManager>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) delegations: Delegations,
    pub(crate) tenants: Tenants,
    consensus: Consensus,
    reader: Arc<StateReader>,
}

/// Keeps the way of an update clear, from its recalls to its reply.
pub(crate) struct Clearance {
    /// Keeps other clients from new leases. The proposer takes it, because the caller may stop waiting before
    /// the update is applied.
    pub(crate) turn: Option<UpdateTurn>,
    /// The tenants that lose a directory if the update succeeds.
    losers: Vec<Bound>,
    /// True if the update may release delegated inodes or claims, for which other requests wait.
    may_release: bool,
    /// Keeps other sessions from claiming the file.
    _turn_at_file: Option<OwnedMutexGuard<()>>,
}

impl Coherence {
    pub(crate) fn new(
        settings: DelegationSettings,
        consensus: Consensus,
        peers: Arc<Peers>,
        reader: Arc<StateReader>,
        linearizer: Arc<Linearizer>,
        proposer: Proposer,
        peer_health: Arc<PeerHealth>,
    ) -> Self {
        let claims = Arc::new(Claims::new(reader.clone(), linearizer.clone(), proposer));
        let leases = LeaseManager::new(
            consensus.clone(),
            peers,
            reader.clone(),
            linearizer.clone(),
            settings.wait_max,
        );
        let delegations = Delegations::new(settings, reader.clone(), linearizer, claims.clone(), peer_health);
        let tenants = Tenants::new(reader.clone());
        Self { leases: Arc::new(leases), claims, delegations, tenants, consensus, reader }
    }

    /// Removes from a holder's update what the holder may not do now. Call this first for each update.
    pub(crate) fn admit(&self, request: &mut UpdateRequest) {
        self.delegations.admit(request);
        self.tenants.spare_starved(&mut request.update);
    }

    /// Recalls all that is in the way of an update (steps 1 to 3). Returns `None` if that takes too long; the
    /// client must then send the update again.
    pub(crate) async fn recall_for_update(
        &self,
        request: &mut UpdateRequest,
        own: Own<'_>,
    ) -> Result<Option<Clearance>, RpcError> {
        let is_holder = request.update.of_holder().is_some();
        let may_release = is_holder || request.update.releases_claim();
        let turn_at_file = match self.contested_file(request)? {
            Some(inode) => match self.claims.take_turn(inode, request.session, &mut request.update).await? {
                None => return Ok(None),
                turn => turn,
            },
            None => None,
        };
        let mut until = None;
        loop {
            let turn = self.leases.recall(&request.update, own).await?;
            let losers = self.tenants.losers(request.session, &request.update)?;
            let delegations = self.delegations.delegations_in_the_way(&request.update, turn.as_ref())?;
            // A batch waits for tenants only once: its moves have returned, and its log must go on.
            let is_due = delegations.is_none() && is_holder;
            if delegations.is_none() && (losers.delegations.is_empty() || (is_due && until.is_some())) {
                return Ok(Some(Clearance {
                    turn,
                    losers: losers.bounds,
                    may_release,
                    _turn_at_file: turn_at_file,
                }));
            }
            drop(turn);
            let until = *until.get_or_insert_with(|| runtime::now() + ClaimsRequest::WAIT_MAX);
            self.claims.recall([losers.delegations, delegations.unwrap_or_default()].concat(), until).await?;
            if runtime::now() >= until && !is_due {
                self.tenants.note_starved(&request.update)?;
                return Ok(None);
            }
        }
    }

    /// The file for which this update must wait its turn, if any. An update must wait if it claims the file,
    /// or if the claim of another session is in its way.
    fn contested_file(&self, request: &UpdateRequest) -> Result<Option<InodeId>, RpcError> {
        let locked = if let Update::Lock(lock) = &request.update { Some(lock.inode) } else { None };
        let Some(inode) = request.update.subject().or(locked) else { return Ok(None) };
        let is_contested = request.update.begins_claim()
            || !self.claims.in_the_way(request.session, &request.update)?.is_empty();
        Ok((is_contested && self.reader.would_run(request)?).then_some(inode))
    }

    /// Wakes the requests that wait for an applied update, and ends the leases that its reply must not
    /// overtake (step 4).
    pub(crate) async fn after_commit(&self, clearance: &Clearance, result: &UpdateResult) {
        if clearance.may_release {
            self.claims.look_again();
        } else if *result == Err(FsError::TooManyInFlight) {
            // The update may have been refused because of a delegation that an earlier leader gave.
            self.delegations.expect_delegations();
        }
        if result.is_err() {
            return;
        }
        if !clearance.losers.is_empty() {
            Box::pin(self.leases.recall_all(self.tenants.holders(&clearance.losers))).await;
        }
        // Wait for leases that this server gave before its restart.
        self.consensus.old_leases_over().await;
    }

    /// Recalls the leases on what a command of a background job touches (step 2 alone).
    pub(crate) async fn recall_for_job(&self, touched: Touched) -> Result<Option<UpdateTurn>, RpcError> {
        Ok(self.leases.recall_touched(touched, None).await?.inspect(UpdateTurn::skip_cooling))
    }

    /// Asks holders to release delegations, and does not wait. The job that needs them looks again later.
    pub(crate) fn ask_to_release(&self, delegations: Vec<Claim>) {
        delegations.into_iter().for_each(|delegation| self.claims.tell(delegation));
    }
}

//! The leader's side of rewrites. The rewriter usually runs on a follower, to spare the leader its scans. But
//! only the leader can recall and commit, so it gives out the job, and does both for the server that has it.
//!
//! Holds: when a commit returns, the rewriter's own server has applied it, so the next scan sees the step.
//! Not here: who gets the job (`assignment`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::assignment::{Assignment, SILENCE_MAX};
use super::space_shortage::SpaceShortage;
use crate::coherence::Coherence;
use crate::failover::while_leading;
use crate::jobs::recovery::Recovery;
use crate::namespace::{self, Op, Touched};
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::reads::reader::StateReader;
use crate::runtime;
use crate::types::pending::PendingStep;
use crate::types::snapshots::SnapshotStep;
use crate::types::{FsError, NodeId, RewriteStep, UpdateResult};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::work_division::{Assigned, Division, RewriteRequest};

/// Longest wait for the leader, which may have to wait for leases to end.
const PATIENCE: Duration = Duration::from_secs(30);

/// Both ends of the rewriter's requests.
#[derive(Clone)]
pub(crate) struct Coordinator {
    pub(crate) consensus: Consensus,
    pub(crate) peers: Arc<Peers>,
    pub(crate) reader: Arc<StateReader>,
    pub(crate) proposer: Proposer,
    pub(crate) coherence: Arc<Coherence>,
    pub(crate) recovery: Arc<RwLock<Option<Arc<Recovery>>>>,
    pub(crate) assignment: Arc<Mutex<Assignment>>,
    pub(crate) shortage: Arc<Mutex<SpaceShortage>>,
}

pub(super) fn refused(error: FsError) -> RpcError {
    RpcError::Internal { reason: format!("the namespace refuses the step: {error}") }
}

impl Coordinator {
    pub(super) async fn commit(&self, step: RewriteStep) -> Result<UpdateResult, RpcError> {
        self.applied(RewriteRequest::Commit(step)).await
    }

    pub(super) async fn record(&self, step: PendingStep) -> Result<(), RpcError> {
        self.applied(RewriteRequest::Record(step)).await?.map(drop).map_err(refused)
    }

    pub(super) async fn applied(&self, request: RewriteRequest) -> Result<UpdateResult, RpcError> {
        let Assigned { result, index, .. } = self.ask(request).await?;
        self.consensus.wait_applied(index, runtime::now() + SILENCE_MAX).await?;
        result.ok_or_else(|| RpcError::NotReady { reason: "another server rewrites now".into() })
    }

    /// Takes a request to the leader, which may be this server.
    pub(super) async fn ask(&self, request: RewriteRequest) -> Result<Assigned, RpcError> {
        let own = self.consensus.node();
        let leader = self.consensus.leader().ok_or(RpcError::NoLeader)?;
        if leader.node == own {
            return while_leading(&self.consensus, leader, Box::pin(self.answer(own, request))).await;
        }
        if !self.consensus.agrees_with(leader.node) {
            return Ok(Assigned { has_job: false, result: None, index: self.consensus.applied() });
        }
        let request = Division::Rewrite(own, request);
        while_leading(&self.consensus, leader, self.peers.divide(leader.node, &request, PATIENCE)).await
    }

    /// On the leader: answers a request of `node`.
    pub(crate) async fn answer(&self, node: NodeId, request: RewriteRequest) -> Result<Assigned, RpcError> {
        let leader = self.consensus.leader().filter(|leader| leader.node == self.consensus.node());
        let (leader, recovery) = leader.zip(self.recovery.read().clone()).ok_or(RpcError::NoLeader)?;
        let is_tie_breaker = self.consensus.sites().is_some_and(|sites| sites.is_tie_breaker(node));
        if matches!(request, RewriteRequest::Offer(_)) && !is_tie_breaker {
            let is_alone = self.peers.ids().is_empty();
            self.assignment.lock().offer(node, leader.node, leader.term, is_alone, runtime::now());
        }
        let has_job = !is_tie_breaker && self.assignment.lock().holder == Some(node);
        let mut result = None;
        match request {
            _ if !has_job => {}
            RewriteRequest::Offer(None) => {}
            RewriteRequest::Offer(Some(line)) => recovery.show_rewrite(
                serde_json::from_str(&line).map_err(|e| RpcError::Refused { reason: e.to_string() })?,
            ),
            RewriteRequest::Commit(step) => result = Some(self.propose(step).await?),
            RewriteRequest::Record(step) => result = Some(self.proposer.submit(Op::Pending(step)).await?),
            RewriteRequest::OldExtents(step @ (SnapshotStep::ListStaged(_) | SnapshotStep::Swap { .. })) => {
                result = Some(self.proposer.submit(Op::Snapshots(step)).await?);
            }
            RewriteRequest::OldExtents(_) => {
                return Err(RpcError::Refused {
                    reason: "a rewriter only lists and swaps old extents".into(),
                });
            }
            RewriteRequest::Recall(delegations) => self.coherence.ask_to_release(delegations),
        }
        Ok(Assigned { has_job, result, index: self.reader.read_at(|at, _, _| Ok(at))? })
    }

    /// On the leader: tells the rewriter that a writer lacks room. True if room may come.
    pub(crate) async fn make_room(&self) -> Result<bool, RpcError> {
        let holder = self.assignment.lock().holder;
        match holder.filter(|holder| *holder != self.consensus.node()) {
            Some(holder) => self.peers.divide(holder, &Division::MakeRoom, SILENCE_MAX).await,
            None => self.make_room_here(),
        }
    }

    /// [`Coordinator::make_room`] on the rewriter's server.
    pub(crate) fn make_room_here(&self) -> Result<bool, RpcError> {
        if self
            .reader
            .read(|view, _| namespace::rewrite::has_pending_removals(view, runtime::wall_clock()))?
        {
            self.shortage.lock().freed_at = Some(runtime::now());
        }
        let next = self.reader.read(|view, _| namespace::reclaim_queue(view, None, 1))?.pop();
        Ok(self.shortage.lock().ask(next.map(|entry| entry.block), runtime::now()))
    }

    async fn propose(&self, step: RewriteStep) -> Result<UpdateResult, RpcError> {
        let mut touched = Touched::default();
        match &step {
            RewriteStep::Swap { pieces, .. } => touched.inodes.extend(pieces.iter().map(|piece| piece.inode)),
            // An adoption changes nothing that a client uses to answer queries.
            RewriteStep::Adopt(_) => {}
            RewriteStep::Order(_) | RewriteStep::Release(_) => {
                return Err(RpcError::Refused { reason: "a rewriter only swaps and adopts".into() });
            }
        }
        touched.inodes.dedup();
        let turn = self.coherence.recall_for_job(touched).await?;
        self.proposer.submit_in_turn(Op::Rewrite(step), turn).await
    }
}

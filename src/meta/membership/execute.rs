//! Makes the membership changes that an operator asks for: on the leader, one at a time.
//!
//! `service` calls this module for `MetaRequest::Members`, and `leading` calls it at each tick. Holds: no
//! other change runs while the leader gathers the facts about the members from which `rules` decides. If a
//! change was interrupted or its leader died, a later tick finishes the change. Not here: the decisions
//! (`rules`); updating the cluster map after a change (`leading`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::balance;
use super::rules::{self, MemberView, MembershipStep, Stranger, View};
use crate::namespace;
use crate::peers::Peers;
use crate::raft::{Change, Consensus, ConsensusError};
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Failures};
use crate::types::{MetaNode, NodeAddress, NodeId, NodeSpec, NodeState};
use crate::updates::proposer::Proposer;
use crate::wire::members::{MembersOutcome, MembersRequest, Refusal};
use crate::wire::{Program, RpcError};

/// Longest wait for the answer of one server.
pub(super) const ANSWER_MAX: Duration = Duration::from_millis(500);
/// Longest wait for a server that is to be added: its name may have to be resolved, and it may still be
/// starting.
const CALL_MAX: Duration = Duration::from_secs(5);
/// A change is given up when nothing was committed for this long. A majority has answered just before.
const COMMIT_MAX: Duration = Duration::from_secs(10);
/// Time in which data servers and clients learn of a new voter, by their heartbeats and keep-alives.
const ANNOUNCEMENT: Duration = Duration::from_secs(5);

/// Changes the set of metadata servers, and remembers their names and addresses.
pub(crate) struct Membership {
    /// This server, with its name and addresses as configured.
    pub(super) own: MetaNode,
    /// The program that this server runs.
    pub(super) program: Program,
    pub(super) consensus: Consensus,
    pub(super) peers: Arc<Peers>,
    pub(super) reader: Arc<StateReader>,
    pub(super) linearizer: Arc<Linearizer>,
    pub(super) proposer: Proposer,
    /// Held while the members are being changed.
    turn: tokio::sync::Mutex<()>,
    /// The request that is being carried out now, and so holds the lock `turn`.
    now: Mutex<Option<MembersRequest>>,
    /// The name and the addresses that each member has reported to this server.
    introduced: Mutex<BTreeMap<NodeId, MetaNode>>,
    /// When this server made each of these a voter.
    promoted: Mutex<BTreeMap<NodeId, runtime::Instant>>,
    /// Set once this server has seen the cluster at [`crate::types::Level::SERVED`] or above.
    pub(super) has_served_level: AtomicBool,
}

/// The parts of the server that [`Membership`] uses.
pub(crate) struct Tools {
    pub(crate) consensus: Consensus,
    pub(crate) peers: Arc<Peers>,
    pub(crate) reader: Arc<StateReader>,
    pub(crate) linearizer: Arc<Linearizer>,
    pub(crate) proposer: Proposer,
}

impl Membership {
    /// `own` is this server, which runs `program`.
    pub(crate) fn new(own: MetaNode, program: Program, tools: Tools) -> Self {
        let Tools { consensus, peers, reader, linearizer, proposer } = tools;
        Self {
            own,
            program,
            consensus,
            peers,
            reader,
            linearizer,
            proposer,
            turn: tokio::sync::Mutex::default(),
            now: Mutex::default(),
            introduced: Mutex::default(),
            promoted: Mutex::default(),
            has_served_level: AtomicBool::new(false),
        }
    }

    /// Does what an operator asks for, if `rules` allows it. After an `RpcError`, ask the leader again.
    pub(crate) async fn change_members(
        &self,
        request: &MembersRequest,
    ) -> Result<Result<MembersOutcome, Refusal>, RpcError> {
        let _turn = loop {
            if let Ok(turn) = self.turn.try_lock() {
                break turn;
            }
            let other = self.now.lock().clone();
            match other {
                // The change in progress is this same request, which was sent again. Wait for its outcome.
                Some(same) if same == *request => runtime::sleep(ANSWER_MAX / 10).await,
                Some(other) => return Ok(Err(Refusal::Changing { what: words(&other) })),
                None => runtime::sleep(ANSWER_MAX / 50).await,
            }
        };
        *self.now.lock() = Some(request.clone());
        let done = self.change(request).await;
        *self.now.lock() = None;
        done
    }

    async fn change(&self, request: &MembersRequest) -> Result<Result<MembersOutcome, Refusal>, RpcError> {
        // Catch up first: a deposed or newly elected leader may not know the last change.
        match self.consensus.read_index().await {
            Ok(index) => self.consensus.wait_applied(index, runtime::now() + CALL_MAX).await?,
            // No majority answers. Go on anyway: `self.view()` below finds out which servers are silent.
            Err(ConsensusError::NoQuorum) => {}
            Err(e) => return Err(e.into()),
        }
        if self.consensus.members().is_changing && !matches!(request, MembersRequest::TransferLeader { .. }) {
            // Another leader began a change, or a change by this leader was interrupted.
            self.commit(Change::Finish).await?;
        }
        if let MembersRequest::Remove { node }
        | MembersRequest::Replace { old: node, .. }
        | MembersRequest::TransferLeader { from: node, .. } = request
        {
            self.wait_until_another_is_known(*node).await;
        }
        let view = self.view().await;
        let (step, change) = match request {
            MembersRequest::Add { node, address } => {
                (self.decide_add(&view, *node, address).await, Change::AddLearner(*node, address.clone()))
            }
            MembersRequest::Promote { node } => (rules::may_promote(&view, *node), Change::Promote(*node)),
            MembersRequest::Remove { node } => (rules::may_remove(&view, *node), Change::Remove(*node)),
            MembersRequest::Replace { old, new } => {
                (rules::may_replace(&view, *old, *new), Change::Replace { old: *old, new: *new })
            }
            MembersRequest::RaiseLevel => return self.raise_level().await,
            MembersRequest::TransferLeader { from, to } => {
                return match rules::may_transfer(&view, *from, *to) {
                    Ok(None) => Ok(Ok(MembersOutcome::Already)),
                    Ok(Some(next)) => Ok(self.hand_over(next).await?.and_then(|()| self.is_led_by(*to))),
                    Err(refusal) => Ok(Err(refusal)),
                };
            }
        };
        match step {
            Ok(MembershipStep::Already) => return Ok(Ok(MembersOutcome::Already)),
            Ok(MembershipStep::Go) => {}
            Err(refusal) => return Ok(Err(refusal)),
        }
        if let Some(sites) = self.reader.sites()? {
            balance::check(&view, &sites, &change).map_err(RpcError::unbalanced)?;
        }
        if matches!(change, Change::Remove(node) if rules::is_weaker_without(&view, node))
            && self.reader.read(|state, _| namespace::has_locked_versions(state))?
        {
            return Err(RpcError::unbalanced(rules::why_locks_keep_voter(&view)));
        }
        self.carry_out(&view, change).await
    }

    /// Makes a change that is allowed.
    async fn carry_out(
        &self,
        view: &View,
        change: Change,
    ) -> Result<Result<MembersOutcome, Refusal>, RpcError> {
        let goes = match change {
            Change::Remove(node) | Change::Replace { old: node, .. } => Some(node),
            _ => None,
        };
        if goes == Some(self.own.node) {
            // A leader does not remove itself: it hands over, and the next leader is asked to remove it.
            let to = match rules::successor(view) {
                Ok(to) => to,
                Err(refusal) => return Ok(Err(refusal)),
            };
            return match self.hand_over(to).await? {
                Ok(()) => Err(RpcError::NoLeader),
                Err(refusal) => Ok(Err(refusal)),
            };
        }
        match self.commit(change.clone()).await {
            Ok(()) => {
                logs::info!(?change, "members changed");
                if let Change::Promote(node) | Change::Replace { new: node, .. } = change {
                    self.promoted.lock().insert(node, runtime::now());
                }
                Ok(Ok(MembersOutcome::Done))
            }
            Err(ConsensusError::Changing) => {
                Ok(Err(Refusal::Changing { what: "it is being committed".into() }))
            }
            Err(e) => Err(e.into()),
        }
    }

    /// Waits while all voters but `going` are new. A program that knows only removed servers can never find
    /// the others. A transfer waits too, because the next leader does not know who is new.
    async fn wait_until_another_is_known(&self, going: NodeId) {
        let left = |node| {
            self.promoted
                .lock()
                .get(&node)
                .map_or(Duration::ZERO, |at| ANNOUNCEMENT.saturating_sub(at.elapsed()))
        };
        let voters = self.consensus.members().voters.clone();
        let wait = voters.into_iter().filter(|node| *node != going).map(left).min();
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            runtime::sleep(wait).await;
        }
    }

    async fn commit(&self, change: Change) -> Result<(), ConsensusError> {
        let mut changing = Box::pin(self.consensus.change_members(change));
        loop {
            let applied = self.consensus.applied();
            match runtime::timeout(COMMIT_MAX, &mut changing).await {
                Ok(done) => return done,
                Err(_) if self.consensus.applied() == applied => return Err(ConsensusError::NoQuorum),
                Err(_) => {}
            }
        }
    }

    async fn hand_over(&self, to: NodeId) -> Result<Result<(), Refusal>, RpcError> {
        logs::info!(%to, "this server transfers the leadership");
        match self.consensus.transfer_leader_to(to).await {
            Ok(true) => Ok(Ok(())),
            Ok(false) => Ok(Err(Refusal::NotTakenOver { to })),
            Err(e) => Err(e.into()),
        }
    }

    /// The outcome of a transfer. If the `wanted` server does not campaign, another one may win.
    fn is_led_by(&self, wanted: Option<NodeId>) -> Result<MembersOutcome, Refusal> {
        let leader = self.consensus.leader().map(|leader| leader.node);
        match wanted {
            Some(to) if leader != wanted => Err(Refusal::NotTakenOver { to }),
            _ => Ok(MembersOutcome::Done),
        }
    }

    /// Decides whether a server may be added. This includes calling the server and checking its answer.
    async fn decide_add(
        &self,
        view: &View,
        node: NodeId,
        address: &NodeAddress,
    ) -> Result<MembershipStep, Refusal> {
        let map = self.reader.map().unwrap_or_default();
        if map.data.contains_key(&node) {
            return Err(Refusal::BadId { node });
        }
        if rules::may_add(view, node, address)? == MembershipStep::Already {
            return Ok(MembershipStep::Already);
        }
        match self.peers.introduction_at(node, address, CALL_MAX).await {
            Ok((told, program)) => {
                let cluster = told.cluster;
                let is_empty = told.is_empty;
                let stranger = Stranger { node: told.server.node, cluster, is_empty, program };
                let active = self.reader.level().map_err(|e| Refusal::Unreachable {
                    node: self.own.node,
                    address: self.own.address.clone(),
                    reason: e.to_string(),
                })?;
                rules::is_fit(node, address, self.reader.cluster(), active, &stranger)?;
                let name = told.server.name.clone();
                let of_data = map.data.values().filter(|n| n.state != NodeState::Removed);
                let names =
                    map.meta.values().map(|n| (n.node, &n.name)).chain(of_data.map(|n| (n.node, &n.name)));
                if let Some((node, _)) = names.into_iter().find(|(_, taken)| **taken == name) {
                    return Err(Refusal::NameTaken { name, node });
                }
                // Learners are not in the cluster map yet, so check their names separately.
                let introduced = self.introduced();
                let learner = introduced.values().find(|n| n.name == name && n.node != told.server.node);
                if let Some(learner) = learner.filter(|n| view.members.contains_key(&n.node)) {
                    return Err(Refusal::NameTaken { name, node: learner.node });
                }
                self.remember(MetaNode { address: address.clone(), ..told.server });
                Ok(MembershipStep::Go)
            }
            Err(RpcError::WrongNode { expected, found }) => {
                Err(Refusal::OtherNode { address: address.clone(), expected, found })
            }
            Err(RpcError::WrongCluster { server: theirs, .. }) => Err(Refusal::OtherCluster { node, theirs }),
            Err(e) => Err(Refusal::Unreachable { node, address: address.clone(), reason: e.to_string() }),
        }
    }

    /// The name and the addresses that each member has reported to this server.
    pub(crate) fn introduced(&self) -> BTreeMap<NodeId, MetaNode> {
        self.introduced.lock().clone()
    }

    /// True if the id in `spec` belongs to a present or former metadata server, or if the name in `spec`
    /// belongs to a member. The map is not enough for this check: it lists only voters, but learners and
    /// removed members have ids too.
    pub(crate) fn has(&self, spec: &NodeSpec) -> bool {
        let members = self.consensus.members();
        let is_named =
            |server: &MetaNode| server.name == spec.name && members.addresses.contains_key(&server.node);
        members.addresses.contains_key(&spec.node)
            || members.removed.contains(&spec.node)
            || self.introduced.lock().values().any(is_named)
    }

    fn remember(&self, server: MetaNode) {
        self.introduced.lock().insert(server.node, server);
    }

    /// The members as this server, the leader, sees them now.
    async fn view(&self) -> View {
        let members = self.consensus.members();
        let status = self.consensus.status();
        let asked = members.addresses.iter().map(|(node, address)| async {
            let own = *node == self.own.node;
            let node = *node;
            let answer = if own { Ok(status.last_log) } else { self.peers.accepted(node, ANSWER_MAX).await };
            let (answers, remembers) = match &answer {
                Ok(_) => (true, true),
                Err(RpcError::NotReady { .. }) => (true, false),
                Err(_) => (false, false),
            };
            let matched = status.matched.get(&node).copied().unwrap_or_default();
            let seen = MemberView {
                address: address.clone(),
                is_voter: members.voters.contains(&node),
                answers,
                remembers,
                lag: if own { 0 } else { status.last_log.0.saturating_sub(matched.0) },
            };
            (node, seen)
        });
        let seen = join_all(asked).await.into_iter().collect();
        View {
            leader: self.own.node,
            members: seen,
            removed: members.removed.clone(),
            sites: self.consensus.sites(),
        }
    }

    /// Finishes a change of voters that was interrupted.
    pub(crate) async fn finish_change(&self) {
        if !self.consensus.members().is_changing {
            return;
        }
        let Ok(_turn) = self.turn.try_lock() else { return };
        *self.now.lock() = None;
        match self.commit(Change::Finish).await {
            Ok(()) => logs::info!("finished a change of the members that had been interrupted"),
            Err(error) => {
                static FAILURES: Failures = Failures::new();
                if let Some(failures) = FAILURES.failed(&error) {
                    logs::warn!(
                        %error, failures,
                        "cannot finish a change of the members that was interrupted: the leader will try \
                         again"
                    );
                }
            }
        }
    }

    /// Asks `nodes` for their names, and remembers the answers. The caller passes the voters that are neither
    /// in the cluster map nor in the configuration.
    pub(crate) async fn introduce(&self, nodes: &[NodeId]) {
        let asked = nodes.iter().map(|node| self.peers.introduction(*node, ANSWER_MAX));
        for told in join_all(asked).await.into_iter().flatten() {
            self.remember(told.server);
        }
    }
}

fn words(request: &MembersRequest) -> String {
    match request {
        MembersRequest::Add { node, .. } => format!("add {node}"),
        MembersRequest::Promote { node } => format!("promote {node}"),
        MembersRequest::Remove { node } => format!("remove {node}"),
        MembersRequest::Replace { old, new } => format!("replace {old} by {new}"),
        MembersRequest::RaiseLevel => "raise the format level".to_owned(),
        MembersRequest::TransferLeader { to, .. } => {
            format!("transfer leadership to {}", to.map_or_else(|| "another".to_owned(), |to| to.to_string()))
        }
    }
}

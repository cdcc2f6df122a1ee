//! The members of the cluster: how they change, what other nodes are told of them, and how a node
//! learns that it was removed.
//!
//! On the leader, `meta/membership/execute` asks for one change at a time, after it has checked that the
//! change is allowed; `join` asks other nodes for their *rosters*: what each knows of itself and of the
//! members. Holds: voters change only by a joint configuration; a node that knows that it was removed no
//! longer campaigns. Not here: whether a change is wise (`meta/membership/rules`), and what a node with an
//! empty disk concludes from a roster (`join`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::membership::{RaftMembership as _, RaftMembershipEdit as _};
use openraft::{BasicNode, ChangeMembers, Precondition};
use tokio::sync::watch;

use super::messages::{Roster, kind, pack, unpack};
use super::types::{Members, RaftPayload};
use super::{Consensus, ConsensusError, leader_of, stopped};
use crate::runtime::{self, Instant};
use crate::types::{LogIndex, NodeAddress, NodeId};
use crate::wire::{Applied, RpcError};

/// Time between two checks whether a leader still speaks to this node.
const LOOK: Duration = Duration::from_millis(250);
/// After this long without a message from any leader, a member asks whether it was removed. Most elections
/// are shorter.
const SILENCE: Duration = Duration::from_secs(2);
/// When all leaders have been silent for this long, a follower counts as cut off. Much longer than a
/// heartbeat, an election, or a delay on a busy machine.
const UNHEARD: Duration = Duration::from_secs(3);
/// Longest wait for another node's list of members ([`Roster`]).
pub(super) const ROSTER_MAX: Duration = Duration::from_secs(2);

/// A change of the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The node gets the log from now on, but does not count in majorities.
    AddLearner(NodeId, NodeAddress),
    /// A learner becomes a voter.
    Promote(NodeId),
    /// A member leaves the cluster.
    Remove(NodeId),
    /// A learner becomes a voter in place of another voter, which leaves the cluster.
    Replace {
        /// The voter that leaves.
        old: NodeId,
        /// The learner that takes the place of `old`.
        new: NodeId,
    },
    /// Completes a change of voters that another leader began, or that was interrupted.
    Finish,
}

/// What a node has learnt about its own membership, in addition to what its log says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OwnMembership {
    /// The node knows nothing beyond what its log says.
    #[default]
    Unknown,
    /// The node has no log, and the cluster does not know it.
    Stranger,
    /// The node was a member and no longer is.
    Removed,
}

/// When a leader last spoke to this node.
#[derive(Debug)]
pub(super) struct Heard {
    began: Instant,
    /// When a leader last spoke, in milliseconds after `began`.
    at: AtomicU64,
}

impl Default for Heard {
    fn default() -> Self {
        Self { began: runtime::now(), at: AtomicU64::new(0) }
    }
}

impl Heard {
    fn millis(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// A leader speaks to this node now.
    pub(super) fn note(&self) {
        // Store at least 1, because 0 means that no leader has ever spoken.
        self.at.store(self.millis().max(1), Ordering::Relaxed);
    }

    /// True if a leader spoke to this node within the last [`UNHEARD`].
    fn is_lately(&self) -> bool {
        let at = self.at.load(Ordering::Relaxed);
        at > 0 && self.millis().saturating_sub(at) < u64::try_from(UNHEARD.as_millis()).unwrap_or(u64::MAX)
    }

    fn silence(&self) -> Duration {
        Duration::from_millis(self.millis().saturating_sub(self.at.load(Ordering::Relaxed)))
    }
}

/// Translates `change` into openraft's type. The flag says whether voters that leave stay as learners.
fn in_words(change: Change, is_voter: impl Fn(NodeId) -> bool) -> (ChangeMembers<u64, BasicNode>, bool) {
    match change {
        Change::AddLearner(node, address) => {
            (ChangeMembers::AddNodes(BTreeMap::from([(node.0, BasicNode::new(address))])), true)
        }
        Change::Promote(node) => (ChangeMembers::AddVoterIds(BTreeSet::from([node.0])), true),
        Change::Remove(node) if is_voter(node) => {
            (ChangeMembers::RemoveVoters(BTreeSet::from([node.0])), false)
        }
        Change::Remove(node) => (ChangeMembers::RemoveNodes(BTreeSet::from([node.0])), false),
        Change::Replace { old, new } => {
            let out = ChangeMembers::RemoveVoters(BTreeSet::from([old.0]));
            let into = ChangeMembers::AddVoterIds(BTreeSet::from([new.0]));
            (ChangeMembers::Batch(vec![out, into]), false)
        }
        Change::Finish => (ChangeMembers::AddVoterIds(BTreeSet::new()), false),
    }
}

impl Consensus {
    /// The members as of the applied state.
    #[must_use]
    pub fn members(&self) -> Arc<Members> {
        self.shared.members.members()
    }

    /// Watches the members as of the applied state.
    #[must_use]
    pub fn watch_members(&self) -> watch::Receiver<Arc<Members>> {
        self.shared.members.watch()
    }

    /// True if this node was a member and no longer is. Once true, this stays true.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        *self.shared.place.borrow() == OwnMembership::Removed
    }

    /// True if this node has an empty disk and the cluster does not know the node.
    #[must_use]
    pub fn is_stranger(&self) -> bool {
        *self.shared.place.borrow() == OwnMembership::Stranger
    }

    /// True if this node leads, or a leader spoke to it lately. That shows that the other members can reach
    /// this node.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        self.shared.heard.is_lately()
            || self.leader().is_some_and(|leader| leader.node == self.shared.config.node)
    }

    /// How long no leader has spoken to this node.
    pub(crate) fn leader_silence(&self) -> Duration {
        self.shared.heard.silence()
    }

    /// True if this node has no log, and so remembers no promise.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.shared.raft.get().is_none()
    }

    pub(super) fn set_own_membership(&self, place: OwnMembership) -> bool {
        self.shared.place.send_if_modified(|before| std::mem::replace(before, place) != place)
    }

    /// On the leader: changes the members. Returns when the change is committed and applied on this node.
    /// Callers must ask for one change at a time. If a change of voters was interrupted half way,
    /// [`Change::Finish`] completes it.
    ///
    /// # Errors
    /// This node does not lead, or no longer does, or another change is under way.
    pub async fn change_members(&self, change: Change) -> Result<(), ConsensusError> {
        let members = self.members();
        let (change, keep) = in_words(change, |node| members.voters.contains(&node));
        let raft = self.raft()?;
        let newest = raft.with_raft_state(|state| state.membership_state.effective().clone()).await;
        let newest = newest.map_err(|e| stopped(&e, Applied::No))?;
        // A leader goes on for a moment after its own removal, but leaves changes to the next one.
        if newest.get_node(&self.shared.config.node.0).is_none() {
            return Err(ConsensusError::NotLeader { leader: None });
        }
        let goal = change.clone().apply(newest.membership(), keep).map_err(|e| stopped(&e, Applied::No))?;
        let changed = async {
            // openraft would add or remove one voter in a single step. But `join` relies on a majority of the
            // previous voters knowing of every change.
            if !goal.voter_ids().eq(newest.voter_ids()) && newest.get_joint_config().len() == 1 {
                let unchanged =
                    Precondition::LastMembershipLogId { last_membership_log_id: *newest.log_id() };
                raft.append_membership(
                    newest.membership().joint_with(&goal),
                    RaftPayload::Blank,
                    [unchanged],
                )
                .await?;
            }
            raft.change_membership(change, keep).await
        };
        match changed.await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(forward))) => {
                Err(ConsensusError::LeaderLost { leader: self.forward(&forward) })
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(self.not_leader(&forward))
            }
            Err(RaftError::APIError(
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
                | ClientWriteError::PreconditionFailed(_),
            )) => Err(ConsensusError::Changing),
            Err(RaftError::APIError(e)) => Err(stopped(&e, Applied::No)),
            Err(RaftError::Fatal(e)) => Err(stopped(&e, Applied::Maybe)),
        }
    }

    /// What this node knows of the members. A leader first confirms with a majority that it still leads.
    pub(super) async fn roster(&self) -> Roster {
        let leads = self.leader().is_some_and(|leader| leader.node == self.shared.config.node);
        let still_leads =
            leads && matches!(runtime::timeout(ROSTER_MAX / 2, self.read_index()).await, Ok(Ok(_)));
        let metrics = self.shared.raft.get().map(|raft| raft.metrics().borrow_watched().clone());
        let (effective, committed) =
            metrics.map(|now| (now.membership_config, now.committed_membership_config)).unzip();
        // The next leader may drop an uncommitted learner, and refuses to add a server that has a log.
        let confirmed = still_leads && effective == committed;
        let membership = effective.as_ref().map(|stored| stored.membership());
        let mut removed: BTreeSet<u64> = self.members().removed.iter().map(|node| node.0).collect();
        // A removed node never gets the entry that completes its removal.
        if self.is_removed() {
            removed.insert(self.shared.config.node.0);
        }
        Roster {
            probed: self.probed(),
            confirmed,
            at: effective.as_ref().and_then(|stored| *stored.log_id()),
            voters: membership.map_or_else(Vec::new, |m| m.get_joint_config().clone()),
            addresses: membership
                .map(|m| m.nodes().map(|(id, node)| (*id, node.addr.clone())).collect())
                .unwrap_or_default(),
            removed,
        }
    }

    /// Asks all nodes in `known` except this one for their rosters.
    pub(super) async fn ask_rosters(
        &self,
        known: &BTreeMap<NodeId, NodeAddress>,
    ) -> BTreeMap<NodeId, Result<Roster, RpcError>> {
        let others = known.iter().filter(|(node, _)| **node != self.shared.config.node);
        let asked =
            others.map(|(node, address)| async move { (*node, self.ask_roster(*node, address).await) });
        join_all(asked).await.into_iter().collect()
    }

    async fn ask_roster(&self, node: NodeId, address: &NodeAddress) -> Result<Roster, RpcError> {
        let address = self.shared.network.address(node.0, Some(&address.0));
        let channel = self.shared.network.control_channel(node, &address);
        let reply = channel.call(kind::ROSTER, pack(&())?, Bytes::new(), ROSTER_MAX).await?;
        let roster: Roster = unpack(&reply.meta)?;
        if roster.probed.node != node.0 {
            return Err(RpcError::WrongNode { expected: node, found: NodeId(roster.probed.node) });
        }
        Ok(roster)
    }

    /// Closes connections to nodes that left the cluster, and finds out whether this node was removed. Runs
    /// as long as this node takes part in consensus.
    pub(super) async fn watch_place(self) {
        let stopping = self.shared.tasks.stopping();
        let mut members = self.watch_members();
        loop {
            let now = members.borrow_and_update().clone();
            let me = self.shared.config.node;
            // If this node is no longer listed as a member, keep the connections to the last members that it
            // knew: it may have to ask them whether it was removed.
            if !now.addresses.is_empty() && now.addresses.contains_key(&me) {
                self.shared.network.keep(&now.addresses);
            }
            let leads = self.is_followed();
            if now.removed.contains(&me) && !leads {
                return self.retire(LogIndex(0)).await;
            }
            // A node that was just added has no list of members yet, and asks the
            // servers of its configuration.
            let known = if now.addresses.is_empty() {
                self.shared.network.configured()
            } else {
                now.addresses.clone()
            };
            // A removed node never gets the entry that completes its removal. So a node that is being removed
            // asks the others after a shorter silence.
            let silence = if now.leaving.contains(&me) { SILENCE / 8 } else { SILENCE };
            if !leads && self.shared.heard.silence() >= silence && !known.is_empty() {
                logs::debug!(
                    node = %me,
                    "this server hears from no leader and asks the others whether it is still a member"
                );
                // Stopping cancels the request; this node asks again after its next start.
                let told = tokio::select! {
                    told = self.told_of_removal(known) => told,
                    () = stopping.stopped() => return,
                };
                if let Some(roster) = told {
                    return self.retire(super::log_index_of(roster.at.as_ref())).await;
                }
            }
            // Cancelling any of these waits loses nothing: the next round of the loop reads the members
            // again.
            tokio::select! {
                _ = members.changed() => {}
                () = runtime::sleep(LOOK) => {}
                () = stopping.stopped() => return,
            }
        }
    }

    /// True if this node leads and a majority has acknowledged that lately. Leading alone is not enough: a
    /// leader that proposed its own removal and was then cut off would consider itself the leader for ever,
    /// because its successor sends it nothing.
    fn is_followed(&self) -> bool {
        let Some(raft) = self.shared.raft.get() else { return false };
        let metrics = raft.metrics().borrow_watched().clone();
        let acknowledged = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < SILENCE);
        acknowledged && leader_of(&metrics).is_some_and(|leader| leader.node == self.shared.config.node)
    }

    /// Asks the members that this node knows, then the members that they know, and so on, until a confirmed
    /// leader says that this node was removed. This node may not know that leader, which may have joined
    /// after the removal.
    async fn told_of_removal(&self, mut ask: BTreeMap<NodeId, NodeAddress>) -> Option<Roster> {
        let me = self.shared.config.node;
        let mut asked = BTreeSet::new();
        while !ask.is_empty() {
            let rosters = self.ask_rosters(&ask).await;
            asked.extend(ask.into_keys());
            let mut further = BTreeMap::new();
            for roster in rosters.into_values().flatten() {
                if roster.confirmed && roster.removed.contains(&me.0) {
                    return Some(roster);
                }
                further.extend(roster.addresses.into_iter().map(|(id, at)| (NodeId(id), NodeAddress(at))));
            }
            further.retain(|node, _| !asked.contains(node));
            ask = further;
        }
        None
    }

    /// Notes that this node was removed. The node stops campaigning, and reports the removal in its status
    /// and in a log message.
    pub(super) async fn retire(&self, at: LogIndex) {
        if self.set_own_membership(OwnMembership::Removed) {
            self.update_elect();
            self.shared.leader.send_replace(None);
            logs::error!(
                node = %self.shared.config.node, index = %at,
                "this server was removed from the cluster: it no longer serves anything. Stop it, and delete its directory before the \
                 machine is used under another node id"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_voters_do_not_stay_as_learners() {
        let is_voter = |node: NodeId| node.0 <= 3;
        let (_, keep) = in_words(Change::Remove(NodeId(3)), is_voter);
        assert!(!keep);
        let (words, _) = in_words(Change::Remove(NodeId(4)), is_voter);
        assert_eq!(words, ChangeMembers::RemoveNodes(BTreeSet::from([4])));
        let (words, keep) = in_words(Change::Replace { old: NodeId(1), new: NodeId(4) }, is_voter);
        assert!(matches!(words, ChangeMembers::Batch(steps) if steps.len() == 2) && !keep);
    }
}

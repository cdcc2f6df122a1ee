//! The state of consensus as this node reports it: for the status page, for tests, and for
//! deciding whether to give up.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ServerState;

use super::log::MemberStanding;
use super::membership::OwnMembership;
use super::types::{TypeConfig, log_index, log_index_of};
use crate::types::{LogIndex, NodeAddress, NodeId};
use crate::wire::status::states::RaftState;

/// Consensus on this node at one moment. Log indexes count from 1.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RaftStatus {
    /// This node.
    pub node: NodeId,
    /// What the node is now: follower, leader and so on.
    pub state: RaftState,
    /// The newest term that the node has seen.
    pub term: u64,
    /// The leader of `term`, if known.
    pub leader: Option<NodeId>,
    /// The last entry in the node's log; 0 if there is none.
    pub last_log: LogIndex,
    /// The last entry that the node knows to be committed.
    pub committed: LogIndex,
    /// Last entry applied.
    pub applied: LogIndex,
    /// Entries up to this one are no longer in the log.
    pub purged: LogIndex,
    /// Last entry that the newest snapshot covers.
    pub snapshot: LogIndex,
    /// Voters and learners, with the addresses written into the log.
    pub members: BTreeMap<NodeId, NodeAddress>,
    /// The voters among `members`.
    pub voters: BTreeSet<NodeId>,
    /// On the leader: the last entry that each peer is known to have on disk.
    pub matched: BTreeMap<NodeId, LogIndex>,
    /// Bytes of the log's files.
    pub log_bytes: u64,
    /// Why consensus has stopped on this node, and what to do about it.
    pub failure: Option<String>,
}

/// The status from openraft's metrics, if it runs.
pub(super) fn status(
    node: NodeId,
    standing: MemberStanding,
    place: OwnMembership,
    metrics: Option<openraft::RaftMetrics<TypeConfig>>,
    log_bytes: u64,
    failure: Option<String>,
) -> RaftStatus {
    let metrics = metrics.unwrap_or_else(|| openraft::RaftMetrics::new_initial(node.0));
    let state = match (standing, metrics.state) {
        _ if place == OwnMembership::Removed => RaftState::Removed,
        (MemberStanding::Blank, _) if place == OwnMembership::Stranger => RaftState::Stranger,
        (MemberStanding::Blank, _) => RaftState::Blank,
        (_, ServerState::Shutdown) => RaftState::Stopped,
        _ if metrics.running_state.is_err() => RaftState::Stopped,
        (MemberStanding::Joining, _) => RaftState::Joining,
        (MemberStanding::Member, ServerState::Follower) => RaftState::Follower,
        (MemberStanding::Member, ServerState::Candidate) => RaftState::Candidate,
        (MemberStanding::Member, ServerState::Leader) => RaftState::Leader,
        (MemberStanding::Member, ServerState::Learner) => RaftState::Learner,
    };
    let members = metrics.membership_config.nodes();
    let matched = metrics.replication.iter().flatten();
    RaftStatus {
        node,
        state,
        term: metrics.current_term,
        leader: metrics.current_leader.map(NodeId),
        last_log: metrics.last_log_index.map_or(LogIndex(0), log_index),
        // Include the commit index that the leader announced. Otherwise the status could not show that a
        // follower lacks entries.
        committed: log_index_of(metrics.cluster_committed.as_ref().max(metrics.local_committed.as_ref())),
        applied: log_index_of(metrics.last_applied.as_ref()),
        purged: log_index_of(metrics.purged.as_ref()),
        snapshot: log_index_of(metrics.snapshot.as_ref()),
        voters: metrics.membership_config.voter_ids().map(NodeId).collect(),
        members: members.map(|(id, node)| (NodeId(*id), NodeAddress(node.addr.clone()))).collect(),
        matched: matched.map(|(id, matched)| (NodeId(*id), log_index_of(matched.as_ref()))).collect(),
        log_bytes,
        failure,
    }
}

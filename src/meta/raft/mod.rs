//! Consensus by Raft, with pre-vote and leader leases (`election`). Only this folder knows openraft, so a
//! change of its interfaces reaches no other.
//!
//! `proposer` proposes encoded commands and gets their replies when a majority has them on disk and this node
//! has applied them. `service` passes on what peers send ([`Consensus::handle_peer`]). Entries reach the
//! state through [`super::Machine`]. Holds: what was acknowledged is in the fsynced log of a majority; a log
//! index counts from 1. Not here: what a command means, who may ask, when the process gives up.

mod acknowledgements;
mod applied_sites;
mod commit_notices;
mod config;
mod divergence;
mod election;
mod executor;
mod former_voters;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod join;
mod links;
pub mod log;
mod log_compaction;
mod machine;
mod membership;
mod messages;
mod network;
mod peer;
mod read_index;
mod replay;
mod round_trips;
mod sites;
mod snapshot;
mod snapshot_repair;
mod snapshot_sends;
mod spare_followers;
mod start;
mod state_fetch;
mod state_hashes;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod types;
mod vote_sync;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError,
};
use openraft::{Raft, ReadPolicy, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::namespace::Reply;
use crate::runtime::{self, Instant, Tasks};
use crate::types::{ClusterId, LogIndex, NodeAddress, NodeId};
use crate::wire::Applied;
use crate::wire::health::Finding;

use super::{Machine, Room, StoreError};
use divergence::Comparisons;
use election::restart_delay::RestartDelay;
use log::{Log, MemberStanding};
use machine::StateMachine;
use membership::{Heard, OwnMembership};
use network::Network;
use read_index::ReadIndexes;
use round_trips::RoundTrips;
use snapshot::Receiver;
use state_fetch::Fetches;
use state_hashes::StateHashes;
use types::{Commands, MembersCell, TypeConfig, log_index, log_index_of};

pub use crate::wire::status::states::RaftState;
pub use config::{Peers, RaftConfig, Timers};
pub(super) use election::site_lead::{FitterSite, lead_rank, majority_of};
pub(super) use former_voters::FormerVoters;
pub use log::ENTRY_LEN_MAX;
pub use membership::Change;
pub use messages::kind;
pub(super) use replay::replay;
pub(super) use start::Prepared;
pub use status::RaftStatus;
pub use types::Members;

type RaftOf = Raft<TypeConfig, StateMachine>;
type Metrics = openraft::RaftMetrics<TypeConfig>;
type MetricsWatch = openraft::alias::WatchReceiverOf<TypeConfig, Metrics>;

/// A leader stops saying that it leads when no majority has acknowledged it for this many times
/// `election_max` (the leader's lease). Its followers usually elect another leader sooner
/// (`election/early_campaign`).
const LEASES_UNHEARD: u32 = 3;

/// Who leads, and since which term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader.
    pub node: NodeId,
    /// The term in which `node` leads.
    pub term: u64,
}

/// Why a proposal or a request for a read index failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// This node does not lead: ask the leader. Nothing was done.
    #[error("this server does not lead: ask {leader:?}")]
    NotLeader {
        /// The leader, if known.
        leader: Option<(NodeId, NodeAddress)>,
    },
    /// The leader changed while the entry was under way: it may still be applied.
    #[error("the leader changed while the proposal was under way: ask {leader:?} with the same request id")]
    LeaderLost {
        /// The new leader, if known.
        leader: Option<(NodeId, NodeAddress)>,
    },
    /// A majority did not confirm in time that this node still leads. Nothing was done.
    #[error("a majority of metadata servers does not answer: check that they run; see `pohmelfs status`")]
    NoQuorum,
    /// Longer than [`ENTRY_LEN_MAX`]. Nothing was done.
    #[error("an entry of {len} bytes is too long: propose fewer commands at a time")]
    TooLong {
        /// Bytes of the encoded commands.
        len: usize,
    },
    /// This node has not joined its cluster yet. Nothing was done.
    #[error("not ready: this server has not joined its cluster yet")]
    NotReady,
    /// The members are being changed already. Nothing was done.
    #[error("the members are being changed already: wait until that is done")]
    Changing,
    /// The state did not reach the index by the deadline.
    #[error("this server is behind: it has not applied entry {index} in time")]
    Behind {
        /// The index waited for.
        index: LogIndex,
    },
    /// Consensus has stopped on this node.
    #[error("consensus has stopped on this server: {reason}")]
    Stopped {
        /// Why consensus stopped.
        reason: String,
        /// Whether the entry may still be applied.
        applied: Applied,
    },
}

impl ConsensusError {
    /// Whether the commands may have taken effect, or still may.
    #[must_use]
    pub const fn applied(&self) -> Applied {
        match self {
            Self::LeaderLost { .. } => Applied::Maybe,
            Self::Stopped { applied, .. } => *applied,
            Self::NotLeader { .. }
            | Self::NoQuorum
            | Self::TooLong { .. }
            | Self::NotReady
            | Self::Changing
            | Self::Behind { .. } => Applied::No,
        }
    }
}

/// Consensus on this node. Clones share it.
#[derive(Clone)]
pub struct Consensus {
    shared: Arc<Shared>,
}

struct Shared {
    config: RaftConfig,
    log: Log,
    machine: Arc<dyn Machine>,
    network: Network,
    receiver: Receiver,
    fetches: Fetches,
    tasks: Tasks,
    /// Whether this node may store and vote. The node never loses either right while the process runs.
    standing: Mutex<MemberStanding>,
    /// The openraft instance. It is started only when `standing` is known.
    raft: OnceLock<RaftOf>,
    /// Allows one bootstrap at a time; held while peers are asked.
    bootstrapping: tokio::sync::Mutex<()>,
    former_voters: Mutex<FormerVoters>,
    reads: ReadIndexes,
    applied: watch::Sender<LogIndex>,
    /// The members as of the applied state.
    members: MembersCell,
    /// What this node has learnt about its own membership, in addition to what its log says.
    place: watch::Sender<OwnMembership>,
    heard: Heard,
    /// Set while this node leads a cluster with sites.
    acknowledgements: Mutex<Option<acknowledgements::Acknowledgements>>,
    fitter_site: Mutex<FitterSite>,
    /// The voters that would refuse updates for lack of room if they led.
    refusing_voters: Mutex<BTreeSet<NodeId>>,
    /// When this node last gave up the lead because its side of a cut could not commit.
    yielded_at: Mutex<Option<Instant>>,
    restart_delay: RestartDelay,
    state_hashes: StateHashes,
    comparisons: Comparisons,
    round_trips: RoundTrips,
    /// Set while a lost snapshot cannot be replaced.
    snapshot_trouble: Mutex<Option<Finding>>,
    leader: watch::Sender<Option<Leader>>,
    failure: watch::Sender<Option<StoreError>>,
    /// Room on the disk, as last measured.
    room: watch::Sender<Option<Room>>,
    /// The sum of the reserves of all metadata servers that share this node's disk, in bytes, as last
    /// reported.
    disk_reserve: AtomicU64,
}

impl Consensus {
    /// Watches openraft: passes on changes of leader, and the failure that ended openraft.
    async fn watch(self, mut metrics: MetricsWatch) {
        let stopping = self.shared.tasks.stopping();
        let mut closed = false;
        let mut acknowledged = None;
        loop {
            let (leader, failure, is_running) = {
                let now = metrics.borrow_watched();
                if now.state == ServerState::Leader {
                    let latest = (now.current_term, now.last_quorum_acked);
                    let is_alone = is_only_voter(&now);
                    if acknowledged.replace(latest) != Some(latest) || is_alone {
                        let since = if is_alone { None } else { latest.1 };
                        let lag = since.map_or(Duration::ZERO, |at| at.elapsed());
                        self.shared.network.check_quorum.note(now.current_term, lag);
                    }
                } else if let Some((term, heard)) = acknowledged.take() {
                    let Network { check_quorum, tolerance, .. } = &self.shared.network;
                    if let Some(heard) = heard
                        && !check_quorum.has_resigned(term)
                    {
                        tolerance.replaced(heard.elapsed());
                    }
                    check_quorum.step_down(term);
                }
                self.shared.network.tolerance.enter(now.current_term);
                (leader_of(&now), failure_of(&now), now.running_state.is_ok())
            };
            // When openraft panics, it closes the metrics channel without reporting an error. So create an
            // error for that case; otherwise this server would answer "not ready" for ever.
            let panicked = || StoreError::new("consensus", "it panicked: see the log before this line");
            let failure = failure.or_else(|| (closed && is_running).then(panicked));
            if self.shared.leader.send_if_modified(|before| std::mem::replace(before, leader) != leader) {
                logs::info!(?leader, "leader changed");
            }
            if let Some(failure) = failure {
                logs::error!(error = %failure, "consensus has stopped on this server");
                self.shared.leader.send_replace(None);
                self.shared.failure.send_replace(Some(failure));
                return;
            }
            if closed {
                return;
            }
            // Cancelling a branch loses nothing: the metrics keep their newest value.
            tokio::select! {
                changed = metrics.changed() => closed = changed.is_err(),
                () = stopping.stopped() => return,
            }
        }
    }

    fn raft(&self) -> Result<&RaftOf, ConsensusError> {
        self.shared.raft.get().ok_or(ConsensusError::NotReady)
    }

    /// Appends an entry with these encoded commands. Returns when a majority has it on disk and this node has
    /// applied it. Many calls may be in flight; their entries are applied in the order in which the futures
    /// were first polled.
    ///
    /// # Errors
    /// See [`ConsensusError::applied`] before proposing the same commands again.
    pub async fn propose(&self, commands: Bytes) -> Result<Vec<Reply>, ConsensusError> {
        if commands.len() > ENTRY_LEN_MAX {
            return Err(ConsensusError::TooLong { len: commands.len() });
        }
        match self.raft()?.client_write(Commands::Loaded(commands)).await {
            Ok(written) => Ok(written.data.0),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(forward))) => {
                Err(ConsensusError::LeaderLost { leader: self.forward(&forward) })
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(self.not_leader(&forward))
            }
            Err(RaftError::APIError(e)) => Err(stopped(&e, Applied::No)),
            Err(RaftError::Fatal(e)) => Err(stopped(&e, Applied::Maybe)),
        }
    }

    /// On the leader: returns a read index. A state that has applied this index shows all updates that were
    /// acknowledged before this call. The leader confirms with a majority that it still leads, one round of
    /// heartbeats at a time. Calls that arrive during a round share the next round.
    ///
    /// # Errors
    /// This node does not lead, or cannot prove that it does.
    pub async fn read_index(&self) -> Result<LogIndex, ConsensusError> {
        self.raft()?;
        let (answer, must_run) = self.shared.reads.join();
        if must_run {
            let this = self.clone();
            // The task ends when no call waits. A round takes at most as long as the leader's lease
            // (`election_max`).
            runtime::spawn("read index", async move {
                this.shared.reads.run(|| this.read_round()).await;
            })
            .detach();
        }
        answer.await.unwrap_or_else(|_| Err(stopped(&"shut down", Applied::No)))
    }

    async fn read_round(&self) -> Result<LogIndex, ConsensusError> {
        match self.raft()?.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => Ok(log_index(read.index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(self.not_leader(&forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ConsensusError::NoQuorum)
            }
            Err(RaftError::Fatal(e)) => Err(stopped(&e, Applied::No)),
        }
    }

    /// Returns once the state of this node has applied `index`.
    ///
    /// # Errors
    /// The index was not applied by `deadline`, or consensus has stopped.
    pub async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> Result<(), ConsensusError> {
        if *self.shared.applied.borrow() >= index {
            return Ok(());
        }
        let mut applied = self.shared.applied.subscribe();
        let mut failure = self.shared.failure.subscribe();
        // Cancelling a branch loses nothing: both branches read watch channels, which keep their values.
        tokio::select! {
            biased;
            reached = runtime::timeout_at(deadline, applied.wait_for(|applied| *applied >= index)) => match reached {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(stopped(&"shut down", Applied::No)),
                Err(_) => Err(ConsensusError::Behind { index }),
            },
            failed = failure.wait_for(Option::is_some) => Err(match failed {
                Ok(failure) => stopped(&failure.as_ref().map_or_else(String::new, ToString::to_string), Applied::No),
                Err(_) => stopped(&"shut down", Applied::No),
            }),
        }
    }

    /// On the leader: sends all entries without delay, because a reader on a follower will wait for them.
    pub(crate) fn hurry_followers(&self) {
        self.shared.network.spare_followers.hurry();
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.shared.config.timers
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared.config.node
    }

    /// The index of the last entry in the log of this node, committed or not. Every committed entry that this
    /// node ever accepted is at or below this index. `None` after the node was removed. Also `None` if the
    /// node started with an empty disk and has not caught up: such a node cannot know what it accepted
    /// earlier. And `None` while it is in doubt whether the other nodes have the same history.
    #[must_use]
    pub fn accepted(&self) -> Option<LogIndex> {
        if *self.shared.standing.lock() != MemberStanding::Member
            || self.is_removed()
            || !self.shared.comparisons.are_good()
        {
            return None;
        }
        // The newest entries may have come as a snapshot.
        Some(self.shared.log.last().max(self.applied()))
    }

    /// Last index that the state of this node has applied.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        *self.shared.applied.borrow()
    }

    /// The voters as of the applied state. Every call returns the same `Arc` until the members change. `None`
    /// while the voters are being changed, and on a node that is not a voter.
    #[must_use]
    pub fn voters(&self) -> Option<Arc<BTreeSet<NodeId>>> {
        self.shared.members.voters().filter(|voters| voters.contains(&self.shared.config.node))
    }

    /// The leader, as far as this node knows.
    ///
    /// openraft's leader does not step down when it loses its majority, although another node may lead by
    /// then. So this node stops saying that it leads when a majority has been silent for longer than the
    /// leader's lease (`election_max`) plus an election. Otherwise a deposed leader could tell a session or a
    /// data server "you count as alive" while the new leader declares that session or server dead.
    #[must_use]
    pub fn leader(&self) -> Option<Leader> {
        let metrics = self.shared.raft.get()?.metrics();
        let leader = {
            let metrics = metrics.borrow_watched();
            let leader = leader_of(&metrics)?;
            let patience = self.shared.config.timers.election_max * LEASES_UNHEARD;
            let since_elected = || self.shared.network.check_quorum.unheard(leader.term);
            let unheard =
                || metrics.last_quorum_acked.map_or_else(since_elected, |at| at.elapsed()) > patience;
            if leader.node == self.shared.config.node
                && unheard()
                && metrics.membership_config.voter_ids().count() > 1
            {
                return None;
            }
            leader
        };
        (!self.is_removed()).then_some(leader)
    }

    /// True if consensus has ended on this node, which then no longer learns who leads.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.shared.raft.get().is_some_and(|raft| raft.metrics().borrow_watched().running_state.is_err())
    }

    /// The address of a member.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<NodeAddress> {
        let metrics = self.shared.raft.get()?.metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.get_node(&node.0);
        let address = self.shared.network.address(node.0, member.map(|member| member.addr.as_str()));
        (!address.0.is_empty()).then_some(address)
    }

    /// Watches who leads.
    #[must_use]
    pub fn watch_leader(&self) -> watch::Receiver<Option<Leader>> {
        self.shared.leader.subscribe()
    }

    /// Becomes Some when consensus stopped because a disk failed or the state could not apply the log. The
    /// process should then end: it can no longer serve anything.
    #[must_use]
    pub fn watch_failure(&self) -> watch::Receiver<Option<StoreError>> {
        self.shared.failure.subscribe()
    }

    /// The present state of consensus on this node.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let standing = *self.shared.standing.lock();
        let metrics = self.shared.raft.get().map(|raft| raft.metrics().borrow_watched().clone());
        let failure = self.shared.failure.borrow().as_ref().map(ToString::to_string);
        let place = *self.shared.place.borrow();
        let node = self.shared.config.node;
        let log_bytes = self.shared.log.len();
        let leader = self.leader().map(|leader| leader.node);
        let status = status::status(node, standing, place, metrics, log_bytes, failure);
        // A leader without a majority waits for a leader, as a follower does.
        let is_cut_off = status.state == RaftState::Leader && leader != Some(node);
        RaftStatus { leader, state: if is_cut_off { RaftState::Follower } else { status.state }, ..status }
    }

    /// The problems of consensus on this node that need an operator.
    #[must_use]
    pub fn troubles(&self) -> Vec<Finding> {
        let shared = &self.shared;
        let distance = self
            .voters()
            .and_then(|voters| shared.round_trips.trouble(self.node(), &voters, &shared.config.timers));
        let snapshot =
            shared.snapshot_trouble.lock().clone().into_iter().chain(shared.receiver.trouble(self.node()));
        let disk = shared.network.vote_sync.trouble(self.node());
        let links = shared.network.links.troubles(self.node());
        let histories = shared.comparisons.troubles(self.node()).into_iter();
        histories
            .chain(distance)
            .chain(snapshot)
            .chain(disk)
            .chain(links)
            .chain(self.log_duplicate_trouble())
            .collect()
    }

    /// From now on, this node connects only to peers of this cluster.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.shared.network.set_cluster(cluster);
    }

    /// Stops consensus. Returns when the log is closed. Proposals under way fail with
    /// [`ConsensusError::Stopped`].
    pub async fn shutdown(&self) {
        if let Some(raft) = self.shared.raft.get()
            && let Err(e) = raft.shutdown().await
        {
            logs::warn!(error = %e, "consensus did not end cleanly");
        }
        let log = self.shared.log.clone();
        runtime::blocking("close raft log", move || log.close()).await;
    }

    #[cfg(test)]
    fn delay_syncs(&self, by: Duration) {
        self.shared.log.delay_syncs(by);
    }

    /// The id and address of the leader that openraft names when it tells this node to forward a request.
    fn forward(&self, forward: &ForwardToLeader<TypeConfig>) -> Option<(NodeId, NodeAddress)> {
        let node = forward.leader_id?;
        let address = forward.leader_node.as_ref().map(|node| node.addr.as_str());
        Some((NodeId(node), self.shared.network.address(node, address)))
    }

    fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> ConsensusError {
        if forward.reason == ForwardReason::LeaseExpired {
            return ConsensusError::NoQuorum;
        }
        ConsensusError::NotLeader { leader: self.forward(forward) }
    }
}

fn stopped(reason: &impl ToString, applied: Applied) -> ConsensusError {
    ConsensusError::Stopped { reason: reason.to_string(), applied }
}

fn leader_of(metrics: &Metrics) -> Option<Leader> {
    let node = metrics.current_leader?;
    if metrics.running_state.is_err() {
        return None;
    }
    Some(Leader { node: NodeId(node), term: metrics.current_term })
}

/// True if this node is the only voter. Called for every entry, so it avoids the set of `voter_ids`.
fn is_only_voter(metrics: &Metrics) -> bool {
    let configs = metrics.membership_config.membership().get_joint_config();
    let mut voters = configs.iter().flatten().peekable();
    voters.peek().is_some() && voters.all(|voter| *voter == metrics.id)
}

/// The failure that ended openraft. `None` if openraft runs, or was asked to stop.
fn failure_of(metrics: &Metrics) -> Option<StoreError> {
    match &metrics.running_state {
        Ok(()) | Err(Fatal::Stopped) => None,
        Err(e) => Some(StoreError::new("consensus", e)),
    }
}

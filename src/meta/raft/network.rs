//! Implements openraft's network traits on top of [`Channel`]. Each peer has three connections, so that
//! neither entries nor a snapshot delay a heartbeat.
//!
//! Holds: appends are pipelined, and are sent and answered in order; entries may take as long as their bytes
//! move; every request has a deadline here, because openraft waits for its end.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use parking_lot::Mutex;

use super::commit_notices::with_next_entries;
use super::config::{Peers, Timers};
use super::election::check_quorum::CheckQuorum;
use super::election::leader_lease::LeaderLease;
use super::election::tolerance::Tolerance;
use super::links::Links;
use super::machine::{Snapshot, SnapshotFileRef};
use super::messages::{Appended, Candidacy, kind, pack, pack_append, unpack};
use super::snapshot;
use super::snapshot_sends::SnapshotSends;
use super::spare_followers::SpareFollowers;
use super::types::{MembersCell, TypeConfig, Vote};
use super::vote_sync::VoteSync;
use crate::Machine;
use crate::net::{Channel, ChannelOptions};
use crate::runtime::disk::Disk;
use crate::runtime::{self, Failures};
use crate::types::{ClusterId, NodeAddress, NodeId};
use crate::wire::{Class, Hello, RpcError};

/// Maximum number of appends on their way to one peer. Together they hold up to 16 MiB, which is more than a
/// cluster's network has in flight.
const PIPELINE_MAX: usize = 16;

/// Longest pause between two attempts to connect to a peer, except for snapshots. The pause is short because
/// the next leader may need a restarted voter for its majority. That leader commits nothing until it is
/// connected to the voter.
pub(super) const RECONNECT_MAX: Duration = Duration::from_millis(50);

/// Longest wait for the answer to a heartbeat, unless the timers are longer. A later one could not overtake
/// it.
const BEAT_MAX: Duration = Duration::from_secs(2);
/// Time between two looks whether a snapshot moves.
const TRANSFER_LOOK: Duration = Duration::from_mins(1);

type Append = AppendEntriesRequest<TypeConfig>;
type Answer = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// Entries.
    Append,
    /// Heartbeats, votes, probes.
    Beat,
    /// Snapshots.
    Bulk,
}

/// The `election_max` that each peer has named in its last answer to an append. Clones share the values.
type ElectionTimes = Arc<Mutex<BTreeMap<u64, Duration>>>;

/// Connections to the peers. Clones share them.
#[derive(Clone)]
pub(super) struct Network {
    peers: Arc<Peers>,
    timers: Timers,
    /// The disk with the snapshots. `machine` says whether a snapshot is whole.
    disk: Arc<dyn Disk>,
    machine: Arc<dyn Machine>,
    /// Snapshots on their way to peers.
    pub(super) snapshot_sends: SnapshotSends,
    pub(super) check_quorum: CheckQuorum,
    pub(super) leader_lease: LeaderLease,
    pub(super) links: Links,
    pub(super) spare_followers: SpareFollowers,
    pub(super) vote_sync: VoteSync,
    pub(super) tolerance: Tolerance,
    /// The highest commit index that this node has announced to a peer.
    pub(super) announced: Arc<AtomicU64>,
    /// The cluster whose peers this node connects to. Until `set_cluster` is called, it is the cluster named
    /// in this node's own hello, if any.
    cluster: Arc<Mutex<Option<ClusterId>>>,
    channels: Arc<Mutex<BTreeMap<(u64, Lane), Channel>>>,
    election_times: ElectionTimes,
}

impl Network {
    pub(super) fn new(
        peers: Peers,
        timers: Timers,
        machine: Arc<dyn Machine>,
        disk: Arc<dyn Disk>,
        members: MembersCell,
    ) -> Self {
        let vote_sync = VoteSync::default();
        let cluster = Arc::new(Mutex::new(peers.hello.cluster));
        let snapshot_sends = SnapshotSends::default();
        let announced = Arc::default();
        let channels = Arc::default();
        Self {
            peers: Arc::new(peers),
            check_quorum: CheckQuorum::new(timers.election_max),
            leader_lease: LeaderLease::default(),
            links: Links::default(),
            spare_followers: SpareFollowers::new(members, vote_sync.clone()),
            vote_sync,
            tolerance: Tolerance::new(&timers),
            timers,
            disk,
            machine,
            snapshot_sends,
            announced,
            cluster,
            channels,
            election_times: Arc::default(),
        }
    }

    /// The shortest `election_max` of this node and of the members that have acknowledged it as their leader.
    pub(super) fn shortest_election_max(&self) -> Duration {
        self.election_times.lock().values().copied().fold(self.timers.election_max, Duration::min)
    }

    /// The address of `node`: as configured, else as in the membership.
    pub(super) fn address(&self, node: u64, in_membership: Option<&str>) -> NodeAddress {
        self.peers
            .addresses
            .get(&NodeId(node))
            .cloned()
            .unwrap_or_else(|| NodeAddress(in_membership.unwrap_or_default().to_owned()))
    }

    /// The servers in the configuration.
    pub(super) fn configured(&self) -> BTreeMap<NodeId, NodeAddress> {
        self.peers.addresses.clone()
    }

    /// The channel for heartbeats, votes and probes.
    pub(super) fn control_channel(&self, node: NodeId, address: &NodeAddress) -> Channel {
        self.channel(node.0, address, Lane::Beat)
    }

    /// The channel for snapshots.
    pub(super) fn bulk_channel(&self, node: NodeId, address: &NodeAddress) -> Channel {
        self.channel(node.0, address, Lane::Bulk)
    }

    fn channel(&self, node: u64, address: &NodeAddress, lane: Lane) -> Channel {
        let mut channels = self.channels.lock();
        let channel = channels.entry((node, lane)).or_insert_with(|| {
            let mut options = ChannelOptions {
                node: Some(NodeId(node)),
                ..ChannelOptions::with_key(self.peers.key.as_ref())
            };
            let class = if lane == Lane::Bulk {
                Class::Bulk
            } else {
                options.backoff_max = RECONNECT_MAX;
                Class::Consensus
            };
            let hello = Hello { cluster: *self.cluster.lock(), ..self.peers.hello.clone() };
            runtime::for_consensus(|| Channel::new(address.clone(), hello, class, options))
        });
        channel.clone()
    }

    /// The channels that carry entries, by follower.
    pub(super) fn append_channels(&self) -> Vec<(u64, Channel)> {
        let channels = self.channels.lock();
        let appends = channels.iter().filter(|((_, lane), _)| *lane == Lane::Append);
        appends.map(|((node, _), channel)| (*node, channel.clone())).collect()
    }

    /// Closes the connections to nodes that are not in `members`. Otherwise their channels would try to
    /// connect for ever.
    pub(super) fn keep(&self, members: &BTreeMap<NodeId, NodeAddress>) {
        self.channels.lock().retain(|(node, _), _| members.contains_key(&NodeId(*node)));
        self.election_times.lock().retain(|node, _| members.contains_key(&NodeId(*node)));
    }

    /// From now on, this node connects only to peers of this cluster.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        let mut channels = self.channels.lock();
        *self.cluster.lock() = Some(cluster);
        channels.values_mut().for_each(|channel| channel.set_cluster(cluster));
    }

    fn client(&self, target: u64, node: &BasicNode, lane: Lane) -> Client {
        let address = self.address(target, Some(&node.addr));
        Client {
            append: Follower {
                node: target,
                channel: self.channel(target, &address, lane),
                election_times: self.election_times.clone(),
                check_quorum: self.check_quorum.clone(),
                links: self.links.clone(),
                spares: self.spare_followers.clone(),
                timers: self.timers.clone(),
            },
            announced: self.announced.clone(),
            ask: self.channel(target, &address, Lane::Beat),
            bulk: self.channel(target, &address, Lane::Bulk),
            kind: if lane == Lane::Beat { kind::HEARTBEAT } else { kind::APPEND },
            timers: self.timers.clone(),
            disk: self.disk.clone(),
            machine: self.machine.clone(),
            snapshot_sends: self.snapshot_sends.clone(),
            leader_lease: self.leader_lease.clone(),
            vote_sync: self.vote_sync.clone(),
            tolerance: self.tolerance.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Client {
        self.client(target, node, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Client {
        self.client(target, node, Lane::Beat)
    }
}

/// The receiver of appends.
#[derive(Clone)]
struct Follower {
    node: u64,
    channel: Channel,
    election_times: ElectionTimes,
    check_quorum: CheckQuorum,
    links: Links,
    spares: SpareFollowers,
    timers: Timers,
}

/// The object through which openraft sends requests to one peer.
pub(super) struct Client {
    /// See [`Network::announced`].
    announced: Arc<AtomicU64>,
    append: Follower,
    ask: Channel,
    bulk: Channel,
    /// The kind of frame for appends: `HEARTBEAT` if this `Client` sends only heartbeats, else `APPEND`.
    kind: u16,
    timers: Timers,
    disk: Arc<dyn Disk>,
    machine: Arc<dyn Machine>,
    snapshot_sends: SnapshotSends,
    leader_lease: LeaderLease,
    vote_sync: VoteSync,
    tolerance: Tolerance,
}

/// Tells openraft what to do after a failed exchange: try again at once, or after a pause.
fn failed(error: RpcError) -> RPCError<TypeConfig> {
    match error {
        RpcError::TimedOut { .. } | RpcError::Disconnected { .. } | RpcError::Busy { .. } => {
            RPCError::Network(NetworkError::from_string(error))
        }
        _ => RPCError::Unreachable(Unreachable::from_string(error)),
    }
}

/// As [`failed`], and logs a failure of either disk. The status already names a peer that does not answer.
fn snapshot_failed(node: u64, error: RpcError) -> RPCError<TypeConfig> {
    static FAILURES: Failures = Failures::new();
    if matches!(error, RpcError::StoreFailed { .. })
        && let Some(failures) = FAILURES.failed(&error)
    {
        logs::warn!(node, %error, failures, "a follower stays behind, because the transfer of a snapshot fails");
    }
    failed(error)
}

/// The error for a request that this node does not send.
fn silent(reason: &str) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

impl Follower {
    /// Sends a heartbeat, or an append that may hold entries.
    async fn send(self, kind: u16, request: Append) -> Answer {
        if kind == kind::HEARTBEAT { self.beat(request).await } else { self.append(kind, request).await }
    }

    /// openraft sends the next heartbeat only when the last one is answered. Behind a slow link, the follower
    /// would hear too little and campaign. So the heartbeat is repeated meanwhile. The answer to any copy
    /// counts, because each leaves later than openraft assumes.
    async fn beat(&self, request: Append) -> Answer {
        let Append { vote, prev_log_id, leader_commit, .. } = request;
        let mut copies = FuturesUnordered::new();
        loop {
            if self.check_quorum.may_send_heartbeat(vote.leader_id.term) {
                let copy = Append { vote, prev_log_id, leader_commit, entries: Vec::new() };
                copies.push(self.append(kind::HEARTBEAT, copy));
            }
            // Dropping the other copies loses nothing.
            if let Ok(answer) = runtime::timeout(self.timers.heartbeat * 2, copies.next()).await {
                return answer.unwrap_or_else(|| Err(silent("no majority answers this leader")));
            }
        }
    }

    async fn append(&self, kind: u16, request: Append) -> Answer {
        if self.check_quorum.has_resigned(request.vote.leader_id.term) {
            return Err(silent("this leader has resigned"));
        }
        let prev = request.prev_log_id;
        let last = request.last_log_id();
        let began = runtime::now();
        let (meta, payload) = pack_append(request).map_err(failed)?;
        let reply = if kind == kind::HEARTBEAT {
            let deadline = BEAT_MAX.max(self.timers.election_max);
            self.channel.call(kind, meta, payload, deadline).await
        } else {
            self.channel.call_patiently(kind, meta, payload, None, self.timers.append).await
        };
        match &reply {
            Ok(_) if last != prev => self.links.acquit(self.node),
            Err(_) if kind == kind::HEARTBEAT => self.links.acquit(self.node),
            Err(RpcError::Disconnected { .. } | RpcError::Unreachable { .. }) if last != prev => {
                self.links.broke(self.node);
            }
            _ => {}
        }
        let reply = reply.map_err(failed)?;
        // Note the time before openraft counts the acknowledgement.
        if let Some(bytes) = reply.payload.first_chunk() {
            let named = Duration::from_millis(u32::from_le_bytes(*bytes).into());
            self.election_times.lock().insert(self.node, named);
        }
        let answer: Answer =
            unpack::<Appended>(&reply.meta).and_then(|answer| answer.result(prev, last)).map_err(failed);
        if last != prev && matches!(answer, Ok(Ok(_))) {
            self.spares.answered(self.node, began);
        }
        answer
    }
}

impl Client {
    async fn ask<T: serde::Serialize, R: serde::de::DeserializeOwned>(
        &self,
        kind: u16,
        message: &T,
        deadline: Duration,
    ) -> Result<R, RPCError<TypeConfig>> {
        let meta = pack(message).map_err(failed)?;
        let reply = self.ask.call(kind, meta, Bytes::new(), deadline).await.map_err(failed)?;
        unpack(&reply.meta).map_err(failed)
    }
}

/// Notes the commit index that an outgoing request announces.
fn announce(announced: &AtomicU64, request: &AppendEntriesRequest<TypeConfig>) {
    announced.fetch_max(super::types::log_index_of(request.leader_commit.as_ref()).0, Ordering::SeqCst);
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotFileRef;

    async fn append_entries(&mut self, request: Append, _option: RPCOption) -> Answer {
        announce(&self.announced, &request);
        self.append.clone().send(self.kind, request).await
    }

    /// Sends a stream of appends. Ignores the timeout in `_option`: it is one heartbeat interval, far too
    /// short for an append that waits for a disk.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Answer>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let follower = self.append.clone();
        let kind = self.kind;
        let announced = self.announced.clone();
        let appends = follower.spares.clone().with_rests(follower.node, input);
        let answers = with_next_entries(Box::pin(appends))
            .map(move |request| {
                announce(&announced, &request);
                follower.clone().send(kind, request)
            })
            .buffered(PIPELINE_MAX)
            // The answers after a failure are useless: openraft begins a new stream.
            .scan(false, |over, answer| {
                let before = *over;
                *over = !matches!(answer, Ok(Ok(_)));
                std::future::ready((!before).then_some(answer))
            });
        let answers: BoxStream<'s, _> = Box::pin(answers);
        Box::pin(std::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.leader_lease.before_campaign(request.vote.leader_id.term).await;
        // The peer syncs its vote before it answers. This wait delays no later election.
        self.ask(kind::VOTE, &Candidacy::of(request), self.timers.append).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if !self.vote_sync.may_campaign(&self.timers) {
            return Err(silent("this server has just voted"));
        }
        if self.tolerance.opposes(NodeId(request.vote.leader_id.voted_for)) {
            return Err(silent("this server still waits for its leader"));
        }
        // An old grant could depose a leader that was elected meanwhile.
        let deadline = self.timers.election_max + self.ask.round_trip();
        self.ask(kind::PRE_VOTE, &Candidacy::of(request), deadline).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let transfer = self.snapshot_sends.begin();
        let watching = async {
            loop {
                let before = self.bulk.delivered_len();
                runtime::sleep(TRANSFER_LOOK).await;
                if self.bulk.delivered_len() > before {
                    transfer.moved();
                }
            }
        };
        let sending =
            snapshot::send(&self.machine, self.disk.clone(), &self.bulk, &self.timers, vote, snapshot);
        tokio::select! {
            // Dropping the transfer loses nothing: the next one continues where the receiver stopped.
            closed = cancel => Err(StreamingError::Closed(closed)),
            never = watching => never,
            sent = sending => sent.map_err(|e| snapshot_failed(self.append.node, e).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(kind::TRANSFER, &request, option.soft_ttl() + self.ask.round_trip()).await
    }
}

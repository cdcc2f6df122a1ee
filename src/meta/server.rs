//! [`MetaServer`]: puts the parts of a metadata server together, starts them in order and stops them in
//! order.
//!
//! Called by `cli` and by tests. The start opens state, log and socket, then joins or founds the cluster. The
//! stop hands leadership over, then closes the socket, the log and the state. A kill at any moment loses
//! nothing that was acknowledged.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::identity::Identity;
use super::leading::LeaderConfig;
use super::peers::Peers as PeerChannels;
use super::raft::{Consensus, FormerVoters, Peers, Prepared, RaftConfig, Timers};
use super::service::{Bounds, Entrance, Service};
use super::state::{Needed, OpenError, State, StateConfig};
use super::status::MetaStatusSource;
use super::tasks::start_tasks;
use super::updates::proposer::Proposer;
use super::{Machine, StoreError, disk_parts};
use crate::config::{MetaConfig, resources};
use crate::net::{Key, Limits, Server, try_listen};
use crate::runtime::disk::Disk;
use crate::runtime::{self, Failures, Tasks};
use crate::types::{ClusterId, Layout, Level, LogIndex, MetaNode, NodeAddress, NodeId};
use crate::wire::status::{MetaStatus, ServerStatus, StatusSource};
use crate::wire::{Hello, Role, RpcError};

/// Bytes that must be free on the disk for a start, because log and database are opened for writing.
const START_ROOM: u64 = 3 << 20;
/// How long a starting server waits for its peers to say which cluster they belong to. A running peer answers
/// in a moment.
const STRANGER_PATIENCE: Duration = Duration::from_millis(500);
/// Pause between two questions whether a peer has the state.
const PEERS_PAUSE: Duration = Duration::from_millis(500);

/// A running metadata server.
pub struct MetaServer {
    pub(crate) service: Arc<Service>,
    source: Arc<MetaStatusSource>,
    local: SocketAddr,
    tasks: Tasks,
}

impl MetaServer {
    /// Opens the directory, listens, and joins or founds the cluster. Returns once it listens; the status
    /// says when the server is ready. `voters` is what [`MetaServer::voters`] has returned in an earlier run.
    ///
    /// # Errors
    /// When the directory or the address cannot be used. The error message says which of them, and what to
    /// do.
    pub async fn start(
        disk: Arc<dyn Disk>,
        mut config: MetaConfig,
        key: Option<Key>,
        voters: BTreeMap<NodeId, NodeAddress>,
    ) -> Result<Self, StoreError> {
        let memory = resources::memory();
        config.limits = config.limits.within(memory);
        if config.limits.memory_needed() > memory {
            logs::warn!(
                memory_mib = memory >> 20,
                needed_mib = config.limits.memory_needed() >> 20,
                "this server may be killed for lack of memory: give it more, or lower the sizes in `limits`"
            );
        }
        let tasks = Tasks::new();
        let layout = config.layout();
        let former_voters = FormerVoters::new(voters, &config.address());
        match Self::start_in(disk, config, layout, key, former_voters, &tasks).await {
            Ok(server) => Ok(server),
            Err(e) => {
                tasks.stop().await;
                Err(e)
            }
        }
    }

    #[macros::boxed(Self)]
    pub(crate) async fn start_in(
        disk: Arc<dyn Disk>,
        config: MetaConfig,
        layout: Layout,
        key: Option<Key>,
        former_voters: FormerVoters,
        tasks: &Tasks,
    ) -> Result<Self, StoreError> {
        let disk = disk_parts::metered(disk, &config.directory);
        let node = config.node_id();
        let configured = config.servers();
        let addresses: BTreeMap<NodeId, NodeAddress> =
            configured.iter().map(|v| (v.node, v.address.clone())).collect();

        // The port is not held while the directory opens: callers would wait there, instead of asking others.
        let listen = NodeAddress(config.listen.clone());
        try_listen(&listen).await.map_err(|e| StoreError::new("starting", e))?;
        let looked_at = disk.clone();
        let directory = config.directory.clone();
        runtime::blocking("room-to-start", move || room_to_start(&*looked_at, &directory)).await?;
        let claimed = disk.clone();
        let own = config.clone();
        let claim = move || {
            let identity = Identity::claim(claimed.clone(), &own.directory, node, own.program.levels)?;
            super::keyless::remember(&*claimed, &own).map(|()| identity)
        };
        let mut identity = runtime::blocking("claim-directory", claim).await?;
        let mut hello = hello_of(&config);
        // Name the cluster in the hello from the beginning, so that a peer of another cluster neither takes
        // our log nor sends us its own.
        hello.cluster = identity.cluster();
        let channels = PeerChannels::new(node, &addresses, &hello, key.clone());
        let mut known = addresses.clone();
        former_voters.add_to(&mut known);
        channels.follow(&known);
        refuse_misfits(&config, identity.cluster(), &channels).await?;

        let (mut log, state) = open_directory(&config, disk, identity.cluster(), &channels).await?;
        log.former_voters = former_voters;
        // Consensus is the first to write files that an older level lacks.
        let raise = move || identity.raise_to_served().map(|()| identity);
        let mut identity = runtime::blocking("raise-directory", raise).await?;

        let peers = Peers { addresses: addresses.clone(), hello: hello.clone(), key: key.clone() };
        let machine: Arc<dyn Machine> = Arc::new(state.clone());
        let consensus = Consensus::resume(log, machine, peers, tasks).await?;

        let proposer = Proposer::start(consensus.clone(), state.clone(), config.address(), tasks);
        let service = Arc::new(Service::new(
            config.own(),
            config.program.clone(),
            bounds(&config),
            consensus.clone(),
            state,
            proposer,
            channels,
        ));
        let source = Arc::new(MetaStatusSource::new(service.observed(), &config));
        service.set_status(source.clone());

        if let Some(cluster) = service.cluster() {
            identity.adopt(cluster)?;
        }
        hello.cluster = identity.cluster();
        let server = Server::bind(&listen, hello, Entrance(service.clone()), limits(&config, key), tasks)
            .await
            .map_err(|e| StoreError::new("starting", e))?;
        let local = server.local_addr();
        source.set_listener(server.clone());

        let watched = source.clone();
        // `watch_lags` keeps only what it has seen, in memory.
        tasks.spawn_until_stop("watch-lags", async move { watched.watch_lags().await });
        let leading = leader_config(&config, layout, configured);
        start_tasks(service.clone(), server, identity, leading, tasks);
        let founds = !config.join;
        tasks.spawn_until_stop("bootstrap", async move {
            if let Err(error) = consensus.bootstrap(addresses, founds).await {
                logs::error!(%error, "cannot join the cluster");
            }
        });
        logs::info!(%node, name = %config.name, address = %local, "metadata server listens");
        Ok(Self { service, source, local, tasks: tasks.clone() })
    }

    /// The address on which this server listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The voters with their addresses. There are none while this server catches up after the loss of its
    /// disk, because it then passes through the members of the past.
    #[must_use]
    pub fn voters(&self) -> BTreeMap<NodeId, NodeAddress> {
        let consensus = &self.service.consensus;
        if consensus.accepted().is_none() {
            return BTreeMap::new();
        }
        let members = consensus.members();
        members.voters.iter().filter_map(|node| Some((*node, consensus.address(*node)?))).collect()
    }

    /// The source of this server's status and of the cluster's status.
    #[must_use]
    pub fn status_source(&self) -> Arc<dyn StatusSource> {
        self.source.clone()
    }

    /// Keeps the history of the cluster's load from now on, for the charts of the page. For that the server
    /// asks all others for their figures every few seconds.
    #[must_use]
    pub fn with_history(self) -> Self {
        let source = self.source.clone();
        // The history is only in memory, and ends with the server anyway.
        self.tasks.spawn_until_stop("history", async move { source.keep_history().await });
        self
    }

    /// Gives the cluster these settings when this server leads, unless the cluster has ever had its own.
    #[must_use]
    pub fn with_founding(self, founding: crate::config::Founding) -> Self {
        if let Some(plan) = founding.sites {
            self.service.first_sites.get_or_init(|| plan);
        }
        let keeper = &self.service.keeper;
        for (first, time) in
            [(&keeper.first_trash, founding.trash), (&keeper.first_packing, founding.pack_after)]
        {
            if let Some(time) = time {
                first.get_or_init(|| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
            }
        }
        self
    }

    /// Returns when the server cannot go on: a disk failed, or the state cannot follow the log. The process
    /// should end then.
    pub async fn failed(&self) -> StoreError {
        let mut failure = self.service.consensus.watch_failure();
        // Dropping a branch loses nothing: both failures are for good.
        tokio::select! {
            biased;
            found = failure.wait_for(Option::is_some) => {
                let ended = || StoreError::new("consensus", "it ended without an error: see the log above");
                found.ok().and_then(|found| found.clone()).unwrap_or_else(ended)
            }
            // Consensus notices this only with the next entry, and a quiet cluster has none.
            damage = self.service.state.until_damaged() => damage,
        }
    }

    /// Hands leadership over, stops all tasks, and closes log and state.
    #[macros::boxed]
    pub async fn stop(self) {
        // The whole server must live until its state is closed, not only the fields that are named here.
        let server = self;
        server.service.consensus.transfer_leader().await;
        server.tasks.signal_stop();
        server.service.consensus.shutdown().await;
        server.tasks.stop().await;
        let state = server.service.state.clone();
        runtime::blocking("close-state", move || state.shutdown()).await;
    }
}

/// Verifies the log, and then opens the state. In this order, because opening the state may remove a view
/// that only a whole log can rebuild. `cluster` is the cluster that the directory belongs to.
async fn open_directory(
    config: &MetaConfig,
    disk: Arc<dyn Disk>,
    cluster: Option<ClusterId>,
    peers: &PeerChannels,
) -> Result<(Prepared, State), StoreError> {
    let mut log = Prepared::read(raft_config(config, disk.clone())).await?;
    let has_peers = !peers.ids().is_empty();
    let mut needed =
        if log.is_empty() && cluster.is_some() { Needed::Everything } else { Needed::UpTo(log.purged()) };
    log.state_is_complete = needed == Needed::Everything && !has_peers;
    loop {
        let state_config = state_config(config, disk.clone());
        match runtime::blocking("open-state", move || State::open_with(state_config, needed)).await {
            Ok(state) => return Ok((log, state)),
            Err(OpenError::Lacks(lack)) if has_peers => {
                wait_for_state(peers, log.purged().max(LogIndex(1)), &lack).await;
                needed = Needed::Nothing;
            }
            Err(OpenError::Lacks(error) | OpenError::Failed(error)) => return Err(error),
        }
    }
}

/// Returns once a peer has applied `index`. Until then, the view of this server may be the last copy of the
/// state, because one power cut can do the same damage to all servers.
async fn wait_for_state(peers: &PeerChannels, index: LogIndex, lack: &StoreError) {
    let failures = Failures::new();
    while !of_peers(&peers.statuses(STRANGER_PATIENCE).await).any(|peer| peer.applied >= index.0) {
        if failures.failed(lack).is_some() {
            logs::error!(error = %lack, "this server starts as soon as another one has the state");
        }
        runtime::sleep(PEERS_PAUSE).await;
    }
}

/// The statuses of the peers that have answered.
fn of_peers(told: &[(NodeId, Result<String, RpcError>)]) -> impl Iterator<Item = MetaStatus> {
    told.iter().filter_map(|(_, told)| serde_json::from_str::<ServerStatus>(told.as_ref().ok()?).ok()?.meta)
}

fn hello_of(config: &MetaConfig) -> Hello {
    let mut hello = Hello::new(Role::Meta, config.name.clone());
    hello.node = Some(config.node_id());
    hello.program = config.program.clone();
    hello.versions = config.versions;
    hello
}

fn state_config(config: &MetaConfig, disk: Arc<dyn Disk>) -> StateConfig {
    StateConfig {
        disk,
        cache_bytes: config.limits.cache_bytes,
        overlay_bytes_max: config.limits.overlay_bytes,
        sled_cache_bytes: config.limits.sled_cache_bytes,
        levels: config.program.levels,
        ..StateConfig::new(config.directory.join(disk_parts::STATE))
    }
}

fn raft_config(config: &MetaConfig, disk: Arc<dyn Disk>) -> RaftConfig {
    let millis = Duration::from_millis;
    RaftConfig {
        timers: Timers {
            heartbeat: millis(config.timers.heartbeat_ms),
            election_min: millis(config.timers.election_ms_min),
            election_max: millis(config.timers.election_ms_max),
            ..Timers::default()
        },
        snapshot_every: config.limits.snapshot_entries,
        log_keep: config.limits.keep_entries,
        log_len_max: config.limits.log_bytes,
        cache_len: resources::fit(RaftConfig::CACHE_LEN),
        disk,
        ..RaftConfig::new(config.node_id(), config.directory.join(disk_parts::LOG))
    }
}

fn bounds(config: &MetaConfig) -> Bounds {
    Bounds {
        request_max: Duration::from_millis(config.timers.request_ms),
        settings: config.shared_settings(),
    }
}

fn limits(config: &MetaConfig, key: Option<Key>) -> Limits {
    Limits {
        connections_max: usize::try_from(config.limits.connection_count).unwrap_or(usize::MAX),
        in_flight_max: usize::try_from(config.limits.in_flight).unwrap_or(usize::MAX),
        in_flight_bytes_max: usize::try_from(config.limits.request_bytes).unwrap_or(usize::MAX),
        rate_max: config.limits.requests_per_second,
        frame_limit,
        unix_socket: config.unix_socket,
        key,
        ..Limits::default()
    }
}

/// The settings that this server uses when it leads. `configured` lists the metadata servers that the
/// configuration names.
fn leader_config(config: &MetaConfig, layout: Layout, configured: Vec<MetaNode>) -> LeaderConfig {
    LeaderConfig {
        rewrite_after: Duration::from_millis(config.timers.rewrite_ms),
        layout,
        founds: !config.join,
        // A server that joins an existing cluster uses its configuration only to find servers to ask. So as a
        // leader it takes no names or addresses from there.
        configured: if config.join { Vec::new() } else { configured },
    }
}

/// An error if the disk has so little room that the start would fail half way.
fn room_to_start(disk: &dyn Disk, directory: &Path) -> Result<(), StoreError> {
    // A directory that is missing or cannot be used is reported by the first code that needs it.
    let Ok(space) = disk.space(directory) else { return Ok(()) };
    if space.free >= START_ROOM {
        return Ok(());
    }
    let reason = format!(
        "only {} KiB are free on its disk, but a start needs {} KiB: make room",
        space.free >> 10,
        START_ROOM >> 10
    );
    Err(StoreError { is_full: true, ..StoreError::new(format!("directory {}", directory.display()), reason) })
}

/// Asks the other metadata servers, and ignores those that do not answer. Refuses to start in two cases:
///
/// - Most metadata servers say that they belong to another cluster. Then this directory is in the wrong
///   place, and its server could lead alone and serve another namespace. If only one other server says so, it
///   is unclear which of the two is wrong.
/// - The cluster works at a format level that this program does not know. The program could not apply the
///   log.
async fn refuse_misfits(
    config: &MetaConfig,
    ours: Option<ClusterId>,
    peers: &PeerChannels,
) -> Result<(), StoreError> {
    let told = peers.statuses(STRANGER_PATIENCE).await;
    let level = of_peers(&told).map(|meta| Level(meta.level)).max().unwrap_or_default();
    if level > config.program.levels.last {
        let reason = config.program.levels.unknown(level);
        return Err(StoreError::new("the cluster that the servers in `peers` form", reason));
    }
    let Some(ours) = ours else { return Ok(()) };
    let strangers: Vec<(NodeId, ClusterId)> = told
        .into_iter()
        .filter_map(|(node, told)| match told {
            Err(RpcError::WrongCluster { server, .. }) => Some((node, server)),
            _ => None,
        })
        .collect();
    let list: Vec<String> = strangers.iter().map(|(node, theirs)| format!("{node} to {theirs}")).collect();
    // The configuration of a server that has joined may name only the founder, which is no majority.
    let server_count = peers.ids().len() + 1;
    if strangers.len() * 2 > server_count {
        return Err(StoreError::new(
            format!("directory {}", config.directory.display()),
            format!(
                "belongs to cluster {ours}, but of the metadata servers in `peers` {}: give this server the directory \
                 that belongs there, or an empty one, or correct the addresses",
                list.join(", ")
            ),
        ));
    }
    if !strangers.is_empty() {
        logs::error!(cluster = %ours, others = list.join(", "), "metadata servers of another cluster in `peers`");
    }
    Ok(())
}

/// Maximum number of bytes by which a request grows when a server passes it on.
const FORWARD_LEN: u32 = 64;

/// The largest lengths, in bytes, of the `meta` part and of the payload of a request of this `kind`.
fn frame_limit(kind: u16) -> (u32, u32) {
    use crate::wire::message::{META_REQUEST_LEN_MAX, kind as kinds};
    match kind {
        kinds::META | kinds::LEASED | kinds::DIVISION => (META_REQUEST_LEN_MAX, 0),
        // A frame of a peer may hold a metadata request that the peer forwards.
        kinds::PEER => (META_REQUEST_LEN_MAX + FORWARD_LEN, 0),
        _ => (u32::MAX, u32::MAX),
    }
}

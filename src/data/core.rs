//! What the parts of a data server share: the store and the threads that call it, the newest cluster map, the
//! other servers, counters.
//!
//! Holds: a call into the store that has begun runs to its end, even if its caller was cancelled. Not here:
//! decisions about blocks; the workers make them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore};

use super::chunks::Chunks;
use super::guard::TokenGuard;
use super::import_turns::Turns;
use super::meta_servers::MetaChannels;
use super::published_guard::PublishedGuard;
use super::recovery_throttle::Throttle;
use super::store::{BlockStore, DiskUser, HighWaterMark, Spread, StoreError};
use super::worker::Worker;
use crate::config::{DataConfig, DirectoryMode};
use crate::net::{Channel, ChannelOptions, ChannelPool, Server};
use crate::runtime::{self, Instant};
use crate::types::sites::Sites;
use crate::types::{
    BLOCK_LEN_MAX, BlockId, BlockRef, ClusterMap, DataNode, Epoch, Group, Job, LogIndex, NodeAddress, NodeId,
    NodeState, Orders, Timestamp,
};
use crate::wire::health::Finding;
use crate::wire::message::Kept;
use crate::wire::recovery::Comparison;
use crate::wire::{Class, Hello, Role, RpcError};

/// Number of store calls that the background workers may make at a time, in addition to the calls for
/// requests.
const WORKERS: usize = 96;
/// At most this many threads run store calls at a time. That is half of the threads that the runtime has for
/// blocking calls.
const THREADS_MAX: usize = 256;

/// Calls of background work on one disk at a time: the disk does not idle, and a client waits for few.
const CALLS_PER_DISK: usize = 2;
/// Transfers of one job at a time, for each disk. A transfer waits for another disk and the network too.
const TRANSFERS_PER_DISK: usize = 3;
/// Their bounds for a server. Each takes up to 4 MiB of memory, and a connection carries 64 requests.
const TRANSFERS_MIN: usize = 4;
const TRANSFERS_MAX: usize = 48;
/// Each transfer beyond the first ones needs this many bytes a second of the rate limit. So a low limit also
/// keeps bursts short.
const TRANSFER_RATE: u64 = 16 << 20;

/// At most this many coded blocks are put together from their shards at a time: each takes up to about 20 MiB
/// of memory.
const GATHERS_MAX: usize = 16;

/// Maximum length of `DataCore::unpublished`. The sweep finds the blocks that do not fit.
const UNPUBLISHED_MAX: usize = 64 << 10;

/// The message that explains why a removed server does not work.
pub const REMOVED: &str = "this data server was removed from the cluster, and its directories can be wiped. To use it again, start it with a new node id and empty directories";

/// State that all parts of the data server share.
#[derive(Debug)]
pub(super) struct DataCore {
    pub config: DataConfig,
    /// The file of `config`, for the commands in advice.
    pub config_file: std::sync::OnceLock<std::path::PathBuf>,
    /// True if an operator has said that the empty directories are new disks, not unmounted ones.
    pub has_new_disks: AtomicBool,
    /// Tells `directories` that the store may have a further directory.
    pub directory_added: Notify,
    pub node: NodeId,
    /// Address at which other processes reach this server.
    pub address: NodeAddress,
    pub store: Arc<BlockStore>,
    pub server: Server,
    pub guard: TokenGuard,
    pub published: PublishedGuard,
    pub chunks: Chunks,
    /// Limits how many store calls run at a time; each call blocks one thread of the runtime. There is a
    /// permit for each request that may be in flight, plus [`WORKERS`], up to [`THREADS_MAX`] in all. So
    /// requests that wait for a slow directory do not use up the permits of other requests.
    threads: Arc<Semaphore>,
    /// Limits how many reads of coded blocks fetch shards from other servers at a time.
    pub gathers: Semaphore,
    pub meta: MetaChannels,
    map: RwLock<Arc<ClusterMap>>,
    sites: RwLock<Option<Arc<Sites>>>,
    pub imports: Turns,
    pub standing: Mutex<RegistrationState>,
    peers: Mutex<HashMap<NodeId, ChannelPool>>,
    /// Further connections, on which chunks do not queue behind the blocks of a repair.
    forwarders: Mutex<HashMap<NodeId, ChannelPool>>,
    pub catch_up: Worker,
    pub reclaim: Worker,
    pub scrub: Worker,
    pub hand_over: Worker,
    pub disk_balancer: Worker,
    /// Replicas that `hand_over` is about to delete: no other server may rely on them.
    pub marked: Mutex<BTreeSet<BlockId>>,
    /// Number of puts that other processes have sent and that the store is carrying out now.
    pub puts: AtomicU64,
    /// Maximum number of bytes per second for each job: an operator's limit, or what the disks allow.
    pub rate_max: AtomicU64,
    /// Limits the calls of background work on each directory.
    disk_turns: Mutex<BTreeMap<Option<usize>, Arc<Semaphore>>>,
    /// The number of running fetches from each server.
    pub sources: Mutex<BTreeMap<NodeId, usize>>,
    /// When the next block of each directory is overdue for the scrub.
    pub scrub_deadlines: Mutex<BTreeMap<usize, Timestamp>>,
    pub throttle: Throttle,
    pub reclaimed: AtomicU64,
    /// How many blocks and bytes this server keeps only because of the grace period after a restore, as
    /// `reclaim` counted them in its last pass over all blocks. `None` if no grace period is running, or if
    /// no pass has counted yet.
    pub kept: Mutex<Option<Kept>>,
    /// How far `new_store_check` has come in the list of blocks that belong on this server. Its next attempt
    /// continues after this id.
    pub looked_for: Mutex<Option<BlockId>>,
    pub fetched: AtomicU64,
    pub whole: Mutex<Whole>,
    /// The other data servers that do not answer at their addresses, with one `Finding` for each server. The
    /// module `health_checks` fills this list.
    pub uncallable: Mutex<Vec<Finding>>,
    /// Makes `health_checks` report now.
    pub health_checks_due: Notify,
    /// The newest state of the metadata that this server has seen (`history_check`).
    pub high_water: tokio::sync::Mutex<HighWaterMark>,
    /// Set while the metadata is older than the high-water mark: the log index of that mark.
    pub alarm: Mutex<Option<LogIndex>>,
    /// Makes `history_check` sign the state.
    pub blocks_changed: Notify,
    /// The log index up to which `skipped_replicas` knows the published blocks.
    pub published_until: Mutex<LogIndex>,
    /// Newly published blocks that this server lacks.
    pub skipped: Mutex<BTreeMap<BlockId, BlockRef>>,
    /// Blocks that this process has received, and that are not known to be published.
    pub unpublished: Mutex<BTreeSet<BlockId>>,
    /// Blocks that were received after the last signature, the oldest first. Metadata can lose their sessions
    /// without an alarm.
    pub unsigned: Mutex<Vec<BlockId>>,
    /// Stored blocks under whose ids a writer has sent other bytes, or may have. If such an id is freed, the
    /// namespace may mean those other bytes.
    pub disputed: Mutex<BTreeSet<BlockId>>,
    /// Makes the next pass of `reclaim` a sweep.
    pub sweep_due: AtomicBool,
    pub started: Instant,
    pub rates: Mutex<Rates>,
}

/// Whether the server is registered, and what the cluster last said of it.
#[derive(Clone, Debug, Default)]
pub(super) struct RegistrationState {
    /// The metadata server that accepted the registration.
    pub registered_with: Option<NodeAddress>,
    /// State of this server in the cluster map, as of the last heartbeat.
    pub state: Option<NodeState>,
    /// Why the server is not registered, or why its last heartbeat failed.
    pub problem: Option<String>,
    /// When the cluster last answered a registration or a heartbeat.
    pub answered_at: Option<Instant>,
}

impl RegistrationState {
    /// Notes that the metadata server `with` accepted the registration.
    pub(super) fn registered(&mut self, with: NodeAddress) {
        self.registered_with = Some(with);
        self.problem = None;
        self.answered_at = Some(runtime::now());
    }

    /// Notes the `state` that a heartbeat was answered with, and returns the previous state. If `state` is
    /// `None`, the cluster does not know this server, and the server has to register again.
    pub(super) fn heard(&mut self, state: Option<NodeState>) -> Option<NodeState> {
        self.problem = None;
        self.answered_at = Some(runtime::now());
        if state.is_none() {
            self.registered_with = None;
        }
        std::mem::replace(&mut self.state, state)
    }
}

/// What the catch-up passes have found out: whether this server holds all blocks that belong on it.
#[derive(Clone, Debug, Default)]
pub(super) struct Whole {
    /// Counts the absences of this server: the times when it may have missed or lost blocks. If this number
    /// grows during a catch-up pass, the result of that pass is ignored.
    pub absences: u64,
    /// True if a catch-up pass has compared all blocks since `absences` last grew.
    pub compared: bool,
    /// Blocks that are missing or damaged here, among those compared so far.
    pub lacking: u64,
    /// The epoch of the cluster map when the newest catch-up pass began.
    pub begun: Epoch,
    /// The result of the last catch-up pass that ran to its end.
    pub comparison: Option<Comparison>,
    /// How many passes in a row have failed to fetch lacking blocks, and have fetched none.
    pub futile_count: u32,
    /// True if the last fetch has found no room for its block.
    pub lacks_room: bool,
}

impl Whole {
    /// Notes that this server may have missed or lost blocks, because it was away or one of its directories
    /// was out of use. Forgets the results of earlier catch-up passes.
    pub(super) fn was_away(&mut self) {
        *self = Self { absences: self.absences + 1, ..Self::default() };
    }

    /// Notes that a pass found `lacking` blocks missing or damaged. `all` is true if the pass compared every
    /// block. Once there has been such a full pass, a partial pass can only raise `self.lacking`.
    ///
    /// `absences` is the value of `self.absences` when the pass began. If that count has grown since, the
    /// call does nothing.
    pub(super) fn found(&mut self, absences: u64, lacking: u64, all: bool) {
        if self.absences == absences && (all || !self.compared || lacking > self.lacking) {
            self.lacking = lacking;
            self.compared |= all;
        }
    }
}

/// The last measurement of the bytes read and written per second. The struct also keeps the time of that
/// measurement and the byte counters at that time, because the next measurement starts from these values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rates {
    pub at: Instant,
    pub read_bytes: u64,
    pub write_bytes: u64,
    pub read: u64,
    pub write: u64,
}

/// How the configuration spreads blocks over the directories.
pub(super) fn spread(config: &DataConfig) -> Spread {
    match config.mode {
        DirectoryMode::Spread => Spread::Spread,
        DirectoryMode::Mirror => Spread::Copies(config.mirror_count),
    }
}

impl DataCore {
    pub(super) fn new(
        config: DataConfig,
        address: NodeAddress,
        store: Arc<BlockStore>,
        server: Server,
        meta: MetaChannels,
        high_water: HighWaterMark,
    ) -> Self {
        let requests = usize::try_from(config.limits.in_flight).unwrap_or(usize::MAX);
        let threads = requests.saturating_add(WORKERS).min(THREADS_MAX);
        let at = runtime::now();
        Self {
            node: store.node(),
            guard: TokenGuard::new(server.key().cloned()),
            published: PublishedGuard::default(),
            chunks: Chunks::new(requests / 2, address.clone()),
            config_file: std::sync::OnceLock::new(),
            has_new_disks: config.forget_missing.into(),
            directory_added: Notify::new(),
            config,
            address,
            store,
            server,
            threads: Arc::new(Semaphore::new(threads)),
            gathers: Semaphore::new(crate::config::resources::fit(GATHERS_MAX)),
            meta,
            map: RwLock::default(),
            sites: RwLock::default(),
            imports: Turns::default(),
            standing: Mutex::default(),
            peers: Mutex::default(),
            forwarders: Mutex::default(),
            catch_up: Worker::new(Job::CatchUp),
            reclaim: Worker::new(Job::Reclaim),
            scrub: Worker::new(Job::Scrub),
            hand_over: Worker::new(Job::HandOver),
            disk_balancer: Worker::new(Job::Shift),
            marked: Mutex::default(),
            puts: AtomicU64::new(0),
            rate_max: AtomicU64::new(Orders::default().rate_max),
            disk_turns: Mutex::default(),
            sources: Mutex::default(),
            scrub_deadlines: Mutex::default(),
            throttle: Throttle::default(),
            reclaimed: AtomicU64::new(0),
            kept: Mutex::new(None),
            looked_for: Mutex::new(None),
            fetched: AtomicU64::new(0),
            whole: Mutex::default(),
            uncallable: Mutex::default(),
            health_checks_due: Notify::new(),
            high_water: high_water.into(),
            alarm: Mutex::default(),
            blocks_changed: Notify::new(),
            published_until: Mutex::default(),
            skipped: Mutex::default(),
            unpublished: Mutex::default(),
            unsigned: Mutex::default(),
            disputed: Mutex::default(),
            sweep_due: AtomicBool::new(false),
            started: at,
            rates: Mutex::new(Rates { at, read_bytes: 0, write_bytes: 0, read: 0, write: 0 }),
        }
    }

    /// Runs `f` on the store, in a thread of its own, as soon as a thread is free. If the future is dropped
    /// before that, `f` never runs; if the future is dropped later, `f` runs to its end. It uses the disks
    /// for the user of the calling task.
    pub(super) async fn with_store<T: Send + 'static>(
        &self,
        name: &'static str,
        f: impl FnOnce(&BlockStore) -> T + Send + 'static,
    ) -> T {
        let permit =
            self.threads.clone().acquire_owned().await.expect("the semaphore of this struct is never closed");
        let latency = self.store.latency();
        if !latency.is_zero() {
            runtime::sleep(latency).await;
        }
        let store = self.store.clone();
        let user = DiskUser::current();
        runtime::blocking(name, move || {
            let _permit = permit;
            user.during(|| f(&store))
        })
        .await
    }

    /// As [`DataCore::with_store`], for background work on a directory. `None` is for blocks that are not
    /// stored.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        directory: Option<usize>,
        name: &'static str,
        f: impl FnOnce(&BlockStore) -> T + Send + 'static,
    ) -> T {
        let turns = self
            .disk_turns
            .lock()
            .entry(directory)
            .or_insert_with(|| Semaphore::new(CALLS_PER_DISK).into())
            .clone();
        let turn = turns.acquire_owned().await;
        self.with_store(name, move |store| {
            let _turn = turn;
            f(store)
        })
        .await
    }

    /// How many blocks the working directories can write at a time; at least one.
    pub(super) fn disk_count(&self) -> usize {
        let copy_count = spread(&self.config).copy_count().max(1);
        (self.store.working_directories().count() / usize::from(copy_count)).max(1)
    }

    /// How many transfers a job runs at a time.
    pub(super) fn transfers_max(&self) -> usize {
        let by_rate = usize::try_from(self.rate_max.load(Relaxed) / TRANSFER_RATE).unwrap_or(usize::MAX);
        let by_memory = crate::config::resources::fit(TRANSFERS_MAX);
        (TRANSFERS_PER_DISK * self.disk_count()).min(by_rate).min(by_memory).max(TRANSFERS_MIN)
    }

    /// The newest cluster map that this server knows.
    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.map.read().clone()
    }

    /// The sites of the newest map, if the cluster has any.
    pub(super) fn sites(&self) -> Option<Arc<Sites>> {
        self.sites.read().clone()
    }

    pub(super) fn learn_sites(&self, sites: Option<Sites>) {
        *self.sites.write() = sites.map(Arc::new);
    }

    /// True if `node` is in the other site.
    pub(super) fn is_far(&self, node: NodeId) -> bool {
        self.sites.read().as_ref().is_some_and(|sites| sites.site_of(node) != sites.site_of(self.node))
    }

    /// Makes `map` the current cluster map, unless this server knows a newer map. Starts a catch-up if this
    /// server joined a group, if one of its groups changed, or if another member of its groups is up again.
    /// Starts a hand-over if this server may have left a group.
    pub(super) fn learn(&self, map: ClusterMap) {
        let old = self.map();
        if map.cluster == old.cluster && map.epoch < old.epoch {
            return;
        }
        let mine = |map: &ClusterMap| {
            map.groups
                .values()
                .filter(|g| g.members.contains(&self.node))
                .map(|g| g.group)
                .collect::<BTreeSet<_>>()
        };
        let before = mine(&old);
        let now = mine(&map);
        let is_up = |map: &ClusterMap, node| map.data.get(node).is_some_and(|n| n.state == NodeState::Up);
        let members = map.groups.values().filter(|g| now.contains(&g.group)).flat_map(|g| &g.members);
        let is_back =
            members.clone().any(|node| *node != self.node && is_up(&map, node) && !is_up(&old, node));
        self.meta.learn(&map);
        let is_here =
            |node: &NodeId, c: &Channel| map.data.get(node).is_some_and(|n| n.address == *c.address());
        self.peers.lock().retain(|node, pool| is_here(node, pool.first()));
        self.forwarders.lock().retain(|node, pool| is_here(node, pool.first()));
        let has_moved = |g: &&Group| map.groups.get(&g.group).is_some_and(|new| new.members != g.members);
        let moved = old.groups.values().filter(|g| g.members.contains(&self.node)).filter(has_moved);
        let (stays, left): (Vec<&Group>, Vec<&Group>) = moved.partition(|g| now.contains(&g.group));
        // `left` can miss a group: while this server was away, one of its groups may have been split, and a
        // new group from that split may have moved to other servers. The old map does not have that new
        // group. So any change of this server's state, which may mean that it was away, also starts a
        // hand-over.
        let state = |map: &ClusterMap| map.data.get(&self.node).map(|own| (own.state, own.since));
        // If the members of a coded group have changed, this server may now be the keeper of a different
        // shard. Then it has to hand over its old shard, although it stays in the group.
        let may_have_left = !left.is_empty()
            || stays.iter().any(|g| g.group.class().code().is_some())
            || state(&old) != state(&map);
        *self.map.write() = Arc::new(map);
        if may_have_left {
            self.hand_over.call_repeatedly();
        }
        let mut joined = now.iter().filter(|group| !before.contains(group));
        if !stays.is_empty() || joined.clone().any(|group| old.groups.contains_key(group)) {
            self.catch_up.call_repeatedly();
        } else if is_back || joined.next().is_some() {
            self.catch_up.call();
        }
    }

    /// True while the metadata is older than a state that this server has seen.
    pub(super) fn went_back(&self) -> bool {
        self.alarm.lock().is_some()
    }

    /// Called when the metadata turns out to have another history. The server registers again, takes the map
    /// whatever its epoch, and compares all blocks.
    pub(super) fn forget_state(&self) {
        Arc::make_mut(&mut self.map.write()).epoch = Epoch(0);
        self.whole.lock().was_away();
        self.skipped.lock().clear();
        self.unpublished.lock().clear();
        self.sweep_due.store(true, Relaxed);
        self.standing.lock().registered_with = None;
    }

    /// Brings a block back for a reader, if it is quarantined.
    pub(super) async fn bring_back(&self, block: BlockRef) {
        if self.store.is_quarantined(block.into()) {
            self.with_store("bring back", move |store| store.bring_back(block.into())).await;
            if self.is_closed(&self.map()) {
                self.hand_over.call();
            }
        }
    }

    /// Disputes the `count` blocks of the newest sessions, until `catch_up` finds them in the namespace.
    pub(super) fn dispute_newest(&self, count: usize) {
        let ids = self.store.last_ids(count);
        self.disputed.lock().extend(ids);
    }

    /// Disputes the unsigned blocks if the metadata may have gone back since the last call.
    pub(super) fn dispute_if_interrupted(&self) {
        let unsigned = self.unsigned.lock();
        if self.meta.take_interruption() {
            self.disputed.lock().extend(unsigned.iter().filter(|id| self.store.stat(**id).is_ok()));
        }
    }

    /// Notes that a writer has stored a block here.
    pub(super) fn received(&self, id: BlockId) {
        self.unsigned.lock().push(id);
        self.blocks_changed.notify_one();
        let mut unpublished = self.unpublished.lock();
        if unpublished.len() < UNPUBLISHED_MAX {
            unpublished.insert(id);
        }
    }

    /// True if this server takes no new blocks under `map`, because an operator is taking it out of the
    /// cluster.
    pub(super) fn is_closed(&self, map: &ClusterMap) -> bool {
        map.data
            .get(&self.node)
            .is_some_and(|own| matches!(own.state, NodeState::Draining | NodeState::Removed))
    }

    pub(super) fn is_removed(&self) -> bool {
        self.map().data.get(&self.node).is_some_and(|own| own.state == NodeState::Removed)
    }

    pub(super) const fn workers(&self) -> [&Worker; 5] {
        [&self.catch_up, &self.reclaim, &self.scrub, &self.hand_over, &self.disk_balancer]
    }

    /// Returns how long a transfer of `len` bytes takes at the rate limit for background work.
    pub(super) fn time_for(&self, len: u32) -> Duration {
        Duration::from_nanos(
            u64::from(len) * 1_000_000_000 / self.rate_max.load(Relaxed).max(Orders::RATE_MIN),
        )
    }

    /// Timeout for a request to another data server.
    pub(super) const fn timeout(&self) -> Duration {
        Duration::from_millis(self.config.timers.request_ms)
    }

    /// Closes the connections to other data servers, so that new ones are opened with a new hello. Used when
    /// the old hello is out of date: it named this server's former cluster, or no cluster.
    pub(super) fn forget_peers(&self) {
        self.peers.lock().clear();
        self.forwarders.lock().clear();
    }

    /// The connection to another data server.
    pub(super) fn peer(&self, peer: &DataNode) -> ChannelPool {
        self.channel_among(&mut self.peers.lock(), peer)
    }

    /// The connections on which another data server gives chunks.
    pub(super) fn forwarder(&self, peer: &DataNode) -> ChannelPool {
        self.channel_among(&mut self.forwarders.lock(), peer)
    }

    fn channel_among(&self, peers: &mut HashMap<NodeId, ChannelPool>, peer: &DataNode) -> ChannelPool {
        if let Some(channel) = peers.get(&peer.node).filter(|c| *c.first().address() == peer.address) {
            return channel.clone();
        }
        let hello = Hello {
            node: Some(self.node),
            cluster: self.store.cluster(),
            ..Hello::new(Role::Data, self.config.name.clone())
        };
        let options = ChannelOptions { node: Some(peer.node), ..ChannelOptions::with_key(self.server.key()) };
        let channel = ChannelPool::new(Channel::new(peer.address.clone(), hello, Class::Bulk, options));
        peers.insert(peer.node, channel.clone());
        channel
    }
}

/// The bytes that all requests together may hold.
pub(super) fn request_memory(config: &DataConfig) -> usize {
    (config.limits.in_flight as usize).saturating_mul(BLOCK_LEN_MAX as usize)
}

/// The network error that a caller gets for a failure of the store.
pub(super) fn rpc_error(error: StoreError, address: &NodeAddress) -> RpcError {
    let reason = error.to_string();
    match error {
        StoreError::NotFound(block) => RpcError::BlockNotFound { block },
        StoreError::BlockCorrupt { block, .. } => RpcError::BlockCorrupt { block },
        // Answer `TooMany`, which tells the caller to try this server again. The failure is temporary: one
        // directory is silent, but the rest of this server works.
        StoreError::Silent { .. } => RpcError::TooMany { peer: address.clone(), reason },
        StoreError::BadChecksum { .. } => RpcError::BadFrame { peer: address.clone(), reason },
        StoreError::NoSpace { .. } | StoreError::TooManyBlocks(_) => RpcError::NoSpace,
        StoreError::Conflict { .. } | StoreError::BadLen { .. } | StoreError::BadRange { .. } => {
            RpcError::Refused { reason }
        }
        StoreError::NoDirectory
        | StoreError::Io { .. }
        | StoreError::Directory { .. }
        | StoreError::Config(_) => RpcError::StoreFailed { reason },
    }
}

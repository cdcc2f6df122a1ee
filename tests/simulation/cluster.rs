//! Three metadata servers, three data servers and some clients, each on a host of its own, and the clock that
//! advances them all.
//!
//! More metadata servers may be added ([`Cluster::enlist`]), and some may leave for good
//! ([`Cluster::dismiss`]); `roll` tracks the role of each. Holds: the servers run the production code, and
//! are started as `cli` starts them. A server that gives up (exits with an error) is restarted after a
//! moment, as under a supervisor. Faults do not touch a host that is out of service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs::cli::Operator;
use pohmelfs_base::types::{KeyRole, Level, NodeAddress, NodeId};
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_base::wire::status::{MetaStatus, StatusSource};
use pohmelfs_config::{DataConfig, MetaConfig, MetaLimits, Peer};
use pohmelfs_data::DataServer;
use pohmelfs_kit::judges::keys;
use pohmelfs_meta::MetaServer;
use pohmelfs_transport::net::simulated::{HostId, Network};
use tokio::sync::Notify;

use super::effects;
use super::features::{Feature, Features};
use super::host::{Host, Program, TICK};
use super::roll::Roll;
use super::sublessees::{Sublessees, answers_on_sublease};

/// Number of founders: the metadata servers that form the cluster at the start.
pub const META: usize = 3;
pub const DATA: usize = 3;
/// In some runs, this founder poses as a program of the last release for good.
pub const OLDER: NodeId = NodeId(3);
/// Log entries between two Raft snapshots, unless the logs are short.
pub const SNAPSHOT_ENTRIES: u64 = 150;
/// Time until a server that gave up is started again.
const RESTART_AFTER: Duration = Duration::from_millis(500);

/// The state and the settings that all parts of a run share.
#[derive(Clone, Default)]
pub struct Shared {
    /// The time since the start of the run, in nanoseconds.
    pub clock: Arc<AtomicU64>,
    /// The host name and the error of each server that gave up, oldest first.
    pub gave_up: Arc<Mutex<Vec<(String, String)>>>,
    /// Status of each metadata server, by host.
    pub sources: Arc<Mutex<BTreeMap<HostId, Arc<dyn StatusSource>>>>,
    /// Tells the server on a host to shut down cleanly.
    stops: Arc<Mutex<BTreeMap<HostId, Arc<Notify>>>>,
    /// If true, the leader replaces a silent data server very soon. Many data servers then come back to find
    /// that they have been replaced.
    repairs_soon: bool,
    features: Features,
}

impl Shared {
    /// Creates the stop signal for the server that is about to start on this host.
    fn stop_of(&self, host: HostId) -> Arc<Notify> {
        let stop = Arc::<Notify>::default();
        self.stops.lock().insert(host, stop.clone());
        stop
    }
}

/// The status of a running metadata server.
pub struct Look {
    pub host: HostId,
    pub node: NodeId,
    pub name: String,
    pub meta: MetaStatus,
    /// See [`answers_on_sublease`].
    pub on_sublease: u64,
}

/// See [`Cluster::begin_ambush`].
#[derive(Clone, Copy)]
enum Ambush {
    /// The ambush waits for a leader whose term is higher than this one.
    After(u64),
    /// The ambush has cut off the leader on this host.
    Struck(HostId),
}

/// All hosts: metadata servers first, then data servers, then hosts that were added.
pub struct Cluster {
    pub network: Network,
    pub hosts: Vec<Host>,
    pub at: Duration,
    pub shared: Shared,
    /// The standing of each metadata server: voter, learner and so on.
    pub roll: Roll,
    /// Hosts of the first servers, and then of the metadata servers that may be added.
    servers: Vec<HostId>,
    /// Hosts that are not in service yet, or no longer.
    idle: BTreeSet<HostId>,
    /// The host of the leader that each `StrikeLeader` event hit, by the number of the event.
    pub struck: BTreeMap<u32, HostId>,
    /// Servers that gave up, and when they will be started again.
    restarts: BTreeMap<HostId, Duration>,
    /// Hosts that stay down until they are started explicitly.
    down: Vec<HostId>,
    ambush: Option<Ambush>,
    pub sublessees: Sublessees,
    /// The syncs or sent bytes of each slow host when its slowness began.
    pub work_before_slowness: BTreeMap<(Feature, HostId), u64>,
}

impl Cluster {
    pub fn new(repairs_soon: bool, features: Features) -> Self {
        let network = Network::install();
        let shared = Shared { repairs_soon, features, ..Shared::default() };
        let mut hosts = Vec::new();
        for i in 0..META {
            let program = meta_program(i, node_of(i), shared.clone());
            hosts.push(Host::new(&network, &name_of(node_of(i)), program));
        }
        for i in 0..DATA {
            hosts.push(Host::new(
                &network,
                &format!("data-{}", i + 1),
                data_program(i, META + i, shared.clone()),
            ));
        }
        Self {
            network,
            hosts,
            at: Duration::ZERO,
            shared,
            roll: Roll::new((0..META).map(|i| (node_of(i), i))),
            servers: (0..META + DATA).collect(),
            idle: BTreeSet::new(),
            struck: BTreeMap::new(),
            restarts: BTreeMap::new(),
            down: Vec::new(),
            ambush: None,
            sublessees: Sublessees::default(),
            work_before_slowness: BTreeMap::new(),
        }
    }

    /// Adds a host with an empty disk, for a metadata server that may join; [`Cluster::enlist`] starts it.
    pub fn newcomer(&mut self) -> HostId {
        let host = self.hosts.len();
        let node = node_of(self.servers.len() - DATA);
        let program = meta_program(host, node, self.shared.clone());
        self.hosts.push(Host::new(&self.network, &name_of(node), program));
        self.roll.newcomer(node, host);
        self.servers.push(host);
        self.idle.insert(host);
        host
    }

    /// Starts the data server with this index on a new host.
    pub fn add_data(&mut self, index: usize) {
        self.add(&format!("data-{}", index + 1), data_program(index, self.hosts.len(), self.shared.clone()));
    }

    /// Hosts of servers, whether in service or not.
    pub fn servers(&self) -> Vec<HostId> {
        self.servers.clone()
    }

    /// Puts a host into service and starts it.
    pub fn enlist(&mut self, host: HostId) {
        self.idle.remove(&host);
        self.start(host);
    }

    /// Kills a host and takes it out of service until it is enlisted again.
    pub fn dismiss(&mut self, host: HostId) {
        self.kill(host);
        self.idle.insert(host);
    }

    /// Cuts the power of a host and takes it out of service, to simulate a machine that is lost for good.
    pub fn lose(&mut self, host: HostId) {
        self.power_off(host, 0);
        self.idle.insert(host);
    }

    pub fn is_in_service(&self, host: HostId) -> bool {
        !self.idle.contains(&host)
    }

    /// True unless a fault keeps the server from working. That it gives up by itself is no such fault.
    pub fn works(&self, id: HostId) -> bool {
        let host = &self.hosts[id];
        self.is_in_service(id) && !self.down.contains(&id) && !host.is_paused && !host.is_full()
    }

    /// Adds a host that runs `program`, and starts it.
    pub fn add(&mut self, name: &str, program: Program) -> HostId {
        let mut host = Host::new(&self.network, name, program);
        host.start();
        self.hosts.push(host);
        self.hosts.len() - 1
    }

    pub fn start(&mut self, host: HostId) {
        if !self.is_in_service(host) {
            return;
        }
        self.down.retain(|h| *h != host);
        self.hosts[host].start();
    }

    pub fn kill(&mut self, host: HostId) {
        if !self.is_in_service(host) {
            return;
        }
        self.go_down(host);
        self.hosts[host].kill();
    }

    /// Sends SIGTERM: the server shuts down cleanly, and is started again after a moment.
    pub fn stop(&mut self, host: HostId) {
        if let Some(stop) = self.shared.stops.lock().get(&host) {
            stop.notify_one();
        }
    }

    pub fn power_off(&mut self, host: HostId, seed: u64) {
        if !self.is_in_service(host) {
            return;
        }
        self.go_down(host);
        self.hosts[host].power_off(seed);
    }

    /// Cuts the power, and replaces the disk by an empty one.
    pub fn wipe(&mut self, host: HostId) {
        self.power_off(host, 0);
        self.hosts[host].new_disk();
    }

    /// Cuts the links from a host to all other servers (`out`), the links from them to the host (`back`), or
    /// both. If `is_cut` is false, restores these links instead.
    pub fn cut_off(&mut self, host: HostId, out: bool, back: bool, is_cut: bool) {
        for other in self.servers().into_iter().filter(|other| *other != host) {
            if out {
                self.network.cut(host, other, is_cut);
            }
            if back {
                self.network.cut(other, host, is_cut);
            }
        }
    }

    /// Prepares an ambush: the moment the next leader wins its election, it is cut off, and the other
    /// metadata servers lose power and restart. Then only their stored votes keep these servers from electing
    /// a second leader in that term.
    pub fn begin_ambush(&mut self) {
        self.ambush = Some(Ambush::After(self.leader().map_or(0, |look| look.meta.term)));
    }

    pub fn end_ambush(&mut self) {
        if let Some(Ambush::Struck(host)) = self.ambush.take() {
            self.cut_off(host, true, true, false);
        }
    }

    fn strike_from_ambush(&mut self) {
        let Some(Ambush::After(term)) = self.ambush else { return };
        let Some(winner) = self.leader().filter(|look| look.meta.term > term) else { return };
        self.ambush = Some(Ambush::Struck(winner.host));
        effects::note(Feature::Ambushes);
        self.cut_off(winner.host, true, true, true);
        for voter in self.looks().into_iter().filter(|look| look.host != winner.host) {
            self.power_off(voter.host, pohmelfs_transport::runtime::random_u64());
            self.start(voter.host);
        }
    }

    fn go_down(&mut self, host: HostId) {
        self.restarts.remove(&host);
        self.shared.sources.lock().remove(&host);
        if !self.down.contains(&host) {
            self.down.push(host);
        }
    }

    /// Advances everything by one tick.
    pub fn tick(&mut self) {
        self.at += TICK;
        let at = u64::try_from(self.at.as_nanos()).unwrap();
        self.shared.clock.store(at, Ordering::Relaxed);
        self.network.advance(self.at);
        for host in &mut self.hosts {
            host.tick(self.at);
        }
        self.supervise();
        self.strike_from_ambush();
    }

    /// Status of all running metadata servers.
    pub fn looks(&self) -> Vec<Look> {
        let sources = self.shared.sources.lock();
        let mut looks = Vec::with_capacity(sources.len());
        for (&host, source) in &*sources {
            let Some(status) = self.hosts[host].ask(source.server()) else { continue };
            let name = self.hosts[host].name.clone();
            let on_sublease = answers_on_sublease(&status);
            if let Some(meta) = status.meta {
                looks.push(Look { host, node: status.node, name, on_sublease, meta });
            }
        }
        looks
    }

    /// The leader of the newest term.
    pub fn leader(&self) -> Option<Look> {
        let leading = self.looks().into_iter().filter(|look| look.meta.raft_state == RaftState::Leader);
        leading.max_by_key(|look| look.meta.term)
    }

    /// Restarts the servers that gave up.
    fn supervise(&mut self) {
        for &id in &self.servers {
            if self.hosts[id].has_ended() && !self.restarts.contains_key(&id) {
                self.shared.sources.lock().remove(&id);
                self.hosts[id].kill();
                self.restarts.insert(id, self.at + RESTART_AFTER);
            }
        }
        if self.restarts.is_empty() {
            return;
        }
        let due: Vec<HostId> =
            self.restarts.iter().filter(|(_, at)| **at <= self.at).map(|(id, _)| *id).collect();
        for id in due {
            self.restarts.remove(&id);
            if !self.down.contains(&id) {
                self.hosts[id].start();
            }
        }
    }
}

/// Id of the metadata server with index `i`, counted from 0.
pub fn node_of(i: usize) -> NodeId {
    NodeId(i as u64 + 1)
}

fn name_of(node: NodeId) -> String {
    format!("meta-{}", node.0)
}

/// Address of a metadata server.
pub fn address_of(node: NodeId) -> NodeAddress {
    NodeAddress(format!("{}:7000", name_of(node)))
}

/// Addresses of the founders.
pub fn meta_addresses() -> Vec<NodeAddress> {
    (0..META).map(|i| address_of(node_of(i))).collect()
}

/// An operator who knows these addresses.
pub fn operator_at(addresses: &[NodeAddress]) -> Operator {
    Operator::new(addresses, keys::of(KeyRole::Admin))
}

fn ip_of(host: usize) -> String {
    format!("10.0.0.{}", host + 1)
}

/// True if the identity file on `disk` names a cluster.
fn knows_cluster(disk: &dyn pohmelfs_transport::runtime::disk::Disk) -> bool {
    disk.read("/meta/pohmelfs-meta".as_ref()).is_ok_and(|identity| identity.get(12) == Some(&1))
}

/// The program of metadata server `node` on `host`: a founder, or a server that will join.
fn meta_program(host: HostId, node: NodeId, shared: Shared) -> Program {
    let peers = (0..META).map(node_of).map(|peer| Peer {
        node: peer.0,
        name: name_of(peer),
        address: address_of(peer).0,
        http: String::new(),
    });
    let mut config = MetaConfig {
        node: node.0,
        name: name_of(node),
        listen: format!("{}:7000", ip_of(host)),
        advertise: address_of(node).0,
        http_listen: String::new(),
        http_advertise: String::new(),
        directory: "/meta".into(),
        peers: peers.collect(),
        join: host >= META,
        // The limits are small, so that snapshots are taken, sent and installed within a run.
        limits: MetaLimits { snapshot_entries: SNAPSHOT_ENTRIES, keep_entries: 40, ..MetaLimits::default() },
        ..MetaConfig::example()
    };
    if shared.features.has(Feature::ShortLogs) {
        config.limits.snapshot_entries = 25;
        config.limits.keep_entries = 0;
    }
    // With its usual period, the rewriter would move no file between the tiers before the run ends.
    if shared.features.has(Feature::Rewrites) || shared.features.has(Feature::Tiers) {
        config.timers.rewrite_ms = 100;
    }
    if shared.repairs_soon {
        config.timers.down_ms = 2_000;
        config.timers.repair_ms = 2_000;
    }
    Box::new(move |disk| {
        let mut config = config.clone();
        let shared = shared.clone();
        if shared.features.has(Feature::OlderServer)
            && !config.join
            && (node == OLDER || !knows_cluster(&*disk))
        {
            config.program.levels.last = Level::SERVED;
        }
        if shared.features.has(Feature::UnequalTimers) {
            let min = 150 << pohmelfs_transport::runtime::random_below(4);
            config.timers.election_ms_min = min;
            config.timers.election_ms_max = 2 * min;
        }
        Box::pin(async move {
            let name = config.name.clone();
            let stop = shared.stop_of(host);
            let has_other_timers =
                config.timers.election_ms_min != MetaConfig::example().timers.election_ms_min;
            let error =
                match MetaServer::start(disk, config, keys::of(KeyRole::Server), BTreeMap::new()).await {
                    Ok(server) => {
                        effects::note_if(has_other_timers, Feature::UnequalTimers);
                        shared.sources.lock().insert(host, server.status_source());
                        tokio::select! {
                            error = server.failed() => error,
                            () = stop.notified() => return server.stop().await,
                        }
                    }
                    Err(error) => error,
                };
            shared.gave_up.lock().push((name, error.to_string()));
        })
    })
}

fn data_program(i: usize, host: HostId, shared: Shared) -> Program {
    let config = DataConfig {
        node: i as u64 + 101,
        name: format!("data-{}", i + 1),
        listen: format!("{}:7000", ip_of(host)),
        advertise: format!("data-{}:7000", i + 1),
        http_listen: String::new(),
        http_advertise: String::new(),
        meta_servers: meta_addresses().into_iter().map(|a| a.0).collect(),
        directories: vec!["/data".into()],
        mode: Default::default(),
        mirror_count: 0,
        domain: String::new(),
        tier: super::tiers::tier_of(i),
        reserve_bytes: 1 << 20,
        ..DataConfig::example()
    };
    Box::new(move |disk| {
        let config = config.clone();
        let shared = shared.clone();
        Box::pin(async move {
            let name = config.name.clone();
            let stop = shared.stop_of(host);
            match DataServer::start(disk, config, keys::of(KeyRole::Server), None).await {
                Ok(server) => {
                    stop.notified().await;
                    server.stop().await;
                }
                Err(error) => shared.gave_up.lock().push((name, error.to_string())),
            }
        })
    })
}

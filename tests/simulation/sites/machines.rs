//! The machines of two sites, and the servers that each runs.
//!
//! Host `n - 1` is `meta-n`. It runs metadata server `n`, and in a site also data server `100 + n` and
//! perhaps fast server `200 + n`. Site a has 1 and 4, site b has 2 and 5, and 3 is the tie-breaker. So the
//! usual workloads, which know servers 1 to 3, know one in each place.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use pohmelfs_base::types::sites::{ServerPlace, Site, SitePlan};
use pohmelfs_base::types::{DomainLabel, KeyRole, NodeAddress, NodeId, Tier};
use pohmelfs_base::wire::status::StatusSource;
use pohmelfs_config::{DataConfig, Founding, MetaConfig, Peer};
use pohmelfs_data::DataServer;
use pohmelfs_kit::judges::keys;
use pohmelfs_meta::MetaServer;
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime::disk::MemoryDisk;
use tokio::sync::Notify;

use crate::cluster::{address_of, node_of};
use crate::host::{Program, fresh_disk};

pub const NAMES: [&str; 2] = ["a", "b"];
pub const TIE_BREAKER: HostId = 2;
/// A metadata server that waits to be added.
pub const SPARE: HostId = 5;
/// The hosts of each site's clients.
pub const CLIENTS: [HostId; 2] = [6, 7];
/// These are cut off with their site, but keep their power, because their judge needs all that they did.
pub const LOCKERS: [HostId; 2] = [8, 9];
/// The host of the operator and the judges. No fault touches it.
pub const OUTSIDE: HostId = 10;

/// The status of each metadata server that runs.
pub type Sources = Arc<Mutex<BTreeMap<HostId, Arc<dyn StatusSource>>>>;

/// The parts of one server that can fail while its machine runs.
#[derive(Clone)]
pub struct ServerParts {
    pub disk: Arc<MemoryDisk>,
    /// Ends the server.
    pub stop: Arc<Notify>,
    /// If true, a fault allows the server to exit with an error.
    pub may_give_up: bool,
}

/// The parts of each server that has started.
pub type Inventory = Arc<Mutex<BTreeMap<NodeId, ServerParts>>>;

/// Enters a server that starts. Returns the signal that ends it.
fn enter(inventory: &Inventory, node: NodeId, disk: &Arc<MemoryDisk>) -> Arc<Notify> {
    let stop = Arc::<Notify>::default();
    inventory.lock().insert(node, ServerParts { disk: disk.clone(), stop: stop.clone(), may_give_up: false });
    stop
}

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of machines in each site: 1 or 2.
    pub each: u8,
    pub preferred: Option<Site>,
    /// If false, the cluster is founded without sites.
    pub has_sites: bool,
    pub has_fast_tier: bool,
    pub has_keys: bool,
    /// If true, the data servers of `meta-1` run on [`SPARE`], so that they can fail without a voter.
    pub has_data_apart: bool,
    /// If true, short timers and logs save simulated time. Otherwise they have their defaults.
    pub is_hasty: bool,
    /// If true, each data server has a disk of its own, which is empty at each start.
    pub has_own_disks: bool,
    /// The replicas and the write rule of a cluster that never gets sites. All its machines store blocks.
    pub plain_policy: Option<(u8, u8)>,
}

impl Shape {
    pub const FIVE: Self = Self {
        each: 2,
        preferred: Some(Site::First),
        has_sites: true,
        has_fast_tier: false,
        has_keys: false,
        has_data_apart: false,
        is_hasty: true,
        has_own_disks: false,
        plain_policy: None,
    };
    pub const THREE: Self = Self { each: 1, ..Self::FIVE };

    pub fn founders(self) -> std::ops::Range<HostId> {
        0..2 * usize::from(self.each) + 1
    }

    pub fn addresses(self) -> Vec<NodeAddress> {
        self.founders().map(|host| address_of(node_of(host))).collect()
    }

    pub fn machines(self, site: Site) -> Vec<HostId> {
        (0..usize::from(self.each)).map(|number| site.index() + 3 * number).collect()
    }

    /// The machines of a site, and the host of its clients.
    pub fn room(self, site: Site) -> Vec<HostId> {
        [self.machines(site), vec![CLIENTS[site.index()]]].concat()
    }

    pub fn data_servers(self, machine: HostId) -> Vec<NodeId> {
        self.data_configs(machine).into_iter().map(|config| NodeId(config.node)).collect()
    }

    pub fn servers(self, machine: HostId) -> Vec<NodeId> {
        [self.data_servers(machine), vec![node_of(machine)]].concat()
    }

    pub fn plan(self) -> SitePlan {
        let mut places = BTreeMap::from([(node_of(TIE_BREAKER), ServerPlace::TieBreaker)]);
        for site in Site::BOTH {
            for host in self.machines(site) {
                places.extend(self.servers(host).into_iter().map(|node| (node, ServerPlace::In(site))));
            }
        }
        SitePlan { names: NAMES.map(|name| DomainLabel(name.into())), places, preferred: self.preferred }
    }

    fn meta_config(self, host: HostId) -> MetaConfig {
        let peer = |host: HostId| Peer {
            node: node_of(host).0,
            name: format!("meta-{}", host + 1),
            address: address_of(node_of(host)).0,
            http: String::new(),
        };
        let own = peer(host);
        let mut config = MetaConfig {
            node: own.node,
            name: own.name,
            listen: format!("10.0.0.{}:7000", host + 1),
            advertise: own.address,
            http_listen: String::new(),
            http_advertise: String::new(),
            directory: "/meta".into(),
            peers: self.founders().map(peer).collect(),
            join: host == SPARE,
            replicas: if self.has_sites { 2 * self.each } else { 2 },
            durable_min: 2,
            ..MetaConfig::example()
        };
        if let Some((replicas, write_rule)) = self.plain_policy {
            config.replicas = replicas;
            config.durable_min = write_rule;
        }
        if self.is_hasty {
            let timers = &mut config.timers;
            timers.down_ms = 4000;
            timers.repair_ms = 5000;
            timers.session_ttl_ms = 5000;
            config.limits.snapshot_entries = 150;
            config.limits.keep_entries = 40;
        }
        config
    }

    /// The host that runs the data servers of `machine`.
    fn data_host(self, machine: HostId) -> HostId {
        if self.has_data_apart && machine == 0 { SPARE } else { machine }
    }

    fn data_configs(self, host: HostId) -> Vec<DataConfig> {
        let number = node_of(host).0;
        let at = node_of(self.data_host(host)).0;
        let config = |(base, kind): (u64, &str)| DataConfig {
            node: base + number,
            name: format!("{kind}-{number}"),
            listen: format!("10.0.0.{at}:{}", 7000 + base),
            advertise: format!("meta-{at}:{}", 7000 + base),
            http_listen: String::new(),
            http_advertise: String::new(),
            meta_servers: self.addresses().into_iter().map(|address| address.0).collect(),
            directories: vec![format!("/{kind}").into()],
            domain: format!("meta-{number}"),
            tier: Tier::fast_if(kind == "fast"),
            reserve_bytes: 1 << 20,
            ..DataConfig::example()
        };
        let only_votes = host == SPARE || (host == TIE_BREAKER && self.plain_policy.is_none());
        let count = if only_votes { 0 } else { 1 + usize::from(self.has_fast_tier) };
        [(100, "data"), (200, "fast")].into_iter().take(count).map(config).collect()
    }

    /// The program of a machine. It ends only by a panic.
    pub fn program(self, host: HostId, sources: Sources, inventory: Inventory) -> Program {
        Box::new(move |disk| {
            let mut servers = Vec::new();
            let machines = (0..SPARE).filter(|machine| self.data_host(*machine) == host);
            for config in machines.flat_map(|machine| self.data_configs(machine)) {
                let disk = if self.has_own_disks { fresh_disk(config.node) } else { disk.clone() };
                let stop = enter(&inventory, NodeId(config.node), &disk);
                let starting = DataServer::start(disk, config, keys::of(KeyRole::Server), None);
                let data = async move {
                    let server = starting.await.unwrap();
                    stop.notified().await;
                    server.stop().await;
                };
                servers.push(data.boxed());
            }
            let config = self.meta_config(host);
            let sources = sources.clone();
            let inventory = inventory.clone();
            let stop = enter(&inventory, node_of(host), &disk);
            let founding = Founding { sites: self.has_sites.then(|| self.plan()), ..Founding::default() };
            let meta = async move {
                let server = MetaServer::start(disk, config, keys::of(KeyRole::Server), BTreeMap::new())
                    .await
                    .unwrap();
                let server = server.with_founding(founding);
                sources.lock().insert(host, server.status_source());
                tokio::select! {
                    biased;
                    error = server.failed() => {
                        let may_give_up = inventory.lock()[&node_of(host)].may_give_up;
                        assert!(may_give_up, "meta-{} gives up: {error}", host + 1);
                    }
                    () = stop.notified() => {}
                }
                sources.lock().remove(&host);
                server.stop().await;
            };
            servers.push(meta.boxed());
            Box::pin(join_all(servers).then(|_| std::future::pending()))
        })
    }
}

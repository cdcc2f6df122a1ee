//! A cluster in the process of a test: real metadata servers, imitated data servers, and faults on demand.
//!
//! Unit tests of `client`, `mount` and `cli` start such a cluster. The metadata servers run all their code,
//! on disks in memory and on sockets of the loopback interface.
//! Holds: the cluster has the newest format level, unless a test asks for level 8. Data servers send no
//! heartbeats, so the leader never finds one silent, and no block moves.

mod data;
mod fault;
mod front;
mod world;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

pub use self::data::Blocks;
use self::data::{DataHandler, carry};
pub use self::fault::{Dice, Fault};
use self::front::Front;
pub use self::world::World;
use self::world::until;
use crate::MetaServer;
use crate::client::{Client, ClientOptions, Spread};
use crate::config::{MetaConfig, Peer, resources};
use crate::namespace::{self, Op};
use crate::net::{Handler, Limits, Server};
use crate::placement::form_groups;
use crate::runtime::disk::MemoryDisk;
use crate::runtime::{self, Tasks};
use crate::service::Service;
use crate::types::{
    Capacity, DataNode, DomainLabel, Layout, Level, NodeAddress, NodeId, NodeLoad, NodeReport, NodeSpec,
    UpdateReply,
};
use crate::wire::{Hello, Role};

/// Short blocks keep files of several blocks small.
const BLOCK_LEN: u32 = 64 << 10;
/// A time that no test reaches.
const NEVER_MS: u64 = 24 * 3_600_000;

/// One server of the cluster.
pub struct FakeServer {
    pub address: NodeAddress,
    /// The stored blocks, if this is a data server.
    pub blocks: Blocks,
    node: NodeId,
    world: Arc<World>,
    fault: Arc<Mutex<Fault>>,
    listener: Server,
    tasks: Tasks,
}

impl FakeServer {
    async fn bind<H: Handler>(
        world: &Arc<World>,
        hello: Hello,
        handler: impl FnOnce(Arc<Mutex<Fault>>) -> H,
    ) -> Self {
        let tasks = Tasks::new();
        let fault = Arc::<Mutex<Fault>>::default();
        let node = hello.node.unwrap();
        let any = NodeAddress("127.0.0.1:0".into());
        let handler = handler(fault.clone());
        let listener = Server::bind(&any, hello, handler, Limits::default(), &tasks).await.unwrap();
        let address = NodeAddress(listener.local_addr().to_string());
        Self { address, blocks: Blocks::default(), node, world: world.clone(), fault, listener, tasks }
    }

    /// Sets the fault from now on.
    pub fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }

    /// Breaks all connections and stops. A leader does not hand over, so the others have to elect one.
    #[macros::boxed]
    pub async fn die(&self) {
        let service = self.world.services.lock().remove(&self.node);
        if let Some(service) = service {
            self.world.run(async move { service.consensus.shutdown().await }).await;
        }
        self.tasks.stop_within(Duration::ZERO).await;
    }
}

/// Starts metadata servers that know the levels up to `level`, and waits until they have founded a cluster.
async fn start_meta(world: Arc<World>, count: u64, level: Level, layout: Layout) -> Vec<FakeServer> {
    let mut common = MetaConfig { unix_socket: false, listen: "127.0.0.1:0".into(), ..MetaConfig::example() };
    (common.http_listen, common.http_advertise, common.advertise, common.peers) = Default::default();
    common.program.levels.last = level;
    common.limits = common.limits.within(resources::memory());
    let timers = &mut common.timers;
    (timers.suspect_ms, timers.down_ms, timers.repair_ms, timers.rewrite_ms) = [NEVER_MS; 4].into();
    let mut servers = Vec::new();
    for node in (1..=count).map(NodeId) {
        let name = format!("meta-{node}");
        let program = common.program.clone();
        let hello = Hello { node: Some(node), program, ..Hello::new(Role::Meta, name.clone()) };
        let front = |fault| Front { world: world.clone(), node, fault, lagging: Arc::default() };
        let server = FakeServer::bind(&world, hello, front).await;
        common.peers.push(Peer {
            node: node.0,
            name,
            address: server.address.0.clone(),
            http: String::new(),
        });
        servers.push(server);
    }
    let start = async |(peer, front): (&Peer, &FakeServer)| {
        let config = MetaConfig { node: peer.node, name: peer.name.clone(), ..common.clone() };
        let disk = MemoryDisk::new();
        disk.set_threads(false);
        let server =
            MetaServer::start_in(Arc::new(disk), config, layout, None, Default::default(), &front.tasks)
                .await
                .unwrap();
        world.services.lock().insert(front.node, server.service.clone());
        let is_ready = || {
            let is_listed = server.service.map().is_ok_and(|map| map.meta.len() == common.peers.len());
            if is_listed && server.service.level() == Ok(level) { server.service.cluster() } else { None }
        };
        front.listener.set_cluster(until("the cluster is founded", is_ready).await);
    };
    join_all(common.peers.iter().zip(&servers).map(start)).await;
    servers
}

/// Starts data servers, each in its own failure domain, and waits until the leader has formed their groups.
async fn start_data(world: &Arc<World>, count: u64) -> HashMap<NodeId, FakeServer> {
    let mut servers = HashMap::new();
    let mut specs = Vec::new();
    let cluster = world.leader().await.cluster();
    for node in (101..101 + count).map(NodeId) {
        let name = format!("data-{node}");
        let blocks = Blocks::default();
        let hello = Hello { cluster, node: Some(node), ..Hello::new(Role::Data, name.clone()) };
        let server =
            FakeServer::bind(world, hello, |fault| DataHandler { blocks: blocks.clone(), fault }).await;
        let address = server.address.clone();
        let http = server.address.clone();
        let capacity = Capacity { total: 1 << 40, free: 1 << 40, block_count: 0 };
        specs.push(NodeSpec {
            node,
            name,
            address,
            http,
            domain: DomainLabel(format!("host-{node}")),
            capacity,
        });
        servers.insert(node, FakeServer { blocks, ..server });
    }
    // All enter the log in one entry, so the groups do not depend on when the leader looks.
    let registering = world.clone();
    let registered = world.run(async move {
        join_all(specs.into_iter().map(|spec| registering.commit(Op::RegisterData(spec)))).await
    });
    assert!(registered.await.iter().all(Result::is_ok));
    let is_complete = |service: &Arc<Service>| {
        service.map().is_ok_and(|map| {
            map.data.len() == servers.len()
                && form_groups(&map, None, crate::types::StorageClass::DEFAULT, |_| true).is_empty()
        })
    };
    until("the groups are formed", || world.services.lock().values().all(is_complete).then_some(())).await;
    servers
}

/// The cluster.
pub struct Fake {
    pub world: Arc<World>,
    /// The metadata servers, in the order of their nodes, which begin at 1.
    pub meta: Vec<FakeServer>,
    /// The data servers by node, from 101.
    pub data: HashMap<NodeId, FakeServer>,
    /// The runtime of the metadata servers, until they end with it.
    runtime: Option<Runtime>,
}

impl Drop for Fake {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Fake {
    /// Starts a cluster of the newest level. A group has three members, or all data servers if there are
    /// fewer than three.
    pub async fn start(meta_count: u64, data_count: u64) -> Self {
        Self::at_level(Level::NEWEST, meta_count, data_count).await
    }

    /// As [`Fake::start`], but the metadata servers know no level above `level`, like those of an older
    /// release. Only for tests of what a client does with such servers.
    #[macros::boxed(Self)]
    pub async fn at_level(level: Level, meta_count: u64, data_count: u64) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let world = World::new(runtime.handle().clone());
        let mut cluster =
            Self { world: world.clone(), meta: Vec::new(), data: HashMap::new(), runtime: Some(runtime) };
        let replica_count = u8::try_from(data_count.clamp(1, 3)).unwrap();
        let layout = Layout { replica_count, durable_min: replica_count.min(2), block_len: BLOCK_LEN };
        cluster.meta = world.run(start_meta(world.clone(), meta_count, level, layout)).await;
        cluster.data = start_data(&world, data_count).await;
        cluster
    }

    /// The addresses of the metadata servers.
    pub fn addresses(&self) -> Vec<NodeAddress> {
        self.meta.iter().map(|m| m.address.clone()).collect()
    }

    /// Connects a client with `options`.
    #[macros::boxed]
    pub async fn connect(&self, options: ClientOptions) -> Client {
        Client::connect(&self.addresses(), options).await.unwrap()
    }

    /// Connects a client whose calls take at most `call_timeout`.
    pub async fn client_within(&self, call_timeout: Duration) -> Client {
        self.connect(ClientOptions { call_timeout, ..ClientOptions::default() }).await
    }

    /// Connects a client that uses all metadata servers and whose calls take at most ten seconds.
    pub async fn client(&self) -> Client {
        let options = ClientOptions {
            spread: Spread::Even,
            call_timeout: Duration::from_secs(10),
            ..ClientOptions::default()
        };
        self.connect(options).await
    }

    /// Makes another metadata server the leader.
    #[macros::boxed]
    pub async fn elect(&self, node: NodeId) {
        let world = self.world.clone();
        let elected = async move {
            loop {
                let leader = world.leader().await;
                if leader.node == node {
                    break;
                }
                leader.consensus.transfer_leader_to(node).await.unwrap();
            }
        };
        self.world.run(elected).await;
    }

    /// Waits until each metadata server has applied all updates that have been answered.
    #[macros::boxed]
    pub async fn replicate(&self) {
        let services = self.world.services.lock().clone();
        let applied = || services.values().map(|service| service.state.read_at(|index, _| index));
        let newest = applied().max();
        until("all servers have caught up", || (applied().min() >= newest).then_some(())).await;
    }

    /// Ends all sessions, as if the keep-alives had stopped.
    pub fn expire_sessions(&self) {
        let sessions = namespace::sessions(&self.world.view()).unwrap();
        let done = self.world.apply(Op::ExpireSessions(sessions.into_iter().map(|s| s.session).collect()));
        assert_eq!(done, Ok(UpdateReply::Done));
    }

    /// Lets the replies of the first `count` data servers pass through a slow network, 1 KiB per `pause`.
    /// Applies to clients that connect afterwards.
    #[macros::boxed]
    pub async fn slow_down(&self, count: usize, pause: Duration) {
        let nodes = namespace::map(&self.world.view()).unwrap().data.into_values().take(count);
        for DataNode { node, name, address: behind, http, domain, capacity, .. } in nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = NodeAddress(listener.local_addr().unwrap().to_string());
            let spec = NodeSpec { node, name, address, http, domain, capacity };
            self.world.apply(Op::RegisterData(spec)).unwrap();
            runtime::spawn("slow-network", async move {
                while let Ok((near, _)) = listener.accept().await {
                    let far = TcpStream::connect(behind.0.as_str()).await.unwrap();
                    runtime::spawn("slow-network", carry(near, far, pause)).detach();
                }
            })
            .detach();
        }
    }

    /// Sets the free space of each data server in the cluster map.
    pub fn set_free(&self, free: u64) {
        let map = namespace::map(&self.world.view()).unwrap();
        let report = |node: &DataNode| NodeReport {
            node: node.node,
            capacity: Capacity { free, ..node.capacity },
            load: NodeLoad::default(),
        };
        let done = self.world.apply(Op::Report(map.data.values().map(report).collect()));
        assert_eq!(done, Ok(UpdateReply::Done));
    }

    /// The violations that a check of the namespace finds.
    pub fn violations(&self) -> Vec<String> {
        namespace::check(&self.world.view()).unwrap()
    }
}

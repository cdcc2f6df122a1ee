//! Three metadata servers and a host for clients, which a story drives step by step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use pohmelfs_base::types::KeyRole;
use pohmelfs_base::wire::health::{Finding, HealthCode};
use pohmelfs_base::wire::members::MembersRequest;
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_base::wire::status::{ServerStatus, StatusSource};
use pohmelfs_client::{Client, ClientOptions};
use pohmelfs_config::{MetaConfig, Peer};
use pohmelfs_kit::judges::keys;
use pohmelfs_meta::MetaServer;
use pohmelfs_transport::net::Key;
use pohmelfs_transport::net::simulated::{LinkQuality, Network};

use super::cluster::{META, address_of, node_of};
use super::host::{Host, Program, TICK};

/// Values of `election_ms_max`: the default, and one whose leases last three seconds.
pub const SHORT: u64 = 400;
pub const LONG: u64 = 4000;
/// No step of a story takes this long.
pub const STEP_MAX: Duration = Duration::from_secs(60);

/// The index of the server that [`Stage::start_newcomer`] starts, and of its host.
pub const NEWCOMER: usize = META + 1;

/// What a story shares with the program of one server.
pub struct Server {
    pub election_ms_max: u64,
    /// Changes the configuration at each start.
    pub edit: fn(&mut MetaConfig),
    pub source: Option<Arc<dyn StatusSource>>,
    /// Lets the server survey all others from its next start on, as the shipped program does.
    pub keeps_history: bool,
}

/// The hosts of the servers, and after them one for the clients.
pub struct Stage {
    pub network: Network,
    pub hosts: Vec<Host>,
    pub servers: BTreeMap<usize, Arc<Mutex<Server>>>,
    pub at: Duration,
}

fn program(index: usize, server: Arc<Mutex<Server>>) -> Program {
    let peer = |index| {
        let node = node_of(index);
        Peer {
            node: node.0,
            name: format!("meta-{}", node.0),
            address: address_of(node).0,
            http: String::new(),
        }
    };
    Box::new(move |disk| {
        let own = peer(index);
        let server = server.clone();
        let mut config = MetaConfig {
            node: own.node,
            name: own.name,
            listen: format!("10.0.0.{}:7000", index + 1),
            advertise: own.address,
            directory: "/meta".into(),
            peers: (0..META).map(peer).collect(),
            join: index == NEWCOMER,
            ..MetaConfig::example()
        };
        config.timers.election_ms_max = server.lock().election_ms_max;
        (server.lock().edit)(&mut config);
        Box::pin(async move {
            let running =
                MetaServer::start(disk, config, keys::of(KeyRole::Server), BTreeMap::new()).await.unwrap();
            let running = if server.lock().keeps_history { running.with_history() } else { running };
            server.lock().source = Some(running.status_source());
            panic!("{}", running.failed().await);
        })
    })
}

impl Stage {
    /// A cluster that server 0 leads.
    pub fn new(seed: u64, timers: [u64; META]) -> Self {
        Self::start(seed, timers, false, |_| ())
    }

    pub fn with_keys(seed: u64) -> Self {
        Self::start(seed, [SHORT; META], true, |_| ())
    }

    /// A cluster that is founded with another configuration.
    pub fn with_config(seed: u64, edit: fn(&mut MetaConfig)) -> Self {
        Self::start(seed, [SHORT; META], false, edit)
    }

    fn start(seed: u64, timers: [u64; META], has_keys: bool, edit: fn(&mut MetaConfig)) -> Self {
        super::seeded::hold(seed);
        pohmelfs_transport::runtime::simulated::simulate(seed);
        has_keys.then(keys::begin);
        let network = Network::install();
        let servers = timers.map(|election_ms_max| {
            Arc::new(Mutex::new(Server { election_ms_max, edit, source: None, keeps_history: false }))
        });
        let host = |i: usize| Host::new(&network, &format!("meta-{}", i + 1), program(i, servers[i].clone()));
        let mut hosts: Vec<Host> = (0..META).map(host).collect();
        hosts.push(Host::new(&network, "clients", Box::new(|_disk| Box::pin(std::future::pending()))));
        hosts.iter_mut().for_each(Host::start);
        let servers = servers.into_iter().enumerate().collect();
        let mut stage = Self { network, hosts, servers, at: Duration::ZERO };
        stage.pass(timers[0] + 2000);
        // A new cluster refuses the transfer while it raises its format level.
        for _ in 0..3 {
            let from = node_of(stage.leader());
            if from != node_of(0) {
                let client = stage.client(0);
                let request =
                    MetaRequest::Members(MembersRequest::TransferLeader { from, to: Some(node_of(0)) });
                stage.run(async move { client.request(&request, STEP_MAX).await }).unwrap();
            }
            stage.pass(2000);
            if stage.leader() == 0 {
                break;
            }
        }
        assert_eq!(stage.leader(), 0);
        stage
    }

    /// Starts a server that waits to be added.
    pub fn start_newcomer(&mut self) {
        let server = Arc::new(Mutex::new(Server {
            election_ms_max: SHORT,
            edit: |_| (),
            source: None,
            keeps_history: false,
        }));
        self.servers.insert(NEWCOMER, server.clone());
        self.hosts.push(Host::new(
            &self.network,
            &format!("meta-{}", NEWCOMER + 1),
            program(NEWCOMER, server),
        ));
        self.hosts[NEWCOMER].start();
        self.until(|stage| stage.status(NEWCOMER));
    }

    pub fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.at += TICK;
            self.network.advance(self.at);
            self.hosts.iter_mut().for_each(|host| host.tick(self.at));
        }
    }

    pub fn until<T>(&mut self, mut look: impl FnMut(&Self) -> Option<T>) -> T {
        let began = self.at;
        loop {
            if let Some(seen) = look(self) {
                return seen;
            }
            assert!(self.at < began + STEP_MAX, "the story does not go on");
            self.pass(5);
        }
    }

    /// Runs `call` on the host of the clients.
    pub fn run<T: Send + 'static>(&mut self, call: impl Future<Output = T> + Send + 'static) -> T {
        self.run_on(META, call)
    }

    pub fn run_on<T: Send + 'static>(
        &mut self,
        host: usize,
        call: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let runtime = self.hosts[host].ask(async { tokio::runtime::Handle::current() }).unwrap();
        let mut task = runtime.spawn(call);
        self.until(|_| (&mut task).now_or_never()).unwrap()
    }

    /// A client that knows the servers from index `first` on.
    pub fn client(&mut self, first: usize) -> Client {
        self.client_with(first, keys::of(KeyRole::Admin))
    }

    pub fn client_with(&mut self, first: usize, key: Option<Key>) -> Client {
        let options = ClientOptions { connect_timeout: STEP_MAX, ..ClientOptions::default() };
        let addresses =
            Vec::from_iter(self.servers.range(first..).map(|(index, _)| address_of(node_of(*index))));
        self.run(async move { Client::connect_with_key(&addresses, options, key).await }).unwrap()
    }

    pub fn status(&self, server: usize) -> Option<ServerStatus> {
        let source = self.servers[&server].lock().source.clone()?;
        self.hosts[server].ask(async move { source.server().await })
    }

    /// The first trouble or note of a server with this code.
    pub fn finding(&self, server: usize, code: HealthCode) -> Option<Finding> {
        let source = self.servers[&server].lock().source.clone()?;
        self.hosts[server].ask(async move { source.server().await })?.finding(code).cloned()
    }

    /// Waits until a running server leads.
    pub fn leader(&mut self) -> usize {
        let leads = |status: ServerStatus| status.meta.unwrap().raft_state == RaftState::Leader;
        self.until(|stage| (0..META).find(|server| stage.status(*server).is_some_and(leads)))
    }

    pub fn set_round_trip(&self, millis: u64) {
        let latency = Duration::from_millis(millis / 2);
        self.network.set_quality(LinkQuality { latency_min: latency, latency_max: latency, lost_of_1000: 0 });
    }
}

//! Stories about the timers of consensus: leases stay exact when the timers differ or a voter restarts, and a
//! distant voter counts. Each story has three metadata servers of its own, and no other faults.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use pohmelfs::client::{Client, ClientOptions};
use pohmelfs::config::{MetaConfig, Peer};
use pohmelfs::meta::MetaServer;
use pohmelfs::net::simulated::{LinkQuality, Network};
use pohmelfs::types::{ROOT_INODE, SetAttr};
use pohmelfs::wire::members::MembersRequest;
use pohmelfs::wire::message::MetaRequest;
use pohmelfs::wire::status::{ServerStatus, StatusSource};

use super::cluster::{META, address_of, meta_addresses, node_of};
use super::host::{Host, Program, TICK};

/// Values of `election_ms_max`: the default, and one whose leases last three seconds.
const SHORT: u64 = 400;
const LONG: u64 = 4000;
/// No step of a story takes this long.
const STEP_MAX: Duration = Duration::from_secs(60);

/// What a story shares with the program of one server.
struct Server {
    election_ms_max: u64,
    source: Option<Arc<dyn StatusSource>>,
}

/// The hosts of the servers, and after them one for the clients.
struct Stage {
    network: Network,
    hosts: Vec<Host>,
    servers: [Arc<Mutex<Server>>; META],
    at: Duration,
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
        let (own, server) = (peer(index), server.clone());
        let mut config = MetaConfig {
            node: own.node,
            name: own.name,
            listen: format!("10.0.0.{}:7000", index + 1),
            advertise: own.address,
            directory: "/meta".into(),
            peers: (0..META).map(peer).collect(),
            ..MetaConfig::example()
        };
        config.timers.election_ms_max = server.lock().election_ms_max;
        Box::pin(async move {
            let running = MetaServer::start_with_key(disk, config, None).await.unwrap();
            server.lock().source = Some(running.status_source());
            panic!("{}", running.failed().await);
        })
    })
}

impl Stage {
    /// A cluster that server 0 leads.
    fn new(seed: u64, timers: [u64; META]) -> Self {
        super::seeded::hold(seed);
        pohmelfs::runtime::simulated::simulate(seed);
        let network = Network::install();
        let servers =
            timers.map(|election_ms_max| Arc::new(Mutex::new(Server { election_ms_max, source: None })));
        let host = |i: usize| Host::new(&network, &format!("meta-{}", i + 1), program(i, servers[i].clone()));
        let mut hosts: Vec<Host> = (0..META).map(host).collect();
        hosts.push(Host::new(&network, "clients", Box::new(|_disk| Box::pin(std::future::pending()))));
        hosts.iter_mut().for_each(Host::start);
        let mut stage = Self { network, hosts, servers, at: Duration::ZERO };
        stage.pass(timers[0] + 2000);
        let from = node_of(stage.leader());
        if from != node_of(0) {
            let client = stage.client(0);
            let request = MetaRequest::Members(MembersRequest::TransferLeader { from, to: Some(node_of(0)) });
            stage.run(async move { client.request(&request, STEP_MAX).await }).unwrap();
        }
        stage.pass(2000);
        assert_eq!(stage.leader(), 0);
        stage
    }

    fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.at += TICK;
            self.network.advance(self.at);
            self.hosts.iter_mut().for_each(|host| host.tick(self.at));
        }
    }

    fn until<T>(&mut self, mut look: impl FnMut(&Self) -> Option<T>) -> T {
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
    fn run<T: Send + 'static>(&mut self, call: impl Future<Output = T> + Send + 'static) -> T {
        let runtime = self.hosts[META].ask(async { tokio::runtime::Handle::current() }).unwrap();
        let mut task = runtime.spawn(call);
        self.until(|_| (&mut task).now_or_never()).unwrap()
    }

    /// A client that knows the servers from index `first` on.
    fn client(&mut self, first: usize) -> Client {
        let options = ClientOptions { connect_timeout: STEP_MAX, ..ClientOptions::default() };
        self.run(async move { Client::connect_with_key(&meta_addresses()[first..], options, None).await })
            .unwrap()
    }

    fn status(&self, server: usize) -> Option<ServerStatus> {
        let source = self.servers[server].lock().source.clone()?;
        self.hosts[server].ask(async move { source.server().await })
    }

    /// Waits until a running server leads.
    fn leader(&mut self) -> usize {
        let leads = |status: ServerStatus| status.meta.unwrap().raft_state == "leader";
        self.until(|stage| (0..META).find(|server| stage.status(*server).is_some_and(leads)))
    }

    fn set_round_trip(&self, millis: u64) {
        let latency = Duration::from_millis(millis / 2);
        self.network.set_quality(LinkQuality { latency_min: latency, latency_max: latency, lost_of_1000: 0 });
    }

    fn mode(&mut self, client: &Client) -> u32 {
        let client = client.clone();
        self.run(async move { client.getattr(ROOT_INODE).await }).unwrap().mode & 0o7777
    }

    fn set_mode(&mut self, client: &Client, mode: u32) {
        let (client, set) = (client.clone(), SetAttr { mode: Some(mode), ..SetAttr::default() });
        self.run(async move { client.setattr_at(ROOT_INODE, set, false).await }).unwrap();
    }

    /// A reader has a lease from server 0 when `strike` ends that server. The reader must see a change that
    /// the next leader acknowledges.
    fn assert_exact_after(&mut self, strike: impl FnOnce(&mut Self)) {
        let reader = self.client(0);
        for _ in 0..20 {
            self.pass(100);
            self.mode(&reader);
        }
        assert!(self.hosts[META].ask(async { reader.lease_count() }) > Some(0));
        self.network.cut(0, META, true);
        strike(self);
        self.leader();
        let writer = self.client(1);
        self.set_mode(&writer, 0o700);
        assert_eq!(self.mode(&reader), 0o700, "a stale read");
    }
}

#[test]
fn a_leader_with_longer_timers_gives_no_lease_that_outlasts_those_of_its_followers() {
    Stage::new(1, [LONG, SHORT, SHORT]).assert_exact_after(|stage| stage.hosts[0].is_paused = true);
}

/// Server 2 has not heard the leader for long, so only server 1 stands behind the leases. It restarts, with
/// the same timers or with shorter ones.
#[test]
fn a_restarted_voter_and_a_cut_off_one_elect_nobody_while_old_leases_last() {
    for (seed, restarts_with) in [(1, LONG), (2, LONG), (3, SHORT)] {
        let mut stage = Stage::new(seed, [LONG; META]);
        stage.network.cut(0, 2, true);
        stage.pass(LONG);
        stage.assert_exact_after(|stage| {
            stage.hosts[..2].iter_mut().for_each(Host::kill);
            *stage.servers[1].lock() = Server { election_ms_max: restarts_with, source: None };
            stage.hosts[1].start();
            let began = stage.at;
            stage.leader();
            assert!(stage.at - began >= Duration::from_millis(LONG), "a leader after {:?}", stage.at - began);
        });
    }
}

#[test]
fn two_voters_that_are_80_ms_apart_keep_one_leader() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.set_round_trip(80);
    stage.hosts[0].kill();
    let client = stage.client(1);
    let term = |stage: &Stage| stage.status(1).unwrap().meta.unwrap().term;
    let first = term(&stage);
    for mode in 0o700..0o705 {
        stage.pass(3000);
        stage.set_mode(&client, mode);
        assert_eq!((stage.mode(&client), term(&stage)), (mode, first));
    }
    assert_eq!(stage.status(1).unwrap().troubles, []);
}

#[test]
fn a_longer_round_trip_is_a_trouble_that_names_the_timers_to_set() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.set_round_trip(120);
    let trouble = stage.until(|stage| stage.status(0)?.troubles.pop());
    assert!(trouble.what.contains("round trip") && trouble.what.contains("takes 12"), "{trouble:?}");
    assert!(trouble.hint.contains("heartbeat_ms = 150"), "{trouble:?}");
}

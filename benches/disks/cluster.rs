//! Twelve data servers, a metadata server and a host for clients, in one thread under a simulated clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use pohmelfs::cli::Operator;
use pohmelfs_base::types::{NodeAddress, NodeId, Orders, Timestamp};
use pohmelfs_base::wire::metric::DATA_LISTED;
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_base::wire::status::StatusSource;
use pohmelfs_client::{Client, ClientOptions};
use pohmelfs_config::{DataConfig, MetaConfig, Peer};
use pohmelfs_data::DataServer;
use pohmelfs_meta::MetaServer;
use pohmelfs_transport::net::simulated::{Line, Network};
use pohmelfs_transport::runtime::simulated::{run_for, set_wall_clock};
use tokio::runtime::{Builder, Runtime};

use super::disk::{DISKS, Disks, SCALE, Spindle};

pub const SERVERS: usize = 12;
const META: usize = SERVERS;
const CLIENTS: usize = SERVERS + 1;
/// How far the hosts advance at a time, while blocks move and otherwise. A message takes at least that long.
pub const FINE: Duration = Duration::from_millis(2);
pub const COARSE: Duration = Duration::from_millis(50);
/// A wait fails after this much simulated time.
const WAIT_MAX: Duration = Duration::from_secs(900);

/// All disks of a cluster, and its time.
pub struct Image(Vec<Disks>, Duration);

impl Image {
    pub fn empty(disk_len: u64) -> Self {
        let disks = (0..SERVERS).map(|_| Disks::new(disk_len)).chain([Disks::new(1 << 40)]);
        Self(disks.collect(), Duration::ZERO)
    }
}

type SharedSource = Arc<Mutex<Option<Arc<dyn StatusSource>>>>;

pub struct Cluster {
    network: Network,
    runtimes: Vec<Option<Runtime>>,
    /// The status of each data server that has started.
    sources: Vec<SharedSource>,
    pub disks: Vec<Disks>,
    pub at: Duration,
}

pub fn node(server: usize) -> NodeId {
    NodeId(101 + server as u64)
}

fn address(host: usize) -> String {
    format!("host-{host}:7000")
}

impl Cluster {
    /// Starts all servers from `image`. Disks and links take no time until [`Cluster::slow_down`].
    pub fn boot(image: &Image, scrub: Duration) -> Self {
        let mut cluster = Self {
            network: Network::install(),
            runtimes: (0..=CLIENTS).map(|_| None).collect(),
            sources: (0..SERVERS).map(|_| Arc::default()).collect(),
            disks: image.0.iter().map(Disks::image).collect(),
            at: image.1,
        };
        for host in 0..=CLIENTS {
            cluster.network.add_host(&format!("host-{host}"));
        }
        cluster.power_on(CLIENTS, async {});
        cluster.start_meta();
        (0..SERVERS).for_each(|server| cluster.start_data(server, scrub));
        cluster.pass(Duration::from_secs(8));
        cluster
    }

    pub fn image(&self) -> Image {
        Image(self.disks.iter().map(Disks::image).collect(), self.at)
    }

    /// Short blocks never reach the servers' limit of bytes a second, so the links enforce it. The limit of a
    /// server with a dead disk is below 10 Gbit/s.
    pub fn slow_down(&self) {
        let bits = (8 * Orders::RATE_PER_DISK * (DISKS as u64 - 1)).min(10_000_000_000);
        let line =
            Line { bits_per_second: bits / u64::from(SCALE), latency: Duration::ZERO, queue: 3 * FINE };
        for server in 0..SERVERS {
            self.network.set_line(server, Some(line));
            self.disks[server].0.lock().is_timed = true;
        }
    }

    fn power_on(&mut self, host: usize, program: impl Future<Output = ()> + Send + 'static) {
        self.network.power_on(host);
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        self.runtimes[host].insert(runtime).spawn(program);
    }

    /// See [`super::disk::State::power_off`] for `changed`.
    pub fn power_off(&mut self, server: usize, changed: usize) {
        self.network.run_as(server);
        self.network.power_off(server);
        *self.sources[server].lock() = None;
        self.runtimes[server] = None;
        self.disks[server].0.lock().power_off(changed);
    }

    fn start_meta(&mut self) {
        let mut config = MetaConfig {
            node: 1,
            name: "meta".into(),
            listen: format!("10.0.0.{}:7000", META + 1),
            advertise: address(META),
            directory: "/meta".into(),
            peers: vec![Peer { node: 1, name: "meta".into(), address: address(META), http: String::new() }],
            ..MetaConfig::example()
        };
        config.timers.repair_ms = config.timers.down_ms;
        let disks = Arc::new(self.disks[META].clone());
        self.power_on(META, async move {
            panic!(
                "{}",
                MetaServer::start(disks, config, None, BTreeMap::new()).await.unwrap().failed().await
            );
        });
    }

    /// `scrub` is the period of the scrub; zero switches it off.
    pub fn start_data(&mut self, server: usize, scrub: Duration) {
        let mut config = DataConfig {
            node: node(server).0,
            name: format!("data-{server}"),
            listen: format!("10.0.0.{}:7000", server + 1),
            advertise: address(server),
            http_listen: String::new(),
            http_advertise: String::new(),
            meta_servers: vec![address(META)],
            directories: (0..DISKS).map(|disk| format!("/{disk}").into()).collect(),
            mode: Default::default(),
            mirror_count: 0,
            domain: format!("host-{server}"),
            reserve_bytes: 0,
            ..DataConfig::example()
        };
        config.timers.scrub_ms = scrub.as_millis().try_into().unwrap();
        let disks = Arc::new(self.disks[server].clone());
        let source = self.sources[server].clone();
        self.power_on(server, async move {
            let server = DataServer::start(disks, config, None, None).await.unwrap();
            *source.lock() = Some(server.status_source());
            std::future::pending::<()>().await;
        });
    }

    pub fn has_started(&self, server: usize) -> bool {
        self.sources[server].lock().is_some()
    }

    /// The records that the running data servers have listed since they started.
    pub fn listed(&self) -> u64 {
        let counters = self.sources.iter().filter_map(|source| Some(source.lock().as_ref()?.counters()));
        counters.flatten().filter(|(name, _)| *name == DATA_LISTED).map(|(_, count)| count).sum()
    }

    /// A sum over the working disks of a server.
    pub fn sum(&self, server: usize, of: fn(&Spindle) -> u64) -> u64 {
        self.disks[server].0.lock().spindles.iter().filter(|spindle| !spindle.is_dead).map(of).sum()
    }

    /// Advances by `tick` until `is_done`, and returns how long that took.
    pub fn until(&mut self, tick: Duration, mut is_done: impl FnMut(&Self) -> bool) -> Duration {
        let began = self.at;
        while !is_done(self) {
            assert!(self.at < began + WAIT_MAX, "the work does not end: RUST_LOG=info shows the logs");
            self.at += tick;
            self.network.advance(self.at);
            set_wall_clock(Timestamp(1_780_000_000_000_000_000 + i64::try_from(self.at.as_nanos()).unwrap()));
            for (host, runtime) in self.runtimes.iter().enumerate() {
                self.network.run_as(host);
                runtime.iter().for_each(|runtime| run_for(runtime, tick));
            }
        }
        self.at - began
    }

    pub fn pass(&mut self, time: Duration) {
        let end = self.at + time;
        self.until(COARSE, |cluster| cluster.at >= end);
    }

    /// Runs `call` on the host of the clients.
    pub fn run<T: Send + 'static>(&mut self, call: impl Future<Output = T> + Send + 'static) -> T {
        let task = self.runtimes[CLIENTS].as_ref().unwrap().spawn(call);
        self.until(FINE, |_| task.is_finished());
        task.now_or_never().unwrap().unwrap()
    }

    pub fn order(&mut self, order: Order) {
        self.run(async move {
            Operator::new(&[NodeAddress(address(META))], None).order(order).await.map(drop).unwrap()
        });
    }
}

/// A client without a cache of blocks.
pub async fn connect() -> Client {
    let options = ClientOptions { cache_max: 0, ..ClientOptions::default() };
    Client::connect_with_key(&[NodeAddress(address(META))], options, None).await.unwrap()
}

//! A cluster with two sites that a story or a seed drives step by step: faults, orders and judges.
//!
//! Holds: each fault, order, leader and state is printed with its time, and a failure adds the leader's view,
//! the state of each voter and the last error of each writer.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use futures::FutureExt;
use pohmelfs_base::types::sites::{Site, SiteOrder, SiteState};
use pohmelfs_base::types::{Erasure, FilesOrder, NodeState, Policy, StorageClass, TierOrder, TierRule};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::{Order, Ordered};
use pohmelfs_base::wire::sites::{SitesRequest, SitesView};
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_base::wire::status::{ClusterStatus, Health, MetaStatus};
use pohmelfs_client::Client;
use pohmelfs_kit::judges::invariants::{Watch, whole_namespace};
use pohmelfs_kit::judges::{keys, workload};
use pohmelfs_transport::net::simulated::{HostId, Line, Network};
use pohmelfs_transport::runtime;
use tokio::task::JoinHandle;

use super::ledger::{self, Kind, Ledger};
use super::machines::{CLIENTS, Inventory, LOCKERS, OUTSIDE, SPARE, Shape, Sources, TIE_BREAKER};
use crate::host::{Host, TICK};
use crate::stage::STEP_MAX;

/// The longest pause that the loss of a site or of the link may cost.
pub const PAUSE_MAX: Duration = Duration::from_secs(15);
pub const PATIENT: Duration = Duration::from_secs(30);
const QUEUE: Duration = Duration::from_millis(5);
const SLOW: Line = Line { bits_per_second: 6_000_000, latency: Duration::from_millis(5), queue: QUEUE };
const FAR: Line = Line { bits_per_second: 100_000_000, latency: Duration::from_millis(25), queue: QUEUE };

pub fn about_sites(order: SiteOrder) -> MetaRequest {
    MetaRequest::Sites(SitesRequest::Order(order))
}

pub struct World {
    pub shape: Shape,
    pub network: Network,
    pub ledger: Ledger,
    pub at: Duration,
    /// The host of the last leader that was seen.
    pub leader: HostId,
    pub sources: Sources,
    pub inventory: Inventory,
    seed: u64,
    hosts: Vec<Host>,
    watch: Watch,
    admin: Option<Client>,
    /// The writers that each site runs while it has power.
    pub kinds: Vec<Kind>,
}

impl World {
    /// A cluster whose servers are all up.
    pub fn new(seed: u64, shape: Shape) -> Self {
        crate::seeded::hold(seed);
        runtime::simulated::simulate(seed);
        shape.has_keys.then(keys::begin);
        let network = Network::install();
        let sources = Sources::default();
        let inventory = Inventory::default();
        let hosts = Vec::from_iter((0..=OUTSIDE).map(|host| match host {
            0..=SPARE => Host::new(
                &network,
                &format!("meta-{}", host + 1),
                shape.program(host, sources.clone(), inventory.clone()),
            ),
            _ => Host::new(
                &network,
                &format!("clients-{host}"),
                Box::new(|_disk| Box::pin(std::future::pending())),
            ),
        }));
        let ledger = Ledger::default();
        let watch = Watch::default();
        let at = Duration::ZERO;
        let kinds = Vec::new();
        let mut world = Self {
            shape,
            network,
            ledger,
            at,
            leader: SPARE,
            seed,
            hosts,
            sources,
            inventory,
            watch,
            admin: None,
            kinds,
        };
        let servers = shape.founders().chain(shape.has_data_apart.then_some(SPARE));
        world.start(&Vec::from_iter(servers.chain(CLIENTS).chain([OUTSIDE])));
        let count = shape.founders().flat_map(|host| shape.data_servers(host)).count();
        let admin = world.run(OUTSIDE, "the start of all data servers", async move {
            let admin = workload::connect("operator", &shape.addresses()).await;
            while admin.map().data.values().filter(|server| server.state == NodeState::Up).count() < count {
                runtime::sleep(Duration::from_millis(100)).await;
                workload::until_done(|| admin.refresh_map()).await;
            }
            admin
        });
        world.spawn(OUTSIDE, world.ledger.clone().keep_watching(admin.clone()));
        world.admin = Some(admin);
        world.await_health_ok();
        world
    }

    pub fn admin(&self) -> Client {
        self.admin.clone().unwrap()
    }

    #[track_caller]
    pub fn fail(&self, what: &str) -> ! {
        for (host, meta) in self.voters() {
            println!(
                "meta-{}: {} in term {}, applied {}",
                host + 1,
                meta.raft_state,
                meta.term,
                meta.applied
            );
        }
        let notes = self.ledger.0.lock();
        println!("the leader's view at {:?}: {:?}", notes.view.0, notes.view.1);
        notes.errors.iter().for_each(|(writer, error)| println!("last error of {writer:?} {error}"));
        notes.acks.iter().rev().take(6).for_each(|(at, ack)| println!("acknowledged at {at:?}: {ack:?}"));
        panic!("seed {}:\n{what}\nat {:?}, in {:?}", self.seed, self.at, self.shape);
    }

    /// The figures of a run that has passed.
    pub fn summary(&self, fault_count: usize) -> String {
        let notes = self.ledger.0.lock();
        let mut trace = DefaultHasher::new();
        format!("{:?} {:?}", notes.acks, self.network.counts()).hash(&mut trace);
        format!(
            "{} records, {} reads, {fault_count} faults, {:.1} s, trace {:016x}",
            notes.acks.len(),
            notes.read_count,
            self.at.as_secs_f64(),
            trace.finish()
        )
    }

    pub fn has_power(&self, host: HostId) -> bool {
        self.hosts[host].is_running()
    }

    fn voters(&self) -> Vec<(HostId, MetaStatus)> {
        let sources = self.sources.lock().clone();
        let asked = sources.into_iter().filter_map(|(host, source)| {
            Some((host, self.hosts[host].ask(async move { source.server().await })?.meta?))
        });
        asked.collect()
    }

    /// Checks the rules that hold at all times.
    pub fn look(&mut self) {
        let voters = self.voters();
        let mut broken = self.ledger.0.lock().broken.clone();
        for (host, meta) in &voters {
            broken.extend(self.watch.look(&self.hosts[*host].name, meta));
        }
        broken.extend(
            self.hosts.iter().filter(|host| host.has_ended()).map(|host| format!("{} has ended", host.name)),
        );
        if !broken.is_empty() {
            self.fail(&broken.join("\n"));
        }
        let leaders = voters.iter().filter(|(_, meta)| meta.raft_state == RaftState::Leader);
        if let Some((host, meta)) = leaders.max_by_key(|(_, meta)| meta.term)
            && std::mem::replace(&mut self.leader, *host) != *host
        {
            self.ledger.tell(&format!("    meta-{} leads in term {}", host + 1, meta.term));
        }
    }

    pub fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.at += TICK;
            self.ledger.0.lock().now = self.at;
            self.network.advance(self.at);
            self.hosts.iter_mut().for_each(|host| host.tick(self.at));
            if self.at.as_millis().is_multiple_of(100) {
                self.look();
            }
        }
    }

    #[track_caller]
    pub fn until<T>(&mut self, what: &str, look: impl FnMut(&Self) -> Option<T>) -> T {
        self.within(STEP_MAX, what, look)
    }

    #[track_caller]
    pub fn within<T>(&mut self, span: Duration, what: &str, mut look: impl FnMut(&Self) -> Option<T>) -> T {
        let began = self.at;
        loop {
            if let Some(seen) = look(self) {
                return seen;
            }
            if self.at > began + span {
                self.fail(&format!("waited in vain for {what}, since {began:?}"));
            }
            self.pass(2);
        }
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        host: HostId,
        call: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.hosts[host].ask(async { tokio::runtime::Handle::current() }).unwrap().spawn(call.boxed())
    }

    #[track_caller]
    pub fn join<T>(&mut self, what: &str, mut task: JoinHandle<T>) -> T {
        match self.until(what, |_| (&mut task).now_or_never()) {
            Ok(value) => value,
            Err(error) => self.fail(&format!("{what} failed: {error}")),
        }
    }

    #[track_caller]
    pub fn run<T: Send + 'static>(
        &mut self,
        host: HostId,
        what: &str,
        call: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let task = self.spawn(host, call);
        self.join(what, task)
    }
}

/// Faults.
impl World {
    fn tell_of(&self, what: &str, hosts: &[HostId]) {
        let names = Vec::from_iter(hosts.iter().map(|host| self.hosts[*host].name.as_str()));
        self.ledger.tell(&format!("{what}: {}", names.join(", ")));
    }

    pub fn start(&mut self, hosts: &[HostId]) {
        self.tell_of("start", hosts);
        hosts.iter().for_each(|host| self.hosts[*host].start());
        for site in Site::BOTH.into_iter().filter(|site| hosts.contains(&CLIENTS[site.index()])) {
            self.start_writers_in(site);
        }
    }

    pub fn power_off(&mut self, hosts: &[HostId]) {
        self.tell_of("power cut", hosts);
        self.sources.lock().retain(|host, _| !hosts.contains(host));
        hosts.iter().for_each(|host| self.hosts[*host].power_off(runtime::random_u64()));
    }

    pub fn kill(&mut self, hosts: &[HostId]) {
        self.tell_of("kill", hosts);
        self.sources.lock().retain(|host, _| !hosts.contains(host));
        hosts.iter().for_each(|host| self.hosts[*host].kill());
    }

    /// Destroys a site with its disks and its clients.
    pub fn wipe(&mut self, site: Site) {
        self.ledger.tell(&format!("site {site:?} is wiped"));
        let room = self.shape.room(site);
        self.power_off(&room);
        room.into_iter().for_each(|host| self.hosts[host].new_disk());
    }

    /// The pairs of hosts between which packets cross the link from `site`.
    fn crossings(&self, site: Site) -> Vec<(HostId, HostId)> {
        let [here, there] =
            [site, site.other()].map(|site| [self.shape.room(site), vec![LOCKERS[site.index()]]].concat());
        here.into_iter().flat_map(|from| there.iter().map(move |to| (from, *to))).collect()
    }

    /// From now on, the link drops what these sites send, and nothing else.
    pub fn cut(&self, senders: &[Site]) {
        self.ledger.tell(&format!("the link drops the packets of {senders:?}"));
        for site in Site::BOTH {
            for (from, to) in self.crossings(site) {
                self.network.cut(from, to, senders.contains(&site));
            }
        }
    }

    pub fn cut_from_tie_breaker(&self, site: Site, is_cut: bool) {
        self.ledger.tell(&format!("site {site:?} is cut from the tie-breaker: {is_cut}"));
        for host in self.shape.room(site) {
            self.network.cut(host, TIE_BREAKER, is_cut);
            self.network.cut(TIE_BREAKER, host, is_cut);
        }
    }

    /// The bytes that have crossed the link, in either direction.
    pub fn crossed_len(&self) -> u64 {
        let pairs = Site::BOTH.into_iter().flat_map(|site| self.crossings(site));
        pairs.map(|(from, to)| self.network.sent_len_to(from, to)).sum()
    }

    pub fn set_slow(&self, site: Site, is_slow: bool) {
        self.ledger.tell(&format!("site {site:?} is slow: {is_slow}"));
        for host in self.shape.machines(site) {
            self.network.set_line(host, is_slow.then_some(SLOW));
        }
    }

    /// Makes a round trip to the tie-breaker take 50 ms.
    pub fn move_tie_breaker_away(&self) {
        self.network.set_line(TIE_BREAKER, Some(FAR));
    }
}

/// The operator and the clients.
impl World {
    /// Repeats an order until it is judged. Returns the reason of a refusal.
    #[track_caller]
    pub fn refusal(&mut self, request: MetaRequest) -> Option<String> {
        let admin = self.admin();
        let what = format!("{request:?}");
        self.ledger.tell(&what);
        self.run(OUTSIDE, &what, async move {
            loop {
                match admin.request(&request, PATIENT).await.unwrap() {
                    MetaReply::Ordered(Ordered::Later) => {}
                    MetaReply::Ordered(Ordered::Done | Ordered::Already) => return None,
                    MetaReply::Ordered(Ordered::Refused(reason)) => return Some(reason),
                    other => panic!("{other:?}"),
                }
                runtime::sleep(Duration::from_millis(100)).await;
            }
        })
    }

    #[track_caller]
    pub fn order(&mut self, request: MetaRequest) {
        if let Some(reason) = self.refusal(request) {
            self.fail(&format!("the last order is refused: {reason}"));
        }
    }

    pub fn client(&mut self, site: Site, call_timeout: Duration) -> Client {
        self.run(CLIENTS[site.index()], "a new client", ledger::connect(self.shape, site, call_timeout))
    }

    /// Starts a writer of each kind and a reader in both sites.
    pub fn start_writers(&mut self, kinds: &[Kind]) {
        for (kind, site) in kinds.iter().flat_map(|kind| Site::BOTH.map(|site| (*kind, site))) {
            let admin = self.admin();
            let dir =
                self.run(
                    OUTSIDE,
                    "mkdir",
                    async move { admin.mkdir(kind.dir(site), 0o777).await.unwrap().inode },
                );
            if kind == Kind::Coded {
                let erasure =
                    StorageClass::coded(2, 2).map(|class| Erasure::On { class, cold_ms: Erasure::ON_WRITE });
                let old = Policy::default();
                let new = Policy { erasure, ..Policy::default() };
                self.order(MetaRequest::Order(Order::Files(FilesOrder::Policy { dir, old, new })));
            } else if kind == Kind::Fast {
                // The files of one site move on to the standard tier.
                let rule = Some(TierRule::Fast { cold_ms: (site == Site::Second).then_some(2000) });
                let class = StorageClass::fast(2 * self.shape.each);
                self.order(MetaRequest::SetTier(TierOrder { dir, rule, class }));
            }
        }
        self.kinds = kinds.to_vec();
        Site::BOTH.into_iter().for_each(|site| self.start_writers_in(site));
        self.await_writes(&Site::BOTH);
    }

    fn start_writers_in(&self, site: Site) {
        let shape = self.shape;
        let kinds = self.kinds.clone();
        let ledger = self.ledger.clone();
        if kinds.is_empty() {
            return;
        }
        self.spawn(CLIENTS[site.index()], async move {
            let shared = ledger::connect(shape, site, PATIENT).await;
            for kind in kinds {
                let client = if kind == Kind::Packed {
                    ledger::connect(shape, site, PATIENT).await
                } else {
                    shared.clone()
                };
                tokio::spawn(ledger.clone().keep_writing(client, site, kind));
            }
            ledger.keep_reading(shared, site).await;
        });
    }

    /// Writes the next version of a file, and returns as soon as that is acknowledged.
    #[track_caller]
    pub fn write(&mut self, site: Site, path: &str, len: usize) {
        let client = self.client(site, PATIENT);
        let ledger = self.ledger.clone();
        let write = ledger.begin(site, Kind::Block, path, len);
        let own = client.clone();
        let host = CLIENTS[site.index()];
        self.run(host, &format!("the write of {path}"), async move {
            Box::pin(ledger.write(&own, write)).await.unwrap()
        });
        self.spawn(host, async move { client.close().await });
    }
}

/// Judges.
impl World {
    /// Waits for a view that is asked for from now on, and fits.
    #[track_caller]
    pub fn await_view(&mut self, what: &str, fits: impl Fn(Option<&SitesView>) -> bool) -> Option<SitesView> {
        let began = self.at;
        self.until(what, |world| {
            let notes = world.ledger.0.lock();
            (notes.view.0 > began && fits(notes.view.1.as_ref())).then(|| notes.view.1.clone())
        })
    }

    #[track_caller]
    pub fn view(&mut self) -> Option<SitesView> {
        self.await_view("an answer of the leader", |_| true)
    }

    #[track_caller]
    pub fn await_state(&mut self, state: SiteState) {
        self.await_view(&format!("{state:?}"), |view| view.is_some_and(|view| view.sites.state == state));
    }

    /// Also waits until no server is silent, so that the state is not just about to change.
    #[track_caller]
    pub fn await_in_step(&mut self) {
        self.await_view("the sites to get in step", |view| {
            view.is_some_and(|view| view.sites.state == SiteState::InStep && view.silent.is_empty())
        });
    }

    pub fn status(&mut self) -> ClusterStatus {
        let admin = self.admin();
        self.run(OUTSIDE, "the status", async move {
            let reply = admin.request(&MetaRequest::Status, PATIENT).await.unwrap();
            let MetaReply::Status(json) = reply else { panic!("{reply:?}") };
            serde_json::from_str::<ClusterStatus>(&json).unwrap()
        })
    }

    #[track_caller]
    pub fn await_health_ok(&mut self) {
        let deadline = self.at + STEP_MAX;
        loop {
            let status = self.status();
            if status.health == Health::Ok {
                return;
            }
            if self.at > deadline {
                self.fail(&format!("all servers run, but the health is not ok: {:?}", status.reasons));
            }
            self.pass(200);
        }
    }

    /// True if `site` has synced an inline write and a block that both began after `since`.
    pub fn has_written(&self, site: Site, since: Duration) -> bool {
        let notes = self.ledger.0.lock();
        [Kind::Inline, Kind::Block].into_iter().all(|kind| {
            let mut recent = notes.acks.iter().rev().take_while(|(at, _)| *at > since);
            recent.any(|(_, ack)| ack.site == site && ack.kind == kind && ack.began > since)
        })
    }

    #[track_caller]
    pub fn await_writes(&mut self, sites: &[Site]) {
        let since = self.at;
        self.until(&format!("writes in {sites:?}"), |world| {
            sites.iter().all(|site| world.has_written(*site, since)).then_some(())
        });
    }

    /// Call this just after a fault. Returns the site whose writers go on.
    #[track_caller]
    pub fn await_winner(&mut self) -> Site {
        let since = self.at;
        let winner = self.until("a site to go on", |world| {
            Site::BOTH.into_iter().find(|site| world.has_written(*site, since))
        });
        let what = format!("site {winner:?} goes on after {:?}", self.at - since);
        if self.at > since + PAUSE_MAX {
            self.fail(&format!("the pause is longer than {PAUSE_MAX:?}: {what}"));
        }
        self.ledger.tell(&what);
        winner
    }

    /// Call this before the link heals. Until one site goes on alone, a tie-breaker that hands the lead over
    /// may carry a journaled write of either site to both.
    #[track_caller]
    pub fn judge_cut(&self, since: Duration) {
        let acks = self.ledger.acks_after(since);
        let Some((won, first)) = acks.iter().find(|(_, ack)| ack.kind == Kind::Block) else { return };
        let mut others = acks.iter().filter(|(_, ack)| ack.site != first.site);
        if let Some((at, other)) = others.find(|(_, ack)| ack.kind == Kind::Block || ack.began > *won) {
            self.fail(&format!(
                "both sites go on during a cut: {first:?} at {won:?}, and {other:?} at {at:?}"
            ));
        }
    }

    /// A new client in `site` reads each file that has an acknowledged write.
    #[track_caller]
    pub fn read_all(&mut self, site: Site) {
        let paths = BTreeSet::from_iter(self.ledger.0.lock().acks.iter().map(|(_, ack)| ack.path.clone()));
        let client = self.client(site, PATIENT);
        let reads = Vec::from_iter(paths.into_iter().map(|path| {
            let ledger = self.ledger.clone();
            let client = client.clone();
            let own = path.clone();
            (path, self.spawn(CLIENTS[site.index()], async move { ledger.read(&client, &own).await }))
        }));
        for (path, read) in reads {
            if let Err(error) = self.join(&format!("the read of {path}"), read) {
                let (at, ack) = self.ledger.last_ack(&path);
                self.fail(&format!("an acknowledged write is lost: {ack:?} at {at:?}: {error}"));
            }
        }
        self.spawn(CLIENTS[site.index()], async move { client.close().await });
    }

    /// Reads all files in `site`, and checks the namespace.
    #[track_caller]
    pub fn verify(&mut self, site: Site) {
        self.read_all(site);
        let admin = self.admin();
        let broken = self.run(OUTSIDE, "the check", async move { whole_namespace::broken(&admin).await });
        self.ledger.0.lock().broken.extend(broken);
        self.look();
    }

    /// Wipes `site`. The other one must go on by itself, and have everything.
    #[track_caller]
    pub fn outlive(&mut self, site: Site) {
        self.wipe(site);
        self.set_slow(site.other(), false);
        if !self.kinds.is_empty() {
            self.await_winner();
        }
        self.await_state(SiteState::Only(site.other()));
        self.verify(site.other());
    }
}

//! One run: a cluster, clients, faults, and the verdict.
//!
//! ```text
//! clients call, faults strike ──> all faults end ──> last calls return ──> judges look ──> verdict
//! ```
//!
//! Holds: the same seed and plan give the same run. The hash `Verdict::trace` lets a test check this.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use pohmelfs_base::types::{Name, ROOT_INODE};
use pohmelfs_kit::judges::invariants::{
    Watch, map_names_the_voters, removed_serve_nobody, true_health, whole_namespace, whole_replicas,
    whole_roll,
};
use pohmelfs_kit::judges::{Clock, copies, judge, keys, objects, snapshots, tenants};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, DATA, META, address_of, meta_addresses};
use super::delegations;
use super::distant::DistantReader;
use super::effects;
use super::faults::{self, Disturbance, Fault, Timed};
use super::features::Feature::{self, *};
use super::features::{DISK_SEEDS, Features};
use super::host::Program;
use super::progress::{self, Prober};
use super::roll::Standing;
use super::workload::{self, Work};
use super::{
    delegation_outage, disasters, editors, large_files, lease_stories, lockers, mappers, members, mirror,
    moves, rewrites, rights, sharers, sleepers, slowness, sublessees, versions,
};

/// Time between two checks of the metadata servers' status.
const LOOK_EVERY: Duration = Duration::from_millis(25);
/// The same while `sublessees` waits for a sublease, which the next update may collect.
const LURK_EVERY: Duration = Duration::from_millis(4);
/// After all faults have ended, all calls must return within this time. A single call or connection attempt
/// may take up to half a minute.
const QUIET_WITHIN: Duration = Duration::from_secs(120);
/// The client number under which the judge reads the files at the end of a run.
const JUDGE: u32 = 1_000;
/// Time at which the faults begin, and at which they end.
const FAULTS_FROM: Duration = Duration::from_millis(300);
const FAULTS_UNTIL: Duration = Duration::from_secs(12);

/// Runs with this seed or a higher one also include clients that are cut off or paused, fast clocks,
/// combinations of faults, and all kinds of calls. Lower seeds have none of these additions, so that a seed
/// which once broke a rule still produces the same faults.
pub const FULL_FROM: u64 = 1 << 32;

/// The plan of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub clients: u32,
    pub calls: usize,
    pub disturbances: Vec<Disturbance>,
    pub features: Features,
}

impl Plan {
    /// The plan of a seed.
    pub fn of(seed: u64) -> Self {
        let mut dice = StdRng::seed_from_u64(seed);
        let clients = dice.random_range(2..=5);
        let calls_max = if DISK_SEEDS.contains(&seed) { 200 } else { 700 };
        let calls = dice.random_range(100..=calls_max);
        let mut disturbances = faults::plan(&mut dice, clients, FAULTS_FROM, FAULTS_UNTIL);
        let features = Features::of(seed);
        let from = FAULTS_FROM;
        let to = FAULTS_UNTIL;
        if features.has(Newcomers) {
            disturbances.extend(members::plan(seed, clients, from, to));
        }
        if seed >= FULL_FROM {
            disturbances.extend(faults::cut_clients(seed, clients, from, to));
            disturbances.extend(faults::stop_clients(seed, clients, from, to));
            disturbances.push(faults::fast_clocks(seed, META + DATA + clients as usize));
            disturbances.extend(faults::forgetful_voter(seed, from, to));
        }
        if features.has(Ambushes) {
            disturbances.extend(faults::ambushes(seed, from, to));
        }
        if features.has(MuchRot) {
            disturbances.push(faults::much_rot(seed, faults::rotten(&disturbances), from, to));
        }
        if features.has(NewDisk) {
            disturbances.push(faults::new_disk(seed, faults::rotten(&disturbances), from, to));
        }
        if features.has(Moves) {
            let moves = moves::plan(seed, faults::rotten(&disturbances), from, to).into_iter();
            disturbances.push(moves.map(|(at, event)| Timed { at, fault: Fault::Moves(event) }).collect());
        }
        if features.has(Tiers) {
            let events = super::tiers::plan(seed, from, to).into_iter();
            disturbances.push(events.map(|(at, event)| Timed { at, fault: Fault::Moves(event) }).collect());
        }
        if features.has(Moves) && features.has(LateReturn) {
            let (host, off, on) = moves::late_return(seed, from, to);
            let faults = [(off, Fault::PowerOff(host, seed)), (on, Fault::Start(host))];
            disturbances.push(faults.map(|(at, fault)| Timed { at, fault }).into());
        }
        disturbances.extend(features.has(Delegations).then(|| delegations::stop_one(seed, from, to)));
        disturbances.extend(features.has(SilentSublessee).then(|| faults::silent_sublessee(seed, from, to)));
        let mut hosts = Vec::from_iter((META + DATA..).take(clients as usize));
        // `run` adds the hosts in this order: clients, newcomers, the prober, sleepers, sharers, lockers.
        let mut next = META + DATA + hosts.len() + usize::from(features.has(Newcomers)) * members::NEWCOMERS;
        if features.has(Progress) {
            disturbances.extend(progress::plan(seed, &disturbances, from, to));
            hosts.push(next);
            next += 1;
        }
        if features.has(Sleepers) {
            disturbances.extend(sleepers::plan(seed, next, from, to));
            hosts.push(next);
            next += 1;
        }
        if features.has(Sharers) {
            disturbances.extend(sharers::plan(seed, next, from, to));
            hosts.push(next);
            next += 1;
        }
        if features.has(Lockers) {
            disturbances.extend(lockers::plan(seed, next, from, to));
            hosts.extend([next, next + 1]);
        }
        if features.has(LargeFiles) {
            disturbances.extend(large_files::plan(seed, to));
        }
        disturbances.extend(slowness::plan(seed, &features, &hosts, from, to));
        Self { seed, clients, calls, disturbances, features }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    /// A disaster strikes when the disks are fast again, and takes as long as all faults before it.
    fn ends_in_disaster(&self) -> bool {
        self.seed >= FULL_FROM && !DISK_SEEDS.contains(&self.seed)
    }
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Verdict {
    /// Rules that were broken; empty if the run passed.
    pub broken: Vec<String>,
    /// Number of recorded calls, and how many of them have an unknown outcome.
    pub calls: usize,
    pub unknown: usize,
    /// Number of records that the clients wrote to files, and number of reads of these files.
    pub records: usize,
    pub reads: usize,
    /// Simulated time that the run took.
    pub took: Duration,
    /// How many times the status of a metadata server was checked.
    pub looks: u64,
    /// How many questions for records followers answered, and how many of these followers were silenced.
    pub on_sublease: u64,
    pub silenced: u32,
    /// How long each update took that the judge of progress awaited.
    pub progress: Vec<Duration>,
    /// Orders of operators, and their outcome.
    pub orders: Vec<String>,
    /// Servers that gave up and were started again, with the reason.
    pub gave_up: Vec<(String, String)>,
    /// Hash of everything that the run observed: equal runs have equal hashes.
    pub trace: u64,
}

/// Runs `plan` in this thread.
pub fn run(plan: &Plan) -> Verdict {
    super::seeded::hold(plan.seed);
    pohmelfs_transport::runtime::simulated::simulate(plan.seed);
    pohmelfs_transport::runtime::simulated::set_tiny_caches(plan.has(TinyCaches));
    plan.has(Keys).then(keys::begin);
    pohmelfs_base::namespace::edits::lower_bounds(if plan.has(LongEdits) { 1 } else { usize::MAX });
    let has_moves = plan.disturbances.iter().flatten().any(|timed| matches!(timed.fault, Fault::Moves(_)));
    let has_rewrites = plan.has(Rewrites);
    let mut running = Running::new(Cluster::new(has_moves, plan.features.clone()));
    let work = work_of(plan, &running.cluster);
    for host in 0..running.cluster.hosts.len() {
        running.cluster.start(host);
    }
    let delegations = delegations::Delegations::default();
    for number in 0..plan.clients {
        running.cluster.add(&format!("client-{number}"), client(number, plan, &work, &delegations));
    }
    if plan.has(Newcomers) {
        for _ in 0..members::NEWCOMERS {
            running.cluster.newcomer();
        }
    }
    let prober = plan.has(Progress).then(|| running.cluster.add("prober", running.prober.program(&work)));
    let seed = plan.seed;
    let shared = work.clone();
    let sleepers = move || sleepers::run(seed, shared.clone(), FAULTS_UNTIL);
    let mut stories =
        Vec::from_iter(plan.has(Sleepers).then(|| ("sleepers", running.begin("sleepers", sleepers))));
    let shared = work.clone();
    let sharers = move || sharers::run(seed, shared.clone(), FAULTS_UNTIL);
    stories.extend(plan.has(Sharers).then(|| ("sharers", running.begin("sharers", sharers))));
    let locks = lockers::History::default();
    if plan.has(Lockers) {
        stories.extend(running.start_lockers(seed, &work, &locks));
    }
    if has_rewrites {
        let program = move || rewrites::change_policies(FAULTS_UNTIL);
        running.cluster.add("operator", Box::new(move |_disk| Box::pin(program())));
    }
    stories.extend(running.start_stories(plan, &work));
    let shared = work.clone();
    let mappers = move || mappers::run(seed, shared.clone(), FAULTS_UNTIL);
    stories.extend(plan.has(Mappers).then(|| ("mappers", running.begin("mappers", mappers))));
    let is_over = Arc::new(AtomicBool::new(false));
    let of_health = (plan.seed >= FULL_FROM).then(|| running.watch_health(is_over.clone()));
    running.strike_and_mend(plan, &work);
    prober.into_iter().for_each(|host| running.cluster.hosts[host].kill());
    if has_moves {
        running.end_moves();
    }
    stories.iter().for_each(|(name, found)| running.collect(name, found));
    is_over.store(true, Ordering::Relaxed);
    of_health.iter().for_each(|found| running.collect("judge of health", found));
    if plan.has(Delegations) {
        running.ask("judge of the holders", move || delegations.clone().judge());
    }
    if plan.has(Lockers) {
        running.ask("judge of the lockers", move || locks.clone().judge());
    }
    if plan.has(Versions) {
        let versions = running.versions.clone();
        running.ask("judge of the versions", move || Box::pin(versions.clone().judge()));
    }
    running.judge(&work);
    if plan.has(Newcomers) {
        running.judge_removed();
        running.judge_clients();
    } else if plan.ends_in_disaster() && !has_moves {
        running.verdict.broken.extend(disasters::strike(&mut running.cluster, plan.seed, has_rewrites).err());
    }
    running.end(&work)
}

/// The work that the clients of a run share.
fn work_of(plan: &Plan, cluster: &Cluster) -> Work {
    let clock = cluster.shared.clock.clone();
    let clock = Clock::new(move || clock.load(Ordering::Relaxed));
    let work = Work::new(clock, meta_addresses(), ROOT_INODE, plan.clients, plan.calls, FAULTS_UNTIL);
    match plan.seed {
        ..FULL_FROM => work.with_first_calls(),
        _ if plan.has(AccessTimes) => work.with_access_times(),
        _ => work,
    }
}

/// The program of client `number`.
fn client(number: u32, plan: &Plan, work: &Work, delegations: &delegations::Delegations) -> Program {
    let shared = (work.clone(), delegations.clone());
    let seed = plan.seed;
    let has_holders = plan.has(Delegations);
    Box::new(move |_disk| {
        let (work, delegations) = shared.clone();
        Box::pin(async move {
            if has_holders {
                // The history does not record the calls of holders, so the judges could not explain the
                // results of recorded calls in the same run. Therefore the usual workload makes no calls.
                work.stop();
                Box::pin(delegations.run(number, seed, FAULTS_UNTIL)).await;
            }
            workload::run(number, seed, work).await;
        })
    })
}

fn all_ended(work: &Work, plan: &Plan) -> bool {
    work.ended.lock().len() == plan.clients as usize
}

/// The broken rules that a program has found; `None` while the program runs.
type Found = Arc<Mutex<Option<Vec<String>>>>;

struct Running {
    cluster: Cluster,
    watch: Watch,
    prober: Prober,
    versions: versions::Versions,
    verdict: Verdict,
    trace: DefaultHasher,
    looked: Duration,
}

impl Running {
    fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            watch: Watch::default(),
            prober: Prober::default(),
            versions: versions::Versions::default(),
            verdict: Verdict::default(),
            trace: DefaultHasher::new(),
            looked: Duration::ZERO,
        }
    }

    /// Runs the cluster until `is_done` returns true or the time `limit` has passed. Checks the status of the
    /// servers meanwhile. Returns the last result of `is_done`.
    fn go_on(&mut self, limit: Duration, is_done: impl Fn() -> bool) -> bool {
        let until = self.cluster.at + limit;
        while self.cluster.at < until && !is_done() {
            self.cluster.tick();
            let pause = if self.cluster.sublessees.planned.is_some() { LURK_EVERY } else { LOOK_EVERY };
            if self.cluster.at >= self.looked + pause {
                self.looked = self.cluster.at;
                self.look();
            }
        }
        is_done()
    }

    /// Carries out the faults of the plan, ends them, and waits for the open calls and orders.
    fn strike_and_mend(&mut self, plan: &Plan, work: &Work) {
        let mut faults: Vec<Timed> = plan.disturbances.iter().flatten().cloned().collect();
        faults.sort_by_key(|timed| timed.at);
        let mut delay = Duration::ZERO;
        for Timed { at, fault } in faults {
            let wait = (at + delay).saturating_sub(self.cluster.at);
            self.go_on(wait, || false);
            match fault {
                Fault::KillClient(number) => drop(work.ended.lock().insert(number)),
                Fault::AwaitProgress => delay += self.await_progress(),
                _ => {}
            }
            faults::strike(&mut self.cluster, &fault);
        }
        self.go_on(Duration::from_secs(1), || all_ended(work, plan));
        faults::mend_all(&mut self.cluster);
        if !self.go_on(QUIET_WITHIN, || all_ended(work, plan)) {
            self.verdict
                .broken
                .push(format!("clients hang: calls are still open {QUIET_WITHIN:?} after all was mended"));
        }
        let roll = self.cluster.roll.clone();
        self.go_on(QUIET_WITHIN, || roll.is_settled());
        self.verdict
            .broken
            .extend(roll.open().iter().map(|order| format!("all is mended, and it is not done: {order}")));
    }

    /// Runs the cluster until a new update has completed, as long as a majority is connected. Returns the
    /// time that has passed.
    fn await_progress(&mut self) -> Duration {
        let prober = self.prober.clone();
        let began = self.cluster.at;
        prober.ask();
        while progress::has_majority(&self.cluster, &prober) {
            if self.go_on(LOOK_EVERY, || prober.is_done()) {
                effects::note(Progress);
                self.verdict.progress.push(self.cluster.at - began);
                break;
            }
            if self.cluster.at > began + progress::WITHIN {
                let until = self.cluster.at;
                let error = prober.last_error();
                self.verdict.broken.push(format!(
                    "a majority is connected, but no update completes: from {began:?} to {until:?}, {error:?}"
                ));
                break;
            }
        }
        self.cluster.at - began
    }

    fn look(&mut self) {
        let looks = self.cluster.looks();
        self.cluster.roll.look(&looks);
        sublessees::look(&mut self.cluster, &looks);
        for look in looks {
            effects::look(&look);
            let name = &look.name;
            let meta = &look.meta;
            (name, meta.term, &meta.raft_state, meta.applied, &meta.state_hash).hash(&mut self.trace);
            if let Some(broken) = self.watch.look(name, meta)
                && !self.verdict.broken.contains(&broken)
            {
                self.verdict.broken.push(broken);
            }
        }
    }

    /// Runs `program` on a host of its own. The program returns a list of broken rules, which is added to the
    /// verdict.
    fn ask<P>(&mut self, name: &str, program: impl Fn() -> P + 'static)
    where
        P: Future<Output = Vec<String>> + Send + 'static,
    {
        let found = self.begin(name, program);
        self.collect(name, &found);
    }

    /// Starts `program` on a host of its own.
    fn begin<P>(&mut self, name: &str, program: impl Fn() -> P + 'static) -> Found
    where
        P: Future<Output = Vec<String>> + Send + 'static,
    {
        let found = Found::default();
        let told = found.clone();
        self.cluster.add(
            name,
            Box::new(move |_disk| {
                let told = told.clone();
                let program = program();
                Box::pin(async move {
                    let found = program.await;
                    *told.lock() = Some(found);
                })
            }),
        );
        found
    }

    /// Waits for the end of a program. The program returns a list of broken rules, which is added to the
    /// verdict.
    fn collect(&mut self, name: &str, found: &Found) {
        if !self.go_on(QUIET_WITHIN, || found.lock().is_some()) {
            self.verdict.broken.push(format!("the servers do not answer the {name}"));
        }
        self.verdict.broken.extend(found.lock().take().unwrap_or_default());
    }

    fn watch_health(&mut self, is_over: Arc<AtomicBool>) -> Found {
        self.begin("judge of health", move || {
            let is_over = is_over.clone();
            async move { true_health::watch(&meta_addresses(), || is_over.load(Ordering::Relaxed)).await }
        })
    }

    fn start_lockers(
        &mut self,
        seed: u64,
        work: &Work,
        history: &lockers::History,
    ) -> Vec<(&'static str, Found)> {
        let start = |(machine, name)| {
            let work = work.clone();
            let history = history.clone();
            let program = move || lockers::run(seed, machine, work.clone(), history.clone(), FAULTS_UNTIL);
            (name, self.begin(name, move || program().map(|()| Vec::new())))
        };
        lockers::MACHINES.into_iter().enumerate().map(start).collect()
    }

    /// Starts the programs that run beside the clients, and returns those that report broken rules.
    ///
    /// Most of them make changes that the history does not record, so the judges could not explain the
    /// results of the usual workload. Therefore they take part only in runs with holders, where that workload
    /// is off.
    fn start_stories(&mut self, plan: &Plan, work: &Work) -> Vec<(&'static str, Found)> {
        let mut stories = Vec::new();
        macro_rules! begin_if {
            ($is_wanted:expr, $name:literal, $program:expr) => {
                stories.extend($is_wanted.then(|| ($name, self.begin($name, $program))));
            };
        }
        if plan.has(Keys) {
            // Beside the confined client, the signing key is replaced only once, so that its tokens stay
            // valid.
            let count = if plan.has(Delegations) { 1 } else { 5 };
            let program = move || rights::replace_signing_keys(count, FAULTS_UNTIL);
            self.cluster.add("operator", Box::new(move |_disk| Box::pin(program())));
        }
        begin_if!(plan.has(Keys) && plan.has(Delegations), "confined client", || rights::use_bounds(
            FAULTS_UNTIL
        ));
        if plan.has(Delegations) {
            let seed = plan.seed;
            let distant = DistantReader::start(&mut self.cluster);
            begin_if!(true, "stories", move || lease_stories::run(seed, FAULTS_UNTIL, distant.clone()));
            let network = self.cluster.network.clone();
            let host = self.cluster.hosts.len();
            begin_if!(true, "cut-off holder", move || delegation_outage::run(network.clone(), host));
        }
        let destages = plan.seed >= FULL_FROM;
        let paged = work.clone();
        begin_if!(destages, "destaging", move || super::destaging::run(paged.clone(), FAULTS_UNTIL));
        let small = work.clone();
        let work = work.clone();
        begin_if!(plan.has(Packs), "packs", move || super::packs::run(small.clone(), FAULTS_UNTIL));
        let [of_editors, of_crowd, of_disks] = [work.clone(), work.clone(), work.clone()];
        begin_if!(plan.has(LongEdits), "editors", move || editors::run(of_editors.clone(), FAULTS_UNTIL));
        begin_if!(plan.has(Crowd), "crowd", move || editors::crowd(of_crowd.clone(), FAULTS_UNTIL));
        begin_if!(plan.has(LargeFiles), "large files", move || large_files::run(work.clone(), FAULTS_UNTIL));
        let servers = meta_addresses;
        let span = FAULTS_UNTIL;
        begin_if!(plan.has(Tiers), "tiers", move || super::tiers::change_tiers(span));
        begin_if!(plan.has(Quotas), "tenants", move || tenants::run(servers(), "/tenants".into(), span));
        begin_if!(plan.has(Snapshots), "snapshots", move || snapshots::run(
            servers(),
            "/past/files".into(),
            span
        ));
        begin_if!(plan.has(Objects), "gateways", move || objects::run(servers(), "/bucket".into(), span));
        begin_if!(plan.has(Copies), "backup", move || copies::run(servers(), "/copies".into(), span));
        begin_if!(
            plan.has(Mirror),
            "mirror",
            move || async move { Box::pin(mirror::run(span)).await.broken }
        );
        let versions = self.versions.clone();
        let locks_stay = !plan.has(Newcomers);
        begin_if!(plan.has(Versions), "versions", move || Box::pin(versions.clone().run(span, locks_stay)));
        begin_if!(plan.has(BusyDisks), "busy disks", move || super::busy_disks::run(of_disks.clone(), span));
        stories
    }

    /// Waits for the end of all moves, and then switches off the removed data servers for good.
    fn end_moves(&mut self) {
        let hosts = META..META + DATA;
        let lost: Vec<_> =
            hosts.clone().filter(|host| !self.cluster.is_in_service(*host)).map(moves::node_of).collect();
        let removed = Arc::new(Mutex::new(Vec::new()));
        let told = removed.clone();
        self.ask("judge of the moves", move || {
            let lost = lost.clone();
            let told = told.clone();
            async move { Vec::from_iter(moves::ended(&lost).await.map(|nodes| *told.lock() = nodes).err()) }
        });
        hosts
            .filter(|host| removed.lock().contains(&moves::node_of(*host)))
            .for_each(|host| self.cluster.lose(host));
    }

    /// After all faults have ended, checks the namespace and the files through each voter. Then checks the
    /// replicas, the cluster map and the roles of the servers.
    fn judge(&mut self, work: &Work) {
        let voters = self.cluster.roll.all(Standing::Voter);
        let asked = work.clone();
        self.ask("judge", move || {
            let work = asked.clone();
            let voters = voters.clone();
            async move {
                let mut broken = Vec::new();
                for address in voters.iter().map(|node| address_of(*node)) {
                    let client = workload::connect("judge", std::slice::from_ref(&address)).await;
                    broken.extend(whole_namespace::broken(&client).await);
                    for file in work.files.all() {
                        if let Err(error) = file.read(&client, &work.clock, JUDGE).await {
                            broken.push(format!(
                                "file {} cannot be read through {address}: {error}",
                                file.name
                            ));
                        }
                    }
                    client.close().await;
                }
                let client = workload::connect("judge", &meta_addresses()).await;
                broken.extend(whole_replicas::broken(&client).await);
                let voters = voters.iter().map(|node| (*node, address_of(*node))).collect();
                broken.extend(map_names_the_voters::broken(&client, &voters).await);
                client.close().await;
                broken
            }
        });
        // Now that no client makes calls, all servers must reach the same index and know their roles.
        let mut broken = Vec::new();
        for _ in 0..200 {
            self.go_on(Duration::from_millis(100), || false);
            let looks = self.cluster.looks();
            let statuses: Vec<_> = looks.iter().map(|look| (look.node, &look.meta)).collect();
            broken = whole_roll::broken(&self.cluster.roll.all(Standing::Voter), &statuses);
            if broken.is_empty() {
                break;
            }
        }
        self.verdict.broken.extend(broken);
        self.verdict.broken.extend(self.cluster.roll.broken());
    }

    /// Checks that the removed servers which still run refuse requests that only a member may answer.
    fn judge_removed(&mut self) {
        let removed = self.cluster.roll.all(Standing::Removed).into_iter();
        let up = removed.filter(|node| self.cluster.is_in_service(self.cluster.roll.host(*node)));
        let addresses: Vec<_> = up.map(|node| (node, address_of(node))).collect();
        self.ask("judge of the removed", move || {
            let addresses = addresses.clone();
            async move { removed_serve_nobody::broken(&addresses).await }
        });
    }

    /// A client that knows only the founders must find the current voters, even if founders are down. The
    /// judge kills as many founders as it can while a majority of the voters stays up.
    fn judge_clients(&mut self) {
        let voters = self.cluster.roll.all(Standing::Voter);
        let is_connected = Arc::new(AtomicBool::new(false));
        let may_go_on = Arc::new(AtomicBool::new(false));
        let connected = is_connected.clone();
        let go_on = may_go_on.clone();
        let done = Arc::new(AtomicBool::new(false));
        let does = done.clone();
        self.cluster.add(
            "finder",
            Box::new(move |_disk| {
                let connected = connected.clone();
                let go_on = go_on.clone();
                let does = does.clone();
                Box::pin(async move {
                    let client = workload::connect("finder", &meta_addresses()).await;
                    connected.store(true, Ordering::Relaxed);
                    while !go_on.load(Ordering::Relaxed) {
                        pohmelfs_transport::runtime::sleep(LOOK_EVERY).await;
                    }
                    let name = Name::new(b"finder").unwrap();
                    let made = client.mkdir_at(ROOT_INODE, name, 0o755).await;
                    does.store(made.is_ok(), Ordering::Relaxed);
                })
            }),
        );
        self.go_on(QUIET_WITHIN, || is_connected.load(Ordering::Relaxed));
        let spare = voters.len().saturating_sub(1) / 2;
        let hosts = voters.iter().map(|node| self.cluster.roll.host(*node));
        let known: Vec<_> = hosts.filter(|host| *host < META).take(spare).collect();
        known.into_iter().for_each(|host| self.cluster.kill(host));
        may_go_on.store(true, Ordering::Relaxed);
        if !self.go_on(QUIET_WITHIN, || done.load(Ordering::Relaxed)) {
            self.verdict.broken.push(format!("a client does not find the voters, now {voters:?}"));
        }
    }

    fn end(mut self, work: &Work) -> Verdict {
        let history = std::mem::take(&mut *work.history.lock());
        self.verdict.broken.extend(judge(&history));
        self.verdict.broken.extend(work.files.broken());
        (self.verdict.records, self.verdict.reads) = work.files.counts();
        (self.verdict.records, self.verdict.reads).hash(&mut self.trace);
        for call in history.calls() {
            call.to_string().hash(&mut self.trace);
        }
        self.verdict.calls = history.calls().len();
        self.verdict.unknown = history.calls().iter().filter(|call| call.outcome().is_none()).count();
        self.verdict.took = self.cluster.at;
        self.verdict.looks = self.watch.looks;
        self.verdict.on_sublease = self.cluster.sublessees.answer_count;
        self.verdict.silenced = self.cluster.sublessees.silenced_count;
        self.verdict.orders = self.cluster.roll.orders();
        self.verdict.gave_up = self.cluster.shared.gave_up.lock().clone();
        format!("{:?}", self.cluster.network.counts()).hash(&mut self.trace);
        self.verdict.trace = self.trace.finish();
        self.verdict
    }
}

//! A random model of what the health `ok` promises: any one disk, machine or domain may be lost.
//!
//! A seed draws a layout and policies. Clients write all the time, while machines and domains reboot. At
//! a random moment at which the health is `ok`, and no note names a chosen risk, one part is destroyed. Then
//! every synced file must be read, and a write under each policy must succeed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use pohmelfs_base::types::{Erasure, FilesOrder, Policy, StorageClass};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_base::wire::status::{ClusterStatus, Health};
use pohmelfs_config::{DataConfig, DirectoryMode};
use pohmelfs_kit::content_of;
use pohmelfs_transport::net::simulated::{HostId, Line};
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::{META, meta_addresses, operator_at};
use super::stage::{SHORT, STEP_MAX, Stage};

/// The domain of each machine.
const LAYOUTS: [&str; 8] = ["aabb", "aabb", "aaabbb", "aaabbb", "aab", "aabc", "abc", "abcd"];
/// Replicas and write rule.
const RULES: [(u8, u8); 9] = [(3, 2), (3, 2), (3, 2), (4, 2), (4, 2), (4, 2), (4, 3), (2, 2), (2, 1)];
const DISKS: [&str; 2] = ["/disk1", "/disk2"];
/// The first has the policy of the cluster, and the second may have one of its own.
const DIRS: [&str; 2] = ["/plain", "/special"];
/// The line of each machine in a far domain. A writer has its other answers long before theirs.
const FAR: Line =
    Line { bits_per_second: 1_000_000, latency: Duration::from_millis(5), queue: Duration::from_millis(5) };

struct Model {
    stage: Stage,
    dice: StdRng,
    layout: &'static str,
    /// The path and the length of each file whose write has returned.
    synced: Arc<Mutex<Vec<(String, usize)>>>,
    has_ended: Arc<AtomicBool>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut stage = Stage::new(seed, [SHORT; META]);
        let mut dice = StdRng::seed_from_u64(seed);
        let layout = *LAYOUTS.choose(&mut dice).unwrap();
        let mirrors = dice.random_bool(0.25);
        println!("seed {seed}: domains {layout}, mirrors: {mirrors}");
        for (number, domain) in (1..).zip(layout.chars()) {
            stage.start_data(number, |config: &mut DataConfig| {
                config.domain = domain.into();
                config.directories = DISKS.map(Into::into).into();
                if mirrors {
                    config.mode = DirectoryMode::Mirror;
                    config.mirror_count = 2;
                }
            });
        }
        stage.pass(3000);
        Self { stage, dice, layout, synced: Arc::default(), has_ended: Arc::default() }
    }

    fn hosts_of(&self, domain: char) -> Vec<HostId> {
        self.layout.match_indices(domain).map(|(machine, _)| META + 1 + machine).collect()
    }

    fn any_machine(&mut self) -> HostId {
        META + 1 + self.dice.random_range(0..self.layout.len())
    }

    fn any_domain(&mut self) -> Vec<HostId> {
        let domain = *self.layout.as_bytes().choose(&mut self.dice).unwrap();
        self.hosts_of(domain.into())
    }

    /// The cluster may refuse a policy. The promise is about those that it has accepted.
    fn set_policies(&mut self) {
        let [of_cluster, of_dir] = [(); 2].map(|()| {
            let (replicas, rule) = *RULES.choose(&mut self.dice).unwrap();
            Policy { replica_count: Some(replicas), durable_min: Some(rule), ..Policy::default() }
        });
        let erasure =
            StorageClass::coded(2, 1).map(|class| Erasure::On { class, cold_ms: Erasure::ON_WRITE });
        let new = match self.dice.random_range(0..6) {
            0 => Policy { erasure, ..Policy::default() },
            1 | 2 => of_dir,
            _ => Policy::default(),
        };
        let client = self.stage.client(0);
        self.stage.run(async move {
            client.mkdir(DIRS[0], 0o755).await.unwrap();
            let dir = client.mkdir(DIRS[1], 0o755).await.unwrap().inode;
            let Policy { replica_count, durable_min, .. } = of_cluster;
            let of_dir = FilesOrder::Policy { dir, old: Policy::default(), new };
            for order in [Order::Policy { replica_count, durable_min }, Order::Files(of_dir)] {
                print!("{order:?}: ");
                println!("{:?}", operator_at(&meta_addresses()).order(order).await);
            }
        });
    }

    fn start_writers(&mut self) {
        for dir in DIRS {
            let client = self.stage.client(0);
            let synced = self.synced.clone();
            let has_ended = self.has_ended.clone();
            let writer = async move {
                for number in (0..u32::MAX).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                    let len = 5000 + usize::try_from(runtime::random_below(100_000)).unwrap();
                    let path = format!("{dir}/{number}");
                    if client.write(&path, content_of(&path, len)).await.is_ok() {
                        synced.lock().push((path, len));
                    }
                    runtime::sleep(Duration::from_millis(runtime::random_below(1500))).await;
                }
            };
            self.stage.run(async move { drop(tokio::spawn(writer)) });
        }
    }

    /// Outages leave blocks with too few copies, and groups that lie in one domain.
    fn disturb(&mut self) {
        for _ in 0..self.dice.random_range(0..3) {
            self.stage.pass(self.dice.random_range(0..2000));
            let hosts = if self.dice.random() { self.any_domain() } else { vec![self.any_machine()] };
            let millis = self.dice.random_range(200..8000);
            println!("{:?}: hosts {hosts:?} are off for {millis} ms", self.stage.at);
            hosts.iter().for_each(|host| self.stage.hosts[*host].power_off(millis));
            self.stage.pass(millis);
            hosts.iter().for_each(|host| self.stage.hosts[*host].start());
        }
        if self.dice.random() {
            println!("{:?}: domain b is far", self.stage.at);
            self.hosts_of('b').into_iter().for_each(|host| self.stage.network.set_line(host, Some(FAR)));
        }
        self.stage.pass(self.dice.random_range(0..4000));
    }

    fn await_ok(&mut self) -> ClusterStatus {
        let began = self.stage.at;
        loop {
            let server = self.dice.random_range(0..META);
            let source = self.stage.servers[&server].lock().source.clone().unwrap();
            let runtime = self.stage.hosts[server].ask(async { tokio::runtime::Handle::current() }).unwrap();
            let mut survey = runtime.spawn(async move { source.cluster().await });
            let report = self.stage.until(|_| (&mut survey).now_or_never()).unwrap().unwrap();
            if report.health == Health::Ok {
                return report;
            }
            assert!(self.stage.at < began + 2 * STEP_MAX, "all servers run, but: {:?}", report.findings);
            // The writers fill the far lines, so a repair may not get through.
            if self.stage.at > began + Duration::from_secs(5) {
                self.hosts_of('b').into_iter().for_each(|host| self.stage.network.set_line(host, None));
            }
            self.stage.pass(self.dice.random_range(0..500));
        }
    }

    /// A machine or a domain may take one voter with it.
    fn destroy_one_part(&mut self) {
        let mut hosts = match self.dice.random_range(0..6) {
            0 => {
                let host = self.any_machine();
                let disk = DISKS.choose(&mut self.dice).unwrap();
                println!("{:?}: {disk} of host {host} dies", self.stage.at);
                return self.stage.hosts[host].disk.fail_below(disk.as_ref(), Some(rustix::io::Errno::IO));
            }
            1 => vec![self.any_machine()],
            _ => self.any_domain(),
        };
        hosts.extend(Some(self.dice.random_range(0..=META)).filter(|voter| *voter < META));
        println!("{:?}: hosts {hosts:?} die", self.stage.at);
        hosts.into_iter().for_each(|host| self.stage.hosts[host].power_off(0));
    }

    fn verify(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
        let client = self.stage.client(0);
        for dir in DIRS {
            let client = client.clone();
            let path = format!("{dir}/after");
            self.synced.lock().push((path.clone(), 70_000));
            let written = self.stage.run(async move { client.write(&path, content_of(&path, 70_000)).await });
            written.unwrap_or_else(|error| panic!("writes do not go on: {error}"));
        }
        let reader = self.stage.client(0);
        let files = self.synced.lock().clone();
        for (path, len) in files {
            let reader = reader.clone();
            self.stage.run(async move {
                let bytes =
                    reader.read(&path).await.unwrap_or_else(|error| panic!("a file is lost: {error}"));
                assert!(bytes == content_of(&path, len), "{path} has other bytes");
            });
        }
    }
}

/// Returns false if the status promised nothing, so that nothing was destroyed.
fn play(seed: u64) -> bool {
    let mut model = Model::new(seed);
    model.set_policies();
    model.start_writers();
    model.disturb();
    if let Some(risk) = model.await_ok().finding(HealthCode::ChosenRisk) {
        println!("{risk}");
        return false;
    }
    model.destroy_one_part();
    model.verify();
    true
}

/// `POHMELFS_FROM` names the first seed, and `POHMELFS_RACES` the number of losses in fives.
#[test]
fn at_health_ok_no_single_loss_takes_a_synced_byte_or_stops_writes() {
    let from = super::number("POHMELFS_FROM").unwrap_or(0);
    let wanted = 5 * super::number("POHMELFS_RACES").unwrap_or(1);
    let mut losses = 0;
    let mut failed = Vec::new();
    for seed in from..from + 5 * wanted {
        // Each run needs a thread of its own, because network and randomness belong to the thread.
        match std::thread::spawn(move || play(seed)).join() {
            Ok(false) => continue,
            Ok(true) => {}
            Err(_) => failed.push(seed),
        }
        losses += 1;
        if losses == wanted {
            break;
        }
    }
    assert!(failed.is_empty(), "seeds {failed:?} broke the promise");
    assert_eq!(losses, wanted, "nearly every layout has a note, so the health promises nothing");
}

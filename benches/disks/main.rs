//! Background work at the size of real disks: the real servers on modelled disks, at two small sizes, and the
//! straight line through both. `scripts/bench-disks` runs it, and benches/README.md has the
//! method.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

mod cluster;
mod disk;

use std::cell::OnceCell;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use futures::future::join_all;
use pohmelfs_base::types::{
    BLOCK_LEN_MAX, Drain, Erasure, FilesOrder, Job, Policy, ROOT_INODE, StorageClass,
};
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_client::OpenOptions;
use pohmelfs_transport::runtime;

use self::cluster::{COARSE, Cluster, FINE, Image, SERVERS, connect, node};
use self::disk::{DISKS, SCALE};

const BLOCK_LEN: u32 = BLOCK_LEN_MAX / SCALE;
/// With three replicas, so many files put one block on each disk for each block of a file.
const FILES: usize = SERVERS * DISKS / 3;
/// The bytes on a disk of 16 TB that is 70 % full, and those of the other jobs.
const DISK_LEN: f64 = 11.2e12;
const JOB_LEN: f64 = 100e12;
const WEEK: Duration = Duration::from_secs(7 * 86_400);
/// Under load, each file has a reader that takes a random block this often: 2 GB/s in all.
const READ_PERIOD: Duration = Duration::from_millis(100);
/// At a power cut, so many writers have just changed a folder of each disk.
const WRITERS: usize = 8;
/// The server that fails, restarts or is drained.
const VICTIM: usize = 0;

#[derive(Parser)]
#[command(
    name = "scripts/bench-disks",
    about = "Extrapolates background work to 12 servers with 12 disks of 16 TB"
)]
struct Args {
    /// Blocks on each disk at the smaller size. The larger one has ten times as many.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(5..=200))]
    blocks: u64,
    /// Measures only the rows that contain one of these words.
    words: Vec<String>,
    /// cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A measurement: `growing + fixed` seconds or records, for `len` bytes.
#[derive(Clone, Copy)]
struct Point {
    len: f64,
    growing: f64,
    fixed: f64,
}

impl Point {
    fn new(short_len: u64, growing: f64) -> Self {
        Self { len: short_len as f64 * f64::from(SCALE), growing, fixed: 0.0 }
    }
}

/// A row: its name, its real size, how it is measured, and how its values are shown.
type Row = (&'static str, f64, fn(&Size) -> Point, fn(f64) -> String);

const ROWS: [Row; 12] = [
    ("cold start after a power cut, time of the disks", DISK_LEN, Size::cold_start, time),
    ("records listed after one reboot", DISK_LEN, Size::listed_after_reboot, count),
    ("records listed in an idle hour", DISK_LEN, Size::listed_when_idle, count),
    ("dead disk", DISK_LEN, |size| dead_disk(size.working(&size.replicas)), time),
    ("dead disk, loaded", DISK_LEN, |size| dead_disk(size.loaded(size.working(&size.replicas))), time),
    ("dead disk, coded 4+2", DISK_LEN, |size| dead_disk(size.working(&size.coded().0)), time),
    ("dead server of 100 TB", JOB_LEN, |size| dead_server(size.working(&size.replicas)), time),
    ("dead server, loaded", JOB_LEN, Size::dead_server_loaded, time),
    ("dead server, coded 4+2", JOB_LEN, |size| dead_server(size.working(&size.coded().0)), time),
    ("draining 100 TB", JOB_LEN, |size| drain(size.working(&size.replicas)), time),
    ("coding 100 TB of files", JOB_LEN, |size| size.coded().1, time),
    ("weekly scrub with a reboot", DISK_LEN, Size::scrub, time),
];

fn main() {
    let Args { blocks, words, .. } = Args::parse();
    let is_wanted = |row: &&Row| words.is_empty() || words.iter().any(|word| row.0.contains(word));
    assert!(ROWS.iter().any(|row| is_wanted(&row)), "no such row among {:?}", ROWS.map(|row| row.0));
    if let Ok(filter) = std::env::var("RUST_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    }
    // A server or a reader that panics must not leave a table.
    std::panic::set_hook(Box::new(|panic| {
        println!("{panic}");
        std::process::exit(1);
    }));
    runtime::simulated::simulate(1);
    let sizes = [blocks, 10 * blocks].map(Size::fill);
    println!(
        "| | {blocks} blocks a disk | {} blocks a disk | extrapolated |\n|---|---|---|---|",
        10 * blocks
    );
    for (name, len, measure, show) in ROWS.iter().filter(is_wanted) {
        let [small, large] = sizes.each_ref().map(measure);
        let slope = (large.growing - small.growing).max(0.0) / (large.len - small.len);
        let [at_small, at_large] = [small, large].map(|point| point.growing + point.fixed);
        let values = [at_small, at_large, at_large + slope * (len - large.len)];
        println!("| {name} | {} |", values.map(show).join(" | "));
    }
}

fn time(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3600.0, "hours"), (60.0, "minutes")];
    let (unit, name) = units.into_iter().find(|(unit, _)| seconds >= 2.0 * unit).unwrap_or((1.0, "s"));
    format!("{:.1} {name}", seconds / unit)
}

fn count(records: f64) -> String {
    format!("{records:.0}")
}

fn policy(erasure: Option<Erasure>) -> Policy {
    Policy { block_len: Some(BLOCK_LEN), erasure, ..Policy::default() }
}

/// A filled cluster of one size. Each row starts from a copy of it.
struct Size {
    /// The blocks on each disk.
    blocks: u64,
    replicas: Image,
    coded: OnceCell<(Image, Point)>,
}

impl Size {
    fn fill(blocks: u64) -> Self {
        let mut cluster =
            Cluster::boot(&Image::empty(blocks * u64::from(BLOCK_LEN) * 10 / 7), Duration::ZERO);
        // Chance fills small disks less evenly than large ones.
        cluster.order(Order::Pause(Job::Rebalance));
        cluster.order(Order::Pause(Job::Shift));
        cluster.order(Order::Files(FilesOrder::Policy {
            dir: ROOT_INODE,
            old: Policy::default(),
            new: policy(None),
        }));
        cluster.run(async move {
            let client = &connect().await;
            let bytes = &Bytes::from(vec![7; usize::try_from(blocks).unwrap() * BLOCK_LEN as usize]);
            let write = |number| async move {
                let file = client.open(format!("/{number}"), OpenOptions::writing()).await.unwrap();
                file.write_at(0, bytes.clone()).await.unwrap();
                file.close().await.unwrap();
            };
            join_all((0..FILES).map(write)).await;
            client.clone().close().await;
        });
        cluster.pass(Duration::from_secs(5));
        assert_eq!(stored(&cluster, 0), 3 * FILES as u64 * blocks);
        Self { blocks, replicas: cluster.image(), coded: OnceCell::new() }
    }

    /// A value for the bytes of one disk.
    fn point(&self, growing: f64) -> Point {
        Point::new(self.blocks * u64::from(BLOCK_LEN), growing)
    }

    /// The period in which the scrub keeps a disk as busy as it keeps a real one in a week.
    fn week(&self) -> Duration {
        WEEK.mul_f64(self.point(0.0).len / DISK_LEN)
    }

    /// A cluster with slow disks, on which the scrub runs.
    fn working(&self, image: &Image) -> Cluster {
        let cluster = Cluster::boot(image, self.week());
        cluster.slow_down();
        cluster
    }

    /// Readers are costly to simulate, so they begin only shortly before the server is given up.
    fn dead_server_loaded(&self) -> Point {
        let mut cluster = self.working(&self.replicas);
        cluster.power_off(VICTIM, 0);
        cluster.pass(Duration::from_secs(7));
        dead_server(self.loaded(cluster))
    }

    fn loaded(&self, mut cluster: Cluster) -> Cluster {
        let blocks = self.blocks;
        cluster.run(async move {
            let client = connect().await;
            for number in 0..FILES {
                let file = client.open(format!("/{number}"), OpenOptions::reading()).await.unwrap();
                tokio::spawn(async move {
                    loop {
                        let offset = runtime::random_below(blocks) * u64::from(BLOCK_LEN);
                        futures::join!(file.read_at(offset, BLOCK_LEN as usize), runtime::sleep(READ_PERIOD))
                            .0
                            .unwrap();
                    }
                });
            }
        });
        cluster.pass(Duration::from_secs(2));
        cluster
    }

    /// The cluster after all files were coded, and the time until the last replica was deleted.
    fn coded(&self) -> &(Image, Point) {
        self.coded.get_or_init(|| {
            let mut cluster = self.working(&self.replicas);
            let count = FILES as u64 * self.blocks;
            let new = policy(StorageClass::coded(4, 2).map(|class| Erasure::On { class, cold_ms: 0 }));
            let end = written(&cluster) + 6 * count;
            cluster.order(Order::Files(FilesOrder::Policy { dir: ROOT_INODE, old: policy(None), new }));
            let seconds =
                copying(&mut cluster, |cluster| written(cluster) >= end && stored(cluster, 0) == 6 * count);
            cluster.pass(Duration::from_secs(5));
            (cluster.image(), Point::new(count * u64::from(BLOCK_LEN), seconds))
        })
    }

    /// A single seek more at one size would be minutes at the real one, so seeks count as fixed.
    fn cold_start(&self) -> Point {
        let mut cluster = Cluster::boot(&self.replicas, Duration::ZERO);
        cluster.slow_down();
        cluster.power_off(VICTIM, WRITERS);
        cluster.start_data(VICTIM, Duration::ZERO);
        let took = cluster.until(COARSE, |cluster| cluster.has_started(VICTIM));
        assert_eq!(cluster.sum(VICTIM, |disk| disk.read_count), 0, "a start has read blocks");
        let streaming: Duration =
            cluster.disks[VICTIM].0.lock().spindles.iter().map(|disk| disk.streaming).sum();
        let growing = streaming.as_secs_f64() / DISKS as f64;
        let len = cluster.sum(VICTIM, |disk| disk.block_len) / DISKS as u64;
        Point { fixed: took.as_secs_f64() - growing, ..Point::new(len, growing) }
    }

    fn listed_after_reboot(&self) -> Point {
        let mut cluster = Cluster::boot(&self.replicas, Duration::ZERO);
        cluster.pass(Duration::from_secs(20));
        cluster.power_off(VICTIM, 0);
        let before = cluster.listed();
        cluster.pass(Duration::from_secs(5));
        cluster.start_data(VICTIM, Duration::ZERO);
        cluster.pass(Duration::from_secs(40));
        self.point((cluster.listed() - before) as f64)
    }

    /// Idle servers repeat their work every ten minutes.
    fn listed_when_idle(&self) -> Point {
        let mut cluster = Cluster::boot(&self.replicas, Duration::ZERO);
        cluster.pass(Duration::from_secs(90));
        let before = cluster.listed();
        cluster.pass(Duration::from_secs(600));
        self.point(6.0 * (cluster.listed() - before) as f64)
    }

    /// The time until a server has read all its blocks, with a power cut in the middle of the period.
    fn scrub(&self) -> Point {
        let mut cluster = Cluster::boot(&self.replicas, Duration::ZERO);
        let restart = |cluster: &mut Cluster| {
            // A start is next to nothing in a week, but would be much of the shortened period.
            cluster.disks[VICTIM].0.lock().is_timed = false;
            cluster.power_off(VICTIM, 0);
            cluster.start_data(VICTIM, self.week());
            cluster.until(COARSE, |cluster| cluster.has_started(VICTIM));
            cluster.slow_down();
        };
        restart(&mut cluster);
        let began = cluster.at;
        cluster.pass(self.week() / 2);
        restart(&mut cluster);
        cluster.until(COARSE, |cluster| cluster.sum(VICTIM, |disk| disk.block_count - disk.read_count) == 0);
        self.point((cluster.at - began).as_secs_f64())
    }
}

/// The replicas and shards on the servers from `first` on.
fn stored(cluster: &Cluster, first: usize) -> u64 {
    (first..SERVERS).map(|server| cluster.sum(server, |disk| disk.block_count)).sum()
}

fn written(cluster: &Cluster) -> u64 {
    cluster.disks.iter().map(|disks| disks.0.lock().written_count).sum()
}

/// The seconds from the next written block until `is_done`.
fn copying(cluster: &mut Cluster, is_done: impl Fn(&Cluster) -> bool) -> f64 {
    let before = written(cluster);
    cluster.until(COARSE, |cluster| written(cluster) > before);
    cluster.until(FINE, is_done).as_secs_f64()
}

fn dead_disk(mut cluster: Cluster) -> Point {
    let all = stored(&cluster, 0);
    let len = cluster.disks[VICTIM].0.lock().spindles[DISKS / 2].block_len;
    cluster.disks[VICTIM].0.lock().spindles[DISKS / 2].is_dead = true;
    Point::new(len, copying(&mut cluster, |cluster| stored(cluster, 0) >= all))
}

fn dead_server(mut cluster: Cluster) -> Point {
    let all = stored(&cluster, 0);
    let len = cluster.sum(VICTIM, |disk| disk.block_len);
    cluster.power_off(VICTIM, 0);
    Point::new(len, copying(&mut cluster, |cluster| stored(cluster, VICTIM + 1) >= all))
}

fn drain(mut cluster: Cluster) -> Point {
    let len = cluster.sum(VICTIM, |disk| disk.block_len);
    cluster.order(Order::Drain(node(VICTIM), Drain::default()));
    Point::new(len, copying(&mut cluster, |cluster| cluster.sum(VICTIM, |disk| disk.block_count) == 0))
}

//! Many clients, each a session of the library with its own connections: the costs that must not grow with
//! their number, and a failover.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use futures::{StreamExt, stream};
use pohmelfs_base::types::{Lock, LockKind, LockOwner, LockRange};
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_kit::until;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::machine::{number_after, seconds, wait};
use crate::ours::{Ours, growth, most, processor_seconds, questions, resident_mib};
use crate::plan::{Build, Plan};
use crate::real_tree::RealTree;
use crate::table::{Table, highest, median};

/// Files of the tree that all clients read.
const READ_COUNT: usize = 200;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let (counts, crowd) = plan.size(([5, 500], 1_000), ([2, 10], 10));
    let columns = counts.map(|count| format!("{count} clients"));
    let method = format!(
        "All clients read {READ_COUNT} files at once, twice. Then they idle while the trash is emptied."
    );
    let mut costs = Table::new(method).ratio(&columns[1], &columns[0]);
    let mut failovers =
        Table::new(format!("{crowd} clients hold leases and a lock each, and the leader is killed."));
    for build in plan.builds() {
        if plan.has("costs") {
            for (count, column) in counts.into_iter().zip(&columns) {
                cost(plan, &build, count, &mut |row, figure| costs.add(row, &build.column(column), figure));
            }
        }
        if plan.has("failover") {
            failover(plan, &build, crowd, &mut |row, figure| {
                failovers.add(row, &build.column("POHMELFS"), figure)
            });
        }
    }
    vec![costs, failovers]
}

fn connect(ours: &Ours, count: usize) -> Vec<Client> {
    wait(stream::iter(0..count).map(|_| ours.cluster.client()).buffered(16).collect())
}

/// Lets all clients work at once, each in a task.
fn each<F: Future<Output: Send + 'static> + Send + 'static>(
    clients: &[Client],
    work: impl Fn(usize, Client) -> F,
) -> Vec<F::Output> {
    let spawn = |(number, client)| tokio::spawn(work(number, client));
    wait(async { try_join_all(clients.iter().cloned().enumerate().map(spawn)).await }).unwrap()
}

/// The bytes that cross the suite's network during `work`, and its seconds.
fn traffic(work: impl FnOnce()) -> (f64, f64) {
    let bytes = || number_after(&std::fs::read_to_string("/proc/self/net/dev").unwrap(), "lo:").unwrap();
    let before = bytes();
    let took = seconds(work);
    (bytes() - before, took)
}

fn cost(plan: &Plan, build: &Build, count: usize, add: &mut dyn FnMut(&str, f64)) {
    let ours = Ours::start(plan, build, 3, 1);
    let mut tree = RealTree::default();
    tree.fill(&ours, plan.size(50_000, 500));
    let clients = connect(&ours, count);
    let files = Vec::from_iter(tree.files().take(READ_COUNT).map(|(dir, name)| (dir, name.clone())));
    let asked = growth(ours.cluster.meta(), questions, || {
        each(&clients, |_, client| {
            let files = files.clone();
            async move {
                for (dir, name) in files.iter().chain(&files) {
                    let inode = client.child(*dir, name).await.unwrap().unwrap().inode;
                    client.get_inode(inode, tokio::io::sink()).await.unwrap();
                }
            }
        });
    });
    add("queries of each reader", asked.iter().sum::<f64>() / count as f64);

    ours.order("trash set / --keep 1d");
    ours.order("fs rm -r /tree");
    // Clients stop renewing leases that they do not use.
    std::thread::sleep(plan.time(5_000));
    let (idle_bytes, idle) = traffic(|| std::thread::sleep(plan.time(10_000)));
    let leader = wait(ours.cluster.leader());
    let (bytes, took) = traffic(|| {
        ours.order("trash empty /tree");
        wait(until("the files to be freed", async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let left = ours.cluster.meta_status(leader).await?.1.inode_count;
            if left == 1 { Ok(()) } else { Err(format!("{left} inodes")) }
        }));
    });
    add("network bytes for a freed file", (bytes - idle_bytes * took / idle) / tree.file_count as f64);
    add("freed files, 1/s", tree.file_count as f64 / took);
    each(&clients, |_, client| client.close());
}

fn failover(plan: &Plan, build: &Build, count: usize, add: &mut dyn FnMut(&str, f64)) {
    let mut ours = Ours::start(plan, build, 3, 1);
    let clients = connect(&ours, count);
    let locks = each(&clients, |number, client| async move {
        client.mkdir(format!("/{number}"), 0o755).await.unwrap();
        let file = client.open(format!("/{number}/lock"), OpenOptions::writing()).await.unwrap();
        let inode = file.inode();
        let owner = LockOwner { kind: LockKind::Flock, id: 1 };
        let lock = Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: true, wait: false };
        client.lock(lock).await.unwrap();
        (file, lock, client.session_id())
    });
    let pause = plan.time(5_000);
    for run in 0..plan.runs(3) {
        std::thread::sleep(pause);
        let spent = growth(ours.cluster.meta(), processor_seconds, || std::thread::sleep(pause));
        add("idle: busiest server, % of a core", 100.0 * highest(&spent) / pause.as_secs_f64());
        add("largest server, MiB", most(ours.cluster.meta(), resident_mib));
        let leader = wait(ours.cluster.leader());
        each(&clients, |number, client| async move { client.stat(format!("/{number}/lock")).await.unwrap() });
        let killed = Instant::now();
        ours.cluster.nodes[leader].kill();
        let pauses = each(&clients, |number, client| async move {
            client.mkdir(format!("/{number}/{run}"), 0o755).await.unwrap();
            killed.elapsed().as_secs_f64()
        });
        add("until half of them have made a directory, s", median(&pauses));
        add("until all have, s", highest(&pauses));
        ours.start_missing();
    }
    // A session that the new leader has not heard from would lapse in this time.
    std::thread::sleep(plan.time(12_000));
    let other = ours.uncached_client();
    let is_lost = |(client, (_, lock, session)): &(&Client, &(_, Lock, _))| {
        client.session_id() != *session || wait(other.test_lock(*lock)).unwrap().is_none()
    };
    add("sessions or locks lost in all runs", clients.iter().zip(&locks).filter(is_lost).count() as f64);
    wait(async { drop(locks) });
}

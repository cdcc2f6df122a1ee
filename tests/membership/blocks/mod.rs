//! Data servers are lost, added and taken out, and the blocks follow: no call fails, and no byte is lost.

mod balance;
mod classes;
mod compaction;
mod directories;
mod domains;
mod drain;
mod failing;
mod images;
mod packs;
mod policies;
mod repair;
mod summaries;
mod tiers;

use std::path::{Path, PathBuf};
use std::time::Duration;

use pohmelfs_base::types::{Level, NodeState};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::{ClusterStatus, Health, WorkStatus};
use pohmelfs_kit::load::{read_all, write_file};
use pohmelfs_kit::{Cluster, Load, Shape, content_of, until};
use serde_json::Value;

/// A data server is lost after two seconds of silence.
fn shape(meta: usize, data: usize) -> Shape {
    Shape { meta, data, meta_timers: "down_ms = 2000\nrepair_ms = 2000\n".into(), ..Shape::default() }
}

async fn start(meta: usize, data: usize) -> Cluster {
    let cluster = Cluster::of(shape(meta, data)).await;
    cluster.at_level(Level::NEWEST.0).await;
    cluster
}

/// Starts one more data server, and waits until it is up.
async fn join(cluster: &mut Cluster) -> usize {
    let index = cluster.prepare_data();
    cluster.nodes[index].start();
    cluster.ready_data(index).await;
    index
}

/// Kills a server and wipes its disk.
fn destroy(cluster: &mut Cluster, index: usize) {
    cluster.nodes[index].kill();
    cluster.nodes[index].wipe();
}

/// Runs a command line of the program; returns its output or its complaint.
fn run(cluster: &Cluster, line: &str) -> Result<String, String> {
    let output = cluster.command(&line.split(' ').collect::<Vec<_>>());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn refused(cluster: &Cluster, line: &str, words: &str) {
    let said = run(cluster, line).unwrap_err();
    assert!(said.contains(words), "{line}: {said}");
}

async fn steady_load(cluster: &Cluster) -> Load {
    let load = Load::writers(cluster, "/load", 2, 100_000).await;
    load.set_rest(Duration::from_millis(100));
    load.progress(3).await;
    load
}

/// Files with known contents: their number and their length.
#[derive(Clone, Copy)]
struct Files(usize, usize);

impl Files {
    async fn write(self, cluster: &Cluster) -> Self {
        let client = cluster.client().await;
        for name in (0..self.0).map(|number| format!("/{number}")) {
            write_file(&client, &name, content_of(&name, self.1).into()).await.unwrap();
        }
        client.close().await;
        self
    }

    async fn compare(self, client: &pohmelfs_client::Client) {
        for name in (0..self.0).map(|number| format!("/{number}")) {
            assert!(read_all(client, &name).await.unwrap() == content_of(&name, self.1), "{name} differs");
        }
    }
}

/// Waits until the status of the job `name`, as `pohmelfs workers` shows it, satisfies `is_wanted`.
async fn work(cluster: &Cluster, name: &str, is_wanted: impl Fn(&WorkStatus) -> bool) {
    until(name, async || {
        let recovery = cluster.cluster_status().await?.recovery.ok_or("no leader")?;
        if recovery.of(name).is_some_and(&is_wanted) { Ok(()) } else { Err(format!("{recovery:?}")) }
    })
    .await;
}

/// Pauses the worker `name`, and waits until every data server shows it as paused.
async fn pause(cluster: &Cluster, name: &str) {
    run(cluster, &format!("workers pause {name}")).unwrap();
    for node in cluster.data() {
        until("the pause", async || {
            let workers = node.status().await?.workers;
            let is_paused = workers.iter().any(|worker| worker.name == name && worker.line == "paused");
            if is_paused { Ok(()) } else { Err(format!("{workers:?}")) }
        })
        .await;
    }
}

async fn healthy(cluster: &Cluster) {
    until("health", async || {
        let status = cluster.cluster_status().await?;
        if status.health == Health::Ok { Ok(()) } else { Err(format!("{:?}", status.reasons)) }
    })
    .await;
}

/// Waits for a reason with this code about the server at `index`.
async fn reason(cluster: &Cluster, code: HealthCode, index: usize) {
    cluster
        .finding_where(code, |reason| reason.nodes.iter().any(|node| node.0 == cluster.nodes[index].id))
        .await;
}

/// True if a note says that the loss of the failure domain of data-2 would harm `subject`.
fn has_chosen_risk(report: &ClusterStatus, subject: &str) -> bool {
    let server = report.data.iter().find(|server| server.name == "data-2").unwrap();
    let mut risks = report.findings.iter().filter(|finding| finding.code() == HealthCode::ChosenRisk);
    risks.any(|risk| risk.subject == subject && risk.nodes.contains(&server.node))
}

/// Waits until the cluster is healthy although the server `index` is down.
async fn repaired(cluster: &Cluster, index: usize) {
    until("the repair", async || {
        let status = cluster.cluster_status().await?;
        let is_down =
            status.data.iter().any(|d| d.name == cluster.nodes[index].name && d.state == NodeState::Down);
        if is_down && status.health == Health::Ok { Ok(()) } else { Err(format!("{:?}", status.reasons)) }
    })
    .await;
}

/// Waits until every block has exactly this many replicas in its group, all good. Returns their total.
async fn whole(cluster: &Cluster, replica_count: u64) -> u64 {
    until("all replicas", async || {
        let report: Value = serde_json::from_str(&run(cluster, "check --deep --json")?).unwrap();
        let wanted = report["blocks"].as_u64().unwrap() * replica_count;
        if report["replicas"]["good"] == wanted { Ok(wanted) } else { Err(report.to_string()) }
    })
    .await
}

/// Waits until the disks hold `count` replicas in all.
async fn stored(cluster: &Cluster, count: u64) {
    until(&format!("{count} replicas on the disks"), async || {
        let counts: Vec<usize> = cluster.data().iter().map(|node| block_files(&node.dir).len()).collect();
        if counts.iter().sum::<usize>() as u64 == count { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}

fn block_files(dir: &Path) -> Vec<PathBuf> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    list(dir.join("blocks")).flat_map(list).collect()
}

/// Flips a bit in every block of a server.
fn rot(dir: &Path) {
    for path in block_files(dir) {
        let mut bytes = std::fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }
}

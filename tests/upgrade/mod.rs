//! Metadata servers that run different versions of the program work together in one cluster of real
//! processes. The cluster uses only what all these versions know. Once the last server is upgraded, an
//! operator raises the format level. From then on, a program that is too old says so and does no harm.
//!
//! A server can pretend to be another program (`POHMELFS_PRETEND`, only in builds for tests): it states the
//! other program's versions, but still runs the current code. The module `before` uses a real older program
//! instead.

mod before;
mod jobs;
mod migration;
mod rolling;
mod strangers;

use pohmelfs_kit::{Cluster, Shape, until};
use serde_json::Value;

/// A program that does not know the served level. Such servers talk only to each other.
const TOO_OLD: &str = "0.6.0,1-7,1-2";
/// The last release.
const OLDER: &str = "0.7.0,1-8,1-2";
/// An imaginary future program, which knows format levels 1 to 99 and protocol versions 2 and 3.
const NEWER: &str = "9.9.9,1-99,2-3";

/// Runs `pohmelfs cluster upgrade`; returns the outcome ("done" or "already so"), or the complaint.
fn upgrade(cluster: &Cluster) -> Result<String, String> {
    let output = cluster.command(&["cluster", "--json", "upgrade"]);
    let value: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    match (output.status.success(), value["outcome"].as_str()) {
        (true, Some(outcome)) => Ok(outcome.to_owned()),
        (false, Some("refused")) => Err(value["reason"].as_str().unwrap_or_default().to_owned()),
        _ => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

fn says(told: &str, words: &[&str]) {
    println!("{told}");
    for word in words {
        assert!(told.contains(word), "{word} is missing in: {told}");
    }
}

/// A cluster whose metadata servers all pretend to be `program`.
async fn cluster_of(shape: Shape, program: &str) -> Cluster {
    let mut cluster = Cluster::prepare(shape).await;
    for index in cluster.meta_indexes() {
        cluster.nodes[index].pretend = Some(program.into());
    }
    cluster.start_all();
    cluster.ready().await;
    cluster
}

/// Stops a server cleanly, and starts it again so that it pretends to be `program`. With `None`, the server
/// does not pretend.
async fn restart_as(cluster: &mut Cluster, index: usize, program: Option<&str>) {
    cluster.nodes[index].terminate();
    let node = &mut cluster.nodes[index];
    until(&format!("the end of {}", node.name), async || node.ended().ok_or("it runs".into())).await;
    node.pretend = program.map(str::to_owned);
    node.start();
    cluster.ready().await;
}

/// Starts a server as a program that cannot work in this cluster, waits until it ends by itself, and returns
/// what it has logged.
async fn fails_as(cluster: &mut Cluster, index: usize, program: Option<&str>) -> String {
    let node = &mut cluster.nodes[index];
    let before = node.log_text().len();
    node.pretend = program.map(str::to_owned);
    node.start();
    let status =
        until(&format!("{} to give up", node.name), async || node.ended().ok_or("it runs".into())).await;
    assert!(!status.success(), "{} ended as if all were well", node.name);
    node.log_text()[before..].to_owned()
}

/// Transfers the leadership until this server leads.
async fn is_led_by(cluster: &Cluster, index: usize) {
    let wanted = cluster.nodes[index].id;
    until(&format!("{wanted} to lead"), async || {
        let led = cluster.leader().await;
        if cluster.nodes[led].id == wanted {
            return Ok(());
        }
        cluster.command(&["cluster", "transfer-leader", &wanted.to_string()]);
        Err(format!("{} leads", cluster.nodes[led].name))
    })
    .await;
}

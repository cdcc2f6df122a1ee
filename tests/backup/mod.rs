//! Backups with real processes: dumps are taken under load, lost clusters are restored from them, and
//! snapshots are sent and received.

mod disaster;
mod grace;
mod interrupted;
mod leftovers;
mod mirrors;
mod nights;
mod refusals;
mod retention;
mod revocations;
mod rounds;
mod snapshots;
mod streams;
mod under_load;

use std::path::Path;

use pohmelfs_kit::{Cluster, until};
use serde_json::Value;

/// Runs the program against the cluster; returns its output or its complaint.
fn run(cluster: &Cluster, arguments: &[&str]) -> Result<String, String> {
    let output = cluster.command(arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Writes a dump of the cluster to `file`; returns its summary.
fn dump(cluster: &Cluster, file: &Path) -> Value {
    let told = run(cluster, &["dump", "--json", file.to_str().unwrap()]).unwrap();
    serde_json::from_str(&told).unwrap()
}

/// Restores `file`; returns the summary.
fn restore(cluster: &Cluster, file: &Path) -> Value {
    let told = run(cluster, &["restore", "--json", file.to_str().unwrap()]).unwrap();
    let value: Value = serde_json::from_str(&told).unwrap();
    assert_eq!((value["outcome"].as_str(), &value["violations"]), (Some("restored"), &Value::Array(vec![])));
    // An operator who missed the end of a restore may safely run the command again.
    let again = run(cluster, &["restore", "--json", file.to_str().unwrap()]).unwrap();
    assert!(again.contains("already restored"), "{again}");
    value
}

/// Kills the metadata servers, and starts new ones with empty directories in their places.
async fn lose_all_metadata(cluster: &mut Cluster) {
    for index in cluster.meta_indexes() {
        if cluster.nodes[index].is_started() {
            cluster.nodes[index].kill_without_waiting();
        }
    }
    for index in cluster.meta_indexes() {
        cluster.nodes[index].reap();
        cluster.nodes[index].wipe();
        cluster.nodes[index].start();
    }
    meta_ready(cluster).await;
}

/// Waits until the metadata servers are ready, whatever the state of the data servers.
async fn meta_ready(cluster: &Cluster) {
    for node in cluster.meta() {
        until(&format!("{} to be ready", node.name), async || {
            let status = node.status().await?;
            if status.ready { Ok(()) } else { Err(status.reason) }
        })
        .await;
    }
}

//! Servers are added, replaced and removed while a cluster of real processes works: no call fails,
//! nothing is lost or done twice, and no configuration has to change first.

mod blocks;
mod followers;
mod founding;
mod grow;
mod leases;
mod margin;
mod refusals;
mod replace;
mod transfer;

use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_kit::{Cluster, until};
use serde_json::Value;

/// Starts a new metadata server, and waits until it reports that it is ready for `cluster add`. Returns its
/// index and its address.
async fn stranger(cluster: &mut Cluster, id: u64) -> (usize, String) {
    let index = cluster.start_stranger(id);
    until("the new server to wait as a stranger", async || {
        let (status, meta) = cluster.meta_status(index).await?;
        let says = status.reason.contains(&format!("pohmelfs cluster add {id}"));
        if meta.raft_state == RaftState::Stranger && says && !status.ready {
            Ok(())
        } else {
            Err(status.reason)
        }
    })
    .await;
    (index, cluster.nodes[index].address.clone())
}

/// Runs `pohmelfs cluster ...`; returns the result as JSON, or the complaint.
fn cluster_command(cluster: &Cluster, arguments: &[&str]) -> Result<Value, String> {
    let output = cluster.command(&[&["cluster", "--json"], arguments].concat());
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let value: Value = serde_json::from_str(&text)
        .map_err(|e| format!("{arguments:?}: {e}: {text}{}", String::from_utf8_lossy(&output.stderr)))?;
    assert_eq!(output.status.success(), value["outcome"] != "refused", "{value}");
    if value["outcome"] == "refused" { Err(value["reason"].as_str().unwrap().to_owned()) } else { Ok(value) }
}

/// Runs [`cluster_command`], and asserts that the change succeeds. If the leader changes meanwhile, the new
/// leader completes the change, and the command then reports "already so". If a server was too busy to take
/// over or to answer, the command is sent again, as the error message advises.
fn done(cluster: &Cluster, arguments: &[&str]) -> Value {
    let mut told = cluster_command(cluster, arguments);
    for _ in 0..20 {
        match &told {
            Err(why) if why.contains("did not take over") || why.contains("start the others first") => {
                println!("{arguments:?}: {why}");
                told = cluster_command(cluster, arguments);
            }
            _ => break,
        }
    }
    let value = told.unwrap();
    assert!(value["outcome"] == "done" || value["outcome"] == "already so", "{arguments:?}: {value}");
    value
}

/// Runs [`cluster_command`], and asserts that it reports "already so": the change was made earlier.
fn already(cluster: &Cluster, arguments: &[&str]) {
    let value = cluster_command(cluster, arguments).unwrap();
    assert_eq!(value["outcome"], "already so", "{arguments:?}: {value}");
}

/// Ids of the members that have this `role`.
fn with_role(value: &Value, role: &str) -> Vec<u64> {
    let members = value["members"].as_array().unwrap().iter();
    members.filter(|m| m["role"] == role).map(|m| m["node"].as_u64().unwrap()).collect()
}

/// Waits until a removed server has noticed its removal, and is not ready any more.
async fn noticed(node: &pohmelfs_kit::node::Node) {
    until(&format!("{} to notice that it was removed", node.name), async || {
        let status = node.status().await?;
        let state = status.meta.unwrap_or_default().raft_state;
        if state == RaftState::Removed && !status.ready { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    until("its log to say so", async || {
        let says = node.log_text().contains("was removed from the cluster");
        if says { Ok(()) } else { Err("it does not".to_owned()) }
    })
    .await;
}

//! An upgrade stopped servers whatever the state of the others. The packages now restart a machine through
//! `cluster when-safe`, and the chart's pods are ready by `health --margin`.

use std::process::Output;

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_kit::{Cluster, until};

/// Runs a script as the restart of the machine that has only the server at `index`.
fn restart(cluster: &Cluster, index: usize, script: &str) -> Output {
    let config = cluster.nodes[index].config.to_str().unwrap();
    cluster.command(&["cluster", "when-safe", "--timeout", "1", "--config", config, "--", "sh", "-c", script])
}

fn has_margin(cluster: &Cluster, index: usize) -> bool {
    cluster.command(&["health", "--margin", &cluster.nodes[index].http]).status.success()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_is_restarted_only_in_its_turn_and_while_the_cluster_can_spare_it() {
    let mut cluster = Cluster::start(3, 3).await;
    let [meta, data] = [cluster.meta_indexes().start, cluster.data_indexes().start];
    until("a margin", async || {
        if has_margin(&cluster, meta) && has_margin(&cluster, data) { Ok(()) } else { Err("none".into()) }
    })
    .await;
    let program = pohmelfs_kit::node::program_path();
    let other = cluster.nodes[data].config.display();
    let nested =
        format!("{} cluster when-safe --timeout 1 --config {other} -- true || exit 7", program.display());
    assert_eq!(restart(&cluster, meta, &nested).status.code(), Some(7), "two machines had the turn");

    cluster.nodes[data + 2].kill();
    cluster.finding(HealthCode::RedundancyExhausted).await;
    assert_eq!(restart(&cluster, data, "exit 7").status.code(), Some(1));
    assert_eq!(restart(&cluster, meta, "exit 7").status.code(), Some(7));
    assert!(!has_margin(&cluster, data));

    let follower = cluster.follower().await;
    let survivor = cluster.meta_indexes().find(|index| *index != follower).unwrap();
    cluster.nodes[follower].kill();
    assert_eq!(restart(&cluster, survivor, "exit 7").status.code(), Some(1));
    assert!(!has_margin(&cluster, survivor));
}

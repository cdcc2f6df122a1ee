//! One directory of a data server is on a mount whose program stops answering.

use pohmelfs_base::types::{KeyRole, NodeState};
use pohmelfs_base::wire::health::{Finding, HealthCode, Severity};
use pohmelfs_base::wire::status::ServerRole;
use pohmelfs_kit::cluster::free_ports;
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::node::{Node, Place};
use pohmelfs_kit::{Cluster, until};

/// A directory that does not answer is reported, and the data server goes on with its other directories. The
/// server can still be stopped and started.
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_directory_does_not_stop_the_data_server() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::writing_through(1, 1).await;
    let mount = Mount::start(&cluster, "remote", &[]).await;
    let hanging = mount.path("blocks");
    let ports = free_ports(2);
    let role = ServerRole::Data;
    let name = "data-9".to_owned();
    let node = Node::new(cluster.root(), role, 109, name, (ports[0], ports[1]), Place::default());
    let variables = cluster.variables_for(KeyRole::Server);
    let (_, key_file) = variables.iter().find(|(name, _)| name == "POHMELFS_KEY").unwrap();
    let config = format!(
        "node = 109\nname = \"data-9\"\nlisten = {:?}\nhttp_listen = {:?}\nmeta_servers = [{:?}]\n\
         directories = [{:?}, {hanging:?}]\nreserve_bytes = 0\nkey_file = {key_file:?}\n",
        node.address,
        node.http,
        cluster.meta()[0].address,
        node.dir
    );
    std::fs::write(&node.config, config).unwrap();
    cluster.nodes.push(node);
    let last = cluster.nodes.len() - 1;
    cluster.nodes[last].start();
    let has = async |cluster: &Cluster, wanted: &[HealthCode]| {
        let report = cluster.nodes[last].status().await?;
        let troubles = report.findings.iter().filter(|finding| finding.severity != Severity::Note);
        let codes = Vec::from_iter(troubles.map(Finding::code));
        let fits = codes.is_empty() == wanted.is_empty() && wanted.iter().all(|code| codes.contains(code));
        if report.ready && fits { Ok(()) } else { Err(format!("{codes:?} {}", report.reason)) }
    };
    until("the server to use both directories", async || has(&cluster, &[]).await).await;

    mount.pause();
    until("the directory to be named", async || has(&cluster, &[HealthCode::DiskSilent]).await).await;
    until("the cluster to say so", async || {
        let status = cluster.cluster_status().await?;
        let is_up = status.data.iter().any(|node| node.name == "data-9" && node.state == NodeState::Up);
        let is_said = status
            .finding(HealthCode::DiskSilent)
            .is_some_and(|disk| hanging.to_str() == Some(&disk.subject));
        if is_up && is_said { Ok(()) } else { Err(format!("up {is_up}, {:?}", status.reasons)) }
    })
    .await;
    assert!(cluster.nodes[last].log_text().contains("does not answer"));

    // The server stops, and starts again without this directory.
    cluster.nodes[last].terminate();
    let node = &mut cluster.nodes[last];
    until("its end", async || node.ended().ok_or_else(|| "it runs".to_owned())).await;
    cluster.nodes[last].start();
    until("a start without the directory", async || has(&cluster, &[HealthCode::DiskMissing]).await).await;

    mount.resume();
    until("the directory to be used again", async || has(&cluster, &[]).await).await;
    cluster.nodes[last].terminate();
    let node = &mut cluster.nodes[last];
    until("its end", async || node.ended().ok_or_else(|| "it runs".to_owned())).await;
}

//! Servers that come back at another address, and copies of machines.

use std::process::Command;

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::ClusterStatus;
use pohmelfs_kit::cluster::free_ports;
use pohmelfs_kit::load::{read_all, write_file};
use pohmelfs_kit::node::{Node, Place};
use pohmelfs_kit::{Cluster, content_of, http, until};

/// Clients and servers find a data server at its new address. Here the server's machine is lost. Its
/// replacement has the same id and name, but another address and empty directories.
#[tokio::test(flavor = "multi_thread")]
async fn clients_and_servers_follow_a_data_server_to_its_new_address() {
    let mut cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    let bytes = content_of("kept", 700_000);
    write_file(&client, "/kept", bytes.clone().into()).await.unwrap();
    let moved = cluster.data_indexes().start;
    let other = cluster.data_indexes().start + 1;
    let block_count = cluster.nodes[other].status().await.unwrap().data.unwrap().block_count;
    assert!(block_count > 0, "a file of 700,000 bytes is in blocks");

    cluster.nodes[moved].kill();
    cluster.nodes[moved].wipe();
    let ports = free_ports(2);
    cluster.nodes[moved].address = format!("127.0.0.1:{}", ports[0]);
    cluster.nodes[moved].http = format!("127.0.0.1:{}", ports[1]);
    cluster.write_configs();
    cluster.nodes[moved].start();
    let node = &cluster.nodes[moved];
    until("the new server to have all blocks", async || {
        let count = node.status().await?.data.ok_or("it is starting")?.block_count;
        if count == block_count { Ok(()) } else { Err(format!("{count} of {block_count}")) }
    })
    .await;
    for meta in cluster.meta() {
        until(&format!("{} to tell the new address", meta.name), async || {
            let status: ClusterStatus = http::get_json(&meta.http, "/cluster").await?;
            let told: Vec<_> = status.data.into_iter().map(|d| (d.name, d.address)).collect();
            let is_known = told.len() == 2 && told.contains(&(node.name.clone(), node.address.clone()));
            if is_known { Ok(()) } else { Err(format!("{told:?}")) }
        })
        .await;
    }

    // After this kill, only the moved server has the bytes. The client must find it, although the client was
    // connected when the server had its old address.
    cluster.nodes[other].kill();
    assert!(read_all(&client, "/kept").await.unwrap() == bytes);
    client.close().await;
}

/// A metadata server is not ready while the others still call it at its old address, because it gets no log
/// entries. Its status gives this reason. If it claimed to be ready, an operator who restarts the servers one
/// by one would stop the next server, and the cluster would lose its majority.
#[tokio::test(flavor = "multi_thread")]
async fn a_metadata_server_at_an_unknown_address_is_not_ready_and_says_why() {
    let mut cluster = Cluster::start(3, 0).await;
    let moved = cluster.follower().await;
    let old = cluster.nodes[moved].address.clone();
    cluster.nodes[moved].kill();
    let ports = free_ports(2);
    cluster.nodes[moved].address = format!("127.0.0.1:{}", ports[0]);
    cluster.nodes[moved].http = format!("127.0.0.1:{}", ports[1]);
    cluster.write_configs();
    cluster.nodes[moved].start();
    let node = &cluster.nodes[moved];
    until("the moved server to say where it is called", async || {
        let status = node.status().await?;
        assert!(!status.ready, "no server can reach it");
        let is_told = status.reason.contains(&old) && status.reason.contains(&node.address);
        if is_told { Ok(()) } else { Err(status.reason) }
    })
    .await;
    // Do what the moved server's message advises: restart the other servers one by one, so that they read the
    // new address from their configuration.
    for other in cluster.meta_indexes().filter(|other| *other != moved) {
        cluster.nodes[other].kill();
        cluster.nodes[other].start();
        let node = &cluster.nodes[other];
        until("the others to be back", async || {
            let status = node.status().await?;
            if status.ready { Ok(()) } else { Err(status.reason) }
        })
        .await;
    }
    cluster.ready().await;
    cluster.same_state().await;
}

/// A server as it would be on a copy of its machine: the same id, name and files, but another address.
fn copy_of(cluster: &mut Cluster, index: usize) -> Node {
    cluster.nodes[index].kill();
    let original = &cluster.nodes[index];
    let root = cluster.root().join("copy");
    let ports = free_ports(2);
    std::fs::create_dir_all(&root).unwrap();
    let copy = Node::new(
        &root,
        original.role,
        original.id,
        original.name.clone(),
        (ports[0], ports[1]),
        Place::default(),
    );
    let copied = Command::new("cp").arg("-a").args([&original.dir, &copy.dir]).status().unwrap();
    assert!(copied.success());
    let config = std::fs::read_to_string(&original.config).unwrap();
    let config = config.replace(&original.address, &copy.address).replace(&original.http, &copy.http);
    let config = config.replace(original.dir.to_str().unwrap(), copy.dir.to_str().unwrap());
    std::fs::write(&copy.config, config).unwrap();
    cluster.nodes[index].start();
    copy
}

/// If two servers run with the same id, the status of the cluster names both addresses. Without this warning
/// the cluster would look healthy, because each of the two servers would hide what the other lacks.
#[tokio::test(flavor = "multi_thread")]
async fn two_servers_with_one_id_are_named_with_both_addresses() {
    let mut cluster = Cluster::start(3, 2).await;
    let meta = cluster.follower().await;
    let data = cluster.data_indexes().start;
    for index in [meta, data] {
        let mut copy = copy_of(&mut cluster, index);
        cluster.ready().await;
        copy.start();
        let twice =
            cluster.finding_where(HealthCode::ServerRunsTwice, |twice| twice.subject == copy.address).await;
        assert_eq!(twice.nodes[0].0, cluster.nodes[index].id);
        if index == meta {
            until("the copy to say what it is", async || {
                let status = copy.status().await?;
                assert!(!status.ready, "no server can reach it");
                if status.reason.contains("this one is a copy") { Ok(()) } else { Err(status.reason) }
            })
            .await;
        }
        copy.kill();
    }
    cluster.ready().await;
}

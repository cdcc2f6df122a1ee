//! Programs that do not fit into a cluster are told what to do, and the cluster goes on.

use pohmelfs_kit::node::Node;
use pohmelfs_kit::{Cluster, Load, Shape, until};

use super::{NEWER, OLDER, cluster_of, fails_as, says, upgrade};

#[tokio::test(flavor = "multi_thread")]
async fn an_older_program_can_neither_start_in_nor_join_a_newer_cluster() {
    let mut cluster = cluster_of(Shape::keyless().meta_only(), NEWER).await;
    // A new cluster begins at the newest level that all its founders know.
    cluster.at_level(9).await;
    assert_eq!(upgrade(&cluster).as_deref(), Ok("already so"));
    let load = Load::creators(&cluster, "/load", 2).await;
    load.progress(10).await;
    let late = cluster.follower().await;
    cluster.nodes[late].kill();
    let told = fails_as(&mut cluster, late, None).await;
    says(&told, &["format level 9", "knows level 1 to 8", "start the program that ran here before"]);
    load.progress(10).await;
    cluster.nodes[late].pretend = Some(NEWER.into());
    cluster.nodes[late].start();
    cluster.ready().await;

    let fourth = cluster.start_stranger(4);
    let address = cluster.nodes[fourth].address.clone();
    let mut node = cluster.dismiss(fourth);
    let status = until("the older server to give up", async || node.ended().ok_or("it runs".into())).await;
    assert!(!status.success());
    says(&node.log_text(), &["the servers in `peers`", "format level 9"]);
    let output = cluster.command(&["cluster", "add", "4", &address]);
    assert!(!output.status.success());
    load.finish(&cluster).await.assert_clean("load beside programs that do not fit");
    cluster.same_state().await;
}

/// A cluster refuses to add a server whose program is too old. The cluster learns the version from the server
/// itself, when an operator asks to add that server.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of an_older_program_can_neither_start_in_nor_join_a_newer_cluster"]
async fn an_older_program_is_not_added_to_a_newer_cluster() {
    let mut cluster = Cluster::of(Shape::keyless().meta_only()).await;
    cluster.at_level(8).await;
    let fourth = cluster.prepare_stranger(4);
    // Give the new server only a peer that does not exist. Otherwise its peers would tell it that its program
    // is too old.
    let config = &cluster.nodes[fourth].config;
    let text = std::fs::read_to_string(config).unwrap();
    let alone = text.split("\n[[peers]]").next().unwrap();
    let nobody = "\n[[peers]]\nnode = 9\nname = \"meta-9\"\naddress = \"127.0.0.1:1\"\n";
    std::fs::write(config, format!("{alone}{nobody}")).unwrap();
    cluster.nodes[fourth].pretend = Some(OLDER.into());
    cluster.nodes[fourth].start();
    let mut node = cluster.dismiss(fourth);
    let told = until("a refusal of its program", async || {
        let output = cluster.command(&["cluster", "add", "4", &node.address]);
        let told = String::from_utf8_lossy(&output.stderr).into_owned();
        if told.contains("does not answer") { Err(told) } else { Ok(told) }
    })
    .await;
    says(
        &told,
        &[
            "metadata server 4 runs program 0.0.9",
            "format level 8",
            "install the program of the other servers",
        ],
    );
    node.kill();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of an_older_program_can_neither_start_in_nor_join_a_newer_cluster"]
async fn a_server_with_another_protocol_is_left_out_and_logs_the_reason() {
    let mut cluster = Cluster::of(Shape::keyless().meta_only()).await;
    let load = Load::creators(&cluster, "/load", 2).await;
    load.progress(10).await;
    // Pick a follower, but not server 0, because the test asks server 0 for the status.
    let odd = if cluster.leader().await == 2 { 1 } else { 2 };
    cluster.nodes[odd].kill();
    cluster.nodes[odd].pretend = Some("9.9.9,1-8,7-9".into());
    cluster.nodes[odd].start();
    let name = cluster.nodes[odd].name.clone();
    let reason = until("a word about it", async || {
        let status = cluster.cluster_status().await?;
        let line = status.meta.into_iter().find(|m| m.name == name).ok_or("it is not listed")?;
        if line.reason.contains("protocol version") { Ok(line.reason) } else { Err(line.reason) }
    })
    .await;
    says(&reason, &["protocol version 1 to 2", "7 to 9", "upgrade the older one"]);
    load.progress(10).await;
    until("its own log to say so", async || {
        let text = cluster.nodes[odd].log_text();
        if text.contains("upgrade the older one") { Ok(()) } else { Err("not a word".into()) }
    })
    .await;
    cluster.nodes[odd].kill();
    cluster.nodes[odd].pretend = None;
    cluster.nodes[odd].start();
    cluster.ready().await;
    load.finish(&cluster).await.assert_clean("load beside a server that speaks another protocol");
    cluster.same_state().await;
}

/// An unused cluster is raised to the newest format level by whichever server leads it. This cannot be left
/// to the first leader, which may die too early.
#[tokio::test(flavor = "multi_thread")]
async fn an_unused_cluster_gets_the_newest_level_from_any_leader() {
    let mut cluster = cluster_of(Shape::keyless().meta_only(), OLDER).await;
    cluster.at_level(1).await;
    for node in &mut cluster.nodes {
        node.kill();
        node.pretend = None;
    }
    cluster.start_all();
    cluster.at_level(8).await;
}

/// A new cluster gets the newest format level when its last founder is back, even if the cluster is already
/// in use.
///
/// If a founder fails while the cluster forms, the cluster stays at level 1, where no block is repaired. A
/// test cannot time a failure so exactly. Instead, the third founder at first pretends to be a program that
/// knows only level 1.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of an_unused_cluster_gets_the_newest_level_from_any_leader"]
async fn a_new_cluster_in_use_gets_the_newest_level_when_its_last_founder_is_back() {
    let mut cluster = Cluster::prepare(Shape::keyless().meta_only()).await;
    cluster.nodes[2].pretend = Some(OLDER.into());
    cluster.start_all();
    cluster.client().await.mkdir("/used", 0o755).await.unwrap();
    cluster.at_level(1).await;
    cluster.kill_all();
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.client().await.mkdir("/used/again", 0o755).await.unwrap();
    assert_eq!(cluster.meta_status(0).await.unwrap().1.level, 1, "a silent founder may be older");
    cluster.nodes[2].pretend = None;
    cluster.nodes[2].start();
    cluster.at_level(8).await;
}

//! Programs that do not fit into a cluster are told what to do, and the cluster goes on.

use pohmelfs_kit::{Cluster, Load, Shape, until};

use super::{NEWER, OLDER, TOO_OLD, cluster_of, fails_as, says, upgrade};

#[tokio::test(flavor = "multi_thread")]
async fn an_older_program_can_neither_start_in_nor_join_a_newer_cluster() {
    let mut cluster = cluster_of(Shape::keyless().meta_only(), NEWER).await;
    // A new cluster begins at the newest level that its founder knows.
    cluster.at_level(99).await;
    assert_eq!(upgrade(&cluster).as_deref(), Ok("already so"));
    let load = Load::creators(&cluster, "/load", 2).await;
    load.progress(10).await;
    let late = cluster.follower().await;
    cluster.nodes[late].kill();
    let told = fails_as(&mut cluster, late, None).await;
    says(&told, &["format level 99", "knows level 1 to 9", "start the program that ran here before"]);
    load.progress(10).await;
    cluster.nodes[late].pretend = Some(NEWER.into());
    cluster.nodes[late].start();
    cluster.ready().await;

    let fourth = cluster.start_stranger(4);
    let address = cluster.nodes[fourth].address.clone();
    let mut node = cluster.dismiss(fourth);
    let status = until("the older server to give up", async || node.ended().ok_or("it runs".into())).await;
    assert!(!status.success());
    says(&node.log_text(), &["the servers in `peers`", "format level 99"]);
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
    cluster.at_level(9).await;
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
            "metadata server 4 runs program 0.7.0",
            "format level 9",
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
    cluster.nodes[odd].pretend = Some("9.9.9,1-9,7-9".into());
    cluster.nodes[odd].start();
    let name = cluster.nodes[odd].name.clone();
    let reason = until("a word about it", async || {
        let status = cluster.cluster_status().await?;
        let line = status.meta.into_iter().find(|m| m.name == name).ok_or("it is not listed")?;
        if line.reason.contains("protocol version") { Ok(line.reason) } else { Err(line.reason) }
    })
    .await;
    says(&reason, &["protocol version 2", "7 to 9", "upgrade the older one"]);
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

#[tokio::test(flavor = "multi_thread")]
async fn a_program_without_the_served_level_is_refused_as_caller_and_as_server() {
    let mut cluster = Cluster::of(Shape::default().meta_only()).await;
    let old = cluster.follower().await;
    cluster.nodes[old].kill();
    cluster.nodes[old].wipe();
    cluster.nodes[old].pretend = Some(TOO_OLD.into());
    cluster.nodes[old].start();
    let node = &cluster.nodes[old];
    let refusal = format!("the metadata server {:?} runs pohmelfs 0.6.0, which is too old", node.name);
    until("its own log to say so", async || {
        node.log_text().contains(&refusal).then_some(()).ok_or("not a word".into())
    })
    .await;
    let output = cluster.command(&["fs", "ls", "/", "--cluster", &node.address]);
    assert!(!output.status.success());
    says(&String::from_utf8_lossy(&output.stderr), &[&refusal, "upgrade the older program"]);
    // A client that has the address of this server among the others passes it over.
    cluster.client().await.mkdir("/served", 0o755).await.unwrap();
}

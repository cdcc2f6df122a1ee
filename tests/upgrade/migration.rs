//! A cluster that was stored below the served level only migrates, and reaches that level after failures too.
//!
//! Servers that pretend to know only level 7 found the cluster. `tests/stored` opens real old clusters.

use pohmelfs_base::types::Level;
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_kit::{Cluster, Shape, content_of, until};

use super::{TOO_OLD, says, upgrade};

/// A running cluster of this program that has format level 7.
async fn migrating(shape: Shape) -> Cluster {
    start_migrating(Cluster::prepare(shape).await).await
}

async fn start_migrating(mut cluster: Cluster) -> Cluster {
    for index in cluster.meta_indexes() {
        cluster.nodes[index].pretend = Some(TOO_OLD.into());
        cluster.nodes[index].start();
    }
    cluster.at_level(7).await;
    cluster.kill_all();
    for node in &mut cluster.nodes {
        node.pretend = None;
    }
    cluster.start_all();
    for node in &cluster.nodes {
        until(&format!("{} to be ready", node.name), async || {
            let status = node.status().await?;
            if status.ready { Ok(()) } else { Err(status.reason) }
        })
        .await;
    }
    cluster
}

/// Returns what the command has printed to standard error.
fn run(cluster: &Cluster, arguments: &[&str], succeeds: bool) -> String {
    let output = cluster.command(arguments);
    assert_eq!(output.status.success(), succeeds, "{arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

async fn stores_a_file(cluster: &Cluster) {
    let client = cluster.client().await;
    let content = content_of("file", 300_000);
    until("a write", async || client.write("/file", content.clone()).await.map_err(|e| e.to_string())).await;
    assert!(client.read("/file").await.unwrap() == content);
    client.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_serves_only_operators_until_a_majority_has_raised_its_level() {
    let mut cluster = migrating(Shape { data: 1, ..Shape::default() }).await;
    says(&cluster.finding(HealthCode::UpgradeNeeded).await.to_string(), &["level 7", "cluster upgrade"]);
    for refused in [["fs", "ls", "/"], ["workers", "pause", "repair"]] {
        says(&run(&cluster, &refused, false), &["only migrates", "`pohmelfs cluster upgrade`"]);
    }
    run(&cluster, &["dump", cluster.root().join("dump").to_str().unwrap()], true);
    run(&cluster, &["cluster", "transfer-leader"], true);
    assert_eq!(cluster.cluster_status().await.unwrap().groups.whole, 0, "the leader has formed groups");

    let dead = cluster.leader().await;
    cluster.nodes[dead].kill();
    let name = cluster.nodes[dead].name.clone();
    let left = run(&cluster, &["cluster", "upgrade"], true);
    says(&left, &["works at format level 8", &format!("{name} does not answer")]);
    stores_a_file(&cluster).await;
    says(&upgrade(&cluster).unwrap_err(), &["does not answer"]);

    cluster.nodes[dead].start();
    cluster.ready().await;
    until("the next level", async || upgrade(&cluster)).await;
    cluster.at_level(Level::NEWEST.0).await;
    cluster.same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_two_sites_migrates_without_one_of_them() {
    let sites = "names = ['a', 'b']\nfirst = [1, 101]\nsecond = [2, 102]\ntie_breaker = 3";
    let cluster = Cluster::prepare(Shape { data: 2, ..Shape::default() }).await;
    for node in cluster.meta() {
        let mut own = std::fs::read_to_string(&node.config).unwrap();
        for table in ["limits", "timers", "peers"] {
            own = own.replace(&format!("[{table}]"), &format!("[meta.{table}]"));
        }
        std::fs::write(&node.config, format!("[founding.sites]\n{sites}\n[meta]\n{own}")).unwrap();
    }
    let mut cluster = start_migrating(cluster).await;
    run(&cluster, &["cluster", "sites", "wait", "--timeout", "90"], true);
    for of_site_b in [1, 4] {
        cluster.nodes[of_site_b].kill();
    }
    until("site a to go on alone", async || {
        let sites = cluster.cluster_status().await?.sites.ok_or("no sites")?;
        if sites.ahead.as_deref() == Some("a") { Ok(()) } else { Err(sites.summary) }
    })
    .await;
    assert_eq!(upgrade(&cluster).as_deref(), Ok("done"));
    assert_eq!(cluster.meta_status(0).await.unwrap().1.level, Level::SERVED.0);

    cluster.start_all();
    cluster.ready().await;
    stores_a_file(&cluster).await;
    run(&cluster, &["cluster", "sites", "wait", "--timeout", "90"], true);
}

/// All servers die at some point of the raise, and the leader returns last.
#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_repeated_after_all_servers_have_died_in_it() {
    let mut cluster = migrating(Shape { data: 1, ..Shape::default() }).await;
    let leader = cluster.leader().await;
    let mut command = cluster.program().args(["cluster", "upgrade"]).spawn().unwrap();
    until("the order to arrive", async || {
        let has_order = cluster.meta().iter().any(|node| node.log_text().contains("order received"));
        has_order.then_some(()).ok_or("no server has it".into())
    })
    .await;
    cluster.kill_all();
    command.kill().unwrap();
    command.wait().unwrap();

    for index in cluster.meta_indexes().chain(cluster.data_indexes()).filter(|index| *index != leader) {
        cluster.nodes[index].start();
    }
    until("a cluster that serves", async || {
        let told = upgrade(&cluster);
        let level = cluster.cluster_status().await?.level;
        if level >= Level::SERVED.0 { Ok(()) } else { Err(format!("{told:?}")) }
    })
    .await;
    stores_a_file(&cluster).await;
    cluster.start_all();
    cluster.ready().await;
    until("the newest level", async || upgrade(&cluster)).await;
    cluster.at_level(Level::NEWEST.0).await;
    cluster.same_state().await;
}

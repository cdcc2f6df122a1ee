//! Writes pause only briefly when leadership moves, either on request or because the leader is shut down. The
//! test prints these pauses.

use std::time::{Duration, Instant};

use pohmelfs_kit::{Cluster, Load, Shape, rounds, until};

use super::{cluster_command, done};

#[tokio::test(flavor = "multi_thread")]
async fn writes_pause_only_briefly_when_leadership_moves() {
    let mut cluster = Cluster::of(Shape::default().meta_only()).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    load.progress(10).await;
    let mut pauses = Vec::new();
    for round in 0..rounds(6) {
        load.begin_round();
        let before = cluster.leader().await;
        if round.is_multiple_of(2) {
            let to = cluster.nodes[cluster.follower().await].id.to_string();
            // A busy machine may elect another leader at any time: then the transfer is requested again.
            until("it to lead", async || {
                let value = done(&cluster, &["transfer-leader", &to]);
                let again = done(&cluster, &["transfer-leader", &to]);
                let leads = value["leader"].as_u64() == to.parse().ok() && again["outcome"] == "already so";
                if leads { Ok(()) } else { Err(format!("{value}, {again}")) }
            })
            .await;
        } else {
            until("another one to lead", async || {
                let value = done(&cluster, &["transfer-leader"]);
                if cluster.leader().await == before { Err(value.to_string()) } else { Ok(()) }
            })
            .await;
        }
        load.progress(8).await;
        pauses.push(load.longest());
    }
    report("leadership transferred", &mut pauses);

    let mut pauses = Vec::new();
    for _ in 0..rounds(3) {
        load.begin_round();
        let leader = cluster.leader().await;
        let began = Instant::now();
        let before = cluster.nodes[leader].log_text().len();
        cluster.nodes[leader].terminate();
        let node = &mut cluster.nodes[leader];
        until("the end", async || node.ended().ok_or("it runs".into())).await;
        let last_words = node.log_text()[before..].to_owned();
        assert!(
            last_words.contains("leader changed leader=Some"),
            "it ended before another one led: {last_words}"
        );
        println!("stopped in {} ms", began.elapsed().as_millis());
        load.progress(8).await;
        pauses.push(load.longest());
        cluster.nodes[leader].start();
        cluster.ready().await;
    }
    report("leader stopped (SIGTERM)", &mut pauses);
    load.finish(&cluster).await.assert_clean("load while leadership moved");
    cluster.same_state().await;

    let frozen = cluster.follower().await;
    cluster.nodes[frozen].pause();
    let told = cluster_command(&cluster, &["transfer-leader", &cluster.nodes[frozen].id.to_string()]);
    assert!(told.is_err(), "a frozen server cannot lead: {told:?}");
}

fn report(what: &str, pauses: &mut [Duration]) {
    pauses.sort();
    let ms: Vec<u128> = pauses.iter().map(Duration::as_millis).collect();
    println!("PAUSE|{what}|{}|{}|{}", ms.len(), ms[ms.len() / 2], ms[ms.len() - 1]);
}

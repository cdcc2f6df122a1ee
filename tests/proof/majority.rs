//! Without a majority of metadata servers nothing is written and calls end with an error, but nothing is
//! lost, and the cluster works again once a majority is back.

use std::time::Duration;

use pohmelfs_base::wire::message::{KeepAlive, MetaRequest};
use pohmelfs_client::{ClientError, ClientOptions};
use pohmelfs_kit::raw::Raw;
use pohmelfs_kit::{Cluster, LONG, Load};

#[tokio::test(flavor = "multi_thread")]
async fn writes_stop_without_a_majority_and_resume_when_it_is_back() {
    let mut cluster = Cluster::keyless(3, 0).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    load.progress(20).await;
    let options = ClientOptions { call_timeout: Duration::from_secs(3), ..ClientOptions::default() };
    let hasty = cluster.client_with(options).await;
    hasty.mkdir("/before", 0o755).await.unwrap();

    let leader = cluster.leader().await;
    let survivor = cluster.meta_indexes().find(|&i| i != leader).unwrap();
    for i in cluster.meta_indexes().filter(|&i| i != survivor) {
        cluster.nodes[i].kill();
    }
    // A call ends by its deadline with an error of the exchange, never with a success or a wrong answer.
    for attempt in 0..2 {
        let outcome = tokio::time::timeout(LONG, hasty.mkdir(format!("/during-{attempt}"), 0o755)).await;
        let error =
            outcome.expect("a call ends by its deadline").expect_err("no majority can have committed this");
        assert!(is_exchange(&error), "{error}");
        let read = tokio::time::timeout(LONG, hasty.stat("/before")).await;
        let error = read
            .expect("a read ends by its deadline")
            .expect_err("no server can know that this is the newest state");
        assert!(is_exchange(&error), "{error}");
    }

    for i in cluster.meta_indexes().filter(|&i| i != survivor) {
        cluster.nodes[i].start();
    }
    cluster.ready().await;
    load.progress(20).await;
    assert!(hasty.stat("/before").await.is_ok());
    let (stopped, failed) = load.stop().await.forgive_failed();
    println!("{failed} calls of the load ran into their deadline");
    stopped.compare(&cluster).await.assert_clean("load around the majority loss");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

/// A leader without a majority must not confirm a keep-alive, although it still believes for a second that it
/// leads. Another server may already be the new leader, and counts the ttl of every session from the moment
/// when it took over.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_majority_confirms_no_session() {
    let mut cluster = Cluster::keyless(3, 0).await;
    let leader = cluster.leader().await;
    let mut raw = Raw::connect(&cluster.nodes[leader].address).await.unwrap();
    let session = raw.open_session().await.unwrap();
    let keep_alive = MetaRequest::KeepAlive(KeepAlive { session, handles: Vec::new() });
    cluster.meta_indexes().filter(|&i| i != leader).for_each(|i| cluster.nodes[i].kill());
    // Wait for longer than a follower waits for its leader before it starts an election.
    tokio::time::sleep(Duration::from_millis(450)).await;
    let answer = raw.ask(&keep_alive).await;
    assert!(answer.is_err(), "{answer:?}");
}

fn is_exchange(error: &ClientError) -> bool {
    match error {
        ClientError::Rpc { .. } => true,
        ClientError::At { source, .. } => is_exchange(source),
        _ => false,
    }
}

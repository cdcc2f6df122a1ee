//! Which clients get leases, and what a change of leader does to them.

use std::time::Duration;

use pohmelfs_base::types::{ROOT_INODE, SetAttr};
use pohmelfs_kit::{Cluster, until};
use pohmelfs_transport::runtime;

use super::done;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_follower_gives_leases_and_rewrites_and_the_other_one_takes_over"]
async fn an_idle_client_sees_what_changed_while_another_server_led() {
    let cluster = Cluster::start(3, 0).await;
    let reader = cluster.client().await;
    let writer = cluster.client().await;
    let lead = async |node: &str| {
        until("the server to lead", async || {
            let told = done(&cluster, &["transfer-leader", node]);
            if told["outcome"] == "already so" { Ok(()) } else { Err(told.to_string()) }
        })
        .await;
    };
    let keep_record = async |inode| {
        let before = reader.record_use().answered;
        until("an answer from kept records", async || {
            reader.getattr(inode).await.unwrap();
            if reader.record_use().answered > before {
                Ok(())
            } else {
                Err(format!("{:?}", reader.record_use()))
            }
        })
        .await;
    };
    lead("1").await;
    let dir = writer.mkdir("/dir", 0o755).await.unwrap().inode;
    keep_record(dir).await;
    // Wait until the reader's leases have ended. Until then the reader listens for recalls, and so would
    // notice the change of leader.
    runtime::sleep(Duration::from_secs(1)).await;
    lead("2").await;
    writer.setattr("/dir", SetAttr { mode: Some(0o700), ..SetAttr::default() }, false).await.unwrap();
    lead("1").await;
    keep_record(ROOT_INODE).await;
    assert_eq!(reader.getattr(dir).await.unwrap().mode, 0o700);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_pauses_caching_takes_no_lease() {
    let cluster = Cluster::start(1, 0).await;
    let caching = cluster.client().await;
    let paused = cluster.client().await;
    paused.pause_caching(Duration::MAX);
    let dir = caching.mkdir("/dir", 0o755).await.unwrap().inode;
    until("an answer from kept records", async || {
        for client in [&paused, &caching] {
            client.getattr(dir).await.unwrap();
        }
        let used = caching.record_use();
        if used.answered > 3 { Ok(()) } else { Err(format!("{used:?}")) }
    })
    .await;
    assert_eq!((paused.record_use().answered, paused.lease_count()), (0, 0));
}

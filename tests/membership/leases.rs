//! An answer that comes with a lease stays true until the lease ends: a conflicting update is acknowledged
//! only afterwards.
//!
//! The test compares moments on one clock, not durations: if an update changes something that is leased, it
//! must return after the lease has ended.

use std::time::Duration;

use pohmelfs::client::Client;
use pohmelfs::runtime;
use pohmelfs::types::{Cookie, ROOT_INODE, RenameMode, SetAttr};

use crate::common::{Cluster, Load, rounds, until};
use crate::done;

const SPAN: Duration = Duration::from_millis(100);

/// `reader` lists the root directory with a lease, and then `writer` changes one of the listed entries. The
/// change must wait for the end of the lease. Returns false if `reader` got no lease.
async fn round(reader: &Client, writer: &Client, round: usize) -> bool {
    let (kept, spare) = (format!("/kept-{round}"), format!("/spare-{round}"));
    writer.mkdir(&kept, 0o755).await.unwrap();
    writer.mkdir(&spare, 0o755).await.unwrap();
    let inode = reader.lstat(&kept).await.unwrap().inode;
    let ((entries, _), lease) = reader.list_page(ROOT_INODE, Cookie(0), 1000, SPAN).await.unwrap();
    assert!(entries.iter().any(|entry| entry.seen.attr.inode == inode));
    let Some(lease) = lease else { return false };
    let change = match round % 5 {
        0 => {
            let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
            writer.setattr(&kept, set, false).await.unwrap();
            "chmod"
        }
        1 => {
            writer.rmdir(&kept).await.unwrap();
            "rmdir"
        }
        2 => {
            writer.rename(&kept, format!("/moved-{round}"), RenameMode::Replace).await.unwrap();
            "rename"
        }
        3 => {
            writer.rename(&spare, &kept, RenameMode::Replace).await.unwrap();
            "rename over it"
        }
        _ => {
            writer.mkdir(format!("{kept}/inner"), 0o755).await.unwrap();
            "mkdir in it"
        }
    };
    assert!(runtime::now() >= lease.until, "{change} returned while the old state could still be relied on");
    true
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_returns_only_after_the_leases_on_the_old_state_have_ended() {
    let cluster = Cluster::start(3, 0).await;
    let (reader, writer) = (cluster.client().await, cluster.client().await);
    let all = |from: usize, count| {
        let (reader, writer) = (reader.clone(), writer.clone());
        tokio::spawn(async move {
            let mut leases = 0;
            for number in from..from + count {
                leases += usize::from(round(&reader, &writer, number).await);
            }
            leases
        })
    };
    let leases = all(0, rounds(20)).await.unwrap();
    println!("{leases} leases");
    assert!(leases > 0, "no lease was granted");

    // Repeat these rounds while other clients write and the leadership moves again and again.
    let load = Load::creators(&cluster, "/load", 4).await;
    load.progress(10).await;
    let (changes, mut hand_overs) = (all(1000, rounds(60)), 0);
    while !changes.is_finished() {
        done(&cluster, &["transfer-leader"]);
        hand_overs += 1;
    }
    println!("{} leases beside {hand_overs} hand-overs", changes.await.unwrap());
    load.finish(&cluster).await.assert_clean("load beside the leases");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_client_sees_what_changed_while_another_server_led() {
    let cluster = Cluster::start(3, 0).await;
    let (reader, writer) = (cluster.client().await, cluster.client().await);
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
    let (caching, paused) = (cluster.client().await, cluster.client().await);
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

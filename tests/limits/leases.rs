//! Measures what a full table of leases costs: the leader's memory, and the time of an update that conflicts
//! with none of the leases.

use std::time::{Duration, Instant};

use futures::future::join_all;
use pohmelfs_base::types::{Cookie, Cred, Epoch, InodeId, Level, Query};
use pohmelfs_base::wire::message::{Holder, MetaReply, MetaRequest, RecordsRequest};
use pohmelfs_kit::raw::{self, Raw};
use pohmelfs_kit::{Cluster, Shape};

use super::{MIB, resident};

const SESSIONS: u64 = 1000;
/// A session that lists these files takes 1,000 leases: one for each file, and one for the directory.
const FILES: u32 = 999;
const UPDATES: u64 = 500;

/// Opens a session, and leases `dir` with all its files.
async fn lease(address: &str, client: u64, dir: InodeId) -> (Raw, Holder) {
    let mut raw = Raw::connect(address).await.unwrap();
    raw.open_session().await.unwrap();
    let holder = Holder { client, level: Level::NEWEST, ..Holder::default() };
    let query = Query::List { inode: dir, after: Cookie(0), limit: 1024 };
    let request = RecordsRequest { holder, cred: Cred::root(), query, epoch: Epoch(0) };
    let Ok(MetaReply::Records(reply)) = raw.ask(&MetaRequest::Records(request)).await else {
        panic!("client {client} gets no records");
    };
    // The client that made the files keeps a few leases, so the leader's table of leases may be full before
    // the last session has all of its own.
    assert!(reply.refused.is_empty() || client == SESSIONS, "client {client} gets no leases");
    assert!(reply.records.single.len() > FILES as usize);
    (raw, Holder { life: reply.terms.life, ..holder })
}

/// Renews leases ten times a second, as a busy mount does.
async fn renew((mut raw, holder): (Raw, Holder)) {
    while raw.ask(&MetaRequest::Watch { holder, wait_ms: 100, prolongs: true }).await.is_ok() {}
}

/// The median time of a create by one caller.
async fn create_time(address: &str, prefix: &str) -> Duration {
    let mut raw = Raw::connect(address).await.unwrap();
    let session = raw.open_session().await.unwrap();
    let mut times = Vec::new();
    for id in 1..=UPDATES {
        let began = Instant::now();
        let make = raw::make(&format!("{prefix}-{id}"));
        raw.update(raw::request(session, id, id, make)).await.unwrap().unwrap();
        times.push(began.elapsed());
    }
    times.sort();
    times[times.len() / 2]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement: run it with --release, and with `ulimit -n` above 2,000"]
async fn a_thousand_sessions_hold_a_thousand_leases_each() {
    let mut shape = Shape::keyless().meta_only();
    shape.meta_timers += "session_ttl_ms = 600000\n";
    let cluster = Cluster::of(shape).await;
    cluster.at_level(Level::NEWEST.0).await;
    let client = cluster.client().await;
    let dir = client.mkdir("/read", 0o755).await.unwrap().inode;
    let made = join_all((0..FILES).map(|n| client.write(format!("/read/{n}"), ""))).await;
    assert!(made.iter().all(Result::is_ok));
    client.close().await;
    let leader = cluster.leader().await;
    let address = &cluster.nodes[leader].address;

    let time = create_time(address, "before").await;
    let memory = resident(&cluster, leader).await;
    println!("no leases: leader {} MiB, a create takes {time:?}", memory / MIB);
    let mut holders = Vec::new();
    for client in 1..=SESSIONS {
        holders.push(lease(address, client, dir).await);
    }
    let time = create_time(address, "idle").await;
    let memory = resident(&cluster, leader).await;
    println!("all leases in the table: leader {} MiB, a create takes {time:?}", memory / MIB);
    let renewing: Vec<_> = holders.into_iter().map(|holder| tokio::spawn(renew(holder))).collect();
    let time = create_time(address, "busy").await;
    let memory = resident(&cluster, leader).await;
    println!("all sessions renew: leader {} MiB, a create takes {time:?}", memory / MIB);
    assert!(!renewing.iter().any(tokio::task::JoinHandle::is_finished), "a renewal has failed");
}

//! A read through any server sees every write that was acknowledged before the read began.

use std::time::{Duration, Instant};

use pohmelfs_base::types::{FsError, QueryReply, ROOT_INODE, UpdateReply};
use pohmelfs_kit::raw::{Raw, make, request};
use pohmelfs_kit::{Cluster, Load, rounds, until};

/// Number of writes per round. Each write goes through one server, and is read at once through the other two.
const WRITES: usize = 300;

/// Whether a lookup through `server` finds `name`. If the exchange fails, asks again.
async fn sees(cluster: &Cluster, links: &mut [Option<Raw>], server: usize, name: &str) -> bool {
    let node = &cluster.nodes[server];
    let link = &mut links[server];
    until(&format!("an answer of {}", node.name), async || {
        if link.is_none() {
            *link = Some(Raw::connect(&node.address).await?);
        }
        match link.as_mut().unwrap().lookup(ROOT_INODE, name).await {
            Ok(Ok(QueryReply::Found(_))) => Ok(true),
            Ok(Err(FsError::NotFound)) => Ok(false),
            Ok(other) => panic!("to a lookup: {other:?}"),
            Err(e) => {
                *link = None;
                Err(e)
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_through_another_server_never_misses_a_write() {
    let cluster = Cluster::keyless(3, 0).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    let mut links: Vec<Option<Raw>> = Vec::new();
    for node in cluster.meta() {
        links.push(Some(Raw::connect(&node.address).await.unwrap()));
    }
    let mut session = links[0].as_mut().unwrap().open_session().await.unwrap();
    let mut opened = Instant::now();
    let mut id = 0;
    let mut missed = 0;
    let writes = WRITES * rounds(crate::short_or_full(1, 2));
    for attempt in 0..writes {
        // This test sends no keep-alives, so it opens a new session from time to time.
        if opened.elapsed() > Duration::from_secs(5) {
            session = links[0].as_mut().unwrap().open_session().await.unwrap();
            opened = Instant::now();
            id = 0;
        }
        id += 1;
        let writer = attempt % 3;
        let name = format!("fresh-{attempt}");
        let link = links[writer].as_mut().unwrap();
        let made = link.update(request(session, id, id, make(&name))).await.unwrap();
        std::assert_matches!(made, Ok(UpdateReply::Made { created: true, .. }));
        for reader in [(writer + 1) % 3, (writer + 2) % 3] {
            if !sees(&cluster, &mut links, reader, &name).await {
                missed += 1;
                println!("{name}, written through meta-{}, missed by meta-{}", writer + 1, reader + 1);
            }
        }
    }
    println!("{} reads after {writes} writes, {missed} missed", 2 * writes);
    assert_eq!(missed, 0);
    load.finish(&cluster).await.assert_clean("load beside the reads");
}

/// A read through the client library sees every acknowledged write. The client tries a majority read first,
/// and accepts the answer only if the answering server has applied all that the witnesses have in their logs.
/// With a single writer nearly every such answer is accepted, and under load hardly any. Both cases are
/// tested.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_read_through_another_server_never_misses_a_write"]
async fn a_read_through_the_library_never_misses_a_write() {
    let cluster = Cluster::keyless(3, 0).await;
    let writer = cluster.client().await;
    let mut readers = Vec::new();
    for _ in 0..3 {
        readers.push(cluster.client().await);
    }
    let mut missed = 0;
    for under_load in [false, true] {
        let load = match under_load {
            true => Some(Load::creators(&cluster, "/load", 4).await),
            false => None,
        };
        for attempt in 0..WRITES / 5 * rounds(2) {
            let path = format!("/library-{under_load}-{attempt}");
            // The readers look before the write too, so that each has just read an older state.
            for reader in &readers {
                assert!(reader.lstat(&path).await.is_err(), "{path} is there before it was made");
            }
            writer.mkdir(&path, 0o755).await.unwrap();
            for reader in &readers {
                if let Err(e) = reader.lstat(&path).await {
                    missed += 1;
                    println!("{path} missed: {e}");
                }
            }
        }
        if let Some(load) = load {
            load.finish(&cluster).await.assert_clean("load beside the library's reads");
        }
    }
    assert_eq!(missed, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_read_through_another_server_never_misses_a_write"]
async fn a_read_sees_a_write_although_the_leader_was_killed_in_between() {
    let mut cluster = Cluster::keyless(3, 0).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    let client = cluster.client().await;
    for round in 0..2 * rounds(2) {
        let name = format!("before-kill-{round}");
        let victim = cluster.leader().await;
        client.mkdir(format!("/{name}"), 0o755).await.unwrap();
        cluster.nodes[victim].kill();
        let mut links = vec![None, None, None];
        for reader in cluster.meta_indexes().filter(|&i| i != victim) {
            assert!(sees(&cluster, &mut links, reader, &name).await, "meta-{} misses {name}", reader + 1);
        }
        cluster.nodes[victim].start();
        // The killed server comes back with an old state, and must not answer from it.
        assert!(sees(&cluster, &mut links, victim, &name).await, "meta-{} misses {name}", victim + 1);
        cluster.ready().await;
    }
    load.finish(&cluster).await.assert_clean("load beside the kills");
}

//! If an operator restores an old dump by mistake, a newer dump can still be restored during the grace
//! period. Until that period ends, no block that the newer dump needs is deleted.

use pohmelfs_base::types::{Name, ROOT_INODE};
use pohmelfs_base::wire::status::GraceStatus;
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_kit::{Cluster, Shape, content_of, load, until};
use serde_json::Value;

use super::{dump, lose_all_metadata, restore, run};

/// Length of each file, in bytes: one block, with three replicas.
const LEN: usize = 300_000;

async fn write(client: &Client, name: &str) {
    load::write_file(client, &format!("/{name}"), content_of(name, LEN).into()).await.unwrap();
}

async fn assert_files(cluster: &Cluster, names: &[&str]) {
    let client = cluster.client().await;
    for name in names {
        let read = load::read_all(&client, &format!("/{name}")).await.unwrap();
        assert!(read == content_of(name, LEN), "/{name} has other bytes");
    }
    let mut listed: Vec<_> = run(cluster, &["fs", "ls", "/"]).unwrap().lines().map(str::to_owned).collect();
    listed.sort();
    assert_eq!(listed, names, "these files and no others");
    client.close().await;
}

async fn replicas_are(cluster: &Cluster, what: &str, wanted: u64) {
    until(what, async || match cluster.block_count().await? {
        count if count == wanted => Ok(()),
        count => Err(format!("{count} replicas")),
    })
    .await;
}

async fn inodes_are(cluster: &Cluster, what: &str, wanted: u64) {
    until(what, async || match cluster.cluster_status().await?.totals.inode_count {
        count if count == wanted => Ok(()),
        count => Err(format!("{count} inodes")),
    })
    .await;
}

/// Waits until all data servers have counted the replicas that they keep for the grace period, and the sum is
/// `replicas`.
async fn kept(cluster: &Cluster, replicas: u64) -> GraceStatus {
    let what = format!("{replicas} replicas to be kept");
    until(&what, async || match cluster.cluster_status().await?.grace {
        Some(grace) if (grace.looked, grace.kept.replicas) == (3, replicas) => Ok(grace),
        other => Err(format!("{other:?}")),
    })
    .await
}

async fn restart_without_grace(cluster: &mut Cluster) {
    cluster.kill_all();
    cluster.reshape(|shape| shape.meta_timers += "reclaim_grace_ms = 1\n");
    // A data server that still finds the grace running looks again only after half a minute.
    cluster.meta_indexes().for_each(|index| cluster.nodes[index].start());
    until("the voters to agree on the new grace", async || {
        let status = cluster.cluster_status().await?;
        (status.leader.is_some() && status.grace.is_none()).then_some(()).ok_or_else(String::new)
    })
    .await;
    cluster.start_all();
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_restore_of_an_old_dump_a_newer_dump_can_be_restored() {
    let mut cluster = Cluster::of(Shape::default().with_short_sessions()).await;
    let old = cluster.root().join("old.dump");
    let new = cluster.root().join("new.dump");
    let client = cluster.client().await;
    write(&client, "kept").await;
    write(&client, "removed").await;
    // This file gets its name only between the two dumps, so it is an orphan in the older one. After that
    // dump is restored, no session has the file open, but the newer dump still needs its block.
    let unnamed = client.tmpfile_open_at(ROOT_INODE, OpenOptions::writing()).await.unwrap().file;
    unnamed.write_at(0, content_of("named", LEN).into()).await.unwrap();
    unnamed.sync().await.unwrap();
    dump(&cluster, &old);
    client.link_at(unnamed.inode(), ROOT_INODE, Name::new("named").unwrap()).await.unwrap();
    unnamed.close().await.unwrap();
    write(&client, "new").await;
    dump(&cluster, &new);
    write(&client, "late").await;
    client.close().await;
    replicas_are(&cluster, "five files", 15).await;

    // The older dump is restored; one data server is not restarted.
    for index in cluster.data_indexes().skip(1) {
        cluster.nodes[index].kill();
    }
    lose_all_metadata(&mut cluster).await;
    // That server counts what it keeps as soon as it registers, so let it wait until the orphan is forgotten.
    let running = cluster.data_indexes().start;
    cluster.nodes[running].pause();
    restore(&cluster, &old);
    inodes_are(&cluster, "the orphan to be forgotten", 3).await;
    cluster.nodes[running].resume();
    cluster.start_all();
    cluster.ready().await;
    assert_files(&cluster, &["kept", "removed"]).await;
    let grace = kept(&cluster, 9).await;
    assert_eq!((grace.kept.bytes, grace.until - grace.restored), (9 * LEN as u64, 24 * 3600), "{grace:?}");
    let told = run(&cluster, &["status"]).unwrap();
    assert!(told.contains("9 replicas") && told.contains("[restore-grace]"), "{told}");
    // The grace period does not protect a file that is written and removed after the restore. Once the blocks
    // of such a file are gone, we know that reclaim has run. The older blocks must have survived it.
    let client = cluster.client().await;
    write(&client, "fresh").await;
    replicas_are(&cluster, "the new file's blocks", 18).await;
    client.unlink("/fresh").await.unwrap();
    replicas_are(&cluster, "the new file's blocks to be gone", 15).await;
    client.close().await;

    // The grace period survives a restart of all servers.
    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    let again = kept(&cluster, 9).await;
    assert_eq!((again.restored, again.until), (grace.restored, grace.until));
    replicas_are(&cluster, "all blocks", 15).await;

    // The mistake is noticed: the newer dump is restored, into new servers again.
    for index in cluster.data_indexes() {
        cluster.nodes[index].kill();
    }
    lose_all_metadata(&mut cluster).await;
    restore(&cluster, &new);
    cluster.start_all();
    cluster.ready().await;
    assert_files(&cluster, &["kept", "named", "new", "removed"]).await;
    let checked: Value =
        serde_json::from_str(&run(&cluster, &["check", "--deep", "--json"]).unwrap()).unwrap();
    assert_eq!((checked["problem_count"].as_u64(), checked["blocks"].as_u64()), (Some(0), Some(4)));
    kept(&cluster, 3).await;
    // If a client now removes a restored file, the blocks of that file are deleted at once.
    let client = cluster.client().await;
    client.unlink("/removed").await.unwrap();
    replicas_are(&cluster, "the removed file's blocks to be gone", 12).await;
    client.close().await;

    // After the grace period, blocks that were in neither dump are deleted.
    restart_without_grace(&mut cluster).await;
    replicas_are(&cluster, "the late file's blocks to be gone", 9).await;
    assert_eq!(cluster.cluster_status().await.unwrap().grace, None);
    assert_files(&cluster, &["kept", "named", "new"]).await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

//! All servers share one small disk: writes that would fill it are refused in time, and removing files makes
//! room again.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pohmelfs_base::types::FsError;
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_client::{Client, PutOptions};
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::load::read_all;
use pohmelfs_kit::node::Place;
use pohmelfs_kit::small_disk::SmallDisk;
use pohmelfs_kit::{Cluster, Shape, content_of, until};

/// Size of the disk: enough for three metadata servers, and full after about a thousand files.
const DISK_MIB: usize = 192;
const ROUNDS: usize = 2;
const WRITERS: usize = 8;
/// Length of each file, in bytes: short enough to be stored with the metadata.
const FILE_LEN: usize = 4096;

fn name_of(round: usize, writer: usize, number: usize) -> String {
    format!("/{round}/{writer}/{number}")
}

/// Creates files until there is no room, with several writers; returns how many each has made. The writers
/// continue from the counts in `made`.
async fn fill(client: &Client, round: usize, made: &Arc<Vec<AtomicUsize>>) -> Vec<usize> {
    let writers = (0..WRITERS).map(|writer| {
        let client = client.clone();
        let made = made.clone();
        tokio::spawn(async move {
            let next = made[writer].load(Ordering::Relaxed);
            for number in next.. {
                let name = name_of(round, writer, number);
                let bytes = content_of(&name, FILE_LEN);
                match client.put(&bytes[..], &name, PutOptions::default()).await {
                    Ok(_) => made[writer].store(number + 1, Ordering::Relaxed),
                    Err(error) if error.fs() == Some(FsError::NoSpace) => return,
                    Err(error) => panic!("{name}: {error}"),
                }
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    made.iter().map(|count| count.load(Ordering::Relaxed)).collect()
}

/// When the disk is full, files can still be read and removed, and afterwards the cluster works as before.
/// This holds even if all servers share that disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_a_full_disk_can_be_read_emptied_and_filled_again() {
    let turn = Turn::take().await;
    let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
    let place = Place { parent: Some(disk.path()), ..Place::default() };
    let root = tempfile::Builder::new().prefix("pohmelfs-limits-").tempdir().unwrap();
    let mut cluster = Cluster::prepare_at(Shape::default(), root, turn, &vec![place; 6]);
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client().await;
    let mut first = 0;
    for round in 0..ROUNDS {
        for writer in 0..WRITERS {
            client.mkdir_all(format!("/{round}/{writer}"), 0o755).await.unwrap();
        }
        let counts: Arc<Vec<AtomicUsize>> = Arc::new((0..WRITERS).map(|_| AtomicUsize::new(0)).collect());
        // A removal lowers the reserve at once, but the rest of the room returns with the next snapshot.
        let made = until("room for half as many files as before", async || {
            let made = fill(&client, round, &counts).await;
            let count: usize = made.iter().sum();
            if count > first / 2 { Ok(made) } else { Err(format!("{count} files, {first} before")) }
        })
        .await;
        let count: usize = made.iter().sum();
        println!("round {round}: {count} files");
        first = first.max(count);
        assert!(count > 200, "{count} files in round {round}");
        // The status must report the full disk. The test cannot expect zero free space, because purging the
        // raft log may free a little room.
        cluster.finding(HealthCode::MetaDiskLow).await;
        for (writer, count) in made.iter().enumerate() {
            for number in [0, count / 2, count - 1] {
                let name = name_of(round, writer, number);
                assert!(read_all(&client, &name).await.unwrap() == content_of(&name, FILE_LEN), "{name}");
            }
        }
        let removed = cluster.command(&["fs", "rm", "-r", &format!("/{round}")]);
        assert!(removed.status.success(), "{removed:?}");
        until("room for files", async || {
            client.mkdir_all("/again", 0o755).await.map_err(|e| e.to_string())?;
            client.rmdir("/again").await.map_err(|e| e.to_string())
        })
        .await;
    }
    client.close().await;
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
    for node in &mut cluster.nodes {
        assert_eq!(node.ended(), None, "{}", node.name);
    }
}

/// Three replicas on one disk take its space three times.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_data_servers_share_counts_once() {
    let turn = Turn::take().await;
    let Some(disk) = SmallDisk::mount(1024) else { return };
    let mut places = vec![Place { parent: Some(disk.path()), ..Place::default() }; 4];
    places[0] = Place::default();
    let shape = Shape { meta: 1, ..Shape::default() };
    let mut cluster = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), turn, &places);
    cluster.start_all();
    cluster.ready().await;
    let status = cluster.cluster_status().await.unwrap();
    assert_eq!(cluster.finding(HealthCode::SharedDisk).await.nodes.len(), 3);
    let client = cluster.client().await;
    for total in [status.totals.total, client.statfs().await.unwrap().total] {
        assert!((status.data[0].total / 4..=status.data[0].total / 3).contains(&total), "{total}");
    }
    client.close().await;
}

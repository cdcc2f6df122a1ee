//! A data server is slow, read-only or cannot start: no replica stays missing, and no space stays taken.

use pohmelfs_client::{ClientOptions, PutOptions};
use pohmelfs_kit::small_disk::SmallDisk;
use rustix::mount::{MountFlags, mount_remount};

use super::*;

/// The leader never notices that a data server is away.
async fn unsuspecting() -> Cluster {
    let meta_timers = "suspect_ms = 60000\ndown_ms = 120000\n".into();
    let cluster = Cluster::of(Shape { meta_timers, ..shape(1, 3) }).await;
    cluster.at_newest_level().await;
    healthy(&cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of blocks_survive_when_servers_are_lost_one_after_another_under_load"]
async fn a_skipped_replica_counts_as_missing_and_is_made() {
    let mut cluster = unsuspecting().await;
    cluster.nodes[1].pause();
    Files(5, 20_000).write(&cluster).await;
    cluster.nodes[1].resume();
    stored(&cluster, 15).await;

    pause(&cluster, "catch_up").await;
    cluster.nodes[1].pause();
    let client = cluster.client().await;
    for name in ["/a", "/b", "/c"] {
        write_file(&client, name, vec![7; 20_000].into()).await.unwrap();
    }
    cluster.nodes[1].resume();
    reason(&cluster, HealthCode::DataServerCatchingUp, 1).await;
    run(&cluster, "workers resume catch_up").unwrap();
    stored(&cluster, 24).await;
    healthy(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_failed_put_leaves_the_old_file_and_no_block"]
async fn the_space_of_a_failed_upload_comes_back_while_its_session_lives() {
    let mut cluster = unsuspecting().await;
    let client = cluster
        .client_with(ClientOptions { call_timeout: Duration::from_secs(5), ..ClientOptions::default() })
        .await;
    [2, 3].into_iter().for_each(|index| cluster.nodes[index].pause());
    client.put(&[7; 100_000][..], "/f", PutOptions::default()).await.unwrap_err();
    [2, 3].into_iter().for_each(|index| cluster.nodes[index].kill());
    assert!(cluster.nodes[1].status().await.unwrap().data.unwrap().counters.writes > 0);
    stored(&cluster, 0).await;
    client.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_drain_under_load_can_be_cancelled_and_survives_restarts_of_the_leader_and_of_data_servers"]
async fn the_only_replicas_on_a_read_only_disk_are_read_and_drained() {
    let Some(disk) = SmallDisk::mount(100) else { return };
    let mut cluster = Cluster::prepare(shape(1, 1)).await;
    cluster.nodes[1].dir = disk.path();
    cluster.write_configs();
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    let files = Files(5, 20_000).write(&cluster).await;
    cluster.nodes[1].kill();
    until("a read-only disk", async || {
        mount_remount(disk.path(), MountFlags::RDONLY, "").map_err(|e| e.to_string())
    })
    .await;
    cluster.start_all();
    cluster.finding(HealthCode::DiskReadOnly).await;
    files.compare(&cluster.client().await).await;
    join(&mut cluster).await;
    until("the drain", async || run(&cluster, "cluster drain data-1 --timeout 80")).await;
    cluster.nodes[1].kill();
    files.compare(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_start_makes_no_directory() {
    let mut cluster = Cluster::prepare(shape(1, 1)).await;
    let node = &mut cluster.nodes[1];
    let _taken = std::net::TcpListener::bind(&node.address).unwrap();
    node.start();
    assert!(!until("the refusal", async || node.ended().ok_or_else(String::new)).await.success());
    assert_eq!(std::fs::read_dir(&node.dir).map_or(0, Iterator::count), 0);
}

//! Metadata servers that were started from older images never serve two different trees. A server whose
//! history the majority has left stops, and keeps its state for a dump.

use std::process::Command;

use pohmelfs_kit::{Cluster, Load, until};

use super::stranded::{dump, mkdirs, refusal, restored};

fn take_image(cluster: &Cluster, server: usize) {
    let dir = &cluster.nodes[server].dir;
    assert!(
        Command::new("cp").arg("-a").arg(dir).arg(dir.with_extension("image")).status().unwrap().success()
    );
}

fn start_from_image(cluster: &mut Cluster, server: usize) {
    let dir = &cluster.nodes[server].dir;
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(dir.with_extension("image"), dir).unwrap();
    cluster.nodes[server].start();
}

/// Servers 0 and 1 run from images that lack `/lost-*`, which the killed server 2 has applied. Both histories
/// begin with an election in the same term, so their entries usually have equal ids.
async fn two_went_back() -> Cluster {
    let mut cluster = Cluster::start(3, 0).await;
    cluster.at_newest_level().await;
    cluster.kill_all();
    (0..2).for_each(|server| take_image(&cluster, server));
    cluster.start_all();
    mkdirs(&cluster, "lost", 10).await;
    cluster.same_state().await;
    cluster.kill_all();
    (0..2).for_each(|server| start_from_image(&mut cluster, server));
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_server_with_a_longer_other_history_stops_and_joins_again_with_an_empty_directory"]
async fn a_server_with_another_history_takes_no_entries_under_load_and_gives_a_dump() {
    let mut cluster = two_went_back().await;
    let load = Load::creators(&cluster, "/load", 2).await;
    load.progress(30).await;
    assert!(refusal(&mut cluster, 2).await.contains("another history"));
    load.progress(5).await;
    drop(load.stop().await);
    cluster.kill_all();
    assert!(refusal(&mut cluster, 2).await.contains("another history"), "although nobody contradicts it now");
    dump(&cluster, 2);
    let names = restored(&mut cluster).await;
    assert!(names.contains("lost-9") && !names.contains("load"), "{names}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_a_longer_other_history_stops_and_joins_again_with_an_empty_directory() {
    let mut cluster = two_went_back().await;
    mkdirs(&cluster, "new", 1).await;
    assert!(refusal(&mut cluster, 2).await.contains("another history"));
    cluster.nodes[2].wipe();
    cluster.start_all();
    cluster.ready().await;
    cluster.same_state().await;
    cluster.client().await.stat("/new-0").await.unwrap();
    until("the conflict to be forgotten", async || {
        let failed = cluster.nodes[0].status().await?.failed_checks;
        if failed.is_empty() { Ok(()) } else { Err(format!("{failed:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_wiped_server_comes_back_by_snapshot_with_the_same_state"]
async fn a_single_follower_that_went_back_catches_up() {
    let mut cluster = Cluster::start(3, 0).await;
    let follower = cluster.follower().await;
    cluster.nodes[follower].kill();
    take_image(&cluster, follower);
    cluster.start_all();
    mkdirs(&cluster, "kept", 5).await;
    cluster.same_state().await;
    cluster.nodes[follower].kill();
    start_from_image(&mut cluster, follower);
    cluster.ready().await;
    cluster.same_state().await;
    cluster.client().await.stat("/kept-4").await.unwrap();
}

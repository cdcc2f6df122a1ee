//! Disks that fill up.

use futures::future::join_all;

use super::cluster::{Cluster, until};
use crate::Room;
use crate::raft::RaftConfig;
use crate::types::LogIndex;
use crate::wire::health::HealthCode;

async fn fill(cluster: &Cluster, round: &str) {
    let commands: Vec<_> = (0..200).map(|i| format!("{round} {i} {}", "x".repeat(2000))).collect();
    assert!(join_all(commands.iter().map(|c| cluster.propose(c))).await.into_iter().all(|done| done));
}

async fn until_room(cluster: &Cluster, room: Room) {
    for id in cluster.ids() {
        cluster.with(id, |node| *node.machine.room.lock() = room);
    }
    until("all to have looked at their disks", || {
        cluster.ids().iter().all(|id| cluster.consensus(*id).room() == Some(room)).then_some(())
    })
    .await;
}

/// Without room for a snapshot, none is built, and the cluster keeps working. Voters often have disks of the
/// same size, so a snapshot that fails for lack of room would stop all voters at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_room_there_is_no_snapshot_and_the_cluster_works_on() {
    let often = |config: &mut RaftConfig| (config.snapshot_every, config.log_keep) = (50, 5);
    let cluster = Cluster::running(often).await;
    let needed = 1 << 30;
    until_room(&cluster, Room { total: 1 << 40, free: needed - 1, needed, ..Room::default() }).await;
    fill(&cluster, "full").await;
    cluster.agreed().await;
    for status in cluster.statuses() {
        assert_eq!((status.snapshot, status.failure), (LogIndex(0), None));
    }
    until_room(&cluster, Room { total: 1 << 40, free: needed, needed, ..Room::default() }).await;
    fill(&cluster, "room").await;
    cluster.until_purged(LogIndex(200)).await;
}

/// A server deletes its older snapshot before the free space falls to the reserve. Otherwise a cluster that
/// was emptied would soon refuse new files again, because that snapshot still holds all removed files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_older_snapshot_goes_before_the_reserve_is_reached() {
    let cluster = Cluster::running(|_: &mut RaftConfig| {}).await;
    let room = |free| Room { total: 1 << 40, free, needed: 1 << 30, reserve: 2 << 30, disk: 0 };
    cluster.with(1, |node| *node.machine.spare.lock() = 2 << 30);
    until_room(&cluster, room(4 << 30)).await;
    cluster.with(1, |node| *node.machine.room.lock() = room(3 << 30));
    until("more room", || (cluster.consensus(1).room() == Some(room(5 << 30))).then_some(())).await;
}

/// A log is purged when it has too many bytes, not only when it has too many entries: entries may be long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_is_too_long_is_cut() {
    let rarely = |config: &mut RaftConfig| {
        config.snapshot_every = 1 << 30;
        config.log_keep = 1 << 30;
        config.segment_len = 16 << 10;
        config.log_len_max = 100 << 10;
    };
    let cluster = Cluster::running(rarely).await;
    fill(&cluster, "first").await;
    cluster.until_purged(LogIndex(150)).await;
    until("short logs", || cluster.statuses().iter().all(|s| s.log_bytes <= 100 << 10).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_voter_reports_its_log_until_there_is_room_for_a_duplicate() {
    let cluster = Cluster::single().await;
    let consensus = cluster.consensus(1);
    let room = |free| Room { total: 1 << 40, free, reserve: 2 << 30, ..Room::default() };
    let is_told = || consensus.troubles().iter().any(|trouble| trouble.code() == HealthCode::MetaDiskLow);
    until_room(&cluster, room(1 << 30)).await;
    until("the report", || is_told().then_some(())).await;
    until_room(&cluster, room(8 << 30)).await;
    until("the duplicate", || consensus.shared.log.is_duplicated().then_some(())).await;
    assert!(!is_told());
}

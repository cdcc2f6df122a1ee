//! A cluster of real processes stores files and loses its leader: the one such test that `scripts/test` runs
//! without `--all`. It is a program of its own, so that this run need not build `processes`.

use pohmelfs_kit::{Cluster, Load};

#[tokio::test(flavor = "multi_thread")]
async fn files_are_stored_while_the_leader_dies_and_comes_back() {
    let mut cluster = Cluster::start(3, 3).await;
    // The allocator turns huge pages off for its process, which costs long transfers a fifth of their rate.
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.data()[0].process_id())).unwrap();
    let own = std::fs::read_to_string("/proc/self/status").unwrap();
    assert!(status.contains("THP_enabled:\t1") || !own.contains("THP_enabled:\t1"), "{status}");
    let load = Load::writers(&cluster, "/files", 2, 100_000).await;
    load.progress(5).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    load.progress(5).await;
    cluster.nodes[leader].start();
    cluster.ready().await;
    load.finish(&cluster).await.assert_clean("files around the death of a leader");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, [""; 0]);
}

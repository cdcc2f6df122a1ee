//! Snapshots have all that had returned on real mounts, and leave nothing behind. Most stories are in
//! `snapshots.py`.

use pohmelfs_kit::Cluster;
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::node::program_path;

use super::write_back::{WRITE_BACK, WRITE_THROUGH};

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_all_that_had_returned_or_names_the_mount() {
    if !possible() {
        return;
    }
    let cluster = Cluster::keyless(1, 1).await;
    cluster.at_newest_level().await;
    let mut a = Mount::start(&cluster, "a", WRITE_BACK).await;
    let mut b = Mount::start(&cluster, "b", WRITE_THROUGH).await;
    let mut script = crate::python();
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/snapshots.py"));
    script.args(["databases", "open_files", "schedules", "bad_input"]).current_dir(cluster.root());
    script.env("PROGRAM", program_path()).envs(cluster.variables());
    assert!(blocking(move || script.status().unwrap()).await.success());

    let client = cluster.client().await;
    a.terminate().await;
    b.pause();
    assert_eq!(
        client.create_snapshot("/", "beside a mount that holds nothing").await.unwrap().silent.len(),
        0
    );
    b.kill();
    super::lapses::evict(&cluster, &b);
    for dir in ["/wal", "/delete"] {
        client.remove_tree(dir).await.unwrap();
    }
    let mut all = client.all_snapshots().await.unwrap();
    all.sort_by_key(|snapshot| snapshot.id);
    for snapshot in &all {
        client.force_remove_snapshot(snapshot).await.unwrap();
    }
    client.close().await;
    cluster.has_blocks(0).await;
    assert_eq!(cluster.check().await, [""; 0]);
}

//! After a power cut, all data servers may start without their disks mounted. They must not take the empty
//! directories for new ones. Otherwise they would write blocks there, and mounting the disks would hide these
//! blocks.

use pohmelfs_kit::load::{read_all, write_file};
use pohmelfs_kit::{Cluster, content_of, until};

#[tokio::test(flavor = "multi_thread")]
async fn empty_directories_of_all_data_servers_are_not_taken_for_new_ones() {
    let mut cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    let bytes = content_of("kept", 700_000);
    write_file(&client, "/kept", bytes.clone().into()).await.unwrap();
    cluster.has_blocks(2).await;
    let first = cluster.data_indexes().start;
    let mounted = |index: usize, cluster: &Cluster| cluster.nodes[index].dir.with_extension("mounted");
    for index in cluster.data_indexes() {
        cluster.nodes[index].kill();
        std::fs::rename(&cluster.nodes[index].dir, mounted(index, &cluster)).unwrap();
    }
    for index in cluster.data_indexes() {
        cluster.nodes[index].start();
    }
    for index in cluster.data_indexes() {
        until("the reason to be told", async || {
            let status = cluster.nodes[index].status().await?;
            let is_told = !status.ready && status.reason.contains("not mounted");
            if is_told { Ok(()) } else { Err(status.reason) }
        })
        .await;
    }

    // The first server gets its disk back. Then the second server is allowed to take its empty directory as a
    // new one, and fetches the blocks from the first.
    let node = &mut cluster.nodes[first];
    node.kill();
    node.wipe();
    std::fs::rename(node.dir.with_extension("mounted"), &node.dir).unwrap();
    node.start();
    cluster.ready().await;
    assert!(read_all(&client, "/kept").await.unwrap() == bytes);
    client.close().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

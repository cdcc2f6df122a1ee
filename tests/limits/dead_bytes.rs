//! A writer gets no ENOSPC while the data servers have bytes that nobody needs.

use pohmelfs_client::OpenOptions;
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::load::read_all;
use pohmelfs_kit::node::Place;
use pohmelfs_kit::small_disk::SmallDisk;
use pohmelfs_kit::{Cluster, Shape};

/// The reserve of a data server, and 24 MiB for blocks.
const DISK_MIB: usize = 32 + 24;
const HOT_LEN: usize = 2 << 20;
const PAGE: usize = 8192;
const ROUNDS: u8 = 16;

/// Each round overwrites the start of a file, and adds a page that keeps the round's block alive. One of the
/// three data servers dies after `sound_rounds`.
async fn overwrite_and_replace(policy: &[&str], sound_rounds: u8) {
    let turn = Turn::take().await;
    let Some(disks) = (0..3).map(|_| SmallDisk::mount(DISK_MIB)).collect::<Option<Vec<_>>>() else { return };
    let mut places = vec![Place::default()];
    places.extend(disks.iter().map(|disk| Place { parent: Some(disk.path()), ..Place::default() }));
    let shape = Shape { meta: 1, ..Shape::default() };
    let mut cluster = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), turn, &places);
    for node in cluster.data() {
        let config = std::fs::read_to_string(&node.config).unwrap();
        std::fs::write(&node.config, config.replace("reserve_bytes = 0", "reserve_bytes = \"32MiB\""))
            .unwrap();
    }
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client().await;
    client.mkdir("/db", 0o755).await.unwrap();
    let set = cluster.command(&[&["policy", "set", "/db"], policy].concat());
    assert!(set.status.success(), "{set:?}");
    let file = client.open("/db/table", OpenOptions::writing()).await.unwrap();
    let mut expected = vec![ROUNDS - 1; HOT_LEN];
    for round in 0..ROUNDS {
        if round == sound_rounds {
            cluster.nodes[3].kill();
        }
        file.write_at(0, vec![round; HOT_LEN].into()).await.unwrap();
        file.write_at(expected.len() as u64, vec![round; PAGE].into()).await.unwrap();
        file.flush().await.unwrap_or_else(|error| panic!("round {round}: {error}"));
        expected.extend([round; PAGE]);
    }
    file.close().await.unwrap();
    // Only one of these fits, and the cluster learns a moment after the removal that nobody has it open.
    for _ in 0..2 {
        client.write("/db/export", vec![7; 12 << 20]).await.unwrap();
        client.unlink("/db/export").await.unwrap();
    }
    assert!(read_all(&cluster.client().await, "/db/table").await.unwrap() == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_bytes_are_freed_while_a_data_server_is_dead() {
    overwrite_and_replace(&["--write-rule", "2"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of dead_bytes_are_freed_while_a_data_server_is_dead"]
async fn dead_bytes_are_freed_in_a_directory_with_its_own_replicas() {
    overwrite_and_replace(&["--replicas", "3"], 9).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of dead_bytes_are_freed_while_a_data_server_is_dead"]
async fn dead_bytes_are_freed_in_coded_blocks() {
    overwrite_and_replace(&["--erasure", "2+1", "--code-on-write"], 12).await;
}

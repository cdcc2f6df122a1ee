//! Clients that write back keep the promises of keys and policies, and report what they lose.

use pohmelfs::client::Place;
use pohmelfs::types::{KeyRole, ROOT_INODE};
use pohmelfs::{Client, OpenOptions};

use crate::common::keyed::{Keyed, key, key_for};
use crate::common::{Cluster, until};

/// Too long for the metadata, and short enough to share a block.
const SMALL: &[u8] = &[7; 20_000];

async fn write(client: &Client, path: &str, bytes: &'static [u8]) {
    let file = client.open(path, OpenOptions::writing()).await.unwrap();
    file.write_at(0, bytes.into()).await.unwrap();
    file.close().await.unwrap();
}

async fn sync(client: &Client) {
    client.sync_changes(ROOT_INODE, &client.sync_mark()).await.unwrap();
}

/// A bound key may name neither the directories above its own, nor a file without a token. It must still get
/// past their owner.
#[tokio::test(flavor = "multi_thread")]
async fn a_bound_key_reads_what_another_client_owns() {
    let (keyed, _admin) = Keyed::start(1, 1).await;
    let (owner, photos) =
        (keyed.client(&key(KeyRole::Client)).await, keyed.client(&key_for("/home/photos")).await);
    assert!(owner.start_write_back());
    owner.mkdir_all("/home/photos", 0o755).await.unwrap();
    sync(&owner).await;
    write(&owner, "/home/photos/a", SMALL).await;
    assert_eq!(photos.read("/home/photos/a").await.unwrap(), SMALL);
    assert!(owner.write_back_use().changes > 0);
}

/// A synced file has the replicas of its policy, although the cluster did not know the file at its close.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_in_the_log_follows_the_policy_of_its_directory() {
    let cluster = Cluster::start(1, 3).await;
    cluster.at_level(3).await;
    let owner = cluster.client().await;
    owner.mkdir("/two", 0o755).await.unwrap();
    let set = cluster.command(&["policy", "set", "/two", "--replicas", "2"]);
    assert!(set.status.success(), "{set:?}");
    let class_of = async |path: &str| {
        let (_, ranges) = owner.locate(owner.stat(path).await.unwrap().inode).await.unwrap();
        let Place::Block { block, .. } = &ranges[0].place else { panic!("{path} has no block") };
        block.group.class().to_string()
    };
    // The leader forms the groups of a new class within moments.
    until("a block with two replicas", async || {
        write(&owner, "/two/first", SMALL).await;
        let class = class_of("/two/first").await;
        if class == "2x" { Ok(()) } else { Err(class) }
    })
    .await;
    owner.start_write_back();
    owner.mkdir_all("/two/new/deeper", 0o755).await.unwrap();
    for (path, bytes) in [("/two/new/deeper/small", SMALL), ("/two/new/deeper/large", &[8; 600_000])] {
        write(&owner, path, bytes).await;
        sync(&owner).await;
        assert_eq!(class_of(path).await, "2x", "{path}");
    }
    assert!(owner.write_back_use().changes > 0);
}

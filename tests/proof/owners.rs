//! Clients that write back keep the promises of keys and policies, and report what they lose.

use pohmelfs::types::{KeyRole, ROOT_INODE};
use pohmelfs::{Client, OpenOptions};

use crate::common::keyed::{Keyed, key, key_for};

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

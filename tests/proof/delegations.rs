//! Clients that write back keep the promises of keys and policies.

use pohmelfs::{Client, OpenOptions};
use pohmelfs_base::types::{KeyRole, ROOT_INODE};
use pohmelfs_client::ExtentLocation;
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::{Cluster, until};

/// Contents that are too long to be inline, but short enough to be packed into a block with other files.
const SMALL: &[u8] = &[7; 20_000];

async fn write(client: &Client, path: &str, bytes: &'static [u8]) {
    let file = client.open(path, OpenOptions::writing()).await.unwrap();
    file.write_at(0, bytes.into()).await.unwrap();
    file.close().await.unwrap();
}

async fn sync(client: &Client) {
    client.sync_changes(ROOT_INODE, &client.sync_mark()).await.unwrap();
}

/// A client with a bound key can read a file that another client holds. Two limits of the key must not
/// prevent the recall: the key may not name the directories above its own, and it may name a file only with a
/// token.
#[tokio::test(flavor = "multi_thread")]
async fn a_bound_key_reads_what_another_client_holds() {
    let (keyed, _admin) = Keyed::start(1, 1).await;
    let holder = keyed.client(&key(KeyRole::Client)).await;
    let photos = keyed.client(&key_for("/home/photos")).await;
    assert!(holder.start_write_back());
    holder.mkdir_all("/home/photos", 0o755).await.unwrap();
    sync(&holder).await;
    write(&holder, "/home/photos/a", SMALL).await;
    assert_eq!(photos.read("/home/photos/a").await.unwrap(), SMALL);
    assert!(holder.write_back_use().changes > 0);
}

/// A file that a holder makes gets as many replicas as the policy of its directory asks for. This holds
/// although the file exists only in the holder's log when it is closed.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_made_in_write_back_mode_follows_the_policy_of_its_directory() {
    let cluster = Cluster::start(1, 3).await;
    cluster.at_newest_level().await;
    let holder = cluster.client().await;
    holder.mkdir("/two", 0o755).await.unwrap();
    let set = cluster.command(&["policy", "set", "/two", "--replicas", "2"]);
    assert!(set.status.success(), "{set:?}");
    let class_of = async |path: &str| {
        let (_, ranges) = holder.locate(holder.stat(path).await.unwrap().inode).await.unwrap();
        let ExtentLocation::Block { block, .. } = &ranges[0].place else { panic!("{path} has no block") };
        block.group.class().to_string()
    };
    // The leader forms the groups of a new class within moments.
    until("a block with two replicas", async || {
        write(&holder, "/two/first", SMALL).await;
        let class = class_of("/two/first").await;
        if class == "2 replicas" { Ok(()) } else { Err(class) }
    })
    .await;
    holder.start_write_back();
    holder.mkdir_all("/two/new/deeper", 0o755).await.unwrap();
    for (path, bytes) in [("/two/new/deeper/small", SMALL), ("/two/new/deeper/large", &[8; 600_000])] {
        write(&holder, path, bytes).await;
        sync(&holder).await;
        assert_eq!(class_of(path).await, "2 replicas", "{path}");
    }
    assert!(holder.write_back_use().changes > 0);
}

/// The removal of a tree respects holders and leases, although one update removes many names. The update
/// waits for the holder of the names, and recalls the leases on their inodes.
#[tokio::test(flavor = "multi_thread")]
async fn removing_a_tree_waits_for_holders_and_recalls_leases() {
    let cluster = Cluster::start(1, 1).await;
    cluster.at_newest_level().await;
    let holder = cluster.client().await;
    let reader = cluster.client().await;
    let remover = cluster.client().await;
    holder.start_write_back();
    holder.mkdir_all("/tree/below", 0o755).await.unwrap();
    for n in 0..1500 {
        write(&holder, &format!("/tree/below/{n}"), b"text").await;
    }
    let linked = reader.link("/tree/below/7", "/linked").await.unwrap().inode;
    until("a lease", async || {
        reader.getattr(linked).await.unwrap();
        if reader.lease_count() > 0 { Ok(()) } else { Err("none".into()) }
    })
    .await;
    let watching = async {
        while reader.getattr(linked).await.unwrap().nlink == 2 {
            tokio::task::yield_now().await
        }
    };
    let removing = async {
        let removed = remover.remove_tree("/tree").await.unwrap();
        assert_eq!((removed.file_count, removed.dir_count), (1500, 2));
        assert_eq!(reader.getattr(linked).await.unwrap().nlink, 1);
    };
    tokio::join!(watching, removing);
    assert!(holder.stat("/tree").await.unwrap_err().is_not_found());
    assert_eq!(holder.write_back_use().lost, 0);
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

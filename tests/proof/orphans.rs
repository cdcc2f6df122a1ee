//! A file that one client holds open while another removes it stays as long as the holder lives, and no
//! longer.

use std::time::Duration;

use pohmelfs_base::types::{Name, ROOT_INODE};
use pohmelfs_client::{Client, ClientOptions, OpenOptions};
use pohmelfs_kit::{Cluster, until};

const LEN: usize = 300_000;

/// A client with a runtime of its own. Shutting down the runtime kills the client before it can send anything
/// more.
struct Mortal {
    runtime: Option<tokio::runtime::Runtime>,
    client: Option<Client>,
}

impl Mortal {
    async fn start(cluster: &Cluster) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        // The ttl is short, so that the session ends soon after the client dies. It is still long enough to
        // outlast a brief stall of the machine.
        let options = ClientOptions {
            session_ttl: Duration::from_secs(5),
            label: "mortal".into(),
            ..ClientOptions::default()
        };
        let addresses = cluster.addresses();
        let connected = runtime.spawn(async move { Client::connect(&addresses, options).await });
        let client = connected.await.unwrap().unwrap();
        Self { runtime: Some(runtime), client: Some(client) }
    }

    /// Runs `what` in the runtime of this client.
    async fn run<T: Send + 'static>(&self, what: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.as_ref().unwrap().spawn(what).await.unwrap()
    }

    fn client(&self) -> Client {
        self.client.clone().unwrap()
    }

    /// From here on the client is silent: it closes nothing and sends no keep-alives.
    fn die(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Mortal {
    fn drop(&mut self) {
        self.die();
    }
}

async fn put(client: &Client, name: &str) {
    let bytes = vec![u8::try_from(name.len()).unwrap(); LEN];
    client.put(&bytes[..], format!("/{name}"), pohmelfs_client::PutOptions::default()).await.unwrap();
}

async fn blocks_are(cluster: &Cluster, what: &str, wanted: u64) {
    until(what, async || match cluster.block_count().await? {
        count if count == wanted => Ok(()),
        count => Err(format!("{count} blocks")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_orphan_lives_as_long_as_its_holder() {
    let cluster = Cluster::keyless(3, 3).await;
    let remover = cluster.client().await;
    let mut holder = Mortal::start(&cluster).await;
    put(&remover, "held").await;
    put(&remover, "free").await;
    // One block for each file, with three replicas.
    blocks_are(&cluster, "both files' blocks", 6).await;

    let name = Name::new("held").unwrap();
    let client = holder.client();
    let opening = name.clone();
    let file = holder
        .run(async move { client.open_at(ROOT_INODE, &opening, OpenOptions::reading()).await.unwrap().file })
        .await;
    let inode = file.inode();
    remover.unlink_at(ROOT_INODE, name.clone()).await.unwrap();
    remover.unlink_at(ROOT_INODE, Name::new("free").unwrap()).await.unwrap();
    // No client holds `free`, and it was removed after `held`. So once the blocks of `free` are gone, the
    // cluster has had its chance to delete those of `held` by mistake.
    blocks_are(&cluster, "the other file's blocks to be gone", 3).await;
    let reading = file.clone();
    let read = vec![4; LEN];
    let bytes = holder.run(async move { reading.read_at(0, LEN).await.unwrap() }).await;
    assert!(bytes == read, "it is removed and can be read");
    assert!(remover.lookup(ROOT_INODE, &name).await.unwrap_err().is_not_found());
    assert_eq!(remover.getattr(inode).await.unwrap().nlink, 0);
    assert_eq!(remover.statfs().await.unwrap().inode_count, 2, "the root and the orphan");

    holder.die();
    blocks_are(&cluster, "the blocks to be reclaimed", 0).await;
    assert_eq!(remover.statfs().await.unwrap().inode_count, 1);
    assert_eq!(remover.getattr(inode).await.unwrap_err().errno(), 116, "it is gone");
    drop(file);
    remover.close().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

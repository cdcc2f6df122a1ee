//! Two clients write long blocks and read them back, while the disks of the data servers move few bytes a
//! second (`slowness`). So their calls wait in the queues of those disks, beside repairs and other faults.
//!
//! The rule: a file whose write was acknowledged has all its bytes.

use std::time::Duration;

use pohmelfs_base::types::KeyRole;
use pohmelfs_client::{ClientError, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::workload::{self, Work, until_done};

/// Each client begins a file at most this often, so that a run moves only a few megabytes.
const PERIOD: Duration = Duration::from_secs(2);

/// Returns the rules that were broken.
pub async fn run(work: Work, until: Duration) -> Vec<String> {
    let clients = ["busy-1", "busy-2"].map(|label| Box::pin(copy(&work, label, until)));
    futures::future::join_all(clients).await.concat()
}

async fn copy(work: &Work, label: &str, until: Duration) -> Vec<String> {
    let client =
        workload::connect_as(keys::of(KeyRole::Client), workload::options(label), &meta_addresses()).await;
    let dir = work.make_aside(&client, label).await;
    let mut broken = Vec::new();
    let mut count = 0;
    while Duration::from_nanos(work.clock.now()) < until {
        let next = runtime::now() + PERIOD;
        count += 1;
        let text = format!("{label}-{count}");
        let bytes = content_of(&text, 140_000 + usize::try_from(runtime::random_below(400_000)).unwrap());
        let write = async {
            let file = client.create_open_at(dir, name(&text), OpenOptions::writing()).await?.file;
            file.write_at(0, bytes.clone().into()).await?;
            file.sync().await.map(|()| file.inode())
        };
        if let Ok(inode) = Box::pin(write).await {
            let read = || async {
                let file = client.open_inode(inode, OpenOptions::reading()).await?;
                Ok::<_, ClientError>(file.read_at(0, 2 * bytes.len()).await? == bytes)
            };
            if !until_done(read).await {
                broken.push(format!("the file {text} has other bytes"));
            }
        }
        runtime::sleep_until(next).await;
    }
    client.close().await;
    broken
}

//! Reads beside writes that a mount publishes without a claim, as it does for `O_DIRECT`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use pohmelfs_base::types::InodeId;
use pohmelfs_client::{Client, ClientError, File, Kernel, Reader};
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::stage::{SHORT, Stage};

const PAGE: usize = 4096;
const PAGES: usize = 4;
const ROUNDS: u8 = 20;

/// A kernel that caches nothing.
#[derive(Debug)]
struct Forgetful;

impl Kernel for Forgetful {
    fn give_up(&self, _: Option<InodeId>) {}

    fn end_lease(&self, _: Option<InodeId>) {}

    fn holds(&self, _: InodeId) -> bool {
        false
    }
}

/// Lets a client keep its cached records through unclaimed publishes.
pub fn as_mount(client: Client) -> Client {
    client.attach_kernel(Arc::new(Forgetful));
    client
}

pub async fn write_directly(file: &File, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
    file.write_at(offset, bytes.to_vec().into()).await?;
    file.sync().await
}

/// Writes rising numbers to a page. No read may show less than any call that has returned before it.
async fn count_up(file: &File, readers: &[File], offset: u64) {
    let newest = &AtomicU8::new(0);
    let write = async {
        for round in 1..=ROUNDS {
            write_directly(file, offset, &[round; PAGE]).await.unwrap();
            newest.fetch_max(round, Ordering::Relaxed);
            runtime::sleep(Duration::from_millis(runtime::random_below(8))).await;
        }
    };
    let reads = readers.iter().cloned().map(Reader::new).map(|reader| async move {
        let mut least = 0;
        while least < ROUNDS {
            least = newest.load(Ordering::Relaxed);
            let page = reader.read(offset, PAGE as u64).await.unwrap().concat();
            assert!(page[0] >= least && page == [page[0]; PAGE], "{} after {least} at {offset}", page[0]);
            newest.fetch_max(page[0], Ordering::Relaxed);
            runtime::sleep(Duration::from_millis(1)).await;
        }
    });
    join(Box::pin(write), join_all(reads)).await;
}

#[test]
fn reads_beside_unclaimed_publishes_never_go_back() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    stage.set_round_trip(2);
    let client = as_mount(stage.client(0));
    let other = as_mount(stage.client(0));
    stage.run(async move {
        client.write("/f", vec![0_u8; (PAGES + 1) * PAGE]).await.unwrap();
        let inode = client.stat("/f").await.unwrap().inode;
        let files = [client.share(inode).await.unwrap(), other.share(inode).await.unwrap()];
        join_all((0..PAGES).map(|page| count_up(&files[0], &files[..1], (page * PAGE) as u64))).await;
        // The other mount reads only beside one writer, whose flush begins right after its write.
        Box::pin(count_up(&files[0], &files, (PAGES * PAGE) as u64)).await;
    });
}

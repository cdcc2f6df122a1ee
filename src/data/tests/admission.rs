//! Requests are admitted by the memory that they may hold, not by their number.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;

use crate::DataServer;
use crate::runtime::{self, disk::MemoryDisk};
use crate::testing::{Caller, block, config};

#[tokio::test]
async fn many_short_reads_wait_for_a_disk_in_the_room_of_few_blocks() {
    let disk = Arc::new(MemoryDisk::new());
    let mut config = config(101, Path::new("/"), &["127.0.0.1:1"]);
    config.limits.in_flight = 4;
    let server = DataServer::start(disk.clone(), config, None, None).await.unwrap();
    let caller = Caller::new(&server);
    let (one, data) = block(1, 300_000);
    caller.put(one, &data).await.unwrap();

    disk.hang_below(Path::new("/data-101/blocks"), true);
    let mut reads = pin!(try_join_all((0..40).map(|page| caller.get(one, page * 4096, 4096))));
    while server.core().server.in_flight() < 40 {
        assert!(runtime::timeout(Duration::from_millis(5), &mut reads).await.is_err(), "a read has ended");
    }
    assert!(server.core().server.in_flight_bytes() > 40 << 16, "a read may hold whole sectors");
    disk.hang_below(Path::new("/data-101/blocks"), false);
    assert!(reads.await.unwrap().concat() == data[..40 * 4096]);
    server.stop().await;
}

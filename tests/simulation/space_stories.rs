//! Stories about rewrites: they free space on full disks, and their bytes stay among the data servers.

use std::time::Duration;

use pohmelfs_base::types::{Erasure, FilesOrder, FsError, Job, Policy, ROOT_INODE, StorageClass};
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_transport::runtime::{self, disk::Disk};

use super::cluster::{META, meta_addresses, operator_at};
use super::stage::{SHORT, Stage};

const PAGE: usize = 8 << 10;
const MIB: usize = 1 << 20;
/// The blocks are short, so that they fit into half of the servers' reserve of 1 MiB.
const BLOCK_LEN: u32 = 256 << 10;

fn order(stage: &mut Stage, order: Order) {
    stage.run(async move { operator_at(&meta_addresses()).order(order).await.map(drop).unwrap() });
}

fn set_erasure(stage: &mut Stage, client: &Client, erasure: Option<Erasure>) {
    let client = client.clone();
    let old = stage.run(async move { client.policy(ROOT_INODE).await }).unwrap().own;
    let new = Policy { block_len: Some(BLOCK_LEN), erasure, ..Policy::default() };
    order(stage, Order::Files(FilesOrder::Policy { dir: ROOT_INODE, old, new }));
}

/// A cluster with room for about 6 MiB, and a file of `len` bytes in it.
fn with_table(len: usize) -> (Stage, Client, Vec<u8>) {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    for host in &stage.hosts[META + 1..] {
        host.disk.set_total(11 * MIB as u64);
        // A memory disk frees a deleted file once the deletion is durable.
        let file = host.disk.create("/any".as_ref()).unwrap();
        let commit = async move {
            loop {
                file.sync_filesystem().unwrap();
                runtime::sleep(Duration::from_millis(200)).await;
            }
        };
        host.ask(async { drop(tokio::spawn(commit)) });
    }
    let admin = stage.client(0);
    set_erasure(&mut stage, &admin, None);
    let table = Vec::from_iter((0..len).map(|at| (at / 1000).to_le_bytes()[0]));
    let writer = stage.client(0);
    let bytes = table.clone();
    stage.run(async move { writer.write("/table", bytes).await.map(drop).unwrap() });
    (stage, admin, table)
}

/// Overwrites a block's worth of random pages.
fn overwrite(stage: &mut Stage, client: &Client, table: &mut [u8], byte: u8) -> Result<(), Option<FsError>> {
    let pages =
        [(); 32].map(|()| usize::try_from(runtime::random_below((table.len() / PAGE) as u64)).unwrap());
    let client = client.clone();
    stage.run(async move {
        let file = client.open("/table", OpenOptions::writing()).await.unwrap();
        for page in pages {
            file.write_at((page * PAGE) as u64, vec![byte; PAGE].into()).await.unwrap();
        }
        runtime::sleep(Duration::from_millis(100)).await;
        file.close().await.map_err(|error| error.fs())
    })?;
    pages.into_iter().for_each(|page| table[page * PAGE..][..PAGE].fill(byte));
    Ok(())
}

fn assert_holds(stage: &mut Stage, table: &[u8]) {
    let reader = stage.client(0);
    assert!(stage.run(async move { reader.read("/table").await }).unwrap() == table);
}

fn free_of(stage: &Stage, host: usize) -> u64 {
    stage.hosts[host].disk.space("/data".as_ref()).unwrap().free
}

#[test]
fn overwrites_of_a_file_that_fits_go_on_although_they_have_filled_the_disks() {
    let (mut stage, client, mut table) = with_table(4 * MIB);
    order(&mut stage, Order::Pause(Job::Rewrite));
    let refusal = (0..99).find_map(|byte| overwrite(&mut stage, &client, &mut table, byte).err());
    assert_eq!(refusal, Some(Some(FsError::NoSpace)));
    order(&mut stage, Order::Resume(Job::Rewrite));
    stage.pass(2000);
    for byte in 100..160 {
        overwrite(&mut stage, &client, &mut table, byte).unwrap();
    }
    assert_holds(&mut stage, &table);
}

#[test]
fn full_data_servers_code_a_file_and_no_metadata_server_carries_its_bytes() {
    let (mut stage, client, table) = with_table(4 * MIB);
    order(&mut stage, Order::Pause(Job::Rewrite));
    let class = StorageClass::coded(2, 1).unwrap();
    set_erasure(&mut stage, &client, Some(Erasure::On { class, cold_ms: 0 }));
    // Only the reserve is left.
    for host in META + 1..stage.hosts.len() {
        stage.hosts[host].disk.set_total(12 * MIB as u64 - free_of(&stage, host));
    }
    stage.pass(1000);
    let sent = |stage: &Stage| (0..META).map(|host| stage.network.sent_len(host)).sum::<u64>();
    let before = sent(&stage);
    order(&mut stage, Order::Resume(Job::Rewrite));
    stage.until(|stage| (free_of(stage, META + 1) > 29 * MIB as u64 / 10).then_some(()));
    assert!(sent(&stage) - before < MIB as u64, "{} bytes", sent(&stage) - before);
    assert_holds(&mut stage, &table);
}

//! Stories about small synced writes, whose bytes travel in the raft log (decision 0088).

use futures::future::join_all;
use pohmelfs_base::types::{Cred, Lock, LockKind, LockOwner, LockRange};
use pohmelfs_base::wire::dump::{DumpReply, DumpRequest};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_client::backup::SnapshotReader;
use pohmelfs_client::{Client, ExtentLocation, File, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_kit::judges::invariants::true_health::{ask, channel};

use super::cluster::{DATA, META, meta_addresses};
use super::stage::{SHORT, Stage};
use super::tenant_stories::request_count;

const PAGE: usize = 8192;
const PAGES: usize = 8;
const WRITER: usize = META;

fn page(round: usize, number: usize) -> Vec<u8> {
    content_of(&format!("page {number} of round {round}"), PAGE)
}

fn table(round: usize) -> Vec<u8> {
    (0..PAGES).flat_map(|number| page(round, number)).collect()
}

/// Overwrites all pages at the same time, each with a sync, as a virtual machine does. The file is not
/// closed, so only the syncs store its bytes.
async fn overwrite(file: &File, round: usize) {
    join_all((0..PAGES).map(|number| async move {
        file.write_at((number * PAGE) as u64, page(round, number).into()).await.unwrap();
        file.sync().await.unwrap();
    }))
    .await;
}

/// Lets a new client write the table. Returns how many of its bytes are inline.
fn write(stage: &mut Stage, round: usize) -> u64 {
    let client = stage.client(0);
    stage.run(async move {
        let file = client.open("/table", OpenOptions::writing()).await.unwrap();
        file.write_at(0, vec![0; PAGES * PAGE].into()).await.unwrap();
        file.sync().await.unwrap();
        overwrite(&file, round).await;
        let (_, ranges) = client.locate(file.inode()).await.unwrap();
        ranges
            .iter()
            .filter(|range| range.place == ExtentLocation::Inline)
            .map(|range| range.len)
            .sum::<u64>()
    })
}

fn read(stage: &mut Stage) -> Vec<u8> {
    let reader = stage.client(0);
    stage.run(async move { reader.read("/table").await }).unwrap()
}

async fn dump() -> Vec<u8> {
    let server = channel(&meta_addresses()[0]);
    let mut bytes = Vec::new();
    let begun = ask(&server, &MetaRequest::Dump(DumpRequest::Begin)).await;
    let Some(MetaReply::Dump(DumpReply::Begun { dump, block_count, .. })) = begun else {
        panic!("{begun:?}")
    };
    for number in 0..block_count {
        match ask(&server, &MetaRequest::Dump(DumpRequest::Block { dump, number })).await {
            Some(MetaReply::Dump(DumpReply::Block(block))) => bytes.extend_from_slice(&block),
            other => panic!("{other:?}"),
        }
    }
    bytes
}

#[test]
fn synced_writes_survive_their_writer_together_with_a_server_or_a_power_cut() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let all = Vec::from_iter((0..=META + DATA).filter(|host| *host != WRITER));
    for (round, victims) in [vec![0], vec![META + 1], all].into_iter().enumerate() {
        assert!(write(&mut stage, round) > 0, "no byte has travelled in the log");
        for host in victims.iter().chain(&[WRITER]) {
            stage.hosts[*host].power_off(round as u64);
        }
        // The first victim stays away.
        victims[1..].iter().chain(&[WRITER]).for_each(|host| stage.hosts[*host].start());
        assert!(read(&mut stage) == table(round), "synced bytes are lost with {victims:?}");
        stage.hosts[victims[0]].start();
        stage.pass(3000);
    }
}

#[test]
fn the_next_dump_and_snapshot_have_the_synced_writes_of_a_dead_writer() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    assert_eq!(write(&mut stage, 1), (PAGES * PAGE) as u64);
    stage.hosts[WRITER].power_off(1);
    stage.hosts[WRITER].start();
    let dumped = stage.run(dump());
    assert!(table(1).chunks(4096).all(|part| dumped.windows(part.len()).any(|found| found == part)));

    let client = stage.client(0);
    let admin = client.clone();
    let number = stage.run(async move { admin.create_snapshot("/", "now").await }).unwrap().number;
    write(&mut stage, 2);
    let kept = stage.run(async move {
        let reader = SnapshotReader::new(client.view_of(number), client.stat("/table").await.unwrap().inode);
        reader.read(0, 1 << 20).await.unwrap().concat()
    });
    assert!(kept == table(1));
}

/// Reads and writes a page under a lock, `count` times, with the calls that a mount makes for that.
async fn transactions(client: Client, file: File, count: u64, is_synced: bool) {
    let inode = file.inode();
    let owner = LockOwner { kind: LockKind::Posix, id: 1 };
    let lock =
        Lock { inode, owner, pid: 1, range: LockRange { first: 0, last: 0 }, write: true, wait: false };
    for number in 0..count {
        let offset = number % 4 * PAGE as u64;
        client.lock(lock).await.unwrap();
        file.read_at(offset, PAGE).await.unwrap();
        file.write_coherently(&Cred::root(), offset, vec![7; PAGE].into()).await.unwrap();
        if is_synced {
            file.sync().await.unwrap();
        }
        file.flush_promptly().await.unwrap();
        client.release_owner(inode, owner).await.unwrap();
    }
}

#[test]
fn a_locked_write_costs_one_request_and_three_flushes_with_or_without_an_fsync() {
    const COUNT: u64 = 40;
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let client = stage.client(0);
    client.claim_locks_after(2);
    stage.pass(3000);
    let opener = client.clone();
    let file = stage.run(async move { opener.open("/table", OpenOptions::writing()).await }).unwrap();
    stage.run(transactions(client.clone(), file.clone(), 16, true));
    let flush_count = |stage: &Stage| stage.hosts.iter().map(|host| host.disk.syncs()).sum::<u64>();
    for is_synced in [true, false] {
        let before = (request_count(&stage), flush_count(&stage));
        stage.run(transactions(client.clone(), file.clone(), COUNT, is_synced));
        let requests = request_count(&stage) - before.0;
        let flushes = flush_count(&stage) - before.1;
        // Destaging and checkpoints may add a few.
        assert!((COUNT..COUNT * 5 / 4).contains(&requests), "{requests} requests, synced: {is_synced}");
        assert!((2 * COUNT..4 * COUNT).contains(&flushes), "{flushes} flushes, synced: {is_synced}");
    }
}

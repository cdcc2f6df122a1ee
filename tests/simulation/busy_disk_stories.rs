//! Stories about slow disks that several users share (decision 0104): who waits for whom, and that a wait is
//! not taken for a failure.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join, join_all, try_join_all};
use pohmelfs_base::types::{BlockRef, NodeAddress, codec};
use pohmelfs_base::wire::message::{DataRequest, kind};
use pohmelfs_base::wire::status::Health;
use pohmelfs_base::wire::{Class, Hello, Role};
use pohmelfs_client::{ExtentLocation, OpenOptions};
use pohmelfs_transport::net::{Channel, ChannelOptions};
use pohmelfs_transport::runtime::disk::{Disk, DiskSpeed};
use pohmelfs_transport::runtime::{self, Instant};
use tokio::runtime::Handle;

use super::cluster::{DATA, META};
use super::read_stories::status;
use super::stage::{SHORT, STEP_MAX, Stage};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The host of data server 101.
const FIRST: usize = META + 1;

/// A cluster with files of these lengths, whose disks then slow down to these KiB a second.
fn stage_with(files: &[(&'static str, usize)], rates: [u32; DATA]) -> Stage {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let writer = stage.client(0);
    for &(path, len) in files {
        let writer = writer.clone();
        stage.run(async move { writer.write(path, vec![7; len]).await }).unwrap();
    }
    for (host, rate) in stage.hosts[FIRST..].iter().zip(rates) {
        host.disk.set_speed(Some(DiskSpeed { bytes_per_second: rate << 10, seek: Duration::from_millis(4) }));
    }
    stage
}

fn moved_len(stage: &Stage) -> usize {
    stage.hosts[FIRST..].iter().map(|host| usize::try_from(host.disk.booked_len()).unwrap()).sum()
}

fn runtime_of(stage: &Stage, host: usize) -> Handle {
    stage.hosts[host].ask(async { Handle::current() }).unwrap()
}

/// A block occupies one of these disks for a second.
#[test]
fn a_short_read_and_a_commit_pass_a_bulk_reader() {
    let mut stage = stage_with(&[("/large", 24 * MIB), ("/small", 2 * MIB)], [4096; DATA]);
    let bulk_reader = stage.client(0);
    let reader = stage.client(0);
    let file = stage.run(async move { reader.open("/small", OpenOptions::reading()).await }).unwrap();
    let mut bulk = runtime_of(&stage, META).spawn(async move { bulk_reader.read("/large").await });
    for number in [9, 2, 14, 5, 11, 1, 7, 13] {
        stage.pass(70);
        let file = file.clone();
        let took = stage.run(async move {
            let began = runtime::now();
            file.read_at(number << 17, 4 * KIB).await.unwrap();
            began.elapsed()
        });
        assert!(took < Duration::from_millis(200), "a read took {took:?}");
        // A metadata server on the same machine uses the disk without the data server's knowledge.
        for host in &stage.hosts[FIRST..] {
            let commit = async { host.disk.book(u64::MAX, 4 * KIB).unwrap() - runtime::now() };
            let took = host.ask(commit).unwrap();
            assert!(took < Duration::from_millis(150), "a commit took {took:?}");
        }
    }
    assert!(moved_len(&stage) > 2 * MIB, "the disks were not busy");
    assert_eq!(stage.until(|_| (&mut bulk).now_or_never()).unwrap().unwrap().len(), 24 * MIB);
}

/// The number of reads that end before `end`, one after the other.
async fn stream(channel: &Channel, block: BlockRef, end: Instant) -> u32 {
    let request = codec::encode(&DataRequest::Get { block, offset: 0, len: 256 << 10 }).unwrap();
    let mut count = 0;
    let read = || channel.call(kind::DATA, request.clone(), Bytes::new(), STEP_MAX);
    while let Ok(reply) = runtime::timeout_at(end, read()).await {
        reply.unwrap();
        count += 1;
    }
    count
}

async fn streams(hello: Hello, count: usize, block: BlockRef) -> u32 {
    let address = NodeAddress("data-1:7000".into());
    let channel = Channel::new(address, hello, Class::Bulk, ChannelOptions::default());
    let end = runtime::now() + Duration::from_secs(4);
    let all = Vec::from_iter((0..count).map(|_| stream(&channel, block, end)));
    join_all(all).await.into_iter().sum()
}

/// The percent of one disk that a caller with `count` streams gets beside a client with eight.
fn share_of(role: Role, count: usize) -> u32 {
    let mut stage = stage_with(&[("/f", 512 * KIB)], [4096; DATA]);
    let client = stage.client(0);
    let (own, other) = stage.run(async move {
        let (_, parts) = client.locate(client.stat("/f").await.unwrap().inode).await.unwrap();
        let ExtentLocation::Block { block, .. } = parts[0].place else { panic!("{parts:?}") };
        let own = streams(Hello::new(role, "own"), count, block);
        join(own, streams(Hello::new(Role::Client, "other"), 8, block)).await
    });
    assert!(own + other >= 45, "the disk can serve 64 reads, and has served {own} and {other}");
    100 * own / (own + other)
}

/// A reader that does not read ahead loses the turns that come while its answer and its next request travel.
#[test]
fn a_client_with_few_requests_gets_its_share_beside_one_with_eight() {
    for (count, expected) in [(1, 25..=60), (2, 40..=60)] {
        let share = share_of(Role::Client, count);
        assert!(expected.contains(&share), "{count} at a time get {share} %");
    }
}

#[test]
fn a_repair_gets_a_small_but_certain_share() {
    let share = share_of(Role::Data, 8);
    assert!((12..=30).contains(&share), "{share} %");
}

fn health(stage: &mut Stage) -> Health {
    let source = stage.servers[&0].lock().source.clone().unwrap();
    let mut survey = runtime_of(stage, 0).spawn(async move { source.cluster().await });
    stage.until(|_| (&mut survey).now_or_never()).unwrap().unwrap().health
}

/// The last block waits for six seconds at two servers, and for twice as long at the third.
#[test]
fn a_copy_to_very_slow_disks_causes_no_timeout_and_no_repair() {
    const LENS: [usize; 5] = [512 * KIB, 512 * KIB, 512 * KIB, 512 * KIB, 1280 * KIB];
    let mut stage = stage_with(&[], [512, 512, 256]);
    let client = stage.client(0);
    while health(&mut stage) != Health::Ok {
        assert!(stage.at < STEP_MAX, "the cluster does not become healthy");
        stage.pass(500);
    }
    let mut copy = runtime_of(&stage, META).spawn(async move {
        let write = |number: usize| Box::pin(client.write(format!("/{number}"), vec![7; LENS[number]]));
        try_join_all(Vec::from_iter((0..LENS.len()).map(write))).await
    });
    let mut seconds_after = 0;
    while seconds_after < 3 {
        stage.pass(1000);
        assert_eq!(health(&mut stage), Health::Ok, "at {:?}", stage.at);
        assert!(stage.at < 2 * STEP_MAX, "the copy does not end");
        seconds_after += u32::from(copy.is_finished());
    }
    (&mut copy).now_or_never().unwrap().unwrap().unwrap();
    for status in stage.run(join_all((1..=DATA).map(status))) {
        assert_eq!((status.counters.mended, status.lacking), (0, 0));
    }
    assert_eq!(moved_len(&stage), DATA * LENS.iter().sum::<usize>(), "each block is written once");
}

/// The block needs a second at two servers, and 25 seconds at the third.
#[test]
fn a_writer_goes_on_without_a_disk_that_only_trickles() {
    let mut stage = stage_with(&[], [4096, 4096, 160]);
    let client = stage.client(0);
    let took = stage.run(async move {
        let began = runtime::now();
        client.write("/f", vec![7; 4 * MIB]).await.unwrap();
        began.elapsed()
    });
    assert!(took < Duration::from_secs(18), "the write took {took:?}");
}

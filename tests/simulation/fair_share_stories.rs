//! Stories about users who share one client and its slow line (decision 0105).

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use pohmelfs_base::types::{Cred, FileKind, MakeNode, ROOT_INODE};
use pohmelfs_base::wire::message::{KeepAlive, MetaRequest};
use pohmelfs_client::{Client, ClientOptions, Consumer, File, OpenOptions, Reader, Spread};
use pohmelfs_transport::net::simulated::Line;
use pohmelfs_transport::runtime::disk::DiskSpeed;
use pohmelfs_transport::runtime::{self, Task};

use super::cluster::{META, meta_addresses};
use super::delegation_stories::name;
use super::stage::{SHORT, Stage};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
const CROWD: u64 = 1;
const SINGLE: u64 = 2;

fn cluster() -> (Stage, Client) {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let client = stage.client(0);
    (stage, client)
}

fn set_line(stage: &Stage, mbit: u64, round_trip_ms: u64) {
    let latency = Duration::from_millis(round_trip_ms / 2);
    let line = Line { bits_per_second: mbit * 1_000_000, latency, queue: Duration::from_millis(10) };
    stage.network.set_line(stage.hosts[META].id, Some(line));
}

/// The part of the line that `len` bytes in `time` are.
fn share_of(mbit: u64, len: usize, time: Duration) -> f64 {
    len as f64 * 8.0 / time.as_secs_f64() / (mbit as f64 * 1e6)
}

async fn timed(work: impl Future<Output = ()>) -> Duration {
    let began = runtime::now();
    work.await;
    began.elapsed()
}

/// Opens a file as a mount does, and makes it if it is missing.
async fn open(client: &Client, text: &str) -> File {
    let (attr, _) = client.create_at(ROOT_INODE, name(text), 0o644, false).await.unwrap();
    client.share(attr.inode).await.unwrap()
}

/// Writes `len` bytes from the start of the file, and syncs them.
async fn save(user: u64, file: File, len: usize) {
    let piece = Bytes::from(vec![7; len.min(MIB)]);
    let saving = async {
        for offset in (0..len).step_by(MIB) {
            file.write_coherently(&Cred::root(), offset as u64, piece.clone()).await.unwrap();
        }
        file.sync().await.unwrap();
    };
    Consumer::new(user, file.inode().0).over(Box::pin(saving)).await;
}

/// Copies that outlast each story.
async fn copies(client: &Client, count: usize) -> Vec<Task<()>> {
    let mut tasks = Vec::new();
    for number in 0..count {
        let file = open(client, &format!("copy-{number}")).await;
        file.mark_as_scratch();
        tasks.push(runtime::spawn("copy", save(CROWD, file, 1000 * MIB)));
    }
    tasks
}

/// Reads a file as `cat` does. Returns the time for the bytes behind the first block.
async fn scan(user: u64, file: File, len: usize) -> Duration {
    let reader = Reader::new(file.clone());
    let scanning = async {
        let mut began = runtime::now();
        for offset in (0..len).step_by(128 * KIB) {
            if offset == 4 * MIB {
                began = runtime::now();
            }
            assert!(reader.read(offset as u64, 128 << 10).await.unwrap().concat() == vec![7; 128 * KIB]);
        }
        began.elapsed()
    };
    Consumer::new(user, file.inode().0).over(Box::pin(scanning)).await
}

#[test]
fn a_user_with_one_stream_writes_as_much_as_one_with_eight() {
    let (mut stage, client) = cluster();
    set_line(&stage, 30, 0);
    let time = stage.run(async move {
        let _copies = copies(&client, 8).await;
        runtime::sleep(SECOND).await;
        timed(save(SINGLE, open(&client, "single").await, 12 * MIB)).await
    });
    assert!(share_of(30, 12 * MIB, time) >= 0.4, "{time:?}");
}

/// The disks take half of what the lines carry, so blocks wait on the servers. Turns by file would give the
/// single stream a ninth.
#[test]
fn a_user_with_one_stream_gets_a_share_of_slow_disks() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_count(3);
    let client = stage.client(0);
    set_line(&stage, 100, 0);
    for host in &stage.hosts[META + 1..] {
        let line = Line { bits_per_second: 100_000_000, latency: Duration::ZERO, queue: SECOND / 100 };
        stage.network.set_line(host.id, Some(line));
        host.disk.set_speed(Some(DiskSpeed { bytes_per_second: 6 << 20, seek: Duration::from_millis(4) }));
    }
    let time = stage.run(async move {
        let _copies = copies(&client, 8).await;
        runtime::sleep(2 * SECOND).await;
        // The first file also waits for the blocks that the copies have sent while they were alone.
        save(SINGLE, open(&client, "first").await, 4 * MIB).await;
        timed(save(SINGLE, open(&client, "single").await, 32 * MIB)).await
    });
    assert!(share_of(50, 32 * MIB, time) >= 0.2, "{time:?}");
}

#[test]
fn a_user_with_one_stream_reads_as_much_as_one_with_eight() {
    let (mut stage, client) = cluster();
    let (crowd, single) = stage.run(async move {
        let mut crowd = Vec::new();
        for number in 0..8 {
            let file = open(&client, &number.to_string()).await;
            save(CROWD, file.clone(), 3 * MIB).await;
            crowd.push(file);
        }
        let single = open(&client, "single").await;
        save(SINGLE, single.clone(), 12 * MIB).await;
        (crowd, single)
    });
    set_line(&stage, 20, 0);
    let time = stage.run(async move {
        let begin = |file: File| {
            runtime::spawn("scans", async move {
                loop {
                    scan(CROWD, file.clone(), 3 * MIB).await;
                }
            })
        };
        let _scans: Vec<Task<()>> = crowd.into_iter().map(begin).collect();
        runtime::sleep(SECOND).await;
        scan(SINGLE, single, 12 * MIB).await
    });
    assert!(share_of(20, 8 * MIB, time) >= 0.4, "{time:?}");
}

/// The times of a cold read of 4 KiB, a commit of 4 KiB, and saves of 64 KiB and 2 MiB.
async fn small_calls(client: &Client, log: &File, round: u32) -> [Duration; 4] {
    let read = async {
        let file = client.open("/cold", OpenOptions::reading()).await.unwrap();
        assert_eq!(file.read_at(u64::from(round) << 16, 4 * KIB).await.unwrap().len(), 4 * KIB);
    };
    let save_new = |len| async move { save(CROWD, open(client, &format!("{round}-{len}")).await, len).await };
    [
        timed(Box::pin(read)).await,
        timed(Box::pin(save(CROWD, log.clone(), 4 * KIB))).await,
        timed(Box::pin(save_new(64 * KIB))).await,
        timed(Box::pin(save_new(2 * MIB))).await,
    ]
}

#[test]
fn small_calls_pass_four_copies_of_their_own_user() {
    let (mut stage, client) = cluster();
    set_line(&stage, 30, 0);
    stage.run(async move {
        client.write("/cold", vec![7; 512 * KIB]).await.unwrap();
        let log = open(&client, "log").await;
        let alone = small_calls(&client, &log, 0).await;
        let _copies = copies(&client, 4).await;
        for round in 1..=3 {
            runtime::sleep(SECOND / 2).await;
            let beside = small_calls(&client, &log, round).await;
            let slacks = [500, 500, 500, 1500].map(Duration::from_millis);
            let is_quick = |call: usize| beside[call] <= 2 * alone[call] + slacks[call];
            assert!((0..4).all(is_quick), "{beside:?}, and alone {alone:?}");
        }
    });
}

/// The line turns slow before the writer has measured anything.
#[test]
fn a_reader_waits_for_little_more_than_a_block_of_a_slow_writer() {
    let (mut stage, writer) = cluster();
    let reader = stage.client(0);
    set_line(&stage, 20, 0);
    stage.run(async move {
        let file = open(&reader, "copy-0").await;
        let _copy = copies(&writer, 1).await;
        for pause_ms in [200, 2500] {
            runtime::sleep(Duration::from_millis(pause_ms)).await;
            let time = timed(async { assert!(file.read_at(0, 100).await.unwrap() == vec![7; 100]) }).await;
            assert!(time < 4 * SECOND, "{time:?}");
        }
    });
}

/// With one block at a time, each of the eight would take over four round trips.
#[test]
fn a_short_copy_fills_a_far_line_from_its_start() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    set_line(&stage, 1000, 100);
    let client = stage.client(0);
    let time = stage.run(async move {
        save(SINGLE, open(&client, "connects").await, MIB).await;
        timed(save(SINGLE, open(&client, "copy").await, 32 * MIB)).await
    });
    assert!(time < Duration::from_millis(3200), "{time:?}");
}

/// The line needs five seconds for the files, which travel inside their updates.
#[test]
fn keep_alives_pass_the_small_files_of_their_client() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let options = ClientOptions { spread: Spread::Even, ..ClientOptions::default() };
    let client =
        stage.run(async { Client::connect_with_key(&meta_addresses(), options, None).await }).unwrap();
    set_line(&stage, 2, 0);
    stage.run(async move {
        let make = |number: u32| MakeNode {
            parent: ROOT_INODE,
            name: name(&number.to_string()),
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content: vec![7; 4000].into(),
            exclusive: true,
        };
        let files = try_join_all((0..300).map(|number| client.make(make(number))));
        let keep_alive = KeepAlive { session: client.session_id().unwrap(), handles: Vec::new() };
        let request = MetaRequest::KeepAlive(keep_alive);
        let keeping = async {
            runtime::sleep(SECOND * 3 / 2).await;
            for _ in 0..META {
                client.request(&request, SECOND).await.unwrap();
            }
        };
        futures::future::join(files, keeping).await.0.unwrap();
    });
}

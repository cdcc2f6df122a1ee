//! Stories about readers: how many bytes they fetch, from which servers, and what has to wait for them.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use pohmelfs_base::types::{Cred, NodeAddress, codec};
use pohmelfs_base::wire::message::{DataReply, DataRequest, kind};
use pohmelfs_base::wire::status::{DataStatus, ServerStatus};
use pohmelfs_base::wire::{Class, Hello, Role};
use pohmelfs_client::backup::SnapshotReader;
use pohmelfs_client::{Client, OpenOptions, Reader};
use pohmelfs_transport::net::simulated::Line;
use pohmelfs_transport::net::{Channel, ChannelOptions};
use pohmelfs_transport::runtime;

use super::cluster::{DATA, META};
use super::stage::{SHORT, Stage};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// More than the size up to which random reads fetch whole sectors.
const SIZE: u64 = 66 * MIB;

/// The bytes that every file has in `range`.
fn contents(range: Range<u64>) -> Bytes {
    let [skip, len] = [range.start % 251, range.end - range.start].map(|n| usize::try_from(n).unwrap());
    Bytes::from(Vec::from_iter(0..251).repeat(len / 251 + 2)).slice(skip..skip + len)
}

/// Ranges of `len` bytes, one at every `step` of `within`.
fn every(step: u64, len: u64, within: Range<u64>) -> Vec<Range<u64>> {
    within.step_by(usize::try_from(step).unwrap()).map(|at| at..at + len).collect()
}

fn in_calls(len: u64, ranges: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    ranges.into_iter().flat_map(|range| every(len, len, range)).collect()
}

fn scattered(len: u64, count: u64) -> Vec<Range<u64>> {
    (1..=count).map(|n| n * 6151 % 15_000 * 4 * KIB).map(|at| at..at + len).collect()
}

async fn read(client: &Client, ranges: Vec<Range<u64>>) -> Reader {
    let reader = Reader::new(client.open("/f", OpenOptions::reading()).await.unwrap());
    for range in ranges {
        let bytes = reader.read(range.start, range.end - range.start).await.unwrap().concat();
        assert!(bytes == contents(range.clone()), "{range:?}");
    }
    reader
}

pub(super) async fn status(number: usize) -> DataStatus {
    let address = NodeAddress(format!("data-{number}:7000"));
    let hello = Hello::new(Role::Client, "counter");
    let channel = Channel::new(address, hello, Class::Bulk, ChannelOptions::default());
    let request = codec::encode(&DataRequest::Status).unwrap();
    let reply = channel.call(kind::DATA, request, Bytes::new(), Duration::from_secs(9)).await.unwrap();
    let DataReply::Status(json) = codec::decode(&reply.meta).unwrap() else { panic!("no status") };
    serde_json::from_str::<ServerStatus>(&json).unwrap().data.unwrap()
}

impl Stage {
    /// A cluster with the file `/f`, whose blocks do not begin at multiples of their length.
    fn with_file() -> Self {
        let mut stage = Self::new(1, [SHORT; META]);
        stage.start_data_servers();
        stage.write("/f", vec![2 * MIB + 100..SIZE, 0..2 * MIB + 100]);
        stage
    }

    /// Each range gets blocks of its own.
    fn write(&mut self, path: &'static str, ranges: Vec<Range<u64>>) {
        let client = self.client(0);
        self.run(async move {
            for range in ranges {
                let file = client.open(path, OpenOptions::writing()).await.unwrap();
                for at in range.clone().step_by(4 << 20).collect::<Vec<_>>().into_iter().rev() {
                    file.write_at(at, contents(at..range.end.min(at + 4 * MIB))).await.unwrap();
                    file.flush().await.unwrap();
                }
            }
        });
    }

    /// The bytes and the requests that each data server serves for the `work` of a new client.
    fn served<F>(&mut self, work: impl FnOnce(Client) -> F) -> (Vec<u64>, u64)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let client = self.client(0);
        client.set_cache_max(128 * MIB);
        let before = self.run(join_all((1..=DATA).map(status)));
        let _readers = self.run(work(client));
        self.pass(200);
        let after = self.run(join_all((1..=DATA).map(status)));
        let both = || before.iter().zip(&after).map(|(old, new)| (&old.counters, &new.counters));
        (
            both().map(|(old, new)| new.read_bytes - old.read_bytes).collect(),
            both().map(|(old, new)| new.reads - old.reads).sum(),
        )
    }

    /// Puts a host behind a line: 0 is that of the clients, and the data servers follow.
    fn limit(&self, number: usize, mbit: u64) {
        let line = Line {
            bits_per_second: mbit * 1_000_000,
            latency: Duration::ZERO,
            queue: Duration::from_millis(20),
        };
        self.network.set_line(self.hosts[META + number].id, Some(line));
    }
}

#[test]
fn each_pattern_of_reading_fetches_little_more_than_it_wants() {
    let mut stage = Stage::with_file();
    let mibs = |at: fn(u64) -> u64| Vec::from_iter((0..64).map(|n| at(n) * MIB..(at(n) + 1) * MIB));
    let header = every(4 * KIB, 4 * KIB, 0..8 * KIB);
    // The most bytes for each hundred that are wanted, and the most requests.
    for (name, ranges, percent_max, requests_max) in [
        ("in order", every(128 * KIB, 128 * KIB, 0..SIZE), 100, 30),
        ("out of order", mibs(|n| n / 16 * 16 + n % 8 * 2 + n % 16 / 8), 105, 50),
        ("two runs in turn", mibs(|n| n % 2 * 32 + n / 2), 115, 50),
        ("the first 64 KiB", every(4 * KIB, 4 * KIB, 0..64 * KIB), 800, 10),
        ("random pages", scattered(4 * KIB, 50), 200, 52),
        ("records of three pages", in_calls(4 * KIB, scattered(12 * KIB, 20)), 140, 62),
        ("faults in a mapping", scattered(128 * KIB, 50), 110, 55),
        ("a header and a stride", [header, every(2 * MIB, 4 * KIB, 2 * MIB..SIZE)].concat(), 300, 60),
        ("columns", in_calls(128 * KIB, every(16 * MIB, MIB, MIB..64 * MIB)), 180, 48),
        ("seeks in a video", in_calls(64 * KIB, every(20 * MIB, 6 * MIB, MIB..60 * MIB)), 180, 90),
    ] {
        let wanted: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let (lens, requests) = stage.served(async |client| read(&client, ranges).await);
        let percent = (lens.iter().sum::<u64>() * 100).div_ceil(wanted);
        println!("{name}: {percent} % in {requests} requests");
        assert!(percent <= percent_max && requests <= requests_max, "{name}");
    }
}

#[test]
#[ignore = "variant of each_pattern_of_reading_fetches_little_more_than_it_wants"]
fn readers_share_their_fetches_and_overwrites_do_not_split_them() {
    let mut stage = Stage::with_file();
    let scan = async |client: Client| read(&client, every(MIB, MIB, 0..SIZE)).await;
    let (lens, _) = stage.served(|client| join_all([client.clone(), client].map(scan)));
    assert_eq!(lens.iter().sum::<u64>(), SIZE);

    stage.write("/f", scattered(4 * KIB, 200));
    let get = async |client: Client| assert!(client.read("/f").await.unwrap() == contents(0..SIZE));
    for (lens, requests) in [stage.served(scan), stage.served(get)] {
        assert!(lens.iter().sum::<u64>() <= SIZE && requests <= 50, "{lens:?} in {requests} requests");
    }
}

#[test]
#[ignore = "variant of each_pattern_of_reading_fetches_little_more_than_it_wants"]
fn a_file_in_a_snapshot_is_read_ahead_too() {
    let (lens, requests) = Stage::with_file().served(async |client| {
        client.create_snapshot("/", "now").await.unwrap();
        let view = client.view_of(client.all_snapshots().await.unwrap()[0].number);
        let reader = SnapshotReader::new(view, client.stat("/f").await.unwrap().inode);
        for Range { start, end } in every(100_000, 100_000, 0..SIZE) {
            assert!(reader.read(start, 100_000).await.unwrap().concat() == contents(start..end.min(SIZE)));
        }
    });
    assert!(lens.iter().sum::<u64>() == SIZE && requests <= 30, "{lens:?} in {requests} requests");
}

#[test]
fn a_reader_uses_all_servers_and_a_slow_one_least() {
    let mut stage = Stage::with_file();
    let scan = async |client: Client| read(&client, every(MIB, MIB, 0..SIZE)).await;
    (1..=DATA).for_each(|number| stage.limit(number, 100));
    let (lens, _) = stage.served(scan);
    assert!(lens.iter().all(|len| len.abs_diff(SIZE / DATA as u64) <= 5 * MIB), "{lens:?}");
    stage.limit(1, 5);
    let (lens, _) = stage.served(scan);
    assert!(lens[0] <= 9 * MIB && lens[1..].iter().sum::<u64>() >= SIZE - 2 * MIB, "{lens:?}");
}

#[test]
#[ignore = "variant of each_pattern_of_reading_fetches_little_more_than_it_wants"]
fn short_reads_pass_a_download_and_a_narrow_line_carries_no_block_twice() {
    let mut stage = Stage::with_file();
    stage.write("/short", every(MIB, 8 * KIB, 0..1));
    stage.limit(0, 100);
    let (lens, _) = stage.served(async |client| {
        let short = client.open("/short", OpenOptions::reading()).await.unwrap();
        let mut count = 0;
        let scan = runtime::spawn("scan", async move { read(&client, every(MIB, MIB, 0..SIZE)).await });
        while !scan.is_finished() {
            assert!(short.read_at(0, 100).await.unwrap() == contents(0..100));
            count += 1;
        }
        assert!(scan.await.is_some() && count >= 100, "{count} reads beside 17 blocks");
    });
    assert!(lens.iter().sum::<u64>() < SIZE + MIB, "{lens:?}");
}

#[test]
fn a_repair_gives_way_to_a_reader_and_goes_on() {
    let mut stage = Stage::with_file();
    stage.hosts[META + 1].is_paused = true;
    stage.write("/missed", every(MIB, 2 * SIZE, 0..1));
    (1..=DATA).for_each(|number| stage.limit(number, 100));
    let client = stage.client(0);
    let reading = async move {
        loop {
            client.get("/f", tokio::io::sink()).await.unwrap();
        }
    };
    let reader = stage.run(async { Some(runtime::spawn("reader", reading)) });
    stage.pass(3000);
    stage.hosts[META + 1].is_paused = false;
    let mut fetched_after = |millis| {
        stage.pass(millis);
        stage.run(status(1)).counters.writes
    };
    let beside = [5000; 4].map(&mut fetched_after);
    drop(reader);
    println!("blocks after every 5 s: {beside:?}");
    assert!((2..=12).contains(&(beside[3] - beside[0])), "the line carries 44 blocks in that time");
    assert_eq!(fetched_after(25_000), 17 + 33, "without clients, the repair takes the whole line");
}

/// Writes the ranges with one flush, so that they share their blocks.
async fn write_together(client: &Client, ranges: Vec<Range<u64>>) {
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    for range in ranges {
        file.write_at(range.start, contents(range)).await.unwrap();
    }
    file.close().await.unwrap();
}

#[test]
fn a_scan_of_a_half_overwritten_file_takes_few_requests() {
    const LEN: u64 = 16 * MIB;
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let writer = stage.client(0);
    stage.run(async move {
        write_together(&writer, every(MIB, MIB, 0..LEN)).await;
        for round in 0..8 {
            write_together(&writer, every(64 * KIB, 4 * KIB, round * 8 * KIB..LEN)).await;
        }
    });
    let (lens, requests) = stage.served(async |client| read(&client, every(MIB, MIB, 0..LEN)).await);
    assert!(lens.iter().sum::<u64>() <= LEN * 8 / 5 && requests <= 80, "{lens:?} in {requests} requests");
}

#[test]
fn a_reader_of_interleaved_records_fetches_pages_of_extents_and_runs_of_bytes() {
    const RECORD: u64 = 47_008;
    fn records(rank: u64) -> Vec<Range<u64>> {
        every(3 * RECORD, RECORD, rank * RECORD..300 * RECORD)
    }
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let writer = stage.client(0);
    stage.run(async move {
        for rank in 0..3 {
            write_together(&writer, records(rank)).await;
        }
    });
    stage.pass(600);
    let (lens, requests) = stage.served(async |client| {
        read(&client, records(1)).await;
        assert!(client.record_use().asked <= 15, "{:?}", client.record_use());
    });
    assert!(lens.iter().sum::<u64>() <= 110 * RECORD && requests <= 20, "{lens:?} in {requests} requests");
}

#[test]
fn reads_beside_and_after_own_flushes_see_each_write_and_cost_no_query() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    stage.set_round_trip(2);
    let client = stage.client(0);
    let other = stage.client(0);
    client.set_cache_max(16 * MIB);
    let file = stage.run(async move {
        write_together(&client, every(MIB, MIB, 0..MIB)).await;
        client.share(client.stat("/f").await.unwrap().inode).await.unwrap()
    });
    stage.pass(600);
    let before = stage.request_count("query");
    let (file, expected) = stage.run(async move {
        let reader = Reader::new(file.clone());
        let mut expected = contents(0..MIB).to_vec();
        for round in 0..60_u8 {
            let len = [100, 4096, 9000, 200_000][usize::from(round % 4)];
            let at = if round % 5 == 0 { expected.len() } else { usize::from(round) * 7919 % 50_000 };
            expected.resize(expected.len().max(at + len), 0);
            expected[at..at + len].fill(round);
            file.write_coherently(&Cred::root(), at as u64, vec![round; len].into()).await.unwrap();
            let check = |after_ms: u64| {
                let reader = &reader;
                let file = &file;
                let expected = &expected;
                let from = at - at % 8192;
                async move {
                    runtime::sleep(Duration::from_millis(after_ms)).await;
                    let bytes = reader.read(from as u64, (at + len - from) as u64).await.unwrap().concat();
                    assert!(bytes == expected[from..at + len], "round {round}");
                    assert_eq!(file.attr().await.unwrap().size, expected.len() as u64);
                }
            };
            futures::future::join(file.flush(), check(1)).await.0.unwrap();
            check(0).await;
        }
        (file, expected)
    });
    let queries = stage.request_count("query") - before;
    assert!(queries <= 25, "{queries} queries: only the first use of a range or a group may ask");
    stage.run(async move {
        assert!(other.read("/f").await.unwrap() == expected);
        // These bytes lie in a long extent, which the reader remembers.
        let reader = Reader::new(file.clone());
        let theirs = other.share(file.inode()).await.unwrap();
        for (writer, at, text) in [(&theirs, 600 * KIB, "theirs"), (&file, 800 * KIB, "my own")] {
            runtime::sleep(Duration::from_millis(600)).await;
            for _ in 0..3 {
                assert_eq!(reader.read(at, 6).await.unwrap().concat(), contents(at..at + 6));
            }
            writer.write_coherently(&Cred::root(), at, text.into()).await.unwrap();
            assert_eq!(reader.read(at, 6).await.unwrap().concat(), text.as_bytes());
            writer.flush().await.unwrap();
            assert_eq!(reader.read(at, 6).await.unwrap().concat(), text.as_bytes());
        }
    });
}

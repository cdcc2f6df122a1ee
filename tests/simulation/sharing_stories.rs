//! Stories about clients that write one file, or fill one directory (decision 0057). They count commands.

use std::time::Duration;

use futures::future::join_all;
use pohmelfs_base::types::{InodeId, ROOT_INODE};
use pohmelfs_client::{Client, ClientOptions, File, OpenOptions};
use pohmelfs_config::DataConfig;
use pohmelfs_data::DataServer;
use pohmelfs_transport::runtime;

use super::cluster::{META, meta_addresses};
use super::delegation_stories::{mkdir, name};
use super::host::{Host, Program};
use super::sharers::{LONG, create, create_with};
use super::stage::{SHORT, Stage};
use super::walk_stories::chmod;

const SEGMENT_LEN: u64 = 1 << 30;

pub(super) fn data_server(stage: &Stage, number: u64) -> Host {
    let name = format!("data-{number}");
    let config = DataConfig {
        node: 100 + number,
        name: name.clone(),
        listen: format!("10.0.0.{}:7000", stage.hosts.len() + 1),
        advertise: format!("{name}:7000"),
        http_listen: String::new(),
        http_advertise: String::new(),
        meta_servers: meta_addresses().into_iter().map(|address| address.0).collect(),
        directories: vec!["/data".into()],
        reserve_bytes: 1 << 20,
        ..DataConfig::example()
    };
    let program: Program = Box::new(move |disk| {
        let config = config.clone();
        Box::pin(async move {
            let _running = DataServer::start(disk, config, None, None).await.unwrap();
            std::future::pending().await
        })
    });
    let mut host = Host::new(&stage.network, &name, program);
    host.start();
    host
}

#[derive(Clone)]
struct Writer {
    client: Client,
    file: File,
    start: u64,
}

impl Writer {
    async fn write(&self, piece: u64, byte: u8) {
        let offset = self.start + piece * LONG as u64;
        self.file.write_coherently(self.client.cred(), offset, vec![byte; LONG].into()).await.unwrap();
    }

    async fn finds(&self, offset: u64, byte: u8) -> bool {
        self.file.read_at(offset, LONG).await.unwrap() == vec![byte; LONG]
    }
}

/// Three clients that have one file open. Each has stored ones at the start of its segment.
fn writers(seed: u64) -> (Stage, [Writer; 3]) {
    let mut stage = Stage::new(seed, [SHORT; META]);
    stage.set_round_trip(2);
    (1..=3).for_each(|number| stage.hosts.push(data_server(&stage, number)));
    stage.pass(3000);
    let writers = [0, 1, 2].map(|number| {
        let client = stage.client(0);
        stage.run(async move {
            let inode = client.create_at(ROOT_INODE, name("f"), 0o644, false).await.unwrap().0.inode;
            let file = client.share(inode).await.unwrap();
            let start = number * SEGMENT_LEN;
            file.write_at(start, vec![1; LONG].into()).await.unwrap();
            file.flush().await.unwrap();
            Writer { client, file, start }
        })
    });
    (stage, writers)
}

/// Leaves each writer with unpublished twos, under a claim on its range.
async fn share(writers: &[Writer; 3]) {
    for writer in writers.iter().chain(&writers[..1]) {
        writer.write(0, 2).await;
    }
    assert!(writers.iter().all(|writer| !writer.file.overlay().is_empty()));
}

fn slow_down_data(stage: &Stage, sync: Duration) {
    stage.hosts[META + 1..].iter().for_each(|host| host.disk.set_latency(sync..=sync, 1));
}

fn applied(stage: &Stage) -> u64 {
    stage.status(0).unwrap().meta.unwrap().applied
}

#[test]
fn writers_of_segments_recall_nothing_and_everybody_sees_their_bytes() {
    let (mut stage, writers) = writers(1);
    stage.run(async move {
        share(&writers).await;
        let before = writers.each_ref().map(|writer| writer.client.claim_use());
        for piece in 1..16 {
            join_all(writers.iter().map(|writer| writer.write(piece, 3))).await;
        }
        for (writer, before) in writers.iter().zip(before) {
            let now = writer.client.claim_use();
            assert_eq!((now.recalled, now.ranges), (before.recalled, before.ranges + 4));
        }
        // The later write wins, although the earlier one was not published.
        Writer { start: 0, ..writers[1].clone() }.write(1, 4).await;
        assert_eq!(writers[0].file.attr().await.unwrap().size, 2 * SEGMENT_LEN + 16 * LONG as u64);
        assert!(writers[2].finds(LONG as u64, 4).await && writers[2].finds(SEGMENT_LEN, 2).await);

        // Each of these calls waits for the claims of the two others.
        share(&writers).await;
        assert!(
            join_all(writers.iter().map(|writer| writer.file.truncate(0))).await.iter().all(Result::is_ok)
        );
        assert_eq!(writers[0].file.attr().await.unwrap().size, 0);
    });
}

#[test]
fn neither_a_second_writer_nor_a_stat_waits_for_the_upload_of_the_first() {
    let (mut stage, [first, second, third]) = writers(2);
    slow_down_data(&stage, Duration::from_secs(1));
    stage.run(async move {
        first.write(0, 2).await;
        let beside = async {
            Writer { start: 3 * SEGMENT_LEN, ..second.clone() }.write(0, 2).await;
            assert_eq!(third.file.attr_or_peek().await.unwrap().size, 3 * SEGMENT_LEN + LONG as u64);
            assert!(!first.file.overlay().is_empty());
            assert!(third.finds(0, 2).await);
        };
        futures::join!(first.file.flush(), beside).0.unwrap();
    });
}

#[test]
fn busy_writers_with_slow_uploads_do_not_starve_an_append() {
    let (mut stage, writers) = writers(3);
    slow_down_data(&stage, Duration::from_millis(600));
    let other = stage.client(0);
    stage.run(async move {
        let busy = async |writer: &Writer| loop {
            writer.write(0, 2).await;
            runtime::sleep(Duration::from_millis(20)).await;
        };
        let file = other.share(writers[0].file.inode()).await.unwrap();
        let append = async {
            runtime::sleep(Duration::from_millis(700)).await;
            file.append("end".into()).await.unwrap()
        };
        tokio::select! {
            _ = join_all(writers.iter().map(busy)) => {}
            offset = append => assert_eq!(offset, 2 * SEGMENT_LEN + LONG as u64),
        }
    });
}

/// Each finds the file changed by the others, and old bytes where its own belong.
#[test]
fn writers_that_outlive_their_sessions_lose_only_ranges_that_another_has_written() {
    let (mut stage, writers) = writers(4);
    let sharing = writers.clone();
    stage.run(async move { share(&sharing).await });
    stage.hosts[META].is_paused = true;
    stage.pass(13_000);
    stage.run_on(META + 1, async {
        let other =
            Client::connect_with_key(&meta_addresses(), ClientOptions::default(), None).await.unwrap();
        let file = other.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_at(2 * SEGMENT_LEN, vec![5; LONG].into()).await.unwrap();
        file.close().await.unwrap();
    });
    stage.hosts[META].is_paused = false;
    stage.run(async move {
        for writer in &writers {
            writer.file.flush().await.unwrap();
        }
        assert_eq!(writers.each_ref().map(|writer| writer.client.lost_count()), [0, 0, 1]);
        for (writer, byte) in writers.iter().zip([2, 2, 5]) {
            assert!(writers[0].finds(writer.start, byte).await);
        }
    });
}

const FILE_COUNT: u64 = 300;

/// The log entries with which three clients fill one directory. `removes`: each file is a temporary one.
fn fill_one_directory(writes_back: bool, removes: bool) -> u64 {
    let mut stage = Stage::new(5, [SHORT; META]);
    stage.set_round_trip(2);
    let clients = [(); 3].map(|()| stage.client(0));
    let other = stage.client(0);
    let before = applied(&stage);
    stage.run(async move {
        let dir = mkdir(&other, ROOT_INODE, "d").await.unwrap();
        let fill = async |first: u64, client: Client| {
            assert!(!writes_back || client.start_write_back());
            for text in (first..FILE_COUNT).step_by(3).map(|n| n.to_string()) {
                create(&client, dir, &text).await.unwrap();
                if removes {
                    client.unlink_at(dir, name(&text)).await.unwrap();
                }
                runtime::sleep(Duration::from_millis(2)).await;
            }
            client
        };
        let clients = join_all((0..).zip(clients).map(|(first, client)| fill(first, client))).await;
        println!("{:?}", Vec::from_iter(clients.iter().map(Client::write_back_use)));
        if !removes {
            for n in (0..FILE_COUNT).rev() {
                assert_eq!(other.read_to_string(format!("/d/{n}")).await.unwrap(), n.to_string());
            }
        }
    });
    applied(&stage) - before
}

#[test]
fn files_in_a_shared_directory_cost_less_than_one_commit_each() {
    let [through, back] = [false, true].map(|writes_back| fill_one_directory(writes_back, false));
    println!("log entries for {FILE_COUNT} files: {through} written through, {back} written back");
    // How many updates share an entry depends on whether the clients fall into step.
    assert!(back < FILE_COUNT && back < through);
}

#[test]
#[ignore = "variant of files_in_a_shared_directory_cost_less_than_one_commit_each"]
fn temporary_files_in_a_shared_directory_cost_about_as_much_as_written_through() {
    let [through, back] = [false, true].map(|writes_back| fill_one_directory(writes_back, true));
    println!("log entries for {FILE_COUNT} files: {through} written through, {back} written back");
    assert!(back < through * 11 / 10);
}

/// The calls of a mount for `open("/d/NAME", O_CREAT)`, a write and a close.
async fn save_by_path(client: &Client, dir: InodeId, text: &str, len: usize) {
    if client.cached_shared_dir(ROOT_INODE, &name("d")).is_none() {
        client.child_with_ttl(ROOT_INODE, name("d")).await.unwrap();
    }
    for _check in ["search", "write"] {
        if !client.shares_dir(dir) || client.permissions_of(dir).await.is_none() {
            client.attr_with_ttl(dir).await.unwrap();
        }
        client.getxattr_at(dir, "system.posix_acl_access").await.unwrap_err();
    }
    assert!(client.child_with_ttl(dir, name(text)).await.unwrap_err().is_not_found());
    create_with(client, dir, text, vec![7; len].into()).await.unwrap();
}

#[test]
fn a_file_in_a_shared_directory_costs_one_query_and_one_update() {
    for len in [4096, 16_384] {
        let mut stage = Stage::new(5, [SHORT; META]);
        stage.start_data_servers();
        stage.set_round_trip(2);
        let clients = [(); 3].map(|()| stage.client(0));
        let other = stage.client(0);
        stage.run(async move {
            let dir = mkdir(&other, ROOT_INODE, "d").await.unwrap();
            let fill = async |first: u64, client: Client| {
                assert!(client.start_write_back());
                for number in (first..FILE_COUNT).step_by(3) {
                    save_by_path(&client, dir, &number.to_string(), len).await;
                }
            };
            join_all((0..).zip(clients.clone()).map(|(first, client)| fill(first, client))).await;
            for (changer, mode) in [(&other, 0o700), (&clients[0], 0o711)] {
                assert_eq!(clients[0].getattr(dir).await.unwrap().size, FILE_COUNT);
                clients[0].permissions_of(dir).await.unwrap();
                chmod(changer, dir, mode).await;
                assert_eq!(clients[0].permissions_of(dir).await.unwrap().mode, mode);
            }
            assert_eq!(other.read_to_string("/d/299").await.unwrap().as_bytes(), vec![7; len]);
        });
        let counts = ["query", "update"].map(|kind| stage.request_count(kind));
        println!("queries and updates for {FILE_COUNT} files of {len} bytes: {counts:?}");
        assert!(counts.iter().all(|count| *count < FILE_COUNT * 3 / 2));
    }
}

#[test]
fn numbered_removals_in_a_shared_directory_cost_few_queries_and_miss_no_rename() {
    let mut stage = Stage::new(5, [SHORT; META]);
    let clients = [(); 3].map(|()| stage.client(0));
    let other = stage.client(0);
    let maker = other.clone();
    let dir = stage.run(async move {
        let dir = mkdir(&maker, ROOT_INODE, "d").await.unwrap();
        for number in 0..FILE_COUNT {
            maker.create_at(dir, name(&format!("{}.{}", number % 3, number / 3)), 0o644, true).await.unwrap();
        }
        dir
    });
    stage.set_round_trip(2);
    stage.pass(600);
    let before = stage.request_count("query");
    stage.run(async move {
        let empty = async |rank: u64, client: Client| {
            for number in 0..FILE_COUNT / 3 {
                let text = format!("{rank}.{number}");
                client.permissions_of(dir).await.unwrap();
                client.child_with_ttl(dir, name(&text)).await.unwrap();
                if number == 30 {
                    other
                        .rename(
                            format!("/d/{text}"),
                            format!("/d/moved-{rank}"),
                            pohmelfs_base::types::RenameMode::Replace,
                        )
                        .await
                        .unwrap();
                    client.child_with_ttl(dir, name(&format!("moved-{rank}"))).await.unwrap();
                    assert!(client.child_with_ttl(dir, name(&text)).await.unwrap_err().is_not_found());
                } else {
                    client.unlink_at(dir, name(&text)).await.unwrap();
                }
            }
            assert!(client.record_use().recalled < FILE_COUNT / 6, "{:?}", client.record_use());
        };
        join_all((0..).zip(clients).map(|(rank, client)| empty(rank, client))).await;
    });
    let queries = stage.request_count("query") - before;
    assert!(queries < FILE_COUNT / 3, "{queries} queries for {FILE_COUNT} removals");
}

//! Stories about a client that is far from its servers, on a slow line, or served by slow disks.

use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::{ExtentSource, FilesOrder, KeyRole, Policy, ROOT_INODE};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::{Order, Ordered};
use pohmelfs_client::{Client, ClientOptions, OpenOptions};
use pohmelfs_config::DataConfig;
use pohmelfs_data::DataServer;
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::net::simulated::Line;
use pohmelfs_transport::runtime;

use super::cluster::{DATA, META, meta_addresses};
use super::delegation_stories::{mkdir, name};
use super::host::{Host, Program};
use super::stage::{SHORT, Stage};

const MBIT: u64 = 1_000_000;

/// Saves files of 400 kB in `/dir`. Returns how many of them have waited for a server.
async fn save(holder: &Client, numbers: std::ops::Range<u32>) -> usize {
    let mut waited = 0;
    for number in numbers {
        let file = holder.open(format!("/dir/{number}"), OpenOptions::writing()).await.unwrap();
        let began = runtime::now();
        file.write_at(0, vec![7; 400_000].into()).await.unwrap();
        file.close().await.unwrap();
        waited += usize::from(runtime::now() > began);
    }
    waited
}

impl Stage {
    /// A client whose host has a line of its own.
    fn client_behind(&mut self, bits_per_second: u64, round_trip_ms: u64) -> Client {
        let latency = Duration::from_millis(round_trip_ms / 2);
        let queue = Duration::from_millis(50);
        self.network.set_line(self.hosts[META].id, Some(Line { bits_per_second, latency, queue }));
        self.client(0)
    }

    pub fn start_data_servers(&mut self) {
        self.start_data_count(DATA);
    }

    pub fn start_data_count(&mut self, count: usize) {
        (1..=count).for_each(|number| self.start_data(number, |_| ()));
        self.pass(3000);
    }

    /// Starts the data server with this number on a new host.
    pub fn start_data(&mut self, number: usize, edit: impl FnOnce(&mut DataConfig)) {
        self.start_watched_data(number, edit, |_| ());
    }

    /// As [`Stage::start_data`], and shows the server to `started` after each start.
    pub fn start_watched_data(
        &mut self,
        number: usize,
        edit: impl FnOnce(&mut DataConfig),
        started: impl Fn(&DataServer) + Clone + Send + 'static,
    ) {
        let mut config = DataConfig {
            node: 100 + number as u64,
            name: format!("data-{number}"),
            listen: format!("10.0.0.{}:7000", self.hosts.len() + 1),
            advertise: format!("data-{number}:7000"),
            http_listen: String::new(),
            http_advertise: String::new(),
            meta_servers: meta_addresses().into_iter().map(|address| address.0).collect(),
            directories: vec!["/data".into()],
            domain: format!("host-{number}"),
            reserve_bytes: 1 << 20,
            ..DataConfig::example()
        };
        edit(&mut config);
        let name = config.name.clone();
        let program: Program = Box::new(move |disk| {
            let starting = DataServer::start(disk, config.clone(), keys::of(KeyRole::Server), None);
            let started = started.clone();
            Box::pin(async move {
                let server = starting.await.unwrap();
                started(&server);
                std::future::pending::<()>().await;
            })
        });
        let mut host = Host::new(&self.network, &name, program);
        host.start();
        self.hosts.push(host);
    }
}

#[test]
fn a_far_client_answers_from_leases_that_reach_it_in_time() {
    for round_trip_ms in [60, 120] {
        let mut stage = Stage::new(1, [SHORT; META]);
        let client = stage.client_behind(100 * MBIT, round_trip_ms);
        stage.pass(2000);
        let usage = stage.run(async move {
            for _ in 0..200 {
                client.getattr(ROOT_INODE).await.unwrap();
                runtime::sleep(Duration::from_millis(10)).await;
            }
            client.record_use()
        });
        assert!(usage.answered >= 190, "{usage:?} at {round_trip_ms} ms");
    }
}

#[test]
fn a_holder_on_a_slow_line_keeps_its_log_short_and_its_connections_whole() {
    const RECORD: &[u8] = &[7; 4000];
    let mut stage = Stage::new(1, [SHORT; META]);
    let holder = stage.client_behind(MBIT, 600);
    holder.start_write_back();
    stage.pass(3000);
    let session = holder.session_id();
    let connections = stage.network.counts().connections;
    let (writer, size) = stage.run(async move {
        let dir = mkdir(&holder, ROOT_INODE, "dir").await.unwrap();
        let file = holder.create_open_at(dir, name("log"), OpenOptions::writing()).await.unwrap().file;
        for _ in 0..400 {
            file.append(RECORD.into()).await.unwrap();
            assert!(holder.unstored().len < 600_000, "five seconds of this line");
        }
        file.sync().await.unwrap();
        (holder, file.attr().await.unwrap().size)
    });
    assert_eq!((size, writer.session_id()), (400 * RECORD.len() as u64, session));
    assert!(writer.write_back_use().changes > 300, "{:?}", writer.write_back_use());
    // Keep-alives may get a connection of their own to each server.
    assert!(stage.network.counts().connections <= connections + META as u64);
}

/// The log has taken ten times what the line now carries within the timeout of a call.
#[test]
#[ignore = "variant of a_holder_on_a_slow_line_keeps_its_log_short_and_its_connections_whole"]
fn calls_wait_for_a_log_whose_line_has_just_become_slow() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let holder = stage.run(async {
        let options = ClientOptions { call_timeout: Duration::from_secs(2), ..ClientOptions::default() };
        let holder = Client::connect_with_key(&meta_addresses(), options, None).await.unwrap();
        holder.start_write_back();
        mkdir(&holder, ROOT_INODE, "dir").await.unwrap();
        save(&holder, 0..6).await;
        holder.store_changes().await;
        holder
    });
    let line = Line { bits_per_second: 2 * MBIT, latency: Duration::ZERO, queue: Duration::from_millis(50) };
    stage.network.set_line(stage.hosts[META].id, Some(line));
    stage.run(async move {
        save(&holder, 6..10).await;
        assert!(holder.unstored().len > 1_500_000, "{:?}", holder.write_back_use());
        runtime::sleep(Duration::from_secs(2)).await;
        let (made, _) = tokio::join!(mkdir(&holder, ROOT_INODE, "beside"), save(&holder, 10..11));
        made.unwrap();
    });
}

#[test]
fn short_calls_on_a_slow_line_pass_a_long_upload() {
    const SMALL: &[u8] = &[7; 50_000];
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let client = stage.client_behind(MBIT, 600);
    let session = client.session_id();
    let (client, _upload) = stage.run(async move {
        client.write("/before", SMALL).await.unwrap();
        let file = client.open("/large", OpenOptions::writing()).await.unwrap();
        let writing = async move { file.write_at(0, Bytes::from(vec![8; 8 << 20])).await };
        let upload = runtime::spawn("upload", writing);
        runtime::sleep(Duration::from_secs(2)).await;
        assert!(client.read("/before").await.unwrap() == SMALL);
        client.write("/beside", SMALL).await.unwrap();
        (client, upload)
    });
    assert_eq!(client.session_id(), session);
}

/// The first files of a burst wait in any case, until the client holds their directory.
#[test]
fn the_first_files_of_a_burst_measure_a_fast_line() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let holder = stage.client(0);
    holder.start_write_back();
    let waited = stage.run(async move {
        mkdir(&holder, ROOT_INODE, "dir").await.unwrap();
        let fresh = save(&holder, 0..20).await;
        runtime::sleep(Duration::from_secs(12)).await;
        [fresh, save(&holder, 20..40).await]
    });
    assert!(waited.iter().all(|count| *count <= 4), "{waited:?}");
}

#[test]
fn a_client_connects_and_meets_a_policy_although_all_syncs_take_two_seconds() {
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let operator = stage.client(0);
    let new = Policy { replica_count: Some(2), ..Policy::default() };
    stage.run(async move {
        let dir = mkdir(&operator, ROOT_INODE, "dir").await.unwrap();
        let order = MetaRequest::Order(Order::Files(FilesOrder::Policy { dir, old: Policy::default(), new }));
        let is_done = |reply| matches!(reply, MetaReply::Ordered(Ordered::Done | Ordered::Already));
        while !is_done(operator.request(&order, Duration::from_secs(5)).await.unwrap()) {
            runtime::sleep(Duration::from_millis(500)).await;
        }
    });
    stage.pass(2000);
    let sync = Duration::from_secs(2);
    stage.hosts[..META].iter().for_each(|host| host.disk.set_latency(sync..=sync, 1));
    // A block needs a sync of its file, and one of its directory.
    stage.hosts[META..].iter().for_each(|host| host.disk.set_latency(sync * 2..=sync * 2, 1));
    let class = stage.run(async {
        let options = ClientOptions { connect_timeout: Duration::from_secs(5), ..ClientOptions::default() };
        let client = Client::connect_with_key(&meta_addresses(), options, None).await.unwrap();
        client.write("/dir/f", vec![7; 10_000]).await.unwrap();
        let page = client.extents_page(client.stat("/dir/f").await.unwrap().inode, 0, 1).await.unwrap();
        let ExtentSource::Block { block, .. } = &page.extents[0].source else { panic!("no block") };
        block.group.class()
    });
    assert_eq!(class, new.class());
}

//! Stories about a client that is far from its servers, or on a slow line: slow is not dead.

use std::time::Duration;

use bytes::Bytes;
use pohmelfs::client::{Client, OpenOptions};
use pohmelfs::config::DataConfig;
use pohmelfs::data::DataServer;
use pohmelfs::net::simulated::Line;
use pohmelfs::runtime;
use pohmelfs::types::ROOT_INODE;

use super::cluster::{DATA, META, meta_addresses};
use super::host::{Host, Program};
use super::owner_stories::{mkdir, name};
use super::stage::{SHORT, Stage};

const MBIT: u64 = 1_000_000;

impl Stage {
    /// A client whose host has a line of its own.
    fn client_behind(&mut self, bits_per_second: u64, round_trip_ms: u64) -> Client {
        let (latency, queue) = (Duration::from_millis(round_trip_ms / 2), Duration::from_millis(50));
        self.network.set_line(self.hosts[META].id, Some(Line { bits_per_second, latency, queue }));
        self.client(0)
    }

    fn start_data_servers(&mut self) {
        for number in 1..=DATA {
            let config = DataConfig {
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
            let name = config.name.clone();
            let program: Program = Box::new(move |disk| {
                let starting = DataServer::start_with_key(disk, config.clone(), None);
                Box::pin(async move {
                    let _server = starting.await.unwrap();
                    std::future::pending::<()>().await;
                })
            });
            let mut host = Host::new(&self.network, &name, program);
            host.start();
            self.hosts.push(host);
        }
        self.pass(3000);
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
fn an_owner_on_a_slow_line_keeps_its_log_short_and_its_connections_whole() {
    const RECORD: &[u8] = &[7; 4000];
    let mut stage = Stage::new(1, [SHORT; META]);
    let owner = stage.client_behind(MBIT, 600);
    owner.start_write_back();
    stage.pass(3000);
    let (session, connections) = (owner.session_id(), stage.network.counts().connections);
    let (writer, size) = stage.run(async move {
        let dir = mkdir(&owner, ROOT_INODE, "dir").await.unwrap();
        let file = owner.create_open_at(dir, name("log"), OpenOptions::writing()).await.unwrap().file;
        for _ in 0..400 {
            file.append(RECORD.into()).await.unwrap();
            assert!(owner.unstored().len < 600_000, "five seconds of this line");
        }
        file.sync().await.unwrap();
        (owner, file.attr().await.unwrap().size)
    });
    assert_eq!((size, writer.session_id()), (400 * RECORD.len() as u64, session));
    assert!(writer.write_back_use().changes > 300, "{:?}", writer.write_back_use());
    assert_eq!(stage.network.counts().connections, connections);
}

#[test]
fn short_calls_on_a_slow_line_pass_a_long_upload() {
    const SMALL: &[u8] = &[7; 50_000];
    let mut stage = Stage::new(1, [SHORT; META]);
    stage.start_data_servers();
    let client = stage.client_behind(MBIT, 600);
    let session = client.session_id();
    let (client, _file) = stage.run(async move {
        client.write("/before", SMALL).await.unwrap();
        let file = client.open("/large", OpenOptions::writing()).await.unwrap();
        file.write_at(0, Bytes::from(vec![8; 8 << 20])).await.unwrap();
        runtime::sleep(Duration::from_secs(2)).await;
        assert!(client.read("/before").await.unwrap() == SMALL);
        client.write("/beside", SMALL).await.unwrap();
        (client, file)
    });
    assert_eq!(client.session_id(), session);
}

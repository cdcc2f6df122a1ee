//! Stories about slow disks and links: work ends as long as syncs end and bytes move, and the status names
//! what is too slow. Each story has three metadata servers of its own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use pohmelfs_base::types::{KeyRole, NodeAddress, NodeState, ROOT_INODE, SetAttr};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::states::RaftState;
use pohmelfs_base::wire::{Applied, Class, Hello, Role, RpcError};
use pohmelfs_client::Client;
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::net::simulated::Line;
use pohmelfs_transport::net::{Channel, ChannelOptions, Handler, Limits, PeerInfo, Reply, Request, Server};
use pohmelfs_transport::runtime::{self, Tasks};

use super::cluster::META;
use super::host::{Host, Program};
use super::sharing_stories::data_server;
use super::stage::{SHORT, Stage};

const SECOND: Duration = Duration::from_secs(1);

fn line(kbit: u64, latency_ms: u64) -> Option<Line> {
    let latency = Duration::from_millis(latency_ms);
    let queue = Duration::from_millis(20);
    Some(Line { bits_per_second: kbit * 1000, latency, queue })
}

impl Stage {
    fn set_syncs(&self, millis: u64) {
        let sync = Duration::from_millis(millis);
        self.hosts[..META].iter().for_each(|host| host.disk.set_latency(sync..=sync, 1));
    }

    /// Makes an update, and reads it back.
    fn update(&mut self, client: &Client, mode: u32) {
        let client = client.clone();
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        let seen = self.run(async move {
            client.setattr_at(ROOT_INODE, set, false).await?;
            client.getattr(ROOT_INODE).await
        });
        assert_eq!(seen.unwrap().mode & 0o7777, mode);
    }

    /// Writes files that are small enough to go through the log.
    fn fill_log(&mut self, client: &Client, count: usize) {
        let client = client.clone();
        let files =
            async move { try_join_all((0..count).map(|i| client.write(format!("/{i}"), noise(4000)))).await };
        self.run(files).unwrap();
    }

    fn term(&self, server: usize) -> u64 {
        self.status(server).unwrap().meta.unwrap().term
    }

    fn add_host(&mut self, name: &str, program: Program) -> usize {
        let mut host = Host::new(&self.network, name, program);
        host.start();
        self.hosts.push(host);
        self.hosts.len() - 1
    }
}

fn noise(len: usize) -> Vec<u8> {
    (0..len / 8).flat_map(|_| runtime::random_u64().to_le_bytes()).collect()
}

#[test]
fn voters_with_slow_disks_elect_a_leader() {
    for (seed, sync_ms, round_trip_ms) in [(1, 450, 2), (2, 2000, 2), (3, 2000, 150)] {
        let mut stage = Stage::new(seed, [SHORT; META]);
        let client = stage.client(1);
        stage.set_syncs(sync_ms);
        stage.set_round_trip(round_trip_ms);
        stage.update(&client, 0o701);
        stage.hosts[0].kill();
        let leader = stage.leader();
        let term = stage.term(leader);
        stage.update(&client, 0o702);
        stage.update(&client, 0o703);
        assert_eq!((stage.term(leader), stage.status(leader).unwrap().failed_checks), (term, Vec::new()));
    }
}

#[test]
fn a_disk_that_is_too_slow_is_named_until_it_is_quick_again() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let client = stage.client(0);
    // The client introduces itself first: a simulated disk would add that entry to a sync that has begun.
    stage.update(&client, 0o700);
    stage.pass(3000);
    stage.hosts[2].disk.set_latency(SECOND * 5..=SECOND * 5, 1);
    stage.update(&client, 0o701);
    stage.until(|stage| stage.finding(2, HealthCode::MetaDiskSlow));
    stage.set_syncs(1);
    stage.pass(6000);
    stage.update(&client, 0o702);
    stage.pass(100);
    assert_eq!(stage.status(2).unwrap().failed_checks, []);
}

#[test]
fn a_data_server_registers_although_a_commit_takes_seconds() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let client = stage.client(0);
    stage.set_syncs(2000);
    stage.hosts.push(data_server(&stage, 1));
    // Without heartbeats, which follow the answer to its registration, the server would be down by then.
    stage.pass(30_000);
    let map = stage.run(async move { client.refresh_map().await }).unwrap();
    assert_eq!(Vec::from_iter(map.data.values().map(|server| server.state)), [NodeState::Up]);
}

/// The entries that are under way at a time need longer than `Timers::append`.
#[test]
fn a_follower_behind_a_slow_link_catches_up_and_gets_each_entry_once() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let client = stage.client(0);
    stage.hosts[2].kill();
    stage.fill_log(&client, 800);
    stage.network.set_line(2, line(800, 75));
    stage.hosts[2].start();
    stage.hosts[1].kill();
    let began = stage.at;
    let last = stage.status(0).unwrap().meta.unwrap().last_log;
    stage.until(|stage| stage.finding(0, HealthCode::MetaLinkSlow));
    stage.until(|stage| (stage.status(2)?.meta?.last_log >= last).then_some(()));
    assert!(
        stage.at - began < SECOND * 50,
        "the link carries the log in 36 s, but it took {:?}",
        stage.at - began
    );
    let client = stage.client(0);
    stage.update(&client, 0o701);
}

#[test]
#[ignore = "variant of a_follower_behind_a_slow_link_catches_up_and_gets_each_entry_once"]
fn a_leader_stays_while_its_entries_fill_slow_and_long_links() {
    for (seed, round_trip_ms) in [(1, 150), (2, 300)] {
        let mut stage = Stage::new(seed, [SHORT; META]);
        let client = stage.client(0);
        let term = stage.term(0);
        for follower in [1, 2] {
            stage.network.set_line(follower, line(5000, round_trip_ms / 2));
        }
        stage.fill_log(&client, 300);
        stage.update(&client, 0o701);
        assert_eq!((stage.leader(), stage.term(0)), (0, term));
    }
}

#[test]
fn a_leader_whose_large_packets_vanish_makes_way_and_names_its_links() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let client = stage.client(0);
    stage.update(&client, 0o701);
    for follower in [1, 2] {
        stage.network.set_packet_max(0, follower, Some(1400));
    }
    stage.fill_log(&client, 1);
    assert_ne!(stage.leader(), 0);
    assert!(stage.finding(0, HealthCode::MetaLinkDropsEntries).is_some());
    stage.update(&client, 0o702);
}

#[test]
fn a_leader_makes_way_if_one_follower_is_cut_off_and_the_other_gets_no_entries() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let client = stage.client(0);
    stage.network.set_packet_max(0, 1, Some(1400));
    stage.network.cut(0, 2, true);
    stage.network.cut(2, 0, true);
    stage.fill_log(&client, 1);
    stage.until(|stage| {
        (1..META).find(|server| stage.status(*server).unwrap().meta.unwrap().raft_state == RaftState::Leader)
    });
}

#[test]
fn a_leader_that_is_cut_off_no_longer_says_that_it_leads() {
    let mut stage = Stage::new(1, [SHORT; META]);
    for follower in [1, 2] {
        stage.network.cut(0, follower, true);
        stage.network.cut(follower, 0, true);
    }
    stage.pass(SHORT * 4);
    let meta = stage.status(0).unwrap().meta.unwrap();
    assert_eq!((meta.raft_state, meta.leader), (RaftState::Follower, None));
}

/// Sends each payload back, and keeps the first byte of each request.
#[derive(Clone, Default)]
struct Echo(Arc<Mutex<Vec<u8>>>);

impl Handler for Echo {
    async fn handle(&self, _from: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        self.0.lock().extend(request.meta.first());
        Ok(Reply { payload: request.payload, ..Reply::default() })
    }
}

/// A channel with keys from the host of the clients to an [`Echo`] behind `line`.
fn far_channel(stage: &mut Stage, line: Option<Line>) -> (Channel, Echo) {
    keys::begin();
    stage.hosts[..META].iter_mut().for_each(Host::kill);
    let echo = Echo::default();
    let address = || NodeAddress("far:1".into());
    let handler = echo.clone();
    let program: Program = Box::new(move |_disk| {
        let handler = handler.clone();
        Box::pin(async move {
            let limits = Limits { key: keys::of(KeyRole::Server), ..Limits::default() };
            let tasks = Tasks::new();
            let _server = Server::bind(&address(), Hello::new(Role::Data, "far"), handler, limits, &tasks)
                .await
                .unwrap();
            std::future::pending().await
        })
    });
    let far = stage.add_host("far", program);
    stage.network.set_line(far, line);
    let options = ChannelOptions::with_key(keys::of(KeyRole::Server).as_ref());
    let channel =
        async move { Channel::new(address(), Hello::new(Role::Data, "near"), Class::Bulk, options) };
    (stage.run(channel), echo)
}

#[test]
fn a_patient_call_takes_as_long_as_its_bytes_and_what_was_given_up_is_not_sent() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let (channel, echo) = far_channel(&mut stage, line(1000, 300));
    stage.run(async move {
        channel.settle().await;
        assert!(channel.is_connected(), "the first attempt connects");
        let payload = Bytes::from(vec![7; 2 << 20]);
        let first = channel.call_patiently(0x100, vec![1], payload.clone(), None, SECOND * 2);
        let behind = join_all((0..4).map(|_| channel.call(0x100, vec![2], payload.clone(), SECOND * 3)));
        let (first, behind) = futures::join!(first, behind);
        assert_eq!(first.unwrap().payload, payload);
        for error in behind.into_iter().map(Result::unwrap_err) {
            std::assert_matches!(error, RpcError::TimedOut { applied: Applied::No, .. });
        }
        channel.call(0x100, vec![3], Bytes::new(), SECOND).await.unwrap();
        assert_eq!(channel.connection_count(), 1);
    });
    assert_eq!(*echo.0.lock(), [1, 3]);
}

#[test]
fn a_connect_that_is_late_goes_on() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let (channel, _) = far_channel(&mut stage, line(1000, 650));
    let connecting = channel.clone();
    let error = stage.run(async move { connecting.call(0x100, vec![1], Bytes::new(), SECOND * 9).await });
    std::assert_matches!(error, Err(RpcError::Unreachable { .. }));
    stage.until(|_| channel.is_connected().then_some(()));
}

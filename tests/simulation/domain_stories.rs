//! Stories about two rooms: a write is in both while both are up, and the health knows when it is not.

use std::ops::Range;
use std::time::Duration;

use futures::FutureExt;
use pohmelfs_base::types::{BLOCK_LEN_MAX, Job, NodeId};
use pohmelfs_base::wire::PageTopic;
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::{Order, Ordered};
use pohmelfs_base::wire::status::{ClusterStatus, Health, report_in};
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_kit::content_of;
use pohmelfs_transport::net::simulated::Line;

use super::cluster::{META, meta_addresses, operator_at};
use super::delegation_stories::name;
use super::stage::{SHORT, STEP_MAX, Stage};

struct Rooms {
    stage: Stage,
    client: Client,
    /// The hosts of each room.
    near: Range<usize>,
    far: Range<usize>,
    files: Vec<(String, usize)>,
}

impl Rooms {
    fn new(each: usize) -> Self {
        let mut stage = Stage::new(1, [SHORT; META]);
        for number in 1..=2 * each {
            stage.start_data(number, |config| {
                config.domain = if number > each { "far" } else { "near" }.into()
            });
        }
        stage.pass(3000);
        let client = stage.client(0);
        let border = META + 1 + each;
        let mut rooms =
            Self { stage, client, near: META + 1..border, far: border..border + each, files: Vec::new() };
        rooms.await_ok();
        rooms
    }

    fn ask(&mut self, request: MetaRequest) -> MetaReply {
        let client = self.client.clone();
        self.stage.run(async move { client.request(&request, STEP_MAX).await }).unwrap()
    }

    fn order(&mut self, order: Order) {
        let ordered = self.stage.run(async move { operator_at(&meta_addresses()).order(order).await });
        assert_eq!(ordered.unwrap(), Ordered::Done);
    }

    /// Asks on the host of a server, because the client may be cut off.
    fn status(&mut self) -> ClusterStatus {
        let source = self.stage.servers[&0].lock().source.clone().unwrap();
        let runtime = self.stage.hosts[0].ask(async { tokio::runtime::Handle::current() }).unwrap();
        let mut survey = runtime.spawn(async move { source.cluster().await });
        self.stage.until(|_| (&mut survey).now_or_never()).unwrap().unwrap()
    }

    fn await_ok(&mut self) {
        let deadline = self.stage.at + STEP_MAX;
        loop {
            let report = self.status();
            if report.health == Health::Ok {
                assert_eq!(report.finding(HealthCode::ChosenRisk), None);
                return;
            }
            assert!(self.stage.at < deadline, "{:?}", report.findings);
            self.stage.pass(100);
        }
    }

    fn cut_far_room(&self, is_cut: bool) {
        for (far, other) in
            self.far.clone().flat_map(|far| (0..self.far.start).map(move |other| (far, other)))
        {
            self.stage.network.cut(far, other, is_cut);
            self.stage.network.cut(other, far, is_cut);
        }
    }

    fn write(&mut self, lens: &[usize]) {
        for &len in lens {
            let client = self.client.clone();
            let path = format!("/{}", self.files.len());
            self.files.push((path.clone(), len));
            self.stage.run(async move { client.write(&path, content_of(&path, len)).await }).unwrap();
        }
    }

    /// Holds up what `sync` asks of the metadata servers after `millis`, until the far room is back.
    fn return_far_room_during(&mut self, millis: u64, sync: impl Future<Output = ()> + Send + 'static) {
        let runtime = self.stage.run(async { tokio::runtime::Handle::current() });
        let mut task = runtime.spawn(Box::pin(sync));
        self.stage.pass(millis);
        (0..META).for_each(|server| self.stage.network.cut(META, server, true));
        self.cut_far_room(false);
        self.await_ok();
        assert!(!task.is_finished(), "the cut after {millis} ms came too late");
        (0..META).for_each(|server| self.stage.network.cut(META, server, false));
        self.stage.until(|_| (&mut task).now_or_never()).unwrap();
    }

    fn outlive_near_room(mut self) {
        self.near.clone().for_each(|host| self.stage.hosts[host].power_off(1));
        self.stage.pass(2000);
        let reader = self.stage.client(0);
        let files = self.files;
        self.stage.run(async move {
            for (path, len) in files {
                assert!(reader.read(&path).await.unwrap() == content_of(&path, len), "{path}");
            }
        });
    }
}

#[test]
fn a_write_waits_for_the_slow_room_with_whole_blocks_and_with_chunks() {
    let mut rooms = Rooms::new(2);
    rooms.order(Order::Policy { replica_count: Some(4), durable_min: None });
    rooms.order(Order::Pause(Job::CatchUp));
    rooms.stage.pass(2000);
    let latency = Duration::from_millis(5);
    let queue = Duration::from_millis(5);
    for host in rooms.far.clone() {
        rooms.stage.network.set_line(host, Some(Line { bits_per_second: 4_000_000, latency, queue }));
    }
    rooms.write(&[500_000, 1_100_000, 9000]);
    rooms.outlive_near_room();
}

#[test]
fn writes_go_on_in_one_room_and_the_health_is_ok_only_when_the_other_has_them() {
    let mut rooms = Rooms::new(3);
    let stop = |rooms: &mut Rooms| {
        let nodes = (101..=103).map(NodeId).collect();
        report_in(rooms.ask(MetaRequest::Page(PageTopic::Stop { nodes }))).unwrap()
    };
    rooms.order(Order::Pause(Job::Rebalance));
    rooms.cut_far_room(true);
    rooms.write(&[9000; 5]);
    rooms.cut_far_room(false);
    rooms.stage.pass(6000);
    let report = rooms.status();
    assert_eq!(report.health, Health::Degraded);
    let mut risks = report.findings.iter().filter(|finding| finding.code().is_risk());
    assert!(risks.any(|risk| risk.nodes.contains(&NodeId(101))), "{:?}", report.findings);
    assert!(stop(&mut rooms).contains("unreadable"));
    rooms.order(Order::Resume(Job::Rebalance));
    rooms.await_ok();
    assert_eq!(stop(&mut rooms), "[]");
    rooms.outlive_near_room();
}

/// The room returns before the client has looked at the map, or one round trip later, during the commit.
#[test]
fn a_block_from_an_outage_reaches_the_returned_room_before_it_is_synced() {
    for millis in [0, 15] {
        let mut rooms = Rooms::new(2);
        let len = BLOCK_LEN_MAX as usize;
        rooms.cut_far_room(true);
        rooms.write(&[9000]);
        let client = rooms.client.clone();
        let file = rooms.stage.run(async move {
            let file = client.open("/late", OpenOptions::writing()).await.unwrap();
            file.write_at(0, content_of("/late", len).into()).await.unwrap();
            file
        });
        rooms.stage.pass(500);
        rooms.stage.set_round_trip(20);
        rooms.return_far_room_during(millis, async move { assert!(file.sync().await.is_ok()) });
        rooms.files.push(("/late".into(), len));
        rooms.outlive_near_room();
    }
}

/// The upload and two looks at the map take a round trip each. The room returns before or after the last.
#[test]
fn a_packed_block_from_an_outage_reaches_the_returned_room_before_its_batch_counts() {
    for millis in [38, 58] {
        let mut rooms = Rooms::new(2);
        rooms.cut_far_room(true);
        rooms.write(&[9000]);
        // A change of the map would end the delegation.
        rooms.stage.pass(2000);
        rooms.stage.set_round_trip(20);
        let client = rooms.client.clone();
        let client = rooms.stage.run(async move {
            client.start_write_back();
            let dir = client.mkdir("/dir", 0o755).await.unwrap().inode;
            for text in ["1", "2", "3", "4", "5", "late"] {
                client.store_changes().await;
                let made = client.create_open_at(dir, name(text), OpenOptions::writing()).await.unwrap();
                made.file.append(content_of("/dir/late", 9000).into()).await.unwrap();
            }
            assert!(client.write_back_use().unsent_len >= 9000, "the bytes are not in the log");
            client
        });
        rooms.return_far_room_during(millis, async move { client.store_changes().await });
        rooms.files.push(("/dir/late".into(), 9000));
        rooms.outlive_near_room();
    }
}

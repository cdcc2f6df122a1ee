//! Stories about whole machines: shared settings, a late return, maintenance, and a newcomer with a used id.

use bytes::Bytes;
use pohmelfs_base::types::machines::MachineRequest;
use pohmelfs_base::types::{ClusterMap, Drain, Job, NodeId, NodeState};
use pohmelfs_base::wire::delegations::{DelegationReply, DelegationRequest};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::{Order, Ordered};
use pohmelfs_client::Client;
use pohmelfs_config::{DataConfig, MetaConfig};
use pohmelfs_data::DataServer;

use super::cluster::{META, meta_addresses, node_of, operator_at};
use super::host::{Host, Program};
use super::stage::{SHORT, STEP_MAX, Stage};

/// The first data server, and its host.
const FIRST: NodeId = NodeId(101);
const HOST: usize = META + 1;
/// After this many milliseconds, a silent server is lost and its repair is planned.
const LOST_MS: u64 = 4000;

struct Story {
    stage: Stage,
    client: Client,
    file_count: u8,
}

fn file(number: u8) -> (String, Bytes) {
    (format!("/{number}"), vec![number; 9000].into())
}

impl Story {
    fn new() -> Self {
        let mut stage = Stage::new(1, [SHORT; META]);
        Self { client: stage.client(0), stage, file_count: 0 }
    }

    /// Five data servers with files. The short timers are not in the file of the leader.
    fn with_files() -> Self {
        let mut story = Self::new();
        for server in [1, 2] {
            story.restart(server, |config| (config.timers.down_ms, config.timers.repair_ms) = (2000, 2000));
        }
        story.stage.start_data_count(5);
        story.write(20);
        story
    }

    fn restart(&mut self, server: usize, edit: fn(&mut MetaConfig)) {
        self.stage.hosts[server].power_off(1);
        self.stage.servers[&server].lock().edit = edit;
        self.stage.hosts[server].start();
        self.stage.pass(1500);
    }

    fn lead(&mut self, server: usize) {
        let transfer =
            async move { operator_at(&meta_addresses()).transfer_leader(Some(node_of(server))).await };
        self.stage.run(transfer).unwrap().1.unwrap();
    }

    fn ask(&mut self, request: MetaRequest) -> MetaReply {
        let client = self.client.clone();
        self.stage.run(async move { client.request(&request, STEP_MAX).await }).unwrap()
    }

    fn order(&mut self, order: Order) {
        let ordered = self.stage.run(async move { operator_at(&meta_addresses()).order(order).await });
        assert_eq!(ordered.unwrap(), Ordered::Done);
    }

    fn maintain(&mut self, ms: u64) {
        let request = MachineRequest::Maintain { nodes: vec![FIRST], for_ms: Some(ms) };
        assert_eq!(self.ask(MetaRequest::Machines(request)), MetaReply::Ordered(Ordered::Done));
    }

    fn map(&mut self) -> ClusterMap {
        let client = self.client.clone();
        ClusterMap::clone(&self.stage.run(async move { client.refresh_map().await }).unwrap())
    }

    fn until(&mut self, holds: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
        for _ in 0..100 {
            match self.map() {
                map if holds(&map) => return map,
                _ => self.stage.pass(300),
            }
        }
        panic!("waited in vain: {:?}", self.map());
    }

    fn write(&mut self, count: u8) {
        let client = self.stage.client(0);
        let numbers = self.file_count..self.file_count + count;
        self.file_count = numbers.end;
        self.stage.run(async move {
            for (path, bytes) in numbers.map(file) {
                client.write(path, bytes).await.unwrap();
            }
        });
    }

    fn read_all(&mut self) {
        let client = self.stage.client(0);
        let count = self.file_count;
        self.stage.run(async move {
            for (path, bytes) in (0..count).map(file) {
                assert!(client.read(&path).await.unwrap() == bytes, "{path}");
            }
        });
    }
}

/// The number of groups in which the first data server stays.
fn place_count(map: &ClusterMap) -> usize {
    map.groups.values().filter(|group| map.stayers(group).contains(&FIRST)).count()
}

#[test]
fn mounts_write_back_as_most_voters_say_whoever_leads() {
    let mut story = Story::new();
    for (edited, leader, wanted) in [(1, 1, false), (2, 0, true)] {
        story.restart(edited, |config| config.write_back = true);
        story.lead(leader);
        let answer = story.ask(MetaRequest::Delegation(DelegationRequest::WritesBack));
        assert_eq!(answer, MetaReply::Delegation(DelegationReply::WritesBack(wanted)));
        let note = story.stage.finding(leader, HealthCode::ConfigDiffers).unwrap();
        assert_eq!(note.subject, format!("write_back = {wanted}"));
    }
}

#[test]
fn a_server_that_returns_after_a_power_cut_ends_its_repair_under_another_leader() {
    let mut story = Story::with_files();
    let before = story.map();
    story.order(Order::Pause(Job::CatchUp));
    story.stage.hosts[HOST].power_off(1);
    story.until(|map| place_count(map) == 0);
    story.write(10);
    story.lead(1);
    story.stage.hosts[HOST].start();
    story.stage.pass(3000);
    story.order(Order::Resume(Job::CatchUp));
    let after = story.until(|map| map.groups.values().all(|group| group.members.len() == 3));
    for old in before.groups.values() {
        assert!(old.members.iter().all(|node| after.groups[&old.group].members.contains(node)), "{after:?}");
    }
    story.stage.hosts[HOST + 1..HOST + 3].iter_mut().for_each(|host| host.power_off(2));
    story.read_all();
}

#[test]
fn maintenance_puts_off_a_repair_under_any_leader_until_it_ends() {
    let mut story = Story::with_files();
    let before = place_count(&story.map());
    story.maintain(2 * LOST_MS);
    story.stage.hosts[HOST].power_off(1);
    story.lead(1);
    story.stage.pass(LOST_MS);
    let map = story.map();
    assert_eq!((map.data[&FIRST].state, place_count(&map)), (NodeState::Down, before));
    story.until(|map| !map.grouped().contains(&FIRST));
    story.read_all();
}

#[test]
fn maintenance_blocks_no_drain() {
    let mut story = Story::with_files();
    story.maintain(3_600_000);
    story.stage.hosts[HOST].power_off(1);
    story.stage.pass(LOST_MS);
    for node in [NodeId(102), FIRST] {
        story.order(Order::Drain(node, Drain::default()));
        story.until(|map| map.data[&node].state == NodeState::Removed);
    }
    story.read_all();
}

#[test]
fn a_newcomer_with_a_used_id_stays_out_even_while_the_holder_reboots() {
    let mut story = Story::with_files();
    let config = DataConfig {
        listen: format!("10.0.0.{}:7000", story.stage.hosts.len() + 1),
        advertise: "newcomer:7000".into(),
        meta_servers: meta_addresses().into_iter().map(|address| address.0).collect(),
        directories: vec!["/data".into()],
        reserve_bytes: 1 << 20,
        ..DataConfig::example()
    };
    let program: Program = Box::new(move |disk| {
        let starting = DataServer::start(disk, config.clone(), None, None);
        Box::pin(async move {
            let _server = starting.await.unwrap();
            std::future::pending::<()>().await;
        })
    });
    let mut newcomer = Host::new(&story.stage.network, "newcomer", program);
    newcomer.start();
    story.stage.hosts.push(newcomer);
    story.stage.pass(LOST_MS);
    story.stage.hosts[HOST].power_off(1);
    story.stage.pass(LOST_MS + 2000);
    assert_eq!(story.map().data[&FIRST].address.host(), "data-1");
    // With a new start, the operator says that the newcomer is meant to replace the server that is down.
    let newcomer = story.stage.hosts.last_mut().unwrap();
    newcomer.kill();
    newcomer.start();
    story.until(|map| map.data[&FIRST].address.host() == "newcomer");
}

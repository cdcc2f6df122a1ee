//! States of servers, and the reasons that they give.

use super::*;
use crate::placement;
use crate::types::sites::{ServerPlace, Site, SitePlan, SiteState};
use crate::types::{BLOCK_LEN_MAX, Capacity, DomainLabel, MetaNode};
use crate::wire::status::states::RaftState::{Blank, Candidate, Follower, Joining, Leader, Unknown};

fn path_of(map: &ClusterMap) -> WritePath<'_> {
    static NO_FAST: Nodes = Nodes::new();
    WritePath { map, sites: None, fast: &NO_FAST }
}

fn of_meta(server: MetaNodeStatus) -> Vec<HealthCode> {
    of_metadata_servers(&[server], Some(NodeId(1)), &[], &Maintenance::new())
        .iter()
        .map(Finding::code)
        .collect()
}

fn leaderless(role: MemberRole, states: [RaftState; 3]) -> Vec<Finding> {
    let meta = (1..).zip(states).map(|(node, state)| MetaNodeStatus {
        node: NodeId(node),
        address: format!("host{node}:7000"),
        reachable: state != Unknown,
        role,
        raft_state: state,
        ..MetaNodeStatus::default()
    });
    of_metadata_servers(&Vec::from_iter(meta), None, &[], &Maintenance::new())
}

#[test]
fn without_a_leader_the_reason_depends_on_who_has_a_disk() {
    for (role, states, code, nodes) in [
        (MemberRole::Unknown, [Blank, Blank, Unknown], HealthCode::FoundersMissing, &[3][..]),
        (MemberRole::Unknown, [Joining, Follower, Joining], HealthCode::MajorityLost, &[1, 3]),
        (MemberRole::Voter, [Joining, Follower, Joining], HealthCode::MajorityLost, &[1, 3]),
        (MemberRole::Voter, [Joining, Follower, Unknown], HealthCode::NoLeader, &[]),
        (MemberRole::Voter, [Joining, Leader, Joining], HealthCode::NoLeader, &[]),
        (MemberRole::Voter, [Blank, Candidate, Blank], HealthCode::NoLeader, &[]),
    ] {
        let first = leaderless(role, states).remove(0);
        assert_eq!((first.code(), first.severity), (code, Severity::Down), "{states:?}");
        assert_eq!(Vec::from_iter(first.nodes.iter().map(|node| node.0)), nodes);
    }
}

#[test]
fn the_wording_without_a_leader_gives_no_false_hope() {
    let lost = format!("{:?}", leaderless(MemberRole::Voter, [Joining, Follower, Joining]));
    assert!(lost.contains("--from host2:7000 --as-it-is") && !lost.contains("by itself"), "{lost}");
    let alone = format!("{:?}", leaderless(MemberRole::Voter, [Follower, Unknown, Unknown]));
    assert!(alone.contains("until a majority runs") && !alone.contains("another loss"), "{alone}");
}

#[test]
fn the_wording_for_a_wiped_voter_names_the_silent_one_as_the_obstacle() {
    let hint = leaderless(MemberRole::Voter, [Blank, Follower, Unknown]).remove(0).hint;
    assert!(hint.contains("empty disks do not count"), "{hint}");
    let meta = [Blank, Unknown, Leader, Follower, Follower].map(|state| MetaNodeStatus {
        reachable: state != Unknown,
        role: MemberRole::Voter,
        raft_state: state,
        ..MetaNodeStatus::default()
    });
    let hint = of_metadata_servers(&meta, Some(NodeId(3)), &[], &Maintenance::new()).remove(0).hint;
    assert!(hint.contains("cluster remove") && !hint.contains("by itself"), "{hint}");
}

/// After the restore of one site, locked versions forbid fewer replicas, so only new machines help.
#[test]
fn the_wording_offers_no_retirement_that_leaves_too_few_data_servers() {
    let mut map = map_with([9; 4]);
    map.layout.replica_count = 4;
    let dead = map.data.get_mut(&NodeId(1)).unwrap();
    dead.state = NodeState::Down;
    dead.address = NodeAddress("one:2".into());
    let meta = [MetaNodeStatus { address: "two:1".into(), reachable: true, ..Default::default() }];
    let hint = of_data_states(&map, &meta, &Maintenance::new()).remove(0).hint;
    assert!(hint.contains("--replace one") && !hint.contains("cluster retire"), "{hint}");
}

/// The health report names a voter that cannot vote yet. If an operator stopped another server now, there
/// would be no majority.
#[test]
fn the_health_names_a_voter_that_cannot_vote_yet() {
    let server = |role, state| MetaNodeStatus {
        name: "meta-3".into(),
        reachable: true,
        role,
        raft_state: state,
        ..MetaNodeStatus::default()
    };
    for state in [Joining, Blank] {
        let said = of_meta(server(MemberRole::Voter, state));
        assert_eq!(said, [HealthCode::MetaServerJoining]);
    }
    assert!(of_meta(server(MemberRole::Voter, Follower)).is_empty());
    let behind = of_meta(MetaNodeStatus { lag: Some(20_000), ..server(MemberRole::Voter, Follower) });
    assert_eq!(behind, [HealthCode::MetaServerBehind]);
    assert!(of_meta(server(MemberRole::Learner, Joining)).is_empty(), "it is not counted");
}

#[test]
fn the_health_names_a_disk_without_room_for_a_snapshot() {
    let server = |free| MetaNodeStatus {
        name: "meta-3".into(),
        reachable: true,
        disk_free: Some(free),
        disk_needed: Some(500 << 20),
        ..MetaNodeStatus::default()
    };
    let said = of_meta(server(100 << 20));
    assert_eq!(said, [HealthCode::MetaDiskLow]);
    assert!(of_meta(server(500 << 20)).is_empty());
}

/// Data servers 1 to 4, each in its own failure domain and with room for the given number of blocks; and
/// all groups that they form.
fn map_with(free: [u64; 4]) -> ClusterMap {
    let mut map = ClusterMap::default();
    for (id, free) in (1..).zip(free) {
        let node = DataNode {
            node: NodeId(id),
            name: format!("data-{id}"),
            address: NodeAddress::default(),
            http: NodeAddress::default(),
            domain: DomainLabel(format!("host-{id}")),
            capacity: Capacity { total: 1 << 40, free: free * u64::from(BLOCK_LEN_MAX), block_count: 0 },
            state: NodeState::Up,
            since: Timestamp(0),
        };
        map.data.insert(node.node, node);
    }
    map.groups =
        placement::testing::default_groups(&map).into_iter().map(|group| (group.group, group)).collect();
    map
}

#[test]
fn the_wording_asks_for_no_start_of_a_server_in_maintenance_while_the_cluster_works() {
    let mut map = map_with([9; 4]);
    map.data.get_mut(&NodeId(1)).unwrap().state = NodeState::Down;
    let meta = [MetaNodeStatus { node: NodeId(7), ..Default::default() }];
    let starts = |planned: &[u64], leader, lost| {
        let maintenance: Maintenance = planned.iter().map(|id| (NodeId(*id), Timestamp(1))).collect();
        let groups = GroupTotals { count: 1, lost, ..GroupTotals::default() };
        let mut reasons = of_metadata_servers(&meta, leader, &[], &maintenance);
        reasons.extend(of_data(path_of(&map), &meta, &[], groups, leader, &maintenance));
        assert!(reasons.iter().all(|reason| reason.severity >= Severity::Degraded), "{reasons:?}");
        reasons.iter().filter(|reason| reason.hint.contains("start ")).count()
    };
    let leader = Some(NodeId(8));
    assert_eq!(starts(&[1, 7], leader, 0), 0);
    assert_eq!(starts(&[2], leader, 0), 3, "another machine is in maintenance");
    assert_eq!(starts(&[1, 7], leader, 1), 1, "blocks cannot be read");
    assert_eq!(starts(&[1, 7], None, 0), 2, "the majority is gone");
}

#[test]
fn the_wording_retires_or_replaces_a_silent_machine_as_a_whole() {
    let mut map = map_with([9; 4]);
    let dead = map.data.get_mut(&NodeId(1)).unwrap();
    dead.state = NodeState::Down;
    dead.address = NodeAddress("one:2".into());
    let hint = |address: &str| {
        let meta = [MetaNodeStatus { address: address.into(), reachable: true, ..Default::default() }];
        of_data_states(&map, &meta, &Maintenance::new()).remove(0).hint
    };
    assert!(hint("two:1").contains("--join two:1 --replace one") && hint("two:1").contains("retire one"));
    assert!(hint("one:1").contains("cluster remove 1"));
}

/// A full data server is named, together with what it means for new blocks.
#[test]
fn a_full_data_server_is_named_with_what_it_means() {
    let said = |free| of_space(&map_with(free), None).map(|reason| (reason.code(), reason.nodes.len()));
    assert_eq!(said([9, 9, 9, 9]), None);
    assert_eq!(said([0, 9, 9, 9]), Some((HealthCode::DataServerFull, 1)));
    assert_eq!(said([0, 0, 9, 9]), Some((HealthCode::SpaceShort, 2)));
    assert_eq!(said([0, 0, 0, 9]), Some((HealthCode::SpaceExhausted, 3)));
}

#[test]
fn the_wording_tells_a_dead_disk_from_a_full_one() {
    let mut map = map_with([0, 0, 9, 9]);
    map.data.get_mut(&NodeId(2)).unwrap().capacity.total = 0;
    let what = of_space(&map, None).unwrap().what;
    assert!(what.contains("data-1 has no room") && what.contains("data-2 has no disk"), "{what}");
}

#[test]
fn a_failed_check_that_several_data_servers_report_is_listed_once() {
    let say = |sender, code, node| (NodeId(sender), Finding::new(code, "what", "hint").on([NodeId(node)]));
    let mut map = map_with([9; 4]);
    let findings = [
        say(1, HealthCode::DiskFailed, 1),
        say(2, HealthCode::DataServerUnreachable, 4),
        say(3, HealthCode::DataServerUnreachable, 4),
    ];
    let said = |map: &ClusterMap| {
        of_reported_checks(map, &findings).into_iter().map(|reason| reason.code()).collect::<Vec<_>>()
    };
    assert_eq!(said(&map), [HealthCode::DiskFailed, HealthCode::DataServerUnreachable]);
    map.data.get_mut(&NodeId(1)).unwrap().state = NodeState::Down;
    assert_eq!(said(&map), [HealthCode::DataServerUnreachable], "what it said before it went is over");
}

/// A data server that lacks blocks is named, although all servers are up.
#[test]
fn the_health_names_a_data_server_that_lacks_blocks() {
    let said = |compared, lacking| {
        let data = DataNodeStatus {
            name: "data-2".into(),
            state: NodeState::Up,
            compared,
            lacking,
            ..DataNodeStatus::default()
        };
        let groups = GroupTotals { count: 1, whole: 1, ..GroupTotals::default() };
        let reasons = of_data(
            path_of(&ClusterMap::default()),
            &[],
            &[data],
            groups,
            Some(NodeId(1)),
            &Maintenance::new(),
        );
        reasons.first().map(Finding::code)
    };
    assert_eq!(said(Some(true), 0), None);
    for (compared, lacking) in [(false, 0), (false, 7), (true, 3)] {
        assert_eq!(said(Some(compared), lacking), Some(HealthCode::DataServerCatchingUp));
    }
}

#[test]
fn a_site_with_one_data_server_is_not_down_if_it_may_go_on_alone() {
    let mut map = placement::testing::map_of(&["a", "b"]);
    map.layout.replica_count = 2;
    map.groups =
        placement::testing::default_groups(&map).into_iter().map(|group| (group.group, group)).collect();
    placement::testing::set_state(&mut map, NodeId(102), NodeState::Down);
    let places = (101..).map(NodeId).zip(Site::BOTH.map(ServerPlace::In)).collect();
    let names = ["a", "b"].map(|name| DomainLabel(name.into()));
    let mut sites = Sites::new(SitePlan { names, places, preferred: None });
    for (node, site) in (1..).map(NodeId).zip(Site::BOTH) {
        let address = NodeAddress::default();
        map.meta.insert(node, MetaNode { node, name: node.to_string(), http: address.clone(), address });
        sites.places.insert(node, ServerPlace::In(site));
    }
    let groups = GroupTotals { count: 1, ..GroupTotals::default() };
    for (state, wanted) in [
        (SiteState::InStep, Severity::Degraded),
        (SiteState::Only(Site::First), Severity::Degraded),
        (SiteState::Only(Site::Second), Severity::Down),
    ] {
        sites.state = state;
        let path = WritePath { sites: Some(&sites), ..path_of(&map) };
        let reasons = of_data(path, &[], &[], groups, None, &Maintenance::new());
        assert_eq!(reasons.iter().map(|reason| reason.severity).max(), Some(wanted), "{reasons:?}");
    }
}

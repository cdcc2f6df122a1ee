//! Groups in two sites: how they are formed, and where they move.

use super::*;
use crate::placement::testing::{set_state, two_sites};
use crate::placement::{Size, Space, call_back, plan, thin_out};
use crate::types::sites::SiteState;
use crate::types::{Drain, GroupId};

const ROOMY: Space = Space { total: 1 << 40, free: 1 << 40, stored: 0 };
const GROUP: GroupId = GroupId(1);

struct World {
    map: ClusterMap,
    sites: Sites,
    facts: Facts,
}

impl World {
    /// One group with a block.
    fn new(machines: &str, members: &[u64]) -> Self {
        let (mut map, sites) = two_sites(machines);
        map.groups
            .insert(GROUP, Group { group: GROUP, members: members.iter().copied().map(NodeId).collect() });
        let takers = map.data.keys().map(|node| (*node, ROOMY)).collect();
        let sizes = [(GROUP, Size { block_count: 1, len: 1 << 20 })].into();
        Self { map, sites, facts: Facts { takers, sizes, ..Facts::default() } }
    }

    fn stop(&mut self, ids: &[u64]) {
        for id in ids {
            set_state(&mut self.map, NodeId(*id), NodeState::Down);
            self.facts.takers.remove(&NodeId(*id));
        }
    }

    /// Carries out all moves, and returns the stayers.
    fn settle(&mut self) -> Vec<u64> {
        for _ in 0..10 {
            let Some(mut group) = plan(&self.map, &self.facts, Some(&self.sites)).moves.pop() else {
                return sorted(&self.map.groups[&GROUP].members);
            };
            group.members.truncate(self.map.layout.replica_count.into());
            self.map.groups.insert(GROUP, group);
        }
        panic!("the moves do not end");
    }

    fn form(&self, class: StorageClass) -> Vec<Group> {
        self.facts.new_groups(&self.map, Some(&self.sites), class)
    }
}

fn sorted(nodes: &[NodeId]) -> Vec<u64> {
    std::collections::BTreeSet::from_iter(nodes.iter().map(|node| node.0)).into_iter().collect()
}

#[test]
fn new_groups_span_the_sites_on_different_machines_whoever_is_silent() {
    for silent in [&[][..], &[106], &[106, 107]] {
        let mut world = World::new("a1 a1 a2 a2 a3 b1 b2", &[101]);
        world.stop(silent);
        let groups = world.form(StorageClass::DEFAULT);
        let topology = Topology::new(&world.map, Some(&world.sites));
        assert!(!groups.is_empty());
        for group in groups {
            assert_eq!(by_site(&world.sites, &group.members), [2, 2]);
            assert_eq!(domain_count(&topology.domains, &group.members), 4);
        }
    }
    assert_eq!(World::new("a1 a2 a3 b1", &[101]).form(StorageClass::DEFAULT), []);
}

#[test]
fn a_fast_group_needs_enough_machines_in_each_site() {
    for (machines, count) in [("a1 a2 b1 b2", 1), ("a1 a2 b1 b1", 0)] {
        let mut world = World::new(machines, &[101]);
        world.facts.fast = world.map.data.keys().copied().collect();
        assert_eq!(world.form(StorageClass::fast(4).unwrap()).len(), count);
    }
}

#[test]
fn a_conversion_evens_a_group_out_and_separates_its_machines() {
    let mut world = World::new("a1 a1 a1 a2 b1 b2", &[101, 102, 103]);
    assert_eq!(world.settle()[1..], [104, 105, 106]);
    assert_eq!(world.facts.jobs(&world.map, Some(&world.sites)), []);
}

#[test]
fn a_lost_server_is_replaced_only_within_its_site_and_holds_up_no_other_repair() {
    let mut world = World::new("a1 a2 b1 b2 b3 b4", &[101, 102, 103, 104]);
    world.stop(&[101, 102, 103]);
    world.facts.lost = [101, 102, 103].map(NodeId).into();
    assert_eq!(world.settle(), [101, 102, 104, 105]);
}

#[test]
fn a_drain_moves_the_odd_replica_to_the_other_site_but_never_the_last() {
    let mut world = World::new("a1 a2 b1 b2 b3", &[101, 102, 103]);
    world.map.layout.replica_count = 3;
    world.stop(&[101, 102]);
    world.facts.orders.drains = [101, 102].map(|id| (NodeId(id), Drain::default())).into();
    world.sites.state = SiteState::Only(Site::Second);
    assert_eq!(world.settle(), [101, 102, 103]);
    world.sites.state = SiteState::InStep;
    assert_eq!(world.settle(), [102, 103, 104]);
}

#[test]
fn a_site_with_more_room_causes_no_rebalance() {
    let mut world = World::new("a1 a2 b1 b2 b3", &[101, 102, 103, 104]);
    world.facts.takers.extend([101, 102].map(|id| (NodeId(id), Space { free: 1 << 30, ..ROOMY })));
    assert!(world.facts.is_uneven(None) && !world.facts.is_uneven(Some(&world.sites)));
    assert_eq!(world.settle(), [101, 102, 103, 104]);
}

#[test]
fn fewer_replicas_and_a_cancelled_drain_keep_both_sites() {
    let mut world = World::new("a1 a2 b1 b2 a3", &[101, 102, 103, 104, 105]);
    world.stop(&[103, 104]);
    let World { map, sites, facts } = &world;
    assert_eq!(by_site(sites, &thin_out(map, facts, Some(sites), 2)[0].members[..2]), [1, 1]);
    assert_eq!(sorted(&call_back(map, Some(sites), NodeId(105))[0].members[..4]), [101, 103, 104, 105]);
}

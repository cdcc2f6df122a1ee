//! A model of the leader's rounds under endless faults. A move ends in the round after it began.

use std::collections::BTreeSet;

use super::*;
use crate::placement::testing::{map_of, set_state, two_sites};
use crate::placement::{Size, plan, survives_a_site};
use crate::types::{DataNode, Drain, GroupId};

const ROOMY: Space = Space { total: 1 << 40, free: 1 << 40, stored: 0 };

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Server,
    /// Two servers of one room.
    Machine,
    /// A room returns before it counts as down.
    Silence,
    Replacement,
    Drain,
    Room,
}

struct World {
    map: ClusterMap,
    sites: Option<Sites>,
    facts: Facts,
    class: StorageClass,
}

impl World {
    /// Each word of `domains` is a server. Words such as `a1` make two sites.
    fn new(domains: &str, class: StorageClass) -> Self {
        let (map, sites) = if domains.contains('1') {
            let (map, sites) = two_sites(domains);
            (map, Some(sites))
        } else {
            (map_of(&Vec::from_iter(domains.split(' '))), None)
        };
        let mut facts =
            Facts { takers: map.data.keys().map(|node| (*node, ROOMY)).collect(), ..Facts::default() };
        if class.tier() == Tier::Fast {
            facts.fast = map.data.keys().copied().collect();
        }
        Self { map, sites, facts, class }
    }

    /// All groups lie on the first three servers, as after the repair of the others.
    fn repaired(domains: &str) -> Self {
        let mut world = Self::new(domains, StorageClass::DEFAULT);
        for id in 1..=30 {
            world.put(Group { group: GroupId(id), members: (101..=103).map(NodeId).collect() });
        }
        world
    }

    fn put(&mut self, new: Group) {
        assert_eq!(BTreeSet::from_iter(&new.members).len(), new.members.len(), "{new:?}");
        assert!(self.sites.as_ref().is_none_or(|sites| survives_a_site(&self.map, sites, &new)));
        if let Some(old) = self.map.groups.get(&new.group) {
            let stayers = self.map.stayers(&new);
            for (node, successor) in old.members.iter().zip(stayers) {
                assert!(new.members.contains(node), "{old:?} loses a member: {new:?}");
                assert!(self.class.code().is_none() || node == successor || !stayers.contains(node));
            }
        }
        self.facts.sizes.insert(new.group, Size { block_count: 1, len: 1 << 20 });
        self.map.groups.insert(new.group, new);
    }

    fn stop(&mut self, node: NodeId) {
        set_state(&mut self.map, node, NodeState::Down);
        self.facts.takers.remove(&node);
    }

    fn supply(&self) -> (Vec<Group>, Vec<Group>) {
        Shortage::of(&self.map, self.sites.as_ref(), &self.facts).supply(&Places::new())
    }

    /// Runs rounds until no group is lacking, and none needs a move.
    fn settle(&mut self, reuses: bool) {
        let width = self.map.width(self.class);
        for _ in 0..1000 {
            self.map.groups.values_mut().for_each(|group| group.members.truncate(width));
            let mut step = self.facts.new_groups(&self.map, self.sites.as_ref(), self.class);
            if reuses {
                trim_lack(&self.map, self.sites.as_ref(), self.map.layout.durable_min, &mut step);
            }
            if reuses && !forms_at_once(&self.map, self.sites.as_ref(), &step) {
                let (moves, formed) = self.supply();
                step = [moves, formed].concat();
            }
            if step.is_empty() {
                step = plan(&self.map, &self.facts, self.sites.as_ref()).moves;
                if step.is_empty() {
                    return;
                }
            }
            step.into_iter().for_each(|group| self.put(group));
        }
        panic!("the rounds do not end");
    }

    fn switch(&mut self, nodes: &[NodeId], state: NodeState) {
        for &node in nodes {
            set_state(&mut self.map, node, state);
            self.facts.lost.remove(&node);
            self.facts.takers.remove(&node);
            self.facts.takers.extend((state == NodeState::Up).then_some((node, ROOMY)));
        }
        self.settle(true);
    }

    /// Puts a new server into the room of `old`, which is drained or lost.
    fn replace(&mut self, old: NodeId, drains: bool) {
        if drains {
            self.facts.takers.remove(&old);
            self.facts.orders.drains.insert(old, Drain::default());
        } else {
            self.stop(old);
            self.facts.lost.insert(old);
        }
        self.settle(true);
        let node = NodeId(101 + self.map.data.len() as u64);
        let server = DataNode { node, ..self.map.data[&old].clone() };
        self.map.data.insert(node, server);
        self.switch(&[node], NodeState::Up);
        assert!(self.map.groups.values().all(|group| !group.members.contains(&old)));
        self.facts.orders.drains.clear();
        self.switch(&[old], NodeState::Removed);
    }

    /// Goes through a fault at `node`. A long one lasts until it is repaired.
    fn suffer(&mut self, fault: Fault, node: NodeId, is_long: bool) {
        let mut nodes = Vec::from_iter(self.facts.takers.keys().copied());
        nodes.retain(|other| self.map.data[other].domain == self.map.data[&node].domain);
        match fault {
            Fault::Replacement | Fault::Drain => return self.replace(node, fault == Fault::Drain),
            Fault::Server => nodes = vec![node],
            Fault::Machine => nodes.truncate(2),
            Fault::Silence | Fault::Room => {}
        }
        self.switch(&nodes, NodeState::Suspect);
        if fault != Fault::Silence {
            self.switch(&nodes, NodeState::Down);
            if is_long {
                self.facts.lost.extend(nodes.iter().copied());
            }
            self.settle(true);
        }
        self.switch(&nodes, NodeState::Up);
    }

    /// False as soon as the groups exceed their bound. Two of three faults last until they are repaired.
    fn stays_bounded(mut self, reuses: bool) -> bool {
        let count = self.map.data.len();
        self.settle(reuses);
        (0..200_u64).all(|turn| {
            let node = NodeId(101 + xxhash_rust::xxh3::xxh3_64(&turn.to_le_bytes()) % count as u64);
            self.stop(node);
            self.settle(reuses);
            self.facts.lost.extend((turn % 3 < 2).then_some(node));
            self.settle(reuses);
            set_state(&mut self.map, node, NodeState::Up);
            self.facts.takers.insert(node, ROOMY);
            self.facts.lost.clear();
            self.settle(reuses);
            self.map.groups.len() <= 2 * count * self.map.width(self.class)
        })
    }
}

#[test]
fn groups_level_off_under_endless_faults_only_with_reuse() {
    for (domains, class) in [
        ("a b c d", StorageClass::DEFAULT),
        ("a a b b c c d", StorageClass::DEFAULT),
        ("a a b b c", StorageClass::DEFAULT),
        ("a b c d", StorageClass::fast(3).unwrap()),
        ("a b c d", "2+1".parse().unwrap()),
        ("a b c d e f g", "4+2".parse().unwrap()),
        ("a1 a2 a3 b1 b2 b3", StorageClass::DEFAULT),
        ("a1 a2 a3 b1 b2 b3", "2+2".parse().unwrap()),
    ] {
        for reuses in [false, true] {
            assert_eq!(World::new(domains, class).stays_bounded(reuses), reuses, "{class} on {domains}");
        }
    }
}

/// Only an outage that leaves one room with enough servers for a group may exceed the bound.
#[test]
fn groups_level_off_under_faults_of_all_kinds() {
    let all = [Fault::Server, Fault::Machine, Fault::Silence, Fault::Replacement, Fault::Drain, Fault::Room];
    for (domains, class, faults, per_outage) in [
        ("a a a b b b c c c", StorageClass::DEFAULT, &all[..], 0),
        ("a a b b c c d d", "2+1".parse().unwrap(), &all[..], 0),
        ("a a b b", StorageClass::DEFAULT, &all[..], 0),
        ("a a a a b b b b", StorageClass::DEFAULT, &all[..5], 0),
        ("a a a b b b", StorageClass::DEFAULT, &all[..], 2),
    ] {
        let mut world = World::new(domains, class);
        let count = world.map.data.len();
        let mut bound = 2 * count * world.map.width(class);
        world.settle(true);
        for turn in 0..200_u64 {
            let dice = xxhash_rust::xxh3::xxh3_64(&turn.to_le_bytes()).to_le_bytes().map(usize::from);
            let fault = faults[dice[0] % faults.len()];
            let node = *world.facts.takers.keys().nth(dice[1] % count).unwrap();
            world.suffer(fault, node, turn % 3 < 2);
            bound += if fault == Fault::Room { per_outage } else { 0 };
            assert!(world.map.groups.len() <= bound, "{class} on {domains}: {fault:?} in turn {turn}");
        }
    }
}

#[test]
fn outages_of_a_room_that_end_before_the_repair_stop_adding_groups() {
    for domains in ["a a a b b b", "a a a a b b b b"] {
        let mut world = World::new(domains, StorageClass::DEFAULT);
        let count = world.map.data.len();
        world.settle(true);
        for node in [101, 106].repeat(40) {
            world.suffer(Fault::Room, NodeId(node), false);
        }
        assert!(world.map.groups.len() <= 7 * count, "{} groups on {domains}", world.map.groups.len());
    }
}

#[test]
fn a_silent_second_domain_neither_adds_nor_moves_groups() {
    let mut world = World::repaired("b a a a");
    world.map.layout.durable_min = 3;
    let before = world.map.groups.clone();
    world.switch(&[NodeId(101)], NodeState::Suspect);
    assert_eq!(world.map.groups, before);
    world.switch(&[NodeId(101)], NodeState::Down);
    assert_eq!(world.map.groups.len(), before.len() + 1);
}

#[test]
fn large_or_paused_groups_stay_and_a_fuller_server_gets_none() {
    let after = |change: fn(&mut Facts)| {
        let mut world = World::repaired("a b c d");
        change(&mut world.facts);
        let (moves, formed) = world.supply();
        (!moves.is_empty(), !formed.is_empty())
    };
    assert_eq!(after(|_| ()), (true, false));
    assert_eq!(after(|facts| facts.sizes.values_mut().for_each(|size| size.len = 1 << 33)), (false, true));
    assert_eq!(after(|facts| facts.orders.paused.extend([Job::Rebalance])), (false, true));
    // A move to a server that sends no reports would never end.
    assert_eq!(after(|facts| facts.takers.retain(|node, _| node.0 != 104)), (false, true));
    assert_eq!(after(|facts| facts.takers.get_mut(&NodeId(104)).unwrap().free /= 2), (false, false));
}

#[test]
fn the_loss_or_return_of_the_second_domain_moves_no_old_blocks() {
    let mut lost = World::repaired("b a a a");
    lost.stop(NodeId(101));
    for world in [lost, World::repaired("a a a b")] {
        let lacking = world.facts.new_groups(&world.map, None, world.class);
        assert!(!lacking.is_empty() && forms_at_once(&world.map, None, &lacking));
        assert_eq!(world.supply().0, []);
    }
}

#[test]
fn writers_without_any_group_do_not_wait_for_a_reuse() {
    let mut world = World::repaired("a b c d e");
    for (node, is_stalled) in [(101, false), (102, true)] {
        world.stop(NodeId(node));
        let lacking = world.facts.new_groups(&world.map, None, world.class);
        assert!(!lacking.is_empty());
        assert_eq!(forms_at_once(&world.map, None, &lacking), is_stalled);
    }
}

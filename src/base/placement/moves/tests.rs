//! Clusters without I/O: plans are carried out at once, until nothing is left to do.

use super::*;
use crate::placement::Space;
use crate::placement::testing::{default_groups, map_of, set_state};
use crate::types::{DomainLabel, Drain, NodeState, codec};

/// Space of each server of `map_of`.
const TOTAL: u64 = 1 << 40;

struct World {
    map: ClusterMap,
    facts: Facts,
    /// Bytes copied so far.
    moved: u64,
}

impl World {
    /// Makes one server for each entry of `domains`. All groups are on the first `old` servers, which are
    /// `percent` % full. The other servers have just joined.
    fn new(domains: &[&str], old: usize, percent: u64) -> Self {
        let groups = default_groups(&map_of(&domains[..old]));
        let len = TOTAL / 100 * percent * old as u64 / 3 / groups.len() as u64;
        Self::of(map_of(domains), groups, len)
    }

    fn of(map: ClusterMap, groups: Vec<Group>, len: u64) -> Self {
        let mut world = Self { map, facts: Facts::default(), moved: 0 };
        world.facts.sizes =
            groups.iter().map(|g| (g.group, Size { block_count: len / BLOCK, len })).collect();
        world.put(groups);
        world.report();
        world
    }

    fn put(&mut self, groups: Vec<Group>) {
        self.map.groups.extend(groups.into_iter().map(|group| (group.group, group)));
    }

    fn report(&mut self) {
        let topology = Topology::new(&self.map, None);
        let planner = Planner::new(&topology, &self.facts);
        let up = self.map.data.values().filter(|server| server.state.takes_blocks());
        let space = |total, stored| Space { total, free: (total - stored) / BLOCK * BLOCK, stored };
        self.facts.takers = up.map(|s| (s.node, space(s.capacity.total, planner.kept(s.node)))).collect();
    }

    fn lose(&mut self, id: u64) {
        set_state(&mut self.map, NodeId(id), NodeState::Down);
        self.facts.lost.insert(NodeId(id));
        self.report();
    }

    fn drain(&mut self, id: u64, successor: Option<u64>) {
        set_state(&mut self.map, NodeId(id), NodeState::Draining);
        self.facts
            .orders
            .drains
            .insert(NodeId(id), Drain { successor: successor.map(NodeId), gives_up: false });
        self.report();
    }

    /// Carries out plans until nothing is left to do. Returns the last plan, which has no steps.
    fn move_all(&mut self) -> Plan {
        for _ in 0..1000 {
            let stayers =
                |group: &Group| Group { group: group.group, members: self.map.stayers(group).to_vec() };
            self.put(self.map.groups.values().map(stayers).collect());
            self.report();
            let plan = plan(&self.map, &self.facts, None);
            if plan.moves.is_empty() && plan.splits.is_empty() {
                return plan;
            }
            for group in &plan.moves {
                let old = &self.map.groups[&group.group].members;
                assert!(old.iter().all(|m| group.members.contains(m)));
                let changed = old.iter().zip(&group.members).filter(|(old, new)| old != new).count();
                assert!(!is_coded(group) || changed <= 1, "the other stayers keep their shards");
                assert_eq!(BTreeSet::from_iter(&group.members).len(), group.members.len(), "{group:?}");
                self.moved += self.facts.size(group.group).len;
            }
            self.put(plan.moves);
            plan.splits.into_iter().for_each(|(group, count)| self.split(group, count.into()));
        }
        panic!("the moves do not end");
    }

    fn split(&mut self, old: GroupId, count: u64) {
        let Size { block_count, len } = self.facts.size(old);
        let part = Size { block_count: block_count / count, len: len / count };
        self.facts.sizes.insert(old, part);
        for _ in 1..count {
            let group = self.map.groups_of(old.class()).next_back().unwrap().group.next();
            self.facts.sizes.insert(group, part);
            self.put(vec![Group { group, ..self.map.groups[&old].clone() }]);
        }
    }

    fn stored(&self, id: u64) -> u64 {
        self.facts.takers[&NodeId(id)].stored
    }

    /// The difference between the fullest and the emptiest server, in millionths.
    fn gap(&self) -> u64 {
        let all = || self.facts.takers.values().map(|space| space.fullness(space.stored));
        all().max().unwrap() - all().min().unwrap()
    }
}

fn group(id: u32, members: &[u64]) -> Group {
    Group { group: GroupId(id), members: members.iter().copied().map(NodeId).collect() }
}

fn coded_groups(domains: &[&str]) -> Vec<Group> {
    crate::placement::form_groups(&map_of(domains), None, "4+2".parse().unwrap(), |_| true)
}

/// Each of three racks gets two shards, so a block with the erasure code 4+2 survives the loss of a rack.
#[test]
fn shards_spread_evenly_over_too_few_domains_beside_replicas() {
    let domains = ["a", "a", "a", "b", "b", "c", "c", "b", "c"];
    let is_even = |map: &ClusterMap, group: &Group| {
        ["a", "b", "c"]
            .iter()
            .all(|rack| group.members.iter().filter(|m| map.data[m].domain.0 == *rack).count() == 2)
    };
    assert!(coded_groups(&domains).iter().all(|group| is_even(&map_of(&domains), group)));
    let groups = [coded_groups(&domains[..6]), default_groups(&map_of(&domains[..6]))].concat();
    let mut world = World::of(map_of(&domains), groups, TOTAL / 20);
    for lost in [None, Some(104)] {
        lost.into_iter().for_each(|id| world.lose(id));
        assert!(world.move_all().homeless.is_empty() && world.facts.jobs(&world.map, None).is_empty());
        for group in world.map.groups.values() {
            assert!(
                if is_coded(group) { is_even(&world.map, group) } else { group.members.len() == 3 },
                "{group:?}"
            );
        }
    }
}

#[test]
fn only_an_empty_group_shrinks_when_its_class_is_too_wide() {
    let domains = ["a", "b", "c", "d", "e", "f"];
    for (len, lengths) in [(BLOCK, vec![]), (0, vec![5])] {
        let mut world = World::of(map_of(&domains), coded_groups(&domains), len);
        world.lose(101);
        let moves = plan(&world.map, &world.facts, None).moves;
        assert_eq!(Vec::from_iter(moves.iter().map(|group| group.members.len())), lengths);
        world.put(moves);
        assert_eq!(world.facts.jobs(&world.map, None).is_empty(), len == 0);
    }
}

#[test]
fn a_new_server_gets_its_share_and_no_byte_moves_twice() {
    for percent in [20, 80, 100] {
        let mut world = World::new(&["a", "b", "c", "d"], 3, percent);
        world.move_all();
        let least = TOTAL / 100 * percent * 3 / 4;
        println!(
            "{percent} %: gap {}, moved {} of {least}, {} groups",
            world.gap(),
            world.moved,
            world.map.groups.len()
        );
        assert!(world.gap() <= GAP_MAX, "{}", world.gap());
        assert_eq!(world.moved, world.stored(104));
        assert!(world.moved <= least + least / 20);
    }
}

#[test]
fn servers_of_different_sizes_become_equally_full() {
    let mut world = World::new(&["a", "b", "c", "d", "e", "f"], 4, 70);
    world.map.data.get_mut(&NodeId(105)).unwrap().capacity.total = 2 * TOTAL;
    world.map.data.get_mut(&NodeId(106)).unwrap().capacity.total = TOTAL / 4;
    world.move_all();
    assert!(world.gap() <= GAP_MAX, "{}", world.gap());
}

#[test]
fn a_repair_copies_only_the_bytes_of_the_lost_server() {
    let mut world = World::new(&["a", "b", "c", "d", "e"], 5, 50);
    world.facts.orders.paused.insert(Job::Rebalance);
    let stored = world.stored(102);
    world.lose(102);
    world.move_all();
    assert!(!world.map.grouped().contains(&NodeId(102)));
    assert!(world.moved.abs_diff(stored) < BLOCK);
}

#[test]
fn the_most_endangered_group_is_repaired_first() {
    let mut groups: Vec<Group> = (1..=40).map(|id| group(id, &[101, 103, 104])).collect();
    groups.push(group(41, &[101, 102, 103]));
    let mut world = World::of(map_of(&["a", "b", "c", "d", "e"]), groups, BLOCK);
    world.lose(101);
    world.lose(102);
    let moves = plan(&world.map, &world.facts, None).moves;
    assert_eq!(moves[..2], [group(41, &[102, 103, 105, 101]), group(1, &[103, 104, 105, 101])]);
    assert_eq!(moves.len(), INCOMING_MAX);
    // The last copy does not wait, even if the only server that can take it is busy with other repairs.
    world.put((1..=8).map(|id| group(id, &[103, 104, 105, 101])).collect());
    world.facts.copying.extend((1..=8).map(GroupId));
    world.facts.takers.remove(&NodeId(104));
    assert_eq!(plan(&world.map, &world.facts, None).moves, moves[..1]);
    world.facts.orders.paused.insert(Job::Repair);
    assert_eq!(plan(&world.map, &world.facts, None).moves, []);
}

/// The emptiest server would be the first choice for every group, but a repair through one server is slow.
#[test]
fn a_repair_uses_all_servers_with_room_to_spare_and_a_drain_only_the_emptiest() {
    for (is_lost, percent, fetchers) in [(true, 50, 3), (true, 95, 1), (false, 50, 1)] {
        let groups =
            (1..=100).flat_map(|id| [group(id, &[101, 102, 103]), group(100 + id, &[104, 105, 107])]);
        let map = map_of(&["a", "b", "c", "d", "e", "f", "g"]);
        let mut world = World::of(map, groups.collect(), TOTAL / 10_000 * percent);
        set_state(&mut world.map, NodeId(107), NodeState::Suspect);
        if is_lost {
            world.lose(101)
        } else {
            world.drain(101, None)
        }
        assert_eq!(plan(&world.map, &world.facts, None).moves.len(), fetchers * INCOMING_MAX, "{percent} %");
    }
}

#[test]
fn a_repair_writes_to_servers_that_need_not_read_for_it() {
    let groups = vec![group(1, &[101, 102, 103]), group(2, &[101, 104, 105]), group(3, &[106, 107, 108])];
    let mut world = World::of(map_of(&["a", "b", "c", "d", "e", "f", "g", "h"]), groups, TOTAL / 100);
    world.lose(101);
    let moves = plan(&world.map, &world.facts, None).moves;
    assert_eq!(moves, [group(1, &[102, 103, 106, 101]), group(2, &[104, 105, 107, 101])]);
}

#[test]
fn without_room_a_lost_server_stays_in_its_groups() {
    let mut world = World::new(&["a", "b", "c"], 3, 50);
    world.lose(101);
    assert_eq!(world.move_all().homeless, [GroupId(1)].into());
    let mut world = World::new(&["a", "b", "c", "d"], 4, 90);
    world.lose(101);
    assert!(!world.move_all().homeless.is_empty() && world.moved > 0);
    assert!(world.map.groups.len() < 1000, "{}", world.map.groups.len());
}

#[test]
fn a_drain_goes_to_the_successor_and_can_be_called_back() {
    let mut world = World::of(map_of(&["a", "b", "c", "d", "e"]), vec![group(1, &[101, 102, 103])], BLOCK);
    world.drain(101, Some(105));
    world.put(plan(&world.map, &world.facts, None).moves);
    assert_eq!(world.map.groups[&GroupId(1)], group(1, &[102, 103, 105, 101]));
    assert_eq!(call_back(&world.map, None, NodeId(101)), [group(1, &[102, 103, 101, 105])]);
}

#[test]
fn a_leaver_stays_if_the_new_stayer_is_lost_or_has_no_room() {
    let mut world =
        World::of(map_of(&["a", "b", "c", "d", "e"]), vec![group(1, &[102, 103, 104, 101])], BLOCK);
    let back = [group(1, &[102, 103, 101, 104])];
    let cramped = Facts { cramped: [(GroupId(1), NodeId(104))].into(), ..world.facts.clone() };
    assert_eq!(plan(&world.map, &cramped, None).moves, back);
    world.lose(104);
    assert_eq!(plan(&world.map, &world.facts, None).moves, back);
}

#[test]
fn blocks_follow_a_change_of_failure_domains() {
    let mut world = World::new(&["a", "b", "c", "d", "e"], 5, 30);
    world.map.data.get_mut(&NodeId(102)).unwrap().domain = DomainLabel("a".into());
    world.move_all();
    assert!(world.map.groups.values().all(|group| domain_count(&world.map, &group.members) == 3));
}

#[test]
fn fewer_replicas_copy_nothing_and_more_copy_each_block_once() {
    let groups = (1..=60).map(|id| group(id, &[101, 102, 103])).collect();
    let mut world = World::of(map_of(&["a", "b", "c"]), groups, TOTAL / 100);
    world.put(thin_out(&world.map, &world.facts, None, 2));
    world.map.layout.replica_count = 2;
    world.move_all();
    assert_eq!((world.moved, world.gap()), (0, 0));
    world.map.layout.replica_count = 3;
    world.move_all();
    assert_eq!(world.moved, world.facts.total_len(StorageClass::DEFAULT));
}

/// Prints what the plans for a large cluster move, and how long they take.
#[test]
#[ignore = "measures: run it with --no-capture"]
fn a_thousand_servers() {
    let domains: Vec<String> = (0..1000).map(|i| format!("rack-{}", i % 50)).collect();
    let mut map = map_of(&domains.iter().map(String::as_str).collect::<Vec<_>>());
    map.data.values_mut().for_each(|server| server.capacity.total = 200 << 30);
    let members = |i: u64| [i, i + 1 + i / 1000 % 20, i + 21 + i / 1000 % 23].map(|n| 101 + n % 1000);
    let mut world =
        World::of(map, (0..100_000).map(|i| group(i + 1, &members(i.into()))).collect(), 100 * BLOCK);
    println!(
        "map: {} bytes; a server: {} MiB",
        codec::encode(&world.map).unwrap().len(),
        world.stored(101) >> 20
    );
    let time = |what: &str, world: &mut World| {
        world.report();
        let began = std::time::Instant::now();
        let count = plan(&world.map, &world.facts, None).moves.len();
        println!("{what}: a plan of {count} moves takes {:?}", began.elapsed());
    };
    let measure = |what: &str, world: &mut World| {
        time(what, world);
        world.move_all();
        println!("{what}: {} MiB moved, gap {}", std::mem::take(&mut world.moved) >> 20, world.gap());
        assert!(world.gap() <= GAP_MAX);
    };
    world.lose(101);
    measure("lost", &mut world);
    world.facts.lost.clear();
    set_state(&mut world.map, NodeId(101), NodeState::Up);
    measure("joined", &mut world);
    let began = std::time::Instant::now();
    assert!(
        crate::placement::choose(&world.map, None, crate::placement::Demand::default(), 1, 7, &[]).is_some()
    );
    println!("the choice of a group takes {:?}", began.elapsed());
    let began = std::time::Instant::now();
    let count = default_groups(&world.map).len();
    println!("finding {count} missing groups takes {:?}", began.elapsed());

    // In these cases no group can move, so the search does not end early for having found enough moves.
    world.map.layout.replica_count = 4;
    world.facts.copying = world.map.groups.keys().copied().collect();
    time("a fourth replica while all servers are busy", &mut world);
    let mut map = map_of(&Vec::from_iter((0..1000).map(|i| ["a", "b", "c"][i % 3])));
    for server in map.data.values_mut() {
        server.capacity.total = if server.domain.0 == "c" { 400 << 30 } else { 200 << 30 };
    }
    map.data.pop_last();
    let members = |i: u64| [0, 1, 2].map(|rack| 101 + (i + i / 333 * rack) % 333 * 3 + rack);
    let groups = (0..100_000).map(|i| group(i + 1, &members(i.into())));
    time("one of three racks has larger disks", &mut World::of(map, groups.collect(), 100 * BLOCK));
}

//! Which data servers may keep the groups of each tier.
//!
//! Holds: only fast groups get fast servers, and a fast group never gets both tiers of one machine.
//! If no fast server can repair or take over a fast group, a standard one does, until a fast one has room.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Facts, Space, domain_count};
use super::form::{ClassLack, find_lack};
use super::topology::Topology;
use crate::types::sites::Sites;
use crate::types::{ClusterMap, DomainLabel, Group, GroupId, NodeId, StorageClass, Tier};

impl Facts {
    /// The tier of a data server.
    #[must_use]
    pub fn tier(&self, node: NodeId) -> Tier {
        Tier::fast_if(self.fast.contains(&node))
    }

    /// The [`Facts::takers`] of one tier.
    pub fn takers_of(&self, tier: Tier) -> impl Iterator<Item = (&NodeId, &Space)> + Clone {
        self.takers.iter().filter(move |(node, _)| self.tier(**node) == tier)
    }

    /// False if the server's tier is not for the group.
    #[must_use]
    pub fn may_keep(&self, group: GroupId, node: NodeId) -> bool {
        self.tier(node) <= group.class().tier()
    }

    /// The most stayers that a group of `tier` can get.
    #[must_use]
    pub fn width_max(&self, map: &ClusterMap, tier: Tier) -> usize {
        match tier {
            Tier::Standard => self.takers_of(tier).count(),
            Tier::Fast => {
                let mut fast_by_machine = BTreeMap::<_, usize>::new();
                for node in self.takers.keys() {
                    *fast_by_machine.entry(machine(map, *node)).or_default() +=
                        usize::from(self.fast.contains(node));
                }
                fast_by_machine.into_values().map(|count| count.max(1)).sum()
            }
        }
    }

    /// The number of failure domains with a fast server that can be given groups.
    #[must_use]
    pub fn fast_domain_count(&self, map: &ClusterMap) -> usize {
        domain_count(map, self.takers_of(Tier::Fast).map(|(node, _)| node))
    }

    /// The groups that `class` lacks. Only servers that send reports may join them.
    #[must_use]
    pub fn new_groups(&self, map: &ClusterMap, sites: Option<&Sites>, class: StorageClass) -> Vec<Group> {
        self.lack(map, sites, class).groups
    }

    pub(super) fn lack(&self, map: &ClusterMap, sites: Option<&Sites>, class: StorageClass) -> ClassLack {
        if sites.is_none() && class.tier() == Tier::Fast && self.fast_domain_count(map) < map.width(class) {
            return ClassLack::default();
        }
        find_lack(map, sites, class, |node| {
            self.tier(node) == class.tier()
                && (self.takers.contains_key(&node)
                    || map.data.get(&node).is_some_and(|server| self.awaits(server)))
        })
    }

    /// True if `new` may take the place of `old` beside the other stayers of `group`. The two tiers of a
    /// machine are two servers, so a standard one would add no safety to the fast replica next to it.
    pub(super) fn may_stand_beside(
        &self,
        topology: &Topology<'_>,
        group: &Group,
        old: Option<NodeId>,
        new: NodeId,
    ) -> bool {
        let map = &*topology.domains;
        let is_apart = |other: &NodeId| {
            if topology.sites.is_some() {
                return domain_count(map, [other, &new]) == 2;
            }
            machine(map, *other) != machine(map, new)
                || (self.fast.contains(other) && self.fast.contains(&new))
        };
        group.group.class().tier() == Tier::Standard
            || topology.map.stayers(group).iter().filter(|other| Some(**other) != old).all(is_apart)
    }

    /// A standard server in a fast group whose place a fast server could take, if it has room.
    pub(super) fn slow_member(&self, topology: &Topology<'_>, group: &Group) -> Option<NodeId> {
        let stayers = topology.map.stayers(group);
        let map = &*topology.domains;
        let has_successor = |old: &NodeId| {
            let others = || stayers.iter().filter(|node| *node != old);
            let mut fast =
                self.takers_of(Tier::Fast).filter(|(new, _)| topology.site(**new) == topology.site(*old));
            let beside =
                |node: &NodeId| others().filter(|other| domain_count(map, [*other, node]) == 1).count();
            fast.any(|(new, _)| {
                !stayers.contains(new)
                    && beside(new) <= beside(old)
                    && self.may_stand_beside(topology, group, Some(*old), *new)
            })
        };
        stayers
            .iter()
            .copied()
            .filter(|node| self.tier(*node) < group.group.class().tier())
            .find(has_successor)
    }
}

/// What tells the machines of data servers apart.
fn machine(map: &ClusterMap, node: NodeId) -> Option<(&DomainLabel, &str)> {
    map.data.get(&node).map(|server| (&server.domain, server.address.host()))
}

/// The classes that should have groups. A directory may inherit its tier from one place and its number of
/// replicas from another, so once the fast tier is used, each number gets a fast class.
#[must_use]
pub(super) fn wanted_classes(map: &ClusterMap) -> BTreeSet<StorageClass> {
    let classes = map.classes();
    let replicated = classes.iter().filter(|class| map.has_fast_groups() && class.code().is_none());
    let fast =
        replicated.filter_map(|class| StorageClass::fast(class.width().unwrap_or(map.layout.replica_count)));
    fast.chain(classes.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::map_of;
    use crate::placement::{Size, plan};

    const FAST: StorageClass = StorageClass::fast(3).unwrap();
    const ROOMY: Space = Space { total: 1 << 40, free: 1 << 40, stored: 0 };

    /// Fast servers from 101 on, and then standard ones. Each group has a block.
    fn cluster(fast: &str, standard: &str) -> (ClusterMap, Facts) {
        let mut map = map_of(&Vec::from_iter(fast.split(' ').chain(standard.split(' '))));
        let mut facts = Facts {
            takers: map.data.keys().map(|node| (*node, ROOMY)).collect(),
            fast: map.data.keys().copied().take(fast.split(' ').count()).collect(),
            ..Facts::default()
        };
        for group in [StorageClass::DEFAULT, FAST].map(|class| facts.new_groups(&map, None, class)).concat() {
            facts.sizes.insert(group.group, Size { block_count: 1, len: 1 << 20 });
            map.groups.insert(group.group, group);
        }
        (map, facts)
    }

    fn lose(facts: &mut Facts, node: u64) {
        facts.takers.remove(&NodeId(node));
        facts.lost.insert(NodeId(node));
    }

    /// Carries out all moves, and returns the members of the groups of `class`.
    fn settle(map: &mut ClusterMap, facts: &Facts, class: StorageClass) -> BTreeSet<u64> {
        for _ in 0..10 {
            for mut group in plan(map, facts, None).moves {
                group.members.truncate(3);
                map.groups.insert(group.group, group);
            }
        }
        assert_eq!(plan(map, facts, None).moves, []);
        map.groups_of(class).flat_map(|group| &group.members).map(|node| node.0).collect()
    }

    #[test]
    fn fast_replicas_never_share_a_machine() {
        assert!(!cluster("a a b", "a b c").0.has_fast_groups());
        let (mut map, mut facts) = cluster("a b c", "a b c");
        [103, 106].into_iter().for_each(|node| lose(&mut facts, node));
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 103].into());
    }

    /// Machine N has the fast server 100 + N and the standard one 104 + N. The rooms are named last.
    fn two_rooms() -> (ClusterMap, Facts) {
        let (mut map, facts) = cluster("1 2 3 4", "1 2 3 4");
        for server in map.data.values_mut() {
            server.address.0 = format!("host-{}:1", server.domain.0);
            server.domain.0 = format!("room-{}", server.node.0 % 2);
        }
        (map, facts)
    }

    #[test]
    fn two_rooms_repair_a_fast_group_on_the_machines_that_are_left() {
        let (mut map, mut facts) = two_rooms();
        [104, 108].into_iter().for_each(|node| lose(&mut facts, node));
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 103].into());
        assert_eq!(facts.width_max(&map, Tier::Fast), 3, "so the dead machine can be retired");
        lose(&mut facts, 103);
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 107].into());
        facts.lost.remove(&NodeId(103));
        facts.takers.insert(NodeId(103), ROOMY);
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 103].into());
        assert_eq!(facts.jobs(&map, None), []);
    }

    #[test]
    fn a_standard_server_repairs_a_fast_group_until_a_fast_one_has_room() {
        let (mut map, mut facts) = cluster("a b c", "a b c");
        lose(&mut facts, 103);
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 106].into());
        assert_eq!(facts.jobs(&map, None), []);
        facts.lost.clear();
        facts.takers.insert(NodeId(103), Space { free: 0, ..ROOMY });
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 106].into());
        facts.takers.insert(NodeId(103), ROOMY);
        assert_eq!(settle(&mut map, &facts, FAST), [101, 102, 103].into());
    }

    #[test]
    fn neither_a_rebalance_nor_a_repair_brings_standard_blocks_to_a_fast_server() {
        let (mut map, mut facts) = cluster("d e f", "a b c");
        (104..=106).for_each(|node| facts.takers.extend([(NodeId(node), Space { free: 1 << 30, ..ROOMY })]));
        assert!(!facts.is_uneven(None));
        assert_eq!(settle(&mut map, &facts, StorageClass::DEFAULT), [104, 105, 106].into());
        lose(&mut facts, 106);
        assert_eq!(settle(&mut map, &facts, StorageClass::DEFAULT), [104, 105, 106].into());
    }

    #[test]
    fn a_server_that_becomes_fast_hands_its_blocks_over() {
        let (mut map, mut facts) = cluster("a", "a b c d");
        facts.fast.insert(NodeId(105));
        assert_eq!(settle(&mut map, &facts, StorageClass::DEFAULT), [102, 103, 104].into());
    }
}

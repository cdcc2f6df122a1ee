//! Chooses the group for a rewritten block.
//!
//! Holds: a rewrite that frees more than it takes gets a group however full the servers are. Any other one
//! leaves a margin to writers. While a failure domain is away, rewrites wait rather than gather blocks in the
//! others, unless they end a shortage of space.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::MutexGuard;

use crate::namespace::rewrite::Rewrite;
use crate::placement::{
    Demand, Quorum, choose, has_spread_groups, is_absent, survives_a_domain, survives_a_site,
};
use crate::runtime;
use crate::types::sites::Sites;
use crate::types::{BlockRef, ClusterMap, DataNode, Group, GroupId, NodeId, StorageClass, Tier};
use crate::wire::compose::Destination;

/// The margin is a twentieth of a server's space, but no more than this many bytes.
const MARGIN_MAX: u64 = 10 << 30;

/// The choices of one round.
pub(super) struct Destinations {
    /// The map, with the free space at the start of the round.
    pub(super) map: ClusterMap,
    sites: Option<Arc<Sites>>,
    /// The bytes that each server has got since.
    given: Mutex<BTreeMap<NodeId, u64>>,
    /// The turn to borrow from each server.
    loans: BTreeMap<NodeId, tokio::sync::Mutex<()>>,
}

impl Destinations {
    pub(super) fn new(map: ClusterMap, sites: Option<Arc<Sites>>) -> Self {
        let loans = map.data.keys().map(|node| (*node, ().into())).collect();
        Self { map, sites, given: Mutex::default(), loans }
    }

    /// The bytes that all data servers together store for `len` bytes of data in `class`.
    pub(super) fn stored(&self, class: StorageClass, len: u64) -> u64 {
        len * self.map.width(class) as u64 / class.needed() as u64
    }

    /// The bytes that `rewrite` frees in its tier, and those that it takes.
    pub(super) fn gain_and_cost(&self, rewrite: &Rewrite, freed: &[BlockRef]) -> (u64, u64) {
        let freed = freed.iter().filter(|block| block.group.class().tier() == rewrite.class.tier());
        let gain = freed.map(|block| self.stored(block.group.class(), block.len.into())).sum();
        (gain, self.stored(rewrite.class, rewrite.len.into()))
    }

    /// The place for `rewrite`, which reads from the group `source`, and frees the blocks `freed`.
    pub(super) fn choose(
        &self,
        rewrite: &Rewrite,
        source: Option<GroupId>,
        freed: &[BlockRef],
    ) -> Option<Destination> {
        let map = &self.map;
        let class = rewrite.class;
        let len = u64::from(rewrite.len);
        let (gain, cost) = self.gain_and_cost(rewrite, freed);
        let mut given = self.given.lock();
        let lacks_room = |server: &&DataNode| {
            let margin = if gain < cost { (server.capacity.total / 20).min(MARGIN_MAX) } else { 0 };
            server.capacity.free < margin + len + given.get(&server.node).unwrap_or(&0)
        };
        let full = Vec::from_iter(map.data.values().filter(lacks_room).map(|server| server.node));
        let may_borrow = gain > cost;
        let group = match self.whole_group(class, &full) {
            Some(group) => group,
            // The servers that lend the room should be those that get it back.
            None if may_borrow => source
                .and_then(|source| map.groups.get(&source))
                .filter(|source| {
                    source.group.class() == class && self.is_up(source) && self.is_spread(source)
                })
                .or_else(|| self.whole_group(class, &self.failed()))?,
            None => return None,
        };
        let keepers = map.stayers(group).to_vec();
        keepers.iter().for_each(|node| *given.entry(*node).or_default() += len / class.needed() as u64);
        Some(Destination { group: group.group, keepers, may_borrow })
    }

    /// The place that a writer with `write_rule` could use while no group is whole, if `rewrite` takes less
    /// there than the `gain` bytes that it frees. As for a writer, replicas stand in for an erasure code.
    pub(super) fn choose_quorum(
        &self,
        rewrite: &Rewrite,
        source: Option<GroupId>,
        gain: u64,
        write_rule: u8,
    ) -> Option<Destination> {
        // Writers spill over meanwhile, so they do not depend on the room of that tier.
        if rewrite.class.tier() == Tier::Fast {
            return None;
        }
        let len = u64::from(rewrite.len);
        let own = Demand { class: rewrite.class, write_rule: Some(write_rule) };
        let frees = |demand: &Demand| demand.class.code().is_none() && self.stored(demand.class, len) < gain;
        let demands = std::iter::once(own).chain(own.fallback(&self.map));
        demands.filter(frees).find_map(|demand| self.quorum_in(demand, source, len))
    }

    fn quorum_in(&self, demand: Demand, source: Option<GroupId>, len: u64) -> Option<Destination> {
        let map = &self.map;
        let sites = self.sites.as_deref();
        let keepers =
            |group| map.members(group).filter(|server| self.works(server)).map(|server| server.node);
        let quorum = Quorum::of(map, demand.class, demand.durable_min(map));
        let has_quorum = |group: &GroupId| {
            group.class() == demand.class
                && quorum.is_met_in(map, sites, *group, Vec::from_iter(keepers(*group)).into_iter())
        };
        let with_room = |len| {
            choose(map, sites, demand, len, runtime::random_u64(), &self.failed())
                .map(|choice| choice.group.group)
        };
        // The servers that lend the room should be those that get it back.
        let group = with_room(len).or_else(|| source.filter(has_quorum)).or_else(|| with_room(0))?;
        let mut given = self.given.lock();
        keepers(group).for_each(|node| *given.entry(node).or_default() += len);
        Some(Destination { group, keepers: keepers(group).collect(), may_borrow: true })
    }

    /// True if `server` stores blocks as far as it has room. One without a working disk has no size.
    pub(super) fn works(&self, server: &DataNode) -> bool {
        server.state.takes_blocks()
            && server.capacity.total > 0
            && !is_absent(self.sites.as_deref(), server.node)
    }

    fn failed(&self) -> Vec<NodeId> {
        self.map.data.values().filter(|server| !self.works(server)).map(|server| server.node).collect()
    }

    /// Lets one block at a time borrow from each full keeper. Several could each take the last room on
    /// another server, and none would be complete.
    pub(super) async fn turn_to_borrow(&self, destination: &Destination) -> Vec<MutexGuard<'_, ()>> {
        let mut turns = Vec::new();
        for (node, loan) in &self.loans {
            if destination.keepers.contains(node)
                && self.given.lock().get(node) > Some(&self.map.data[node].capacity.free)
            {
                turns.push(loan.lock().await);
            }
        }
        turns
    }

    fn whole_group(&self, class: StorageClass, avoid: &[NodeId]) -> Option<&Group> {
        let choice =
            choose(&self.map, None, Demand { class, write_rule: None }, 0, runtime::random_u64(), avoid)?;
        (choice.whole && self.is_spread(choice.group)).then_some(choice.group)
    }

    fn is_spread(&self, group: &Group) -> bool {
        let map = &self.map;
        let class = group.group.class();
        if let Some(sites) = &self.sites {
            return class.width() == Some(1) || survives_a_site(map, sites, group);
        }
        survives_a_domain(map, class, map.stayers(group)) || !has_spread_groups(map, class)
    }

    fn is_up(&self, group: &Group) -> bool {
        let stayers = self.map.stayers(group).iter().filter_map(|node| self.map.data.get(node));
        stayers.filter(|server| self.works(server)).count() == self.map.width(group.group.class())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::{default_groups, map_of, set_state};
    use crate::types::NodeState::{Down, Up};

    #[test]
    fn full_servers_free_space_exactly_if_they_are_a_write_quorum() {
        let faults: [fn(&mut DataNode); 2] =
            [|server| server.state = Down, |server| server.capacity.total = 0];
        for fault in faults {
            let mut map = map_of(&["a", "b", "c"]);
            map.groups = default_groups(&map).into_iter().map(|group| (group.group, group)).collect();
            map.data.values_mut().for_each(|server| server.capacity.free = 0);
            fault(map.data.get_mut(&NodeId(103)).unwrap());
            let destinations = Destinations::new(map, None);
            let keepers = [2, 3].map(|rule| {
                let demand = Demand { class: StorageClass::DEFAULT, write_rule: Some(rule) };
                destinations.quorum_in(demand, Some(GroupId(1)), 4096).map(|chosen| chosen.keepers)
            });
            assert_eq!(keepers, [Some(vec![NodeId(101), NodeId(102)]), None]);
        }
    }

    #[test]
    fn a_rewrite_waits_for_a_second_domain_if_the_cluster_has_one() {
        for last in ["a", "b"] {
            let mut map = map_of(&["a", "a", "a", last]);
            for state in [Up, Down, Up] {
                set_state(&mut map, NodeId(104), state);
                let new = default_groups(&map);
                map.groups.extend(new.into_iter().map(|group| (group.group, group)));
                let destinations = Destinations::new(map.clone(), None);
                let group = destinations.whole_group(StorageClass::DEFAULT, &[]);
                assert_eq!(group.is_some(), last == "a" || state == Up);
                assert!(last == "a" || group.is_none_or(|group| group.members.contains(&NodeId(104))));
            }
        }
    }
}

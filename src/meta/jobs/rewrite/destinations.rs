//! Chooses the group for a rewritten block.
//!
//! Holds: a rewrite that frees more than it takes gets a group however full the servers are. Any other one
//! leaves a margin to writers. While a failure domain is away, rewrites wait rather than gather blocks in the
//! others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::MutexGuard;

use crate::namespace::rewrite::Rewrite;
use crate::placement::{Demand, choose_in, has_spread_groups, survives_a_domain, survives_a_site};
use crate::runtime;
use crate::types::sites::Sites;
use crate::types::{BlockRef, ClusterMap, DataNode, Group, GroupId, NodeId, StorageClass};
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
        let (map, class, len) = (&self.map, rewrite.class, u64::from(rewrite.len));
        let ((gain, cost), mut given) = (self.gain_and_cost(rewrite, freed), self.given.lock());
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
                .or_else(|| self.whole_group(class, &[]))?,
            None => return None,
        };
        let keepers = map.stayers(group).to_vec();
        keepers.iter().for_each(|node| *given.entry(*node).or_default() += len / class.needed() as u64);
        Some(Destination { group: group.group, keepers, may_borrow })
    }

    /// Lets one block at a time borrow from each full keeper. Several could each take the last room on
    /// another server, and none would be complete.
    pub(super) async fn turn_to_borrow(&self, destination: Option<&Destination>) -> Vec<MutexGuard<'_, ()>> {
        let mut turns = Vec::new();
        for (node, loan) in &self.loans {
            if destination.is_some_and(|destination| destination.keepers.contains(node))
                && self.given.lock().get(node) > Some(&self.map.data[node].capacity.free)
            {
                turns.push(loan.lock().await);
            }
        }
        turns
    }

    fn whole_group(&self, class: StorageClass, avoid: &[NodeId]) -> Option<&Group> {
        let choice =
            choose_in(&self.map, Demand { class, write_rule: None }, 0, runtime::random_u64(), avoid)?;
        (choice.whole && self.is_spread(choice.group)).then_some(choice.group)
    }

    fn is_spread(&self, group: &Group) -> bool {
        let (map, class) = (&self.map, group.group.class());
        if let Some(sites) = &self.sites {
            return class.width() == Some(1) || survives_a_site(map, sites, group);
        }
        survives_a_domain(map, class, map.stayers(group)) || !has_spread_groups(map, class)
    }

    fn is_up(&self, group: &Group) -> bool {
        let stayers = self.map.stayers(group).iter().filter_map(|node| self.map.data.get(node));
        stayers.filter(|server| server.state.takes_blocks()).count() == self.map.width(group.group.class())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::form_groups;
    use crate::placement::testing::{map_of, set_state};
    use crate::types::NodeState::{Down, Up};

    #[test]
    fn a_rewrite_waits_for_a_second_domain_if_the_cluster_has_one() {
        for last in ["a", "b"] {
            let mut map = map_of(&["a", "a", "a", last]);
            for state in [Up, Down, Up] {
                set_state(&mut map, NodeId(104), state);
                let new = form_groups(&map);
                map.groups.extend(new.into_iter().map(|group| (group.group, group)));
                let destinations = Destinations::new(map.clone(), None);
                let group = destinations.whole_group(StorageClass::DEFAULT, &[]);
                assert_eq!(group.is_some(), last == "a" || state == Up);
                assert!(last == "a" || group.is_none_or(|group| group.members.contains(&NodeId(104))));
            }
        }
    }
}

//! What follows when a data server has been away for too long: maintenance puts its repair off, and its
//! places in groups are remembered for its return.
//!
//! Holds: maintenance never keeps the blocks of a drained server from moving.
//! Not here: how long is too long (`repair_delay`), and who gives way at a return
//! (`placement/returned_servers`).

use std::collections::BTreeSet;

use crate::placement::{Facts, Places};
use crate::types::{ClusterMap, Epoch, NodeId};

#[derive(Default)]
pub(super) struct Absences {
    /// The map and the overdue servers from which `places` was last updated.
    seen: (Epoch, BTreeSet<NodeId>),
    pub places: Places,
}

impl Absences {
    /// Notes the places of the servers in `facts.lost`, and then takes those in maintenance out of that set.
    pub(super) fn observe(&mut self, map: &ClusterMap, facts: &mut Facts, maintained: &BTreeSet<NodeId>) {
        if (self.seen.0, &self.seen.1) != (map.epoch, &facts.lost) {
            self.seen = (map.epoch, facts.lost.clone());
            self.follow(map, &facts.lost);
        }
        let is_drained = |node: &NodeId| facts.orders.drains.contains_key(node);
        let is_excused = |node: &NodeId| maintained.contains(node) && !is_drained(node);
        // A move ends only when all stayers answer. So the server is replaced in the groups of a drain.
        let holds_up = self.places.keys().filter(|(group, node)| {
            facts.lost.contains(node)
                && is_excused(node)
                && map.members(*group).any(|member| is_drained(&member.node))
        });
        facts.cramped.extend(holds_up);
        facts.lost.retain(|node| !is_excused(node));
    }

    fn follow(&mut self, map: &ClusterMap, overdue: &BTreeSet<NodeId>) {
        self.places.retain(|(group, node), _| {
            map.groups
                .get(group)
                .is_some_and(|group| group.members[map.stayers(group).len()..].contains(node))
        });
        for group in map.groups.values().take_while(|_| !overdue.is_empty()) {
            for (at, node) in group.members.iter().enumerate().filter(|(_, node)| overdue.contains(node)) {
                self.places
                    .entry((group.group, *node))
                    .or_insert((at < map.stayers(group).len()).then_some(at));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Group, GroupId};

    #[test]
    fn the_position_of_a_lost_server_is_kept_until_it_stays_again() {
        let mut absences = Absences::default();
        let mut map = ClusterMap::default();
        let group = GroupId(1);
        let mut places = |members: &[u64], lost: Option<u64>| {
            map.epoch = map.epoch.next();
            map.groups.insert(group, Group { group, members: members.iter().copied().map(NodeId).collect() });
            let mut facts = Facts { lost: lost.into_iter().map(NodeId).collect(), ..Facts::default() };
            absences.observe(&map, &mut facts, &BTreeSet::new());
            Vec::from_iter(absences.places.values().copied())
        };
        assert_eq!(places(&[1, 2, 3], Some(2)), [Some(1)]);
        assert_eq!(places(&[1, 4, 3, 2], Some(2)), [Some(1)]);
        assert_eq!(places(&[1, 4, 3, 2], None), [Some(1)]);
        assert_eq!(places(&[1, 2, 3, 4], None), []);
        assert_eq!(places(&[1, 4, 3, 2], None), [], "a rebalance is not called off");
    }
}

//! Failback: ends the repair of a lost server that has returned late, with its blocks.
//!
//! The server gets its places in its groups back, so that the blocks which it still has need not be copied.
//! `meta/jobs/recovery` asks here before it plans other moves.
//! Holds: no member is dropped. The server that stood in becomes a leaver, and goes once the returned server
//! has fetched what it missed.

use std::collections::BTreeMap;

use super::facts::{Facts, domain_count};
use super::topology::Topology;
use crate::types::sites::Sites;
use crate::types::{ClusterMap, Group, GroupId, NodeId};

/// The groups of servers that were lost, each with the server's last position among the stayers, if known.
pub type Places = BTreeMap<(GroupId, NodeId), Option<usize>>;

/// Makes the servers of `places` that run again stayers of the groups that they are still leaving. Returns
/// the changed groups.
#[must_use]
pub fn reinstate(map: &ClusterMap, facts: &Facts, sites: Option<&Sites>, places: &Places) -> Vec<Group> {
    let topology = Topology::new(map, sites);
    let mut changed = BTreeMap::new();
    let mut fit = BTreeMap::new();
    for (&(id, node), place) in places {
        if *fit.entry(node).or_insert_with(|| has_its_blocks(map, facts, node))
            && facts.evicts(id, node).is_none()
            && let Some(group) = changed.get(&id).or(map.groups.get(&id))
            && let Some(group) = with_returned(&topology, facts, group, node, *place)
        {
            changed.insert(id, group);
        }
    }
    changed.into_values().collect()
}

/// True if `node` takes blocks, and stores at least half the bytes of its groups. A server with new disks
/// would have to fetch alone what the repair spreads over many servers.
fn has_its_blocks(map: &ClusterMap, facts: &Facts, node: NodeId) -> bool {
    facts.takers.get(&node).is_some_and(|space| {
        let own = map.groups.values().filter(|group| group.members.contains(&node));
        let len: u64 = own.map(|group| facts.size(group.group).len).sum();
        space.stored >= len / 2 && space.usable() >= len
    })
}

fn with_returned(
    topology: &Topology<'_>,
    facts: &Facts,
    group: &Group,
    node: NodeId,
    place: Option<usize>,
) -> Option<Group> {
    let (stayers, leavers) = group.members.split_at(topology.map.stayers(group).len());
    let map: &ClusterMap = &topology.domains;
    let is_near = |at: &usize| topology.site(stayers[*at]) == topology.site(node);
    let from = stayers.len() + leavers.iter().position(|leaver| *leaver == node)?;
    let domains_with =
        |at: usize| domain_count(map, stayers.iter().filter(|other| **other != stayers[at]).chain([&node]));
    let mut members = group.members.clone();
    if group.group.class().code().is_some() {
        // The shards of the server belong to one position.
        members.swap(from, place.filter(|at| *at < stayers.len()).filter(is_near)?);
    } else {
        // Each leaver has brought one new stayer, at the end. A stayer that has to go anyway gives way first.
        let must_go = |at: usize| facts.evicts(group.group, stayers[at]).is_some();
        let candidates = (0..stayers.len()).filter(|at| at + leavers.len() >= stayers.len() || must_go(*at));
        let at = candidates.filter(is_near).max_by_key(|at| (domains_with(*at), must_go(*at)))?;
        members.swap(from, at);
        // The returned server is not new, so the next one that returns must not displace it.
        members[..=at].rotate_right(1);
    }
    let keeps_apart = domain_count(map, &members[..stayers.len()]) >= domain_count(map, stayers);
    keeps_apart.then_some(Group { group: group.group, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::map_of;
    use crate::placement::{Size, Space};
    use crate::types::{Drain, StorageClass};

    /// The new members of a group of 100 bytes after the servers in `back` have returned. 101 and 106 share a
    /// failure domain.
    fn after(
        class: StorageClass,
        members: &[u64],
        back: &[(u64, Option<usize>)],
        change: impl FnOnce(&mut Facts),
    ) -> Vec<u64> {
        let mut map = map_of(&["a", "b", "c", "d", "e", "a"]);
        let group = class.group_ids().start().next();
        map.groups.insert(group, Group { group, members: members.iter().copied().map(NodeId).collect() });
        let mut facts = Facts {
            takers: map
                .data
                .keys()
                .map(|node| (*node, Space { total: 900, free: 800, stored: 90 }))
                .collect(),
            sizes: [(group, Size { block_count: 10, len: 100 })].into(),
            ..Facts::default()
        };
        change(&mut facts);
        let places = back.iter().map(|(node, place)| ((group, NodeId(*node)), *place)).collect();
        reinstate(&map, &facts, None, &places)
            .iter()
            .flat_map(|group| &group.members)
            .map(|node| node.0)
            .collect()
    }

    #[test]
    fn returned_servers_displace_those_that_stood_in() {
        let of = |members: &[u64], back: &[_]| after(StorageClass::DEFAULT, members, back, |_| ());
        assert_eq!(of(&[102, 103, 104, 101], &[(101, None)]), [101, 102, 103, 104]);
        assert_eq!(of(&[103, 104, 105, 101, 102], &[(101, None), (102, None)]), [102, 101, 103, 105, 104]);
        assert_eq!(of(&[103, 106, 105, 101, 102], &[(101, None)]), [101, 103, 105, 106, 102]);
        assert!(of(&[106, 103, 104, 101], &[(101, None)]).is_empty(), "two replicas would share a domain");
    }

    #[test]
    fn a_coded_group_takes_a_server_back_only_at_its_position() {
        let of = |place| after("2+1".parse().unwrap(), &[102, 104, 103, 101], &[(101, place)], |_| ());
        assert_eq!(of(Some(1)), [102, 101, 103, 104]);
        assert!(of(None).is_empty());
    }

    #[test]
    fn the_repair_goes_on_for_a_server_that_is_away_empty_or_drained() {
        let changes: [fn(&mut Facts); 3] = [
            |facts| facts.takers.retain(|node, _| node.0 != 101),
            |facts| facts.takers.get_mut(&NodeId(101)).unwrap().stored = 0,
            |facts| facts.orders.drains.extend([(NodeId(101), Drain::default())]),
        ];
        for change in changes {
            assert!(after(StorageClass::DEFAULT, &[102, 103, 104, 101], &[(101, None)], change).is_empty());
        }
    }
}

//! Forms groups, with two aims. Every data server that is up should belong to enough *whole* groups (all
//! stayers up). No two members of a group should share a failure domain. With sites, each group is
//! divided evenly between them.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::domain_count;
use super::topology::{Topology, is_silent};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DataNode, Group, GroupId, NodeId, StorageClass, Tier};

/// One call forms at most this many groups, so that each change of the map stays a small record. The next
/// call forms more.
const NEW_GROUPS_MAX: usize = 64;

/// The servers of new groups. A site that has too few running servers for its share contributes silent ones,
/// which catch up or are replaced later.
fn pool<'m>(topology: &Topology<'m>, share: usize, may_join: impl Fn(NodeId) -> bool) -> Vec<&'m DataNode> {
    let all = Vec::from_iter(topology.map.data.values().filter(|server| may_join(server.node)));
    let mut pool = Vec::from_iter(all.iter().copied().filter(|server| server.state.takes_blocks()));
    if topology.sites.is_some() && share > 0 {
        for site in Site::BOTH {
            let there = all.iter().copied().filter(|server| topology.site(server.node) == Some(site));
            // If a silent server could take the place of a running one, repair would undo each new group.
            let lacking = match there.clone().filter(|server| server.state.takes_blocks()).count() {
                0 => usize::MAX,
                count => share.saturating_sub(count),
            };
            pool.extend(there.filter(|server| is_silent(server)).take(lacking));
        }
    }
    pool
}

/// The groups that `map` lacks, numbered from the first free id on; empty if it has all it needs.
///
/// A group is *whole* if all its stayers are up. If a block has N replicas, each server that takes blocks
/// should belong to N whole groups, or to as many as can be formed. This has two benefits when a server is
/// lost. Some whole groups remain, if enough other servers are up. And the other replicas of the lost blocks
/// lie on several servers, so repair runs in parallel.
///
/// Uses only the servers for which `may_join` is true. It is asked about silent servers too.
#[must_use]
pub fn form_groups(
    map: &ClusterMap,
    sites: Option<&Sites>,
    class: StorageClass,
    may_join: impl Fn(NodeId) -> bool,
) -> Vec<Group> {
    find_lack(map, sites, class, may_join).groups
}

/// What a class lacks.
#[derive(Default)]
pub(super) struct ClassLack {
    pub groups: Vec<Group>,
    /// The existing groups that count for their stayers. It may be empty if no group is lacking.
    pub whole: BTreeSet<GroupId>,
}

pub(super) fn find_lack(
    map: &ClusterMap,
    sites: Option<&Sites>,
    class: StorageClass,
    may_join: impl Fn(NodeId) -> bool,
) -> ClassLack {
    let replica_count = map.width(class);
    let topology = Topology::new(map, sites);
    let up = pool(&topology, replica_count / 2, may_join);
    if up.len() < replica_count {
        return ClassLack::default();
    }
    // With fewer domains than replicas, some members must share a domain. Members are then spread over the
    // domains as evenly as possible.
    let domains_wanted = domain_count(map, up.iter().map(|n| &n.node)).min(replica_count);

    // A group that was formed in fewer domains no longer counts towards the groups that a server should have.
    let counts = |group: &&Group| domain_count(map, map.stayers(group)) >= domains_wanted;
    let is_up: BTreeSet<NodeId> = up.iter().map(|n| n.node).collect();
    let is_whole = |group: &&Group| {
        group.members.len() >= replica_count && map.stayers(group).iter().all(|m| is_up.contains(m))
    };
    let whole = map.groups_of(class).filter(is_whole).filter(counts);
    let whole = whole.filter(|group| suits_sites(&topology, class, map.stayers(group)));
    let wanted = wanted_per_node(up.len(), replica_count);
    let mut groups = Vec::<BTreeSet<NodeId>>::new();
    let mut served_count = 0;
    let mut group_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for stayers in whole.clone().map(|group| map.stayers(group)) {
        for node in stayers {
            let count = group_counts.entry(*node).or_default();
            *count += 1;
            served_count += usize::from(*count == wanted);
        }
        // Stop as soon as every server has enough groups: a large cluster has far more groups than the check
        // needs to see.
        if served_count == up.len() {
            return ClassLack::default();
        }
        groups.push(stayers.iter().copied().collect());
    }

    let mut id =
        map.groups_of(class).next_back().map_or(*class.group_ids().start(), |last| last.group).next();
    let mut new = Vec::new();
    let mut hopeless = BTreeSet::new();
    while new.len() < NEW_GROUPS_MAX && class.group_ids().contains(&id) {
        let count = |node: NodeId| group_counts.get(&node).copied().unwrap_or(0);
        let poorest = up
            .iter()
            .filter(|n| !hopeless.contains(&n.node) && count(n.node) < wanted)
            .min_by_key(|n| (count(n.node), n.node));
        let Some(first) = poorest else { break };
        match partners(&topology, class, first, &up, &groups) {
            Some(members) if !groups.contains(&members) => {
                members.iter().for_each(|node| *group_counts.entry(*node).or_default() += 1);
                groups.push(members.clone());
                let mut members = Vec::from_iter(members);
                if class.code().is_some() {
                    // Readers ask only for data shards, so parity shards get no reads. Rotate the members, so
                    // that the parity shards are not always on the same servers.
                    members.rotate_left(id.0 as usize % replica_count);
                }
                new.push(Group { group: id, members });
                id = id.next();
            }
            _ => {
                hopeless.insert(first.node);
            }
        }
    }
    ClassLack { groups: new, whole: whole.map(|group| group.group).collect() }
}

/// True if `members` are divided evenly between the sites, and those of a fast group share no machine.
fn suits_sites(topology: &Topology<'_>, class: StorageClass, members: &[NodeId]) -> bool {
    let is_apart = || class.tier() == Tier::Standard || stands_apart(&topology.domains, members);
    topology.sites.is_none() || (topology.heavy_site(members).is_none() && is_apart())
}

/// True if no two members share a failure domain.
pub(super) fn stands_apart(map: &ClusterMap, members: &[NodeId]) -> bool {
    let domains: BTreeSet<_> = members.iter().filter_map(|m| Some(&map.data.get(m)?.domain)).collect();
    domains.len() == members.len()
}

/// How many groups each server should belong to: as many as a block has replicas. One group is enough if a
/// group consists of a single server, or of all servers: a server cannot be in two different groups then.
fn wanted_per_node(up: usize, replica_count: usize) -> usize {
    match (up, replica_count) {
        (_, 1) => 1,
        (up, replicas) if up == replicas => 1,
        (_, replicas) => replicas,
    }
}

/// The members of a new group: `first` and its partners, chosen one at a time. Each partner comes from the
/// domain with the fewest members so far. Ties go to the server that shares the fewest groups with the
/// members, then to the server in the fewest groups.
fn partners(
    topology: &Topology<'_>,
    class: StorageClass,
    first: &DataNode,
    up: &[&DataNode],
    groups: &[BTreeSet<NodeId>],
) -> Option<BTreeSet<NodeId>> {
    let mut members: BTreeMap<NodeId, &DataNode> = BTreeMap::from([(first.node, first)]);
    while members.len() < topology.map.width(class) {
        // For each server, two numbers: how many groups it shares with the members, and how many it is in.
        let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for group in groups {
            let is_shared = members.keys().any(|m| group.contains(m));
            for node in group {
                let (shared, total) = counts.entry(*node).or_default();
                *shared += usize::from(is_shared);
                *total += 1;
            }
        }
        let machine =
            |n: &DataNode| topology.sites.and_then(|_| Some(&topology.domains.data.get(&n.node)?.domain));
        let neighbours = |n: &DataNode| {
            let near = members.values().filter(|m| m.domain == n.domain);
            (near.clone().count(), near.filter(|m| machine(m) == machine(n)).count())
        };
        let next = up
            .iter()
            .filter(|n| !members.contains_key(&n.node))
            .min_by_key(|n| (neighbours(n), counts.get(&n.node).copied().unwrap_or_default(), n.node))?;
        members.insert(next.node, next);
    }
    let members = Vec::from_iter(members.into_keys());
    suits_sites(topology, class, &members).then(|| members.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::{default_groups, map_of, set_state};
    use crate::types::NodeState;

    fn grow(map: &mut ClusterMap) {
        loop {
            let new = default_groups(map);
            if new.is_empty() {
                return;
            }
            map.groups.extend(new.into_iter().map(|g| (g.group, g)));
        }
    }

    #[test]
    fn three_servers_form_one_group_and_two_form_none() {
        let mut map = map_of(&["a", "b", "c"]);
        grow(&mut map);
        assert_eq!(map.groups.len(), 1);
        let mut small = map_of(&["a", "b"]);
        grow(&mut small);
        assert!(small.groups.is_empty());
    }

    #[test]
    fn no_group_has_two_members_in_one_domain_when_there_are_enough() {
        let mut map = map_of(&["a", "a", "b", "b", "c", "c", "d"]);
        grow(&mut map);
        for group in map.groups.values() {
            let domains: BTreeSet<_> = group.members.iter().map(|m| &map.data[m].domain).collect();
            assert_eq!(domains.len(), 3, "{group:?}");
        }
        for node in map.data.keys() {
            assert!(map.groups.values().any(|g| g.members.contains(node)), "{node} stands in no group");
        }
    }

    #[test]
    fn with_too_few_domains_servers_are_kept_apart() {
        let mut map = map_of(&["a", "a", "a", "b"]);
        grow(&mut map);
        assert!(map.groups.values().all(|g| g.members.iter().collect::<BTreeSet<_>>().len() == 3));
        assert!(!map.groups.is_empty());
    }

    #[test]
    fn any_one_loss_leaves_a_whole_group_where_enough_servers_are_up() {
        for count in 4..12 {
            let domains: Vec<String> = (0..count).map(|i| format!("host-{i}")).collect();
            let mut map = map_of(&domains.iter().map(String::as_str).collect::<Vec<_>>());
            grow(&mut map);
            for lost in map.data.keys().copied().collect::<Vec<_>>() {
                let mut after = map.clone();
                set_state(&mut after, lost, NodeState::Down);
                grow(&mut after);
                let whole = after.groups.values().any(|g| !g.members.contains(&lost));
                assert!(whole, "{count} servers, {lost} lost");
            }
        }
    }

    #[test]
    fn forming_ends_and_is_stable() {
        let domains: Vec<String> = (0..50).map(|i| format!("host-{}", i % 7)).collect();
        let mut map = map_of(&domains.iter().map(String::as_str).collect::<Vec<_>>());
        grow(&mut map);
        assert!(default_groups(&map).is_empty());
        assert!(map.groups.len() <= 150, "{}", map.groups.len());
    }
}

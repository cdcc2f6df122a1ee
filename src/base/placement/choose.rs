//! Chooses the group that takes a new block, by "the power of two choices".
//!
//! Of two random groups that are equally safe, the one with more room wins. Clients choose independently, so
//! if each took the emptiest group, they would all overload the same servers.

use super::form::stands_apart;
use super::quorum::{Quorum, crowding, has_spread_groups, survives_a_domain};
use crate::types::sites::Sites;
use crate::types::{ClusterMap, Group, GroupId, NodeId, StorageClass};

/// If a class has more groups than this, [`choose`] first tries a random sample of this many groups. It
/// searches all groups only if the sample has no good one.
const SAMPLE_LEN: u32 = 64;
/// [`choose_by_load`] compares this many draws: nearly all groups of a small cluster, where a bad choice
/// leaves a server idle.
const DRAWS: u64 = 24;

/// How a new block is to be stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The class of the group that takes the block.
    pub class: StorageClass,
    /// The write rule. `None` means the cluster's write rule.
    pub write_rule: Option<u8>,
}

impl Demand {
    /// The number of members that must store the block. A coded block needs all its shards.
    #[must_use]
    pub fn durable_min(self, map: &ClusterMap) -> usize {
        let rule = usize::from(self.write_rule.unwrap_or(map.layout.durable_min));
        if self.class.code().is_some() { map.width(self.class) } else { rule.clamp(1, map.width(self.class)) }
    }

    /// What a writer asks for next if no group of this class takes its block.
    #[must_use]
    pub fn fallback(self, map: &ClusterMap) -> Option<Self> {
        let keeps_rule = self.write_rule.is_none_or(|rule| rule <= map.layout.replica_count);
        (self.class != StorageClass::DEFAULT && keeps_rule)
            .then_some(Self { class: StorageClass::DEFAULT, ..self })
    }
}

/// A chosen group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice<'m> {
    /// The group.
    pub group: &'m Group,
    /// True if every stayer is up and none is in `avoid`: the block gets all its replicas at once.
    pub whole: bool,
}

/// Chooses the group for a block of `len` bytes. `None` if no group has as many usable members as the write
/// rule asks for. Unless that rule is 1, they must lie in two failure domains while two are up.
///
/// Whole groups (see [`Choice::whole`]) are preferred, so that a writer does not depend on repair. Next,
/// groups with the fewest members in one failure domain are preferred. (A group may have more members in one
/// domain if it was formed while fewer domains were up. Such groups remain, because groups are never
/// removed.)
///
/// If several groups are equally good, two of them are drawn with `seed`, and the one with more room wins
/// ("the power of two choices": the groups fill nearly evenly, without a rush to the emptiest one).
///
/// `avoid` lists servers that the caller has just seen fail, although the map does not show that yet. The
/// servers of an absent site are not usable either.
#[must_use]
pub fn choose<'m>(
    map: &'m ClusterMap,
    sites: Option<&Sites>,
    demand: Demand,
    len: u64,
    seed: u64,
    avoid: &[NodeId],
) -> Option<Choice<'m>> {
    choose_by_load(map, sites, demand, len, seed, avoid, |_| 0)
}

/// [`choose`] for a writer that has `load` bytes outstanding at each server. A whole group with less load
/// replaces the drawn one if it has nearly as much room, so that small servers do not fill up first.
#[must_use]
pub fn choose_by_load<'m>(
    map: &'m ClusterMap,
    sites: Option<&Sites>,
    demand: Demand,
    len: u64,
    seed: u64,
    avoid: &[NodeId],
    load: impl Fn(NodeId) -> u64,
) -> Option<Choice<'m>> {
    let class = demand.class;
    let width = map.width(demand.class);
    let usable = |id: &NodeId| {
        !avoid.contains(id)
            && !sites.is_some_and(|sites| sites.is_absent(*id))
            && map.data.get(id).is_some_and(|n| n.state.takes_blocks() && n.capacity.free >= len)
    };
    let is_whole = |g: &&Group| g.members.len() >= width && map.stayers(g).iter().all(usable);
    let sampled = sample(map, class, seed).filter(is_whole).filter(|g| stands_apart(map, map.stayers(g)));
    let mut whole: Vec<&Group> = sampled.collect();
    let quorum = Quorum::of(map, class, demand.durable_min(map));
    let has_quorum =
        |g: &&Group| quorum.is_met_in(map, sites, g.group, g.members.iter().copied().filter(usable));
    if whole.is_empty() {
        whole = apart(map, map.groups_of(class).filter(is_whole).filter(has_quorum).collect());
        if class.code().is_some() && has_spread_groups(map, class) {
            whole.retain(|g| survives_a_domain(map, class, map.stayers(g)));
        }
    }
    // Only the room of usable members counts, because the others do not get the block.
    let room = |g: &Group| {
        let free = |id: &NodeId| map.data.get(id).map(|n| n.capacity.free);
        g.members.iter().filter(|id| usable(id)).filter_map(free).min().unwrap_or(0)
    };
    if let Some(drawn) = roomier(room, &whole, seed) {
        // Squares, because a block is durable only when its busiest member has it.
        let cost = |g: &&Group| {
            g.members.iter().map(|id| u128::from(load(*id)).pow(2)).fold(0, u128::saturating_add)
        };
        let draw =
            |turn: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&turn.to_le_bytes(), seed) % whole.len() as u64;
        let others =
            (0..if cost(&drawn) > 0 { DRAWS } else { 0 }).filter_map(|turn| usize::try_from(draw(turn)).ok());
        let room_min = room(drawn) / 4 * 3;
        let others = others.map(|index| whole[index]).filter(|g| room(g) >= room_min);
        let group = std::iter::once(drawn).chain(others).min_by_key(cost)?;
        return Some(Choice { group, whole: true });
    }
    if class.code().is_some() {
        return None;
    }
    let mut partial: Vec<(usize, &Group)> = map
        .groups_of(class)
        .filter(|g| class == StorageClass::DEFAULT || g.members.len() >= width)
        .filter(has_quorum)
        .map(|g| (g.members.iter().filter(|m| usable(m)).count(), g))
        .collect();
    let most = partial.iter().map(|(count, _)| *count).max()?;
    partial.retain(|(count, _)| *count == most);
    let partial = apart(map, partial.into_iter().map(|(_, g)| g).collect());
    roomier(room, &partial, seed).map(|group| Choice { group, whole: false })
}

/// Draws a sample of the groups of a class by `seed`. The sample is empty if the class has so few groups that
/// the caller can check them all.
fn sample(map: &ClusterMap, class: StorageClass, seed: u64) -> impl Iterator<Item = &Group> {
    let first = class.group_ids().start().0;
    let span = map.groups_of(class).next_back().map_or(0, |last| last.group.0.saturating_sub(first));
    (0..if span > SAMPLE_LEN { SAMPLE_LEN } else { 0 }).filter_map(move |turn| {
        let draw = xxhash_rust::xxh3::xxh3_64_with_seed(&turn.to_le_bytes(), seed) % u64::from(span);
        map.groups.get(&GroupId(first + 1 + u32::try_from(draw).ok()?))
    })
}

/// The groups with the fewest stayers in one failure domain.
fn apart<'m>(map: &ClusterMap, groups: Vec<&'m Group>) -> Vec<&'m Group> {
    let ranked = Vec::from_iter(groups.into_iter().map(|g| (crowding(map, map.stayers(g)), g)));
    let least = ranked.iter().map(|(count, _)| *count).min();
    ranked.into_iter().filter(|(count, _)| Some(*count) == least).map(|(_, group)| group).collect()
}

/// Draws two groups by `seed` and returns the one with more room.
fn roomier<'m>(room: impl Fn(&Group) -> u64, groups: &[&'m Group], seed: u64) -> Option<&'m Group> {
    let count = u64::try_from(groups.len()).ok().filter(|c| *c > 0)?;
    let draw = |n: u64| usize::try_from(n % count).ok().and_then(|i| groups.get(i).copied());
    let a = draw(seed)?;
    let b = draw((seed >> 32) ^ (seed << 7))?;
    Some(if room(b) > room(a) { b } else { a })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::placement::testing::{default_groups, map_of, set_state};
    use crate::types::sites::{ServerPlace, Site, SitePlan, SiteState};
    use crate::types::{DomainLabel, NodeState};

    fn usual<'m>(map: &'m ClusterMap, len: u64, seed: u64, avoid: &[NodeId]) -> Option<Choice<'m>> {
        choose(map, None, Demand::default(), len, seed, avoid)
    }

    fn ready(domains: &[&str]) -> ClusterMap {
        let mut map = map_of(domains);
        let groups = default_groups(&map);
        map.groups.extend(groups.into_iter().map(|g| (g.group, g)));
        map
    }

    #[test]
    fn a_whole_group_comes_first() {
        let mut map = ready(&["a", "b", "c", "d"]);
        set_state(&mut map, NodeId(101), NodeState::Suspect);
        for seed in 0..100 {
            let choice = usual(&map, 1, u64::wrapping_mul(seed, 0x9e37_79b9_7f4a_7c15), &[]).unwrap();
            assert!(choice.whole);
            assert!(!choice.group.members.contains(&NodeId(101)));
        }
    }

    /// If all members of a group are in one rack, the loss of that rack loses its blocks. So such a group
    /// gets no new blocks once there are better ones.
    #[test]
    fn a_group_within_one_domain_gets_no_blocks_once_there_are_better_groups() {
        let mut map = ready(&["a", "a", "a"]);
        assert_eq!(usual(&map, 1, 7, &[]).unwrap().group.members.len(), 3, "no other group exists");
        let more = ready(&["a", "a", "a", "b", "c"]);
        map.data = more.data;
        let new = default_groups(&map);
        assert!(!new.is_empty());
        map.groups.extend(new.into_iter().map(|g| (g.group, g)));
        for seed in 0..100 {
            let choice = usual(&map, 1, u64::wrapping_mul(seed, 0x9e37_79b9_7f4a_7c15), &[]).unwrap();
            let domains: BTreeSet<_> = choice.group.members.iter().map(|m| &map.data[m].domain).collect();
            assert_eq!(domains.len(), 3, "{:?}", choice.group);
        }
    }

    #[test]
    fn a_block_stays_in_one_domain_only_if_the_other_is_down_or_the_rule_is_one() {
        let mut map = ready(&["a", "a", "a", "b"]);
        let far = NodeId(104);
        set_state(&mut map, far, NodeState::Down);
        let new = default_groups(&map);
        map.groups.extend(new.into_iter().map(|g| (g.group, g)));
        assert!(usual(&map, 1, 7, &[]).unwrap().whole);
        set_state(&mut map, far, NodeState::Suspect);
        assert_eq!(usual(&map, 1, 7, &[]), None);
        set_state(&mut map, far, NodeState::Up);
        assert!((0..20).all(|seed| usual(&map, 1, seed, &[]).unwrap().group.members.contains(&far)));
        assert_eq!(usual(&map, 1, 7, &[far]), None);
        assert!(
            choose(&map, None, Demand { write_rule: Some(1), ..Demand::default() }, 1, 7, &[far]).is_some()
        );
        map.data.get_mut(&far).unwrap().capacity.free = 0;
        assert_eq!(usual(&map, 1, 7, &[]), None);
        map.data.get_mut(&far).unwrap().capacity.total = 0;
        assert!(usual(&map, 1, 7, &[]).is_some(), "all its disks have failed");
    }

    #[test]
    fn no_block_is_coded_into_too_few_domains_during_an_outage() {
        let mut map = ready(&["a", "a", "b", "c"]);
        let class = StorageClass::coded(2, 1).unwrap();
        for state in [NodeState::Up, NodeState::Down] {
            set_state(&mut map, NodeId(104), state);
            let new = crate::placement::form_groups(&map, None, class, |_| true);
            map.groups.extend(new.into_iter().map(|g| (g.group, g)));
            let choice = choose(&map, None, Demand { class, write_rule: None }, 1, 7, &[]);
            assert_eq!(choice.is_some(), state == NodeState::Up);
        }
    }

    #[test]
    fn one_lost_server_of_three_leaves_a_group_for_writes_and_two_leave_none() {
        let mut map = ready(&["a", "b", "c"]);
        assert!(usual(&map, 1, 7, &[]).unwrap().whole);
        assert!(!usual(&map, 1, 7, &[NodeId(102)]).unwrap().whole);
        set_state(&mut map, NodeId(101), NodeState::Down);
        assert!(usual(&map, 1, 7, &[NodeId(102)]).is_none());
    }

    /// Groups are compared by the room of the members that would get the block. A full member must not make
    /// every group look equally full.
    #[test]
    fn groups_are_compared_by_the_room_of_usable_members() {
        let mut map = ready(&["a", "b", "c", "d"]);
        let free =
            |map: &mut ClusterMap, id, free| map.data.get_mut(&NodeId(id)).unwrap().capacity.free = free;
        for (id, room) in [(101, 0), (102, 0), (103, 1000), (104, 1 << 30)] {
            free(&mut map, id, room);
        }
        map.layout.durable_min = 1;
        map.groups.retain(|_, g| !(g.members.contains(&NodeId(103)) && g.members.contains(&NodeId(104))));
        let seeds = (0..200).map(|seed| u64::wrapping_mul(seed, 0x9e37_79b9_7f4a_7c15));
        let chosen = seeds.filter_map(|seed| usual(&map, 1, seed, &[]));
        let roomy = chosen.filter(|choice| choice.group.members.contains(&NodeId(104))).count();
        assert!(roomy > 120, "{roomy} of 200 went where there is most room");
    }

    #[test]
    fn writers_stay_in_their_class_and_older_clients_in_the_default_one() {
        let mut map = ready(&["a", "b", "c", "d"]);
        let classes = ["default", "1", "3+1"].map(|name| name.parse::<StorageClass>().unwrap());
        for class in classes {
            let groups = crate::placement::form_groups(&map, None, class, |_| true);
            map.groups.extend(groups.into_iter().map(|g| (g.group, g)));
        }
        let class_of = |class, seed, avoid| {
            choose(&map, None, Demand { class, write_rule: Some(1) }, 1, seed, avoid)
                .map(|choice| choice.group.group.class())
        };
        assert!(classes.iter().all(|class| (0..20).all(|seed| class_of(*class, seed, &[]) == Some(*class))));
        assert_eq!(class_of(classes[2], 0, &[NodeId(101)]), None, "a coded block needs all members");
    }

    #[test]
    fn a_busy_server_is_passed_over_unless_the_others_have_far_less_room() {
        let mut map = ready(&["a", "b", "c", "d"]);
        let count = |map: &ClusterMap, node, busy_len| {
            let load = |node| if node == NodeId(101) { busy_len } else { 0 };
            let seeds = (0..100).map(|seed| u64::wrapping_mul(seed, 0x9e37_79b9_7f4a_7c15));
            let chosen =
                seeds.filter_map(|seed| choose_by_load(map, None, Demand::default(), 1, seed, &[], load));
            chosen.filter(|choice| choice.group.members.contains(&NodeId(node))).count()
        };
        assert!(count(&map, 101, 0) > 50 && count(&map, 101, 1 << 20) < 5);
        map.data.get_mut(&NodeId(104)).unwrap().capacity.free /= 2;
        assert_eq!(count(&map, 104, 1 << 20), count(&map, 104, 0));
    }

    #[test]
    fn a_block_needs_both_sites_until_one_goes_on_alone() {
        let mut map = map_of(&["a", "a", "b", "b"]);
        map.layout.replica_count = 4;
        let groups = default_groups(&map);
        map.groups.extend(groups.into_iter().map(|g| (g.group, g)));
        let nodes = [101, 102, 103, 104].map(NodeId);
        let places = [Site::First, Site::First, Site::Second, Site::Second].map(ServerPlace::In);
        let names = ["a", "b"].map(|name| DomainLabel(name.to_owned()));
        let both =
            Sites::new(SitePlan { names, places: nodes.into_iter().zip(places).collect(), preferred: None });
        let alone = Sites { state: SiteState::Only(Site::First), ..both.clone() };
        let takes = |map: &ClusterMap, sites: &Sites, rule, avoid: &[NodeId]| {
            let demand = Demand { write_rule: Some(rule), ..Demand::default() };
            choose(map, Some(sites), demand, 1, 7, avoid).is_some()
        };
        assert!(takes(&map, &both, 2, &nodes[1..3]) && !takes(&map, &both, 3, &nodes[1..3]));
        assert!(!takes(&map, &alone, 2, &nodes[..1]), "the absent site does not count, although it is up");
        set_state(&mut map, nodes[2], NodeState::Down);
        set_state(&mut map, nodes[3], NodeState::Down);
        assert!(!takes(&map, &both, 1, &[]) && takes(&map, &alone, 4, &[]));
    }

    #[test]
    fn full_servers_get_no_blocks() {
        let mut map = ready(&["a", "b", "c"]);
        for node in map.data.values_mut() {
            node.capacity.free = 10;
        }
        assert!(usual(&map, 11, 3, &[]).is_none());
        assert!(usual(&map, 10, 3, &[]).is_some());
    }
}

//! Reuse before forming: a class that has plenty of groups moves a small one to the servers that lack a
//! group, instead of forming another (decision 0094).
//!
//! Holds: a reuse is an ordinary move. It drops no member, and a stayer of a coded group keeps its position.
//! It leaves no running server short of whole groups, so one reuse does not call for the next.

use std::collections::BTreeMap;

use super::choose::{Demand, choose};
use super::facts::{Facts, GAP_MAX, Space};
use super::form::{ClassLack, find_lack};
use super::moves::with_stayer;
use super::quorum::{Quorum, has_spread_groups, spans_domains, survives_a_domain};
use super::returned_servers::Places;
use super::tiers::wanted_classes;
use super::topology::{is_silent, site_of};
use crate::types::sites::Sites;
use crate::types::{ClusterMap, Group, Job, NodeId, NodeState, StorageClass, Tier};

/// A reuse copies at most 1/500 of a server's space to it. No server can have more than 500 larger groups.
const SMALL_PER_SERVER: u64 = 500;

/// Cuts `lacking`, the groups that one class lacks, down to what writers with `write_rule` need, if the
/// class is at its bound and has lost or regained its second failure domain. No group can be reused for that.
pub fn trim_lack(map: &ClusterMap, sites: Option<&Sites>, write_rule: u8, lacking: &mut Vec<Group>) {
    let Some(first) = lacking.first() else { return };
    let class = first.group.class();
    if map.groups_of(class).count() < 2 * free_count(map, class) || !changes_quorum(map, sites, first) {
        return;
    }
    let demand = Demand { class, write_rule: Some(write_rule) };
    let is_needed = is_spread(map, first) || choose(map, sites, demand, 0, 0, &[]).is_none();
    lacking.truncate(usize::from(is_needed));
}

/// The number of groups up to which a class forms them freely.
fn free_count(map: &ClusterMap, class: StorageClass) -> usize {
    map.data.values().filter(|server| server.state != NodeState::Removed).count() * map.width(class)
}

fn is_spread(map: &ClusterMap, group: &Group) -> bool {
    spans_domains(group.members.iter().filter_map(|node| map.data.get(node)))
}

/// True if the group `wanted` follows the loss or the return of the second domain. Old blocks must not move
/// into the last running domain. And the write quorum counts a second domain only once it has a group, so
/// that cannot wait.
fn changes_quorum(map: &ClusterMap, sites: Option<&Sites>, wanted: &Group) -> bool {
    let class = wanted.group.class();
    if sites.is_some() || class.code().is_some() {
        return false;
    }
    if is_spread(map, wanted) {
        !spans_domains(Quorum::candidates(map, class))
    } else {
        has_spread_groups(map, class)
    }
}

/// True if `lacking`, the groups that one class lacks, are formed without a search for groups to reuse.
#[must_use]
pub fn forms_at_once(map: &ClusterMap, sites: Option<&Sites>, lacking: &[Group]) -> bool {
    let Some(first) = lacking.first() else { return true };
    let class = first.group.class();
    // A new leader may need minutes to count the blocks, which is too long for writers without any group.
    let ends_stall = || {
        first.members.iter().filter_map(|node| map.data.get(node)).all(|server| server.state.takes_blocks())
            && choose(map, sites, Demand { class, write_rule: None }, 0, 0, &[]).is_none()
    };
    let is_urgent = || changes_quorum(map, sites, first) || (class == StorageClass::DEFAULT && ends_stall());
    map.groups_of(class).count() <= free_count(map, class)
        || (!is_premature(map, sites, first) && is_urgent())
}

/// True if the replicas of `group` lie in one domain while the write quorum still demands two. Writers could
/// not use the group, and each short silence of the other domain would leave some more behind.
fn is_premature(map: &ClusterMap, sites: Option<&Sites>, group: &Group) -> bool {
    let class = group.group.class();
    sites.is_none()
        && class.code().is_none()
        && !is_spread(map, group)
        && Quorum::of(map, class, Demand { class, write_rule: None }.durable_min(map)).spans_domains
}

/// The groups that all classes lack, except those of the default class that are formed at once. `meta/leader`
/// forms these, without waiting for the reports of data servers.
pub struct Shortage<'a> {
    map: &'a ClusterMap,
    sites: Option<&'a Sites>,
    facts: &'a Facts,
    formed: Vec<Group>,
    reusing: Vec<(StorageClass, ClassLack)>,
}

impl<'a> Shortage<'a> {
    /// Does not need the sizes of the groups.
    #[must_use]
    pub fn of(map: &'a ClusterMap, sites: Option<&'a Sites>, facts: &'a Facts) -> Self {
        let mut shortage = Self { map, sites, facts, formed: Vec::new(), reusing: Vec::new() };
        for class in wanted_classes(map) {
            let mut lack = if class == StorageClass::DEFAULT {
                find_lack(map, sites, class, |node| {
                    facts.tier(node) == Tier::Standard && !facts.orders.drains.contains_key(&node)
                })
            } else {
                facts.lack(map, sites, class)
            };
            // The policies are not known here, and one of them may demand all replicas.
            trim_lack(map, sites, class.width().unwrap_or(map.layout.replica_count), &mut lack.groups);
            if !forms_at_once(map, sites, &lack.groups) {
                shortage.drop_useless(class, &mut lack);
                shortage.reusing.push((class, lack));
            } else if class != StorageClass::DEFAULT {
                shortage.formed.extend(lack.groups);
            }
        }
        shortage
    }

    /// True if groups may be reused, which needs their sizes.
    #[must_use]
    pub fn needs_sizes(&self) -> bool {
        self.reusing.iter().any(|(_, lack)| !lack.groups.is_empty())
    }

    /// The groups that move, and the new ones. A group is formed wherever none can be reused.
    #[must_use]
    pub fn supply(&self, places: &Places) -> (Vec<Group>, Vec<Group>) {
        let map = self.map;
        let paused = &self.facts.orders.paused;
        let may_move = ![Job::Repair, Job::Rebalance, Job::CatchUp].iter().any(|job| paused.contains(job));
        let mut moves = BTreeMap::new();
        let mut formed = self.formed.clone();
        for (class, lack) in &self.reusing {
            let mut counts = self.counts(lack.whole.iter().filter_map(|id| map.groups.get(id)));
            let mut unmet = Vec::new();
            for wanted in &lack.groups {
                let has_plenty = |node: &NodeId| counts.get(node).is_some_and(|n| *n > map.width(*class));
                let best = map
                    .groups_of(*class)
                    .filter(|old| may_move && !moves.contains_key(&old.group))
                    .filter(|old| self.may_move(old, &wanted.members, places))
                    .filter(|old| !lack.whole.contains(&old.group) || map.stayers(old).iter().all(has_plenty))
                    .filter_map(|old| Some((old, self.moved(old, &wanted.members)?)))
                    .min_by_key(|(old, new)| {
                        (old.members.len(), new.members.len(), self.facts.size(old.group).len)
                    });
                let Some((old, new)) = best else {
                    unmet.push(wanted.members.clone());
                    continue;
                };
                if lack.whole.contains(&old.group) {
                    for node in map.stayers(old).iter() {
                        counts.entry(*node).and_modify(|count| *count -= 1);
                    }
                }
                moves.insert(new.group, new);
            }
            // Writers sample the ids, so the new groups take the lowest ones.
            let ids = lack.groups.iter().map(|wanted| wanted.group);
            formed.extend(ids.zip(unmet).map(|(group, members)| Group { group, members }));
        }
        (moves.into_values().collect(), formed)
    }

    /// In how many of `groups` each server stays.
    fn counts(&self, groups: impl Iterator<Item = &'a Group>) -> BTreeMap<NodeId, usize> {
        let mut counts = BTreeMap::new();
        for node in groups.flat_map(|group| self.map.stayers(group)) {
            *counts.entry(*node).or_default() += 1;
        }
        counts
    }

    /// Drops the groups that no writer would choose, and the groups that only serve servers from which
    /// a rebalance would take them again.
    fn drop_useless(&self, class: StorageClass, lack: &mut ClassLack) {
        let map = self.map;
        lack.groups.retain(|group| !is_premature(map, self.sites, group));
        if class.code().is_some() && has_spread_groups(map, class) {
            lack.groups.retain(|group| survives_a_domain(map, class, &group.members));
        }
        let all = self.counts(map.groups_of(class));
        let whole = self.counts(lack.whole.iter().filter_map(|id| map.groups.get(id)));
        let is_short = |count: Option<&usize>| count.is_none_or(|count| *count < map.width(class));
        let fullness = |space: &Space| space.fullness(space.stored);
        let mut relieved = Vec::new();
        for pool in self.facts.pools(self.sites) {
            let least = pool.iter().map(|(_, space)| fullness(space)).min().unwrap_or(0);
            let fuller = pool.iter().filter(|(_, space)| fullness(space) - least > GAP_MAX / 2);
            relieved.extend(fuller.map(|(node, _)| *node).filter(|node| is_short(all.get(node))));
        }
        let gains = |node: &NodeId| is_short(whole.get(node)) && !relieved.contains(node);
        lack.groups.retain(|group| whole.is_empty() || group.members.iter().any(gains));
    }

    /// True if `group` is small and can be read, and no other job would undo its move to `wanted`.
    fn may_move(&self, group: &Group, wanted: &[NodeId], places: &Places) -> bool {
        let facts = self.facts;
        let stayers = self.map.stayers(group);
        let len = facts.size(group.group).len;
        let takes = |node: &NodeId| match facts.takers.get(node) {
            Some(space) => stayers.contains(node) || len <= space.free.min(space.total / SMALL_PER_SERVER),
            None => stayers.contains(node) && self.map.data.get(node).is_some_and(is_silent),
        };
        let running = || group.members.iter().filter(|node| facts.takers.contains_key(*node));
        stayers.len() == wanted.len()
            && wanted.iter().all(|node| takes(node) && !facts.cramped.contains(&(group.group, *node)))
            && running().count() >= group.group.class().needed()
            && running().all(|node| wanted.contains(node) || !places.contains_key(&(group.group, *node)))
    }

    /// `group` with the stayers `wanted`. Each new one replaces a stayer of its own site.
    fn moved(&self, group: &Group, wanted: &[NodeId]) -> Option<Group> {
        let mut moved = group.clone();
        for new in wanted.iter().filter(|node| !self.map.stayers(group).contains(node)) {
            let mut unwanted = self.map.stayers(&moved).iter().copied().filter(|old| !wanted.contains(old));
            let old = unwanted.find(|old| site_of(self.sites, *old) == site_of(self.sites, *new))?;
            moved = with_stayer(self.map, &moved, *new, Some(old));
        }
        (moved.members.len() <= Group::MEMBERS_MAX).then_some(moved)
    }
}

#[cfg(test)]
mod tests;

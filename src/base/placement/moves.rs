//! Choosing the next moves: which group gets which server as a stayer, and which stayer becomes a leaver.
//!
//! `meta/jobs/recovery` commits a [`Plan`] and then asks for the next one.
//! Holds: a plan removes no member from a group that has blocks; a server's fullness is computed from the
//! bytes that it will keep when all moves have ended, so a plan does not depend on the progress of moves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::facts::{FULL, Facts, GAP_MAX, Size, Space, domain_count};
use super::quorum::survives_a_domain;
use super::topology::{Topology, all_sites, site_of};
use crate::types::sites::{Site, Sites};
use crate::types::{
    BLOCK_LEN_MAX, ClusterMap, DomainLabel, Group, GroupId, Job, NodeId, RecoveryStep, StorageClass,
};

/// A plan has at most this many moves, so that its command stays small.
const MOVES_MAX: usize = 256;
/// Planning stops once this many groups wait for a busy server. Such a group adds no move to the plan, but
/// the search for its server still costs a pass over all servers.
const WAITING_MAX: usize = 256;
/// A plan has at most this many splits, because each split is a command that reads all groups.
const SPLITS_MAX: usize = 16;
/// One server fetches at most this many groups at a time, and as many again that have no redundancy left. It
/// serves those first, so a second failure does not wait for the repair of the first.
const INCOMING_MAX: usize = 8;
/// For a rebalance, one server fetches at most this many groups at a time. The limit is below
/// [`INCOMING_MAX`], to leave room for repairs.
const INCOMING_REBALANCED_MAX: usize = 4;
/// While the emptiest server is busy, a repair may use another server instead, if that server will then be at
/// most this full: 90 %.
const SPARE_FULLNESS_MAX: u64 = FULL / 10 * 9;
/// One move carries at most 1/50 (2 %) of the space of a member. That is half of [`GAP_MAX`], the difference
/// in fullness that a rebalance tolerates.
const STEPS_PER_SERVER: u64 = 50;
/// One move away from a full server carries at most this many bytes. The limit is low because writers wait
/// for such a move. At the default rate, this many bytes take half a second.
const URGENT_LEN_MAX: u64 = 64 << 20;
const BLOCK: u64 = BLOCK_LEN_MAX as u64;

/// The next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Groups with a new stayer.
    pub moves: Vec<Group>,
    /// Groups that are too large for one move, each with its number of parts.
    pub splits: Vec<(GroupId, u8)>,
    /// Groups that need another stayer, but no server has room for them.
    pub homeless: BTreeSet<GroupId>,
    /// Bytes that must still move to make all servers equally full. This includes the bytes that this plan
    /// moves.
    pub uneven_len: u64,
}

/// Plans repairs and drains, beginning with the groups that can afford to lose the fewest members. Plans a
/// rebalance only if repairs and drains gave no move and no split.
#[must_use]
pub fn plan(map: &ClusterMap, facts: &Facts, sites: Option<&Sites>) -> Plan {
    let topology = Topology::new(map, sites);
    let pools = facts.pools(sites);
    let mut planner = Planner::new(&topology, facts);
    planner.plan.uneven_len = pools.iter().map(|pool| planner.uneven_len(pool)).fold(0, u64::saturating_add);
    let mut jobs = facts.jobs(map, sites);
    jobs.sort_by_cached_key(|(group, job)| {
        (margin(map, group), *job, survives_a_domain(map, group.group.class(), map.stayers(group)))
    });
    for (group, _) in jobs {
        if !planner.is_complete() && !planner.shrink(group) {
            // A site that has no server to offer must not hold up the other one.
            for site in all_sites(sites) {
                planner.mend(group, *site);
            }
        }
    }
    let is_idle = planner.plan.moves.is_empty() && planner.plan.splits.is_empty();
    if is_idle && !facts.orders.paused.contains(&Job::Rebalance) {
        pools.iter().for_each(|pool| planner.rebalance(pool));
    }
    planner.plan
}

/// How many of its running members a group must lose before its blocks cannot be read.
fn margin(map: &ClusterMap, group: &Group) -> usize {
    let running = map.members(group.group).filter(|m| m.state.answers()).count();
    (running + 1).saturating_sub(group.group.class().needed())
}

/// Makes `node` a stayer again in the groups that it is leaving; the newest stayer of each leaves instead.
/// Returns the changed groups. Coded groups are left to complete their moves, because the map does not say
/// which shard a leaver has.
///
/// In a cluster with sites, the stayer that leaves is in the site of `node`.
#[must_use]
pub fn call_back(map: &ClusterMap, sites: Option<&Sites>, node: NodeId) -> Vec<Group> {
    let back = |group: &Group| {
        let stayers = map.stayers(group);
        let is_leaver = group.members.contains(&node) && !stayers.contains(&node);
        let newest = stayers.iter().rfind(|stayer| site_of(sites, **stayer) == site_of(sites, node))?;
        (is_leaver && !is_coded(group)).then(|| with_stayer(map, group, node, Some(*newest)))
    };
    map.groups.values().filter_map(back).collect()
}

/// Prepares for lowering the number of replicas to `replica_count`, and returns the groups that change.
///
/// Lowering that number turns the last stayers of each group into leavers. With the existing order, a server
/// could be last in all its groups, and would have to leave them all. So this function reorders the stayers,
/// and the leader commits the new order before it lowers the number.
///
/// For the last place, the function prefers a server that is not among [`Facts::takers`]. Next, it prefers
/// the server whose removal leaves the group with the most failure domains, and then the fullest server.
///
/// In a cluster with sites, the site with more stayers gives one up first.
#[must_use]
pub fn thin_out(map: &ClusterMap, facts: &Facts, sites: Option<&Sites>, replica_count: u8) -> Vec<Group> {
    let topology = Topology::new(map, sites);
    let mut planner = Planner::new(&topology, facts);
    let mut changed = Vec::new();
    for old in map.groups_of(StorageClass::DEFAULT) {
        let mut group = old.clone();
        for last in (usize::from(replica_count)..map.stayers(old).len()).rev() {
            let stayers = &mut group.members[..=last];
            let worst = (0..=last).max_by_key(|index| {
                let node = stayers[*index];
                let domains_left =
                    domain_count(&topology.domains, stayers.iter().filter(|other| **other != node));
                let in_site = topology.count_beside(stayers, node);
                (in_site, !facts.takers.contains_key(&node), domains_left, planner.fullness(node, 0))
            });
            stayers.swap(worst.unwrap_or(last), last);
            *planner.kept.entry(stayers[last]).or_default() -= facts.size(old.group).len;
        }
        if group != *old {
            changed.push(group);
        }
    }
    changed
}

fn is_coded(group: &Group) -> bool {
    group.group.class().code().is_some()
}

/// The stayers that may have just joined a moving group. A new stayer is put last, except in a coded group:
/// there it can have any position, so all stayers are returned.
#[must_use]
pub fn newcomers<'g>(map: &ClusterMap, group: &'g Group) -> &'g [NodeId] {
    let stayers = map.stayers(group);
    if is_coded(group) { stayers } else { &stayers[stayers.len().saturating_sub(1)..] }
}

/// Makes `old` a leaver and `new` the last stayer. In a coded group, `new` is not put last, but gets the
/// position of `old`.
pub(super) fn with_stayer(map: &ClusterMap, group: &Group, new: NodeId, old: Option<NodeId>) -> Group {
    let (stayers, leavers) = group.members.split_at(map.stayers(group).len());
    let place = if is_coded(group) { stayers.iter().position(|node| Some(*node) == old) } else { None };
    let mut stayers: Vec<NodeId> = stayers.iter().copied().filter(|node| Some(*node) != old).collect();
    stayers.insert(place.unwrap_or(stayers.len()), new);
    let leavers = leavers.iter().copied().filter(|node| *node != new);
    Group { group: group.group, members: stayers.into_iter().chain(leavers).chain(old).collect() }
}

/// The bytes that each server reads for the groups that have lost a member.
fn outgoing(map: &ClusterMap, facts: &Facts) -> BTreeMap<NodeId, u64> {
    let mut outgoing = BTreeMap::new();
    for group in map.groups.values().filter(|group| group.members.iter().any(|m| facts.lost.contains(m))) {
        let stayers = map.stayers(group);
        let new_count = if is_coded(group) { 0 } else { group.members.len() - stayers.len() };
        let sources = stayers.iter().rev().skip(new_count).filter(|node| !facts.lost.contains(node));
        let len = facts.size(group.group).len * group.group.class().needed() as u64;
        for node in sources.clone() {
            *outgoing.entry(*node).or_default() += len / sources.clone().count() as u64;
        }
    }
    outgoing
}

struct Planner<'a> {
    map: &'a ClusterMap,
    topology: &'a Topology<'a>,
    facts: &'a Facts,
    /// Bytes of the groups that each server keeps, the planned moves included.
    kept: BTreeMap<NodeId, u64>,
    /// Number of groups that each server fetches.
    incoming: BTreeMap<NodeId, usize>,
    /// Bytes that each server reads for the repair of lost servers.
    outgoing: BTreeMap<NodeId, u64>,
    /// The servers that had room at the start of the plan, by failure domain.
    roomy: BTreeMap<Option<&'a DomainLabel>, Vec<NodeId>>,
    /// Number of groups that must wait, because the server chosen for them already fetches [`INCOMING_MAX`]
    /// groups.
    waiting_count: usize,
    /// Groups that the plan moves or splits.
    planned: BTreeSet<GroupId>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(topology: &'a Topology<'a>, facts: &'a Facts) -> Self {
        let map = topology.map;
        let mut kept = BTreeMap::new();
        let mut incoming = BTreeMap::new();
        for group in map.groups.values() {
            let stayers = map.stayers(group);
            let len = facts.size(group.group).len;
            for node in stayers {
                *kept.entry(*node).or_default() += len;
            }
            if len > 0 && facts.copying.contains(&group.group) {
                for node in newcomers(map, group).iter() {
                    *incoming.entry(*node).or_default() += 1;
                }
            }
        }
        let (roomy, planned, plan) = Default::default();
        let mut planner = Self {
            map,
            topology,
            facts,
            kept,
            incoming,
            outgoing: outgoing(map, facts),
            roomy,
            waiting_count: 0,
            planned,
            plan,
        };
        for &node in facts.takers.keys() {
            if planner.has_room(node, 1) {
                planner.roomy.entry(planner.domain(node)).or_default().push(node);
            }
        }
        planner
    }

    fn is_complete(&self) -> bool {
        self.plan.moves.len() >= MOVES_MAX
            || self.plan.splits.len() >= SPLITS_MAX
            || self.waiting_count >= WAITING_MAX
    }

    fn kept(&self, node: NodeId) -> u64 {
        self.kept.get(&node).copied().unwrap_or(0)
    }

    fn incoming(&self, node: NodeId) -> usize {
        self.incoming.get(&node).copied().unwrap_or(0)
    }

    /// The fullness of a server after it has received `more` bytes.
    fn fullness(&self, node: NodeId, more: u64) -> u64 {
        self.facts.takers.get(&node).map_or(u64::MAX, |space| space.fullness(self.kept(node) + more))
    }

    fn has_room(&self, node: NodeId, len: u64) -> bool {
        let space = self.facts.takers.get(&node);
        space.is_some_and(|space| len == 0 || (space.free > 0 && self.kept(node) + len <= space.usable()))
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.facts.takers.get(&node).is_some_and(|space| space.free == 0)
    }

    fn domain(&self, node: NodeId) -> Option<&'a DomainLabel> {
        self.topology.domains.data.get(&node).map(|server| &server.domain)
    }

    /// Counts the stayers of `group` that are in the same failure domain as `node`. The server `except` is
    /// not counted.
    fn neighbours(&self, group: &Group, node: NodeId, except: Option<NodeId>) -> usize {
        let domain = self.domain(node);
        self.map
            .stayers(group)
            .iter()
            .filter(|other| Some(**other) != except && self.domain(**other) == domain)
            .count()
    }

    /// The most urgent unpaused job that needs a new stayer in `group`, and the stayer of `site` to replace,
    /// if any.
    fn vacancy(&self, group: &Group, site: Option<Site>) -> Option<(Job, Option<NodeId>)> {
        let stayers = self.map.stayers(group);
        let is_short = stayers.len() < self.map.width(group.group.class());
        let here = stayers.iter().filter(|node| self.topology.site(**node) == site);
        let evicted = here.clone().filter_map(|n| Some((self.facts.evicts(group.group, *n)?, Some(*n))));
        let neighbours = |node: NodeId| self.neighbours(group, node, Some(node));
        // An evicted stayer goes first, and evens the sites out if it can.
        let is_heavy =
            site.is_some() && self.topology.heavy_site(stayers) == site && evicted.clone().next().is_none();
        let surplus = if is_heavy {
            here.clone().max_by_key(|n| (neighbours(**n), self.fullness(**n, 0)))
        } else {
            None
        };
        let crowded = here.filter(|n| self.is_at_rest(group) && neighbours(**n) > 0);
        let slow = || {
            let member = self.facts.slow_member(self.topology, group)?;
            self.is_at_rest(group).then_some(member)
        };
        let crowded = crowded.max_by_key(|n| (neighbours(**n), self.fullness(**n, 0))).copied();
        let crowded = slow().or(crowded).map(|n| (Job::Rebalance, Some(n)));
        let all = is_short.then_some((Job::Repair, None)).into_iter().chain(evicted).chain(crowded);
        let all = all.chain(surplus.map(|n| (Job::Repair, Some(*n))));
        all.filter(|(job, _)| !self.facts.orders.paused.contains(job)).min()
    }

    /// True if the group has its full width and no leavers, is not being copied, and all its members can take
    /// part in a move.
    fn is_at_rest(&self, group: &Group) -> bool {
        group.members.len() == self.map.width(group.group.class())
            && !self.facts.copying.contains(&group.group)
            && group.members.iter().all(|node| self.facts.takers.contains_key(node))
    }

    /// Removes the members that an unpaused job takes out of `group`, and does not replace them. This is done
    /// only for an empty group whose class needs more servers than the cluster has. Nothing could replace
    /// those members, so a class that was used once would otherwise prevent the removal of servers. Returns
    /// false if the group does not shrink.
    fn shrink(&mut self, group: &Group) -> bool {
        let class = group.group.class();
        let stays = |node: &NodeId| {
            self.facts.evicts(group.group, *node).is_none_or(|job| self.facts.orders.paused.contains(&job))
        };
        let members: Vec<NodeId> = group.members.iter().copied().filter(stays).collect();
        let shrinks = class != StorageClass::DEFAULT
            && self.facts.size(group.group).len == 0
            && !self.topology.can_fill(self.facts, class)
            && (1..group.members.len()).contains(&members.len());
        if shrinks {
            self.plan.moves.push(Group { group: group.group, members });
        }
        shrinks
    }

    /// The servers that may take the place of `old` in `group`.
    fn candidates(&self, group: &Group, job: Job, old: Option<NodeId>) -> Vec<NodeId> {
        // A replica in a shared domain is better than none, so only a rebalance insists on another domain.
        let crowding = |node: NodeId| self.neighbours(group, node, old);
        let is_slow = old.is_some_and(|from| self.facts.tier(from) < group.group.class().tier());
        let separates = |node: NodeId| job != Job::Rebalance || Some(crowding(node)) < old.map(crowding);
        let is_in_good_domain =
            |node: &NodeId| separates(*node) || (is_slow && Some(crowding(*node)) == old.map(crowding));
        let mut nodes: Vec<NodeId> = if self.facts.size(group.group).len == 0 {
            self.facts.takers.keys().copied().filter(is_in_good_domain).collect()
        } else {
            self.roomy.values().filter(|domain| is_in_good_domain(&domain[0])).flatten().copied().collect()
        };
        nodes.retain(|node| !group.members.contains(node) && group.members.len() < Group::MEMBERS_MAX);
        let leavers = group.members[self.map.stayers(group).len()..].iter().copied();
        nodes.extend(leavers.filter(|node| self.facts.takers.contains_key(node) && is_in_good_domain(node)));
        // A rebalance that separates no domains is there to reach the fast tier.
        nodes.retain(|node| separates(*node) || self.facts.fast.contains(node));
        // A repair that replaces a sound server is there to reach the other site.
        let surplus =
            old.filter(|from| job == Job::Repair && self.facts.evicts(group.group, *from).is_none());
        nodes.retain(|node| {
            self.facts.may_keep(group.group, *node)
                && self.topology.may_replace(group, job, old, *node)
                && surplus.is_none_or(|from| self.topology.site(from) != self.topology.site(*node))
                && self.facts.may_stand_beside(self.topology, group, old, *node)
        });
        nodes
    }

    /// Gives a group one of the stayers that it needs.
    fn mend(&mut self, group: &Group, site: Option<Site>) {
        let vacancy = if self.planned.contains(&group.group) { None } else { self.vacancy(group, site) };
        let Some((job, old)) = vacancy else { return };
        let len = self.facts.size(group.group).len;
        let is_leaver = |node: NodeId| group.members.contains(&node);
        let candidates = self.candidates(group, job, old);
        let step = self.step(group);
        if candidates.iter().any(|node| self.has_room(*node, step)) && self.split(group, step) {
            return;
        }
        // A leaver can become a stayer again without having room, because it still has the replicas. There
        // are two exceptions. In a coded group, the leaver may have a different shard. And if `old` is full,
        // the leaver needs room too: otherwise two full servers would replace each other for ever.
        let needs_room =
            |node: NodeId| !is_leaver(node) || is_coded(group) || old.is_some_and(|old| self.is_full(old));
        let successor = old.and_then(|old| self.facts.orders.drains.get(&old)?.successor);
        let fitting =
            candidates.iter().copied().filter(|node| !needs_room(*node) || self.has_room(*node, len));
        let is_urgent = job == Job::Repair && margin(self.map, group) == 1;
        let incoming_max = if is_urgent { 2 * INCOMING_MAX } else { INCOMING_MAX };
        let is_busy = |node: NodeId| len > 0 && self.incoming(node) >= incoming_max;
        let best = fitting.min_by_key(|&node| {
            let shares = self.neighbours(group, node, old);
            let fullness = self.fullness(node, len);
            // If the emptiest server is busy, a repair prefers a fuller server that is not busy and has room
            // to spare. A later rebalance may then have to move the same bytes again, to the emptier server.
            // Only a repair is urgent enough to be worth that cost.
            let is_spare = job == Job::Repair && !is_busy(node) && fullness <= SPARE_FULLNESS_MAX;
            let place = (self.site_rank(group, old, node), shares, Reverse(self.facts.tier(node)));
            // Last copies go to as many servers as possible.
            let queue = (!is_spare, if is_urgent && is_spare { self.incoming(node) } else { 0 });
            // The disks of a source are busy already, so what it reads counts like what it writes.
            let read_len = if is_spare { self.outgoing.get(&node).copied().unwrap_or(0) } else { 0 };
            let load = self.fullness(node, len + read_len);
            (place, !is_leaver(node), Some(node) != successor, queue, load, self.kept(node), node)
        });
        match best {
            Some(new) if is_busy(new) => self.waiting_count += 1,
            Some(new) => self.assign(group, new, old),
            None => {
                // Smaller parts may fit where the whole group does not.
                let half = (len / 2).max(BLOCK);
                if !(candidates.iter().any(|node| self.has_room(*node, half)) && self.split(group, half)) {
                    self.plan.homeless.insert(group.group);
                }
            }
        }
    }

    /// Lowest for a server in the site with fewer of the other stayers, and then in the site of `old`.
    fn site_rank(&self, group: &Group, old: Option<NodeId>, new: NodeId) -> (usize, bool) {
        let is_near = old.is_some_and(|old| self.topology.site(old) == self.topology.site(new));
        (self.topology.count_beside(self.map.stayers(group), new).saturating_sub(is_near.into()), !is_near)
    }

    /// The maximum number of bytes that one move of `group` may carry.
    fn step(&self, group: &Group) -> u64 {
        let totals = self.map.members(group.group).map(|member| member.capacity.total);
        (totals.filter(|total| *total > 0).min().unwrap_or(u64::MAX) / STEPS_PER_SERVER).max(BLOCK)
    }

    /// Splits a group of more than `step` bytes. False if it needs no split.
    fn split(&mut self, group: &Group, step: u64) -> bool {
        let Size { block_count, len } = self.facts.size(group.group);
        if len <= step || block_count < 2 {
            return false;
        }
        // The parts will differ in size, so aim at half of `step` bytes for each part.
        let wanted = u8::try_from((2 * len).div_ceil(step).min(block_count)).unwrap_or(u8::MAX);
        self.plan.splits.push((group.group, wanted.min(RecoveryStep::PARTS_MAX)));
        self.planned.insert(group.group);
        true
    }

    fn assign(&mut self, group: &Group, new: NodeId, old: Option<NodeId>) {
        let len = self.facts.size(group.group).len;
        *self.kept.entry(new).or_default() += len;
        *self.incoming.entry(new).or_default() += usize::from(len > 0);
        if let Some(old) = old {
            *self.kept.entry(old).or_default() -= len;
        }
        self.planned.insert(group.group);
        self.plan.moves.push(with_stayer(self.map, group, new, old));
    }

    fn uneven_len(&self, pool: &[(NodeId, Space)]) -> u64 {
        let used = pool.iter().map(|(node, space)| {
            let kept = u128::from(self.kept(*node));
            (u128::from(space.total - space.usable()) + kept, u128::from(space.total), kept)
        });
        let (all_used, all) =
            used.clone().fold((0, 1), |sum, (used, total, _)| (sum.0 + used, sum.1 + total));
        let above = used
            .map(|(used, total, kept)| used.saturating_sub(total.saturating_mul(all_used) / all).min(kept));
        u64::try_from(above.sum::<u128>()).unwrap_or(u64::MAX)
    }

    /// Moves groups from the fullest servers of a pool to the emptiest ones.
    fn rebalance(&mut self, pool: &[(NodeId, Space)]) {
        let mut movable: BTreeMap<NodeId, Vec<&Group>> = BTreeMap::new();
        for group in self.map.groups.values() {
            if self.facts.size(group.group).len > 0 && self.is_at_rest(group) {
                group.members.iter().for_each(|node| movable.entry(*node).or_default().push(group));
            }
        }
        let mut targets = self.emptiest_first(pool);
        // Stop after a split. The next plan will know the sizes of the parts, and can move them before it
        // splits another group.
        while !self.is_complete() && self.plan.splits.is_empty() {
            let Some(&from) = targets.iter().rfind(|node| movable.contains_key(node)) else { return };
            if self.fullness(from, 0) <= self.fullness(targets[0], 0).saturating_add(GAP_MAX) {
                return;
            }
            // Consider all emptier servers, because the emptiest one may already be in every group of `from`.
            let emptier =
                targets.iter().take_while(|to| self.fullness(**to, 0) + GAP_MAX / 2 < self.fullness(from, 0));
            // A rack with larger disks is always emptier than the others. But it may already hold a replica
            // of every group, and then it can take none of them. To save time, check this once for each
            // domain, not once for each server.
            let groups = &movable[&from];
            let mut judged = BTreeMap::new();
            let welcome = emptier.filter(|&&to| {
                let takes_any = || groups.iter().any(|group| self.keeps_apart(group, from, to));
                *judged.entry(self.domain(to)).or_insert_with(takes_any)
            });
            let mut offers = welcome.filter_map(|&to| Some((self.offer(groups, from, to)?, to)));
            let Some(((group, step), to)) = offers.next() else {
                movable.remove(&from);
                continue;
            };
            // If the emptiest suitable server is busy, wait for it: bytes sent to a fuller server would have
            // to move again.
            if self.incoming(to) >= INCOMING_REBALANCED_MAX {
                return;
            }
            if !self.split(group, step) {
                self.assign(group, to, Some(from));
                targets = self.emptiest_first(pool);
            }
        }
    }

    /// True if replacing `from` by `to` leaves the group's stayers spread over the failure domains at least
    /// as well as before.
    fn keeps_apart(&self, group: &Group, from: NodeId, to: NodeId) -> bool {
        self.neighbours(group, to, Some(from)) <= self.neighbours(group, from, Some(from))
    }

    fn emptiest_first(&self, pool: &[(NodeId, Space)]) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = pool.iter().map(|(node, _)| *node).collect();
        nodes.sort_by_cached_key(|node| self.fullness(*node, 0));
        nodes
    }

    /// Chooses one of `groups` to move from server `from` to server `to`. Takes the largest group that needs
    /// no split. If all groups need a split, takes the smallest. Also returns the maximum number of bytes
    /// that this move may carry.
    fn offer(&self, groups: &[&'a Group], from: NodeId, to: NodeId) -> Option<(&'a Group, u64)> {
        let source = self.facts.takers.get(&from)?;
        let target = self.facts.takers.get(&to)?;
        let step = (source.total.min(target.total) / STEPS_PER_SERVER).max(BLOCK);
        // Free space is reported in whole blocks, so the target must stay emptier than the source by a
        // margin. Otherwise the rounding could make a later plan move the blocks back.
        let (step, margin) = if self.is_full(from) {
            (step.min(URGENT_LEN_MAX), target.share(BLOCK))
        } else {
            (step, source.share(BLOCK).max(target.share(BLOCK)))
        };
        let len = |group: &Group| self.facts.size(group.group).len;
        let helps = |group: &&Group| {
            let moved = len(group).min(step);
            !self.planned.contains(&group.group)
                && !group.members.contains(&to)
                && self.facts.may_keep(group.group, to)
                && self.has_room(to, moved)
                && self.fullness(to, moved).saturating_add(margin) <= self.fullness(from, 0)
                && self.keeps_apart(group, from, to)
        };
        let best = groups.iter().copied().filter(helps).min_by_key(|g| (len(g).max(step), Reverse(len(g))));
        best.map(|group| (group, step))
    }
}

#[cfg(test)]
mod tests;

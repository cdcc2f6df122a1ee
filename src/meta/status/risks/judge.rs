//! Decides what the loss of a set of servers would break, and whose doing that is.
//!
//! Holds: a server counts as having the blocks of a group only if that is known. There is no clock or socket
//! in here. Not here: which sets may fail together, and the words for an operator.

use std::collections::{BTreeMap, BTreeSet};

use crate::placement::{Quorum, spans_domains};
use crate::status::sites::going_on;
use crate::types::sites::{Site, SiteState, Sites};
use crate::types::{ClusterMap, DataNode, Group, GroupId, NodeId, NodeState, StorageClass, Tier};

pub(super) type Nodes = BTreeSet<NodeId>;

/// What a loss breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Harm {
    /// Blocks of this class cannot be read.
    Blocks(StorageClass),
    /// Only blocks of this class that have just been acknowledged may lack another replica.
    NewestBlocks(StorageClass),
    /// No block can be stored in this class under this write rule.
    Writes(StorageClass, u8),
    /// The metadata servers have no majority.
    Majority,
}

/// Why a loss would do harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// The policies and the servers of the cluster allow nothing better.
    Choice,
    /// Blocks have yet to move to other domains.
    Placement,
    /// Other servers are away, full, or lack blocks.
    Absence,
}

/// What a judgement needs besides the map.
#[derive(Default)]
pub(super) struct Facts {
    /// The class and the write rule of each policy.
    pub(super) rules: BTreeSet<(StorageClass, u8)>,
    /// The classes that no file has and no policy asks for.
    pub(super) idle: BTreeSet<StorageClass>,
    pub(super) fast: Nodes,
    /// The data servers that may lack blocks, and the voters that cannot vote.
    pub(super) behind: Nodes,
    /// The stayers that moving groups had before their moves, as far as the leader knows them.
    pub(super) origins: BTreeMap<GroupId, Vec<NodeId>>,
    pub(super) sites: Option<Sites>,
}

pub(super) struct Judge<'a> {
    pub(super) map: &'a ClusterMap,
    pub(super) facts: &'a Facts,
    /// The groups of each server.
    groups: BTreeMap<NodeId, Vec<&'a Group>>,
    /// The classes that the servers of the cluster can keep so that they survive the loss of any domain.
    spreadable: BTreeSet<StorageClass>,
    has_several_domains: bool,
}

/// True unless an operator has taken the server out.
const fn stays(server: &DataNode) -> bool {
    !matches!(server.state, NodeState::Removed | NodeState::Draining)
}

impl<'a> Judge<'a> {
    pub(super) fn new(map: &'a ClusterMap, facts: &'a Facts) -> Self {
        let mut groups: BTreeMap<NodeId, Vec<&Group>> = BTreeMap::new();
        for group in map.groups.values() {
            let class = group.group.class();
            // Only an empty group of another class than the default can be short.
            let is_empty = class != StorageClass::DEFAULT && group.members.len() < map.width(class);
            if !is_empty && !facts.idle.contains(&class) {
                group.members.iter().for_each(|node| groups.entry(*node).or_default().push(group));
            }
        }
        let mut spreadable = map.classes();
        spreadable.retain(|class| {
            let may_keep = |s: &&DataNode| class.tier() == Tier::Fast || !facts.fast.contains(&s.node);
            let mut counts = BTreeMap::<_, usize>::new();
            for server in map.data.values().filter(|server| stays(server)).filter(may_keep) {
                *counts.entry(&server.domain).or_default() += 1;
            }
            let width = map.width(*class);
            counts.into_values().map(|count| count.min(width - class.needed())).sum::<usize>() >= width
        });
        let has_several_domains = spans_domains(map.data.values().filter(|server| stays(server)));
        Self { map, facts, groups, spreadable, has_several_domains }
    }

    /// What would be broken without the servers `gone`, each with its most urgent cause.
    pub(super) fn harms(&self, gone: &Nodes) -> BTreeMap<Harm, Cause> {
        let mut harms = BTreeMap::new();
        // Placement keeps copies apart by their domains. It cannot help if domains share a machine or a disk.
        let is_in_one_domain = !spans_domains(gone.iter().filter_map(|node| self.map.data.get(node)));
        for group in gone.iter().filter_map(|node| self.groups.get(node)).flatten() {
            let class = group.group.class();
            let cause = if !self.is_readable(group, &|node| !gone.contains(&node)) {
                let can_move = is_in_one_domain && self.spreadable.contains(&class);
                if can_move { Cause::Placement } else { Cause::Choice }
            } else if self.is_readable(group, &|node| !gone.contains(&node) && self.has_its_blocks(node)) {
                if self.acknowledge_alone(group, gone) && !harms.contains_key(&Harm::Blocks(class)) {
                    harms.insert(Harm::NewestBlocks(class), Cause::Choice);
                }
                continue;
            } else {
                Cause::Absence
            };
            harms.remove(&Harm::NewestBlocks(class));
            let worst = harms.entry(Harm::Blocks(class)).or_insert(cause);
            *worst = cause.max(*worst);
        }
        let cause = |could_go_on| if could_go_on { Cause::Absence } else { Cause::Choice };
        for &(class, rule) in &self.facts.rules {
            if !self.can_write(class, rule, gone, false) {
                harms.insert(Harm::Writes(class, rule), cause(self.can_write(class, rule, gone, true)));
            }
        }
        let left = || self.map.meta.keys().filter(|node| !gone.contains(node));
        let is_majority = |count: usize| 2 * count > self.map.meta.len();
        if left().count() < self.map.meta.len()
            && !is_majority(left().filter(|node| !self.facts.behind.contains(node)).count())
        {
            harms.insert(Harm::Majority, cause(is_majority(left().count())));
        }
        harms
    }

    /// True if the members of `group` among `nodes` are a quorum, and so may have the only replicas of the
    /// newest blocks. The write rule 1 has a note of its own.
    fn acknowledge_alone(&self, group: &Group, nodes: &Nodes) -> bool {
        let (map, class) = (self.map, group.group.class());
        let lowest = self.facts.rules.iter().find(|(of, _)| *of == class);
        let server_count = usize::from(lowest.map_or(map.layout.durable_min, |(_, rule)| *rule)).max(2);
        let quorum = Quorum { server_count, spans_domains: self.has_several_domains };
        class.code().is_none()
            && quorum.is_met(map, group.members.iter().copied().filter(|node| nodes.contains(node)))
    }

    fn has_its_blocks(&self, node: NodeId) -> bool {
        let is_in_late_site =
            |sites: &Sites| sites.ahead().is_some_and(|ahead| sites.site_of(node) != Some(ahead));
        !self.facts.behind.contains(&node)
            && !self.facts.sites.as_ref().is_some_and(is_in_late_site)
            && self.map.data.get(&node).is_some_and(|s| s.state.answers())
    }

    /// True if the members that `serve` can give all blocks of `group`.
    fn is_readable(&self, group: &Group, serves: &dyn Fn(NodeId) -> bool) -> bool {
        let class = group.group.class();
        let count = |nodes: &[NodeId]| nodes.iter().filter(|node| serves(**node)).count();
        let (stayers, leavers) = group.members.split_at(self.map.stayers(group).len());
        // Until a move has ended, only the former stayers surely have the old blocks.
        let of_old_blocks = match self.facts.origins.get(&group.group) {
            _ if leavers.is_empty() => count(stayers),
            Some(origin) => count(origin),
            // Any stayer of a coded group may be new.
            None if class.code().is_some() => count(&group.members).saturating_sub(leavers.len()),
            // New stayers come last, and a later leaver may have been a new stayer itself.
            None => count(&stayers[..stayers.len().saturating_sub(leavers.len())]) + count(&leavers[..1]),
        };
        count(stayers).min(of_old_blocks) >= class.needed()
    }

    /// True if a writer finds a group without the servers `gone`. `at_best` assumes that all others are up
    /// and have room. A writer that cannot code a block, or use the fast tier, ends up with these classes.
    fn can_write(&self, class: StorageClass, rule: u8, gone: &Nodes, at_best: bool) -> bool {
        let map = self.map;
        let runs = |s: &&DataNode| {
            let is_up = if at_best { stays(s) } else { s.state.takes_blocks() && s.capacity.total > 0 };
            is_up && !gone.contains(&s.node) && !self.facts.fast.contains(&s.node)
        };
        let takes = |node: &NodeId| {
            let has_room = |s: &DataNode| at_best || s.capacity.free >= u64::from(map.layout.block_len);
            map.data.get(node).filter(runs).is_some_and(has_room)
        };
        let running = || map.data.values().filter(runs);
        let quorum =
            Quorum { server_count: rule.into(), spans_domains: rule > 1 && spans_domains(running()) };
        if let Some(sites) = &self.facts.sites {
            let votes =
                |node: &&NodeId| !gone.contains(*node) && (at_best || !self.facts.behind.contains(*node));
            let site_runs = |site: Site| {
                running().any(|server| sites.site_of(server.node) == Some(site))
                    && map.meta.keys().filter(votes).any(|node| sites.site_of(*node) == Some(site))
            };
            let state = if at_best { SiteState::InStep } else { sites.state };
            return going_on(&Sites { state, ..sites.clone() }, site_runs).is_some_and(|then| {
                map.groups_of(class).chain(map.groups_of(StorageClass::DEFAULT)).any(|group| {
                    quorum.is_met_in(
                        map,
                        Some(&then),
                        group.group,
                        group.members.iter().copied().filter(takes),
                    )
                })
            });
        }
        let takes_blocks = |class: StorageClass| {
            let width = map.width(class);
            let has_quorum = |group: &Group| {
                (class == StorageClass::DEFAULT || group.members.len() >= width)
                    && quorum.is_met(map, group.members.iter().copied().filter(takes))
            };
            // If enough servers are left, the leader forms new groups of them.
            width >= quorum.server_count
                && (running().nth(width - 1).is_some() || map.groups_of(class).any(has_quorum))
        };
        quorum.is_met(map, map.data.keys().copied().filter(takes))
            && (takes_blocks(class) || takes_blocks(StorageClass::DEFAULT))
    }
}

//! Decides what the loss of a set of servers would break, and whose doing that is.
//!
//! Holds: a server counts as having the blocks of a group only if that is known. There is no clock or socket
//! in here. Not here: which sets may fail together, and the words for an operator.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::write_path::{Nodes, WritePath};
use crate::full_disks::VoterDisks;
use crate::placement::{Demand, Quorum, form_groups, spans_domains, survives_a_domain};
use crate::raft::majority_of;
use crate::types::sites::{Site, SiteState, Sites};
use crate::types::{
    Capacity, ClusterMap, DataNode, Group, GroupId, NodeId, NodeState, StorageClass, StoragePolicy, Tier,
};

/// What a loss breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Harm {
    /// Blocks of this class cannot be read.
    Blocks(StorageClass),
    /// Only blocks of this class that have just been acknowledged may lack another replica.
    NewestBlocks(StorageClass),
    /// No block can be stored in this class under this write rule.
    Writes(StorageClass, u8),
    /// The metadata servers have no majority.
    Majority,
    /// No majority of the metadata servers has room for changes.
    MetadataSpace,
}

impl Harm {
    /// True for the harm to files that an operator has chosen to keep on one server.
    pub(crate) fn is_to_single_replicas(self) -> bool {
        matches!(self, Self::Blocks(class) if class.width() == Some(1))
    }
}

/// Why a server cannot do its part after a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    Silent,
    CannotVote,
    NoLinkTo(NodeId),
    NoDisk,
    Full,
    Behind,
}

/// Why a loss would do harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RiskCause {
    /// The policies and the servers of the cluster allow nothing better.
    Choice,
    /// Blocks have yet to move to other domains.
    Placement,
    /// Other servers are away, full, or lack blocks.
    Absence,
}

/// What a judgement needs besides the map.
#[derive(Default)]
pub(crate) struct Facts {
    /// The class and the write rule of each policy.
    pub(crate) rules: BTreeSet<(StorageClass, u8)>,
    /// The classes that policies ask for.
    pub(crate) wanted: BTreeSet<StorageClass>,
    /// The classes that no file has and no policy asks for.
    pub(crate) idle: BTreeSet<StorageClass>,
    pub(crate) fast: Nodes,
    /// The data servers that may lack blocks, and the voters that cannot vote.
    pub(crate) behind: Nodes,
    /// The stayers that moving groups had before their moves, as far as the leader knows them.
    pub(crate) origins: BTreeMap<GroupId, Vec<NodeId>>,
    pub(crate) sites: Option<Sites>,
    /// Pairs of voters, or of data servers, in which the first gets no answer from the second.
    pub(crate) unreached: BTreeSet<(NodeId, NodeId)>,
    pub(crate) disks: VoterDisks,
}

/// The part of the [`Facts`] that is in no replicated state, so that the servers have to be asked for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sightings {
    pub(crate) behind: Nodes,
    pub(crate) origins: BTreeMap<GroupId, Vec<NodeId>>,
    pub(crate) unreached: BTreeSet<(NodeId, NodeId)>,
}

impl Sightings {
    /// Without the faults that were not seen `before` too.
    pub(crate) fn confirmed_by(&self, before: &Self) -> Self {
        Self {
            behind: &self.behind & &before.behind,
            origins: self.origins.clone(),
            unreached: &self.unreached & &before.unreached,
        }
    }
}

impl Facts {
    pub(crate) fn learn(&mut self, sightings: Sightings) {
        self.behind.extend(sightings.behind);
        self.origins.extend(sightings.origins);
        self.unreached.extend(sightings.unreached);
    }

    pub(crate) fn of_policies(map: &ClusterMap, policies: &[StoragePolicy]) -> Self {
        let mut facts = Self::default();
        for of in policies {
            let class = of.policy.class();
            let coded = of.policy.coding().map(|(class, _)| class);
            facts.rules.insert((class, of.policy.layout(map.layout).durable_min));
            facts.wanted.extend([Some(class), coded, of.fast_class(map.layout)].into_iter().flatten());
        }
        facts
    }

    /// A conversion ends only if no block has a code that one site cannot decode. Its empty groups stay.
    pub(crate) fn ignore_emptied_codes(&mut self, map: &ClusterMap) {
        if self.sites.as_ref().is_some_and(|sites| sites.state != SiteState::CatchingUp { ahead: None }) {
            let unwanted = map.classes().into_iter().filter(|class| !self.wanted.contains(class));
            let codes = unwanted.filter(|class| class.code().is_some());
            self.idle.extend(codes.filter(|class| 2 * class.needed() > map.width(*class)));
        }
    }

    pub(crate) fn nodes_in(&self, site: Site) -> Nodes {
        let places = self.sites.iter().flat_map(|sites| &sites.places);
        places.filter(|(_, place)| place.site() == Some(site)).map(|(node, _)| *node).collect()
    }

    fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        !self.unreached.contains(&(one, other)) && !self.unreached.contains(&(other, one))
    }
}

/// The cluster if all its servers were up, had room and were in step. It tells a choice from an absence.
struct Ideal {
    map: ClusterMap,
    sites: Option<Sites>,
    /// The classes whose new groups would survive the loss of any domain.
    spreadable: BTreeSet<StorageClass>,
}

impl Ideal {
    fn new(real: &ClusterMap, facts: &Facts) -> Self {
        let mut map = real.clone();
        for server in map.data.values_mut().filter(|server| stays(server)) {
            server.state = NodeState::Up;
            server.capacity = Capacity { total: u64::MAX, free: u64::MAX, ..server.capacity };
        }
        let sites = facts.sites.clone().map(|sites| Sites { state: SiteState::InStep, ..sites });
        let groups = std::mem::take(&mut map.groups);
        let mut spreadable = real.classes();
        spreadable.retain(|class| {
            let may_join = |node| class.tier() == Tier::Fast || !facts.fast.contains(&node);
            let formed = form_groups(&map, sites.as_ref(), *class, may_join);
            formed.iter().any(|group| survives_a_domain(&map, *class, &group.members))
        });
        map.groups = groups;
        Self { map, sites, spreadable }
    }
}

pub(crate) struct Judge<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) facts: &'a Facts,
    /// The groups of each server.
    groups: BTreeMap<NodeId, Vec<&'a Group>>,
    ideal: OnceCell<Ideal>,
    has_several_domains: bool,
}

/// True unless an operator has taken the server out.
const fn stays(server: &DataNode) -> bool {
    !matches!(server.state, NodeState::Removed | NodeState::Draining)
}

impl<'a> Judge<'a> {
    pub(crate) fn new(map: &'a ClusterMap, facts: &'a Facts) -> Self {
        let mut groups: BTreeMap<NodeId, Vec<&Group>> = BTreeMap::new();
        for group in map.groups.values() {
            let class = group.group.class();
            // Only an empty group of another class than the default can be short.
            let is_empty = class != StorageClass::DEFAULT && group.members.len() < map.width(class);
            if !is_empty && !facts.idle.contains(&class) {
                group.members.iter().for_each(|node| groups.entry(*node).or_default().push(group));
            }
        }
        let has_several_domains = spans_domains(map.data.values().filter(|server| stays(server)));
        Self { map, facts, groups, ideal: OnceCell::new(), has_several_domains }
    }

    fn ideal(&self) -> &Ideal {
        self.ideal.get_or_init(|| Ideal::new(self.map, self.facts))
    }

    /// What would be broken without the servers `gone`, each with its most urgent cause.
    pub(crate) fn harms(&self, gone: &Nodes) -> BTreeMap<Harm, RiskCause> {
        self.further_harms(gone, &BTreeMap::new())
    }

    /// As [`Self::harms`], with those to the blocks of other servers. It costs a step for each group.
    pub(crate) fn all_harms(&self, gone: &Nodes) -> BTreeMap<Harm, RiskCause> {
        self.harms_among(&self.groups.keys().copied().collect(), gone, &BTreeMap::new())
    }

    /// As [`Self::harms`], without those that are `known`.
    pub(crate) fn further_harms(
        &self,
        gone: &Nodes,
        known: &BTreeMap<Harm, RiskCause>,
    ) -> BTreeMap<Harm, RiskCause> {
        self.harms_among(gone, gone, known)
    }

    /// Looks only at the blocks of the servers `holders`.
    fn harms_among(
        &self,
        holders: &Nodes,
        gone: &Nodes,
        known: &BTreeMap<Harm, RiskCause>,
    ) -> BTreeMap<Harm, RiskCause> {
        let unreached: Nodes = self.broken_data_links(gone).map(|(_, to)| to).collect();
        let mut harms = self.harms_to_blocks(holders, gone, &unreached);
        for &(class, rule) in &self.facts.rules {
            let harm = Harm::Writes(class, rule);
            let demand = Demand { class, write_rule: Some(rule) };
            if !known.contains_key(&harm) {
                harms.extend(self.why_writes_stop(demand, gone, &unreached).map(|cause| (harm, cause)));
            }
        }
        harms.extend(self.harm_to_metadata(gone));
        harms.retain(|harm, _| !known.contains_key(harm));
        harms
    }

    fn harms_to_blocks(&self, holders: &Nodes, gone: &Nodes, unreached: &Nodes) -> BTreeMap<Harm, RiskCause> {
        let serves = |node| !gone.contains(&node) && !unreached.contains(&node) && self.has_its_blocks(node);
        let mut harms = BTreeMap::new();
        // Placement keeps copies apart by their domains. It cannot help if domains share a machine or a disk.
        let is_in_one_domain = !spans_domains(gone.iter().filter_map(|node| self.map.data.get(node)));
        for group in holders.iter().filter_map(|node| self.groups.get(node)).flatten() {
            let class = group.group.class();
            let cause = if !self.is_readable(group, &|node| !gone.contains(&node)) {
                let can_move = is_in_one_domain && self.ideal().spreadable.contains(&class);
                if can_move { RiskCause::Placement } else { RiskCause::Choice }
            } else if self.is_readable(group, &serves) {
                if self.acknowledge_alone(group, gone) && !harms.contains_key(&Harm::Blocks(class)) {
                    harms.insert(Harm::NewestBlocks(class), RiskCause::Choice);
                }
                continue;
            } else {
                RiskCause::Absence
            };
            harms.remove(&Harm::NewestBlocks(class));
            let worst = harms.entry(Harm::Blocks(class)).or_insert(cause);
            *worst = cause.max(*worst);
        }
        harms
    }

    /// True if the members of `group` among `nodes` are a quorum, and so may have the only replicas of the
    /// newest blocks. The write rule 1 has a note of its own.
    fn acknowledge_alone(&self, group: &Group, nodes: &Nodes) -> bool {
        let map = self.map;
        let class = group.group.class();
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
            && self.map.data.get(&node).is_some_and(|s| s.state.answers() && s.capacity.total > 0)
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

    /// A writer that cannot code a block, or use the fast tier, ends up with the `demand` of its policy.
    fn why_writes_stop(&self, demand: Demand, gone: &Nodes, unreached: &Nodes) -> Option<RiskCause> {
        let len = u64::from(self.map.layout.block_len);
        let mut away = gone.clone();
        away.extend(self.map.meta.keys().filter(|node| self.facts.behind.contains(node)));
        let now = WritePath { map: self.map, sites: self.facts.sites.as_ref(), fast: &self.facts.fast };
        if now.admits(demand, len, &away, unreached) {
            return None;
        }
        let ideal = self.ideal();
        let at_best = WritePath { map: &ideal.map, sites: ideal.sites.as_ref(), ..now };
        let could_go_on = at_best.admits(demand, len, gone, &Nodes::new());
        Some(if could_go_on { RiskCause::Absence } else { RiskCause::Choice })
    }

    fn harm_to_metadata(&self, gone: &Nodes) -> Option<(Harm, RiskCause)> {
        let facts = self.facts;
        let mut left: Nodes = self.map.meta.keys().copied().filter(|node| !gone.contains(node)).collect();
        if gone.is_empty() || self.map.meta.is_empty() {
            return None;
        }
        let needed = majority_of(self.map.meta.len());
        if left.len() < needed {
            return Some((Harm::Majority, RiskCause::Choice));
        }
        left.retain(|node| !facts.behind.contains(node));
        // The tie-breaker passes the lead on, and only to a voter that has a majority of its own.
        let can_lead = |node: &NodeId| {
            !facts.sites.as_ref().is_some_and(|sites| sites.is_tie_breaker(*node))
                && left.iter().filter(|other| facts.are_linked(*node, **other)).count() >= needed
        };
        if !left.iter().any(can_lead) {
            return Some((Harm::Majority, RiskCause::Absence));
        }
        facts.disks.among(&left).are_full(false).then_some((Harm::MetadataSpace, RiskCause::Absence))
    }

    /// The calls that fail between the data servers that would be left. Clients stand beside the callers.
    fn broken_data_links(&self, gone: &Nodes) -> impl Iterator<Item = (NodeId, NodeId)> {
        let is_left = move |node: &NodeId| {
            !gone.contains(node) && self.map.data.get(node).is_some_and(|server| server.state.answers())
        };
        self.facts.unreached.iter().copied().filter(move |(from, to)| is_left(from) && is_left(to))
    }

    /// What keeps the servers that would be left from preventing `harm`.
    pub(crate) fn obstacles(&self, gone: &Nodes, harm: Harm) -> BTreeSet<(NodeId, Obstacle)> {
        let facts = self.facts;
        let mut found = BTreeSet::new();
        if matches!(harm, Harm::Majority | Harm::MetadataSpace) {
            let left = self.map.meta.keys().copied().filter(|node| !gone.contains(node));
            let (unable, able): (Nodes, Nodes) = left.partition(|node| facts.behind.contains(node));
            found.extend(unable.into_iter().map(|node| (node, Obstacle::CannotVote)));
            found.extend(facts.disks.among(&able).full(false).map(|node| (node, Obstacle::Full)));
            let links = facts.unreached.iter().filter(|(from, to)| able.contains(from) && able.contains(to));
            found.extend(links.copied().map(missing_link));
            return found;
        }
        found.extend(self.broken_data_links(gone).map(missing_link));
        let needs_room = matches!(harm, Harm::Writes(..));
        for server in self.map.data.values().filter(|s| stays(s) && !gone.contains(&s.node)) {
            let obstacle = if !server.state.answers() {
                Obstacle::Silent
            } else if server.capacity.total == 0 {
                Obstacle::NoDisk
            } else if needs_room && server.capacity.free < u64::from(self.map.layout.block_len) {
                Obstacle::Full
            } else if !needs_room && !self.has_its_blocks(server.node) {
                Obstacle::Behind
            } else {
                continue;
            };
            found.insert((server.node, obstacle));
        }
        found
    }
}

/// Both directions of a link give the same obstacle.
fn missing_link((from, to): (NodeId, NodeId)) -> (NodeId, Obstacle) {
    (from.min(to), Obstacle::NoLinkTo(from.max(to)))
}

//! Where data servers stand: in which site, and in which failure domain within it (decision 0090).
//!
//! A group is divided evenly between the sites. Within a site, the rules for failure domains apply to its
//! machines. A cluster without sites counts as the one site `None`, so the same code serves both.
//! Holds: a member is replaced within its site, unless the group ends up divided at least as evenly.

use std::borrow::Cow;

use super::facts::{Facts, domain_count};
use super::quorum::is_in_site;
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DataNode, DomainLabel, Group, Job, NodeId, NodeState, StorageClass, Tier};

pub(super) struct Topology<'a> {
    pub map: &'a ClusterMap,
    pub sites: Option<&'a Sites>,
    /// The data servers, with their failure domains within their sites. It need not have groups.
    pub domains: Cow<'a, ClusterMap>,
}

impl<'a> Topology<'a> {
    pub(super) fn new(map: &'a ClusterMap, sites: Option<&'a Sites>) -> Self {
        let domains = sites.map_or(Cow::Borrowed(map), |sites| {
            let mut data = map.data.clone();
            for server in data.values_mut() {
                let label = format!("{:?}/{}", sites.site_of(server.node), sites.machine(server));
                server.domain = DomainLabel(label);
            }
            Cow::Owned(ClusterMap { data, ..ClusterMap::default() })
        });
        Self { map, sites, domains }
    }

    pub(super) fn site(&self, node: NodeId) -> Option<Site> {
        site_of(self.sites, node)
    }

    /// How many of `nodes` are in the site of `node`; 0 without sites.
    pub(super) fn count_beside(&self, nodes: &[NodeId], node: NodeId) -> usize {
        self.sites.zip(self.site(node)).map_or(0, |(sites, site)| by_site(sites, nodes)[site.index()])
    }

    /// The site that has at least two more of `nodes` than the other one.
    pub(super) fn heavy_site(&self, nodes: &[NodeId]) -> Option<Site> {
        let counts = by_site(self.sites?, nodes);
        Site::BOTH.into_iter().find(|site| counts[site.index()] > counts[site.other().index()] + 1)
    }

    /// True if the sites let `job` put `new` in the place of the stayer `old`, or in a free place.
    pub(super) fn may_replace(&self, group: &Group, job: Job, old: Option<NodeId>, new: NodeId) -> bool {
        let Some(sites) = self.sites else { return true };
        let stayers = self.map.stayers(group);
        let there = self.count_beside(stayers, new);
        let Some(old) = old else { return there < self.map.width(group.group.class()).div_ceil(2) };
        // Only a drain may turn 2+1 into 1+2.
        let gap_min = if job == Job::Drain { 1 } else { 2 };
        self.site(old) == self.site(new)
            || (sites.only().is_none() && self.count_beside(stayers, old) >= there + gap_min)
    }

    /// True if there are enough servers to give a group of `class` all its stayers.
    pub(super) fn can_fill(&self, facts: &Facts, class: StorageClass) -> bool {
        let tier = class.tier();
        let width = self.map.width(class);
        let Some(sites) = self.sites else { return facts.width_max(self.map, tier) >= width };
        let counts = |server: &&DataNode| {
            facts.tier(server.node) <= tier
                && (facts.takers.contains_key(&server.node) || facts.awaits(server))
        };
        let nodes = Vec::from_iter(self.map.data.values().filter(counts).map(|server| server.node));
        let [first, second] = self.places(sites, tier, &nodes);
        first.min(second) >= width / 2 && first + second >= width
    }

    fn places(&self, sites: &Sites, tier: Tier, nodes: &[NodeId]) -> [usize; 2] {
        Site::BOTH.map(|site| {
            let there = nodes.iter().filter(|node| sites.site_of(**node) == Some(site));
            if tier == Tier::Fast { domain_count(&self.domains, there) } else { there.count() }
        })
    }
}

impl Facts {
    /// True if `server` is silent, and is expected back.
    #[must_use]
    pub fn awaits(&self, server: &DataNode) -> bool {
        is_silent(server)
            && !self.lost.contains(&server.node)
            && !self.orders.drains.contains_key(&server.node)
    }
}

pub(super) const fn is_silent(server: &DataNode) -> bool {
    matches!(server.state, NodeState::Suspect | NodeState::Down)
}

/// The values that [`site_of`] has for data servers.
pub(super) const fn all_sites(sites: Option<&Sites>) -> &'static [Option<Site>] {
    if sites.is_some() { &[Some(Site::First), Some(Site::Second)] } else { &[None] }
}

/// The site of `node`; `None` without sites.
#[must_use]
pub fn site_of(sites: Option<&Sites>, node: NodeId) -> Option<Site> {
    sites?.site_of(node)
}

/// True if the cluster goes on without the site of `node`.
#[must_use]
pub fn is_absent(sites: Option<&Sites>, node: NodeId) -> bool {
    sites.is_some_and(|sites| sites.is_absent(node))
}

/// How many of `nodes` each site has.
#[must_use]
pub fn by_site(sites: &Sites, nodes: &[NodeId]) -> [usize; 2] {
    Site::BOTH.map(|site| nodes.iter().filter(|node| sites.site_of(**node) == Some(site)).count())
}

/// The most stayers that `nodes` can give a group of `tier` in each site.
#[must_use]
pub fn places_by_site(map: &ClusterMap, sites: &Sites, tier: Tier, nodes: &[NodeId]) -> [usize; 2] {
    Topology::new(map, Some(sites)).places(sites, tier, nodes)
}

/// True if the stayers of either site suffice to read the blocks of `group`.
#[must_use]
pub fn survives_a_site(map: &ClusterMap, sites: &Sites, group: &Group) -> bool {
    let stayers = map.stayers(group).iter().copied();
    Site::BOTH.into_iter().all(|site| is_in_site(sites, site, group.group.class(), stayers.clone()))
}

#[cfg(test)]
mod tests;

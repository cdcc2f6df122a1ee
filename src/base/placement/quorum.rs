//! The write quorum, which counts data servers and failure domains.
//!
//! Writers ask it before they acknowledge a block, and the status asks it what a failure would stop.
//! Holds: a domain counts until all its servers are `Down`, so a short silence makes writers wait instead of
//! leaving their blocks in one domain. A full domain counts too. With sites, their committed state takes the
//! place of that rule.

use super::facts::by_domain;
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DataNode, GroupId, NodeId, NodeState, StorageClass};

/// Which servers must have a block before it is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// How many servers the write rule asks for.
    pub server_count: usize,
    /// True if these servers must lie in at least two failure domains.
    pub spans_domains: bool,
}

impl Quorum {
    /// The quorum of `server_count` servers for a block of `class`.
    #[must_use]
    pub fn of(map: &ClusterMap, class: StorageClass, server_count: usize) -> Self {
        // The look at all servers spares a cluster with one domain the pass over its groups.
        let spans_domains = server_count > 1
            && spans_domains(map.data.values().filter(|server| is_present(server)))
            && spans_domains(Self::candidates(map, class));
        Self { server_count, spans_domains }
    }

    /// The servers whose domains count for `class`, some of them repeatedly. The map has no tiers, so only
    /// the groups tell which servers may keep the class. A new server gets groups of the default class first.
    pub fn candidates(map: &ClusterMap, class: StorageClass) -> impl Iterator<Item = &DataNode> {
        let groups = map.groups_of(StorageClass::DEFAULT).chain(map.groups_of(class));
        let stayers = groups.flat_map(move |group| map.stayers(group));
        stayers.filter_map(move |node| map.data.get(node)).filter(|server| is_present(server))
    }

    /// True if a block is durable once `nodes` have it.
    pub fn is_met(self, map: &ClusterMap, nodes: impl Iterator<Item = NodeId> + Clone) -> bool {
        nodes.clone().take(self.server_count).count() == self.server_count
            && (!self.spans_domains || spans_domains(nodes.filter_map(|node| map.data.get(&node))))
    }

    /// [`Quorum::is_met`] for a block of `group`, in a cluster that may have sites. Each required site must
    /// be able to read the block, unless it has a single replica. A site that goes on alone needs no more
    /// servers than the group has there.
    pub fn is_met_in(
        self,
        map: &ClusterMap,
        sites: Option<&Sites>,
        group: GroupId,
        nodes: impl Iterator<Item = NodeId> + Clone,
    ) -> bool {
        let Some(sites) = sites else { return self.is_met(map, nodes) };
        let class = group.class();
        let has_block = |site| is_in_site(sites, site, class, nodes.clone());
        let Some(only) = sites.only() else {
            return (class.width() == Some(1) || Site::BOTH.into_iter().all(has_block))
                && nodes.count() >= self.server_count;
        };
        let stayers = map.groups.get(&group).into_iter().flat_map(|group| map.stayers(group)).copied();
        has_block(only)
            && count_in(sites, only, nodes) >= self.server_count.min(count_in(sites, only, stayers))
    }
}

fn count_in(sites: &Sites, site: Site, nodes: impl Iterator<Item = NodeId>) -> usize {
    nodes.filter(|node| sites.site_of(*node) == Some(site)).count()
}

/// True if `site` alone can read a block of `class` that lies on `nodes`.
pub fn is_in_site(
    sites: &Sites,
    site: Site,
    class: StorageClass,
    nodes: impl Iterator<Item = NodeId>,
) -> bool {
    count_in(sites, site, nodes) >= class.needed()
}

/// A server without a working disk has no size.
const fn is_present(server: &DataNode) -> bool {
    matches!(server.state, NodeState::Up | NodeState::Suspect) && server.capacity.total > 0
}

/// True if the servers lie in more than one failure domain.
pub fn spans_domains<'m>(mut servers: impl Iterator<Item = &'m DataNode>) -> bool {
    servers.next().is_some_and(|first| servers.any(|other| other.domain != first.domain))
}

/// The largest number of `nodes` that share a failure domain.
pub(super) fn crowding(map: &ClusterMap, nodes: &[NodeId]) -> usize {
    by_domain(map, nodes).into_values().max().unwrap_or(0)
}

/// True if a block of `class` on `keepers` can be read after the loss of any one failure domain.
#[must_use]
pub fn survives_a_domain(map: &ClusterMap, class: StorageClass, keepers: &[NodeId]) -> bool {
    keepers.len() >= crowding(map, keepers) + class.needed()
}

/// True if some group of `class` survives the loss of any domain while all its servers run. A block that can
/// wait, or that can get replicas instead of shards, then goes only to such a group.
#[must_use]
pub fn has_spread_groups(map: &ClusterMap, class: StorageClass) -> bool {
    map.groups_of(class).any(|group| survives_a_domain(map, class, map.stayers(group)))
}

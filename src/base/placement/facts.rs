//! To plan moves, the leader needs some facts that the cluster map lacks. These facts tell which job a group
//! needs, and how much the servers can hold.

use std::collections::{BTreeMap, BTreeSet};

use super::topology::{Topology, all_sites, site_of};
use crate::types::sites::{Site, Sites};
use crate::types::{
    ClusterMap, DomainLabel, Group, GroupId, Job, NodeId, Orders, Storage, StorageClass, Tier, fitting,
};

/// The fullness of a server without free space.
pub(super) const FULL: u64 = 1_000_000;
/// Servers whose fullness differs by more than this, 4 %, are rebalanced.
pub(super) const GAP_MAX: u64 = FULL / 25;

/// The space of a data server, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// All space.
    pub total: u64,
    /// Room for new blocks.
    pub free: u64,
    /// Bytes of the stored blocks.
    pub stored: u64,
}

impl Space {
    /// The space that blocks can use. It may be less than `total`, because other programs may use the same
    /// disks.
    #[must_use]
    pub fn usable(self) -> u64 {
        self.free.saturating_add(self.stored).min(self.total)
    }

    /// The fraction of the total space that `len` bytes take, in millionths.
    pub(super) fn share(self, len: u64) -> u64 {
        u64::try_from(u128::from(len) * u128::from(FULL) / u128::from(self.total.max(1))).unwrap_or(u64::MAX)
    }

    /// How full the server would be if it stored `len` bytes of blocks, in millionths. The space that other
    /// programs use counts as full.
    pub(super) fn fullness(self, len: u64) -> u64 {
        self.share((self.total - self.usable()).saturating_add(len))
    }
}

/// The size of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of blocks in the group.
    pub block_count: u64,
    /// The bytes that each stayer stores for the blocks of the group.
    pub len: u64,
}

/// The input of a plan, in addition to the cluster map.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// What operators have ordered.
    pub orders: Orders,
    /// The servers that can be given groups: they are up, and report their progress.
    pub takers: BTreeMap<NodeId, Space>,
    /// The servers of the fast tier.
    pub fast: BTreeSet<NodeId>,
    /// Servers that have been away for too long.
    pub lost: BTreeSet<NodeId>,
    /// Stayers that have lacked blocks of a group for too long, because they have no room.
    pub cramped: BTreeSet<(GroupId, NodeId)>,
    /// Groups in which a new stayer is still fetching the blocks.
    pub copying: BTreeSet<GroupId>,
    /// The sizes of the groups that have blocks.
    pub sizes: BTreeMap<GroupId, Size>,
}

impl Facts {
    /// The size of a group.
    #[must_use]
    pub fn size(&self, group: GroupId) -> Size {
        self.sizes.get(&group).copied().unwrap_or_default()
    }

    /// The job that takes `node` out of `group`; none if the server may stay.
    pub(super) fn evicts(&self, group: GroupId, node: NodeId) -> Option<Job> {
        if self.lost.contains(&node) || self.cramped.contains(&(group, node)) {
            return Some(Job::Repair);
        }
        (self.orders.drains.contains_key(&node) || !self.may_keep(group, node)).then_some(Job::Drain)
    }

    /// The groups that need a repair, a drain or a rebalance, each with its most urgent job.
    #[must_use]
    pub fn jobs<'m>(&self, map: &'m ClusterMap) -> Vec<(&'m Group, Job)> {
        self.jobs_in(map, None)
    }

    /// [`Facts::jobs`] for a cluster that may have sites.
    #[doc(hidden)]
    #[must_use]
    pub fn jobs_in<'m>(&self, map: &'m ClusterMap, sites: Option<&Sites>) -> Vec<(&'m Group, Job)> {
        let topology = Topology::new(map, sites);
        let domains: &ClusterMap = &topology.domains;
        let available = Vec::from_iter(all_sites(sites).iter().map(|&site| {
            let all = self.takers.keys().filter(|node| site_of(sites, **node) == site);
            let standard = all.clone().filter(|node| self.tier(**node) == Tier::Standard);
            (site, by_domain(domains, standard), by_domain(domains, all))
        }));
        let job = |group: &Group| {
            let (class, width) = (group.group.class(), map.width(group.group.class()));
            // A group with too few members, in all or in a site, needs a repair, with one exception: the
            // group is empty, its class is not the default, and the cluster has too few servers for it.
            let may_be_short = || {
                class != StorageClass::DEFAULT
                    && self.size(group.group).len == 0
                    && !topology.can_fill(self, class)
            };
            let is_short = group.members.len() < width || topology.heavy_site(map.stayers(group)).is_some();
            if is_short && !may_be_short() {
                return Some(Job::Repair);
            }
            let is_crowded = available.iter().any(|(site, standard, all)| {
                let members = group.members.iter().filter(|node| site_of(sites, **node) == *site);
                is_lopsided(
                    &by_domain(domains, members),
                    if class.tier() == Tier::Fast { all } else { standard },
                )
            });
            let is_untidy =
                group.members.len() > width || is_crowded || self.slow_member(&topology, group).is_some();
            let evicts = group.members.iter().filter_map(|node| self.evicts(group.group, *node)).min();
            evicts.or(is_untidy.then_some(Job::Rebalance))
        };
        map.groups.values().filter_map(|group| Some((group, job(group)?))).collect()
    }

    /// True if the servers of a tier are filled so unevenly that moves may help. Does not need `sizes`.
    #[must_use]
    pub fn is_uneven(&self) -> bool {
        self.is_uneven_in(None)
    }

    /// The takers among which a rebalance moves groups: those of one tier in one site.
    pub(super) fn pools(&self, sites: Option<&Sites>) -> Vec<Vec<(NodeId, Space)>> {
        let pool = |tier: Tier, site: Option<Site>| {
            let takers = self.takers_of(tier).map(|(node, space)| (*node, *space));
            Vec::from_iter(takers.filter(|(node, _)| site_of(sites, *node) == site))
        };
        all_sites(sites).iter().flat_map(|site| Tier::ALL.map(|tier| pool(tier, *site))).collect()
    }

    /// [`Facts::is_uneven`] for a cluster that may have sites.
    #[doc(hidden)]
    #[must_use]
    pub fn is_uneven_in(&self, sites: Option<&Sites>) -> bool {
        self.pools(sites).iter().any(|pool| {
            let all = || pool.iter().map(|(_, space)| space.fullness(space.stored));
            all().max().zip(all().min()).is_some_and(|(most, least)| most - least > GAP_MAX)
        })
    }

    /// The total bytes of all blocks of `class`, counting one replica or one shard of each block.
    #[must_use]
    pub fn total_len(&self, class: StorageClass) -> u64 {
        self.sizes.range(class.group_ids()).map(|(_, size)| size.len).sum()
    }

    /// How many bytes of blocks of `tier` fit on the `takers` if each block has `replica_count` replicas.
    #[must_use]
    pub fn room(&self, tier: Tier, replica_count: u8) -> u64 {
        let takers = self.takers.iter().filter(|(node, _)| self.tier(**node) <= tier);
        let places = takers.map(|(_, space)| Storage { room: space.usable(), each_max: 1 });
        fitting(&places.collect::<Vec<_>>(), replica_count.into())
    }
}

/// How many of `nodes` each failure domain has.
pub(super) fn by_domain<'m, 'n>(
    map: &'m ClusterMap,
    nodes: impl IntoIterator<Item = &'n NodeId>,
) -> BTreeMap<&'m DomainLabel, usize> {
    let mut counts = BTreeMap::new();
    for server in nodes.into_iter().filter_map(|node| map.data.get(node)) {
        *counts.entry(&server.domain).or_default() += 1;
    }
    counts
}

/// True if a group could be spread more evenly over the failure domains. That needs a domain with a spare
/// server, and with at least two members fewer than the group's most crowded domain. For each domain,
/// `members` counts the group's members, and `available` counts the servers that can be given groups.
fn is_lopsided(members: &BTreeMap<&DomainLabel, usize>, available: &BTreeMap<&DomainLabel, usize>) -> bool {
    let most = members.values().copied().max().unwrap_or(0);
    most > 1
        && available
            .iter()
            .any(|(domain, count)| members.get(domain).copied().unwrap_or(0) < (most - 1).min(*count))
}

/// The number of different failure domains of `nodes`.
pub fn domain_count<'n>(map: &ClusterMap, nodes: impl IntoIterator<Item = &'n NodeId>) -> usize {
    by_domain(map, nodes).len()
}

//! Which groups need a repair, a drain or a rebalance, and whether the servers are filled unevenly.

use std::collections::BTreeMap;

use super::facts::{Facts, GAP_MAX, Space, by_domain};
use super::topology::{Topology, all_sites, site_of};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DomainLabel, Group, Job, NodeId, StorageClass, Tier};

impl Facts {
    /// The groups that need a repair, a drain or a rebalance, each with its most urgent job.
    #[must_use]
    pub fn jobs<'m>(&self, map: &'m ClusterMap, sites: Option<&Sites>) -> Vec<(&'m Group, Job)> {
        let topology = Topology::new(map, sites);
        let domains: &ClusterMap = &topology.domains;
        let available = Vec::from_iter(all_sites(sites).iter().map(|&site| {
            let all = self.takers.keys().filter(|node| site_of(sites, **node) == site);
            let standard = all.clone().filter(|node| self.tier(**node) == Tier::Standard);
            (site, by_domain(domains, standard), by_domain(domains, all))
        }));
        let job = |group: &Group| {
            let class = group.group.class();
            let width = map.width(group.group.class());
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

    /// The takers among which a rebalance moves groups: those of one tier in one site.
    pub(super) fn pools(&self, sites: Option<&Sites>) -> Vec<Vec<(NodeId, Space)>> {
        let pool = |tier: Tier, site: Option<Site>| {
            let takers = self.takers_of(tier).map(|(node, space)| (*node, *space));
            Vec::from_iter(takers.filter(|(node, _)| site_of(sites, *node) == site))
        };
        all_sites(sites).iter().flat_map(|site| Tier::ALL.map(|tier| pool(tier, *site))).collect()
    }

    /// True if the servers of a tier are filled so unevenly that moves may help. Does not need `sizes`.
    #[must_use]
    pub fn is_uneven(&self, sites: Option<&Sites>) -> bool {
        self.pools(sites).iter().any(|pool| {
            let all = || pool.iter().map(|(_, space)| space.fullness(space.stored));
            all().max().zip(all().min()).is_some_and(|(most, least)| most - least > GAP_MAX)
        })
    }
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

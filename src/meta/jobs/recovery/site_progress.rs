//! Proves that each site has all blocks, and estimates how long that will take (decision 0090).
//!
//! Holds: a comparison counts for a group only if it began under a map that is as new as
//! `Sites::compare_from`, and in which the group had its present stayers. The metadata servers answer a
//! comparison from a linearizable state, so it has seen all blocks that were published before that map.
//! Not here: the waivers, and the change of the state (`meta/sites`).

use std::collections::BTreeMap;

use super::progress::{rate, sum, worker};
use super::table::RecoveryTable;
use crate::placement::{Size, by_site};
use crate::types::sites::{Site, SiteState, Sites};
use crate::types::{ClusterMap, Epoch, GroupId, Job, NodeId};

#[derive(Debug, Default)]
pub(crate) struct SiteProgress {
    /// For each site, the groups that are not known to be readable there.
    pub groups_left: [u64; 2],
    /// What the data servers still have to fetch, once they have begun.
    pub bytes_left: Option<u64>,
    pub seconds_left: Option<u64>,
}

/// The comparisons that the sites wait for.
#[derive(Default)]
pub(super) struct Awaited {
    /// The stayers of each group, and the epoch from which their comparisons count.
    groups: BTreeMap<GroupId, (Vec<NodeId>, Epoch)>,
    compare_at: BTreeMap<NodeId, Epoch>,
}

impl Awaited {
    /// The lowest epoch under which `node` must compare its blocks.
    pub(super) fn compare_at(&self, node: NodeId) -> Epoch {
        self.compare_at.get(&node).copied().unwrap_or_default()
    }

    /// `sizes` must have been counted under `sites.compare_from` or later. A group that was empty then needs
    /// no comparison, because writers store later blocks in both sites. Nor does a group of one replica.
    pub(super) fn progress(
        &mut self,
        map: &ClusterMap,
        sites: &Sites,
        table: &RecoveryTable,
        sizes: Option<&BTreeMap<GroupId, Size>>,
    ) -> SiteProgress {
        let mut groups_left = [0; 2];
        if !matches!(sites.state, SiteState::CatchingUp { .. }) {
            *self = Self::default();
            if let Some(only) = sites.only() {
                groups_left[only.other().index()] = map.groups.len() as u64;
            }
            return SiteProgress { groups_left, ..SiteProgress::default() };
        }
        for (id, group) in &map.groups {
            if id.class().width() == Some(1) || sizes.is_some_and(|sizes| !sizes.contains_key(id)) {
                self.groups.remove(id);
                continue;
            }
            let mut whole = map.stayers(group).to_vec();
            let since = self.follow(*id, &whole, map.epoch, sites.compare_from);
            whole.retain(|node| map.data.get(node).is_some_and(|server| table.has_all(server, *id, since)));
            for (left, count) in groups_left.iter_mut().zip(by_site(sites, &whole)) {
                *left += u64::from(count < id.class().needed());
            }
        }
        estimate(sites, table, groups_left)
    }

    /// Notes the stayers that `group` has at `epoch`. Returns the epoch from which their comparisons count.
    fn follow(&mut self, group: GroupId, stayers: &[NodeId], epoch: Epoch, least: Epoch) -> Epoch {
        let (known, since) = self.groups.entry(group).or_default();
        if known.as_slice() != stayers || *since < least {
            *known = stayers.to_vec();
            *since = epoch;
            for node in stayers {
                let at = self.compare_at.entry(*node).or_default();
                *at = epoch.max(*at);
            }
        }
        *since
    }
}

/// Assumes that the remaining blocks are like those that were fetched.
fn estimate(sites: &Sites, table: &RecoveryTable, groups_left: [u64; 2]) -> SiteProgress {
    let is_behind = |site: Site| groups_left[site.index()] > 0;
    let behind = table.reports().keys().filter(|node| sites.site_of(**node).is_some_and(is_behind));
    let fetches = behind.filter_map(|node| worker(table, *node, Job::CatchUp.name()));
    let left = Vec::from_iter(fetches.filter(|fetch| fetch.left_count > 0).filter_map(|fetch| {
        Some((fetch.done_len.checked_div(fetch.done_count)?.saturating_mul(fetch.left_count), rate(fetch)))
    }));
    SiteProgress {
        groups_left,
        bytes_left: (!left.is_empty()).then(|| sum(left.iter().map(|(len, _)| *len))),
        seconds_left: left.iter().filter_map(|(len, rate)| len.checked_div(*rate)).max(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::jobs::recovery::Patience;
    use crate::placement::testing::two_sites;
    use crate::runtime;
    use crate::types::Group;
    use crate::wire::recovery::{Comparison, Report};

    #[test]
    fn a_comparison_counts_only_after_the_last_waiver_and_the_last_change_of_the_group() {
        let (mut map, mut sites) = two_sites("a1 a2 b1 b2");
        let group = GroupId(1);
        sites.state = SiteState::CatchingUp { ahead: None };
        let patience = Patience { down_after: Duration::ZERO, repair_after: Duration::ZERO };
        let mut table = RecoveryTable::begin(runtime::now(), patience);
        let mut awaited = Awaited::default();
        let mut left = |[epoch, from, compared]: [u64; 3], members: &[u64], incomplete: &[GroupId]| {
            map.epoch = Epoch(epoch);
            sites.compare_from = Epoch(from);
            map.groups.insert(group, Group { group, members: members.iter().copied().map(NodeId).collect() });
            for &node in map.data.keys() {
                let compared = Some(Comparison { epoch: Epoch(compared), incomplete: incomplete.into() });
                table.heard(Report { node, compared, ..Report::default() }, runtime::now());
            }
            (awaited.progress(&map, &sites, &table, None).groups_left, awaited.compare_at(NodeId(103)).0)
        };
        assert_eq!(left([5, 5, 5], &[101, 102], &[]), ([0, 1], 0));
        assert_eq!(left([6, 5, 5], &[101, 102, 103], &[]), ([1, 1], 6));
        assert_eq!(left([7, 5, 6], &[101, 102, 103], &[]), ([0, 0], 6));
        assert_eq!(left([8, 8, 7], &[101, 102, 103], &[]), ([1, 1], 8));
        assert_eq!(left([8, 8, 8], &[101, 102, 103], &[group]), ([1, 1], 8));
        assert_eq!(awaited.progress(&map, &sites, &table, Some(&BTreeMap::new())).groups_left, [0, 0]);
    }
}

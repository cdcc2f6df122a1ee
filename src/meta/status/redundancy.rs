//! What the status says about the places of blocks: replicas that are missing, and work that waits.
//!
//! Not here: what a further failure would break (`risks`).

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::types::{ClusterMap, Group, GroupId, Job, NodeId, StorageClass};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::status::states::WorkState;
use crate::wire::status::{GroupTotals, RecoveryStatus};

const SEE_WORKERS: &str = "see `pohmelfs workers`";

/// The map without the groups of storage classes that no file uses: if these groups lose their servers, no
/// file is harmed.
pub(super) fn in_use<'m>(map: &'m ClusterMap, recovery: Option<&RecoveryStatus>) -> Cow<'m, ClusterMap> {
    let mut map = Cow::Borrowed(map);
    for class in recovery
        .iter()
        .flat_map(|recovery| &recovery.unused_classes)
        .filter_map(|name| name.parse::<StorageClass>().ok())
    {
        map.to_mut().groups.retain(|group, _| group.class() != class);
    }
    map
}

/// Counts a group as lost, rather than as not whole, if enough of its members run, but too few of these have
/// its blocks. `unfetched` has the groups of which each server has failed to fetch blocks.
pub(super) fn count_lost(
    map: &ClusterMap,
    unfetched: &[(NodeId, Vec<GroupId>)],
    totals: &mut GroupTotals,
) -> Option<Finding> {
    let mut lacking: BTreeMap<GroupId, Vec<NodeId>> = BTreeMap::new();
    for (node, groups) in unfetched {
        groups.iter().for_each(|group| lacking.entry(*group).or_default().push(*node));
    }
    let is_lost = |group: &Group, lacking: &[NodeId]| {
        let running = || map.members(group.group).filter(|server| server.state.answers());
        let needed = group.group.class().needed();
        (needed..group.members.len()).contains(&running().count())
            && running().filter(|server| !lacking.contains(&server.node)).count() < needed
    };
    lacking.retain(|group, nodes| map.groups.get(group).is_some_and(|group| is_lost(group, nodes)));
    let count = lacking.len() as u64;
    totals.not_whole = totals.not_whole.saturating_sub(count);
    totals.lost += count;
    (count > 0).then(|| {
        Finding::new(
            HealthCode::GroupsUnreadable,
            format!(
                "{count} groups miss a server, and their running servers fail to fetch blocks that \
                     they lack"
            ),
            "bring back the missing servers or disks, and wipe none of them: `pohmelfs check` names the \
             files that cannot be read, and says how to give up locked versions",
        )
    })
}

/// The reasons that recovery adds to the health: groups that lack servers, unfinished repairs, and work that
/// is paused or waits.
pub(super) fn reasons(map: &ClusterMap, recovery: Option<&RecoveryStatus>) -> Vec<Finding> {
    let replica_count = map.layout.replica_count;
    let mut reasons = Vec::new();
    let short = map
        .groups_of(StorageClass::DEFAULT)
        .filter(|group| group.members.len() < replica_count.into())
        .count();
    if short > 0 {
        reasons.push(Finding::new(
            HealthCode::GroupsShort,
            format!("{short} groups have fewer than {replica_count} data servers"),
            SEE_WORKERS,
        ));
    }
    // A group is deserted if its new members answer, but too few old members are left to fetch blocks from.
    let is_away = |node: &&NodeId| map.data.get(node).is_some_and(|server| !server.state.answers());
    let is_deserted = |group: &&Group| {
        let away = group.members.iter().filter(is_away).count();
        let class = group.group.class();
        (map.width(class)..group.members.len()).contains(&(away + class.needed() - 1))
    };
    let deserted = map.groups.values().filter(is_deserted).count();
    if deserted > 0 {
        reasons.push(Finding::new(
            HealthCode::GroupsUnreadable,
            format!("{deserted} groups have lost more servers than their replicas or shards allow"),
            "start one of these servers again: `pohmelfs check` names the files that cannot be read",
        ));
    }
    for work in recovery.iter().flat_map(|recovery| &recovery.work) {
        let name = &work.name;
        let left = work.blocks_left;
        let repairs = name == Job::Repair.name() && (left > 0 || work.state == WorkState::Running);
        let (code, what) = match work.state {
            WorkState::Paused => (HealthCode::JobPaused, format!("the {name} is paused")),
            WorkState::Waiting if left > 0 => {
                (HealthCode::JobWaiting, format!("the {name} of {left} blocks waits for {}", work.waits_for))
            }
            _ if repairs => (HealthCode::RepairUnfinished, format!("the repair has {left} blocks left")),
            _ => continue,
        };
        let hint = if code == HealthCode::JobPaused {
            format!("run `pohmelfs workers resume {name}`")
        } else {
            SEE_WORKERS.into()
        };
        let code = if repairs { HealthCode::RepairUnfinished } else { code };
        reasons.push(Finding::new(code, what, hint).about(name));
    }
    reasons
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Capacity, DataNode, DomainLabel, NodeAddress, NodeState, Timestamp};

    #[test]
    fn a_group_is_lost_if_each_member_is_away_or_fails_to_fetch() {
        let judge = |down: &[u64], lacking: &[(u64, u32)]| {
            let mut map = ClusterMap::default();
            let members = Vec::from_iter((1..=3).map(NodeId));
            for &node in &members {
                let server = DataNode {
                    node,
                    name: node.to_string(),
                    address: NodeAddress::default(),
                    http: NodeAddress::default(),
                    domain: DomainLabel(node.to_string()),
                    capacity: Capacity { total: 0, free: 0, block_count: 0 },
                    state: if down.contains(&node.0) { NodeState::Down } else { NodeState::Up },
                    since: Timestamp(0),
                };
                map.data.insert(node, server);
            }
            map.groups.insert(GroupId(1), Group { group: GroupId(1), members });
            let unfetched = Vec::from_iter(lacking.iter().map(|&(n, g)| (NodeId(n), vec![GroupId(g)])));
            let mut totals = crate::status::group_totals(&map);
            let reason = count_lost(&map, &unfetched, &mut totals);
            (reason.map(|reason| reason.code()), totals.not_whole, totals.lost)
        };
        assert_eq!(judge(&[1], &[(2, 1), (3, 1)]), (Some(HealthCode::GroupsUnreadable), 0, 1));
        assert_eq!(judge(&[1], &[(2, 1), (3, 2)]), (None, 1, 0), "server 3 has the blocks");
        assert_eq!(judge(&[1, 2, 3], &[(2, 1)]), (None, 0, 1), "a group counts once");
        assert_eq!(judge(&[], &[(1, 1), (2, 1), (3, 1)]), (None, 0, 0), "no server is away");
    }
}

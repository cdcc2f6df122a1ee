//! The lines of the metadata servers in the status of the cluster.

use crate::raft::Members;
use crate::types::{ClusterMap, Level, NodeId};
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::status::states::{MemberRole, RaftState};
use crate::wire::status::{MetaNodeStatus, MetaStatus, ServerStatus};

/// The status of the leader, if it answered. If several servers say that they lead, the one with the newest
/// term is taken.
pub(super) fn led_by(answers: &[&ServerStatus]) -> Option<(NodeId, MetaStatus)> {
    let views = answers.iter().filter_map(|status| Some((status.node, status.meta.as_ref()?)));
    let leaders = views.filter(|(_, meta)| meta.raft_state == RaftState::Leader);
    leaders.max_by_key(|(_, meta)| meta.term).map(|(node, meta)| (node, meta.clone()))
}

/// Fills in the role of a server among the members, and how much of the log it lacks.
pub(super) fn place(line: &mut MetaNodeStatus, members: &Members, leader: Option<&MetaStatus>) {
    line.role = match line.node {
        node if members.leaving.contains(&node) => MemberRole::Leaving,
        node if members.voters.contains(&node) => MemberRole::Voter,
        node if members.addresses.contains_key(&node) => MemberRole::Learner,
        node if members.removed.contains(&node) => MemberRole::Removed,
        _ => MemberRole::Unknown,
    };
    if line.address.is_empty() {
        line.address = members.addresses.get(&line.node).map(|a| a.0.clone()).unwrap_or_default();
    }
    line.lag = leader.and_then(|leader| lag(line, leader));
}

fn lag(line: &MetaNodeStatus, leader: &MetaStatus) -> Option<u64> {
    let matched = leader.members.iter().find(|m| m.node == line.node)?.matched;
    if leader.leader == Some(line.node) {
        return Some(0);
    }
    // A new leader searches from 0 for the entry up to which the logs match, so its index is only a lower
    // bound. A member that keeps entries of an older leader for long is named by `lags`.
    let stored = matched.filter(|index| *index > 0).max(line.last_log)?;
    Some(leader.last_log.saturating_sub(stored))
}

pub(super) fn meta_line(
    map: &ClusterMap,
    node: NodeId,
    status: Result<ServerStatus, RpcError>,
) -> MetaNodeStatus {
    let known = map.meta.get(&node);
    let mut line = MetaNodeStatus {
        node,
        name: known.map(|k| k.name.clone()).unwrap_or_default(),
        address: known.map(|k| k.address.0.clone()).unwrap_or_default(),
        http: known.map(|k| k.http.0.clone()).unwrap_or_default(),
        ..MetaNodeStatus::default()
    };
    match status {
        Ok(status) => {
            let meta = status.meta.unwrap_or_default();
            // The map lists only voters, so a learner's name and address come from its own status.
            if known.is_none() {
                line.name = status.name;
                line.address = status.address;
            }
            // The HTTP address is optional in `peers` of the configuration. If it is missing, take the
            // address from the server's own status.
            if line.http.is_empty() {
                line.http = status.http;
            }
            line.reachable = true;
            line.reason = status.reason;
            line.raft_state = meta.raft_state;
            line.term = Some(meta.term);
            line.last_log = Some(meta.last_log);
            line.applied = Some(meta.applied);
            line.snapshot = Some(meta.snapshot);
            line.disk_free = Some(meta.disk_free);
            line.disk_needed = Some(meta.disk_needed);
            line.disk_reserve = Some(meta.disk_reserve).filter(|reserve| *reserve > 0);
            line.request_rate = Some(meta.request_rate);
            line.resident_bytes = Some(status.resident_bytes);
            line.version = status.version;
            line.levels = Some(status.levels);
        }
        Err(e) => line.reason = e.to_string(),
    }
    line
}

/// The newest format level that every member knows (`None` unless all answer), and a note for the operator.
pub(super) fn levels_of(active: u16, meta: &[MetaNodeStatus]) -> (Option<u16>, Option<Finding>) {
    let known = || meta.iter().filter_map(|line| Some((line, line.levels?.last)));
    let newest = known().map(|(_, last)| last).max().unwrap_or(active);
    let oldest = known().map(|(_, last)| last).min().unwrap_or(active);
    let possible = (known().count() == meta.len()).then_some(oldest);
    if Level(active) < Level::SERVED {
        let what =
            format!("the cluster has format level {active}, so it only migrates, and serves no client");
        let finding = Finding::new(HealthCode::UpgradeNeeded, what, "run `pohmelfs cluster upgrade`");
        return (possible, Some(finding));
    }
    if newest <= active {
        return (possible, None);
    }
    let older = Vec::from_iter(known().filter(|(_, last)| *last < newest).map(|(line, _)| line));
    let note = if older.is_empty() {
        Finding::new(
            HealthCode::UpgradeUnfinished,
            format!("format level {newest} is known to every metadata server that answers"),
            "`pohmelfs cluster upgrade` raises it, and from then on older programs cannot come back",
        )
    } else {
        let names = Vec::from_iter(older.iter().map(|line| line.name.as_str()));
        Finding::new(
            HealthCode::UpgradeUnfinished,
            format!("an older program runs on {}", names.join(", ")),
            format!(
                "the cluster works at format level {active} until they are upgraded too and `pohmelfs \
                     cluster upgrade` has raised it"
            ),
        )
    };
    (possible, Some(note.on(older.iter().map(|line| line.node))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::MemberStatus;

    #[test]
    fn a_follower_that_a_new_leader_has_not_reached_does_not_lack_the_whole_log() {
        let of = |matched, last_log| {
            let node = NodeId(2);
            let members = vec![MemberStatus { node, matched: Some(matched), ..Default::default() }];
            let leader = MetaStatus { last_log: 687, members, ..Default::default() };
            lag(&MetaNodeStatus { node, last_log, ..Default::default() }, &leader)
        };
        assert_eq!(of(0, Some(442)), Some(245));
        assert_eq!(of(0, None), None, "nobody knows its log");
        assert_eq!(of(0, Some(0)), Some(687), "its disk is empty");
        assert_eq!(of(600, None), Some(87));
        assert_eq!(of(221, Some(442)), Some(245), "the leader still searches");
    }
}

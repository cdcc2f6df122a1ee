//! Decides by the status of a cluster whether servers may stop now, as an upgrade asks.
//!
//! Holds: a harm that the cluster's policies and servers cannot avoid, as with a single server, forbids
//! nothing. The status of the previous release is enough, because its servers answer during an upgrade.
//! Not here: the verdict on blocks and writes, which the status brings (`meta/survival`).

use crate::types::NodeId;
use crate::wire::health::HealthCode;
use crate::wire::status::{ClusterStatus, MetaNodeStatus};

/// What stopping all of `nodes` would break, if anything.
pub(super) fn objection_to_stop(status: &ClusterStatus, nodes: &[NodeId]) -> Option<String> {
    if status.leader.is_none() {
        return Some("no metadata leader is known".into());
    }
    let risk = status.findings.iter().find(|finding| match finding.code() {
        HealthCode::SitesAtRisk | HealthCode::SitesCatchingUp => true,
        code => code.is_risk() && finding.nodes.iter().any(|node| nodes.contains(node)),
    });
    harm_to_majority(status, nodes).or(risk.map(|finding| finding.what.clone()))
}

/// Why a server does not do its whole part yet, if it does not.
pub(super) fn arrears(status: &ClusterStatus, node: NodeId) -> Option<String> {
    if let Some(server) = status.data.iter().find(|server| server.node == node) {
        let has_all = server.answers() && server.compared == Some(true) && server.lacking == 0;
        return (!has_all).then(|| format!("{} may lack blocks", server.name));
    }
    match status.meta.iter().find(|server| server.node == node) {
        Some(server) if server.is_voter() && !is_in_step(status, server, &[]) => {
            Some(format!("{} is not in step with the other voters", server.name))
        }
        Some(_) => None,
        None => Some(format!("node {node} is no member")),
    }
}

/// A status does not name this risk, because each voter that is away has a finding of its own.
fn harm_to_majority(status: &ClusterStatus, gone: &[NodeId]) -> Option<String> {
    let voters = Vec::from_iter(status.meta.iter().filter(|server| server.is_voter()));
    let needed = voters.len() / 2 + 1;
    let left = Vec::from_iter(voters.iter().copied().filter(|server| !gone.contains(&server.node)));
    if left.len() == voters.len() || left.len() < needed {
        return None;
    }
    let has_room = |server: &MetaNodeStatus| server.disk_free >= server.disk_reserve;
    let takes_changes =
        voters.iter().filter(|server| server.may_vote() && has_room(server)).count() >= needed;
    let (able, unable): (Vec<_>, Vec<_>) = left
        .into_iter()
        .partition(|server| is_in_step(status, server, gone) && (has_room(server) || !takes_changes));
    (able.len() < needed).then(|| {
        let names = Vec::from_iter(unable.iter().map(|server| &server.name[..])).join(" and ");
        format!("the other metadata servers would be no majority, with {names} away, behind or full")
    })
}

/// A bad link to one of the servers that are `gone` no longer matters.
fn is_in_step(status: &ClusterStatus, voter: &MetaNodeStatus, gone: &[NodeId]) -> bool {
    let holds_back = status.findings.iter().any(|finding| {
        finding.nodes.contains(&voter.node)
            && match finding.code() {
                HealthCode::MetaServerBehind => true,
                HealthCode::MetaLinkDown | HealthCode::MetaLinkDropsEntries => {
                    !finding.nodes.iter().any(|node| gone.contains(node))
                }
                _ => false,
            }
    });
    voter.may_vote() && voter.reason.is_empty() && !holds_back
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::health::Finding;
    use crate::wire::status::states::MemberRole;

    /// A voter is `u`p, `d`own or `f`ull. The first one is to stop, with the data server 101.
    fn may_stop(voters: &str, findings: &[(HealthCode, &[u64])]) -> bool {
        let meta = (1..).zip(voters.chars()).map(|(id, state)| MetaNodeStatus {
            node: NodeId(id),
            role: MemberRole::Voter,
            reachable: state != 'd',
            disk_free: Some(if state == 'f' { 0 } else { 9 }),
            disk_reserve: Some(1),
            ..Default::default()
        });
        let finding = |(code, nodes): &(HealthCode, &[u64])| {
            Finding::new(*code, "what", "hint").on(nodes.iter().copied().map(NodeId))
        };
        let status = ClusterStatus { leader: Some(NodeId(1)), meta: meta.collect(), ..Default::default() };
        let status = status.with_findings(findings.iter().map(finding).collect());
        objection_to_stop(&status, &[NodeId(1), NodeId(101)]).is_none()
    }

    #[test]
    fn a_voter_stops_only_if_the_rest_is_a_majority_or_never_could_be() {
        for voters in ["u", "uu", "uuu", "duu", "uuuud", "fff"] {
            assert!(may_stop(voters, &[]), "{voters}");
        }
        for voters in ["uud", "uuf", "uuudd"] {
            assert!(!may_stop(voters, &[]), "{voters}");
        }
        assert!(!may_stop("uuu", &[(HealthCode::MetaServerBehind, &[3])]));
        assert!(!may_stop("uuu", &[(HealthCode::MetaLinkDown, &[2, 3])]));
        assert!(may_stop("uuu", &[(HealthCode::MetaLinkDown, &[1, 3])]));
    }

    #[test]
    fn a_risk_forbids_the_stop_of_its_servers_unless_it_was_chosen() {
        assert!(!may_stop("uuu", &[(HealthCode::RedundancyExhausted, &[101, 102])]));
        assert!(!may_stop("uuu", &[(HealthCode::SitesCatchingUp, &[])]));
        assert!(may_stop(
            "uuu",
            &[(HealthCode::RedundancyExhausted, &[102]), (HealthCode::ChosenRisk, &[101])]
        ));
    }
}

//! What one metadata server has lately seen of other servers, and what follows from the observations of all.
//!
//! Observations travel between metadata servers as further keys of their status.
//! Holds: of two observations of the same thing, the younger one counts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::health::{WRITES_WAIT, name_of};
use crate::types::{GroupId, NodeId};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::sites::SitesView;
use crate::wire::status::{MetaNodeStatus, ServerStatus};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Observations {
    /// The metadata servers that have not answered this one for some seconds.
    pub(super) unreached: Vec<NodeId>,
    /// On the leader: the voters that have lacked a committed entry for too long, with the seconds.
    pub(super) behind: Vec<(NodeId, u64)>,
    /// The data servers that have called, with the milliseconds since their last call.
    pub(super) called_ms_ago: Vec<(NodeId, u64)>,
    /// On the leader: the silent data servers that it has never heard, with the blocks of their groups.
    pub(super) unheard: Vec<(NodeId, u64)>,
    /// On the leader: the data servers that have failed to fetch blocks, with the groups of these blocks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) unfetched: Vec<(NodeId, Vec<GroupId>)>,
    /// On the leader: the stayers that moving groups had before their moves.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) origins: Vec<(GroupId, Vec<NodeId>)>,
    /// On the leader of a cluster with sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sites: Option<SitesView>,
    /// True if this server is not ready only because it hears no leader.
    pub(super) is_cut_off: bool,
    /// The failed checks that data servers have reported to this server as the leader, each with its sender.
    pub(super) reported: Vec<(NodeId, Finding)>,
}

/// The status that a server sends to another one.
#[derive(Serialize)]
pub(super) struct ForPeer {
    #[serde(flatten)]
    pub(super) status: ServerStatus,
    #[serde(flatten)]
    pub(super) observations: Observations,
}

impl ForPeer {
    /// Reads the answer of another server.
    pub(super) fn parse(json: &str) -> serde_json::Result<Self> {
        let status = serde_json::from_str(json)?;
        // The status counts even if this program cannot read the observations of a newer one.
        let observations = serde_json::from_str(json).unwrap_or_default();
        Ok(Self { status, observations })
    }
}

/// The observations of the servers that have answered.
pub(super) type All = BTreeMap<NodeId, Observations>;

/// The version that each data server ran at its last call of any metadata server.
pub(super) fn programs(answers: &[&ServerStatus], all: &All) -> BTreeMap<NodeId, String> {
    let mut seen = Vec::new();
    for status in answers {
        let ages = all.get(&status.node).into_iter().flat_map(|observations| &observations.called_ms_ago);
        let ages: BTreeMap<NodeId, u64> = ages.copied().collect();
        for program in status.meta.iter().flat_map(|meta| &meta.programs) {
            seen.push((ages.get(&program.node).copied().unwrap_or(u64::MAX), program));
        }
    }
    seen.sort_by_key(|(age, _)| std::cmp::Reverse(*age));
    seen.into_iter().map(|(_, program)| (program.node, program.version.clone())).collect()
}

/// Names the voters that answer, but could not stand in for a lost one: they do not store what the leader
/// sends, or do not reach each other.
pub(super) fn reasons(meta: &[MetaNodeStatus], all: &All) -> Vec<Finding> {
    let voter = |node: NodeId| meta.iter().find(|m| m.node == node && m.reachable && m.is_voter());
    let mut reasons = Vec::new();
    for (seer, observations) in
        all.iter().filter_map(|(node, observations)| Some((voter(*node)?, observations)))
    {
        let name = name_of(seer);
        for (other, secs) in observations.behind.iter().filter_map(|(node, secs)| Some((voter(*node)?, secs)))
        {
            let what = format!("metadata server {} has been behind the leader for {secs} s", name_of(other));
            let hint = format!(
                "keep the others running; if its lag does not fall, look at its disk, at its link \
                         to {name}, and at the logs of both"
            );
            reasons.push(
                Finding::new(HealthCode::MetaServerBehind, what, hint).on([other.node]).causing(WRITES_WAIT),
            );
        }
        for other in observations.unreached.iter().filter_map(|node| voter(*node)) {
            let what = format!("metadata server {name} gets no answer from {}, which runs", name_of(other));
            let hint = "check the routes and firewalls between the two, and the address in `peers`";
            let reason = Finding::new(HealthCode::MetaLinkDown, what, hint).on([seer.node, other.node]);
            reasons.push(reason.causing("they could not elect a leader together"));
        }
    }
    reasons
}

/// Leaves one reason for each broken link. A voter without a link to the `leader` hears none and falls
/// behind, which needs no reasons of its own.
pub(super) fn fold_links(reasons: &mut Vec<Finding>, leader: Option<NodeId>) {
    let mut links = BTreeSet::new();
    reasons.retain(|reason| reason.code() != HealthCode::MetaLinkDown || links.insert(reason.nodes.clone()));
    let Some(leader) = leader else { return };
    let cut_off = BTreeSet::from_iter(links.iter().filter(|ends| ends.contains(&leader)).flatten());
    reasons.retain(|reason| {
        !matches!(reason.code(), HealthCode::MetaServerBehind | HealthCode::MetaServerCutOff)
            || !reason.nodes.iter().any(|node| cut_off.contains(node))
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::states::MemberRole;
    use crate::wire::status::{MetaStatus, ProgramStatus};

    #[test]
    fn the_program_of_a_data_server_is_that_of_its_last_call() {
        let data = NodeId(101);
        let saw = |node, version: &str| {
            let programs = vec![ProgramStatus { node: data, version: version.into(), ..Default::default() }];
            let meta = Some(MetaStatus { programs, ..Default::default() });
            ServerStatus { node: NodeId(node), meta, ..Default::default() }
        };
        let answers = [&saw(1, "new"), &saw(3, "silent"), &saw(2, "old")];
        let ago = |ms| Observations { called_ms_ago: vec![(data, ms)], ..Default::default() };
        assert_eq!(programs(&answers, &[(NodeId(1), ago(20)), (NodeId(2), ago(9000))].into())[&data], "new");
    }

    #[test]
    fn one_text_gives_both_the_status_and_the_observations() {
        let status = ServerStatus { name: "meta-2".into(), ..Default::default() };
        let observations = Observations { unreached: vec![NodeId(3)], ..Default::default() };
        let text = serde_json::to_string(&ForPeer { status: status.clone(), observations }).unwrap();
        assert_eq!(serde_json::from_str::<ServerStatus>(&text).unwrap(), status);
        assert_eq!(serde_json::from_str::<Observations>(&text).unwrap().unreached, [NodeId(3)]);
    }

    #[test]
    fn a_broken_link_is_one_reason() {
        let on =
            |code, nodes: &[u64]| Finding::new(code, "what", "hint").on(nodes.iter().copied().map(NodeId));
        let all = [
            on(HealthCode::MetaServerBehind, &[3]),
            on(HealthCode::MetaLinkDown, &[1, 2]),
            on(HealthCode::MetaServerCutOff, &[2]),
            on(HealthCode::MetaServerBehind, &[2]),
            on(HealthCode::MetaLinkDown, &[2, 1]),
        ];
        for (leader, count) in [(1, 2), (4, 4)] {
            let mut reasons = all.to_vec();
            fold_links(&mut reasons, Some(NodeId(leader)));
            assert_eq!(reasons, all[..count]);
        }
    }

    #[test]
    fn a_voter_that_answers_is_named_for_what_the_others_see_of_it() {
        let said = |is_third_up: bool| {
            let meta = [1, 2, 3].map(|node| MetaNodeStatus {
                node: NodeId(node),
                name: format!("meta-{node}"),
                role: MemberRole::Voter,
                reachable: node < 3 || is_third_up,
                ..Default::default()
            });
            let leader = Observations { behind: vec![(NodeId(3), 12)], ..Default::default() };
            let follower = Observations { unreached: vec![NodeId(3)], ..Default::default() };
            let all = [(NodeId(1), leader), (NodeId(2), follower)].into();
            Vec::from_iter(reasons(&meta, &all).into_iter().map(|reason| (reason.code(), reason.nodes)))
        };
        let both = [
            (HealthCode::MetaServerBehind, vec![NodeId(3)]),
            (HealthCode::MetaLinkDown, vec![NodeId(2), NodeId(3)]),
        ];
        assert_eq!(said(true), both);
        assert!(said(false).is_empty(), "a server that is down has a reason of its own");
    }
}

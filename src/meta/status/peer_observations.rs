//! What one metadata server has lately seen of other servers, and what follows from the observations of all.
//!
//! Observations travel between metadata servers as further keys of their status. An older program ignores
//! these keys, and sends none. Holds: of two observations of the same thing, the younger one counts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::health::name_of;
use super::sites::{meta_behind, unreached_meta};
use crate::types::{GroupId, NodeId};
use crate::wire::sites::SitesView;
use crate::wire::status::{Health, HealthReason, MetaNodeStatus, ServerStatus};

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
}

/// The status that a server sends to another one.
#[derive(Serialize)]
pub(super) struct ForPeer {
    #[serde(flatten)]
    pub(super) status: ServerStatus,
    #[serde(flatten)]
    pub(super) observations: Observations,
}

/// The observations of the servers that have answered.
pub(super) type All = BTreeMap<NodeId, Observations>;

/// The version that each data server ran at its last call of any metadata server.
pub(super) fn programs(answers: &[&ServerStatus], all: &All) -> BTreeMap<NodeId, String> {
    let mut seen = Vec::new();
    for status in answers {
        let ages = all.get(&status.node).into_iter().flat_map(|observations| &observations.called_ms_ago);
        let ages: BTreeMap<NodeId, u64> = ages.copied().collect();
        // An older program tells no ages. Data servers call the leader most often.
        let leads = status.meta.as_ref().is_some_and(|meta| meta.leader == Some(status.node));
        for program in status.meta.iter().flat_map(|meta| &meta.programs) {
            seen.push((ages.get(&program.node).copied().unwrap_or(u64::MAX), !leads, program));
        }
    }
    seen.sort_by_key(|(age, follows, _)| std::cmp::Reverse((*age, *follows)));
    seen.into_iter().map(|(.., program)| (program.node, program.version.clone())).collect()
}

/// Names the voters that answer, but could not stand in for a lost one: they do not store what the leader
/// sends, or do not reach each other.
pub(super) fn reasons(meta: &[MetaNodeStatus], all: &All) -> Vec<HealthReason> {
    let voter = |node: NodeId| meta.iter().find(|m| m.node == node && m.reachable && m.is_voter());
    let mut reasons = Vec::new();
    let mut add = |what, hint: &str| {
        reasons.push(HealthReason { health: Health::Degraded, what, hint: hint.to_owned() });
    };
    for (seer, observations) in
        all.iter().filter_map(|(node, observations)| Some((voter(*node)?, observations)))
    {
        let seer = name_of(seer);
        for (other, secs) in observations.behind.iter().filter_map(|(node, secs)| Some((voter(*node)?, secs)))
        {
            add(
                format!("{} for {secs} s", meta_behind(&name_of(other))),
                &format!(
                    "keep the others running: if one stops, writes wait for this server. If its lag does not fall, \
                     look at its disk, at its link to {seer}, and at the logs of both"
                ),
            );
        }
        for other in observations.unreached.iter().filter_map(|node| voter(*node)) {
            add(
                unreached_meta(&seer, &name_of(other)),
                "repair the network between the two, or the address in `peers`: they could not elect a leader together",
            );
        }
    }
    reasons
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::{MetaStatus, ProgramStatus};

    #[test]
    fn the_program_of_a_data_server_is_that_of_its_last_call() {
        let data = NodeId(101);
        let saw = |node, version: &str| {
            let programs = vec![ProgramStatus { node: data, version: version.into(), ..Default::default() }];
            let meta = Some(MetaStatus { programs, leader: Some(NodeId(3)), ..Default::default() });
            ServerStatus { node: NodeId(node), meta, ..Default::default() }
        };
        let answers = [&saw(1, "new"), &saw(3, "the leader's"), &saw(2, "old")];
        let ago = |ms| Observations { called_ms_ago: vec![(data, ms)], ..Default::default() };
        assert_eq!(programs(&answers, &[(NodeId(1), ago(20)), (NodeId(2), ago(9000))].into())[&data], "new");
        assert_eq!(programs(&answers, &All::new())[&data], "the leader's");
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
    fn a_voter_that_answers_is_named_for_what_the_others_see_of_it() {
        let said = |is_third_up: bool| {
            let meta = [1, 2, 3].map(|node| MetaNodeStatus {
                node: NodeId(node),
                name: format!("meta-{node}"),
                role: "voter".into(),
                reachable: node < 3 || is_third_up,
                ..Default::default()
            });
            let leader = Observations { behind: vec![(NodeId(3), 12)], ..Default::default() };
            let follower = Observations { unreached: vec![NodeId(3)], ..Default::default() };
            let all = [(NodeId(1), leader), (NodeId(2), follower)].into();
            Vec::from_iter(reasons(&meta, &all).into_iter().map(|reason| reason.what))
        };
        let both = [
            "metadata server meta-3 has been behind the leader for 12 s",
            "metadata server meta-2 gets no answer from meta-3, which runs",
        ];
        assert_eq!(said(true), both);
        assert!(said(false).is_empty(), "a server that is down has a reason of its own");
    }
}

//! Whether the metadata servers work as one: they have a leader, it commits entries, and their states are
//! equal.
//!
//! Holds: a server counts as the leader only if it does not deny that itself.

use std::time::Duration;

use super::peer_observations;
use crate::runtime::Instant;
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::status::{MetaStatus, ServerStatus};

/// The cluster is down once an entry has waited this long for a majority. A busy disk may take seconds.
const COMMIT_PATIENCE: Duration = Duration::from_secs(10);

/// The leader of the newest term that any of the servers follows.
pub(super) fn leader(answers: &[&ServerStatus]) -> Option<NodeId> {
    let views = || answers.iter().filter_map(|status| Some((status.node, status.meta.as_ref()?)));
    let denies = |leader, term| {
        views().any(|(node, meta)| node == leader && meta.term >= term && meta.leader != Some(leader))
    };
    let named = views().filter_map(|(_, meta)| Some((meta.term, meta.leader?)));
    named.filter(|(term, leader)| !denies(*leader, *term)).max().map(|(_, leader)| leader)
}

/// The server that should describe the cluster instead of `own`, if that one is not ready and has an outdated
/// map. The epoch grows with each hop, so no request goes round in a circle.
pub(super) fn better_informed(own: &ServerStatus, answers: &[&ServerStatus]) -> Option<NodeId> {
    let epoch = |status: &ServerStatus| status.meta.as_ref().map_or(0, |meta| meta.epoch);
    let ready = answers.iter().filter(|other| other.ready && other.cluster == own.cluster);
    let (newest, node) = ready.map(|other| (epoch(other), other.node)).max()?;
    (!own.ready && newest > epoch(own)).then_some(node)
}

/// The leader, if it reaches a server that `own` does not. It should describe the cluster then, so that all
/// give one verdict. A leader that is ready passes the request to nobody.
pub(super) fn better_connected(
    own: &ServerStatus,
    answers: &[&ServerStatus],
    seen: &peer_observations::All,
) -> Option<NodeId> {
    let leader = leader(answers)?;
    let is_ready = answers.iter().any(|status| status.node == leader && status.ready);
    let of_leader = &seen.get(&leader)?.unreached;
    let reaches_more = seen.get(&own.node)?.unreached.iter().any(|node| !of_leader.contains(node));
    (is_ready && reaches_more).then_some(leader)
}

/// Names each pair of servers whose states differ at the same log index.
pub(super) fn of_states(answers: &[&ServerStatus]) -> Vec<Finding> {
    let states = answers.iter().filter_map(|status| Some((*status, status.meta.as_ref()?)));
    let states: Vec<_> = states.filter(|(_, meta)| !meta.state_hash.is_empty()).collect();
    let pairs = (0..states.len()).flat_map(|second| (0..second).map(move |first| (first, second)));
    let differing =
        pairs.map(|(first, second)| (states[first], states[second])).filter(|((_, one), (_, other))| {
            one.state_hash_at == other.state_hash_at && one.state_hash != other.state_hash
        });
    let dump =
        |of: &ServerStatus| format!("`pohmelfs dump --from {} --as-it-is {}.dump`", of.address, of.name);
    let reasons = differing.map(|((one, meta), (other, _))| {
        Finding::new(
            HealthCode::StatesDiffer,
            format!(
                "metadata servers {} and {} have different states at log index {}",
                one.name, other.name, meta.state_hash_at
            ),
            format!(
                "save both states with {} and {}, then stop the server that differs from the majority, \
                 move its directory away, and start it again",
                dump(one),
                dump(other)
            ),
        )
        .on([one.node, other.node])
    });
    reasons.collect()
}

/// Notices a leader whose followers answer, but store nothing. Keeps the leader's commit index, and the time
/// since which a later entry has been seen waiting.
#[derive(Default)]
pub(super) struct Commits(Option<(u64, Instant)>);

impl Commits {
    /// Notes the status of the leader. Returns a reason if the log has stood still for too long.
    pub(super) fn look(&mut self, leader: Option<&MetaStatus>, now: Instant) -> Option<Finding> {
        let MetaStatus { committed, last_log, .. } = *leader?;
        // An election is no progress, and the next leader may know a lower commit index at first.
        let before = self.0.take().filter(|(index, _)| *index >= committed);
        if committed >= last_log {
            return None;
        }
        let (_, since) = self.0.insert(before.unwrap_or((committed, now)));
        let waited = now.saturating_duration_since(*since);
        (waited >= COMMIT_PATIENCE).then(|| {
            Finding::new(
                HealthCode::CommitsStalled,
                format!(
                    "no majority of the metadata servers has stored an update for {} s",
                    waited.as_secs()
                ),
                "look at the disks and the logs of the servers with a lag",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(node: u64, meta: MetaStatus) -> ServerStatus {
        ServerStatus {
            node: NodeId(node),
            name: format!("meta-{node}"),
            meta: Some(meta),
            ..Default::default()
        }
    }

    #[test]
    fn a_server_that_denies_leading_is_not_the_leader() {
        let follows = |node, term, leader: Option<u64>| {
            server(node, MetaStatus { term, leader: leader.map(NodeId), ..Default::default() })
        };
        assert_eq!(leader(&[&follows(1, 5, Some(2)), &follows(2, 5, None)]), None);
        assert_eq!(leader(&[&follows(1, 5, None), &follows(3, 5, Some(2))]), Some(NodeId(2)));
        assert_eq!(leader(&[&follows(1, 5, Some(1)), &follows(3, 6, Some(3))]), Some(NodeId(3)));
    }

    #[test]
    fn a_server_that_was_left_behind_lets_another_describe_the_cluster() {
        let at = |node, epoch, ready| ServerStatus {
            ready,
            ..server(node, MetaStatus { epoch, ..Default::default() })
        };
        let own = at(1, 5, false);
        let newer = at(2, 6, true);
        assert_eq!(better_informed(&own, &[&own, &newer, &at(3, 7, false)]), Some(NodeId(2)));
        assert_eq!(better_informed(&at(1, 5, true), &[&newer]), None);
        assert_eq!(better_informed(&at(1, 6, false), &[&newer]), None);
        let foreign = ServerStatus { cluster: Some("another".into()), ..newer };
        assert_eq!(better_informed(&own, &[&foreign]), None);
    }

    #[test]
    fn states_are_compared_only_at_the_same_index() {
        let has = |node, state_hash_at, hash: &str| {
            server(node, MetaStatus { state_hash_at, state_hash: hash.into(), ..Default::default() })
        };
        assert_eq!(of_states(&[&has(1, 7, "a"), &has(2, 7, "a"), &has(3, 8, "b")]), []);
        let said = of_states(&[&has(1, 7, "a"), &has(2, 8, "c"), &has(3, 7, "b")]);
        std::assert_matches!(&said[..], [reason] if reason.nodes == [1, 3].map(NodeId), "{said:?}");
    }

    #[test]
    fn a_log_is_stuck_only_while_the_same_entry_waits() {
        let mut commits = Commits::default();
        let began = crate::runtime::now();
        let looks = [(0, 5, 5), (1, 5, 5), (2, 5, 6), (3, 6, 9), (4, 6, 9), (5, 9, 9)];
        let stuck = looks.map(|(step, committed, last_log)| {
            let leader = MetaStatus { committed, last_log, ..Default::default() };
            commits.look(Some(&leader), began + COMMIT_PATIENCE * step).is_some()
        });
        assert_eq!(stuck, [false, false, false, false, true, false]);
    }

    #[test]
    fn an_election_does_not_restart_the_time_of_a_stuck_log() {
        let mut commits = Commits::default();
        let began = crate::runtime::now();
        let mut is_stuck = |quarters, committed: Option<u64>| {
            let leader =
                committed.map(|committed| MetaStatus { committed, last_log: 9, ..Default::default() });
            commits.look(leader.as_ref(), began + COMMIT_PATIENCE * quarters / 4).is_some()
        };
        assert!(!is_stuck(0, Some(6)) && !is_stuck(2, None) && !is_stuck(3, Some(5)));
        assert!(is_stuck(4, Some(6)) && !is_stuck(5, Some(7)));
    }
}

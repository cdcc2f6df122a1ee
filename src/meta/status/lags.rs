//! For how long a metadata server has been behind. The number of missing entries says little: in a quiet
//! cluster, a server that stores nothing any more lacks only a few.
//!
//! Holds: the cause does not matter. A disk, a link, a snapshot that cannot be sent and a state that does not
//! apply all show here.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::raft::{RaftState, RaftStatus};
use crate::runtime::Instant;
use crate::types::{LogIndex, NodeId};

/// A server counts as behind once it has lacked an entry for this long.
const PATIENCE: Duration = Duration::from_secs(7);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Store,
    Apply,
}

/// For each server and step, an entry that awaits the step, and since when.
#[derive(Default)]
pub(super) struct Lags(BTreeMap<(NodeId, Step), (LogIndex, Instant)>);

impl Lags {
    /// Notes how far this server has applied the log and, if it leads, how far the voters have stored it.
    /// Returns those that are behind, with the time.
    ///
    /// An entry need not be committed to await storing, because the voter may be what it lacks for a
    /// majority. That voter may also be the leader.
    pub(super) fn look(&mut self, raft: &RaftStatus, now: Instant) -> BTreeMap<NodeId, Duration> {
        let is_watched = |node| raft.state == RaftState::Leader && raft.voters.contains(node);
        let voters = raft.matched.iter().filter(|(node, _)| is_watched(*node));
        let stored = voters.map(|(node, has)| ((*node, Step::Store), *has, raft.last_log));
        let applied = ((raft.node, Step::Apply), raft.applied, raft.committed);
        let lacking = stored.chain([applied]).filter(|(_, has, goal)| has < goal);
        let awaited = lacking.map(|(key, has, goal)| {
            let before = self.0.get(&key).filter(|(awaited, _)| has < *awaited);
            (key, before.copied().unwrap_or((goal, now)))
        });
        self.0 = awaited.collect();
        let ages =
            self.0.iter().map(|((node, _), (_, since))| (*node, now.saturating_duration_since(*since)));
        ages.filter(|(_, age)| *age >= PATIENCE).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_behind_by_the_age_of_what_it_lacks_and_not_by_the_amount() {
        let mut lags = Lags::default();
        let began = crate::runtime::now();
        let mut behind = |step: u32, committed, applied, [second, third]: [u64; 2]| {
            let raft = RaftStatus {
                node: NodeId(1),
                state: RaftState::Leader,
                term: 1,
                leader: Some(NodeId(1)),
                last_log: LogIndex(committed),
                committed: LogIndex(committed),
                applied: LogIndex(applied),
                purged: LogIndex(0),
                snapshot: LogIndex(0),
                members: BTreeMap::new(),
                voters: [1, 2, 3].map(NodeId).into(),
                matched: [(2, second), (3, third), (4, 0)].map(|(n, has)| (NodeId(n), LogIndex(has))).into(),
                log_bytes: 0,
                failure: None,
            };
            Vec::from_iter(lags.look(&raft, began + PATIENCE * step).into_keys().map(|node| node.0))
        };
        assert!(behind(0, 9, 9, [9, 9]).is_empty() && behind(5, 10, 10, [10, 9]).is_empty());
        assert_eq!(behind(6, 10, 10, [10, 9]), [3], "one entry is enough, and a learner does not count");
        assert!(behind(7, 5000, 4000, [4000, 4000]).is_empty());
        assert_eq!(behind(8, 9000, 4999, [5000, 4500]), [1, 3], "only 2 has all of the last look");
    }
}

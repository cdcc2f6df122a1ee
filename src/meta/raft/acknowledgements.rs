//! How promptly each voter acknowledges the leader. Only a cluster with sites keeps track of this.
//!
//! A voter that answers heartbeats but stores nothing holds up its site as a dead one does. So each voter has
//! a *goal*: the commit index of the moment at which it reached its previous goal.
//! Not here: clocks; methods take `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{LogIndex, NodeId};

/// The voters in one term of this node as the leader.
#[derive(Debug)]
pub(super) struct Acknowledgements {
    pub(super) term: u64,
    pub(super) began: Instant,
    pub(super) voters: BTreeMap<NodeId, Voter>,
    /// When this leader last found that it has to keep the lead outside the leading site.
    pub(super) stayed: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Voter {
    /// For how long it has answered nothing, within this term.
    pub(super) unheard: Duration,
    goal: LogIndex,
    goal_set: Instant,
    /// For how long it has lacked its goal.
    overdue: Duration,
    /// How long it lacked its previous goal.
    took: Option<Duration>,
}

impl Voter {
    pub(super) const fn new(goal: LogIndex, now: Instant) -> Self {
        Self { unheard: Duration::ZERO, goal, goal_set: now, overdue: Duration::ZERO, took: None }
    }

    /// Notes that the voter has stored the log up to `matched`.
    pub(super) fn note(&mut self, matched: LogIndex, committed: LogIndex, now: Instant) {
        if matched >= self.goal {
            self.took = Some(self.overdue);
            self.goal = committed;
            self.goal_set = now;
        }
        self.overdue = now.saturating_duration_since(self.goal_set);
    }

    /// For how long the voter has been of no use.
    pub(super) fn silence(&self) -> Duration {
        self.unheard.max(self.overdue)
    }

    /// True if the voter answers, and stores what is committed, within `span`.
    pub(super) fn is_within(&self, span: Duration) -> bool {
        self.took.is_some_and(|took| took.max(self.silence()) < span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_lags_counts_as_silent_until_it_keeps_up() {
        let began = crate::runtime::now();
        let secs = Duration::from_secs;
        let mut voter = Voter::new(LogIndex(5), began);
        let looks = [(0, 0, 5), (1, 5, 90), (4, 6, 95), (8, 7, 99), (9, 90, 99), (10, 99, 99)];
        let seen = looks.map(|(second, matched, committed)| {
            voter.note(LogIndex(matched), LogIndex(committed), began + secs(second));
            (voter.silence().as_secs(), voter.is_within(secs(2)))
        });
        assert_eq!(seen, [(0, false), (0, true), (3, false), (7, false), (0, false), (0, true)]);
    }
}

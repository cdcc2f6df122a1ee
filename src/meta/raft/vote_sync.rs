//! How long the disk of the log takes, and what that means for elections.
//!
//! A vote is synced before it is sent or answered, but openraft's election timeout runs meanwhile. With slow
//! disks, the next election would begin before any has ended. Every election begins with a pre-vote. Holds: a
//! node neither asks for a pre-vote nor gives one while it stores a vote, nor for a moment afterwards. With a
//! quick disk, that moment ends before the shortest election timeout.
//!
//! `store` notes the writes; `network` and `peer` ask.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::raft::Timers;
use crate::runtime::{self, Instant};
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode};

/// A write that takes longer is a trouble. With syncs of 2 s, it waits for the sync before its own too.
const SLOW: Duration = Duration::from_millis(4500);
/// A slow write is reported until the next write, but no longer than this.
const TOLD_FOR: Duration = Duration::from_secs(30);

/// The latest writes of the log. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct VoteSync(Arc<Mutex<Writes>>);

#[derive(Debug, Default)]
struct Writes {
    /// Number of [`Ballot`]s.
    ballots: usize,
    /// When the latest write ended, and how long it took.
    write: Option<(Instant, Duration)>,
    /// The same for the latest vote, and a random part of 100.
    vote: Option<(Instant, Duration, u32)>,
}

/// A guard: while it exists, this node is deciding on a vote, or storing one.
pub(crate) struct Ballot(VoteSync);

impl Drop for Ballot {
    fn drop(&mut self) {
        self.0.0.lock().ballots -= 1;
    }
}

impl VoteSync {
    pub(crate) fn ballot(&self) -> Ballot {
        self.0.lock().ballots += 1;
        Ballot(self.clone())
    }

    /// A write that was queued at `began` is on the disk.
    pub(crate) fn written(&self, began: Instant) {
        let now = runtime::now();
        self.0.lock().write = Some((now, now.saturating_duration_since(began)));
    }

    /// Awaits `write`, which stores a vote.
    pub(crate) async fn of_vote<T>(&self, write: impl Future<Output = T>) -> T {
        let _ballot = self.ballot();
        let began = runtime::now();
        let outcome = write.await;
        self.written(began);
        let part = u32::try_from(runtime::random_below(100)).unwrap_or(0);
        self.0.lock().vote = Some((runtime::now(), began.elapsed(), part));
        outcome
    }

    /// True while an election in which this node has voted may still succeed.
    pub(crate) fn is_voting(&self, timers: &Timers) -> bool {
        self.waits(timers, Duration::ZERO)
    }

    /// True if this node may ask for pre-votes. After a split vote on slow disks, the timeouts of all
    /// candidates have run out, so a random wait takes their place.
    pub(crate) fn may_campaign(&self, timers: &Timers) -> bool {
        !self.waits(timers, timers.election_max * 2)
    }

    fn waits(&self, timers: &Timers, spread_max: Duration) -> bool {
        let writes = self.0.lock();
        writes.ballots > 0
            || writes.vote.is_some_and(|(ended, took, part)| {
                let spread = (took * 2).min(spread_max) * part / 100;
                ended.elapsed() < timers.election_min / 2 + took.min(timers.election_max) + spread
            })
    }

    /// How long the latest write took, unless that was long ago.
    pub(crate) fn latest(&self) -> Duration {
        let write = self.0.lock().write;
        write.filter(|(ended, _)| ended.elapsed() < TOLD_FOR).map_or(Duration::ZERO, |(_, took)| took)
    }

    pub(crate) fn trouble(&self, own: NodeId) -> Option<Finding> {
        let took = self.latest();
        (took > SLOW).then(|| {
            Finding::new(
                HealthCode::MetaDiskSlow,
                format!(
                    "the disk of metadata server {own} is slow: a write to its log took {} s",
                    took.as_secs()
                ),
                "take other load off that disk, or move the server's directory to a faster one",
            )
            .on([own])
            .causing("calls may time out if a sync takes more than 2 s")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_quick_vote_delays_no_election_and_a_slow_one_gets_its_time() {
        let vote_sync = VoteSync::default();
        let timers = Timers::default();
        vote_sync.of_vote(runtime::sleep(Duration::from_millis(20))).await;
        runtime::sleep(timers.election_min - Duration::from_millis(20)).await;
        assert!(!vote_sync.is_voting(&timers) && vote_sync.may_campaign(&timers));
        let slow = async {
            runtime::sleep(SLOW * 2).await;
            assert!(vote_sync.is_voting(&timers) && !vote_sync.may_campaign(&timers));
        };
        vote_sync.of_vote(slow).await;
        runtime::sleep(timers.election_max).await;
        assert!(vote_sync.is_voting(&timers) && vote_sync.trouble(NodeId(1)).is_some());
        runtime::sleep(timers.election_max * 3).await;
        vote_sync.written(runtime::now());
        assert!(vote_sync.may_campaign(&timers) && vote_sync.trouble(NodeId(1)).is_none());
    }
}

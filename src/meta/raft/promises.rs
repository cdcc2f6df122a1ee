//! How long this node is certain to lead. A lease lets a client rely on a record for a moment. The leader may
//! give a lease only for a time in which no other node can answer updates. Such a time is a *promise*.
//!
//! `meta::recalls` asks for a promise. After a follower has acknowledged its leader, it
//! votes for no other node for [`super::Timers::election_max`]. So if a majority has just acknowledged this
//! node, no other node is elected for that long. A promise always ends within that time. Three things could
//! end the term sooner, so each of them waits:
//!
//! - A hand-over waits until all promises are over. Nothing more is promised in that term.
//! - A vote of this node for another one waits as well.
//! - A voter that was restarted has forgotten whom it followed, so it neither votes nor campaigns at first
//!   (`quiet`).
//!
//! The timers of the nodes may differ. So each acknowledgement names the follower's `election_max`, and the
//! shortest one counts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use super::{Consensus, Timers, leader_of};
use crate::runtime::{self, Instant};
use crate::types::LogIndex;

/// After voters with this `election_max` have acknowledged this node, they elect no other node for this long,
/// by this node's clock. The time is a little shorter, because the voters' clocks may run a little faster.
fn covered(election_max: Duration) -> Duration {
    election_max - election_max / 32
}

/// See [`Timers::promise_max`].
fn promise_max(election_max: Duration) -> Duration {
    election_max * 3 / 4
}

impl Timers {
    /// Longest promise, and so the longest lease on a record. A promise must end within `covered()` after the
    /// last acknowledgement of a majority, and that acknowledgement is already a little old when the promise
    /// begins.
    #[must_use]
    pub fn promise_max(&self) -> Duration {
        promise_max(self.election_max)
    }
}

/// The promises of this node.
#[derive(Debug, Default)]
pub(super) struct Promises(Mutex<Promised>);

#[derive(Debug, Default)]
struct Promised {
    until: Option<Instant>,
    /// Number of [`Hold`]s. Each means that another node may lead soon, so nothing is promised while one
    /// exists.
    holds: usize,
    /// The last term in which this node began to hand over the lead, even if the hand-over failed.
    given_up: u64,
}

impl Promises {
    fn promise(&self, until: Instant, term: u64) -> bool {
        let mut promised = self.0.lock();
        if promised.holds > 0 || term <= promised.given_up {
            return false;
        }
        promised.until = promised.until.max(Some(until));
        true
    }

    /// Waits until all promises are over. Nothing more is promised until the returned [`Hold`] is dropped.
    pub(super) async fn over(&self) -> Hold<'_> {
        let until = {
            let mut promised = self.0.lock();
            promised.holds += 1;
            promised.until
        };
        // Make the `Hold` before the wait: if the caller gives up, the `Hold` is dropped, and promises are
        // allowed again.
        let hold = Hold(self);
        if let Some(until) = until {
            runtime::sleep_until(until).await;
        }
        hold
    }

    /// Notes that another node may begin to lead at any time, although this node still leads in `term`.
    /// Nothing more is promised in that term.
    pub(super) fn give_up(&self, term: u64) {
        let mut promised = self.0.lock();
        promised.given_up = promised.given_up.max(term);
    }
}

/// A guard: while it exists, this node makes no new promise.
#[derive(Debug)]
pub(super) struct Hold<'p>(&'p Promises);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.0.lock().holds -= 1;
    }
}

impl Consensus {
    /// Longest time for which [`Consensus::leads_until`] can be true.
    #[must_use]
    pub fn promise_max(&self) -> Duration {
        promise_max(self.shared.network.shortest_election_max())
    }

    /// Facts about consensus on this node that an operator should know.
    #[doc(hidden)]
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let (own, shortest) =
            (self.shared.config.timers.election_max, self.shared.network.shortest_election_max());
        let leads = self.leader().is_some_and(|leader| leader.node == self.node());
        Vec::from_iter((leads && shortest < own).then(|| {
            format!(
                "timers.election_ms_max is {} here, but leases are as short as with {}, because another metadata \
                 server has that value or an older program: give all of them the same timers",
                own.as_millis(),
                shortest.as_millis()
            )
        }))
    }

    /// True if no other node can lead before `until`, whatever happens: this node leads, and a majority has
    /// acknowledged that recently. False only means that this is not certain.
    #[must_use]
    pub fn leads_until(&self, until: Instant) -> bool {
        let Some(raft) = self.shared.raft.get() else { return false };
        let metrics = raft.metrics();
        let term = metrics.borrow_watched().current_term;
        // Note the promise before reading the state of raft. Then any hand-over or vote either waits for this
        // promise, or is seen below.
        if !self.shared.promises.promise(until, term) {
            return false;
        }
        let metrics = metrics.borrow_watched();
        let me = self.shared.config.node;
        let leads = leader_of(&metrics).is_some_and(|leader| leader.node == me && leader.term == term);
        let voters = || metrics.membership_config.voter_ids();
        let left = until.saturating_duration_since(runtime::now());
        let covered = covered(self.shared.network.shortest_election_max());
        leads
            && voters().any(|voter| voter == me.0)
            && (voters().count() == 1
                || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() + left < covered))
    }

    /// The highest commit index that this node has announced to a peer. While this node leads, no other node
    /// has applied an entry of this term beyond that index.
    #[must_use]
    pub fn announced(&self) -> LogIndex {
        LogIndex(self.shared.network.announced.load(Ordering::SeqCst))
    }

    /// Returns once all promises that this node made before its restart are over. The wait is needed because
    /// a node that is the only voter leads again at once, and must still keep those promises.
    pub async fn old_promises_over(&self) {
        let until = self.shared.quiet.began + promise_max(self.shared.quiet.span);
        if runtime::now() < until {
            runtime::sleep_until(until).await;
        }
    }

    /// Waits until this node may vote for another node. Nothing is promised until the returned [`Hold`] is
    /// dropped.
    pub(super) async fn may_vote(&self) -> Hold<'_> {
        runtime::sleep_until(self.shared.quiet.until()).await;
        self.shared.promises.over().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_hands_over_only_after_its_promises_have_ended() {
        let (promises, began) = (Promises::default(), runtime::now());
        drop(promises.over().await);
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert!(promises.promise(began + Duration::from_millis(100), 3));
        assert!(promises.promise(began + Duration::from_millis(50), 3));
        let hand_over = promises.over().await;
        assert_eq!(began.elapsed(), Duration::from_millis(100));
        assert!(!promises.promise(began + Duration::from_secs(1), 3), "it would not be kept");
        promises.give_up(3);
        drop(hand_over);
        assert!(!promises.promise(began + Duration::from_secs(1), 3), "the other one may still take over");
        assert!(promises.promise(began + Duration::from_secs(1), 4), "this node was elected anew");
    }
}

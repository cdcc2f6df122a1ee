//! The leader's lease: how long this node is certain to lead. A client may get a lease on a record only for a
//! time in which no other node can answer updates.
//!
//! `coherence/leases` asks. After a follower has acknowledged its leader, it votes for no other node for
//! [`Timers::election_max`]. So if a majority has just acknowledged this node, no other node is elected for
//! that long. Four things could end the term sooner, so each of them waits:
//!
//! - A transfer waits until the lease has ended. The lease is not extended in that term any more.
//!   openraft's own transfer, by a leader that is no voter any more, waits for `election_max`.
//! - A vote of this node for another one waits as well.
//! - So does its own request for votes. A follower grants that to its leader at any time, and is then free
//!   to elect any node.
//! - A restarted voter neither votes nor campaigns at first (`restart_delay`).
//!
//! The timers of the nodes may differ. So each acknowledgement names the follower's `election_max`, and the
//! shortest one counts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use crate::raft::{Consensus, Timers, leader_of};
use crate::runtime::{self, Instant};
use crate::types::LogIndex;
use crate::wire::health::{Finding, HealthCode};

/// After voters with this `election_max` have acknowledged this node, they elect no other node for this long,
/// by this node's clock. The time is a little shorter, because the voters' clocks may run a little faster.
fn covered(election_max: Duration) -> Duration {
    election_max - election_max / 32
}

/// See [`Timers::lease_max`].
fn lease_max(election_max: Duration) -> Duration {
    election_max * 3 / 4
}

impl Timers {
    /// The longest lease on a record. It must end within `covered()` after the last acknowledgement of a
    /// majority, which is already a little old when the lease begins.
    #[must_use]
    pub fn lease_max(&self) -> Duration {
        lease_max(self.election_max)
    }
}

/// Until when clients may rely on this node being the leader. Clones share the lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderLease(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    until: Option<Instant>,
    /// Number of [`Hold`]s. Each means that another node may lead soon, so the lease is not extended.
    holds: usize,
    /// The last term that this node has left by a campaign or a hand-over, even a failed one.
    given_up: u64,
}

impl LeaderLease {
    fn extend(&self, until: Instant, term: u64) -> bool {
        let mut state = self.0.lock();
        if state.holds > 0 || term <= state.given_up {
            return false;
        }
        state.until = state.until.max(Some(until));
        true
    }

    /// Waits until the lease has ended. It is not extended until the returned [`Hold`] is dropped.
    pub(crate) async fn over(&self) -> Hold<'_> {
        let until = {
            let mut state = self.0.lock();
            state.holds += 1;
            state.until
        };
        // Make the `Hold` before the wait: if the caller gives up, the `Hold` is dropped, and the lease can
        // be extended again.
        let hold = Hold(self);
        if let Some(until) = until {
            runtime::sleep_until(until).await;
        }
        hold
    }

    /// Waits until this node may ask for votes in `term`: the lease of its earlier terms has ended for good.
    pub(crate) async fn before_campaign(&self, term: u64) {
        self.give_up(term.saturating_sub(1));
        let until = self.0.lock().until;
        if let Some(until) = until.filter(|until| runtime::now() < *until) {
            runtime::sleep_until(until).await;
        }
    }

    /// Notes that another node may begin to lead at any time, although this node still leads in `term`.
    /// The lease is not extended in that term.
    pub(crate) fn give_up(&self, term: u64) {
        let mut state = self.0.lock();
        state.given_up = state.given_up.max(term);
    }
}

/// A guard: while it exists, the lease is not extended.
#[derive(Debug)]
pub(crate) struct Hold<'p>(&'p LeaderLease);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.0.lock().holds -= 1;
    }
}

impl Consensus {
    /// Longest time for which [`Consensus::leads_until`] can be true.
    #[must_use]
    pub fn lease_max(&self) -> Duration {
        lease_max(self.shared.network.shortest_election_max())
    }

    /// Facts about consensus on this node that an operator should know.
    #[must_use]
    pub fn notes(&self) -> Vec<Finding> {
        let own = self.shared.config.timers.election_max;
        let shortest = self.shared.network.shortest_election_max();
        let leads = self.leader().is_some_and(|leader| leader.node == self.node());
        let of_timers = (leads && shortest < own).then(|| {
            let what = format!(
                "timers.election_ms_max is {} here, but leases are as short as with {}, because another \
                 metadata server has that value",
                own.as_millis(),
                shortest.as_millis()
            );
            Finding::new(HealthCode::TimersDiffer, what, "give all of them the same timers")
        });
        of_timers.into_iter().chain(self.lone_founder_note()).collect()
    }

    /// True if no other node can lead before `until`, whatever happens: this node leads, and a majority has
    /// acknowledged that recently. False only means that this is not certain.
    #[must_use]
    pub fn leads_until(&self, until: Instant) -> bool {
        let Some(raft) = self.shared.raft.get() else { return false };
        let metrics = raft.metrics();
        let term = metrics.borrow_watched().current_term;
        // Extend first: then any transfer or vote either waits for `until`, or is seen below.
        if !self.shared.network.leader_lease.extend(until, term) {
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

    /// Returns once the leases that this node gave before its restart have ended. The wait is needed because
    /// a node that is the only voter leads again at once.
    pub async fn old_leases_over(&self) {
        let until = self.shared.restart_delay.began + lease_max(self.shared.restart_delay.span);
        if runtime::now() < until {
            runtime::sleep_until(until).await;
        }
    }

    /// Waits until this node may vote for another node. The lease is not extended while the [`Hold`] exists.
    pub(crate) async fn may_vote(&self) -> Hold<'_> {
        runtime::sleep_until(self.shared.restart_delay.until()).await;
        self.shared.network.leader_lease.over().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_hands_over_only_after_its_lease_has_ended() {
        let leader_lease = LeaderLease::default();
        let began = runtime::now();
        drop(leader_lease.over().await);
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert!(leader_lease.extend(began + Duration::from_millis(100), 3));
        assert!(leader_lease.extend(began + Duration::from_millis(50), 3));
        let hand_over = leader_lease.over().await;
        assert_eq!(began.elapsed(), Duration::from_millis(100));
        assert!(!leader_lease.extend(began + Duration::from_secs(1), 3), "it would not be kept");
        leader_lease.give_up(3);
        drop(hand_over);
        assert!(!leader_lease.extend(began + Duration::from_secs(1), 3), "the other one may still take over");
        assert!(leader_lease.extend(began + Duration::from_secs(1), 4), "this node was elected anew");
    }
}

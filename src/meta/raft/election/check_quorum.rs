//! CheckQuorum: a leader without a majority stops its heartbeats.
//!
//! A leader that has lost its majority, but still reaches some followers, would keep them from electing
//! another. So it falls silent for the time of an election, tries again for as long, and so on. openraft can
//! do that itself, but counts from the sending of the last acknowledged heartbeat, so a slow majority would
//! count as lost. Here the time counts from the first heartbeat after the last acknowledgement, so a leader
//! that has stood still speaks at once.
//!
//! `watch` notes the acknowledgements, `commit_stall` makes a leader resign, and `network` asks. Holds:
//! silence never endangers a lease, which rests on acknowledgements alone (`leader_lease`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::tolerance::EXTRA_MAX;
use crate::runtime::{self, Instant};

/// The acknowledgements of this node's latest term as the leader. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct CheckQuorum {
    election_max: Duration,
    term: Arc<Mutex<Option<Term>>>,
}

#[derive(Clone, Copy, Debug)]
struct Term {
    number: u64,
    /// When a majority last acknowledged something, or else when the term began.
    acknowledged: Instant,
    /// When the first heartbeat after that was due.
    asked: Option<Instant>,
    /// How long that acknowledgement took.
    lag: Duration,
    /// Until then, this node sends nothing as the leader.
    resigned_until: Option<Instant>,
    is_over: bool,
}

impl CheckQuorum {
    pub(crate) fn new(election_max: Duration) -> Self {
        Self { election_max, term: Arc::default() }
    }

    /// This node has won the term `number`, or a majority has acknowledged what it sent `lag` ago.
    pub(crate) fn note(&self, number: u64, lag: Duration) {
        let mut term = self.term.lock();
        let resigned_until = term.filter(|term| term.number == number).and_then(|term| term.resigned_until);
        let lag = lag.min(self.election_max * 2);
        *term = Some(Term {
            number,
            acknowledged: runtime::now(),
            asked: None,
            lag,
            resigned_until,
            is_over: false,
        });
    }

    fn of(&self, number: u64) -> Option<Term> {
        self.term.lock().filter(|term| term.number == number)
    }

    /// How long the leader of this term has waited for a majority.
    pub(crate) fn unheard(&self, number: u64) -> Duration {
        self.of(number).map_or(Duration::ZERO, |term| term.acknowledged.elapsed())
    }

    /// True if the leader of this term may send a heartbeat now.
    pub(crate) fn may_send_heartbeat(&self, number: u64) -> bool {
        let mut term = self.term.lock();
        let Some(term) = term.as_mut().filter(|term| term.number == number) else { return true };
        let waited = term.asked.get_or_insert_with(runtime::now).elapsed();
        let Some(overdue) = waited.checked_sub(self.election_max + term.lag) else { return true };
        // A follower campaigns after the leader's lease and its own timeout, each at most `election_max`.
        // Every second silence also outlasts the longest tolerance.
        let election = (self.election_max * 2).as_nanos();
        let extra = EXTRA_MAX.as_nanos();
        let at = overdue.as_nanos() % (election * 4 + extra);
        (election..election * 2).contains(&at) || at >= election * 3 + extra
    }

    /// Silences the leader of this term for `span`, so that the others elect another.
    pub(crate) fn resign(&self, number: u64, span: Duration) {
        if let Some(term) = self.term.lock().as_mut().filter(|term| term.number == number) {
            term.resigned_until = Some(runtime::now() + span);
        }
    }

    /// This node no longer leads. openraft lets the requests of the term finish, and repeated heartbeats
    /// would keep a follower from voting.
    pub(crate) fn step_down(&self, number: u64) {
        if let Some(term) = self.term.lock().as_mut().filter(|term| term.number == number) {
            term.is_over = true;
        }
    }

    /// True while the leader of this term may send neither heartbeats nor entries.
    pub(crate) fn has_resigned(&self, number: u64) -> bool {
        let is_silent = |term: Term| term.resigned_until.is_some_and(|until| runtime::now() < until);
        self.of(number).is_some_and(|term| term.is_over || is_silent(term))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_a_majority_is_silent_by_turns_and_a_slow_majority_gets_more_time() {
        let check_quorum = CheckQuorum::new(Duration::from_millis(400));
        for (lag, silent_from) in [(0, 400), (300, 700)] {
            check_quorum.note(3, Duration::from_millis(lag));
            let first = [(900, true), (silent_from - 10, true), (20, false), (780, false), (20, true)];
            for (wait, may) in
                first.into_iter().chain([(800, false), (3500, false), (100, true), (800, false)])
            {
                runtime::sleep(Duration::from_millis(wait)).await;
                assert_eq!(
                    (check_quorum.may_send_heartbeat(3), check_quorum.may_send_heartbeat(4)),
                    (may, true),
                    "{lag} {wait}"
                );
            }
        }
        check_quorum.resign(3, Duration::from_secs(1));
        check_quorum.note(3, Duration::ZERO);
        assert!(check_quorum.has_resigned(3) && !check_quorum.has_resigned(4));
        runtime::sleep(Duration::from_secs(1)).await;
        assert!(!check_quorum.has_resigned(3));
        check_quorum.step_down(3);
        assert!(check_quorum.has_resigned(3) && !check_quorum.has_resigned(4));
    }
}

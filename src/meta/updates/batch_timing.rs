//! Adaptive batching for the group commit: decides when queued operations are proposed as a log entry.
//!
//! An entry costs each of three servers a write, an fsync and some messages, however many operations it
//! holds. So `proposer` asks here before it makes an entry. A single caller never waits for others. Callers
//! that send their next request right after an answer all come back when an entry is done. If entries are
//! slow (a busy machine, a slow disk), the next entry waits for most of these callers. Without this wait, the
//! entry would hold only the first caller's operation, and the rest would need another entry.
//!
//! Holds: while operations are queued, either an entry is in flight or the wait has an end, so nothing waits
//! for ever.

use std::time::Duration;

use crate::runtime::Instant;

/// Maximum number of operations in one entry.
pub(crate) const ENTRY_OPS_MAX: usize = 512;
/// Maximum number of entries in flight. Two keep the disk busy while the network works; the others absorb a
/// burst.
const IN_FLIGHT_MAX: usize = 4;
/// A fraction, as (numerator, denominator). If N operations were recently in flight at the same time, the
/// next entry waits until this fraction of N is queued.
const COMPANY: (usize, usize) = (7, 8);
/// No entry waits unless so many operations were queued or in flight together. Two are usually a lone caller
/// and a background job, which does not come back.
const COMPANY_MIN: usize = 3;
/// Longest time that an entry waits for more operations. The timer of the runtime may fire up to a
/// millisecond late.
const PATIENCE: Duration = Duration::from_millis(1);
/// If the last entry took less than this, the next entry does not wait for more operations. Waiting would
/// gain little, and the timer is too coarse for such short times.
const ROUND_MIN: Duration = Duration::from_millis(1);

/// What to do with the queued operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchAction {
    /// Propose the queued operations now, as many as fit into one entry.
    Leaves,
    /// Wait until more operations are queued or an entry is done.
    Stays,
    /// Like `Stays`, but stop waiting at this time.
    StaysUntil(Instant),
}

/// The timing of one proposer.
#[derive(Default)]
pub(crate) struct Pace {
    entries_in_flight: usize,
    ops_in_flight: usize,
    /// The number of operations that were recently in flight at the same time.
    around: usize,
    /// True from a moment with [`COMPANY_MIN`] operations until one has waited alone in vain.
    has_company: bool,
    /// How long the last entry took.
    round: Duration,
    /// When the queue began to wait for more operations.
    since: Option<Instant>,
}

impl Pace {
    /// What to do with `queued` operations at `now`.
    pub(crate) fn next(&mut self, queued: usize, now: Instant) -> BatchAction {
        self.has_company |= self.ops_in_flight + queued >= COMPANY_MIN;
        if queued == 0 || self.entries_in_flight >= IN_FLIGHT_MAX {
            return BatchAction::Stays;
        }
        if self.entries_in_flight > 0 {
            // A further entry is worth its cost only if it is full, or holds at least as many operations as
            // are in flight.
            return if queued >= self.ops_in_flight.min(ENTRY_OPS_MAX) {
                BatchAction::Leaves
            } else {
                BatchAction::Stays
            };
        }
        let (part, whole) = COMPANY;
        let is_most = queued >= ENTRY_OPS_MAX || queued * whole >= self.around * part;
        if is_most || !self.has_company || self.round < ROUND_MIN {
            return BatchAction::Leaves;
        }
        let until = *self.since.get_or_insert(now) + PATIENCE;
        if now < until {
            return BatchAction::StaysUntil(until);
        }
        // The wait is over: stop expecting the callers that have not come back.
        self.around = queued;
        self.has_company = queued > 1;
        BatchAction::Leaves
    }

    /// Notes that an entry with `ops` operations was proposed.
    pub(crate) fn left(&mut self, ops: usize) {
        self.entries_in_flight += 1;
        self.ops_in_flight += ops;
        self.has_company |= self.ops_in_flight >= COMPANY_MIN;
        // `around` is the number of operations that the next entry expects. It shrinks slowly, so that
        // callers that were late once are still expected.
        self.around = self.ops_in_flight.max(self.around - self.around / 16);
        self.since = None;
    }

    /// Notes that an entry with `ops` operations is done or has failed. `took` is the time since its
    /// proposal.
    pub(crate) fn done(&mut self, ops: usize, took: Duration) {
        self.entries_in_flight -= 1;
        self.ops_in_flight -= ops;
        self.round = took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;

    const SLOW: Duration = Duration::from_millis(3);

    #[test]
    fn an_entry_leaves_at_once_if_none_is_in_flight_and_otherwise_when_it_is_large() {
        let now = runtime::now();
        let mut pace = Pace::default();
        assert_eq!(pace.next(0, now), BatchAction::Stays, "nothing to propose");
        assert_eq!(pace.next(1, now), BatchAction::Leaves, "one caller waits for nobody");
        pace.left(8);
        assert_eq!(pace.next(7, now), BatchAction::Stays, "more gathers meanwhile");
        assert_eq!(pace.next(8, now), BatchAction::Leaves);
        pace.left(2 * ENTRY_OPS_MAX);
        assert_eq!(
            pace.next(ENTRY_OPS_MAX, now),
            BatchAction::Leaves,
            "a full entry has nothing to wait for"
        );
        pace.left(1);
        pace.left(1);
        assert_eq!(pace.next(ENTRY_OPS_MAX, now), BatchAction::Stays);
    }

    #[test]
    fn after_a_slow_entry_the_next_one_waits_for_returning_callers() {
        let now = runtime::now();
        let mut pace = Pace::default();
        pace.left(16);
        pace.done(16, SLOW);
        assert_eq!(pace.next(1, now), BatchAction::StaysUntil(now + PATIENCE));
        assert_eq!(
            pace.next(12, now + PATIENCE / 2),
            BatchAction::StaysUntil(now + PATIENCE),
            "the wait does not begin again"
        );
        assert_eq!(pace.next(14, now + PATIENCE / 2), BatchAction::Leaves);
        pace.left(14);
        pace.done(14, Duration::from_micros(300));
        assert_eq!(pace.next(1, now), BatchAction::Leaves, "a fast round is not worth a wait");
    }

    #[test]
    fn a_lone_caller_does_not_wait_for_a_background_job() {
        let mut pace = Pace::default();
        pace.left(2);
        pace.done(2, SLOW);
        assert_eq!(pace.next(1, runtime::now()), BatchAction::Leaves);
    }

    /// Three callers that are out of step have only two operations in flight, and one in the queue.
    #[test]
    fn three_callers_wait_for_each_other_until_one_is_alone() {
        let mut pace = Pace::default();
        let now = runtime::now();
        (0..2).for_each(|_| pace.left(1));
        assert_eq!(pace.next(1, now), BatchAction::Stays);
        (0..2).for_each(|_| pace.done(1, SLOW));
        assert_eq!(pace.next(1, now), BatchAction::StaysUntil(now + PATIENCE));
        assert_eq!(pace.next(1, now + PATIENCE), BatchAction::Leaves);
        pace.left(2);
        pace.done(2, SLOW);
        assert_eq!(pace.next(1, now + SLOW), BatchAction::Leaves);
    }

    /// Callers that went away cost the others only one useless wait.
    #[test]
    fn callers_that_do_not_return_are_waited_for_once() {
        let now = runtime::now();
        let mut pace = Pace::default();
        pace.left(16);
        pace.done(16, SLOW);
        assert_eq!(pace.next(3, now), BatchAction::StaysUntil(now + PATIENCE));
        assert_eq!(pace.next(3, now + PATIENCE), BatchAction::Leaves);
        pace.left(3);
        pace.done(3, SLOW);
        assert_eq!(pace.next(3, now + SLOW), BatchAction::Leaves);
    }

    /// Queued operations never wait for ever: in any sequence of events, either an entry is in flight or the
    /// wait has a time limit.
    #[test]
    fn queued_operations_never_wait_for_ever() {
        let mut pace = Pace::default();
        let mut now = runtime::now();
        let mut state = 1_u64;
        let mut queued = 0;
        let mut flying = Vec::new();
        let mut below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).unwrap() % bound
        };
        for _ in 0..20_000 {
            now += Duration::from_micros(below(900) as u64);
            queued += if below(3) == 0 { below(40) } else { 0 };
            if below(3) == 0 && !flying.is_empty() {
                let ops = flying.swap_remove(below(flying.len()));
                pace.done(ops, Duration::from_micros(below(4000) as u64));
            }
            match pace.next(queued, now) {
                BatchAction::Leaves => {
                    pace.left(queued);
                    flying.push(std::mem::take(&mut queued));
                }
                BatchAction::Stays => assert!(queued == 0 || !flying.is_empty()),
                BatchAction::StaysUntil(until) => {
                    assert!(until > now);
                    assert_eq!(pace.next(queued, until), BatchAction::Leaves);
                    pace.left(queued);
                    flying.push(std::mem::take(&mut queued));
                }
            }
        }
    }
}

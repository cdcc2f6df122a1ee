//! Turns the requests of clients into deterministic commands. All copies of a replicated state machine must
//! compute the same result, so the leader reads the clock, and puts the time into the command.
//!
//! The leader calls this module before it proposes.
//! Holds: everything that depends on a clock is decided here, once; each command has a later time than the
//! previous one, even across a change of leader. (Inode, session and group ids come from counters in the
//! replicated state. Block ids come from the writers of the blocks.)

use std::time::Duration;

use crate::namespace::{Command, Op};
use crate::runtime::Instant;
use crate::types::{Timestamp, Update};
use crate::wire::message::UpdateRequest;

/// While the newest time is ahead of the clock, the times of commands advance this many times slower than the
/// clock. So later changes still get later times, and the clock catches up.
const SLOWER: u32 = 2;
/// A smaller lead over the clock is not worth a command, because the dates of versions have milliseconds.
const LEAD_MS_MIN: u64 = 1;

/// Gives commands their times.
#[derive(Debug, Default)]
pub struct Prepare {
    /// The timestamp of the newest command. `given` says when that timestamp was given out, by the monotonic
    /// clock.
    newest: Timestamp,
    given: Option<Instant>,
}

impl Prepare {
    /// Prepares the times of the next commands. `clock` is what the wall clock says, `seen` the newest time
    /// in the state. If the clock was set back, or the clock of another leader was ahead, `seen` is ahead of
    /// `clock`. Then times go on from `seen`, at a slower pace, until the clock has caught up.
    pub fn begin(&mut self, clock: Timestamp, seen: Timestamp, now: Instant) {
        if seen > self.newest {
            // Another leader gave out `seen`, at an unknown moment. So count from now.
            self.newest = seen;
            self.given = Some(now);
        }
        let passed = self.given.map_or(Duration::ZERO, |given| now.saturating_duration_since(given));
        let slowly = i64::try_from((passed / SLOWER).as_nanos()).unwrap_or(i64::MAX);
        // Stay a nanosecond behind the clock, because `command` adds one.
        self.newest = Timestamp(self.newest.0.saturating_add(slowly).max(clock.0.saturating_sub(1)));
        self.given = Some(now);
    }

    /// True if the times of the next commands do not tell what `clock` says.
    pub(super) fn is_ahead_of(&self, clock: Timestamp) -> bool {
        self.newest >= clock.plus_millis(LEAD_MS_MIN)
    }

    /// The command for `op`, a nanosecond later than the one before it.
    pub fn command(&mut self, op: Op) -> Command {
        self.newest = Timestamp(self.newest.0.saturating_add(1));
        Command { at: self.newest, op }
    }
}

/// The operation for a client's request. It limits the life of a new session to `ttl_ms_max`.
#[must_use]
pub fn client_op(request: UpdateRequest, ttl_ms_max: u32) -> Op {
    let UpdateRequest { session, request, lowest_unanswered, cred, mut update } = request;
    if let Update::OpenSession(open) = &mut update {
        open.ttl_ms = open.ttl_ms.min(ttl_ms_max);
    }
    Op::Client { session, request, lowest_unanswered, cred, update }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Cred, NodeId, OpenSession, RequestId, SessionId};

    fn next(prepare: &mut Prepare) -> i64 {
        let op = Op::SetNodeState { node: NodeId(1), state: crate::types::NodeState::Up };
        prepare.command(op).at.0
    }

    #[test]
    fn time_never_goes_back() {
        let mut prepare = Prepare::default();
        let now = crate::runtime::now();
        let mut at = |clock, commands| {
            prepare.begin(Timestamp(clock), Timestamp(0), now);
            (0..commands).map(|_| next(&mut prepare)).collect::<Vec<_>>()
        };
        assert_eq!((at(10, 1), at(10, 2), at(5, 1), at(20, 1)), (vec![10], vec![11, 12], vec![13], vec![20]));
    }

    /// Times increase with every change, even if the clock of an earlier leader was ahead. If all new files
    /// had the same time, the build tool `make` would see no file as newer, and would build nothing.
    #[test]
    fn times_increase_even_if_an_earlier_clock_was_ahead() {
        const SECOND: i64 = Timestamp::NANOS;
        let mut prepare = Prepare::default();
        let began = crate::runtime::now();
        let clock = Timestamp(5_000 * SECOND);
        let ahead = Timestamp(8_600 * SECOND);
        let mut seen = ahead;
        let mut after = |secs: u64| {
            let clock = clock.plus_millis(secs * 1000);
            prepare.begin(clock, seen, began + Duration::from_secs(secs));
            let at = next(&mut prepare);
            assert!(at > seen.0, "{secs} s: {at} is not later than {seen:?}");
            // The command is applied.
            seen = Timestamp(at);
            (at - ahead.0) / SECOND
        };
        assert_eq!([0, 2, 2, 12, 3_612].map(&mut after), [0, 1, 1, 6, 1_806]);
        assert_eq!(after(7_300), 3_700, "the clock has caught up");
        assert_eq!(after(7_301), 3_701);
    }

    #[test]
    fn a_session_lives_no_longer_than_the_configuration_allows() {
        let granted = |asked| {
            let request = UpdateRequest {
                session: SessionId(0),
                request: RequestId(0),
                lowest_unanswered: RequestId(0),
                cred: Cred::root(),
                update: Update::OpenSession(OpenSession { ttl_ms: asked, label: "me".into() }),
            };
            match client_op(request, 7_000) {
                Op::Client { update: Update::OpenSession(open), .. } => open.ttl_ms,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!([granted(5_000), granted(7_001), granted(u32::MAX)], [5_000, 7_000, 7_000]);
    }
}

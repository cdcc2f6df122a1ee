//! How fast one data server sends blocks to this client, and how many bytes it still owes.
//!
//! `data_servers` notes each long read, and `download` chooses replicas by the result.
//! Holds: only the time in which bytes are awaited counts. So the rate does not depend on the length of the
//! queue, and a slow server shows before its first reply is complete.

use std::time::Duration;

use crate::runtime::Instant;

/// The rate is an average over about this much waiting.
const SPAN: Duration = Duration::from_secs(1);
/// A shorter measurement shows a connect or a burst, and not the rate.
const PROVEN_AFTER: Duration = Duration::from_millis(100);
/// An idle server keeps its rate for this multiple of the measured time. Then a slow one gets a new chance.
const VALID_FOR: u32 = 10;

/// The long reads from one server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadRate {
    /// The last moment at which bytes were awaited.
    busy_at: Option<Instant>,
    /// The bytes that had come from the server at the last look.
    received: u64,
    awaited: u64,
    /// The part of `awaited` that has arrived.
    arrived: u64,
    /// `len` bytes came in `time`.
    len: u64,
    time: Duration,
}

impl ReadRate {
    /// Notes that `received` bytes have come from the server in all. Call this before each other method.
    pub(super) fn look(&mut self, now: Instant, received: u64) {
        let new = received.saturating_sub(std::mem::replace(&mut self.received, received));
        let Some(before) = self.busy_at else { return };
        if self.awaited == 0 {
            return;
        }
        let passed = now.saturating_duration_since(before);
        let kept = SPAN.saturating_sub(passed).max(SPAN / 2).min(self.time);
        self.len = scaled(self.len, kept, self.time) + new;
        self.time = kept + passed;
        self.arrived = (self.arrived + new).min(self.awaited);
        self.busy_at = Some(now);
    }

    /// Notes a request for `len` bytes.
    pub(super) fn begin(&mut self, now: Instant, len: u64) {
        if self.is_outdated(now) {
            self.len = 0;
            self.time = Duration::ZERO;
        }
        self.busy_at = Some(now);
        self.awaited += len;
    }

    /// Notes that a request for `len` bytes was answered or given up.
    pub(super) fn end(&mut self, len: u64) {
        self.awaited -= len;
        self.arrived = self.arrived.saturating_sub(len);
    }

    /// The requested bytes that have not arrived.
    pub(super) const fn owed(&self) -> u64 {
        self.awaited - self.arrived
    }

    /// Bytes a second, however short or old the measurement is.
    pub(super) fn rate(&self) -> Option<u64> {
        (!self.time.is_zero()).then(|| scaled(self.len, Duration::from_secs(1), self.time))
    }

    /// The rate, if it is a reason to prefer another server. TCP needs some round trips to reach its speed.
    pub(super) fn proven_rate(&self, now: Instant, round_trip: Duration) -> Option<u64> {
        let is_proven = self.time >= (PROVEN_AFTER + 8 * round_trip).min(SPAN);
        if is_proven && !self.is_outdated(now) { self.rate() } else { None }
    }

    fn is_outdated(&self, now: Instant) -> bool {
        self.busy_at.is_none_or(|at| now > at + self.time.max(PROVEN_AFTER) * VALID_FOR)
    }
}

fn scaled(len: u64, to: Duration, from: Duration) -> u64 {
    u64::try_from(u128::from(len) * to.as_nanos() / from.as_nanos().max(1)).unwrap_or(u64::MAX)
}

/// How long `len` bytes take at `rate` bytes a second.
pub(super) fn time_for(len: u64, rate: u64) -> Duration {
    Duration::from_micros(len.saturating_mul(1_000_000) / rate.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_shows_amid_a_reply_ignores_idle_time_and_expires() {
        let mut read_rate = ReadRate::default();
        let start = crate::runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let look = |read_rate: &mut ReadRate, ms, received| {
            read_rate.look(at(ms), received);
            (read_rate.proven_rate(at(ms), Duration::ZERO), read_rate.owed())
        };
        read_rate.begin(start, 500);
        assert_eq!(look(&mut read_rate, 10, 100), (None, 400));
        assert_eq!(look(&mut read_rate, 200, 200), (Some(1000), 300));
        look(&mut read_rate, 500, 500);
        read_rate.end(500);
        assert_eq!(look(&mut read_rate, 5000, 900), (Some(1000), 0));
        assert_eq!(look(&mut read_rate, 6000, 900), (None, 0));
    }
}

//! How long one data server takes for the short reads of this client.
//!
//! `data_servers` notes each short read, and `download` chooses replicas by the result.
//! Holds: a server that is passed over gets a single read now and then, a *probe*, so its time stays true.
//! Probes replace other requests, and are a small part of the reads at any rate of reading.

use std::time::Duration;

use crate::runtime::Instant;

/// A server of unknown speed counts as this fast, so that the client tries it.
const UNKNOWN: Duration = Duration::from_millis(1);
/// A probe is due after this long without a read, if other servers have got this many reads meanwhile.
const PROBE_AFTER: Duration = Duration::from_secs(5);
const PASSED_MIN: u32 = 32;

/// The short reads from one server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadTime {
    usual: Option<Duration>,
    asked_at: Option<Instant>,
    /// The reads that this server could have got since `asked_at`.
    passed_count: u32,
    /// True if `usual` is old, so that the next time replaces it.
    is_probed: bool,
}

impl ReadTime {
    /// The moving average of the times; `None` before the first answer.
    pub(super) const fn usual(&self) -> Option<Duration> {
        self.usual
    }

    /// The time with which the server competes for one read. It is zero while a probe is due.
    pub(super) fn bid(&mut self, now: Instant) -> Duration {
        self.passed_count = self.passed_count.saturating_add(1);
        if self.is_probe_due(now) { Duration::ZERO } else { self.usual.unwrap_or(UNKNOWN) }
    }

    /// Notes a request.
    pub(super) fn ask(&mut self, now: Instant) {
        self.is_probed |= self.is_probe_due(now);
        self.asked_at = Some(now);
        self.passed_count = 0;
    }

    /// Notes an answer that took `time`.
    pub(super) fn note(&mut self, time: Duration) {
        let old = if std::mem::take(&mut self.is_probed) { None } else { self.usual };
        self.usual = Some(averaged(old, time));
    }

    fn is_probe_due(&self, now: Instant) -> bool {
        self.passed_count > PASSED_MIN && self.asked_at.is_some_and(|at| now >= at + PROBE_AFTER)
    }
}

/// The new time has a weight of one eighth: a series of slow answers changes the average, but a single one
/// hardly does.
pub(super) fn averaged(old: Option<Duration>, time: Duration) -> Duration {
    old.map_or(time, |old| old.mul_f32(0.875) + time.mul_f32(0.125))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_needs_time_and_reads_is_single_and_replaces_the_old_time() {
        let ms = Duration::from_millis;
        let start = crate::runtime::now();
        let later = start + PROBE_AFTER;
        let mut time = ReadTime::default();
        assert_eq!(time.bid(start), UNKNOWN);
        time.ask(start);
        time.note(ms(200));
        let mut rare = time;
        assert!((0..PASSED_MIN).all(|_| rare.bid(later) == ms(200)));
        assert!((0..1000).all(|_| time.bid(start) == ms(200)));
        assert_eq!(time.bid(later), Duration::ZERO);
        time.ask(later);
        assert_eq!(time.bid(later), ms(200));
        time.note(ms(2));
        assert_eq!(time.bid(later), ms(2));
        time.note(ms(200));
        assert!(time.bid(later) < ms(30));
    }
}

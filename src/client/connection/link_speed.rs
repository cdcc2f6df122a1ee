//! Estimates the latency and the bandwidth of the client's link, for adaptive timeouts and for the length of
//! requests that carry file contents.
//!
//! The client's waits are chosen for a local network, and these figures are added to them. So a far or slow
//! client does not take its servers for dead, and a near one notices a dead server as early as it can.
//! Not here: progress of a single request, which `net` watches.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::Instant;

/// The allowance is what the link carries in this time.
const SPAN: Duration = Duration::from_secs(2);
/// A measurement counts for this long: a laptop may move to another link.
const MEASURED_FOR: Duration = Duration::from_secs(10);
/// The allowance of a link that is not measured: four seconds at 1 Mbit/s.
const UNMEASURED_LEN: usize = 512 << 10;
/// The least allowance: enough for a batch of some hundred changes of names.
const LEN_MIN: usize = 64 << 10;
/// A transfer proves at most this multiple of its length, because even a slow link lets a short burst
/// through.
const PROVEN_MAX: u32 = 8;

/// A time as it was measured lately, in whole milliseconds. It rises at once, and falls by halves.
#[derive(Debug, Default)]
pub(crate) struct Lately(
    /// The milliseconds plus one; 0 before the first measurement.
    AtomicU64,
);

impl Lately {
    pub(crate) fn get(&self) -> Option<Duration> {
        self.0.load(Ordering::Relaxed).checked_sub(1).map(Duration::from_millis)
    }

    pub(crate) fn note(&self, took: Duration) {
        let old = self.0.load(Ordering::Relaxed);
        let new = u64::try_from(took.as_millis() + 1).unwrap_or(u64::MAX).max(old / 2);
        // Compare first: a store by every call would bounce the cache line between cores.
        if new != old {
            self.0.store(new, Ordering::Relaxed);
        }
    }

    /// Notes an upper bound, which can only lower the time.
    pub(crate) fn note_at_most(&self, bound: Duration) {
        if self.get().is_some_and(|time| bound < time) {
            self.note(bound);
        }
    }
}

/// How many bytes the link towards the servers has lately carried in [`SPAN`].
#[derive(Debug, Default)]
pub(crate) struct Uplink(Mutex<Option<(usize, Instant)>>);

impl Uplink {
    /// What a block costs for each of its bytes: the usual number of replicas.
    pub(crate) const COPIES: usize = 3;

    pub(crate) fn allowance(&self, now: Instant) -> usize {
        self.0.lock().filter(|(_, at)| now < *at + MEASURED_FOR).map_or(UNMEASURED_LEN, |(len, _)| len)
    }

    /// Notes that `len` bytes were sent and answered. A quick transfer can only raise the allowance, because
    /// it says nothing against the link that there was little to send.
    pub(crate) fn carried(&self, len: usize, took: Duration, now: Instant) {
        let proven = len as u128 * SPAN.as_micros() / took.max(SPAN / PROVEN_MAX).as_micros();
        let proven = usize::try_from(proven).unwrap_or(usize::MAX);
        if took > SPAN || proven >= self.allowance(now) {
            *self.0.lock() = Some((proven.max(LEN_MIN), now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_rises_at_once_and_falls_by_halves() {
        let time = Lately::default();
        let ms = Duration::from_millis;
        assert_eq!(time.get(), None);
        let seen = [0, 799, 1, 1, 300].map(|took| {
            time.note(ms(took));
            time.get().unwrap().as_millis()
        });
        assert_eq!(seen, [0, 799, 399, 199, 300]);
    }

    #[test]
    fn the_allowance_follows_what_the_link_has_lately_carried() {
        let uplink = Uplink::default();
        let now = crate::runtime::now();
        let ms = Duration::from_millis;
        let after = |len, took| {
            uplink.carried(len, ms(took), now);
            uplink.allowance(now)
        };
        assert_eq!(after(16 << 10, 1), UNMEASURED_LEN, "a burst proves little");
        assert_eq!(after(1 << 20, 1), 8 << 20);
        assert_eq!(after(100, 600), 8 << 20, "there was little to send");
        assert_eq!(uplink.allowance(now + MEASURED_FOR), UNMEASURED_LEN);
        assert_eq!(after(1_000_000, 8000), 250_000, "two seconds at 1 Mbit/s");
        assert_eq!(after(100, 8000), LEN_MIN);
    }
}

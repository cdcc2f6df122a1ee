//! [`Backoff`]: exponential backoff. Every pause or timeout that doubles after a failure comes from here.
//!
//! Holds: no wait is longer than the maximum, with or without jitter. The caller keeps the count of failures
//! or the last wait, and knows when to begin again.

use std::time::Duration;

use super::random_below;

/// Waits that double from `min` up to `max`. If the two contradict each other, `max` holds.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub min: Duration,
    pub max: Duration,
}

impl Backoff {
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// The wait that follows `wait`.
    #[must_use]
    pub fn after(self, wait: Duration) -> Duration {
        wait.saturating_mul(2).max(self.min).min(self.max)
    }

    /// The wait after `count` doublings.
    #[must_use]
    pub fn nth(self, count: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(count)).min(self.max)
    }

    /// Shortens `pause` by up to a half, so that callers that have failed together do not return together.
    /// Not for timeouts, nor for a pause whose length somebody relies on.
    #[must_use]
    pub fn jitter(pause: Duration) -> Duration {
        pause - Duration::from_nanos(random_below(u64::try_from(pause.as_nanos() / 2).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn waits_double_between_their_bounds() {
        let secs = Duration::from_secs;
        let backoff = Backoff::new(secs(2), secs(9));
        assert_eq!([0, 1, 2, 3, u32::MAX].map(|count| backoff.nth(count)), [2, 4, 8, 9, 9].map(secs));
        assert_eq!([0, 3, 8, u64::MAX].map(|wait| backoff.after(secs(wait))), [2, 6, 9, 9].map(secs));
        let crossed = Backoff::new(secs(9), secs(2));
        assert_eq!((crossed.nth(0), crossed.after(secs(0))), (secs(2), secs(2)));
    }

    #[test]
    fn jitter_spreads_a_pause_over_its_second_half() {
        for pause in [Duration::ZERO, Duration::from_nanos(1), Duration::from_secs(1), Duration::MAX] {
            let drawn: BTreeSet<_> = (0..100).map(|_| Backoff::jitter(pause)).collect();
            assert!(drawn.iter().all(|one| (pause / 2..=pause).contains(one)), "{drawn:?}");
            assert_eq!(drawn.len() > 50, pause.as_secs() > 0);
        }
    }
}

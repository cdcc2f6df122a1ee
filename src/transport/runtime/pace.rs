//! [`Pace`]: a token bucket, which spaces work so that it keeps to a rate of bytes or of requests.
//!
//! Holds: work may begin while the bucket is not in debt, and may then take more than the bucket has. So an
//! amount of any size passes, and the work after it waits until that amount is paid for.
//! Not here: waiting. Every method takes `now`, and the caller sleeps.

use std::time::Duration;

use super::Instant;

/// A debt never lasts longer than a year, so that no amount can overflow an [`Instant`].
const DEBT_MAX: Duration = Duration::from_hours(365 * 24);

/// A rate of units a second, and how much of it has been used.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    rate: u64,
    burst: Duration,
    /// When everything that has been taken is paid for, and the bucket is full again.
    full_at: Instant,
}

impl Pace {
    /// A full bucket that allows `rate` units a second, and at least one. After a pause, as many units pass
    /// at once as the rate allows in `burst`.
    #[must_use]
    pub fn new(rate: u64, burst: Duration, now: Instant) -> Self {
        Self { rate: rate.max(1), burst, full_at: now }
    }

    /// The units a second.
    #[must_use]
    pub const fn rate(&self) -> u64 {
        self.rate
    }

    /// How long the next work must wait. Asking takes nothing.
    #[must_use]
    pub fn wait(&self, now: Instant) -> Duration {
        self.full_at.saturating_duration_since(now).saturating_sub(self.burst)
    }

    /// Takes `amount` units, and returns how long their work must wait for the work before it.
    pub fn take(&mut self, amount: u64, now: Instant) -> Duration {
        let wait = self.wait(now);
        let cost = scaled(Duration::from_secs(1), amount, self.rate);
        self.full_at = (self.full_at.max(now) + cost).min(now + DEBT_MAX);
        wait
    }

    /// Changes the rate. The units of a debt are paid at the new rate from now on.
    pub fn set_rate(&mut self, rate: u64, now: Instant) {
        let rate = rate.max(1);
        let debt = self.wait(now);
        self.full_at = self.full_at - debt + scaled(debt, self.rate, rate);
        self.rate = rate;
    }

    /// Whether the bucket is as good as a new one, so that its owner may forget it.
    #[must_use]
    pub fn is_full(&self, now: Instant) -> bool {
        self.full_at <= now
    }
}

/// `time * times / parts`, rounded up so that small amounts are not free.
fn scaled(time: Duration, times: u64, parts: u64) -> Duration {
    let nanos = time.as_nanos().saturating_mul(u128::from(times)).div_ceil(u128::from(parts));
    u64::try_from(nanos).map_or(DEBT_MAX, Duration::from_nanos).min(DEBT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::now;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn work_waits_until_the_work_before_it_is_paid_for() {
        let at = now();
        let mut pace = Pace::new(100, Duration::ZERO, at);
        let waits = [300, 100, 1].map(|amount| pace.take(amount, at).as_secs());
        assert_eq!(waits, [0, 3, 4]);
        assert_eq!(pace.wait(at + 4 * SECOND), Duration::from_millis(10));
    }

    #[test]
    fn a_pause_saves_up_no_more_than_the_burst() {
        let at = now();
        let mut pace = Pace::new(100, 2 * SECOND, at);
        let later = at + 3600 * SECOND;
        let waits = [100; 5].map(|amount| pace.take(amount, later).as_secs());
        assert_eq!(waits, [0, 0, 0, 1, 2]);
        assert!(!pace.is_full(later + 4 * SECOND));
        assert!(pace.is_full(later + 5 * SECOND));
    }

    #[test]
    fn a_debt_is_paid_at_the_new_rate() {
        let at = now();
        let mut pace = Pace::new(100, SECOND, at);
        pace.take(900, at);
        assert_eq!(pace.wait(at), 8 * SECOND);
        pace.set_rate(400, at);
        assert_eq!(pace.wait(at), 2 * SECOND);
        pace.set_rate(40, at + SECOND);
        assert_eq!(pace.wait(at + SECOND), 10 * SECOND);
    }

    #[test]
    fn a_lower_rate_makes_no_debt_of_a_burst() {
        let at = now();
        let mut pace = Pace::new(1 << 30, SECOND, at);
        pace.take(1 << 29, at);
        pace.set_rate(1, at);
        assert_eq!(pace.wait(at), Duration::ZERO);
    }

    #[test]
    fn extreme_rates_and_amounts_neither_overflow_nor_pass_for_free() {
        let at = now();
        let mut slow = Pace::new(0, Duration::ZERO, at);
        slow.take(u64::MAX, at);
        slow.take(u64::MAX, at);
        assert_eq!(slow.rate(), 1);
        assert_eq!(slow.wait(at), DEBT_MAX);
        let mut fast = Pace::new(u64::MAX, Duration::ZERO, at);
        fast.take(1, at);
        assert_eq!(fast.wait(at), Duration::from_nanos(1));
    }
}

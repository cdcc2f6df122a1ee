//! [`Throughput`]: how many bytes some transfers have moved lately.
//!
//! Connections and blocks in flight follow it, so they grow only while growing makes transfers faster.

use std::time::Duration;

use super::Instant;

/// The shortest time over which a rate is measured: a block or two at 1 Gbit/s.
const PERIOD: Duration = Duration::from_millis(50);
/// A rate counts for this long.
const LIFE: Duration = Duration::from_millis(500);

/// The rate of finished transfers.
#[derive(Debug, Default)]
pub struct Throughput {
    /// When the running period began, and its bytes.
    since: Option<Instant>,
    len: u64,
    /// Bytes a second in the period before.
    rate: u64,
}

impl Throughput {
    /// Notes that a transfer of `len` bytes has ended.
    pub fn note(&mut self, len: u64, now: Instant) {
        let time = now.saturating_duration_since(*self.since.get_or_insert(now));
        self.len += len;
        if time >= PERIOD {
            let rate = u128::from(self.len) * 1_000_000 / time.as_micros();
            *self = Self { since: Some(now), len: 0, rate: u64::try_from(rate).unwrap_or(u64::MAX) };
        }
    }

    /// Bytes a second; 0 after a pause.
    #[must_use]
    pub fn rate(&self, now: Instant) -> u64 {
        if self.since.is_some_and(|since| now < since + LIFE) { self.rate } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_no_rate_and_a_pause_ends_one() {
        let mut seen = Throughput::default();
        let at = crate::runtime::now();
        (0..9).for_each(|_| seen.note(100, at));
        assert_eq!(seen.rate(at), 0);
        seen.note(100, at + PERIOD);
        assert_eq!([seen.rate(at + PERIOD), seen.rate(at + PERIOD + LIFE)], [20_000, 0]);
    }
}

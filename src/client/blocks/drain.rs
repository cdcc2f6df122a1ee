//! [`Drain`]: how fast a queue of transfers empties. It is pure: each method takes `now`.
//!
//! With this rate, `backlog`, `link_share` and the read-ahead bound their queues by time.
//! Holds: only the time in which something is awaited counts, so a program that pauses does not look like a
//! slow link. Only progress changes the rate, so an outage shortens no queue while it lasts.

use std::time::Duration;

use crate::runtime::Instant;

/// The rate is an average over one to two such times of waiting.
const PERIOD: Duration = Duration::from_secs(1);
/// A queue that was empty for this long forgets its rate: a laptop may move to another link.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Progress proves at most this multiple of its length, because even a slow link lets a short burst through.
const PROVEN_MAX: u32 = 8;

/// The work in one queue, and its recent progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Drain {
    /// The awaited work, in bytes or in calls.
    awaited: u64,
    changed_at: Option<Instant>,
    /// The time of waiting since the last progress.
    waited: Duration,
    current: Sample,
    previous: Option<Sample>,
}

/// `len` bytes have moved in `time`.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    len: u64,
    time: Duration,
}

impl Drain {
    /// Notes that `amount` more is awaited.
    pub(crate) fn add(&mut self, amount: u64, now: Instant) {
        if self.is_idle_for(IDLE_MAX, now) {
            *self = Self::default();
        }
        self.count_time(now);
        self.awaited += amount;
    }

    /// Notes that `amount` is no longer awaited, whether it has arrived or not.
    pub(crate) fn remove(&mut self, amount: u64, now: Instant) {
        self.count_time(now);
        self.awaited -= amount;
    }

    /// Notes that `len` bytes have moved in the waits that are counted so far.
    pub(crate) fn moved(&mut self, len: u64) {
        self.current.len = self.current.len.saturating_add(len);
        self.current.time += std::mem::take(&mut self.waited);
        if self.current.time >= PERIOD {
            self.previous = Some(std::mem::take(&mut self.current));
        }
    }

    /// Counts the wait up to `now`.
    pub(crate) fn count_time(&mut self, now: Instant) {
        let before = self.changed_at.unwrap_or(now);
        if self.awaited > 0 {
            self.waited += now.saturating_duration_since(before);
        }
        self.changed_at = Some(now.max(before));
    }

    pub(crate) const fn awaited(&self) -> u64 {
        self.awaited
    }

    /// True if nothing was awaited in the last `time`.
    pub(crate) fn is_idle_for(&self, time: Duration, now: Instant) -> bool {
        self.awaited == 0 && self.changed_at.is_none_or(|at| now.saturating_duration_since(at) >= time)
    }

    /// The bytes that move in `time`, by a cautious estimate: it is 0 before the first progress.
    pub(crate) fn len_in(&self, time: Duration) -> u64 {
        let previous = self.previous.unwrap_or_default();
        let len = previous.len.saturating_add(self.current.len);
        let measured = (previous.time + self.current.time).max(time / PROVEN_MAX);
        len.saturating_mul(micros(time)) / micros(measured).max(1)
    }

    /// True once a whole period is measured. A bound that waits for this slows no short transfer.
    pub(crate) const fn is_proven(&self) -> bool {
        self.previous.is_some()
    }

    pub(crate) fn proven_len_in(&self, time: Duration) -> Option<u64> {
        self.is_proven().then(|| self.len_in(time))
    }

    /// How many blocks to have in flight: those that move in `time`, and one that is on its way meanwhile.
    pub(crate) fn depth_for(&self, time: Duration, block_len: usize) -> usize {
        let Some(len) = self.proven_len_in(time) else { return usize::MAX };
        let count = len.max(1).div_ceil(block_len.max(1) as u64);
        usize::try_from(count).unwrap_or(usize::MAX).saturating_add(1)
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Moves `len` bytes in `time` from `at` on, and returns the end.
    fn transfer(drain: &mut Drain, at: Instant, len: u64, time: Duration) -> Instant {
        drain.add(len, at);
        drain.remove(len, at + time);
        drain.moved(len);
        at + time
    }

    #[test]
    fn a_burst_proves_little_and_bounds_nothing() {
        let mut drain = Drain::default();
        assert_eq!(drain.len_in(SECOND), 0);
        transfer(&mut drain, crate::runtime::now(), 1000, Duration::ZERO);
        assert_eq!(drain.len_in(SECOND), 8000);
        assert_eq!((drain.proven_len_in(SECOND), drain.depth_for(SECOND, 10)), (None, usize::MAX));
    }

    #[test]
    fn a_short_pause_does_not_count_and_a_long_one_ends_the_rate() {
        let mut drain = Drain::default();
        let at = transfer(&mut drain, crate::runtime::now(), 500, SECOND / 2);
        let at = transfer(&mut drain, at + 5 * SECOND, 500, SECOND / 2);
        assert_eq!(drain.proven_len_in(2 * SECOND), Some(2000));
        assert_eq!([400, 5000].map(|block_len| drain.depth_for(SECOND, block_len)), [4, 2]);
        drain.add(1, at + IDLE_MAX);
        assert_eq!(drain.proven_len_in(SECOND), None);
    }

    #[test]
    fn a_link_that_turns_slow_shows_within_two_periods() {
        let mut drain = Drain::default();
        let mut at = transfer(&mut drain, crate::runtime::now(), 1 << 30, SECOND * 3 / 4);
        for _ in 0..8 {
            at = transfer(&mut drain, at, 250, SECOND / 4);
        }
        assert_eq!(drain.len_in(SECOND), 1000);
    }

    #[test]
    fn an_outage_counts_only_with_the_next_progress() {
        let mut drain = Drain::default();
        let at = transfer(&mut drain, crate::runtime::now(), 1000, SECOND);
        drain.add(1000, at);
        drain.remove(1000, at + 9 * SECOND);
        assert_eq!(drain.len_in(SECOND), 1000);
        transfer(&mut drain, at + 9 * SECOND, 1000, SECOND);
        assert_eq!(drain.len_in(SECOND), 100);
    }
}

//! Counts the running time for the stored clocks: of the trash, of dumps and snapshots, and of versions.
//!
//! Holds: no moment is counted twice.

use std::time::Duration;

use crate::runtime::Instant;

/// One look counts for at most this much running time: the monotonic clock of a virtual machine may jump too.
pub(super) const LOOK_MS_MAX: u64 = 5_000;

/// Measures the running time that is not committed yet. A failed step or a change of leader only loses some.
pub(super) struct Stopwatch {
    looked: Instant,
    ran: Duration,
    /// True until it has given a piece.
    pub(super) is_new: bool,
}

impl Stopwatch {
    pub(super) const fn new(now: Instant) -> Self {
        Self { looked: now, ran: Duration::ZERO, is_new: true }
    }

    /// The milliseconds to commit now, if they reach `due_in_ms`. Without that, the clock stands still.
    pub(super) fn lap(&mut self, now: Instant, due_in_ms: Option<u64>) -> Option<u64> {
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.looked, now));
        let ran = std::mem::take(&mut self.ran) + passed.min(Duration::from_millis(LOOK_MS_MAX));
        if ran < Duration::from_millis(due_in_ms?) {
            self.ran = ran;
            return None;
        }
        self.is_new = false;
        // With short pieces, the lost fractions would add up to hours in a year.
        self.ran = Duration::from_nanos((ran.subsec_nanos() % 1_000_000).into());
        u64::try_from(ran.as_millis()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;

    #[test]
    fn neither_a_jump_nor_the_time_of_an_empty_trash_is_running_time() {
        let began = runtime::now();
        let mut watch = Stopwatch::new(began);
        let mut lap = |secs, due_in_ms| watch.lap(began + Duration::from_secs(secs), due_in_ms);
        assert_eq!([lap(4, None), lap(5, Some(2_000)), lap(6, Some(2_000))], [None, None, Some(2_000)]);
        assert_eq!(lap(86_400, Some(1)), Some(LOOK_MS_MAX));
        assert_eq!(Vec::from_iter((86_401..86_520).filter_map(|secs| lap(secs, Some(55_000)))), [55_000; 2]);
    }
}

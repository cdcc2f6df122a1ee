//! [`AdaptiveTimeout`]: a timeout that grows when it expires, and shrinks while answers are quick.
//!
//! A fixed wait that is shorter than a slow disk or link needs would fail every attempt. Holds: the wait
//! stays between its bounds, and returns to the shortest one while answers are quick.

use std::time::Duration;

use parking_lot::Mutex;

use super::Backoff;

/// How long to wait for the next answer.
#[derive(Debug)]
pub struct AdaptiveTimeout {
    bounds: Backoff,
    now: Mutex<Duration>,
}

impl AdaptiveTimeout {
    /// Begins with `min`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { bounds: Backoff::new(min, max), now: Mutex::new(min) }
    }

    /// The wait for the next attempt.
    #[must_use]
    pub fn get(&self) -> Duration {
        *self.now.lock()
    }

    /// A wait has run out: the next one is twice as long.
    pub fn ran_out(&self) {
        let mut now = self.now.lock();
        *now = self.bounds.after(*now);
    }

    /// An answer has come after `took`. The next wait is twice that time, but shrinks by no more than a
    /// quarter, because quick and slow answers may alternate.
    pub fn answered(&self, took: Duration) {
        let mut now = self.now.lock();
        *now = self.bounds.after(took).max(*now - *now / 4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_doubles_up_to_its_bound_and_follows_the_answers_back() {
        let second = Duration::from_secs(1);
        let timeout = AdaptiveTimeout::new(second, second * 5);
        for wait in [2, 4, 5, 5] {
            timeout.ran_out();
            assert_eq!(timeout.get(), second * wait);
        }
        for (took, wait) in [(second * 2, second * 4), (Duration::ZERO, second)] {
            (0..10).for_each(|_| timeout.answered(took));
            assert_eq!(timeout.get(), wait);
        }
    }
}

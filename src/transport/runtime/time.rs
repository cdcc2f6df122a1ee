//! Time: moments for waiting, and the wall clock as data.
//!
//! Holds: an [`Instant`] never goes back; the wall clock may, so nothing waits for it.

use std::future::Future;
use std::time::{Duration, SystemTime};

use crate::types::Timestamp;

pub use tokio::time::error::Elapsed;
pub use tokio::time::{Instant, Interval};

/// The present moment, for measuring and for deadlines.
#[must_use]
pub fn now() -> Instant {
    Instant::now()
}

/// The wall clock, as data for timestamps. It may jump forwards and backwards.
#[must_use]
pub fn wall_clock() -> Timestamp {
    #[cfg(feature = "simulation")]
    if let Some(at) = super::simulated::wall_clock() {
        return at;
    }
    let nanos = |d: Duration| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX);
    Timestamp(match SystemTime::now().duration_since(SystemTime::UNIX_EPOCH) {
        Ok(since) => nanos(since),
        Err(before) => -nanos(before.duration()),
    })
}

/// Waits for `duration`.
pub async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Waits until `deadline`; returns at once if it has passed.
pub async fn sleep_until(deadline: Instant) {
    tokio::time::sleep_until(deadline).await;
}

/// Awaits `future` for at most `duration`, then drops it.
///
/// # Errors
/// [`Elapsed`] when `duration` ends first.
pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
    tokio::time::timeout(duration, future).await
}

/// Awaits `future` until `deadline` at the latest, then drops it.
///
/// # Errors
/// [`Elapsed`] when the deadline comes first.
pub async fn timeout_at<F: Future>(deadline: Instant, future: F) -> Result<F::Output, Elapsed> {
    tokio::time::timeout_at(deadline, future).await
}

/// Ticks every `period` (above zero), the first time at once. After a late tick the next one comes a full
/// `period` later, so that a stalled process does not catch up in a burst.
#[must_use]
pub fn interval(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

/// A stopwatch for the time during which this process was running. A pause of the process or of the whole
/// machine counts as one second at most, because no peer could be heard during the pause.
#[derive(Clone, Copy, Debug)]
pub struct SeenTime {
    last: Instant,
    passed: Duration,
}

impl SeenTime {
    /// A gap between two calls of [`SeenTime::passed`] counts as at most this long.
    const STEP_MAX: Duration = Duration::from_secs(1);

    /// Begins to count now.
    #[must_use]
    pub fn begin() -> Self {
        Self { last: now(), passed: Duration::ZERO }
    }

    /// The time counted so far. Call this at least once a second: a longer gap counts as one second.
    pub fn passed(&mut self) -> Duration {
        let now = now();
        self.passed += now.saturating_duration_since(self.last).min(Self::STEP_MAX);
        self.last = now;
        self.passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_process_does_not_count() {
        let mut time = SeenTime::begin();
        for _ in 0..4 {
            sleep(Duration::from_millis(500)).await;
            time.passed();
        }
        assert_eq!(time.passed(), Duration::from_secs(2));
        sleep(Duration::from_hours(1)).await;
        assert_eq!(time.passed(), Duration::from_secs(3));
    }

    #[test]
    fn the_wall_clock_is_in_this_century() {
        let year_2024 = 1_704_067_200;
        assert!((year_2024..year_2024 + 100 * 366 * 86_400).contains(&wall_clock().secs()));
    }

    #[tokio::test]
    async fn a_timeout_drops_the_future() {
        let never = std::future::pending::<()>();
        assert!(timeout(Duration::from_millis(1), never).await.is_err());
        assert!(timeout(Duration::from_mins(1), async { 7 }).await.is_ok_and(|n| n == 7));
    }
}

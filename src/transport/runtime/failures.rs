//! Decides which failures of a repeated attempt are logged.
//!
//! Each task that retries holds one [`Failures`] for the operation that it retries.
//!
//! Holds: the log says when the failures begin, when their reason changes and when they are over. In between,
//! the log only gets reminders with a count, less and less often. So the log grows by a few lines a day,
//! however long a server is away and however often the task retries.

use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;

use super::{Backoff, Instant, now};

/// Time until the next reminder.
const REMINDER: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_hours(1));
/// Maximum number of new reasons that are logged in quick succession. After that, only one new reason per
/// [`CHANGE_PERIOD`] is logged. Without this limit, an operation could flood the log: it may fail and succeed
/// in turns, or its error may name another file each time.
const CHANGES_MAX: u32 = 8;
/// The budget for logging new reasons grows by one reason in this time, up to [`CHANGES_MAX`].
const CHANGE_PERIOD: Duration = Duration::from_mins(5);
/// After this long without a failure the next one begins a new series, even if no success was noted.
const QUIET: Duration = Duration::from_mins(2);

/// Failures of one thing that is tried again and again.
#[derive(Debug, Default)]
pub struct Failures(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    row: Option<Row>,
    /// A moment that limits how often a new reason is logged, like a token bucket. Each logged reason moves
    /// the moment later by [`CHANGE_PERIOD`]. While the moment is at least [`CHANGES_MAX`] periods ahead of
    /// now, no new reason is logged.
    paid_until: Option<Instant>,
}

/// A series of failures without a success in between.
#[derive(Debug)]
struct Row {
    began: Instant,
    last: Instant,
    count: u64,
    /// The reasons that were logged. Empty: the log does not mention this series yet.
    told: Vec<String>,
    /// When the next reminder is due, and the interval between the previous reminder and that one.
    reminder: (Instant, Duration),
}

impl State {
    /// Asks whether one more new reason may be logged. If so, charges the reason to `paid_until` and returns
    /// true.
    fn pay(&mut self, now: Instant) -> bool {
        let paid = self.paid_until.map_or(now, |until| until.max(now));
        let is_free = paid < now + CHANGE_PERIOD * CHANGES_MAX;
        if is_free {
            self.paid_until = Some(paid + CHANGE_PERIOD);
        }
        is_free
    }
}

impl Failures {
    /// No failures yet.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(State { row: None, paid_until: None }))
    }

    /// Notes a failure. Returns `Some(count)` if the caller should log it; `count` is the number of failures
    /// since the last success. Reasons that differ only in their numbers (a time, a block, a port) count as
    /// the same reason.
    pub fn failed(&self, reason: impl Display) -> Option<u64> {
        let mut state = self.0.lock();
        let now = now();
        let row = state.row.take().filter(|row| now.saturating_duration_since(row.last) < QUIET);
        let mut row = row.unwrap_or_else(|| Row {
            began: now,
            last: now,
            count: 0,
            told: Vec::new(),
            reminder: (now + REMINDER.min, REMINDER.min),
        });
        row.count += 1;
        row.last = now;
        let reason = reason.to_string().replace(|c: char| c.is_ascii_digit(), "");
        let is_new = !row.told.contains(&reason) && state.pay(now);
        let is_due = now >= row.reminder.0;
        if is_due {
            let period = REMINDER.after(row.reminder.1);
            row.reminder = (now + period, period);
        }
        if is_new || (is_due && !row.told.contains(&reason)) {
            row.told.truncate(CHANGES_MAX as usize);
            row.told.insert(0, reason);
        }
        let count = row.count;
        state.row = Some(row);
        (is_new || is_due).then_some(count)
    }

    /// Notes a success, which ends the series of failures. If the series was logged, returns its number of
    /// failures and its duration; the caller should then log that it is over.
    pub fn ended(&self) -> Option<(u64, Duration)> {
        let row = self.0.lock().row.take()?;
        (!row.told.is_empty()).then(|| (row.count, now().saturating_duration_since(row.began)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::sleep;
    use super::*;

    /// Fails `count` times, once every `period`, and returns the numbers of the failures to log.
    async fn told(
        failures: &Failures,
        count: u64,
        period: Duration,
        reason: impl Fn(u64) -> String,
    ) -> Vec<u64> {
        let mut told = Vec::new();
        for number in 0..count {
            told.extend(failures.failed(reason(number)));
            sleep(period).await;
        }
        told
    }

    /// A failure that lasts all day takes a few dozen log lines, not one for each try.
    #[tokio::test(start_paused = true)]
    async fn a_day_of_failures_takes_a_few_dozen_log_lines() {
        let failures = Failures::default();
        let day = 24 * 3600;
        let period = 2;
        let lines = told(&failures, day / period, Duration::from_secs(period), |_| "refused".into()).await;
        assert_eq!(lines[0], 1);
        assert!((24..36).contains(&lines.len()), "{lines:?}");
        assert_eq!(
            failures.ended().map(|(count, lasted)| (count, lasted.as_secs())),
            Some((day / period, day))
        );
        assert_eq!(failures.ended(), None);
        assert_eq!(failures.failed("refused"), Some(1), "a new series is logged again");
    }

    #[tokio::test(start_paused = true)]
    async fn each_new_reason_is_logged_unless_there_are_too_many() {
        let failures = Failures::default();
        let second = Duration::from_secs(1);
        let in_turns = |number: u64| ["refused", "no route"][usize::from(!number.is_multiple_of(2))].into();
        assert_eq!(told(&failures, 50, second, in_turns).await, [1, 2]);
        let hour = told(&failures, 3600, second, |number| format!("block {number}")).await;
        assert!(hour.len() < 10, "{hour:?}");
        let letters =
            |number: u64| char::from_u32(0x4e00 + u32::try_from(number).unwrap()).unwrap().to_string();
        let hour = told(&failures, 3600, second, letters).await;
        assert!((10..30).contains(&hour.len()), "{hour:?}");
        let mut lines = 0;
        for _ in 0..3600 {
            lines += usize::from(failures.failed("broke").is_some());
            lines += usize::from(failures.ended().is_some());
            sleep(second).await;
        }
        // Each logged failure counts as two lines, because its end is logged too.
        assert!((20..50).contains(&lines), "{lines}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_series_ends_after_a_quiet_time() {
        let failures = Failures::default();
        assert_eq!(failures.failed("full"), Some(1));
        assert_eq!(failures.failed("full"), None);
        sleep(QUIET).await;
        assert_eq!(failures.failed("full"), Some(1));
    }
}

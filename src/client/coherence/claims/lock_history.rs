//! Decides when a claim on the locks of a file is worth its two commits, with exponential backoff.
//!
//! Holds: only speed depends on this. Every method takes `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::InodeId;

/// Grants form a streak if each follows the last within this time. A claim would not become idle then.
const GAP_MAX: Duration = Duration::from_millis(400);
/// A gap may be longer by the round trips that a claim would save in it. SQLite unlocks three times between
/// two transactions, and then waits for the next grant.
const SAVED_ROUND_TRIPS: u32 = 4;
/// A claim has paid once it has saved twice its cost.
const PAID_USES: u64 = 4;
/// An earlier recall shows that another client uses the file all the time. It must not wait at each turn.
const PAID_TIME: Duration = Duration::from_secs(1);
/// The first pause is longer than SQLite sleeps between two tries, and each failure doubles it.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// How this client has lately locked files.
pub(super) struct LockHistory {
    streak_min: u32,
    files: BTreeMap<InodeId, Past>,
    /// The number of files after old ones were last forgotten.
    kept_count: usize,
}

struct Past {
    last: Instant,
    streak: u32,
    /// The number of shared locks at the end of the streak.
    shared_streak: u32,
    pause: Duration,
    paused_until: Instant,
}

impl LockHistory {
    pub(super) const fn new(streak_min: u32) -> Self {
        Self { streak_min, files: BTreeMap::new(), kept_count: 0 }
    }

    fn of(&mut self, file: InodeId, now: Instant) -> &mut Past {
        if self.files.len() > 2 * self.kept_count {
            self.files.retain(|_, past| now < past.last.max(past.paused_until) + PAUSE_MAX);
            self.kept_count = self.files.len();
        }
        let new = Past { last: now, streak: 0, shared_streak: 0, pause: Duration::ZERO, paused_until: now };
        self.files.entry(file).or_insert(new)
    }

    /// Counts a grant by the cluster. True if the file should be claimed now. A claim is only as strong as
    /// the locks that are held, so a program that writes gets it with an exclusive lock.
    pub(super) fn granted(&mut self, file: InodeId, write: bool, round_trip: Duration, now: Instant) -> bool {
        let streak_min = self.streak_min;
        let past = self.of(file, now);
        if now > std::mem::replace(&mut past.last, now) + GAP_MAX + SAVED_ROUND_TRIPS * round_trip {
            past.streak = 0;
            past.shared_streak = 0;
        }
        past.streak = past.streak.saturating_add(1);
        past.shared_streak = if write { 0 } else { past.shared_streak.saturating_add(1) };
        let streak = if write { past.streak } else { past.shared_streak };
        let is_due = streak >= streak_min && now >= past.paused_until;
        if is_due {
            // The streak outlasts a shared claim, so the exclusive lock that ends it begins a stronger one.
            past.streak = if write { 0 } else { past.streak };
            past.shared_streak = 0;
        }
        is_due
    }

    /// Notes the end of a claim that has answered `use_count` calls, or its refusal.
    pub(super) fn claim_ended(
        &mut self,
        file: InodeId,
        use_count: u64,
        recalled_after: Option<Duration>,
        now: Instant,
    ) {
        let past = self.of(file, now);
        past.pause = match recalled_after {
            None if use_count >= PAID_USES => Duration::ZERO,
            Some(lasted) if use_count >= PAID_USES && lasted >= PAID_TIME => PAUSE_MIN,
            _ => (past.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX),
        };
        past.last = now;
        past.paused_until = now + past.pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;

    /// Otherwise a database that is mostly read would lose its claim at each write.
    #[tokio::test]
    async fn a_write_turns_a_shared_claim_into_an_exclusive_one() {
        let mut history = LockHistory::new(2);
        let file = InodeId(5);
        let began = runtime::now();
        assert!(!history.granted(file, false, Duration::ZERO, began));
        assert!(history.granted(file, false, Duration::ZERO, began));
        history.claim_ended(file, 100, None, began + PAID_TIME);
        assert!(history.granted(file, true, Duration::ZERO, began + PAID_TIME));
    }

    #[tokio::test]
    async fn the_round_trips_of_lock_calls_break_no_streak() {
        let round_trip = Duration::from_millis(50);
        for (gap_ms, is_claimed) in [(550, true), (650, false)] {
            let mut history = LockHistory::new(2);
            let began = runtime::now();
            assert!(!history.granted(InodeId(5), true, round_trip, began));
            let next = began + Duration::from_millis(gap_ms);
            assert_eq!(history.granted(InodeId(5), true, round_trip, next), is_claimed, "{gap_ms} ms");
        }
    }

    #[tokio::test]
    async fn only_quick_locks_are_claimed_and_recalls_make_claims_rare() {
        // The time between two grants, the time until each recall, and the claims in 1,000 grants.
        for (gap_ms, recalled_after, expected) in [(500, None, 0), (10, None, 125), (10, Some(GAP_MAX), 6)] {
            let mut history = LockHistory::new(8);
            let mut now = runtime::now();
            let mut count = 0;
            for _ in 0..1000 {
                now += Duration::from_millis(gap_ms);
                if history.granted(InodeId(5), true, Duration::ZERO, now) {
                    history.claim_ended(InodeId(5), 100, recalled_after, now);
                    count += 1;
                }
            }
            assert_eq!(count, expected, "{gap_ms} ms, {recalled_after:?}");
        }
    }
}

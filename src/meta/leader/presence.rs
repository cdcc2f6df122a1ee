//! When a client was heard and when it was away, and from that whether it may take a lapsed lock.
//!
//! ```text
//! holder   ──x                  lapses
//! rival 1  ─────────────────────┤ takes the lock
//! rival 2  ──x                        back ──── the holder's ttl ────┤ takes the lock
//! ```
//!
//! Holds: only that silence of a holder counts during which its rival could reach the cluster.

use std::time::Duration;

use crate::runtime::Instant;

/// Clients send four keep-alives in a ttl, and one at least every 3.75 s. Twice that pause is an outage.
const GAP_MAX: Duration = Duration::from_millis(7500);
/// So many gaps in quick succession count as one outage. Without a bound, a client on a bad link would never
/// get the lock of a dead holder.
const FLAPS_MAX: u8 = 3;

#[derive(Clone, Copy, Debug)]
pub(super) struct Presence {
    pub(super) heard: Instant,
    gap_max: Duration,
    outage: Option<Outage>,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    from: Instant,
    until: Instant,
    gap_count: u8,
}

impl Presence {
    pub(super) const fn new(heard: Instant) -> Self {
        Self { heard, gap_max: GAP_MAX, outage: None }
    }

    /// A client that is known to be away since `heard`.
    pub(super) const fn away(heard: Instant) -> Self {
        Self { heard, gap_max: Duration::ZERO, outage: None }
    }

    pub(super) fn set_ttl(&mut self, ttl: Duration) {
        self.gap_max = GAP_MAX.min(ttl / 2);
    }

    pub(super) fn hear(&mut self, now: Instant) {
        if now > self.heard + self.gap_max {
            let goes_on =
                |last: &Outage| last.gap_count < FLAPS_MAX && self.heard < last.until + 2 * self.gap_max;
            let (from, earlier) =
                self.outage.filter(goes_on).map_or((self.heard, 0), |last| (last.from, last.gap_count));
            self.outage = Some(Outage { from, until: now, gap_count: earlier + 1 });
        }
        self.heard = now;
    }

    /// Takes over the outage of the same client's `earlier` session.
    pub(super) fn resume(&mut self, mut earlier: Self, now: Instant) {
        earlier.hear(now);
        self.outage = earlier.outage;
    }

    /// True if this client has been there for one `ttl` of a holder that was last heard at `silent_from`.
    pub(super) fn has_outlasted(&self, silent_from: Instant, ttl: Duration, now: Instant) -> bool {
        // The holder's outage began before its next keep-alive was due. A client that was heard after half
        // of the ttl was therefore not in that outage.
        let shared = self.outage.filter(|own| own.from < silent_from + ttl / 2);
        let since = shared.map_or(silent_from, |own| own.until.max(silent_from));
        self.heard >= since + ttl / 2 && now >= since + ttl
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which a rival that is heard whenever `is_there` outlasts a holder that is silent from 0.
    fn takes_at(is_there: impl Fn(u64) -> bool) -> Option<u64> {
        let start = crate::runtime::now();
        let ttl = Duration::from_secs(10);
        let mut rival = Presence::new(start);
        rival.set_ttl(ttl);
        (0..99).find(|second| {
            let now = start + Duration::from_secs(*second);
            if is_there(*second) {
                rival.hear(now);
            }
            rival.has_outlasted(start, ttl, now)
        })
    }

    #[test]
    fn only_the_silence_that_a_rival_has_witnessed_counts() {
        assert_eq!(takes_at(|_| true), Some(10));
        assert_eq!(takes_at(|second| second < 3), None);
        assert_eq!(takes_at(|second| !(3..9).contains(&second)), Some(19));
        assert_eq!(takes_at(|second| second >= 14), Some(24));
        assert_eq!(takes_at(|second| second == 14 || second >= 30), Some(40), "a link that flaps");
        assert_eq!(takes_at(|second| second % 6 == 0), Some(24), "a link that stays bad");
    }
}

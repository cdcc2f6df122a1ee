//! [`DiskWindow`]: how many bytes of bulk work a disk gets at a time. It is pure: each method takes `now`.
//!
//! As in delay-based congestion control, the window follows the time that the last pieces took. That time has
//! two parts. The *latency* is what even a tiny piece needs, and a smaller window would not shorten it. The
//! rest is spent behind bytes, and every other user of the disk waits that long too.
//!
//! Holds: one slow piece shrinks the window at once. After a pause, the window begins small again.
//! Not here: whose pieces the disk gets (`bulk_queue`).

use std::time::Duration;

use crate::runtime::Instant;
use crate::types::PAGE_LEN;

/// The time that the bytes in flight may take on a disk without latency. A commit waits about twice for them,
/// and a small save about six times.
const GOAL: Duration = Duration::from_millis(20);
/// The bounds of the window, and its length after a pause. The largest is a block for each of 64 threads.
const LEN_MIN: usize = 16 << 10;
const LEN_MAX: usize = 256 << 20;
const LEN_AT_START: usize = 128 << 10;
/// After this time without a piece, the disk may have another speed.
const PAUSE: Duration = Duration::from_secs(2);
/// A quick piece lets the window grow to this multiple of the bytes that were in flight.
const GROWTH: usize = 8;
/// A piece that comes from a cache says nothing about the disk. So for [`FULL_FOR`] after the disk was seen
/// to be the limit, the window only doubles with each [`DOUBLING`] that pieces take.
const FULL_FOR: Duration = Duration::from_secs(1);
const DOUBLING: Duration = Duration::from_millis(100);
/// The latency is the least time of so many probes: pieces of one page, with no other piece in flight. They
/// follow each other in a file, so a spinning disk needs no seek for the later ones.
const PROBE_COUNT: u8 = 3;
/// An older latency is measured again, as soon as a piece takes longer than [`GOAL`].
const LATENCY_LIFE: Duration = Duration::from_secs(10);
/// Pieces must overlap to hide a latency, but on a spinning disk each further file costs seeks. So the window
/// is cut into one more piece for each so much latency, up to [`LANES_MAX`].
const LATENCY_PER_LANE: Duration = Duration::from_millis(5);
const LANES_MAX: usize = 4;

/// A piece that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct PieceSample {
    pub time: Duration,
    /// The bytes in flight when the piece began and when it ended, with its own.
    pub len_before: usize,
    pub len_after: usize,
    pub is_probe: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct DiskWindow {
    len: usize,
    latency: Duration,
    probes_left: u8,
    probed_at: Option<Instant>,
    /// When a piece last took more than half of the time that it may take.
    full_at: Option<Instant>,
    used_at: Option<Instant>,
}

fn is_within(span: Duration, at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now.saturating_duration_since(at) < span)
}

/// `len` times `part / whole`, up to [`LEN_MAX`].
fn scaled(len: usize, part: Duration, whole: Duration) -> usize {
    let scaled = len as u128 * part.as_nanos() / whole.as_nanos().max(1);
    usize::try_from(scaled).map_or(LEN_MAX, |len| len.min(LEN_MAX))
}

impl DiskWindow {
    pub(super) const NEW: Self = Self {
        len: LEN_AT_START,
        latency: Duration::ZERO,
        probes_left: 0,
        probed_at: None,
        full_at: None,
        used_at: None,
    };

    /// True while the next piece is a probe.
    pub(super) const fn is_probing(&self) -> bool {
        self.probes_left > 0
    }

    /// The bytes that may be in flight.
    pub(super) fn allowed_len(&self, now: Instant) -> usize {
        if self.is_probing() { PAGE_LEN as usize } else { self.trusted_len(now) }
    }

    /// The longest piece.
    pub(super) fn piece_len(&self, now: Instant) -> usize {
        let further = self.latency.as_nanos() / LATENCY_PER_LANE.as_nanos();
        let lanes = 1 + usize::try_from(further).unwrap_or(LANES_MAX).min(LANES_MAX - 1);
        let len = self.allowed_len(now);
        len.div_ceil(lanes).max(LEN_MIN).min(len)
    }

    fn trusted_len(&self, now: Instant) -> usize {
        if is_within(PAUSE, self.used_at, now) { self.len } else { self.len.min(LEN_AT_START) }
    }

    pub(super) fn note(&mut self, sample: PieceSample, now: Instant) {
        self.len = self.trusted_len(now);
        self.used_at = Some(now);
        if sample.is_probe {
            // Behind a piece that takes seconds, a probe shows nothing.
            if sample.len_before < LEN_MIN {
                self.note_probe(sample.time, now);
            }
            return;
        }
        let spent = sample.time.saturating_sub(self.latency);
        // A disk with latency reaches its rate only if the bytes in flight take longer than that latency.
        let allowed = GOAL + 2 * self.latency;
        if spent > allowed / 2 {
            self.full_at = Some(now);
        }
        if spent > allowed {
            // Some disks serve in the order of arrival, and others all pieces at once.
            let in_flight = sample.len_before.max(sample.len_after);
            self.len = scaled(in_flight, allowed, spent).clamp(LEN_MIN, self.len);
        } else {
            let most = if is_within(FULL_FOR, self.full_at, now) {
                scaled(self.len, DOUBLING + sample.time, DOUBLING)
            } else {
                sample.len_before.saturating_mul(GROWTH)
            };
            self.len = scaled(sample.len_before, allowed, spent).min(most).max(self.len);
        }
        let is_outdated = sample.time > GOAL && !is_within(LATENCY_LIFE, self.probed_at, now);
        let has_collapsed = spent > allowed && self.len == LEN_MIN;
        if (is_outdated || has_collapsed) && !self.is_probing() {
            self.probes_left = PROBE_COUNT;
        }
    }

    fn note_probe(&mut self, time: Duration, now: Instant) {
        self.latency = if self.probes_left == PROBE_COUNT { time } else { time.min(self.latency) };
        self.probes_left = self.probes_left.saturating_sub(1);
        self.probed_at = Some(now);
        if !self.is_probing() && self.latency >= LATENCY_PER_LANE {
            // The latency may explain the slow pieces.
            self.full_at = None;
        }
    }
}

//! How old a file is at least, even if the cluster's clock has jumped (decision 0051).
//!
//! Gateways read the cluster's clock again and again, and compare its steps with their monotonic clocks. Time
//! that no gateway has seen pass is a *gap*, and counts for no age.
//! Holds: each record is true by itself, so gateways may overwrite each other's. Its length never changes, so
//! a full quota does not refuse it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::settings::Setting;
use crate::types::Timestamp;

/// With more gaps, two become one. That only makes files younger.
const GAP_COUNT: usize = 16;

/// Both in nanoseconds.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Gap {
    #[serde(with = "fixed")]
    end: i64,
    #[serde(with = "fixed")]
    len: i64,
}

/// By default, all the past is a gap.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ages {
    /// The last reading of the cluster's clock.
    #[serde(with = "fixed")]
    now: i64,
    /// The oldest first.
    gaps: [Gap; GAP_COUNT],
}

impl Setting for Ages {
    const NAME: &'static str = "trusted.pohmelfs.s3.ages";
}

pub(crate) fn nanos(time: Duration) -> i64 {
    time.as_nanos().try_into().unwrap_or(i64::MAX)
}

fn between(from: i64, to: i64) -> i64 {
    to.saturating_sub(from).max(0)
}

impl Ages {
    /// Takes the times up to `now` as true.
    pub(crate) fn new(now: Timestamp) -> Self {
        Self { now: now.0, ..Self::default() }
    }

    /// The caller has seen the cluster's clock go from `before` to `now` within `elapsed`.
    pub(crate) fn advance(&mut self, before: Timestamp, now: Timestamp, elapsed: Duration) {
        let unwatched = between(self.now, before.0);
        let jump = between(nanos(elapsed), between(before.0, now.0));
        let len = unwatched.saturating_add(jump).min(between(self.now, now.0));
        self.now = now.0;
        if len == 0 {
            return;
        }
        // A gap that joins the next one delays the files between them. For old files that matters least.
        let harm = |at: &usize| {
            (i128::from(self.gaps[*at].len) << 32) / i128::from(between(self.gaps[at + 1].end, now.0).max(1))
        };
        let at = (0..GAP_COUNT - 1).min_by_key(harm).unwrap_or(0);
        let first = self.gaps[at];
        let second = self.gaps[at + 1];
        self.gaps[at + 1] = Gap { end: first.end.max(second.end), len: first.len.saturating_add(second.len) };
        self.gaps.copy_within(at + 1.., at);
        self.gaps[GAP_COUNT - 1] = Gap { end: now.0, len };
    }

    /// The time that has surely passed since the cluster's clock showed `time`.
    pub(crate) fn since(&self, time: Timestamp) -> Duration {
        let gaps = self.gaps.iter().map(|gap| gap.len.min(between(time.0, gap.end)));
        Duration::from_nanos(between(gaps.fold(time.0, i64::saturating_add), self.now).unsigned_abs())
    }
}

/// Encodes a number in eight bytes, whatever its value.
mod fixed {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &i64, to: S) -> Result<S::Ok, S::Error> {
        number.to_be_bytes().serialize(to)
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<i64, D::Error> {
        Deserialize::deserialize(from).map(i64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_ages() {
        let mut ages = Ages { now: 1, ..Ages::default() };
        ages.gaps[0] = Gap { end: 2, len: 3 };
        let frozen = [[1_i64, 2, 3].map(i64::to_be_bytes).concat(), vec![0; 15 * 16]].concat();
        assert_eq!(crate::types::codec::encode(&ages).unwrap(), frozen);
    }
}

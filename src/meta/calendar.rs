//! Turns a timestamp into a date, for names and messages.

use jiff::SignedDuration;

use crate::types::Timestamp;

/// The moment as a date in UTC. The range of the result is wider than that of `Timestamp`.
pub fn utc(at: Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::UNIX_EPOCH + SignedDuration::from_nanos(at.0)
}

//! The record that holds the format level of the cluster.
//!
//! The layout of this record is written by hand and never changes. So a program that is too old for the rest
//! of the state can still read the level, which tells why the rest is unreadable:
//!
//! ```text
//! 0  1  version of the record, 1; a later one only appends
//! 1  2  level              (little-endian)
//! 3  8  when it was raised, nanoseconds since 1970
//! ```

use bytes::Bytes;

use super::keys;
use super::view::corrupt;
use crate::namespace::{View, ViewError};
use crate::types::{Level, Timestamp};

const VERSION: u8 = 1;

pub(crate) fn encode(level: Level, at: Timestamp) -> Bytes {
    let mut out = vec![VERSION];
    out.extend_from_slice(&level.0.to_le_bytes());
    out.extend_from_slice(&at.0.to_le_bytes());
    Bytes::from(out)
}

/// The level, and when it was raised, from the bytes of its record.
pub(crate) fn decode(record: &[u8]) -> Result<(Level, Timestamp), ViewError> {
    let bad = || corrupt("level record: it is too short".into());
    let level = record.get(1..3).and_then(|b| b.try_into().ok()).map(u16::from_le_bytes).ok_or_else(bad)?;
    let at = record.get(3..11).and_then(|b| b.try_into().ok()).map(i64::from_le_bytes).ok_or_else(bad)?;
    Ok((Level(level), Timestamp(at)))
}

/// The format level at which the cluster works, and when it was raised to that level. The time is `None` if
/// the level was never raised.
pub(crate) fn level(view: &dyn View) -> Result<(Level, Option<Timestamp>), ViewError> {
    match view.get(keys::LEVEL)? {
        Some(record) => decode(&record).map(|(level, at)| (level, Some(at))),
        None => Ok((Level::FIRST, None)),
    }
}

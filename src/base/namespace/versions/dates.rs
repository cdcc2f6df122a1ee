//! The date of a new version, which clients of S3 see as its `LastModified` (decision 0102).
//!
//! People select versions by these dates. The order of a history comes from its numbers, and ages from the
//! time of commands, so a wrong date deletes nothing.

use crate::namespace::store::version_records;
use crate::namespace::{Txn, ViewError};
use crate::types::Timestamp;
use crate::types::object_versions::{LockRules, ObjectKey};

/// The clocks of two leaders may differ by this much. A version that lies further ahead has a wrong date,
/// which its successors must not inherit.
const LEAD_MS_MAX: u64 = 5_000;

/// `at` is the time of the command, and `sent` what the gateway's clock has shown.
pub(super) fn of_new(
    txn: &Txn<'_>,
    key: &ObjectKey,
    at: Timestamp,
    sent: Timestamp,
) -> Result<Timestamp, ViewError> {
    let of_leader = txn.present.now();
    // The signature of the request has shown that the client's clock agrees with the gateway's.
    let is_outvoted = of_leader.0.abs_diff(sent.0) / 1_000_000 > LockRules::SKEW_MS_MAX;
    let now = if is_outvoted { sent.min(at) } else { of_leader };
    // Clients order the versions and markers of a key by their milliseconds.
    Ok(match version_records::find(&txn.records, key, None)? {
        Some(older) if older.mtime < now.plus_millis(LEAD_MS_MAX) => now.max(older.mtime.plus_millis(1)),
        _ => now,
    })
}

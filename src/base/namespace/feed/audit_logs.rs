//! How far each audit log has come, as its writer has last reported.
//!
//! The record is replicated, so that the status misses a writer after a restart of all servers too.
//! Not here: when a log counts as behind (`meta/status/audit_logs`).

use serde::{Deserialize, Serialize};

use crate::namespace::store::keys::FEED;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::feed::LogProgress;
use crate::types::{FsError, Timestamp};

const KEY: [u8; 2] = [FEED, 6];
/// Each report rewrites the whole record. A further log displaces the one that has been silent for longest.
const COUNT_MAX: usize = 64;
/// A log is forgotten a day after its last report, so one that was given up needs no command.
const FORGET_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLog {
    pub progress: LogProgress,
    pub reported: Timestamp,
}

impl AuditLog {
    /// The time since the last report. A clock that was ahead then does not hide the silence.
    #[must_use]
    pub const fn silent_ms(&self, now: Timestamp) -> u64 {
        now.0.abs_diff(self.reported.0) / 1_000_000
    }
}

/// The newest report comes first.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct AuditLogs(pub(in crate::namespace) Vec<AuditLog>);

records! { AuditLogs = "audit logs"; }

/// The logs that are not forgotten at the present time `now`.
///
/// # Errors
/// When the view cannot be read.
pub fn known_logs(view: &dyn View, now: Timestamp) -> Result<Vec<AuditLog>, ViewError> {
    let AuditLogs(mut logs) = read(view, &KEY)?.unwrap_or_default();
    logs.retain(|log| log.silent_ms(now) < FORGET_MS);
    Ok(logs)
}

pub(super) fn report(txn: &Txn<'_>, progress: &LogProgress) -> Step<()> {
    if progress.name.len() > LogProgress::NAME_LEN_MAX {
        return Err(FsError::Invalid.into());
    }
    let now = txn.present.now();
    let mut logs = known_logs(&txn.records, now)?;
    logs.retain(|log| log.progress.name != progress.name);
    logs.insert(0, AuditLog { progress: progress.clone(), reported: now });
    logs.truncate(COUNT_MAX);
    Ok(txn.records.put(&KEY, &AuditLogs(logs))?)
}

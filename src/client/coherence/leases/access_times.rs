//! Access times in the cached records. No lease covers them: another client's report recalls nothing.
//!
//! Holds: a cached access time is at most [`ATTRS_AGE_MAX`] old, and the reply to this client's own report
//! brings the new times. Neither ends a lease, so the kernel keeps its pages and names.
//! Not here: which reads are reported (`mount/fs/access_times`).

use std::time::Duration;

use super::State;
use crate::runtime::Instant;
use crate::types::Update;

/// Attributes are fetched again after this time. Otherwise a program that removes unread files could see an
/// access time that is months old. The time is short beside the day by which `relatime` may be late anyway.
const ATTRS_AGE_MAX: Duration = Duration::from_hours(1);

impl State {
    /// Outdates all cached attributes once in each [`ATTRS_AGE_MAX`]. Call this before leases are prolonged.
    pub(super) fn age_attrs(&mut self, now: Instant) {
        if self.attrs_until.is_none_or(|until| until <= now) {
            self.part.outdate_attrs();
            self.attrs_until = Some(now + ATTRS_AGE_MAX);
        }
    }

    /// True if `update` reports reads of cached inodes. Their records come into use again with the next
    /// lease, so the reply must bring the new times even while the leases have ended.
    pub(super) fn caches_accessed(&self, update: &Update) -> bool {
        matches!(update, Update::Accessed(reads) if reads.iter().any(|read| self.part.has_attrs(read.inode)))
    }
}

#[cfg(test)]
impl super::RecordCache {
    /// Acts as if [`ATTRS_AGE_MAX`] had passed.
    pub(crate) fn skip_attrs_age(&self) {
        self.state.write().attrs_until = Some(crate::runtime::now());
    }
}

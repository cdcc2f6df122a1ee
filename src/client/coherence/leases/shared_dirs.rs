//! Directories whose names this client and others keep changing, and the leases on their permissions.
//!
//! Holds: the records here answer only queries that no change of a name affects. Any recall of a directory
//! ends them. (Decision 0077.)

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::shared_names::SharedNames;
use crate::namespace::{Cacheable, Partial};
use crate::runtime::{self, Instant};
use crate::types::{InodeId, Query};
use crate::wire::message::RecordsReply;

/// A directory counts as shared for this long after an own change of a name has brought no lease on it.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// Maximum number of shared directories.
const DIRS_MAX: usize = 4096;
/// Maximum memory for their records, in bytes.
const LEN_MAX: usize = 256 * DIRS_MAX;

#[derive(Debug, Default)]
pub(super) struct SharedDirs {
    pub(super) permissions: Partial,
    pub(super) names: SharedNames,
    until: BTreeMap<InodeId, Instant>,
    /// The latest moment in `until`.
    last: Option<Instant>,
}

impl SharedDirs {
    pub(super) fn note(&mut self, dir: InodeId, now: Instant) {
        runtime::cache::evict_half(&mut self.until, DIRS_MAX, |until| *until);
        self.until.insert(dir, *self.last.insert(now + SHARED_FOR));
    }

    /// True if `dir` is shared; with `None`, if any directory is.
    pub(super) fn has(&self, dir: Option<InodeId>) -> bool {
        dir.map_or(self.last, |dir| self.until.get(&dir).copied()).is_some_and(|until| runtime::now() < until)
    }

    /// The records, if they may answer `query`. A kernel asks for the access list with each check.
    pub(super) fn for_query(&self, query: &Query) -> Option<&Partial> {
        matches!(query, Query::Permissions { .. } | Query::GetXattr { .. }).then_some(&self.permissions)
    }

    pub(super) fn learn(&mut self, brought: &RecordsReply, cacheable: &HashMap<InodeId, Cacheable>) {
        let cacheable = |inode| match cacheable.get(&inode) {
            Some(Cacheable::All | Cacheable::Single) => Cacheable::Single,
            Some(Cacheable::Nothing) | None => Cacheable::Nothing,
        };
        self.permissions.learn(brought.records.clone(), brought.as_of, cacheable);
        self.permissions.evict(LEN_MAX, |_, _| 0);
    }
}

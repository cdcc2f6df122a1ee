//! The record that says when a grace or a retention may end: which dumps were completed, and for how long
//! the cluster has run.
//!
//! A wall clock may jump ahead by years, and the times of commands follow it. So leaders also count the
//! *running time* with their monotonic clocks (`meta/jobs/dump_retention`), and a period ends only when it is
//! over by both measures (decision 0017).
//! Holds: the running time is never more than the time that has really passed. The record exists from format
//! level 4 on, once the cluster was dumped or restored, or got a schedule of snapshots.
//! Not here: which blocks a dump needs (`dump_retention`).

use serde::{Deserialize, Serialize};

use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::{View, ViewError};
use crate::types::Timestamp;

/// How long the blocks of a dump are retained: eight days, enough for weekly dumps.
const RETAINED_MS: u64 = 8 * 24 * 3_600_000;
/// Running time between two marks. A retention ends at most this much too late.
const MARK_MS: u64 = 3 * 3_600_000;

/// Dumps that began at this time or earlier have expired at `now`, by the wall clock alone.
pub(in crate::namespace) fn expired_at(now: Timestamp) -> Timestamp {
    Timestamp(now.0.saturating_sub_unsigned(RETAINED_MS * 1_000_000))
}

/// The last two dumps that were completed, each by the time of the newest command in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completed {
    pub before: Timestamp,
    pub last: Timestamp,
}

impl Completed {
    /// Adds a dump. Dumps may be added twice, and in any order.
    pub fn add(&mut self, dump: Timestamp) {
        if dump != self.last {
            *self = Self { before: self.before.max(self.last.min(dump)), last: self.last.max(dump) };
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    /// Running time since this record was made.
    pub(in crate::namespace) ran_ms: u64,
    /// True if a restore made this record.
    pub(in crate::namespace) is_restored: bool,
    /// The cluster has run for [`RETAINED_MS`] since the command with this time.
    pub(in crate::namespace) expired: Timestamp,
    /// The next values of `expired`: times of commands, each with the running time at that command.
    pub(in crate::namespace) marks: Vec<(Timestamp, u64)>,
    pub completed: Completed,
    /// True if the dump that began last has not ended.
    pub(in crate::namespace) is_dumping: bool,
}

records! { Backups = "backups"; }

impl Backups {
    pub fn read(view: &dyn View) -> Result<Option<Self>, ViewError> {
        read(view, keys::BACKUPS)
    }

    /// The record of a cluster that begins to count at `at`.
    pub(in crate::namespace) fn begin(at: Timestamp) -> Self {
        Self { expired: expired_at(at), ..Self::default() }
    }

    /// The record of a restored cluster whose newest command has the time `newest`. The restored dump takes
    /// the place of all older ones: the dumped cluster may have deleted the blocks that it retained for them.
    pub(in crate::namespace) fn restored(newest: Timestamp) -> Self {
        let dump = Timestamp(newest.0.saturating_add(1));
        Self { is_restored: true, completed: Completed { before: dump, last: dump }, ..Self::default() }
    }

    /// The running time since the restore; `None` if this record does not go back to one.
    pub fn since_restore_ms(&self) -> Option<u64> {
        self.is_restored.then_some(self.ran_ms)
    }

    /// Adds running time that has passed before the command with the time `at`.
    pub(in crate::namespace) fn run(&mut self, ms: u64, at: Timestamp) {
        self.ran_ms = self.ran_ms.saturating_add(ms);
        let age = |(_, ran_ms): &(Timestamp, u64)| self.ran_ms.saturating_sub(*ran_ms);
        if self.marks.last().is_none_or(|mark| age(mark) >= MARK_MS) {
            self.marks.push((at, self.ran_ms));
        }
        let old_count = self.marks.partition_point(|mark| age(mark) >= RETAINED_MS);
        if let Some((at, _)) = self.marks.drain(..old_count).next_back() {
            self.expired = at;
        }
    }
}

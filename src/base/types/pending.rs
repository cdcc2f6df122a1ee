//! The work that the rewriter has yet to do, and the policy of packing (decision 0075).

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{BlockId, InodeId, Timestamp};

/// A table of ranges of inodes that need a look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Queue {
    /// Files have changed. A range has a bit for each.
    Files,
    /// Small files were written, or packs have lost bytes. A range has one bit.
    Packs,
}

impl Queue {
    /// The files of one pack come from a range of this many inodes, which is part of the format. Files of the
    /// longest inline length then fill exactly one block.
    const PACK_RANGE_LEN: u64 = 1024;

    const fn range_len(self) -> u64 {
        match self {
            Self::Files => u128::BITS as u64,
            Self::Packs => Self::PACK_RANGE_LEN,
        }
    }

    /// The number of the range that contains `file`.
    #[must_use]
    pub const fn range_of(self, file: InodeId) -> u64 {
        file.0 / self.range_len()
    }

    /// The inode numbers of a range.
    #[must_use]
    pub const fn inodes(self, range: u64) -> RangeInclusive<u64> {
        let first = range.saturating_mul(self.range_len());
        first..=first.saturating_add(self.range_len() - 1)
    }
}

/// A range in a [`Queue`]. A bit leaves it in two visits, so no change between a look and its commit is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dirty {
    /// A visit is of no use before this time.
    pub due: Timestamp,
    pub visited: Timestamp,
    /// The bits that changes have set since the last visit.
    pub fresh: u128,
    /// The bits from before. The next visit looks at them.
    pub older: u128,
}

/// The result of a look at a [`Dirty`] range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visit {
    pub range: u64,
    /// The visit is void unless it follows the one of this time.
    pub after: Timestamp,
    /// The bits that still need work.
    pub kept: u128,
    pub due: Timestamp,
}

/// What one rewriter tells the next about crawls of all files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrawlSchedule {
    pub due: Option<Timestamp>,
    pub rests_until: Timestamp,
    /// How many replicas fitted on the fast tier, and how many the cluster kept.
    pub fast_tier: (u64, u8),
}

impl CrawlSchedule {
    /// From the start of a crawl until the work that it has found is done.
    pub const OWED: Self = Self { due: Some(Timestamp(0)), rests_until: Timestamp(0), fast_tier: (0, 0) };
}

/// The cluster's policy of packing, for operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackingStatus {
    /// Small files are packed this long after their last modification, or never.
    pub after_ms: Option<u64>,
    /// Some files or packs still wait for a look.
    pub is_pending: bool,
}

/// A change that the leader has decided. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PendingStep {
    /// Sets [`PackingStatus::after_ms`].
    SetPacking(Option<u64>),
    /// The same, unless the cluster has had this policy, or was upgraded or restored.
    FirstPacking(u64),
    /// Queues the next ranges of the files that are older than the policy.
    Enqueue,
    Visited(Queue, Vec<Visit>),
    CrawlBegins,
    Schedule(CrawlSchedule),
    /// Lets `Enqueue` begin anew, because visits pass over small files for now.
    Rewind,
    /// Takes thinned blocks out of their queue, each unless its number of extents has changed again.
    Surveyed(Vec<(BlockId, u64)>),
    /// Enters these extents, each named by its file and its end, into the index of staged extents.
    ListStaged(Vec<(InodeId, u64)>),
    /// The index of staged extents is complete below this key, or altogether.
    Backfilled(Option<Vec<u8>>),
}

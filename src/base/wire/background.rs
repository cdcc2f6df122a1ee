//! Messages about background work: summaries of blocks, the rate (decision 0067), and packing.
//!
//! Holds: new variants go to the end; every request may be sent twice.

use serde::{Deserialize, Serialize};

use crate::types::pending::PackingStatus;
use crate::types::summary::{IdRange, Summary};
use crate::types::{BlockId, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackgroundRequest {
    /// What should `node` hold in `range`? The answer has a part for about every `part_len` blocks of the
    /// cluster, and comes from a linearizable read.
    Summaries { node: NodeId, range: IdRange, part_len: u64 },
    /// Does the rate of each data server follow its disks?
    IsRateAuto,
    /// Ends an operator's limit of the rate. Answered by `MetaReply::Ordered`, from the leader.
    SetRateAuto,
    /// When are small files packed?
    Packing,
    /// Sets the age in milliseconds at which they are. Answered like `SetRateAuto`.
    SetPacking(Option<u64>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackgroundReply {
    /// At least one part. The parts follow each other from the start of the range, and may end before it.
    Summaries(Vec<RangeSummary>),
    IsRateAuto(bool),
    Packing(PackingStatus),
}

/// A part of a range of ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSummary {
    /// Where the part ends.
    pub last: BlockId,
    /// What the data server should hold in it.
    pub expected: Summary,
    /// The blocks of the whole cluster in it.
    pub block_count: u64,
    /// True if the metadata server has summaries of smaller parts.
    pub is_divisible: bool,
}

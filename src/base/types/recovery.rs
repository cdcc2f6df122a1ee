//! Recovery: the background work that keeps every block on the right data servers. This file has the
//! operators' orders for recovery, and the steps that the leader commits (decision 0027).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Epoch, Group, GroupId, NodeId};

/// Background work that operators can pause. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Job {
    /// Gives blocks the replicas that they lack.
    Repair,
    /// Empties servers that an operator takes out.
    Drain,
    /// Fills servers evenly, separates replicas by failure domain, and drops surplus replicas.
    Rebalance,
    /// Reads stored blocks again.
    Scrub,
    /// Compacts files, and converts them to their policies.
    Rewrite,
    /// Fetches the blocks that a data server lacks.
    CatchUp,
    /// Deletes a replica from a data server once each stayer of the group has proved that it can read the
    /// block.
    HandOver,
    /// Deletes blocks that no file refers to.
    Reclaim,
    /// Moves blocks between the directories of a data server.
    Shift,
}

impl Job {
    /// All jobs.
    pub const ALL: [Self; 9] = [
        Self::Repair,
        Self::Drain,
        Self::Rebalance,
        Self::Rewrite,
        Self::CatchUp,
        Self::HandOver,
        Self::Reclaim,
        Self::Scrub,
        Self::Shift,
    ];

    /// The job's name in commands and in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Rebalance => "rebalance",
            Self::Scrub => "scrub",
            Self::Rewrite => "rewrite",
            Self::CatchUp => "catch_up",
            Self::HandOver => "hand_over",
            Self::Reclaim => "reclaim",
            Self::Shift => "shift",
        }
    }
}

/// How a data server is taken out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The server that replaces the drained server. It gets as many of the blocks as it can take.
    pub successor: Option<NodeId>,
    /// True: if the drained server is down, the cluster does not wait for its return.
    pub gives_up: bool,
}

/// What operators have ordered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders {
    /// Data servers that are being taken out, at most [`Orders::DRAINS_MAX`].
    pub drains: BTreeMap<NodeId, Drain>,
    /// Paused jobs: they begin no new work.
    pub paused: BTreeSet<Job>,
    /// Maximum number of bytes per second that one data server fetches from others.
    pub rate_max: u64,
}

impl Orders {
    /// Maximum number of drains at a time: their record stays below 4 KiB.
    pub const DRAINS_MAX: usize = 128;
    /// The lowest allowed `rate_max`. Even at this rate, fetching a block takes only a few seconds. So if an
    /// operator raises the limit, the new value takes effect soon.
    pub const RATE_MIN: u64 = 1 << 20;
    /// Without an operator's limit, the bytes a second for each disk of a server. A spinning disk reaches a
    /// quarter more with whole blocks, and twelve disks leave a third of a 10 Gbit link.
    pub const RATE_PER_DISK: u64 = 64 << 20;
}

impl Default for Orders {
    fn default() -> Self {
        // 128 MiB/s is a quarter of a disk's sequential rate, or a tenth of a 10 Gbit link.
        Self { drains: BTreeMap::new(), paused: BTreeSet::new(), rate_max: 128 << 20 }
    }
}

/// A change that the leader has decided. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// Groups get other members.
    Regroup {
        /// The epoch of the map on which the step was decided. The step is refused if the epoch has changed.
        epoch: Epoch,
        /// The groups with their new members.
        groups: Vec<Group>,
    },
    /// The blocks of a group are divided between this group and new ones with the same members.
    Split {
        /// The group.
        group: GroupId,
        /// Number of parts, 2 to [`RecoveryStep::PARTS_MAX`].
        part_count: u8,
    },
    /// A drained server becomes `Removed`.
    Remove {
        /// The epoch of the map on which the step was decided. The step is refused if the epoch has changed.
        epoch: Epoch,
        /// The server.
        node: NodeId,
    },
    /// These orders hold from now on.
    Order(Orders),
    /// The cluster gets another number of replicas or another write rule.
    SetPolicy {
        /// Replicas of each block.
        replica_count: u8,
        /// The write rule.
        durable_min: u8,
    },
}

impl RecoveryStep {
    /// Maximum number of parts of one split. Only parts that have to move are split again, which keeps the
    /// map small.
    pub const PARTS_MAX: u8 = 16;
}

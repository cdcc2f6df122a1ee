//! A delegation: one session changes some inodes without asking, and sends its log in batches.
//!
//! A session has at most one delegation at a time. Before another client reads or changes a delegated inode,
//! the holder must release the inode (decision 0031).

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BlockRef, Cred, FsError, InodeId, Timestamp};

/// An update of a holder. `grant` is the client's number for its delegation. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelegationUpdate {
    /// Begin the delegation if it is new, and add inodes to it. Inodes that cannot be delegated are left out.
    Take {
        /// Which delegation.
        grant: u64,
        /// The inodes to add, at most [`DelegationUpdate::TAKE_MAX`].
        inodes: Vec<InodeId>,
        /// How many ids to reserve for new inodes, in place of the delegation's unused ids. With 0, the
        /// delegation keeps its unused ids.
        id_count: u16,
    },
    /// The next steps of the holder's log.
    Batch {
        /// Which delegation.
        grant: u64,
        /// A new block with the contents of several files. No other batch refers to it.
        block: Option<BlockRef>,
        /// The steps in order, at most [`DelegationUpdate::STEPS_MAX`].
        steps: Vec<Logged>,
    },
}

impl DelegationUpdate {
    /// Maximum number of inodes that are taken at a time.
    pub const TAKE_MAX: usize = 512;
    /// Maximum number of steps in a batch: a server applies them within some milliseconds.
    pub const STEPS_MAX: usize = 2048;
    /// A directory with more names cannot be taken, because the holder has to fetch all names.
    pub const NAMES_MAX: u64 = 32_768;
    /// A delegation with this number or a higher one is *checked*: the cluster believes neither that its
    /// steps fit into the quotas, nor their times. A tenant gets no others.
    pub const CHECKED_MIN: u64 = 1 << 31;

    /// See [`DelegationUpdate::CHECKED_MIN`].
    #[must_use]
    pub const fn is_checked(number: u64) -> bool {
        number >= Self::CHECKED_MIN
    }

    /// The number of the delegation.
    #[must_use]
    pub const fn delegation(&self) -> u64 {
        let (Self::Take { grant: delegation, .. } | Self::Batch { grant: delegation, .. }) = self;
        *delegation
    }

    /// The inodes that the update asks for.
    #[must_use]
    pub fn taken(&self) -> &[InodeId] {
        match self {
            Self::Take { inodes, .. } => inodes,
            Self::Batch { .. } => &[],
        }
    }

    /// True if the update is within its size limits.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        match self {
            Self::Take { grant: delegation, inodes, .. } => {
                *delegation < super::Claim::DELEGATION && inodes.len() <= Self::TAKE_MAX
            }
            Self::Batch { steps, .. } => steps.len() <= Self::STEPS_MAX,
        }
    }

    /// About how many bytes the update takes in a message.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Take { inodes, .. } => size_of_val(inodes.as_slice()),
            Self::Batch { steps, .. } => steps.iter().map(Logged::weight).sum(),
        }
    }
}

/// One step of a holder's log. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Logged {
    /// An update that has succeeded on the holder's records.
    Change {
        /// The time that the holder gave the update.
        at: Timestamp,
        /// The user who asked for the update.
        cred: Cred,
        /// The encoded [`Update`](super::Update). It is kept as bytes, so that updates cannot nest without a
        /// bound.
        update: Bytes,
    },
    /// The holder's claim with this number on a file has ended.
    EndClaim(InodeId, u64),
    /// The inode leaves the delegation.
    Release(InodeId),
    /// The delegation ends, for all its inodes.
    End,
    /// Like `End`, for a holder that has lost steps. The lost steps may have used some of the reserved ids,
    /// so the remaining ids are not given back to the cluster.
    Abandon,
}

impl Logged {
    /// Maximum number of bytes that the step takes in a message.
    #[must_use]
    pub fn weight(&self) -> usize {
        32 + match self {
            Self::Change { cred, update, .. } => 5 * cred.groups.len() + update.len(),
            Self::EndClaim(..) | Self::Release(_) | Self::End | Self::Abandon => 0,
        }
    }
}

/// Answer to an [`DelegationUpdate`]. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelegationOutcome {
    /// The whole update took effect.
    Done {
        /// The time of the cluster. The holder uses it to set the clock from which its updates get their
        /// times.
        at: Timestamp,
        /// The unused ids for new inodes.
        ids: Range<u64>,
    },
    /// A step of the batch failed. The steps before it took effect, and the delegation has ended.
    Stopped(FsError),
}

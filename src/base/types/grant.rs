//! A grant: one session owns some inodes, changes them without asking, and sends its log in batches.
//!
//! A session has at most one grant at a time. Before another client reads or changes an owned inode, the
//! owner must release the inode (decision 0031).

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BlockRef, Cred, FsError, InodeId, Timestamp};

/// An update of an owner. `grant` is the client's number for its grant. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerUpdate {
    /// Begin the grant if it is new, and add inodes to it. Inodes that cannot be owned are left out.
    Take {
        /// Which grant.
        grant: u64,
        /// The inodes to add, at most [`OwnerUpdate::TAKE_MAX`].
        inodes: Vec<InodeId>,
        /// How many ids to reserve for new inodes, in place of the grant's unused ids. With 0, the grant
        /// keeps its unused ids.
        id_count: u16,
    },
    /// The next steps of the owner's log.
    Batch {
        /// Which grant.
        grant: u64,
        /// A new block with the contents of several files. No other batch refers to it.
        block: Option<BlockRef>,
        /// The steps in order, at most [`OwnerUpdate::STEPS_MAX`].
        steps: Vec<Logged>,
    },
}

impl OwnerUpdate {
    /// Maximum number of inodes that are taken at a time.
    pub const TAKE_MAX: usize = 512;
    /// Maximum number of steps in a batch: a server applies them within some milliseconds.
    pub const STEPS_MAX: usize = 2048;
    /// From format level 5 on, a grant with this number or a higher one is *checked*: the cluster believes
    /// neither that its steps were paid for, nor their times. A tenant gets no other grants.
    #[doc(hidden)]
    pub const CHECKED_MIN: u64 = 1 << 31;

    /// See [`OwnerUpdate::CHECKED_MIN`].
    #[doc(hidden)]
    #[must_use]
    pub const fn is_checked(number: u64) -> bool {
        number >= Self::CHECKED_MIN
    }

    /// The number of the grant.
    #[doc(hidden)]
    #[must_use]
    pub const fn grant(&self) -> u64 {
        let (Self::Take { grant, .. } | Self::Batch { grant, .. }) = self;
        *grant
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
            Self::Take { grant, inodes, .. } => {
                *grant < super::Claim::GRANT && inodes.len() <= Self::TAKE_MAX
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

/// One step of an owner's log. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Logged {
    /// An update that has succeeded on the owner's records.
    Change {
        /// The time that the owner gave the update.
        at: Timestamp,
        /// The user who asked for the update.
        cred: Cred,
        /// The encoded [`Update`](super::Update). It is kept as bytes, so that updates cannot nest without a
        /// bound.
        update: Bytes,
    },
    /// The owner's claim with this number on a file has ended.
    EndClaim(InodeId, u64),
    /// The inode leaves the grant.
    Release(InodeId),
    /// The grant ends, for all its inodes.
    End,
    /// Like `End`, for an owner that has lost steps. The lost steps may have used some of the reserved ids,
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

/// Answer to an [`OwnerUpdate`]. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerOutcome {
    /// The whole update took effect.
    Done {
        /// The time of the cluster. The owner uses it to set the clock from which its updates get their
        /// times.
        at: Timestamp,
        /// The unused ids for new inodes.
        ids: Range<u64>,
    },
    /// A step of the batch failed. The steps before it took effect, and the grant has ended.
    Stopped(FsError),
}

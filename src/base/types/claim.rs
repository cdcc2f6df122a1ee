//! A claim: the cluster knows that one session may have unpublished writes to a file.
//!
//! Another session that wants to read or change the file first makes the writer publish these writes
//! (decision 0028).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{InodeId, SessionId};

/// One claim. Claims are ordered by their session first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// The session that writes.
    pub session: SessionId,
    /// The client's number for the claim. The request to end a claim names this number. So if that request is
    /// delayed, it cannot end a newer claim on the same file.
    pub number: u64,
    /// The file.
    pub inode: InodeId,
}

impl Claim {
    /// Maximum number of claims in one message or command: one for each entry in a page of a directory.
    pub const BATCH_MAX: usize = 4096;
    /// A grant is recalled like a claim on one of its inodes. This bit is set in `number` for a grant, and
    /// clear for a claim.
    pub const GRANT: u64 = 1 << 63;
    /// The inode id that stands for all inodes of a grant in a recall.
    pub const ALL_INODES: InodeId = InodeId(0);

    /// Readers see the claims of several sessions on one file as one *joint* claim, which has this session.
    /// It stands as long as one of these claims does.
    #[doc(hidden)]
    pub const JOINT: SessionId = SessionId(u64::MAX);

    /// The claim that represents a session's grant on one inode.
    #[must_use]
    pub const fn of_grant(session: SessionId, number: u64, inode: InodeId) -> Self {
        Self { session, number: number | Self::GRANT, inode }
    }

    /// True if this `Claim` stands for a grant (see [`Claim::GRANT`]), and not for a claim on a file.
    #[must_use]
    pub const fn is_grant(&self) -> bool {
        self.number & Self::GRANT != 0
    }

    /// The highest bit of `number` in a request to store all changes and keep all claims. The client ends it
    /// with the inode [`Claim::FLUSHED`]. One that fails, or is too old, ends it unchanged.
    const FLUSH: u64 = 1 << 61;
    #[doc(hidden)]
    pub const FLUSHED: InodeId = InodeId(u64::MAX);

    #[doc(hidden)]
    #[must_use]
    pub const fn of_flush(session: SessionId, round: u64) -> Self {
        Self { session, number: (round % Self::FLUSH) | Self::FLUSH, inode: Self::ALL_INODES }
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn is_flush(&self) -> bool {
        self.number / Self::FLUSH == 1
    }
}

/// A step in the life of a claim on ranges of a file (decision 0057). New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub enum RangeClaim {
    /// Begin a claim, in place of an earlier one of the session. Waits for the claims that overlap it.
    Begin {
        number: u64,
        range: Range<u64>,
        /// Claim the whole file instead, if no other session claims any of it.
        or_whole: bool,
    },
    /// Give a claim other ranges. Never waits: fails with `Exists` if another claim overlaps them, and with
    /// `NotFound` if the claim has ended.
    Change {
        number: u64,
        /// At most [`RangeClaim::RANGES_MAX`].
        ranges: Vec<Range<u64>>,
        /// The last range grows up to this offset, or up to the next claim of another session.
        ahead_to: u64,
    },
    /// Succeeds if nobody has changed the ranges that this ended session had claimed. Else `NotFound`.
    Check { session: SessionId, number: u64 },
}

impl RangeClaim {
    /// Maximum number of ranges in a claim: one for each process of a large machine.
    pub const RANGES_MAX: usize = 32;
    /// A write of this length is worth a command for a range of its own. Writers of shorter, scattered pieces
    /// are faster in turns.
    pub const WORTH_LEN_MIN: u64 = 128 << 10;
    /// All of a file.
    pub const WHOLE: Range<u64> = 0..u64::MAX;
}

/// True if two ranges have a byte in common.
#[must_use]
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

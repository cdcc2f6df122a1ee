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
    /// A delegation is recalled like a claim on one of its inodes. This bit is set in `number` for a
    /// delegation, and clear for a claim.
    pub const DELEGATION: u64 = 1 << 63;
    /// The inode id that stands for all inodes of a delegation in a recall.
    pub const ALL_INODES: InodeId = InodeId(0);
    pub(crate) const JOINT: SessionId = SessionId(u64::MAX);
    const PEEK: u64 = 1 << 62;
    const FLUSH: u64 = 1 << 61;
    const LOCKS: u64 = 1 << 60;
    const FLUSHED: InodeId = InodeId(u64::MAX);

    /// The claim that represents a session's delegation on one inode.
    #[must_use]
    pub const fn of_delegation(session: SessionId, number: u64, inode: InodeId) -> Self {
        Self { session, number: number | Self::DELEGATION, inode }
    }

    /// True if this `Claim` stands for a delegation ([`Claim::DELEGATION`]), not for a claim on a file.
    #[must_use]
    pub const fn is_delegation(&self) -> bool {
        self.number & Self::DELEGATION != 0
    }

    /// What this value stands for. The highest bit of `number` decides.
    #[must_use]
    pub const fn kind(&self) -> ClaimKind {
        match self.number {
            Self::DELEGATION.. => ClaimKind::Delegation { number: self.number - Self::DELEGATION },
            Self::PEEK.. => ClaimKind::Peek,
            Self::FLUSH.. => ClaimKind::Flush { is_done: self.inode.0 == Self::FLUSHED.0 },
            Self::LOCKS.. => ClaimKind::Locks,
            _ => ClaimKind::Writes,
        }
    }

    /// A peek at the file under this claim. `random` tells it from other peeks.
    #[must_use]
    pub const fn peek(self, random: u64) -> Self {
        Self { number: (random % Self::PEEK) | Self::PEEK, ..self }
    }

    #[must_use]
    pub const fn of_flush(session: SessionId, round: u64) -> Self {
        Self { session, number: (round % Self::FLUSH) | Self::FLUSH, inode: Self::ALL_INODES }
    }

    /// A claim on the locks of a file. `request` tells it from the session's earlier ones.
    pub(crate) const fn of_locks(session: SessionId, request: u64, inode: InodeId) -> Self {
        Self { session, number: (request % Self::LOCKS) | Self::LOCKS, inode }
    }

    /// The answer to this flush once it is done.
    #[must_use]
    pub const fn flushed(self) -> Self {
        Self { inode: Self::FLUSHED, ..self }
    }

    /// Readers see the claims of several sessions on one file as one *joint* claim. It stands as long as one
    /// of these claims does.
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.session.0 == Self::JOINT.0
    }
}

/// What a recalled [`Claim`] stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimKind {
    /// Unpublished writes to a file.
    Writes,
    /// The delegation with this number.
    Delegation { number: u64 },
    /// A question for the size and the time of a claimed file.
    Peek,
    /// A request to store all changes and keep claims. A client that fails ends it undone.
    Flush { is_done: bool },
    /// The locks of a file, which the session grants by itself (decision 0089).
    Locks,
}

/// A step in the life of a claim on ranges of a file (decision 0057). New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Succeeds if nobody has changed these `ranges` of an ended session's claim, which may be one on the
    /// whole file. Else `Exists`, or `NotFound` if the cluster does not remember the claim.
    CheckRanges { session: SessionId, number: u64, ranges: Vec<Range<u64>> },
    /// The writer cannot store the writes under this claim, which may be one on the whole file. From now
    /// until the claim ends, only an fsync waits for it. Raises the file's version.
    Yield { number: u64 },
}

impl RangeClaim {
    /// Maximum number of ranges in a claim: one for each process of a large machine.
    pub const RANGES_MAX: usize = 32;
    /// A write of this length is worth a command for a range of its own. Writers of shorter, scattered pieces
    /// are faster in turns.
    pub const WORTH_LEN_MIN: u64 = 128 << 10;
    /// Maximum number of ranges in one check, each of which is compared with some hundred others.
    pub const CHECKED_MAX: usize = 1024;
    /// All of a file.
    pub const WHOLE: Range<u64> = 0..u64::MAX;
}

/// True if two ranges have a byte in common.
#[must_use]
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These numbers are on the wire and in stored logs.
    #[test]
    fn the_highest_bit_of_the_number_tells_the_kind() {
        let session = SessionId(3);
        let inode = InodeId(9);
        let writes = Claim { session, number: (1 << 60) - 1, inode };
        let flush = Claim::of_flush(session, !0);
        for (claim, number, inode, kind) in [
            (writes, (1 << 60) - 1, 9, ClaimKind::Writes),
            (Claim::of_locks(session, !0, inode), (1 << 61) - 1, 9, ClaimKind::Locks),
            (flush, (1 << 62) - 1, 0, ClaimKind::Flush { is_done: false }),
            (flush.flushed(), (1 << 62) - 1, u64::MAX, ClaimKind::Flush { is_done: true }),
            (writes.peek(0), 1 << 62, 9, ClaimKind::Peek),
            (writes.peek(!0), (1 << 63) - 1, 9, ClaimKind::Peek),
            (Claim::of_delegation(session, 0, inode), 1 << 63, 9, ClaimKind::Delegation { number: 0 }),
            (
                Claim::of_delegation(session, 1 << 62, inode),
                3 << 62,
                9,
                ClaimKind::Delegation { number: 1 << 62 },
            ),
        ] {
            assert_eq!((claim.number, claim.inode.0, claim.kind()), (number, inode, kind));
        }
    }
}

//! Advisory locks of files: `flock(2)`, and the record locks of `fcntl(2)`. A record lock is owned by a
//! process or by an open file.

use serde::{Deserialize, Serialize};

use super::{InodeId, RequestId, SessionId};

/// The system call that a lock belongs to. Locks of `flock` and locks of `fcntl` never conflict with each
/// other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// `flock(2)`: the whole file, owned by an open file.
    Flock,
    /// `fcntl(2)` with `F_SETLK`: a range, owned by a process.
    Posix,
    /// `fcntl(2)` with `F_OFD_SETLK`: a range, owned by an open file.
    Ofd,
}

/// Owner of a lock within a session: a process or an open file, under a number that the client gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner {
    /// The system call that the lock belongs to.
    pub kind: LockKind,
    /// The number that the client gives the owner.
    pub id: u64,
}

/// The bytes that a lock covers, from the first to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRange {
    /// First byte.
    pub first: u64,
    /// Last byte; `u64::MAX` is the end of the file, however much it grows.
    pub last: u64,
}

impl LockRange {
    /// The whole file.
    pub const WHOLE: Self = Self { first: 0, last: u64::MAX };

    /// True if the two have a byte in common.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// True if all of `other` is within this range.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// This range without the bytes of `other`: nothing, one part, or one part before and one after them.
    pub fn without(self, other: Self) -> impl Iterator<Item = Self> {
        let before = (self.first < other.first)
            .then(|| Self { first: self.first, last: self.last.min(other.first - 1) });
        let behind =
            (self.last > other.last).then(|| Self { first: self.first.max(other.last + 1), last: self.last });
        before.into_iter().chain(behind)
    }
}

/// Take a lock, or change one that the owner has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Which file.
    pub inode: InodeId,
    /// The owner of the lock.
    pub owner: LockOwner,
    /// Process id, for people and for `F_GETLK`.
    pub pid: u32,
    /// Which bytes; a `Flock` always covers the whole file.
    pub range: LockRange,
    /// True: exclusive. False: shared with other readers.
    pub write: bool,
    /// True: wait in a queue while there are conflicting locks. False: fail at once.
    pub wait: bool,
}

/// Give up an owner's locks within a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unlock {
    /// Which file.
    pub inode: InodeId,
    /// The owner of the locks.
    pub owner: LockOwner,
    /// Which bytes; a `Flock` always covers the whole file.
    pub range: LockRange,
}

/// Leave the queue for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelLock {
    /// Which file.
    pub inode: InodeId,
    /// The id of the request for the lock, in this session.
    pub request: RequestId,
}

/// A lock that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    /// The session that holds it.
    pub session: SessionId,
    /// The owner within that session.
    pub owner: LockOwner,
    /// Process id on the machine of that session.
    pub pid: u32,
    /// Which bytes.
    pub range: LockRange,
    /// True: exclusive.
    pub write: bool,
}

//! The *seal* of a bucket with versions: only the updates of `object_versions` change anything below it.
//!
//! Not here: the rules (`namespace/versions/seal`), and the order of the steps (`client/calls/seals`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Claim, Epoch, InodeId, Name, Timestamp};

/// A change of a seal. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SealUpdate {
    /// Says whether versioning may be enabled at and below a directory.
    Allow(InodeId, bool),
    /// The next step towards enabled or suspended versioning, which first seals an ordinary bucket.
    Step { dir: InodeId, is_suspended: bool, waits_for_mounts: bool },
    /// A mount has heard of the sealing that began at `epoch`, and has a file there `open` for writing.
    Heard { epoch: Epoch, open: Option<InodeId> },
    /// Gives up the sealing of a bucket.
    Abort(InodeId),
    /// The next step towards an ordinary bucket, from a key on. A trial changes nothing. `now` is the
    /// sender's clock.
    End { dir: InodeId, from: Bytes, is_trial: bool, now: Timestamp },
}

/// What a [`SealUpdate`] has come to. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SealProgress {
    Done,
    /// Another bucket is being sealed.
    Queued,
    /// Some mounts have not answered yet.
    Asking,
    /// The next step may follow once these claims and delegations have ended.
    Walking(Vec<Claim>),
    /// The next step of an end begins at this key.
    From(Bytes),
    /// Each obstacle comes with its path in the bucket, which is empty for the bucket itself.
    Hindered(Vec<(Bytes, Obstacle)>),
}

/// Why a bucket stays as it is. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "would become read-only on mounts: an admin must first allow that with `pohmelfs versioning allow`"
    )]
    NotAllowed,
    #[error("has no allowance of its own: see `pohmelfs versioning list`")]
    NoAllowance,
    #[error("exceeds the cluster's 10,000 buckets with versions or 1,024 allowances: end some")]
    TooMany,
    #[error("cannot be checked while the cluster reads its names after an upgrade: try again later")]
    Upgrade,
    #[error("is part of a running receive or rollback: wait for its end")]
    Rebuild,
    #[error("would be a bucket with versions inside another one: move it out, or end its versioning")]
    Nested,
    #[error("has another hard link: remove that, or replace the file by a copy")]
    HardLink,
    #[error("is open for writing on a mount: close it")]
    Written,
    #[error("lies deeper than any key: move it")]
    TooDeep,
    #[error("has object lock, so its versioning cannot be suspended")]
    HasLock,
    #[error("keeps no versions: see `pohmelfs versioning list`")]
    Ordinary,
    #[error("has a history: delete its noncurrent versions and delete markers through S3")]
    History,
    #[error("is locked: wait for the end of its retention, and lift its legal hold")]
    Locked,
}

/// The answer to `Query::Seal`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealInfo {
    /// True if some bucket or end of a mirror in the cluster is sealed, or being sealed.
    pub has_seals: bool,
    /// The epoch at which the running sealing began.
    pub sealing: Option<Epoch>,
    /// The name of the bucket or end whose seal covers the inode.
    pub bucket: Option<Name>,
    /// The inode if it is a directory, or else its directory, unless a seal covers that.
    pub free_dir: Option<InodeId>,
    /// True if the query has asked for seals below the inode, and there is one.
    pub has_below: bool,
}

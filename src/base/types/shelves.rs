//! The history of a bucket in the form of ordinary files, in which copies carry it (decision 0130).
//!
//! ```text
//! bucket/key                     the current version, with a VersionLabel
//! bucket/.pohmelfs-versions/     the shelf, with a ShelfLabel
//! bucket/.pohmelfs-versions/17   a noncurrent version or a delete marker, with a VersionLabel
//! ```
//!
//! Holds: a label is an extended attribute in `user.`, which every receiver can store, and which has no
//! effect until an admin restores the history.
//! Not here: reading a history so (`client/backup/shelves`), and restoring it (`namespace/versions/import`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::object_versions::{ObjectLock, Versioning};
use super::{InodeId, Name, NamedInode, Timestamp};

/// The name of a shelf. If the bucket has that name already, a dash and a number follow.
pub const SHELF: &str = ".pohmelfs-versions";

/// What a shelf says about its bucket. Stored, so the fields are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShelfLabel {
    /// A digest of the name of the snapshot for which the shelf was made. In any other snapshot, the shelf is
    /// an ordinary directory.
    pub copy: u128,
    pub versioning: Versioning,
}

impl ShelfLabel {
    /// The name of its extended attribute.
    pub const NAME: &str = "user.pohmelfs.bucket";
}

/// Which version a file is. Stored, so the fields are frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionLabel {
    pub key: Bytes,
    /// Its id, unless it is the version `null`, and its place in the history.
    pub number: u64,
    pub is_null: bool,
    pub is_marker: bool,
    /// Its Last-Modified.
    pub date: Timestamp,
    /// When it ceased to be the newest of its key.
    pub replaced: Option<Timestamp>,
    pub lock: ObjectLock,
}

impl VersionLabel {
    /// The name of its extended attribute.
    pub const NAME: &str = "user.pohmelfs.version";
}

/// A question about the histories in a snapshot. It concerns only the buckets that the caller owns, or all
/// for root. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryQuery {
    /// A page of the buckets, from this inode on.
    Buckets(InodeId),
    /// A page of the versions of a bucket, from a cursor on. The first cursor is empty.
    Page(InodeId, Bytes),
    /// Which versions these inodes are. The answer may cover only the first inodes.
    Versions(Vec<InodeId>),
    /// A page of the versions that may differ in a newer snapshot.
    Touched { newer: u32, after: Option<Bytes> },
}

impl HistoryQuery {
    /// Each inode of a snapshot that keeps histories shows this extended attribute when it is asked for. A
    /// client, which does not know the format level, sends a `HistoryQuery` only then.
    pub const SIGN: &str = "trusted.pohmelfs.histories";
}

/// The answer to the [`HistoryQuery`] of the same name. A page comes with the cursor of the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryAnswer {
    Buckets(Vec<PastBucket>, Option<InodeId>),
    /// Only current versions have a name.
    Page(Vec<NamedInode>, Option<Bytes>),
    Versions(Vec<Option<PastVersion>>),
    Touched(Vec<InodeId>, Option<Bytes>),
}

/// A bucket with versions in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastBucket {
    pub dir: InodeId,
    pub path: Vec<Name>,
    pub versioning: Versioning,
}

/// A version or a delete marker in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastVersion {
    pub bucket: InodeId,
    pub label: VersionLabel,
}

impl PastVersion {
    /// True if it is the object that its key shows.
    #[must_use]
    pub const fn is_current(&self) -> bool {
        self.label.replaced.is_none() && !self.label.is_marker
    }
}

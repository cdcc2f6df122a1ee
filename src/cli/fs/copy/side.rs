//! One side of a copy, local or in the cluster, as far as it is only read.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::attributes::FileAttributes;
use super::super::join;
use crate::client::ClientError;
use crate::types::{Attr, FileKind, InodeId, Name, Timestamp};

/// The entries that a side lists at a time.
pub const PAGE: u16 = 1024;

/// Where a name lies, on both sides.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CopyRoute {
    /// An index into [`Side::roots`].
    pub root: usize,
    pub names: Vec<Name>,
}

impl CopyRoute {
    pub const fn of_root(root: usize) -> Self {
        Self { root, names: Vec::new() }
    }

    pub const fn is_root(&self) -> bool {
        self.names.is_empty()
    }

    pub fn child(&self, name: Name) -> Self {
        Self { root: self.root, names: self.names.iter().cloned().chain([name]).collect() }
    }

    pub fn parent(&self) -> Option<Self> {
        self.names.split_last().map(|(_, above)| Self { root: self.root, names: above.to_vec() })
    }
}

/// What all names of one file have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    /// The whole cluster is device 0.
    pub device: u64,
    pub inode: InodeId,
}

/// What a listing tells about a name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stat {
    pub id: FileId,
    /// Without the extended attributes.
    pub basic: FileAttributes,
    pub size: u64,
    pub rdev: u64,
    pub nlink: u64,
    pub ctime: Timestamp,
    /// True if the file is known to have no extended attributes.
    pub is_bare: bool,
    pub is_mount_point: bool,
}

impl Stat {
    pub fn is_dir(&self) -> bool {
        self.basic.kind == FileKind::Dir
    }

    pub fn is_file(&self) -> bool {
        self.basic.kind == FileKind::File
    }

    /// From this moment on, a change gives the file other times. The kernel's clock for files ticks at least
    /// every 10 ms, and that of a filesystem with whole seconds at least every 2 s.
    pub fn settles_at(&self) -> Timestamp {
        Timestamp(self.ctime.0.saturating_add(self.tick_ns()))
    }

    /// How long a reader must wait for [`Stat::settles_at`]. It does not wait for a clock that is ahead.
    pub fn unsettled_for(&self, now: Timestamp) -> Option<Duration> {
        let left = self.settles_at().0.saturating_sub(now.0);
        (1..=self.tick_ns()).contains(&left).then(|| Duration::from_nanos(left.unsigned_abs()))
    }

    fn tick_ns(&self) -> i64 {
        if self.ctime.nanos() == 0 { 2 * Timestamp::NANOS } else { Timestamp::NANOS / 50 }
    }
}

impl From<&Attr> for Stat {
    fn from(attr: &Attr) -> Self {
        let Attr { inode, size, rdev, ctime, .. } = *attr;
        let id = FileId { device: 0, inode };
        let nlink = attr.nlink.into();
        Self { id, basic: attr.into(), size, rdev, nlink, ctime, is_bare: false, is_mount_point: false }
    }
}

impl From<&Metadata> for Stat {
    fn from(local: &Metadata) -> Self {
        Self {
            id: FileId { device: local.dev(), inode: InodeId(local.ino()) },
            basic: local.into(),
            size: local.len(),
            rdev: local.rdev(),
            nlink: local.nlink(),
            ctime: Timestamp::from_parts(local.ctime(), u32::try_from(local.ctime_nsec()).unwrap_or(0)),
            is_bare: false,
            is_mount_point: false,
        }
    }
}

/// A part of a directory. A name that cannot be examined hides no other.
pub struct ListingPage {
    pub entries: Vec<Result<(Name, Stat), ClientError>>,
    pub is_last: bool,
}

/// Below a root, no method follows a symlink. Errors name their path.
pub trait Side {
    /// The position in a directory.
    type Cursor: Default;

    /// The paths that the command line stands for. A target lists the leftovers beside them last.
    fn roots(&self) -> &[PathBuf];

    fn path(&self, route: &CopyRoute) -> PathBuf {
        route.names.iter().fold(self.roots()[route.root].clone(), |dir, name| join(&dir, name.as_bytes()))
    }

    async fn stat(&self, route: &CopyRoute) -> Result<Option<Stat>, ClientError>;
    async fn page(
        &self,
        route: &CopyRoute,
        dir: &Stat,
        cursor: &mut Self::Cursor,
    ) -> Result<ListingPage, ClientError>;
    /// Adds the extended attributes.
    async fn attributes(&self, route: &CopyRoute, stat: &Stat) -> Result<FileAttributes, ClientError>;
    async fn read_link(&self, route: &CopyRoute, stat: &Stat) -> Result<Bytes, ClientError>;

    /// As [`Side::attributes`], for a file that is replaced. If its access list cannot be read, the mode
    /// grants nothing that the list may have denied.
    async fn old_attributes(&self, route: &CopyRoute, old: &Stat) -> Result<FileAttributes, ClientError> {
        match self.attributes(route, old).await {
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                let mut closed = old.basic.clone();
                closed.mode &= 0o700;
                Ok(closed)
            }
            found => found,
        }
    }
}

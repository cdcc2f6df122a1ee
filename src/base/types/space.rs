//! Sums, quotas and the trash: what callers see of them, and their messages (decision 0049).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{FileKind, InodeId, Name, Publish, SessionId, Timestamp};

/// Something that uses space, and may have a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Account {
    /// Everything below a directory.
    Dir(InodeId),
    /// Everything that a user owns.
    User(u32),
    /// Everything that belongs to a group.
    Group(u32),
}

impl Account {
    /// `dir`, `user` or `group`, and the number of the inode, the user or the group.
    #[must_use]
    pub fn kind_and_id(self) -> (&'static str, u64) {
        match self {
            Self::Dir(dir) => ("dir", dir.0),
            Self::User(uid) => ("user", uid.into()),
            Self::Group(gid) => ("group", gid.into()),
        }
    }
}

/// How much an account may use. The default limits nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Limit {
    /// The maximum of [`Usage::used`].
    pub bytes: Option<u64>,
    /// The maximum of [`Usage::inodes`].
    pub inodes: Option<u64>,
}

impl Limit {
    /// A limit of bytes, of inodes, or of both.
    #[must_use]
    pub const fn new(bytes: Option<u64>, inodes: Option<u64>) -> Self {
        Self { bytes, inodes }
    }
}

/// What an account uses. Replicas, snapshots and the trash do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// The bytes of files, without holes, and those of large extended attributes.
    pub used: u64,
    /// The lengths of files.
    pub size: u64,
    /// Inodes other than directories.
    pub files: u64,
    /// Directories. A directory does not count in its own account.
    pub dirs: u64,
}

impl Usage {
    /// Files and directories.
    #[must_use]
    pub const fn inodes(&self) -> u64 {
        self.files.saturating_add(self.dirs)
    }
}

/// An account with its limit and its usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quota {
    /// Whose quota it is.
    pub account: Account,
    /// The absolute path of a directory; empty for a user or a group.
    pub path: Vec<u8>,
    /// What the account may use.
    pub limit: Limit,
    /// What it uses. `None` until the cluster has counted its files, which the first quota starts.
    pub usage: Option<Usage>,
}

impl Quota {
    /// The used part of the fuller limit: 1 when it is reached. `None` without a limit.
    #[must_use]
    pub fn fill(&self) -> Option<f64> {
        let both = [(self.usage?.used, self.limit.bytes), (self.usage?.inodes(), self.limit.inodes)];
        both.into_iter().filter_map(|(used, max)| Some(used as f64 / max?.max(1) as f64)).reduce(f64::max)
    }
}

/// Identifies an item of the trash: its old directory, and a number that grows with each removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ItemId {
    pub dir: InodeId,
    pub number: u64,
}

/// A file or directory in the trash. A file with hard links is there once for each removed name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trashed {
    /// The inode, which a restore keeps.
    pub inode: InodeId,
    /// Where it was. See also [`Trashed::path`].
    pub path: Vec<u8>,
    /// Its kind.
    pub kind: FileKind,
    /// Its bytes, without holes.
    pub used: u64,
    /// The user who removed it.
    pub by: u32,
    /// When it was removed.
    pub removed: Timestamp,
    /// When it will be freed, at the earliest.
    pub expires: Timestamp,
    pub id: ItemId,
}

impl Trashed {
    /// Where it was.
    #[must_use]
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }
}

/// Why a name was removed, as far as a mount or a server can tell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Somebody wanted it gone.
    #[default]
    Removal,
    /// A program has removed or replaced it during other work, like a lock file.
    Work,
    /// A program has made it to read and write it, and removed it again, like the journal of a database.
    Scratch,
}

/// What a mount knows about the caller that removes a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remover {
    /// The id of the process; 0 if the mount cannot see it.
    pub process: u32,
    pub cause: Cause,
}

/// How an item came into the trash. Items of format level 4 lack this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The session and the process that removed it. `None` for a request of S3.
    pub program: Option<(SessionId, u32)>,
    pub cause: Cause,
    /// True if the item is the S3 key `dir/` of a directory that stayed.
    pub is_marker: bool,
}

/// A page of the trash, with all that a restore needs to know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals {
    pub items: Vec<(Trashed, Option<Origin>)>,
    /// The removed directories of other users that lead to the items.
    pub ways: Vec<Trashed>,
    /// Who has removed the items that the caller may not see, and when.
    pub hidden: Vec<(u32, Timestamp)>,
    pub next: Option<ItemId>,
}

/// The trash of the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrashTotals {
    /// Files and directories in it.
    pub inodes: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Files and directories that were freed before their time, or not kept, because space was short.
    pub given_up: u64,
    /// When that happened last.
    pub gave_way: Option<Timestamp>,
    /// True while removals pass the trash by, because the disks of the metadata servers are full.
    pub is_bypassed: bool,
}

/// Bytes and inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    pub bytes: u64,
    pub inodes: u64,
}

impl Amount {
    /// The rest after `other`, if there is enough.
    #[must_use]
    pub fn minus(self, other: Self) -> Option<Self> {
        Some(Self {
            bytes: self.bytes.checked_sub(other.bytes)?,
            inodes: self.inodes.checked_sub(other.inodes)?,
        })
    }
}

/// Stands for all quotas that an inode counts against. Inodes with the same payer share a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Payer {
    /// The nearest directory with a quota, or the file itself if it has names under several quotas.
    pub dir: Option<InodeId>,
    /// User and group, if any user or group of the cluster has a quota.
    pub owner: Option<(u32, u32)>,
}

/// A client's update of quotas or the trash. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceUpdate {
    /// Without `force`, a new limit below the usage is refused.
    SetLimit { account: Account, limit: Limit, force: bool },
    /// Reserves room for changes that return before they are sent.
    Reserve { number: u64, payer: Payer, need: Amount },
    /// All changes under these reservations have arrived.
    Release(Vec<u64>),
    /// 0 keeps nothing. With `None`, the directory follows those above it.
    SetTrash { dir: InodeId, keep_ms: Option<u64> },
    /// Gives a name to the inode of an item that was removed below the directory `below`.
    Restore { below: InodeId, item: ItemId, inode: InodeId, parent: InodeId, name: Name },
    /// Takes items out of the trash for good.
    Empty(Vec<ItemId>),
    /// Makes `dir` the S3 key that an item was.
    RestoreMarker { below: InodeId, item: ItemId, dir: InodeId },
    /// Publishes bytes that `write` has accepted before the file came under a full quota.
    PublishAccepted(Publish),
}

impl SpaceUpdate {
    /// Maximum length of a list in an update, a step or an answer. A server handles it in milliseconds.
    pub const LIST_MAX: usize = 1024;
}

/// A command of the leader. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceStep {
    /// Adds the next inodes to the sums.
    Count,
    /// Adds to the running time of the trash, and frees what has expired.
    Expire { ran_ms: u64 },
    /// Frees what would expire next, until the trash holds no more than this.
    GiveWay(Amount),
    /// Whether removals pass the trash by.
    Bypass(bool),
    /// Gives the root a trash, unless one was ever set anywhere.
    FirstTrash { keep_ms: u64 },
    /// Frees these items before their time.
    GiveUp(Vec<ItemId>),
    /// Visits the next files that may have names under other quotas than before.
    Recount,
}

impl SpaceStep {
    /// The most running time that one step adds.
    pub const RAN_MS_MAX: u64 = 60_000;
}

/// A question about quotas or the trash. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceQuery {
    /// The payer of a file, or of what is made in a directory.
    Payer(InodeId),
    /// What `statfs(2)` shows of the quotas above an inode.
    Room(InodeId),
    Quota(Account),
    Quotas {
        after: Option<Account>,
    },
    /// What the caller may restore of the things that were removed at `path` or below it, and of the
    /// directories that led there. The path begins below the directory `below`.
    Trash {
        below: InodeId,
        path: Vec<u8>,
        after: ItemId,
    },
    /// For how long a directory keeps what is removed.
    Keep(InodeId),
    /// Like `Trash`, with a fuller answer.
    Removals {
        below: InodeId,
        path: Vec<u8>,
        after: ItemId,
    },
    /// The quotas that limit a new file of the caller in a directory. The answer is one page of `Quotas`.
    QuotasAt(InodeId),
}

/// The answer to the [`SpaceQuery`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceAnswer {
    /// The payer and the mode of the inode. `None` if the cluster has no quota at all.
    Payer(Option<(Payer, u32)>),
    Room(Room),
    Quota(Quota),
    Quotas {
        quotas: Vec<Quota>,
        next: Option<Account>,
    },
    /// The paths begin below the directory.
    Trash {
        items: Vec<Trashed>,
        next: Option<ItemId>,
    },
    Keep {
        keep_ms: u64,
        totals: TrashTotals,
    },
    Removals(Removals),
}

/// For bytes and for inodes: how many the nearest limited directory uses, and how many all quotas of
/// directories leave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    pub bytes: Option<(u64, u64)>,
    pub inodes: Option<(u64, u64)>,
}

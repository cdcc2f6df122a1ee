//! Updates and queries of the namespace, and their answers.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::codec::{self, CodecError};
use super::{
    Attr, BlockId, CancelLock, CloneRange, ClusterMap, Extent, ExtentSource, FsError, FsResult, HeldLock,
    InodeId, Link, Lock, MakeNode, MakeUnnamed, NodeAddress, NodeId, OpenSession, Publish, RangeChange,
    RemoveXattr, Rename, RequestId, SessionId, SetAttrs, SetLabel, SetXattr, Unlink, Unlock,
};

/// A change that a client asks for. New variants go to the end, because the position is the encoding.
// Each variant has a row in `description.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// create, mkdir, mknod, symlink
    Make(MakeNode),
    /// chmod, chown, utimens, truncate
    SetAttrs(SetAttrs),
    /// link
    Link(Link),
    /// unlink, rmdir
    Unlink(Unlink),
    /// rename, renameat2
    Rename(Rename),
    /// setxattr
    SetXattr(SetXattr),
    /// removexattr
    RemoveXattr(RemoveXattr),
    /// Commit written extents and size.
    Publish(Publish),
    /// fallocate
    Range(RangeChange),
    /// Begin a session: the only update that is sent outside a session.
    OpenSession(OpenSession),
    /// End the session that sends the update: its handles are closed, and its remembered replies are deleted.
    CloseSession,
    /// flock, fcntl: take a lock or wait for it.
    Lock(Lock),
    /// flock, fcntl: give up a lock.
    Unlock(Unlock),
    /// Stop waiting for a lock.
    CancelLock(CancelLock),
    /// open with O_TMPFILE
    MakeUnnamed(MakeUnnamed),
    /// FICLONERANGE, copy_file_range
    Clone(CloneRange),
    /// Set the label of the cluster.
    SetLabel(SetLabel),
    /// renameat2 with RENAME_WHITEOUT: the old name becomes a whiteout, a character device 0:0. A whiteout
    /// tells an overlay filesystem that the name is deleted, although a lower layer still has the name. The
    /// mode `Exchange` is not allowed.
    RenameWithWhiteout(Rename),
    /// Begin a [`Claim`](super::Claim) on a file. It replaces an earlier claim of the same session.
    Claim {
        /// The file.
        inode: InodeId,
        /// The client's number for the claim.
        number: u64,
    },
    /// Like `Make`. If the update makes a new regular file, the session also gets a claim on that file.
    MakeClaimed {
        /// What to make.
        make: MakeNode,
        /// The client's number for the claim.
        number: u64,
    },
    /// Take inodes into a delegation, or write back changes of delegated inodes.
    Delegation(super::DelegationUpdate),
    /// One step in the removal of a tree: at most [`Update::UNLINKS_MAX`] names, in order. The step ends
    /// before the first name that cannot be removed.
    UnlinkMany(Vec<Unlink>),
    /// Set the access times of at most [`Update::ACCESSED_MAX`] inodes that were read.
    Accessed(Vec<super::Accessed>),
    /// Send the changes again that were left in a holder's log when its session ended.
    Resend(super::Resend),
    /// put: new contents and a new size, in one step.
    Replace(super::Replace),
    /// Quotas and the trash.
    Space(super::space::SpaceUpdate),
    /// Take, hold or remove a snapshot, or set a schedule.
    Snapshot(Box<super::snapshots::SnapshotUpdate>),
    /// A change by an S3 gateway.
    Object(Box<super::objects::ObjectUpdate>),
    /// Add or revoke an access key of S3.
    AccessKey(super::objects::AccessKeyUpdate),
    /// Like `Unlink`, and tells the trash which process removes the name.
    UnlinkBy(Unlink, super::space::Remover),
    /// Claim ranges of a file, beside other sessions.
    ClaimRanges(InodeId, super::RangeClaim),
    /// A holder's batch, and then a `MakeClaimed` in an undelegated directory. The new file joins the
    /// delegation. The batch takes effect even if no file is made.
    MakeDelegated { batch: Box<super::DelegationUpdate>, make: MakeNode, number: u64 },
    /// Watch a directory, or tell its watchers of closed files.
    Feed(super::feed::FeedUpdate),
    /// Resume a lapsed session, or evict a client.
    Session(Box<super::sessions::SessionUpdate>),
    /// Like `Publish`, with up to [`Publish::INLINE_MAX`] inline bytes. EBUSY tells the writer to store them
    /// in a block instead.
    PublishInline(Publish),
    /// Versions and locks of objects.
    Versions(Box<super::object_versions::VersionsUpdate>),
    /// A holder's batch, and then a `Clone` into a file of its delegation. The batch takes effect even if
    /// nothing is cloned.
    CloneDelegated { batch: Box<super::DelegationUpdate>, clone: CloneRange },
}

impl Update {
    /// Maximum number of names in [`Update::UnlinkMany`]: a server removes them within a millisecond or two.
    pub const UNLINKS_MAX: usize = 256;
    /// Maximum number of inodes in [`Update::Accessed`].
    pub const ACCESSED_MAX: usize = 256;

    /// The parameters of any kind of publish.
    #[must_use]
    pub const fn publish(&self) -> Option<&Publish> {
        match self {
            Self::Publish(publish)
            | Self::PublishInline(publish)
            | Self::Space(super::space::SpaceUpdate::PublishAccepted(publish)) => Some(publish),
            _ => None,
        }
    }
}

impl super::Resend {
    /// The updates that may run.
    pub(crate) fn updates(&self) -> impl Iterator<Item = Update> {
        self.changes.iter().take(Self::CHANGES_MAX).map_while(super::Resent::update)
    }
}

impl super::Resent {
    /// `None` if the bytes are no update that a holder may log.
    pub(crate) fn update(&self) -> Option<Update> {
        super::codec::decode(&self.update).ok().filter(Update::can_be_logged)
    }
}

/// Answer to an [`Update`] that succeeded. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateReply {
    /// No further information.
    Done,
    /// Make, MakeUnnamed: the inode, new (`created`) or already there.
    Made {
        /// Its attributes after the update.
        attr: Attr,
        /// False if it existed already.
        created: bool,
    },
    /// SetAttrs, Link, Publish, Range: attributes after the update.
    Attr(Attr),
    /// Unlink, Rename: the inode that lost a dentry. If its `nlink` is 0, it has become an orphan.
    Removed(Option<Attr>),
    /// OpenSession.
    Session {
        /// The new session.
        session: SessionId,
        /// The granted ttl, in milliseconds.
        ttl_ms: u32,
    },
    /// Answer to `Lock`: the caller holds the lock now. Answer to `CancelLock`: nothing was cancelled,
    /// because the lock had already been granted.
    Locked,
    /// Answer to `Lock`: other locks conflict, so the request waits in a queue. [`Query::LockWaits`] tells
    /// whether it still waits.
    LockQueued {
        /// Id of the request that waits.
        request: RequestId,
    },
    /// Clone: how much was done.
    Cloned {
        /// Attributes of the changed file after the update.
        attr: Attr,
        /// Bytes done, from the start of the range.
        len: u64,
        /// Remaining bytes of the range, for another update.
        rest: u64,
    },
    /// Answer to [`Update::Delegation`].
    Delegation(super::DelegationOutcome),
    /// UnlinkMany: for each name that was removed, the inode that had it.
    Unlinked(Vec<InodeId>),
    /// Answer to `Resend`, and to a checked batch that a quota has stopped.
    Resent {
        /// How many changes took effect. The next one conflicts.
        done: u16,
        /// The first reserved id that no inode has got.
        unused: InodeId,
    },
    /// The room that was reserved; `None` if no quota applies.
    Reserved(Option<super::space::Amount>),
    /// The snapshot that was taken.
    Snapshot(Box<super::snapshots::Snapshot>),
    /// The update has changed nothing: it fits into a quota only after mounts have released their
    /// reservations. The client sends it again, as a new request.
    RoomIsReserved,
    /// Answer to `ClaimRanges`: the published attributes, and the last range of the claim.
    Claimed(Attr, std::ops::Range<u64>),
    /// Answer to a `MakeDelegated` that has made its file. Any other one gets the answer to its batch.
    MadeDelegated {
        /// Its `btime` is the time of the cluster.
        attr: Attr,
        /// The only record of the file.
        record: bytes::Bytes,
        /// The version of the directory, which tells whether other clients change it.
        dir_version: super::Version,
    },
    /// Answer to a resume. `None` if the cluster has kept nothing of the earlier session.
    Resumed(Option<super::sessions::Resumed>),
    /// Answer to a claim on the locks of a file: those that the session holds there.
    LocksClaimed(Vec<super::HeldLock>),
    /// Answer to `Versions`. After a refusal, the update has changed nothing.
    Versions(Box<super::object_versions::Ruling>),
    /// Answer to a `CloneDelegated` that has cloned bytes. Any other one gets the answer to its batch.
    ClonedDelegated {
        /// Its `ctime` is the time of the cluster.
        attr: Attr,
        /// As in `Cloned`.
        len: u64,
        /// As in `Cloned`.
        rest: u64,
        /// All records of the changed file, or none if they are too long.
        records: Box<super::Records>,
    },
    /// Answer to a step of a mirror.
    Mirror(Box<super::mirrors::MirrorRuling>),
}

/// The result of an update. The cluster remembers it for each session and request id.
pub type UpdateResult = Result<UpdateReply, FsError>;

impl super::sessions::Resumed {
    /// The decoded `replies`. They are kept as bytes, so that replies cannot nest without a bound.
    pub fn results(&self) -> impl Iterator<Item = (super::RequestId, Result<UpdateResult, CodecError>)> {
        self.replies.iter().map(|(request, reply)| (*request, codec::decode(reply)))
    }
}

/// A question to the namespace, which changes nothing. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The inode that a name leads to; needs search permission on the parent. Clients resolve `.` and `..`
    /// themselves.
    Lookup {
        /// Directory.
        parent: InodeId,
        /// Name in this directory.
        name: super::Name,
    },
    /// The inode at the end of a path below `start`; needs search permission at each step. Symlinks are not
    /// followed: the answer tells how far the walk came.
    Walk {
        /// Where the path begins.
        start: InodeId,
        /// Its names in order, at most [`Query::WALK_MAX`].
        names: Vec<super::Name>,
    },
    /// Attributes of an inode.
    GetAttr {
        /// Which inode.
        inode: InodeId,
    },
    /// Whether the caller has these permissions (`access(2)`). The answer contains the attributes.
    Access {
        /// Which inode.
        inode: InodeId,
        /// The permissions to check.
        access: super::Access,
    },
    /// Target of a symlink.
    ReadLink {
        /// Which inode.
        inode: InodeId,
    },
    /// A page of a directory, in cookie order.
    ReadDir {
        /// Which directory.
        inode: InodeId,
        /// Return entries after this cookie; 0: from the start.
        after: super::Cookie,
        /// Maximum number of entries to return (the server has its own limit as well).
        limit: u32,
        /// True: with the attributes and servers of each entry. False: only names, inodes and kinds.
        with_attrs: bool,
    },
    /// Value of an extended attribute.
    GetXattr {
        /// Which inode.
        inode: InodeId,
        /// Name with its prefix.
        name: bytes::Bytes,
    },
    /// Names of all extended attributes that the caller may see.
    ListXattr {
        /// Which inode.
        inode: InodeId,
    },
    /// The extents of a file that touch a range, in order.
    Extents {
        /// Which file.
        inode: InodeId,
        /// First byte.
        offset: u64,
        /// Length in bytes; `u64::MAX`: to the end of the file.
        len: u64,
        /// Maximum number of extents to return.
        limit: u32,
    },
    /// Totals of the filesystem.
    StatFs,
    /// The cluster map, if its epoch is higher than the given one.
    Map {
        /// Epoch of the caller's map; 0: the caller has none.
        newer_than: super::Epoch,
    },
    /// The parent of a directory (for `..` and for paths of open directories).
    Parent {
        /// Which directory.
        inode: InodeId,
    },
    /// The first lock that conflicts with the given one (`F_GETLK`).
    TestLock {
        /// The asking session. A lock of this session does not conflict if it has the same owner as `lock`.
        session: SessionId,
        /// The lock.
        lock: Lock,
    },
    /// Whether a request for a lock still waits. The server answers when the request no longer waits, or
    /// after a while.
    LockWaits {
        /// Which file.
        inode: InodeId,
        /// The session that sent the request.
        session: SessionId,
        /// Id of the request.
        request: RequestId,
    },
    /// Like [`Query::Walk`], but the answer has every inode on the path. A mount needs them all, because its
    /// kernel asks for one name after the other.
    Steps {
        /// Where the path begins.
        start: InodeId,
        /// Its names in order, at most [`Query::WALK_MAX`].
        names: Vec<super::Name>,
    },
    /// As [`Query::ReadDir`] with attributes, but each entry has a [`NamedInode`] for a mount instead of data
    /// servers.
    List {
        /// Which directory.
        inode: InodeId,
        /// Return entries after this cookie; 0: from the start.
        after: super::Cookie,
        /// Maximum number of entries to return (the server has its own limit as well).
        limit: u32,
    },
    /// The intermediate sizes for truncating a file to `size`. The client truncates to the largest of them
    /// first, then to the next smaller one, and so on. Each step then frees no more extents than one command
    /// can handle; the first step also frees all ranges that are reserved beyond the end of the file.
    Cuts {
        /// Which file.
        inode: InodeId,
        /// The final size.
        size: u64,
    },
    /// Like [`Query::Steps`], but the answer begins with the inode `start`. A mount needs that inode too: a
    /// kernel that checks permissions asks for the attributes of a directory before it looks up a name there.
    Here {
        /// Where the path begins.
        start: InodeId,
        /// The names of the path in order, at most [`Query::WALK_MAX`]; may be empty.
        names: Vec<super::Name>,
    },
    /// Reads what a client will probably need soon. The answer is empty: the client wants the records behind
    /// it. Parts that fail, or exceed [`Query::AHEAD_MAX`], are left out.
    Ahead {
        /// Pages with the attributes of their entries: directory, cookie before the page, number of entries.
        pages: Vec<(InodeId, super::Cookie, u32)>,
        /// Files, for [`Query::first_extents`].
        files: Vec<InodeId>,
    },
    /// A question of an S3 gateway about what lies below a directory.
    Object(InodeId, Box<super::objects::ObjectQuery>),
    /// All access keys of S3, encoded in a [`QueryReply::Xattr`].
    AccessKeys,
    /// The inode under `name` in `start`, or else `start` itself, as [`QueryReply::Steps`]. Its lease
    /// outlives changes of names, so a cached answer may have old times, size and link count.
    Permissions { start: InodeId, name: Option<super::Name> },
    /// A question about the versions of objects at or below a directory.
    Versions(InodeId, Box<super::object_versions::VersionsQuery>),
    /// Whether the seal of a bucket covers an inode: a `SealInfo`, encoded in a [`QueryReply::Xattr`].
    Seal { inode: InodeId, or_below: bool },
}

impl Query {
    /// Maximum number of entries, and of files, in one [`Query::Ahead`].
    pub const AHEAD_MAX: u32 = 512;
    /// Maximum number of names of one [`Query::Walk`], [`Query::Steps`] or [`Query::Here`].
    pub const WALK_MAX: usize = 256;
    /// Maximum number of entries in one page of a directory.
    pub const READDIR_MAX: u32 = 4096;
    /// Maximum number of extents in one answer.
    pub const EXTENTS_MAX: u32 = 4096;
    /// Number of extents that one step of a truncation frees, from one size of [`Query::Cuts`] to the next.
    pub const CUT_EXTENTS: usize = 4096;
    /// Maximum number of sizes in one answer to [`Query::Cuts`].
    pub const CUTS_MAX: usize = 16;
}

/// The answer to a lookup: the attributes of an inode, and the data servers that a client can use in parallel
/// to read or write the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Attributes.
    pub attr: Attr,
    /// For a regular file: the data servers of the group that holds the file's first block. If the file has
    /// no blocks yet, these are the servers of the group that is proposed for new blocks of the file. Their
    /// addresses are in the cluster map; the answer names the `epoch` of that map.
    pub servers: Vec<NodeId>,
}

/// One dentry in a page of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// Position of the entry. Passed as `after`, it continues the listing with the next entry.
    pub cookie: super::Cookie,
    /// Name.
    pub name: super::Name,
    /// Inode.
    pub inode: InodeId,
    /// Kind of the inode.
    pub kind: super::FileKind,
    /// Attributes and data servers; present only if the query has set `with_attrs`.
    pub found: Option<Found>,
}

/// The inode that a name leads to, with the facts that a mount needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedInode {
    /// Attributes.
    pub attr: Attr,
    /// True if the inode has neither extended attributes nor an access list.
    pub bare: bool,
    /// True if everyone may search the directory that contains the name: the directory's mode allows that to
    /// owner, group and others, and the directory has no access list.
    pub open: bool,
}

/// One dentry in a page of [`Query::List`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// Position of the entry. Passed as `after`, it continues the listing with the next entry.
    pub cookie: super::Cookie,
    /// Name.
    pub name: super::Name,
    /// The inode under the name.
    pub seen: NamedInode,
}

/// Totals of the filesystem (`statvfs(3)`), over the data servers in state `up`. The replicas of a block
/// count once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsTotals {
    /// Bytes that files can use in total.
    pub total: u64,
    /// Bytes that are free.
    pub free: u64,
    /// Bytes that extents cover.
    pub used: u64,
    /// Number of inodes.
    pub inode_count: u64,
}

impl Query {
    /// The inode that the query is about; None if it is about the whole cluster.
    #[must_use]
    pub const fn subject(&self) -> Option<InodeId> {
        match self {
            Self::Lookup { parent: inode, .. }
            | Self::Walk { start: inode, .. }
            | Self::Steps { start: inode, .. }
            | Self::Here { start: inode, .. }
            | Self::Permissions { start: inode, .. }
            | Self::List { inode, .. }
            | Self::Object(inode, _)
            | Self::Versions(inode, _)
            | Self::Seal { inode, .. }
            | Self::GetAttr { inode }
            | Self::Access { inode, .. }
            | Self::ReadLink { inode }
            | Self::ReadDir { inode, .. }
            | Self::GetXattr { inode, .. }
            | Self::ListXattr { inode }
            | Self::Extents { inode, .. }
            | Self::Parent { inode }
            | Self::Cuts { inode, .. }
            | Self::LockWaits { inode, .. } => Some(*inode),
            Self::TestLock { lock, .. } => Some(lock.inode),
            Self::StatFs | Self::Map { .. } | Self::Ahead { .. } | Self::AccessKeys => None,
        }
    }

    /// Asks for as many extents as a small file usually has at most.
    #[must_use]
    pub const fn first_extents(inode: InodeId) -> Self {
        Self::Extents { inode, offset: 0, len: u64::MAX, limit: 32 }
    }
}

/// Answer to a [`Query`]. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// Lookup, GetAttr, Access, Parent.
    Found(Found),
    /// Walk: the last inode reached. If the walk stopped at a symlink, `rest` counts the names not yet
    /// followed.
    Walked {
        /// Where the walk ended.
        found: Found,
        /// Number of names that are left (0: the walk reached the end).
        rest: u32,
        /// The directory that contains the last name that the walk resolved; `start` if it resolved no name.
        parent: InodeId,
    },
    /// ReadLink.
    Target(bytes::Bytes),
    /// ReadDir.
    Page {
        /// Entries in cookie order.
        entries: Vec<DirEntry>,
        /// True if no entries follow.
        end: bool,
    },
    /// GetXattr.
    Xattr(bytes::Bytes),
    /// ListXattr.
    Xattrs(Vec<bytes::Bytes>),
    /// Extents, in order. Each extent is whole, even if it extends beyond the range.
    Extents {
        /// Attributes of the file at the same moment.
        attr: Attr,
        /// Extents that touch the range.
        extents: Vec<Extent>,
        /// True if no more extents follow within the range.
        end: bool,
    },
    /// StatFs.
    Totals(FsTotals),
    /// Map: None if the caller has the newest map.
    Map(Option<Box<ClusterMap>>),
    /// TestLock.
    Conflict(Option<HeldLock>),
    /// LockWaits: false if the lock was granted or the request was cancelled.
    Waits(bool),
    /// Answer to `Steps`: an inode for each name, up to the first name that cannot be resolved. If the very
    /// first name cannot be resolved, the query fails with that name's error. Answer to `Here`: the same
    /// list, with the inode where the path begins in front. `Here` does not fail on a name, not even on the
    /// first.
    Steps(Vec<NamedInode>),
    /// Answer to [`Query::List`].
    Listed {
        /// Entries in cookie order.
        entries: Vec<Listed>,
        /// True if no entries follow.
        end: bool,
    },
    /// Answer to [`Query::Cuts`].
    Cuts {
        /// The intermediate sizes, the smallest first; empty if the file can be truncated in one step.
        sizes: Vec<u64>,
        /// True if `sizes` is complete. False if there are further sizes, which this answer leaves out.
        end: bool,
    },
}

/// `QueryReply` cannot gain variants, so the answers for S3 travel encoded in [`QueryReply::Xattr`].
impl QueryReply {
    pub fn of_objects(answer: &impl Serialize) -> Result<Self, CodecError> {
        Ok(Self::Xattr(codec::encode(answer)?.into()))
    }

    /// The error says why this is no such answer of the type `T`.
    pub fn objects<T: DeserializeOwned>(&self) -> Result<T, String> {
        match self {
            Self::Xattr(bytes) => codec::decode(bytes).map_err(|error| error.to_string()),
            other => Err(format!("{other:?} to a query about objects")),
        }
    }
}

impl QueryReply {
    /// All attributes in the answer.
    #[must_use]
    pub fn attrs(&self) -> Vec<&Attr> {
        match self {
            Self::Found(found) | Self::Walked { found, .. } => vec![&found.attr],
            Self::Page { entries, .. } => {
                entries.iter().filter_map(|entry| entry.found.as_ref()).map(|found| &found.attr).collect()
            }
            Self::Extents { attr, .. } => vec![attr],
            Self::Steps(steps) => steps.iter().map(|seen| &seen.attr).collect(),
            Self::Listed { entries, .. } => entries.iter().map(|entry| &entry.seen.attr).collect(),
            Self::Target(_)
            | Self::Xattr(_)
            | Self::Xattrs(_)
            | Self::Totals(_)
            | Self::Map(_)
            | Self::Conflict(_)
            | Self::Waits(_)
            | Self::Cuts { .. } => Vec::new(),
        }
    }
}

impl ClusterMap {
    /// Addresses of the data servers that an answer names.
    pub fn addresses_in(&self, result: &FsResult<QueryReply>) -> Vec<(NodeId, NodeAddress)> {
        let mut nodes = BTreeSet::new();
        match result {
            Ok(QueryReply::Found(found) | QueryReply::Walked { found, .. }) => nodes.extend(&found.servers),
            Ok(QueryReply::Page { entries, .. }) => {
                nodes.extend(entries.iter().filter_map(|e| e.found.as_ref()).flat_map(|f| &f.servers));
            }
            Ok(QueryReply::Extents { extents, .. }) => {
                let groups = extents.iter().filter_map(|e| match &e.source {
                    ExtentSource::Block { block, .. } => self.groups.get(&block.group),
                    _ => None,
                });
                nodes.extend(groups.flat_map(|g| &g.members));
            }
            _ => {}
        }
        nodes.into_iter().filter_map(|id| self.data.get(id).map(|n| (*id, n.address.clone()))).collect()
    }
}

/// A block that no extent refers to any more; its replicas wait to be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreferenced {
    /// Which block.
    pub block: BlockId,
    /// The group whose members store the block.
    pub group: super::GroupId,
}

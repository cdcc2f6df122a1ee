//! The fields of each update. A client sends the same struct (inside `Update`) that the leader logs (inside
//! `namespace::Op`), so no field can get lost between the two.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Capacity, DomainLabel, Extent, FileKind, InodeId, Name, NodeAddress, NodeId, NodeLoad, SetAttr, Timestamp,
};

/// A read that sets the access time of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accessed {
    /// The inode.
    pub inode: InodeId,
    /// The inode's access time before the read, as the reader saw it. The update sets the new time only if
    /// the inode still has this one.
    pub before: Timestamp,
    /// The time of the read.
    pub at: Timestamp,
}

/// Make a file, directory, symlink or special file and its first dentry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MakeNode {
    /// Directory that gets the dentry.
    pub parent: InodeId,
    /// Name of the dentry.
    pub name: Name,
    /// What to make.
    pub kind: FileKind,
    /// Permission bits as the caller asks for them.
    pub mode: u32,
    /// Bits of `mode` that the caller's umask clears.
    pub umask: u32,
    /// Device number, for devices.
    pub rdev: u64,
    /// Symlink: its target. File: its first bytes, at most [`super::INLINE_LEN_MAX`]. Otherwise empty.
    pub content: Bytes,
    /// True: an existing dentry is an error (`O_EXCL`, mkdir, mknod, symlink). False (open with `O_CREAT`):
    /// if the name leads to anything but a directory, the answer describes that inode, and `content` is not
    /// written.
    pub exclusive: bool,
}

/// Make a regular file without a dentry (`O_TMPFILE`): an orphan, held open by the session that makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MakeUnnamed {
    /// Directory from which the file inherits its group and default access list, and whose permissions apply.
    pub parent: InodeId,
    /// Permission bits as the caller asks for them.
    pub mode: u32,
    /// Bits of `mode` that the caller's umask clears.
    pub umask: u32,
    /// True if a `Link` of the same session may give the file a dentry (no `O_EXCL`).
    pub linkable: bool,
}

/// Change attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttrs {
    /// Which inode.
    pub inode: InodeId,
    /// The new values.
    pub set: SetAttr,
    /// The caller holds a handle opened for writing, so a change of size needs no further permission
    /// (`ftruncate(2)`).
    pub by_handle: bool,
}

/// Give an inode one more dentry (`link(2)`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The inode; not a directory.
    pub inode: InodeId,
    /// Directory that gets the dentry.
    pub parent: InodeId,
    /// Name of the new dentry.
    pub name: Name,
}

/// Remove a dentry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unlink {
    /// Directory that holds it.
    pub parent: InodeId,
    /// Name of the dentry.
    pub name: Name,
    /// True for `rmdir(2)`, which removes only empty directories; false for `unlink(2)`, which removes no
    /// directories.
    pub dir: bool,
}

/// How a rename treats an existing target (`renameat2(2)`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace the target.
    Replace,
    /// Refuse with EEXIST.
    NoReplace,
    /// Swap the two; both must exist.
    Exchange,
}

/// Move a dentry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rename {
    /// Directory that loses the dentry.
    pub from_parent: InodeId,
    /// Old name.
    pub from_name: Name,
    /// Directory that gets the dentry.
    pub to_parent: InodeId,
    /// New name.
    pub to_name: Name,
    /// How to treat an existing target.
    pub mode: RenameMode,
}

/// What `setxattr(2)` requires of an existing value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace the value.
    Any,
    /// The attribute must not exist (`XATTR_CREATE`).
    Create,
    /// The attribute must exist (`XATTR_REPLACE`).
    Replace,
}

/// Set an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetXattr {
    /// Which inode.
    pub inode: InodeId,
    /// Name with its prefix (`user.`, `trusted.`, `security.`, `system.`), without a NUL.
    pub name: Bytes,
    /// Value.
    pub value: Bytes,
    /// How to treat an existing value.
    pub mode: XattrMode,
}

/// Remove an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveXattr {
    /// Which inode.
    pub inode: InodeId,
    /// Name with its prefix.
    pub name: Bytes,
}

/// Commit extents and size, so that other sessions see the written bytes.
///
/// All named blocks must already be durable on their replicas. The new extents trim and split older ones that
/// they overlap; if two extents of one publish overlap, the later one in the list wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// The file.
    pub inode: InodeId,
    /// What was written. With `append`, offsets count from the size of the file when the command is applied.
    pub extents: Vec<Extent>,
    /// The file becomes at least this long; extents that end later make it longer still. None: only the
    /// extents decide.
    pub grow_to: Option<u64>,
    /// The extents are added after the end of the file (`O_APPEND`), so writers never overwrite each other.
    pub append: bool,
    /// When the bytes were written, if the writer knows; otherwise the time of the command is used.
    pub mtime: Option<Timestamp>,
}

impl Publish {
    /// The most inline bytes of an `Update::PublishInline`: a quarter of a log entry.
    pub const INLINE_MAX: usize = 128 << 10;

    /// Marks `at` as the time of the last write, which is no time that a program has set. It becomes the
    /// ctime too. The mark is a `grow_to` of 0.
    pub fn written(self, at: Timestamp) -> Self {
        Self { grow_to: Some(0), mtime: Some(at), ..self }
    }

    /// The time that [`Publish::written`] has marked.
    pub(crate) fn written_at(&self) -> Option<Timestamp> {
        if self.grow_to == Some(0) && !self.extents.is_empty() { self.mtime } else { None }
    }
}

/// What `fallocate(2)` does with a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FallocateMode {
    /// Reserve the holes in the range, which still read as zeros; the file grows to the end of the range.
    Allocate,
    /// Reserve the holes in the range, which still read as zeros; the size stays (`FALLOC_FL_KEEP_SIZE`).
    AllocateKeepSize,
    /// Make a hole; the size stays (`FALLOC_FL_PUNCH_HOLE`).
    Punch,
    /// Fill with zeros; the file grows to the end of the range (`FALLOC_FL_ZERO_RANGE`).
    Zero,
    /// Fill with zeros; the size stays.
    ZeroKeepSize,
    /// Remove the range; the bytes after it move towards the start of the file (`FALLOC_FL_COLLAPSE_RANGE`).
    Collapse,
    /// Insert the range as a hole; the bytes from the start of the range on move towards the end of the file
    /// (`FALLOC_FL_INSERT_RANGE`).
    Insert,
}

/// Change a range of a file (`fallocate(2)`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeChange {
    /// The file.
    pub inode: InodeId,
    /// First byte of the range.
    pub offset: u64,
    /// Bytes in the range, at least 1.
    pub len: u64,
    /// What to do with it.
    pub mode: FallocateMode,
}

/// Give a range of a file the contents of another range without copying bytes (`FICLONERANGE`,
/// `copy_file_range(2)`). The caller holds a handle for reading the source, and one for writing the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRange {
    /// The source file.
    pub from: InodeId,
    /// First byte of the range in the source.
    pub from_offset: u64,
    /// The file to change; may be the source if the ranges do not overlap.
    pub to: InodeId,
    /// First byte of the range in the target.
    pub to_offset: u64,
    /// Bytes in the range, which must end within the source; 0: up to the end of the source.
    pub len: u64,
}

impl CloneRange {
    /// Maximum number of extents that one command clones or replaces. The limit keeps each command down to a
    /// few milliseconds.
    pub const EXTENTS_MAX: usize = 1024;
}

/// Give a file new contents in one step. The caller may write the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replace {
    /// The file.
    pub inode: InodeId,
    /// What the file holds afterwards.
    pub contents: NewContents,
    /// A new mode, which only the owner may set.
    pub mode: Option<u32>,
    /// The modification time; `None`: the time of the command.
    pub mtime: Option<Timestamp>,
}

/// The contents in a [`Replace`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewContents {
    /// These extents, and holes everywhere else.
    Extents {
        /// In order, and without overlap. Their blocks are durable.
        extents: Vec<Extent>,
        /// The size of the file. No extent ends behind it.
        size: u64,
    },
    /// The contents of a file that the caller may read. Both files share the blocks.
    Of(InodeId),
}

/// Begin a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// How long the session lives without a keep-alive, in milliseconds; the namespace clamps the value to
    /// its limits.
    pub ttl_ms: u32,
    /// Describes the client for people: program and host, at most 128 bytes.
    pub label: String,
}

/// Set the label of the cluster, a name for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLabel {
    /// The label, at most [`SetLabel::LEN_MAX`] bytes without control characters; empty: remove the label.
    pub label: String,
}

impl SetLabel {
    /// Longest label, in bytes: enough for a word or two at the top of every status page.
    pub const LEN_MAX: usize = 64;
}

/// A data server, as it registers with the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// Id of the server, written into its directories when it first started.
    pub node: NodeId,
    /// Name for people, unique in the cluster (`data-1`).
    pub name: String,
    /// Address where the server serves blocks.
    pub address: NodeAddress,
    /// Address where the server serves its status over HTTP.
    pub http: NodeAddress,
    /// Failure domain: replicas of a block are in different domains if the cluster has enough of them.
    pub domain: DomainLabel,
    /// Current space.
    pub capacity: Capacity,
}

/// The part of a data server's heartbeat that the leader commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Which data server.
    pub node: NodeId,
    /// Current space.
    pub capacity: Capacity,
    /// Current load.
    pub load: NodeLoad,
}

//! The answers of a filesystem: one [`Answer`] for each [`super::Op`].
//!
//! A [`super::Filesystem`] returns them; `encode` turns them into bytes. A time to live (`ttl`) says how long
//! the kernel may use an answer without asking again; with zero it asks every time.

use std::time::Duration;

use bytes::Bytes;

pub use super::dir_page::DirPage;
use super::op::Lock;
use crate::types::{FileKind, Timestamp};

/// An answer. [`super::Op`] says which variant each operation needs. With any other variant, the caller gets
/// EIO and an error is logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Done, without further information.
    Done,
    /// The inode that a name refers to.
    Entry(Entry),
    /// Attributes.
    Attr {
        /// The attributes.
        attr: Attr,
        /// How long the kernel may use them.
        ttl: Duration,
    },
    /// An open file or directory.
    Open(Opened),
    /// A new file, open.
    Create(Entry, Opened),
    /// Bytes of a file as consecutive pieces, or the target of a symlink.
    Data(Vec<Bytes>),
    /// How many bytes were written.
    Written(u32),
    /// Space and number of inodes.
    Statfs(Statfs),
    /// The whole value of an extended attribute, or the whole list of names. If the caller asked only for the
    /// size, the transport returns the size.
    Xattr(Bytes),
    /// The conflicting lock, or one of kind `Unlock` if there is none.
    Lock(Lock),
    /// A position in a file.
    Position(u64),
    /// How many bytes were copied.
    Copied(u64),
    /// A page of a directory.
    Directory(DirPage),
}

impl Answer {
    /// Bytes in one piece.
    #[must_use]
    pub fn data(bytes: Bytes) -> Self {
        Self::Data(vec![bytes])
    }
}

/// The inode that a name refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The inode number, which the kernel uses from now on. In answers to a lookup, 0 means that the name
    /// does not exist, and that the kernel may remember that for `entry_ttl`.
    pub inode: u64,
    /// Distinguishes inodes that had the same number at different times; 0 if numbers are never reused.
    pub generation: u64,
    /// The attributes of the inode.
    pub attr: Attr,
    /// How long the kernel may use the name.
    pub entry_ttl: Duration,
    /// How long the kernel may use the attributes.
    pub attr_ttl: Duration,
}

/// Attributes, as `stat` shows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attr {
    /// `st_ino`.
    pub inode: u64,
    /// The file type.
    pub kind: FileKind,
    /// Permission, sticky, setgid and setuid bits.
    pub mode: u32,
    /// Number of names.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The device number (`makedev`) of a device file.
    pub rdev: u64,
    /// Size in bytes.
    pub size: u64,
    /// Used space, in units of 512 bytes.
    pub blocks: u64,
    /// `st_blksize`: how much programs should read and write at a time.
    pub block_size: u32,
    /// Time of the last read.
    pub atime: Timestamp,
    /// Time of the last change of the contents.
    pub mtime: Timestamp,
    /// Time of the last change of contents or attributes.
    pub ctime: Timestamp,
    /// Time of creation; only `statx` shows it.
    pub btime: Timestamp,
}

/// An open file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// The handle, which the kernel sends with every operation on the open file.
    pub handle: u64,
    /// How the kernel should treat the open file.
    pub flags: OpenFlags,
}

/// How the kernel should treat an open file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags of the kernel")]
pub struct OpenFlags {
    /// Bypass the kernel's cache: every read and write becomes a request.
    pub direct_io: bool,
    /// Keep the cached contents of the file. Otherwise the kernel drops them at the open.
    pub keep_cache: bool,
    /// Send no [flush](super::Op::Flush) when a descriptor is closed.
    pub no_flush: bool,
    /// Allow simultaneous direct writes to the file.
    pub parallel_direct_writes: bool,
}

/// Space and number of inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statfs {
    /// Total space, in units of `fragment_size`.
    pub blocks: u64,
    /// Free space, in the same units.
    pub blocks_free: u64,
    /// Free space for users other than root, in the same units.
    pub blocks_available: u64,
    /// Total number of inodes.
    pub files: u64,
    /// How many more inodes can be created.
    pub files_free: u64,
    /// How many bytes programs should read and write at a time.
    pub block_size: u32,
    /// The unit of the space above, in bytes.
    pub fragment_size: u32,
    /// The longest name in bytes.
    pub name_len_max: u32,
}

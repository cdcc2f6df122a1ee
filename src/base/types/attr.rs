//! Attributes: what `stat` shows and what `setattr` changes.

use serde::{Deserialize, Serialize};

use super::{InodeId, Timestamp, Version};

/// The bits of `st_mode` that chmod can set: permissions, sticky, setgid, setuid.
pub const MODE_BITS: u32 = 0o7777;

/// The type of an inode (`S_IFMT` of POSIX).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// Regular file.
    File,
    /// Directory.
    Dir,
    /// Symbolic link.
    Symlink,
    /// Named pipe.
    Fifo,
    /// Socket.
    Socket,
    /// Character device.
    CharDev,
    /// Block device.
    BlockDev,
}

impl FileKind {
    /// The `S_IFMT` part of `st_mode`.
    #[must_use]
    pub const fn mode_type(self) -> u32 {
        match self {
            Self::Fifo => 0o010_000,
            Self::CharDev => 0o020_000,
            Self::Dir => 0o040_000,
            Self::BlockDev => 0o060_000,
            Self::File => 0o100_000,
            Self::Symlink => 0o120_000,
            Self::Socket => 0o140_000,
        }
    }

    /// One letter, as `ls -l` prints it.
    #[must_use]
    pub const fn letter(self) -> char {
        match self {
            Self::File => '-',
            Self::Dir => 'd',
            Self::Symlink => 'l',
            Self::Fifo => 'p',
            Self::Socket => 's',
            Self::CharDev => 'c',
            Self::BlockDev => 'b',
        }
    }
}

/// What `stat` shows of an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// Id of the inode.
    pub inode: InodeId,
    /// Its type.
    pub kind: FileKind,
    /// Permission, sticky, setgid and setuid bits: a value within [`MODE_BITS`].
    pub mode: u32,
    /// Number of dentries that name it; for a directory, 2 plus its subdirectories. 0 for an orphan.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Device number of a device, otherwise 0.
    pub rdev: u64,
    /// Length in bytes of a file or of a symlink's target; for a directory, its number of dentries.
    pub size: u64,
    /// Bytes that its extents cover; holes do not count.
    pub used: u64,
    /// Time of the last read.
    pub atime: Timestamp,
    /// Time of the last change of contents.
    pub mtime: Timestamp,
    /// Time of the last change of attributes or contents.
    pub ctime: Timestamp,
    /// Time of creation.
    pub btime: Timestamp,
    /// Change counter: grows with every change of the inode.
    pub version: Version,
}

impl Attr {
    /// The mtime and the ctime after a write at `at`. If the writer's clock is behind, both still move
    /// forward.
    pub fn times_after_write(&self, at: Timestamp) -> (Timestamp, Timestamp) {
        // An mtime after the ctime was set by a program, and is no sign of a clock.
        let last = self.mtime.min(self.ctime);
        let mtime = if at < last { Timestamp(last.0.saturating_add(1)) } else { at };
        (mtime, self.ctime.max(mtime))
    }
}

/// A timestamp to set (`utimensat(2)`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The time of the command (`UTIME_NOW`). If both times are set to it, write permission is enough.
    Now,
    /// A given time: the caller must own the file or be root.
    At(Timestamp),
}

/// Attributes to change; `None` leaves one as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttr {
    /// New mode, within [`MODE_BITS`].
    pub mode: Option<u32>,
    /// New owner.
    pub uid: Option<u32>,
    /// New group.
    pub gid: Option<u32>,
    /// New size: a truncate; needs write permission or a handle opened for writing.
    pub size: Option<u64>,
    /// New access time.
    pub atime: Option<SetTime>,
    /// New modification time.
    pub mtime: Option<SetTime>,
}

//! The kernel's requests: a [`Request`] with its [`Op`], parsed and validated.
//!
//! `parse` creates them from the bytes of both transports; a [`super::Filesystem`] handles them. Holds: names
//! are never empty and contain neither `/` nor NUL; lengths never exceed the agreed limits.
//! Not here: the layout of the bytes (`abi`), and what an operation means.

use bytes::Bytes;

use crate::types::{SetTime, Timestamp};

/// One request from the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The number of the request, unique within the mount and never reused.
    pub unique: u64,
    /// The inode to which the operation applies; for operations on names, the directory. [`Request::ROOT`] is
    /// the root of the mount. 0 if there is none (statfs of an old kernel, destroy).
    pub inode: u64,
    /// The caller.
    pub caller: Caller,
    /// The operation.
    pub op: Op,
}

impl Request {
    /// The kernel's inode number for the root of the mount.
    pub const ROOT: u64 = 1;
}

/// The process that made the call. Ids are those of the mount's user namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// Its filesystem user id.
    pub uid: u32,
    /// Its filesystem group id.
    pub gid: u32,
    /// Its thread id; 0 if the kernel itself sent the request (read-ahead, write-back, release).
    pub pid: u32,
    /// Supplementary groups that the kernel sent. In a request that creates something, this list has the
    /// group of the parent directory if the caller is a member of that group. An empty list does not mean
    /// that the caller has no such groups: the full list is in `/proc/PID/status`.
    pub groups: Vec<u32>,
}

/// An advisory file lock, as the kernel describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The first byte.
    pub start: u64,
    /// The last byte, inclusive. [`Lock::END`] means up to the end of the file, however long it becomes.
    pub end: u64,
    /// The kind of lock.
    pub kind: LockKind,
    /// The process. In the answer to getlk: the holder of the lock.
    pub pid: u32,
}

impl Lock {
    /// The last byte of a lock without end.
    pub const END: u64 = i64::MAX as u64;
}

/// The kind of an advisory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Several owners may hold it at the same time.
    Shared,
    /// Only one owner may hold it.
    Exclusive,
    /// No lock: release it.
    Unlock,
}

/// A lock operation: on which open file, for which owner, and of which kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockCall {
    /// The open file.
    pub handle: u64,
    /// The owner of the lock: for `fcntl` the descriptor table of the process, for OFD locks and `flock` the
    /// open file. Equal numbers mean the same owner.
    pub owner: u64,
    /// True for `flock(2)`, false for the byte ranges of `fcntl(2)`. The two kinds do not conflict with each
    /// other.
    pub flock: bool,
    /// The lock.
    pub lock: Lock,
}

/// The attributes to change. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetAttr {
    /// The open file of the call, if the kernel sent it (for ftruncate, for instance).
    pub handle: Option<u64>,
    /// The new permission bits, together with the type bits as in `st_mode`.
    pub mode: Option<u32>,
    /// New owner.
    pub uid: Option<u32>,
    /// New group.
    pub gid: Option<u32>,
    /// New size.
    pub size: Option<u64>,
    /// New access time.
    pub atime: Option<SetTime>,
    /// New modification time.
    pub mtime: Option<SetTime>,
    /// The new change time. Only sent if the write-back cache is on.
    pub ctime: Option<Timestamp>,
    /// Clear setuid, and setgid if the group may execute the file, because the caller may not keep these
    /// bits.
    pub kill_suid_sgid: bool,
    /// The owner of the caller's locks, for a truncate under mandatory locks. Rarely used.
    pub lock_owner: Option<u64>,
}

/// What [`Op::Lseek`] looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    /// The next byte of data at or after the offset.
    Data,
    /// The next hole at or after the offset; the end of the file counts as one.
    Hole,
}

/// Whether [`Op::SetXattr`] may create or replace an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrMode {
    /// Create or replace it.
    Any,
    /// `XATTR_CREATE`: fail with EEXIST if it exists.
    Create,
    /// `XATTR_REPLACE`: fail with ENODATA if it does not exist.
    Replace,
}

/// The operations. The arrow in each description names the [`super::Answer`] to a successful operation; the
/// answer to a failed one is an errno.
///
/// Handles are numbers that the filesystem returned in an earlier answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Find `name`. File servers also look up `.` and `..`. → `Entry`. Each answer counts as one reference
    /// for [forget](super::Filesystem::forget).
    Lookup {
        /// The name.
        name: Bytes,
    },
    /// Get attributes. → `Attr`
    Getattr {
        /// The open file of the call, if there is one.
        handle: Option<u64>,
    },
    /// Change attributes. → `Attr`
    Setattr(SetAttr),
    /// Get the target of a symlink. → `Data`
    Readlink,
    /// Create a symlink. → `Entry`
    Symlink {
        /// Its name.
        name: Bytes,
        /// Its target, not empty.
        target: Bytes,
    },
    /// Create a file, pipe, socket or device. → `Entry`
    Mknod {
        /// Its name.
        name: Bytes,
        /// Type and permission bits, before the umask is applied.
        mode: u32,
        /// The caller's umask. Apply it, unless the directory has a default ACL.
        umask: u32,
        /// The device number (`makedev`), for a device.
        rdev: u64,
    },
    /// Create a directory. → `Entry`
    Mkdir {
        /// Its name.
        name: Bytes,
        /// Permission bits, before the umask is applied.
        mode: u32,
        /// The caller's umask. Apply it, unless the directory has a default ACL.
        umask: u32,
    },
    /// Remove a name of anything but a directory. → `Done`
    Unlink {
        /// The name.
        name: Bytes,
    },
    /// Remove an empty directory. → `Done`
    Rmdir {
        /// The name.
        name: Bytes,
    },
    /// Rename. → `Done`
    Rename {
        /// The old name.
        name: Bytes,
        /// The new directory.
        new_parent: u64,
        /// The new name.
        new_name: Bytes,
        /// `RENAME_NOREPLACE` (1), `RENAME_EXCHANGE` (2), `RENAME_WHITEOUT` (4).
        flags: u32,
    },
    /// Give inode `target` another name in the request's directory. → `Entry`
    Link {
        /// The inode that gets the name.
        target: u64,
        /// The name.
        name: Bytes,
    },
    /// Open a file. → `Open`
    Open {
        /// `open(2)` flags, without O_CREAT and O_EXCL. O_TRUNC means: truncate the file now. It comes only
        /// on an inherited mount whose first program has agreed on `ATOMIC_O_TRUNC`.
        flags: u32,
        /// Clear setuid and setgid if the file is truncated, because the caller may not keep these bits.
        kill_suid_sgid: bool,
    },
    /// Read. → `Data`, shorter than `len` only at the end of the file.
    Read {
        /// The open file.
        handle: u64,
        /// The first byte to read.
        offset: u64,
        /// How many bytes; at most the agreed limit.
        len: u32,
        /// The current `open(2)` flags of the open file (O_DIRECT may change).
        flags: u32,
        /// The owner of the caller's locks, if sent.
        lock_owner: Option<u64>,
    },
    /// Write. → `Written`
    Write {
        /// The open file. For a write-back from the kernel's cache, any file that is open for writing.
        handle: u64,
        /// The offset of the first byte.
        offset: u64,
        /// The bytes.
        data: Bytes,
        /// The current `open(2)` flags of the open file (O_APPEND, O_SYNC, O_DIRECT).
        flags: u32,
        /// The bytes come from the kernel's cache (a shared mapping) and not from a call, so the caller is
        /// unknown.
        from_cache: bool,
        /// Clear setuid and setgid, because the caller may not keep these bits.
        kill_suid_sgid: bool,
        /// The owner of the caller's locks, if sent.
        lock_owner: Option<u64>,
    },
    /// Get space and number of inodes of the filesystem. → `Statfs`
    Statfs,
    /// The last reference to an open file is closed. → `Done`; no program sees an error.
    Release {
        /// The open file, invalid from now on.
        handle: u64,
        /// `open(2)` flags.
        flags: u32,
        /// The owner of the `flock` locks that end now, if there may be any.
        flock_owner: Option<u64>,
        /// The owner whose `fcntl` locks end with the last close.
        lock_owner: u64,
    },
    /// Make a file durable. → `Done`
    Fsync {
        /// The open file.
        handle: u64,
        /// Only the contents are needed (`fdatasync`).
        data_only: bool,
    },
    /// Set an extended attribute. → `Done`
    SetXattr {
        /// Its name, with the namespace (`user.x`).
        name: Bytes,
        /// Its value.
        value: Bytes,
        /// Whether the call may create the attribute, replace it, or both.
        mode: XattrMode,
        /// True if the filesystem must clear the setgid bit, because the value is an access ACL and the
        /// caller may not keep that bit. `None` if the kernel is too old to say.
        acl_kill_sgid: Option<bool>,
    },
    /// Get the value of an extended attribute. → `Xattr`
    GetXattr {
        /// Its name.
        name: Bytes,
        /// The length of the caller's buffer; 0 asks only for the size. The transport returns ERANGE if the
        /// value is longer.
        room: u32,
    },
    /// Get the names of all extended attributes, each followed by NUL. → `Xattr`
    ListXattr {
        /// The length of the caller's buffer; 0 asks only for the size. The transport returns ERANGE if the
        /// list is longer.
        room: u32,
    },
    /// Remove an extended attribute. → `Done`
    RemoveXattr {
        /// Its name.
        name: Bytes,
    },
    /// A descriptor of the open file is closed: report errors of earlier writes, and release the locks of
    /// `lock_owner`. → `Done`
    Flush {
        /// The open file.
        handle: u64,
        /// The owner whose `fcntl` locks are released.
        lock_owner: u64,
    },
    /// Open a directory. → `Open`
    Opendir {
        /// `open(2)` flags.
        flags: u32,
    },
    /// Get a page of a directory. → `Directory`, empty at the end.
    Readdir {
        /// The open directory.
        handle: u64,
        /// The cookie of the last entry that the caller has seen; 0 at the beginning.
        offset: u64,
        /// The maximum length of the page in bytes; pass it to [`super::DirPage::new`].
        room: u32,
        /// With attributes ([`super::DirPage::push_plus`]): every entry except `.` and `..` counts as a
        /// lookup.
        plus: bool,
    },
    /// The last reference to an open directory is closed. → `Done`
    Releasedir {
        /// The open directory, invalid from now on.
        handle: u64,
    },
    /// Make a directory durable. → `Done`
    Fsyncdir {
        /// The open directory.
        handle: u64,
        /// Only the entries are needed (`fdatasync`).
        data_only: bool,
    },
    /// Find a conflicting lock. → `Lock`, with kind `Unlock` if there is none.
    Getlk(LockCall),
    /// Take or release a lock. → `Done`; EAGAIN if another lock conflicts.
    Setlk(LockCall),
    /// Take a lock, and wait for it if necessary. → `Done`; EINTR when
    /// [interrupted](super::Interrupt::interrupted).
    SetlkWait(LockCall),
    /// Check whether the caller has this access (`access(2)`). → `Done`
    Access {
        /// R_OK, W_OK and X_OK as bits; 0 only checks that the inode exists.
        mask: u32,
    },
    /// Create a file and open it, or open an existing one. → `Create`
    Create {
        /// Its name.
        name: Bytes,
        /// Type and permission bits, before the umask is applied.
        mode: u32,
        /// The caller's umask. Apply it, unless the directory has a default ACL.
        umask: u32,
        /// `open(2)` flags. With O_EXCL, fail if the file exists.
        flags: u32,
        /// Clear setuid and setgid if the file is truncated.
        kill_suid_sgid: bool,
    },
    /// Create a file without a name in the request's directory and open it (`O_TMPFILE`). → `Create`
    Tmpfile {
        /// Type and permission bits, before the umask is applied.
        mode: u32,
        /// The caller's umask. Apply it, unless the directory has a default ACL.
        umask: u32,
        /// `open(2)` flags.
        flags: u32,
    },
    /// Allocate, free or change a range (`fallocate(2)`). → `Done`
    Fallocate {
        /// The open file.
        handle: u64,
        /// The first byte.
        offset: u64,
        /// How many bytes; not 0.
        len: u64,
        /// `FALLOC_FL_*`.
        mode: u32,
    },
    /// Find data or a hole. → `Position`; ENXIO for an offset at or beyond the end of the file.
    Lseek {
        /// The open file.
        handle: u64,
        /// The offset at which to begin.
        offset: u64,
        /// What to look for.
        seek: Seek,
    },
    /// Copy a range within the mount. The request's inode is the source. → `Copied`
    CopyFileRange {
        /// The open source file.
        handle: u64,
        /// The first byte to copy.
        offset: u64,
        /// The inode of the target.
        to_inode: u64,
        /// The open target file.
        to_handle: u64,
        /// The offset in the target.
        to_offset: u64,
        /// How many bytes.
        len: u64,
    },
    /// `syncfs(2)`: make everything durable. → `Done`
    Syncfs,
    /// The filesystem is unmounted; no request follows. → `Done`
    Destroy,
}

impl Op {
    /// True if a program may have changed names, attributes or contents once it has the answer. The kernel
    /// writes mapped pages back in the background, and a close is the first call that waits for them.
    #[must_use]
    pub const fn may_change(&self) -> bool {
        matches!(
            self,
            Self::Setattr(_)
                | Self::Symlink { .. }
                | Self::Mknod { .. }
                | Self::Mkdir { .. }
                | Self::Unlink { .. }
                | Self::Rmdir { .. }
                | Self::Rename { .. }
                | Self::Link { .. }
                | Self::Create { .. }
                | Self::Tmpfile { .. }
                | Self::Write { from_cache: false, .. }
                | Self::SetXattr { .. }
                | Self::RemoveXattr { .. }
                | Self::Fallocate { .. }
                | Self::CopyFileRange { .. }
                | Self::Flush { .. }
        )
    }
}

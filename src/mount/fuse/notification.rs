//! The messages by which the mount makes the kernel drop what it has cached.

use bytes::Bytes;

/// What the kernel should drop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification {
    /// The attributes of an inode, and optionally some of its pages. `pages` is an offset and a length in
    /// bytes; a length of 0 means all pages from the offset on.
    Inode {
        /// The inode.
        inode: u64,
        /// The range of pages; `None` drops only the attributes.
        pages: Option<(u64, u64)>,
    },
    /// Drop what the kernel has cached about a name, even if that is only "no such name".
    Entry {
        /// The directory.
        parent: u64,
        /// The name.
        name: Bytes,
    },
    /// Ask for a name again before its next use. If it is unchanged, the mounts on it stay.
    Expiry {
        /// The directory.
        parent: u64,
        /// The name.
        name: Bytes,
    },
}

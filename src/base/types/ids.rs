//! Ids. Each kind has a type of its own, so that an inode id cannot be passed where a node id is meant.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl $name {
            /// The id after this one. Ids are never reused, and 2^64 of them outlast the hardware.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }
    };
}

id! {
    /// Id of a file, directory, symlink or special file. Never reused.
    ///
    /// The upper 16 bits name the raft group that owns the inode, and are 0 today. These bits will let a
    /// namespace span several raft groups without new inode ids.
    InodeId(u64)
}
id! {
    /// A client's registered session with the cluster. It owns handles, locks, claims, and the ids of its
    /// requests and blocks. Never reused.
    SessionId(u64)
}
id! {
    /// Number of a request within its session. A request that is sent again with the same number takes effect
    /// once.
    RequestId(u64)
}
id! {
    /// Any server process known to the cluster, metadata or data. Never reused.
    NodeId(u64)
}
id! {
    /// A set of data servers that hold the same blocks.
    GroupId(u32)
}
id! {
    /// Number of the cluster map: grows by one with every change of the map, except a change of a server's
    /// space.
    Epoch(u64)
}
id! {
    /// Change counter of an inode.
    Version(u64)
}
id! {
    /// Position in the raft log.
    LogIndex(u64)
}
id! {
    /// Position of a dentry in the order of its directory: 63 bits, made from the name. 0 is "from the
    /// start"; 1 and 2 are reserved for `.` and `..`. A listing that resumes at a cookie continues with the
    /// next entry, even if entries were inserted or removed meanwhile.
    Cookie(u64)
}

/// The root directory of every namespace.
pub const ROOT_INODE: InodeId = InodeId(1);

/// Id of a cluster: drawn at random when the cluster is founded, and written into every directory of every
/// node.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for ClusterId {
    type Err = std::num::ParseIntError;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(s, 16).map(Self)
    }
}

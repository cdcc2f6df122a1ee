//! The owner that the mount has reported to the kernel for an inode.

use serde::{Deserialize, Serialize};

use crate::types::{Attr, Cred, InodeId, Version};

/// The owner and the group that an inode had in one of its versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::fs) struct Owner {
    pub(in crate::fs) inode: InodeId,
    pub(in crate::fs) version: Version,
    pub(in crate::fs) uid: u32,
    pub(in crate::fs) gid: u32,
}

impl Owner {
    /// Marks an empty slot: inode 0 does not exist.
    pub(in crate::fs) const NONE: Self = Self { inode: InodeId(0), version: Version(0), uid: 0, gid: 0 };

    pub(in crate::fs) fn of(attr: &Attr) -> Self {
        Self { inode: attr.inode, version: attr.version, uid: attr.uid, gid: attr.gid }
    }

    /// An owner from an unknown version, which every later answer replaces.
    pub(in crate::fs) fn noted(inode: InodeId, uid: u32, gid: u32) -> Self {
        Self { inode, version: Version(0), uid, gid }
    }

    /// Records an owner that is reported to the kernel. Answers may overtake each other, so this function
    /// keeps the owner from the newest version, as the kernel does.
    pub(in crate::fs) fn tell(&mut self, told: Self) {
        if told.inode != self.inode || told.version >= self.version {
            *self = told;
        }
    }

    pub(in crate::fs) fn cred(self) -> Cred {
        Cred { uid: self.uid, gid: self.gid, groups: Vec::new() }
    }
}

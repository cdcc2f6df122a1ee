//! The owner of each inode, as the mount last reported it to the kernel.
//!
//! The kernel lets only the owner change the mode, the times and the access list of an inode. When a program
//! makes such a change through a descriptor, the kernel checks the caller against the owner in its cache, but
//! another mount may have changed the owner since. So `attrs` sends such a change in the name of the cached
//! owner, and the cluster refuses it if the owner has changed.
//!
//! Holds: memory is bounded. The owner of an open file is kept with the file (`open_files`). Other inodes
//! share the slots here. An inode that has lost its slot to another one has the owner that `kernel` has noted
//! for it.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::types::{Attr, Cred, InodeId, Version};

/// The number of slots. One system call may look an inode up and then change it. There are enough slots that
/// the inode's owner stays in its slot between these two requests.
const SLOTS: usize = 4096;

/// The owner and the group that an inode had in one of its versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::fs) struct Owner {
    inode: InodeId,
    version: Version,
    uid: u32,
    gid: u32,
}

impl Owner {
    /// Marks an empty slot: inode 0 does not exist.
    const NONE: Self = Self { inode: InodeId(0), version: Version(0), uid: 0, gid: 0 };

    pub(in crate::fs) fn of(attr: &Attr) -> Self {
        Self { inode: attr.inode, version: attr.version, uid: attr.uid, gid: attr.gid }
    }

    /// An owner from an unknown version, which every later answer replaces.
    pub(in crate::fs) fn noted(inode: InodeId, uid: u32, gid: u32) -> Self {
        Self { inode, version: Version(0), uid, gid }
    }

    pub(in crate::fs) fn inode(&self) -> InodeId {
        self.inode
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

/// The table of owners. Several inodes may share a slot.
#[derive(Debug)]
pub(in crate::fs) struct OwnerCache(Box<[Mutex<Owner>]>);

impl Default for OwnerCache {
    fn default() -> Self {
        Self(std::iter::repeat_with(|| Mutex::new(Owner::NONE)).take(SLOTS).collect())
    }
}

impl OwnerCache {
    fn slot(&self, inode: InodeId) -> &Mutex<Owner> {
        // Files made one after the other get different slots.
        &self.0[usize::try_from(inode.0 % SLOTS as u64).unwrap_or(0)]
    }

    /// Notes the owner of an inode, as the mount reports it to the kernel.
    pub(in crate::fs) fn tell(&self, owner: Owner) {
        self.slot(owner.inode).lock().tell(owner);
    }

    /// The owner of an inode, unless another inode has taken its slot.
    pub(in crate::fs) fn owner(&self, inode: InodeId) -> Option<Owner> {
        let owner = *self.slot(inode).lock();
        (owner.inode == inode).then_some(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_is_the_one_that_the_kernel_learned_last() {
        let owner_cache = OwnerCache::default();
        assert_eq!(owner_cache.owner(InodeId(5)), None);
        let tell = |inode, version, uid| {
            owner_cache.tell(Owner { inode: InodeId(inode), version: Version(version), uid, gid: uid + 1 });
        };
        let owner = |inode| owner_cache.owner(InodeId(inode)).map(|owner| (owner.uid, owner.gid));
        tell(5, 1, 10);
        tell(5, 3, 20);
        tell(5, 2, 15);
        tell(6, 1, 30);
        assert_eq!((owner(5), owner(6)), (Some((20, 21)), Some((30, 31))), "a late answer changes nothing");
        tell(5 + SLOTS as u64, 1, 40);
        assert_eq!(owner(5), None, "another inode has taken its slot");
    }
}

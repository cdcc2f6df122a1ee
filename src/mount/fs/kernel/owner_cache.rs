//! The owner of each inode, as the mount last reported it to the kernel.
//!
//! The kernel checks a `chmod` and the like against this owner. So `attrs` sends the change in that name, and
//! the cluster refuses it if the owner has changed.
//!
//! Holds: memory is bounded. The owner of an open file is kept with the file (`open_files`). Other inodes
//! share the slots here. An inode that has lost its slot to another one has the owner that `kernel` has noted
//! for it.

use std::sync::Arc;

use parking_lot::Mutex;

use super::KernelCache;
use crate::fs::Common;
use crate::fs::kernel_inode::Owner;
use crate::fs::open_files::OpenInodes;
use crate::types::{Attr, Cred, InodeId};

/// The number of slots. One system call may look an inode up and then change it. There are enough slots that
/// the inode's owner stays in its slot between these two requests.
const SLOTS: usize = 4096;

/// The table of owners. Several inodes may share a slot.
#[derive(Debug)]
struct Slots(Box<[Mutex<Owner>]>);

impl Default for Slots {
    fn default() -> Self {
        Self(std::iter::repeat_with(|| Mutex::new(Owner::NONE)).take(SLOTS).collect())
    }
}

impl Slots {
    fn slot(&self, inode: InodeId) -> &Mutex<Owner> {
        // Files made one after the other get different slots.
        &self.0[usize::try_from(inode.0 % SLOTS as u64).unwrap_or(0)]
    }

    /// The owner of an inode, unless another inode has taken its slot.
    fn owner(&self, inode: InodeId) -> Option<Owner> {
        Some(*self.slot(inode).lock()).filter(|owner| owner.inode == inode)
    }
}

/// Remembers which owners the kernel has been told.
#[derive(Debug)]
pub(in crate::fs) struct OwnerCache {
    slots: Slots,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
}

impl OwnerCache {
    pub(in crate::fs) fn new(common: &Common) -> Self {
        Self { slots: Slots::default(), kernel: common.kernel.clone(), inodes: common.inodes.clone() }
    }

    /// Notes which owner of an inode the mount is about to report to the kernel.
    pub(in crate::fs) fn tell_owner(&self, attr: &Attr) {
        self.slots.slot(attr.inode).lock().tell(Owner::of(attr));
        self.inodes.tell_owner(Owner::of(attr));
    }

    /// The owner and the group of an inode as the kernel knows them, if the mount remembers them.
    pub(in crate::fs) fn told_owner(&self, inode: InodeId) -> Option<Cred> {
        self.inodes.owner(inode).or_else(|| self.known_owner(inode)).map(Owner::cred)
    }

    /// The owner of an inode that is not an open file, as the kernel knows it.
    pub(super) fn known_owner(&self, inode: InodeId) -> Option<Owner> {
        self.slots.owner(inode).or_else(|| self.kernel.owner(inode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Version;

    #[test]
    fn the_owner_is_the_one_that_the_kernel_learned_last() {
        let owner_cache = Slots::default();
        assert_eq!(owner_cache.owner(InodeId(5)), None);
        let tell = |inode, version, uid| {
            owner_cache.slot(InodeId(inode)).lock().tell(Owner {
                inode: InodeId(inode),
                version: Version(version),
                uid,
                gid: uid + 1,
            });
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

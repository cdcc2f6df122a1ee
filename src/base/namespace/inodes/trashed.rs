//! The record of an inode that has items in the trash. `space/trash` writes it, and `policies` reads it.

use serde::{Deserialize, Serialize};

use crate::namespace::store::records::{Record, read, records};
use crate::namespace::{View, ViewError};
use crate::types::InodeId;
use crate::types::space::ItemId;

/// One of the tables that `space/records` lists.
pub(in crate::namespace) const TRASHED_INODE: &[u8] = &[0x36, 2];

/// An inode that has items. Without a name, it has this record in place of that of an orphan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct TrashedInode {
    pub(in crate::namespace) item_count: u64,
    /// The only item of a directory. That of a file may have left the trash before its others.
    pub(in crate::namespace) newest: ItemId,
    /// What it adds to the totals: nothing while it has a name.
    pub(in crate::namespace) bytes: u64,
}

records! { TrashedInode = "inode with items"; }

impl TrashedInode {
    pub(in crate::namespace) fn of(view: &dyn View, inode: InodeId) -> Result<Option<Self>, ViewError> {
        read(view, &[TRASHED_INODE, &inode.0.to_be_bytes()].concat())
    }
}

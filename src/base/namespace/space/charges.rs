//! What an inode adds to which accounts, and the way from a directory up to the root.

use super::attributes;
use super::records::{self, LOOSE, Loose, UsageSums, key};
use crate::namespace::inodes::policies::NO_DIR;
use crate::namespace::store::records::{Inode, read};
use crate::namespace::store::version_records::is_in_history;
use crate::namespace::store::view::corrupt;
use crate::namespace::txn::Before;
use crate::namespace::{Txn, View, ViewError};
use crate::types::space::Account;
use crate::types::{InodeId, ROOT_INODE};

/// Only a damaged state, in which directories form a cycle, has a longer way to the root.
const DEPTH_MAX: usize = 1 << 24;

/// The directory of an inode's first name.
pub(super) fn place(id: InodeId, inode: &Inode) -> Option<InodeId> {
    Some(inode.parent).filter(|dir| inode.nlink > 0 && id != ROOT_INODE && *dir != NO_DIR)
}

/// What an inode adds to which accounts.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Charge {
    pub(super) dir: Option<InodeId>,
    pub(super) owner: (u32, u32),
    pub(super) sums: UsageSums,
}

impl Charge {
    /// The charge of an inode that has not changed since the last accounting.
    pub(super) fn stored(view: &dyn View, id: InodeId, inode: Inode) -> Result<Option<Self>, ViewError> {
        let loose = if inode.nlink == 0 { read(view, &key(LOOSE, id.0))? } else { None };
        let is_version = inode.nlink == 0 && is_in_history(view, id)?;
        Ok(Self::of(id, &attributes::add(view, id, inode)?, loose, is_version))
    }

    /// `inode.used` includes the attributes that count. `is_version` is true for a noncurrent version or a
    /// marker, which counts like a file at the top of its bucket.
    pub(super) fn of(id: InodeId, inode: &Inode, loose: Option<Loose>, is_version: bool) -> Option<Self> {
        let (dir, sums) = if inode.nlink == 0 && !is_version {
            let used = inode.used.checked_sub(loose?.uncounted).filter(|used| *used > 0)?;
            (loose?.dir, UsageSums { used: used.into(), ..UsageSums::default() })
        } else if inode.is_dir() {
            (place(id, inode), UsageSums { used: inode.used.into(), dirs: 1, ..UsageSums::default() })
        } else {
            let dir = if is_version { Some(inode.parent) } else { place(id, inode) };
            (dir, UsageSums { used: inode.used.into(), size: inode.size.into(), files: 1, dirs: 0 })
        };
        Some(Self { dir, owner: (inode.uid, inode.gid), sums })
    }

    pub(super) fn accounts(
        self,
        txn: &mut Txn<'_>,
        earlier: Option<&Before>,
    ) -> Result<Vec<Account>, ViewError> {
        let owners = [Account::User(self.owner.0), Account::Group(self.owner.1)];
        Ok(way_up(txn, earlier, self.dir)?.into_iter().map(Account::Dir).chain(owners).collect())
    }
}

/// `from` and the directories above it, the nearest first. The way ends early at a removed directory.
/// `earlier` has inodes that count in place of the present ones.
pub(super) fn way_up(
    txn: &mut Txn<'_>,
    earlier: Option<&Before>,
    mut from: Option<InodeId>,
) -> Result<Vec<InodeId>, ViewError> {
    let mut way = Vec::new();
    while let Some(id) = from {
        let dir = match earlier.and_then(|before| before.inodes.get(&id)) {
            Some(old) => old.as_ref(),
            None => txn.any_inode(id)?,
        };
        let Some(dir) = dir else { break };
        if way.len() == DEPTH_MAX {
            return Err(corrupt(format!("directory {id} is not below the root")));
        }
        from = place(id, dir);
        way.push(id);
    }
    Ok(way)
}

/// The directories with a quota on the way up, the nearest first.
pub(super) fn limited(txn: &mut Txn<'_>, from: Option<InodeId>) -> Result<Vec<InodeId>, ViewError> {
    let mut found = Vec::new();
    for dir in way_up(txn, None, from)? {
        found.extend(records::has_limit(&txn.records, Account::Dir(dir))?.then_some(dir));
    }
    Ok(found)
}

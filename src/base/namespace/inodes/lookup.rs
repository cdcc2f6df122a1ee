//! Reads inodes and directories from a view, for queries.
//!
//! `query` and `mount_queries` use this module. A run of commands reads inodes from its own cache (`txn`)
//! instead; `usable` has the rules for both.

use std::ops::ControlFlow;

use super::access;
use crate::namespace::dentry::{self, HashRule};
use crate::namespace::store::keys;
use crate::namespace::store::records::{DirSlot, Inode, Record, Superblock, read};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::txn::{Step, usable};
use crate::namespace::{View, ViewError};
use crate::types::{Access, Cookie, Cred, DirEntry, FsError, InodeId, Name};

/// The superblock: ESTALE before the cluster is founded.
pub(in crate::namespace) fn superblock(view: &dyn View) -> Step<Superblock> {
    Ok(read::<Superblock>(view, keys::SUPERBLOCK)?.ok_or(FsError::Stale)?)
}

/// The rule that turns names into cookies.
pub(in crate::namespace) fn hash_rule(view: &dyn View) -> Step<HashRule> {
    Ok(HashRule::of(&superblock(view)?))
}

pub(in crate::namespace) fn inode_of(view: &dyn View, id: InodeId) -> Result<Option<Inode>, ViewError> {
    view.get(&keys::inode(id))?.map(|bytes| Inode::decode(&bytes)).transpose()
}

/// An inode that can be used: ESTALE if it is missing or being freed.
pub(in crate::namespace) fn usable(view: &dyn View, id: InodeId) -> Step<Inode> {
    Ok(usable::usable(inode_of(view, id)?)?)
}

/// A directory that can be used: ENOENT if it was removed, even if a client still has it open.
pub(in crate::namespace) fn usable_dir(view: &dyn View, id: InodeId) -> Step<Inode> {
    let inode = usable(view, id)?;
    usable::require_dir(&inode)?;
    Ok(inode)
}

/// The inode to which a dentry leads.
pub(in crate::namespace) fn named(view: &dyn View, id: InodeId) -> Result<Inode, ViewError> {
    usable::named(inode_of(view, id)?, id)
}

/// Looks up `name` in the directory `parent`, as one step of a path. Returns the inode of that directory, and
/// then the id and the inode that the name leads to.
pub(in crate::namespace) fn step(
    view: &dyn View,
    rule: HashRule,
    cred: &Cred,
    parent: InodeId,
    name: &Name,
) -> Step<(Inode, InodeId, Inode)> {
    let dir = usable_dir(view, parent)?;
    access::require(&dir, cred, Access::EXEC)?;
    let (_, entry) = dentry::find(view, rule, parent, name)?.ok_or(FsError::NotFound)?;
    Ok((dir, entry.inode, named(view, entry.inode)?))
}

/// A page of a directory, without attributes, and whether it is the last page.
pub(in crate::namespace) fn dentries(
    view: &dyn View,
    id: InodeId,
    after: Cookie,
    limit: u32,
) -> Step<(Vec<DirEntry>, bool)> {
    let mut entries: Vec<DirEntry> = Vec::new();
    let mut end = true;
    let range = keys::dentries(id).behind(&keys::dentry(id, after));
    scan(view, &range, |key, value| {
        let Some(entry) = DirSlot::decode(value)?.entry else { return Ok(ControlFlow::Continue(())) };
        if entries.len() == limit as usize {
            end = false;
            return Ok(ControlFlow::Break(()));
        }
        let cookie = Cookie(keys::second(key).ok_or_else(|| corrupt(format!("dentry key {key:02x?}")))?);
        entries.push(DirEntry {
            cookie,
            name: entry.name,
            inode: entry.inode,
            kind: entry.kind,
            found: None,
        });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((entries, end))
}

//! Decides whether a snapshot contains an inode, and whether the caller may reach the inode there.
//!
//! The search follows back references from the inode up to the directory of the snapshot. It confirms each
//! step by the dentry, because the records of inodes outside the snapshot may come from different times.
//!
//! Holds: a confined key sees only what lay below its directory, with the permissions of that time. The key
//! needs no token for a file of a snapshot, and gets none. No way leads through a directory that has been
//! closed to the caller since (`withdrawn`).

use std::collections::BTreeSet;
use std::path::Path;

use super::past::Past;
use super::records::snapshot_key;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::{access, backrefs};
use crate::namespace::store::records::{Inode, read};
use crate::namespace::txn::Step;
use crate::namespace::{View, ViewError, confined_keys};
use crate::types::snapshots::Snapshot;
use crate::types::{Access, Cred, FsError, InodeId, KeyInfo, KeyUsers, Name, Use};

/// Who asks, and in which state.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) live: &'a dyn View,
    /// The caller's key, if that key is confined.
    pub(super) key: Option<&'a KeyInfo>,
    pub(super) cred: &'a Cred,
}

impl<'a> Requester<'a> {
    /// True if the key may use a directory now, and could when it had `path`.
    pub(super) fn has(self, dir: InodeId, path: &str) -> Result<bool, ViewError> {
        let Some(key) = self.key else { return Ok(true) };
        Ok(Path::new(path).starts_with(key.path.as_deref().unwrap_or("/"))
            && confined_keys::judge(self.live, key, &[(dir, Use::Checked)], &BTreeSet::new())?
                == confined_keys::Verdict::Allowed)
    }

    /// Opens the part of a snapshot that the key may see. Fails with ESTALE if the snapshot is gone.
    pub(super) fn open(self, number: u32) -> Step<VisibleTree<'a>> {
        let snapshot = read::<Snapshot>(self.live, &snapshot_key(number))?.ok_or(FsError::Stale)?;
        let top = match self.key {
            Some(key) if !self.has(snapshot.dir, &snapshot.path)? => {
                confined_keys::follow(self.live, key)?.1.ok_or(FsError::Denied)?
            }
            _ => snapshot.dir,
        };
        let users = self.key.map_or(KeyUsers::Any, |key| key.users);
        Ok(VisibleTree {
            past: Past::new(self.live, number, None),
            root: snapshot.dir,
            snapshot,
            top,
            users,
            asker: self,
        })
    }
}

/// One snapshot, as one key sees it.
pub(super) struct VisibleTree<'a> {
    pub(super) past: Past<'a>,
    pub(super) snapshot: Snapshot,
    /// Paths begin here.
    pub(super) root: InodeId,
    /// The key sees this directory and what is below it.
    pub(super) top: InodeId,
    pub(super) users: KeyUsers,
    asker: Requester<'a>,
}

/// An inode of a snapshot, and paths to it.
pub(super) type Reached = (Inode, Vec<Vec<Name>>);

impl VisibleTree<'_> {
    /// The tree of one directory, as if the snapshot had been taken of it.
    pub(super) fn below(self, top: InodeId, cred: &Cred) -> Step<Self> {
        let (dir, _) = self.reach(top, cred, 1)?.ok_or(FsError::Stale)?;
        if dir.is_dir() { Ok(Self { root: top, top, ..self }) } else { Err(FsError::NotDir.into()) }
    }

    /// The inode with up to `limit` paths; none if it is not below the top. EACCES if `cred` or the users of
    /// the key may walk none of its paths.
    pub(super) fn reach(&self, id: InodeId, cred: &Cred, limit: usize) -> Step<Option<Reached>> {
        let Some(inode) = inode_of(&self.past, id)? else { return Ok(None) };
        if id == self.root {
            return Ok((id == self.top).then(|| (inode, vec![Vec::new()])));
        }
        let mut paths = Vec::new();
        let mut is_barred = false;
        for backref in backrefs::of(&self.past, id, &inode, usize::MAX)? {
            let Some((above, is_open)) = self.way(backref.0, id == self.top, cred)? else { continue };
            for name in backrefs::at(&self.past, id, backref)? {
                is_barred |= !is_open;
                paths.extend(is_open.then(|| above.iter().rev().cloned().chain([name]).collect::<Vec<_>>()));
            }
            if paths.len() >= limit {
                break;
            }
        }
        match (paths.is_empty(), is_barred) {
            (true, true) => Err(FsError::Denied.into()),
            (true, false) => Ok(None),
            (false, _) => Ok(Some((inode, paths))),
        }
    }

    /// True if a directory and all above it, up to the top, may be searched.
    pub(super) fn may_search(&self, dir: InodeId, cred: &Cred) -> Step<bool> {
        Ok(self.way(dir, false, cred)?.is_some_and(|(_, is_open)| is_open))
    }

    /// The names from a directory up, and whether all directories up to the top may be searched.
    fn way(&self, mut at: InodeId, mut is_above_top: bool, cred: &Cred) -> Step<Option<(Vec<Name>, bool)>> {
        let mut way = Vec::new();
        let mut is_open = true;
        let mut seen = BTreeSet::new();
        while seen.insert(at)
            && let Some(dir) = inode_of(&self.past, at)?
        {
            is_open &= is_above_top
                || (access::may(&dir, cred, Access::EXEC)
                    && confined_keys::may(self.users, &dir, Access::EXEC)
                    && !self.asker.has_lost(&self.past, at, &dir, Access::EXEC)?);
            is_above_top |= at == self.top;
            if at == self.root {
                return Ok(is_above_top.then_some((way, is_open)));
            }
            let Some(name) = backrefs::name_of(&self.past, at, &dir)? else { break };
            way.push(name);
            at = dir.parent;
        }
        Ok(None)
    }
}

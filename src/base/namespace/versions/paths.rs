//! Follows a key through the directories of its bucket, as far as they exist.

use crate::namespace::Txn;
use crate::namespace::inodes::access;
use crate::namespace::store::records::Inode;
use crate::namespace::txn::Step;
use crate::types::object_versions::{ObjectKey, SeenPath};
use crate::types::{Access, Cred, FsError, InodeId, Name, Unlink};

pub(super) struct KeyPath {
    /// The key's name in the deepest directory that exists, and all names above, upwards. Never empty.
    pub(super) names: Vec<Unlink>,
    /// The rest of the key.
    pub(super) below: Vec<Name>,
    /// The deepest directory.
    pub(super) dir: Inode,
    /// What has the key's name in it.
    pub(super) there: Option<(InodeId, Inode)>,
}

impl KeyPath {
    /// EACCES unless `cred` may search each directory.
    pub(super) fn of(txn: &mut Txn<'_>, cred: &Cred, key: &ObjectKey) -> Step<Self> {
        let mut rest = key.names()?.into_iter();
        let mut names = Vec::new();
        let mut parent = key.bucket;
        let mut dir = txn.dir(key.bucket)?;
        loop {
            access::require(&dir, cred, Access::EXEC)?;
            let name = rest.next().ok_or(FsError::Invalid)?;
            let there = match txn.child(parent, &name)? {
                Some((_, entry)) => Some((entry.inode, txn.named(entry.inode)?)),
                None => None,
            };
            let goes_on = !rest.as_slice().is_empty();
            names.push(Unlink { parent, name, dir: goes_on || key.is_dir() });
            match there {
                Some(next) if goes_on && next.1.is_dir() => (parent, dir) = next,
                there => {
                    names.reverse();
                    return Ok(Self { names, below: rest.collect(), dir, there });
                }
            }
        }
    }

    /// The key's name in the deepest directory.
    pub(super) fn last(&self) -> &Unlink {
        &self.names[0]
    }

    /// The inode at the end of the whole key.
    pub(super) fn end(&self) -> Option<&(InodeId, Inode)> {
        if self.below.is_empty() { self.there.as_ref() } else { None }
    }

    /// The names that the sender has declared. EBUSY if it has seen another path.
    pub(super) fn declared(&self, seen: &SeenPath) -> Result<&[Unlink], FsError> {
        let is_same = !seen.names.is_empty()
            && seen.below == self.below
            && seen.names.iter().zip(&self.names).all(|(a, b)| a.parent == b.parent && a.name == b.name);
        let names = if is_same { self.names.get(..seen.names.len()) } else { None };
        names.ok_or(FsError::Busy)
    }
}

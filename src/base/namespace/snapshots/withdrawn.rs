//! Finds the permissions that a file or directory has lost since a snapshot. They are lost there too.
//!
//! A permission is *withdrawn* if the snapshot grants it and the live inode does not. What the snapshot does
//! not grant is left to the usual checks, which a mount's kernel makes with more knowledge of the caller.
//! For a removed inode, the one that has taken its name counts, because editors replace files.
//!
//! Holds: nothing is withdrawn from root, or from the present owner, who could grant it again.

use super::past::Past;
use super::visibility::Requester;
use crate::namespace::inodes::lookup::{hash_rule, inode_of};
use crate::namespace::inodes::{access, backrefs};
use crate::namespace::store::records::Inode;
use crate::namespace::txn::Step;
use crate::namespace::{confined_keys, dentry};
use crate::types::{Access, Cred, InodeId, KeyUsers};

impl Requester<'_> {
    /// True if the caller, or all users of its key, have lost `access` to the inode that `past` shows as
    /// `old`.
    pub(super) fn has_lost(self, past: &Past<'_>, id: InodeId, old: &Inode, access: Access) -> Step<bool> {
        let users = self.key.map_or(KeyUsers::Any, |key| key.users);
        if self.cred.is_root() {
            return Ok(false);
        }
        let live = inode_of(self.live, id)?.filter(|live| live.nlink > 0);
        let is_removed = live.is_none();
        let Some(now) = (if is_removed { self.namesake(past, id, old)? } else { live }) else {
            return Ok(false);
        };
        let could = |cred: &Cred| access::may(old, cred, access);
        let can = |cred: &Cred| {
            access::may(&now, cred, access)
                || access::owns(&now, cred)
                || (is_removed && access::owns(old, cred))
        };
        let key_can =
            confined_keys::any_user(users, &now, can) || (is_removed && confined_keys::owns(users, old));
        Ok((could(self.cred) && !can(self.cred)) || (!key_can && confined_keys::may(users, old, access)))
    }

    /// The live inode of the same kind that has a name of a removed one.
    fn namesake(self, past: &Past<'_>, id: InodeId, old: &Inode) -> Step<Option<Inode>> {
        let Some(backref) = backrefs::of(past, id, old, 1)?.pop() else { return Ok(None) };
        let Some(name) = backrefs::at(past, id, backref)?.pop() else { return Ok(None) };
        match dentry::find(self.live, hash_rule(self.live)?, backref.0, &name)? {
            Some((_, entry)) if entry.kind == old.kind => Ok(inode_of(self.live, entry.inode)?),
            _ => Ok(None),
        }
    }
}

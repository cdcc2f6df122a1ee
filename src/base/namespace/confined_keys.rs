//! Decides which inodes a confined key may use, and which tokens it gets with an answer (decision 0030).
//!
//! The key is confined to a subtree, much as by chroot. A directory has one parent, so its ancestors show
//! whether it is inside. A file may have many names, so the key needs a capability for it: a signed *token*.
//!
//! The path to which a key is bound leads to the *key's directory*. For a key that is bound to `/photos`:
//!
//! ```text
//! /           on the way: the key may read the attributes, and look up the next name of its path
//! /photos     inside: the key may use this directory, and every directory below it
//! /photos/a   a file: the key needs a token, which comes with an answer that names the file
//! ```
//!
//! Holds: without a token, an inode that does not exist is never allowed, because its number may be given out
//! a moment later.
//! Not here: signatures (`types/token`), and the permissions that queries and updates check themselves.

use std::collections::BTreeSet;

use super::inodes::access;
use super::inodes::lookup::{hash_rule, usable};
use super::store::records::Inode;
use super::txn::{Step, Stop, for_caller};
use super::{View, ViewError, delegation_on, dentry};
use crate::types::{
    Access, Attr, Claim, Cred, Extent, ExtentSource, FileKind, InodeId, KeyInfo, KeyUsers, Name, Query,
    QueryReply, ROOT_INODE, Scope, UpdateReply, Use,
};

/// Maximum number of directories that are read above one inode. The longest path in Linux has half as many
/// components.
pub(super) const DEPTH_MAX: usize = 4096;
/// The same for one request. Each step of a batch may name other directories.
const CLIMBED_MAX: usize = 16 * DEPTH_MAX;

/// Whether a key may use inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The key may use all of them.
    Allowed,
    /// An inode does not exist.
    Gone,
    /// The key's path does not lead to a directory.
    NoDirectory,
    /// An inode was not reached from the key's directory.
    Outside,
    /// None of the key's users has the permission.
    NoPermission,
}

/// Checks whether `key` allows the `uses` of one request. `reached` are the files for which the caller has
/// shown valid tokens.
///
/// # Errors
/// When the view cannot be read.
pub fn judge(
    view: &dyn View,
    key: &KeyInfo,
    uses: &[(InodeId, Use<'_>)],
    reached: &BTreeSet<InodeId>,
) -> Result<Verdict, ViewError> {
    let first_objection = || {
        // A client settles an earlier update by sending an update of the root directory that changes nothing.
        // That must work even if the key's directory is gone.
        if matches!(uses, [] | [(ROOT_INODE, Use::Walk([]))]) {
            return Ok(Verdict::Allowed);
        }
        let Some(mut bounds) = KeyBounds::of(view, key)? else { return Ok(Verdict::NoDirectory) };
        for (id, used) in uses {
            match bounds.judge(*id, *used, reached.contains(id))? {
                Verdict::Allowed => {}
                objection => return Ok(objection),
            }
        }
        Ok(Verdict::Allowed)
    };
    Ok(for_caller(first_objection())?.unwrap_or(Verdict::Gone))
}

/// True if `query` lists names without attributes, in a directory that the key's users may read. [`judge`]
/// finds no permission if they may not search it too. They then get the names, but no tokens.
///
/// # Errors
/// When the view cannot be read.
pub fn lists_readable_names(view: &dyn View, key: &KeyInfo, query: &Query) -> Result<bool, ViewError> {
    let Some(id) = query.subject() else { return Ok(false) };
    Ok(for_caller(usable(view, id))?.is_ok_and(|dir| permits_names(key.users, &dir, query)))
}

/// As [`lists_readable_names`], for the inode that the query names.
pub(super) fn permits_names(users: KeyUsers, dir: &Inode, query: &Query) -> bool {
    matches!(query, Query::ReadDir { with_attrs: false, .. }) && may(users, dir, Access::READ)
}

/// The delegations on the directories above the key's directory. They matter if the key's directory seems to
/// be missing: the holder of such a delegation may have made it, and not have sent that change yet.
///
/// # Errors
/// When the view cannot be read.
pub fn delegations_on_the_way(view: &dyn View, key: &KeyInfo) -> Result<Vec<Claim>, ViewError> {
    let Ok((way, _)) = for_caller(follow(view, key))? else { return Ok(Vec::new()) };
    way.iter().filter_map(|(dir, _)| delegation_on(view, *dir).transpose()).collect()
}

/// The directories above the key's directory, each with the next name of the key's path.
type KeyPath = Vec<(InodeId, Name)>;

/// Walks down the path to which the key is bound, and stops at the first name that is not a directory.
/// Returns the steps of the walk, and the directory at the end of the path if it exists.
pub(super) fn follow(view: &dyn View, key: &KeyInfo) -> Step<(KeyPath, Option<InodeId>)> {
    follow_path(view, key.path.as_deref().unwrap_or("/"))
}

pub(super) fn follow_path(view: &dyn View, path: &str) -> Step<(KeyPath, Option<InodeId>)> {
    let mut way = Vec::new();
    let mut top = ROOT_INODE;
    let rule = hash_rule(view)?;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let Ok(name) = Name::new(name) else { return Ok((way, None)) };
        let entry = dentry::find(view, rule, top, &name)?.map(|(_, entry)| entry);
        way.push((top, name));
        let Some(entry) = entry.filter(|entry| entry.kind == FileKind::Dir) else { return Ok((way, None)) };
        top = entry.inode;
    }
    Ok((way, Some(top)))
}

pub(super) struct KeyBounds<'v> {
    view: &'v dyn View,
    users: KeyUsers,
    pub(super) way: KeyPath,
    /// The key's directory, and those that were found to lie below it.
    inside: BTreeSet<InodeId>,
    /// The number of parent directories that were read so far.
    climbed: usize,
}

impl<'v> KeyBounds<'v> {
    /// `None` if the key's directory is missing.
    pub(super) fn of(view: &'v dyn View, key: &KeyInfo) -> Step<Option<Self>> {
        Self::new(view, key.path.as_deref().unwrap_or("/"), key.users)
    }

    /// As [`KeyBounds::of`], for any key with this path and these users.
    pub(super) fn new(view: &'v dyn View, path: &str, users: KeyUsers) -> Step<Option<Self>> {
        let (way, top) = follow_path(view, path)?;
        Ok(top.map(|top| Self { view, users, way, inside: [top].into(), climbed: 0 }))
    }

    pub(super) fn judge(&mut self, id: InodeId, used: Use<'_>, has_token: bool) -> Step<Verdict> {
        if let Some(depth) = self.way.iter().position(|(dir, _)| *dir == id) {
            let follows = |names: &[Name]| names.iter().zip(&self.way[depth..]).all(|(a, (_, b))| a == b);
            let is_on_the_way = matches!(used, Use::Walk(names) if follows(names));
            return Ok(if is_on_the_way { Verdict::Allowed } else { Verdict::Outside });
        }
        let inode = match usable(self.view, id) {
            // The inode is gone. The token proves that it once existed, so no new inode can get its number.
            // It is therefore safe to let the request pass: the namespace will answer with an error.
            Err(Stop::Fs(_)) if has_token => return Ok(Verdict::Allowed),
            found => found?,
        };
        let is_reached = if inode.is_dir() { self.is_inside(id, inode.parent)? } else { has_token };
        if !is_reached {
            return Ok(Verdict::Outside);
        }
        Ok(if permits(self.users, &inode, used) { Verdict::Allowed } else { Verdict::NoPermission })
    }

    /// True if the key's users can walk from the key's directory to `dir`.
    fn is_inside(&mut self, mut dir: InodeId, mut parent: InodeId) -> Step<bool> {
        let mut passed = Vec::new();
        while !self.inside.contains(&dir) {
            let above = usable(self.view, parent)?;
            self.climbed += 1;
            passed.push(dir);
            let is_too_far = passed.len() > DEPTH_MAX || self.climbed > CLIMBED_MAX;
            if dir == ROOT_INODE || is_too_far || !may(self.users, &above, Access::EXEC) {
                return Ok(false);
            }
            dir = parent;
            parent = above.parent;
        }
        self.inside.extend(passed);
        Ok(true)
    }
}

/// True if one of `users` may use an inode in this way.
pub(super) fn permits(users: KeyUsers, inode: &Inode, used: Use<'_>) -> bool {
    let may = |access| may(users, inode, access);
    match used {
        Use::Walk(_) | Use::Checked => true,
        // A listing gives out tokens for the files, as a lookup does. So a listing needs the search
        // permission too.
        Use::Read if inode.is_dir() => may(Access::READ.and(Access::EXEC)),
        // The execute permission is enough too, because a program must be read to be run.
        Use::Read => may(Access::READ) || may(Access::EXEC),
        Use::Write => may(Access::WRITE),
        Use::Lock => may(Access::READ) || may(Access::WRITE),
    }
}

/// True if one of `users` has the permission `access`. The inode's owner always has it, as in NFS: an open
/// file stays usable after a chmod, and the owner could change the mode anyway.
pub(super) fn may(users: KeyUsers, inode: &Inode, access: Access) -> bool {
    any_user(users, inode, |cred| access::owns(inode, cred) || access::may(inode, cred, access))
}

/// True if one of `users` owns an inode, or is root.
pub(super) fn owns(users: KeyUsers, inode: &Inode) -> bool {
    any_user(users, inode, |cred| access::owns(inode, cred))
}

/// True if one of `users` passes a check of the permissions of an inode.
pub(super) fn any_user(users: KeyUsers, inode: &Inode, passes: impl Fn(&Cred) -> bool) -> bool {
    any_user_of(users, (inode.uid, inode.gid), inode.acl.as_deref(), passes)
}

/// As [`any_user`], for the permissions with this owner, group and access list.
pub(super) fn any_user_of(
    users: KeyUsers,
    (uid, gid): (u32, u32),
    acl: Option<&super::store::acl::Extended>,
    passes: impl Fn(&Cred) -> bool,
) -> bool {
    let permits = |uid, gid| passes(&users.map(&Cred { uid, gid, groups: Vec::new() }));
    // The client may claim to be any user, but the inode's permissions tell only a few users apart. So try
    // one of each: root, the owner, each named user, a member of each group, and somebody else.
    if permits(0, 0) || permits(uid, gid) {
        return true;
    }
    let mut uids = acl.iter().flat_map(|acl| &acl.users).map(|user| user.id);
    let gids = acl.iter().flat_map(|acl| &acl.groups).map(|group| group.id).chain([gid]);
    // The first class that matches decides, so the later classes are tried with an id that no entry has.
    let named = BTreeSet::from_iter(uids.clone().chain(gids.clone()).chain([uid]));
    let stranger = (1..KeyUsers::NOBODY).find(|id| !named.contains(id));
    uids.any(|uid| permits(uid, gid))
        || stranger.is_some_and(|stranger| gids.chain([stranger]).any(|gid| permits(stranger, gid)))
}

/// The tokens that a confined key gets with the answer to a query.
#[must_use]
pub fn told_by_answer(reply: &QueryReply) -> Vec<Scope> {
    match reply {
        QueryReply::Page { entries, .. } => entries
            .iter()
            .filter(|entry| entry.kind != FileKind::Dir)
            .map(|entry| Scope::File(entry.inode))
            .collect(),
        QueryReply::Extents { extents, .. } => extents.iter().filter_map(bytes_of).collect(),
        other => other.attrs().into_iter().filter_map(file_of).collect(),
    }
}

/// The tokens that a confined key gets with the answer to an update.
#[must_use]
pub fn told_by_update(reply: &UpdateReply) -> Vec<Scope> {
    let made = |reply: &UpdateReply| match reply {
        UpdateReply::Made { attr, .. } | UpdateReply::MadeDelegated { attr, .. } => file_of(attr),
        _ => None,
    };
    match reply {
        UpdateReply::Resumed(Some(resumed)) => {
            resumed.results().filter_map(|(_, result)| made(&result.ok()?.ok()?)).collect()
        }
        other => Vec::from_iter(made(other)),
    }
}

fn file_of(attr: &Attr) -> Option<Scope> {
    (attr.kind != FileKind::Dir).then_some(Scope::File(attr.inode))
}

pub(super) fn bytes_of(extent: &Extent) -> Option<Scope> {
    let ExtentSource::Block { block, block_offset } = &extent.source else { return None };
    let to = block_offset.checked_add(u32::try_from(extent.len).ok()?)?;
    Some(Scope::Bytes { block: block.id, group: block.group, from: *block_offset, to })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::store::acl::{Extended, Named};

    #[test]
    fn the_tried_users_pass_exactly_if_some_user_of_the_key_does() {
        const IDS: [u32; 6] = [0, 1, 2, KeyUsers::NOBODY, 3, 77];
        for users in [KeyUsers::SquashRoot, KeyUsers::Only { uid: 1, gid: 2 }] {
            for case in 0..1_usize << 14 {
                let [uid, gid, user, group] = [0, 2, 4, 6].map(|shift| IDS[(case >> shift) & 3]);
                let bit = |shift: u32| u8::from((case >> shift) & 1 == 1);
                let mode = u32::from(bit(8)) * 0o100 + 0o010 + u32::from(bit(9));
                let acl = (bit(10) == 1).then(|| Extended {
                    users: vec![Named { id: user, perm: bit(11) }],
                    group: bit(12),
                    groups: vec![Named { id: group, perm: bit(13) }],
                });
                let passes =
                    |cred: &Cred| access::permits((mode, uid, gid), acl.as_ref(), cred, Access::EXEC);
                let mut all =
                    IDS.into_iter().flat_map(|uid| IDS.map(|gid| Cred { uid, gid, groups: Vec::new() }));
                let expected = all.any(|cred| passes(&users.map(&cred)));
                assert_eq!(
                    any_user_of(users, (uid, gid), acl.as_ref(), passes),
                    expected,
                    "{users:?} {case:b}"
                );
            }
        }
    }
}

//! The rights of a file that replaces another one, or is a copy. `types::copies` has the rule.
//!
//! Holds: such a file is open to no more users than its predecessor and each of its sources, apart from its
//! own owner.

use crate::namespace::command::Caller;
use crate::namespace::inodes::access;
use crate::namespace::store::acl::Acl;
use crate::namespace::store::records::Inode;
use crate::types::copies::{Original, for_any_group};
use crate::types::objects::Source;
use crate::types::{Access, FileKind};

/// An owner may always read an object, and set its tags.
const OF_OWNER: u32 = 0o600;

/// Gives `new` the rights of the file `old` that it replaces in `dir`. Owner and group stay if the caller
/// could have overwritten the file in place.
pub(super) fn succeed(new: &mut Inode, old: &Inode, dir: &Inode, caller: &Caller<'_>) {
    let list = old.acl.as_ref().map(|extended| Acl::of(old.mode, extended).encode());
    let original =
        Original { kind: FileKind::File, mode: old.mode, uid: old.uid, gid: old.gid, list: list.as_deref() };
    let (uid, gid) = if access::owns(old, caller.rights) || access::may(old, caller.rights, Access::WRITE) {
        (old.uid, old.gid)
    } else if caller.cred.in_group(old.gid) {
        (caller.cred.uid, old.gid)
    } else {
        (caller.cred.uid, access::group_and_mode_of_new(dir, caller.cred, 0, false).0)
    };
    let with_list = original.mode_with_list(uid, gid);
    new.mode = with_list.unwrap_or_else(|| original.mode_of_copy(uid, gid, gid)) & 0o777 | OF_OWNER;
    new.uid = uid;
    new.gid = gid;
    new.acl = with_list.and_then(|_| old.acl.clone());
}

/// Takes from `copy` the rights that `source` does not give.
pub(super) fn narrow(copy: &mut Inode, source: &Source) {
    let Source { mode, uid, gid, ref list } = *source;
    let original = Original { kind: FileKind::File, mode, uid, gid, list: list.as_deref() };
    let entries = list.as_deref().and_then(|list| Acl::parse(list).ok()??.into_mode().1);
    let without_list = original.mode_of_copy(copy.uid, copy.gid, copy.gid);
    let allowed = match &copy.acl {
        None => without_list,
        Some(_) if copy.acl == entries => {
            original.mode_with_list(copy.uid, copy.gid).unwrap_or(for_any_group(without_list))
        }
        // The group bits are the mask of a list that may name anybody.
        Some(_) => for_any_group(without_list),
    };
    copy.mode &= allowed | OF_OWNER;
}

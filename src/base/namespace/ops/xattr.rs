//! Extended attributes: who may read and change them, and their bounds.
//!
//! The rules are those of Linux (`xattr_permission`). They depend on the prefix of the name:
//! - `user.`: only on files and directories, but for the records of backups; the permission bits decide.
//! - `trusted.`: for root alone.
//! - `security.`: everyone may read, only root may write.
//! - `system.`: only the access control lists exist (`acl`).

use std::ops::ControlFlow;

use bytes::Bytes;

use super::acl::Which;
use super::xattr_record::{XATTR_COUNT_MAX, record_of, value_of};
use crate::namespace::command::Caller;
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::records::Inode;
use crate::namespace::store::view::scan;
use crate::namespace::store::{acl, keys};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::copies::{MARK_PREFIX, ORIGINAL_PREFIX};
use crate::types::{
    Access, Cred, FileKind, FsError, InodeId, Level, RemoveXattr, SetXattr, UpdateReply, XATTR_NAME_LEN_MAX,
    XATTR_SHORT_LEN_MAX, XATTR_TOTAL_LEN_MAX, XATTR_VALUE_LEN_MAX, XattrMode,
};

// Short values cannot exceed the total, so it changes no result below `Level::LONG_XATTRS`.
const _: () =
    assert!(XATTR_COUNT_MAX as usize * (XATTR_NAME_LEN_MAX + XATTR_SHORT_LEN_MAX) <= XATTR_TOTAL_LEN_MAX);

/// The attribute that gives a program capabilities, no matter which user runs the program (`setcap(8)`).
const CAPABILITY: &[u8] = b"security.capability";

/// The kind of an attribute, according to the beginning of its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Space {
    User,
    Trusted,
    Security,
    Acl(Which),
}

/// The kind of the attribute `name`. The errors come in the same order as in Linux.
fn space(name: &[u8]) -> Result<Space, FsError> {
    if name.is_empty() || name.len() > XATTR_NAME_LEN_MAX {
        return Err(FsError::XattrName);
    }
    if name.contains(&0) {
        return Err(FsError::Invalid);
    }
    match name {
        acl::ACCESS => return Ok(Space::Acl(Which::Access)),
        acl::DEFAULT => return Ok(Space::Acl(Which::Default)),
        _ => {}
    }
    for (prefix, space) in
        [(&b"user."[..], Space::User), (b"trusted.", Space::Trusted), (b"security.", Space::Security)]
    {
        if let Some(rest) = name.strip_prefix(prefix) {
            return if rest.is_empty() { Err(FsError::Invalid) } else { Ok(space) };
        }
    }
    Err(FsError::Unsupported)
}

/// The mode of a symlink lets everybody write, so only the owner may change the record of a backup there.
fn may_change(txn: &Txn<'_>, inode: &Inode, cred: &Cred, name: &[u8]) -> Step<()> {
    match may_write(inode, cred, name) {
        Err(FsError::NotOwner)
            if name.starts_with(ORIGINAL_PREFIX) && super::level::is_reached(txn, Level::ORIGINALS)? =>
        {
            Ok(access::require_owner(inode, cred)?)
        }
        allowed => Ok(allowed?),
    }
}

fn may_write(inode: &Inode, cred: &Cred, name: &[u8]) -> Result<(), FsError> {
    match space(name)? {
        Space::Trusted | Space::Security => {
            if cred.is_root() {
                Ok(())
            } else {
                Err(FsError::NotOwner)
            }
        }
        Space::User if !matches!(inode.kind, FileKind::File | FileKind::Dir) => Err(FsError::NotOwner),
        Space::User if access::is_sticky_dir(inode) && !access::owns(inode, cred) => Err(FsError::NotOwner),
        Space::User => access::require(inode, cred, Access::WRITE),
        // `ops/acl` sets and removes these.
        Space::Acl(_) => Err(FsError::Unsupported),
    }
}

/// Checks whether `cred` may read an attribute. An attribute that is hidden from `cred` gives ENODATA.
pub(crate) fn may_read(inode: &Inode, cred: &Cred, name: &[u8]) -> Result<(), FsError> {
    match space(name)? {
        Space::Trusted if !cred.is_root() => Err(FsError::NoXattr),
        Space::User if !matches!(inode.kind, FileKind::File | FileKind::Dir) => {
            name.starts_with(ORIGINAL_PREFIX).then_some(()).ok_or(FsError::NoXattr)
        }
        Space::User => access::require(inode, cred, Access::READ),
        Space::Trusted | Space::Security | Space::Acl(_) => Ok(()),
    }
}

/// The value of an attribute, if `cred` may read it.
pub(crate) fn get(view: &dyn View, id: InodeId, inode: &Inode, cred: &Cred, name: &[u8]) -> Step<Bytes> {
    if let Ok(Space::Acl(which)) = space(name) {
        return super::acl::get(view, id, inode, which);
    }
    may_read(inode, cred, name)?;
    let record = if inode.xattr_count > 0 { view.get(&keys::xattr(id, name))? } else { None };
    Ok(value_of(&record.ok_or(FsError::NoXattr)?))
}

/// The names of all attributes that `cred` may see.
pub(crate) fn list(
    view: &dyn View,
    id: InodeId,
    inode: &Inode,
    cred: &Cred,
) -> Result<Vec<Bytes>, ViewError> {
    let mut names = Vec::new();
    if inode.acl.is_some() {
        names.push(Bytes::from_static(acl::ACCESS));
    }
    if inode.xattr_count > 0 {
        scan(view, &keys::xattrs(id), |key, _| {
            let name = keys::xattr_name(key);
            if is_listed(cred, name) {
                names.push(Bytes::copy_from_slice(name));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(names)
}

/// True if a listing for `cred` shows the name.
fn is_listed(cred: &Cred, name: &[u8]) -> bool {
    !name.starts_with(object_notes::PREFIX)
        && !name.starts_with(MARK_PREFIX)
        && (cred.is_root() || !name.starts_with(b"trusted."))
}

pub(crate) fn set(txn: &mut Txn<'_>, caller: &Caller<'_>, set: &SetXattr) -> Step<UpdateReply> {
    let inode = txn.inode(set.inode)?;
    space_or_length(&set.name)?;
    require_length(txn, set)?;
    if let Ok(Space::Acl(which)) = space(&set.name) {
        return super::acl::set(txn, caller, set.inode, which, &set.value, set.mode);
    }
    may_change(txn, &inode, caller.rights, &set.name)?;
    if caller.is_confined && set.name == CAPABILITY {
        return Err(FsError::NotOwner.into());
    }
    let key = keys::xattr(set.inode, &set.name);
    let exists = inode.xattr_count > 0 && txn.records.get(&key)?.is_some();
    match (set.mode, exists) {
        (XattrMode::Create, true) => return Err(FsError::Exists.into()),
        (XattrMode::Replace, false) => return Err(FsError::NoXattr.into()),
        (_, false) if inode.xattr_count >= XATTR_COUNT_MAX => return Err(FsError::NoSpace.into()),
        _ => {}
    }
    require_room(&txn.records, &inode, set)?;

    txn.records.put_bytes(&key, record_of(&set.value))?;
    txn.with_inode(set.inode, |inode| {
        inode.xattr_count += u16::from(!exists);
        inode.changed(caller.at);
    })?;
    Ok(UpdateReply::Done)
}

/// E2BIG if the value is too long. An ACL stays short, because it is a part of the inode's record, which each
/// lookup and listing reads.
fn require_length(txn: &Txn<'_>, set: &SetXattr) -> Step<()> {
    let fits = set.value.len() <= XATTR_SHORT_LEN_MAX
        || (set.value.len() <= XATTR_VALUE_LEN_MAX
            && !matches!(space(&set.name), Ok(Space::Acl(_)))
            && super::level::is_reached(txn, Level::LONG_XATTRS)?);
    if fits { Ok(()) } else { Err(FsError::XattrTooBig.into()) }
}

/// ENOSPC if the attributes of the inode would exceed their total.
fn require_room(view: &dyn View, inode: &Inode, set: &SetXattr) -> Step<()> {
    if usize::from(inode.xattr_count) < XATTR_TOTAL_LEN_MAX / (XATTR_NAME_LEN_MAX + XATTR_VALUE_LEN_MAX) {
        return Ok(());
    }
    let mut total = counted_len(&set.name, &set.value);
    scan(view, &keys::xattrs(set.inode), |key, record| {
        let name = keys::xattr_name(key);
        if set.name != name {
            total += counted_len(name, &value_of(record));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    if total <= XATTR_TOTAL_LEN_MAX { Ok(()) } else { Err(FsError::NoSpace.into()) }
}

/// What an attribute adds to the total. The short records that a copy may inherit, or get from a backup or a
/// gateway, are free. So the attributes of any inode also fit into its copy.
fn counted_len(name: &[u8], value: &[u8]) -> usize {
    let free: [&[u8]; 4] = [acl::DEFAULT, object_notes::PREFIX, MARK_PREFIX, ORIGINAL_PREFIX];
    let is_free = value.len() <= XATTR_SHORT_LEN_MAX && free.iter().any(|prefix| name.starts_with(prefix));
    if is_free { 0 } else { name.len() + value.len() }
}

/// Checks only the length of the name, because ERANGE comes before all other errors about an attribute.
fn space_or_length(name: &[u8]) -> Result<(), FsError> {
    match space(name) {
        Err(FsError::XattrName) => Err(FsError::XattrName),
        _ => Ok(()),
    }
}

pub(crate) fn remove(txn: &mut Txn<'_>, caller: &Caller<'_>, remove: &RemoveXattr) -> Step<UpdateReply> {
    let inode = txn.inode(remove.inode)?;
    if let Ok(Space::Acl(which)) = space(&remove.name) {
        return super::acl::set(txn, caller, remove.inode, which, &[], XattrMode::Any);
    }
    may_change(txn, &inode, caller.rights, &remove.name)?;
    let key = keys::xattr(remove.inode, &remove.name);
    if inode.xattr_count == 0 || txn.records.get(&key)?.is_none() {
        return Err(FsError::NoXattr.into());
    }

    txn.records.delete(&key)?;
    txn.with_inode(remove.inode, |inode| {
        inode.xattr_count -= 1;
        inode.changed(caller.at);
    })?;
    Ok(UpdateReply::Done)
}

/// Removes what held only for the old contents of a file.
pub(super) fn drop_outdated(txn: &mut Txn<'_>, id: InodeId, inode: &Inode) -> Result<(), ViewError> {
    object_notes::outdate(txn, id)?;
    drop_capability(txn, id, inode)
}

/// Removes the capabilities of a program that is written, truncated or given to another owner, even if root
/// makes the change. Otherwise the new contents would run with these capabilities. A local filesystem does
/// the same (`file_remove_privs`). Below format level 3 the capabilities stay.
pub(super) fn drop_capability(txn: &mut Txn<'_>, id: InodeId, inode: &Inode) -> Result<(), ViewError> {
    if inode.xattr_count == 0 || !super::level::is_reached(txn, Level::CALLERS)? {
        return Ok(());
    }
    let key = keys::xattr(id, CAPABILITY);
    if txn.records.get(&key)?.is_some() {
        txn.records.delete(&key)?;
        txn.with_inode(id, |inode| inode.xattr_count = inode.xattr_count.saturating_sub(1))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Op, check};
    use crate::types::Update;

    fn set(inode: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Update {
        let name = Bytes::copy_from_slice(name);
        let value = Bytes::copy_from_slice(value);
        Update::SetXattr(SetXattr { inode, name, value, mode })
    }

    #[test]
    fn names_and_values_have_bounds() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let mut any = |name: &[u8], len: usize| bench.update(set(inode, name, &vec![7; len], XattrMode::Any));
        assert_eq!(any(b"", 1), Err(FsError::XattrName));
        assert_eq!(any(&[b'x'; 256], 1), Err(FsError::XattrName));
        assert_eq!(any(b"user.", 1), Err(FsError::Invalid));
        assert_eq!(any(b"user.a\0", 1), Err(FsError::Invalid));
        assert_eq!(any(b"system.posix_acl_access", 1), Err(FsError::Invalid));
        assert_eq!(any(b"system.posix_acl", 1), Err(FsError::Unsupported));
        assert_eq!(any(b"user.a", XATTR_SHORT_LEN_MAX + 1), Err(FsError::XattrTooBig));
        for i in 0..XATTR_COUNT_MAX {
            assert_eq!(any(format!("user.{i}").as_bytes(), 0), Ok(UpdateReply::Done));
        }
        assert_eq!(any(b"user.one_more", 1), Err(FsError::NoSpace));
        assert_eq!(any(b"user.3", XATTR_SHORT_LEN_MAX), Ok(UpdateReply::Done));
    }

    #[test]
    fn create_needs_a_new_name_and_replace_an_existing_one() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        assert_eq!(bench.update(set(inode, b"user.a", b"1", XattrMode::Replace)), Err(FsError::NoXattr));
        assert!(bench.update(set(inode, b"user.a", b"1", XattrMode::Create)).is_ok());
        assert_eq!(bench.update(set(inode, b"user.a", b"2", XattrMode::Create)), Err(FsError::Exists));
        assert!(bench.update(set(inode, b"user.a", b"3", XattrMode::Replace)).is_ok());
        let remove = RemoveXattr { inode, name: Bytes::from_static(b"user.a") };
        assert!(bench.update(Update::RemoveXattr(remove.clone())).is_ok());
        assert_eq!(bench.update(Update::RemoveXattr(remove)), Err(FsError::NoXattr));
    }

    #[test]
    fn long_values_need_their_level_and_share_a_total() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let of = |name: &[u8], len: usize| set(inode, name, &vec![7; len], XattrMode::Any);
        bench.command(Op::RaiseLevel(Level(6))).unwrap();
        assert_eq!(bench.update(of(b"user.a", XATTR_SHORT_LEN_MAX + 1)), Err(FsError::XattrTooBig));
        bench.command(Op::RaiseLevel(Level::LONG_XATTRS)).unwrap();
        assert_eq!(bench.update(of(b"user.a", XATTR_VALUE_LEN_MAX + 1)), Err(FsError::XattrTooBig));
        assert_eq!(bench.update(of(acl::ACCESS, XATTR_SHORT_LEN_MAX + 4)), Err(FsError::XattrTooBig));
        for i in 0..15 {
            bench.update(of(format!("user.{i:x}").as_bytes(), XATTR_VALUE_LEN_MAX)).unwrap();
        }
        let rest = XATTR_VALUE_LEN_MAX - 16 * "user.f".len();
        assert_eq!(bench.update(of(b"user.f", rest + 1)), Err(FsError::NoSpace));
        bench.update(of(b"user.f", rest)).unwrap();
        bench.update(of(b"user.0", XATTR_VALUE_LEN_MAX)).expect("a replaced value makes room");
        assert_eq!(bench.update(of(b"user.g", 0)), Err(FsError::NoSpace));
        bench.update(of(ORIGINAL_PREFIX, XATTR_SHORT_LEN_MAX)).unwrap();
        assert_eq!(bench.update(of(ORIGINAL_PREFIX, XATTR_SHORT_LEN_MAX + 1)), Err(FsError::NoSpace));
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }
}

//! Removes objects, and decides what becomes of the directories that this empties.
//!
//! A directory goes if a put has implied it, and would make the same one again. Any other stays, and is
//! marked as emptied together with those above it, so that listings leave it out while no key is below it.
//! Holds, from [`Level::OBJECTS_KEEP`] on: a removal makes no key appear, and drops no setting.
//! From [`Level::DEPENDENTS`] on, it takes no directory from a watcher, a key or a mount.

use std::ops::ControlFlow;

use super::access_keys;
use super::conditions::expected;
use crate::namespace::command::Caller;
use crate::namespace::feed::pins;
use crate::namespace::inodes::{access, object_notes, policies};
use crate::namespace::ops::level::is_reached;
use crate::namespace::ops::xattr_record::XATTR_COUNT_MAX;
use crate::namespace::store::records::Inode;
use crate::namespace::store::view::scan;
use crate::namespace::store::{acl, keys, version_records};
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{Txn, View, ViewError, ops, snapshots, space};
use crate::types::objects::{Clearing, EMPTIED, Expect, IMPLIED, Note, UMASK, flags_in};
use crate::types::{Cred, FsError, InodeId, Level, StoragePolicy, Unlink};

pub(in crate::namespace) fn remove(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    names: &[Unlink],
    expect: Expect,
    unless_last: bool,
) -> Step<()> {
    let (first, above) = names.split_first().ok_or(FsError::Invalid)?;
    let dir = txn.dir(first.parent)?;
    let (id, inode) = expected(txn, first.parent, &first.name, expect)?.ok_or(FsError::NotFound)?;
    access::require_remove(&dir, &inode, caller.rights)?;
    let keeps = is_reached(txn, Level::OBJECTS_KEEP)?;
    let is_dir = first.dir && inode.is_dir();
    if is_dir && inode.size > 0 {
        return end_key(txn, id, if keeps { EMPTIED } else { 0 });
    }
    let stays = keeps && is_dir && must_stay(txn, caller, first, id)?;
    if unless_last && (stays || dir.size == 1) {
        return Err(FsError::Busy.into());
    }
    let mut way = Vec::new();
    for (id, name) in names.iter().map(|name| name.parent).zip(above) {
        match txn.child(name.parent, &name.name)? {
            Some((_, entry)) if entry.inode == id => way.push((id, name)),
            _ if keeps => return Err(FsError::Busy.into()),
            _ => break,
        }
    }
    if stays {
        end_key(txn, id, EMPTIED)?;
        mark(txn, id, EMPTIED)?;
        return way.iter().try_for_each(|(id, _)| mark(txn, *id, EMPTIED));
    }
    ops::unlink::unlink(txn, caller, first)?;
    for (at, (id, name)) in way.iter().enumerate() {
        let inode = txn.named(*id)?;
        if inode.size > 0 {
            break;
        }
        let note = object_notes::get(&txn.records, *id, &inode, Note::Implied)?;
        let goes = if keeps {
            flags_in(&note) & IMPLIED != 0 && !must_stay(txn, caller, name, *id)?
        } else {
            !note.is_empty()
        };
        match goes.then(|| ops::unlink::unlink(txn, caller, name)) {
            Some(Ok(_)) => continue,
            Some(Err(Stop::View(error))) => return Err(error.into()),
            // The caller may not remove the directory, or it is to stay.
            Some(Err(Stop::Fs(_))) | None => {}
        }
        if keeps && object_notes::get(&txn.records, *id, &inode, Note::Head)?.is_empty() {
            way[at..].iter().try_for_each(|(id, _)| mark(txn, *id, EMPTIED))?;
        }
        break;
    }
    Ok(())
}

/// Turns a directory that was put as a key into an implied one.
fn end_key(txn: &mut Txn<'_>, id: InodeId, flags: u8) -> Step<()> {
    if object_notes::remove(txn, id, Note::Head)? {
        object_notes::remove(txn, id, Note::Tags)?;
        object_notes::remove(txn, id, Note::Implied)?;
        object_notes::add(txn, id, Note::Implied, &[IMPLIED | flags])?;
    }
    Ok(())
}

/// Adds a flag to a directory, unless it has no room for another attribute.
fn mark(txn: &mut Txn<'_>, id: InodeId, flag: u8) -> Step<()> {
    let inode = txn.named(id)?;
    let flags = flags_in(&object_notes::get(&txn.records, id, &inode, Note::Implied)?);
    if flags & flag == 0
        && (object_notes::remove(txn, id, Note::Implied)? || inode.xattr_count < XATTR_COUNT_MAX)
    {
        object_notes::add(txn, id, Note::Implied, &[flags | flag])?;
    }
    Ok(())
}

/// Removes an empty directory that is no key. Fails with `Exists` if a setting keeps it.
pub(super) fn clear(txn: &mut Txn<'_>, caller: &Caller<'_>, name: &Unlink, clearing: Clearing) -> Step<()> {
    let parent = txn.dir(name.parent)?;
    let (id, _) = expected(txn, name.parent, &name.name, Expect::Any)?.ok_or(FsError::NotFound)?;
    let inode = txn.dir(id)?;
    access::require_remove(&parent, &inode, caller.rights)?;
    if clearing != Clearing::Bucket && !object_notes::get(&txn.records, id, &inode, Note::Head)?.is_empty() {
        return Err(FsError::NotEmpty.into());
    }
    let stays = match clearing {
        Clearing::ForKey => must_stay(txn, caller, name, id)?,
        Clearing::InBucket => is_protected(&txn.records, id)? || snapshots::has_any(&txn.records, id)?,
        Clearing::Bucket => !caller.rights.is_root() && is_protected(&txn.records, id)?,
    };
    if stays { Err(FsError::Exists.into()) } else { ops::unlink::unlink(txn, caller, name).map(drop) }
}

/// True if the directory `id` has settings or is a version, or if something depends on it.
fn must_stay(txn: &mut Txn<'_>, caller: &Caller<'_>, name: &Unlink, id: InodeId) -> Step<bool> {
    Ok(has_settings(txn, caller, name.parent, id)?
        || version_records::versioned(&txn.records, id)?.is_some()
        || (is_reached(txn, Level::DEPENDENTS)?
            && (pins::is_held(&txn.records, id, caller.at)?
                || access_keys::lead_to(&txn.records, &name.name, id)?)))
}

/// True if a directory has a quota, a rule of the trash, a policy or a schedule.
fn is_protected(view: &dyn View, dir: InodeId) -> Result<bool, ViewError> {
    Ok(space::is_governed(view, dir)?
        || policies::own(view, dir)? != StoragePolicy::default()
        || snapshots::is_scheduled(view, dir)?)
}

/// True if a directory has anything that would be missing after its removal and the next put below it.
fn has_settings(txn: &mut Txn<'_>, caller: &Caller<'_>, parent_id: InodeId, id: InodeId) -> Step<bool> {
    let parent = txn.named(parent_id)?;
    let dir = txn.named(id)?;
    let view = &txn.records;
    let default = ops::acl::default_of(view, parent_id, &parent)?;
    let (bits, list) = default.clone().map_or((0o777 & !UMASK, None), |default| default.inherited(0o777));
    let (gid, mode) = access::group_and_mode_of_new(&parent, caller.cred, bits, true);
    let any_group_will_do = list.is_none() && (mode >> 3) & 7 == mode & 7;
    let owner = Cred { uid: dir.uid, gid: dir.gid, groups: Vec::new() };
    let has_usual_rights = (dir.mode, &dir.acl) == (mode, &list)
        && (dir.gid == gid || any_group_will_do)
        && access::require_change(&parent, &owner).is_ok()
        && ops::acl::default_of(view, id, &dir)? == default;
    Ok(!has_usual_rights
        || has_attributes(view, id, &dir)?
        || is_protected(view, id)?
        || snapshots::has_any(view, id)?)
}

/// True if a directory has extended attributes of a user, or the CORS rules of a bucket.
fn has_attributes(view: &dyn View, id: InodeId, dir: &Inode) -> Result<bool, ViewError> {
    let mut found = !object_notes::get(view, id, dir, Note::Cors)?.is_empty();
    scan(view, &keys::xattrs(id), |key, _| {
        let name = keys::xattr_name(key);
        found |= name != acl::DEFAULT && !name.starts_with(object_notes::PREFIX);
        Ok(if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}

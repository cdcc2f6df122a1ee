//! Puts objects. A put is several operations, so all that could refuse a later one is checked before the
//! first.

use bytes::Bytes;

use super::conditions::expected;
use super::{removals, rights};
use crate::namespace::command::Caller;
use crate::namespace::dentry::sorted::{self, SortProgress, SortedTarget, UNSORTED_MAX};
use crate::namespace::inodes::{access, lookup, object_notes};
use crate::namespace::ops::xattr_record::XATTR_COUNT_MAX;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, Orphan, read};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ops};
use crate::types::objects::{
    Body, DEPTH_MAX, Expect, IMPLIED, NOTES_LEN_MAX, Note, ObjectUpdate, Put, SOURCES_MAX, Source,
};
use crate::types::{
    Access, Attr, Cookie, Cred, Extent, ExtentSource, FileKind, FsError, InodeId, Level, Link, MakeNode,
    Name, Publish, Unlink, UpdateReply,
};

/// Names that one command sorts, within a few milliseconds.
const SORT_STEP: u32 = 1024;

pub(crate) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &ObjectUpdate) -> Step<UpdateReply> {
    match update {
        ObjectUpdate::Put(asked) => return put_from(txn, caller, asked, &[]).map(UpdateReply::Attr),
        ObjectUpdate::Copy(asked, sources) => {
            return put_from(txn, caller, asked, sources).map(UpdateReply::Attr);
        }
        ObjectUpdate::Remove { names, expect, unless_last } => {
            removals::remove(txn, caller, names, *expect, *unless_last)?
        }
        ObjectUpdate::Clear(name, clearing) => removals::clear(txn, caller, name, *clearing)?,
        ObjectUpdate::Note(id, note, bytes) => {
            let notes = [(*note, bytes.clone())];
            require_notes(&txn.inode(*id)?, caller, &notes)?;
            set_notes(txn, *id, &notes)?;
        }
        ObjectUpdate::Sort(dir) => sort(txn, *dir)?,
    }
    Ok(UpdateReply::Done)
}

fn require_room(xattr_count: u16, notes: &[(Note, Bytes)]) -> Result<(), FsError> {
    let len: usize = notes.iter().map(|(_, bytes)| bytes.len()).sum();
    let pieces: usize = notes.iter().map(|(_, bytes)| object_notes::piece_count(bytes)).sum();
    let fits = len <= NOTES_LEN_MAX && usize::from(xattr_count) + pieces <= usize::from(XATTR_COUNT_MAX);
    if fits { Ok(()) } else { Err(FsError::XattrTooBig) }
}

/// The rules for notes of an existing inode are those for `user.` attributes.
fn require_notes(inode: &Inode, caller: &Caller<'_>, notes: &[(Note, Bytes)]) -> Result<(), FsError> {
    if access::is_sticky_dir(inode) {
        access::require_owner(inode, caller.rights)?;
    }
    access::require(inode, caller.rights, Access::WRITE)?;
    require_room(inode.xattr_count, notes)
}

fn set_notes(txn: &mut Txn<'_>, id: InodeId, notes: &[(Note, Bytes)]) -> Step<()> {
    for (note, bytes) in notes {
        object_notes::remove(txn, id, *note)?;
        if *note == Note::Settled && !bytes.is_empty() {
            let ctime = txn.with_inode(id, |inode| inode.ctime)?;
            object_notes::add(txn, id, *note, &ctime.0.to_be_bytes())?;
        } else {
            object_notes::add(txn, id, *note, bytes)?;
        }
    }
    Ok(())
}

pub(in crate::namespace) fn put_from(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    asked: &Put,
    sources: &[Source],
) -> Step<Attr> {
    if sources.len() > SOURCES_MAX || (asked.body == Body::Dir && !sources.is_empty()) {
        return Err(FsError::Invalid.into());
    }
    let id = put(txn, caller, asked)?;
    for source in sources {
        txn.with_inode(id, |copy| rights::narrow(copy, source))?;
    }
    Ok(txn.named(id)?.attr(id))
}

fn put(txn: &mut Txn<'_>, caller: &Caller<'_>, put: &Put) -> Step<InodeId> {
    let dir = txn.dir(put.parent)?;
    access::require(&dir, caller.rights, Access::EXEC)?;
    let expect = if put.below.is_empty() { put.expect } else { Expect::Absent };
    let old = expected(txn, put.parent, &put.name, expect)?;
    if let (Some((id, old)), Body::Dir) = (&old, &put.body) {
        txn.dir(*id)?;
        require_notes(old, caller, &put.notes)?;
        object_notes::remove(txn, *id, Note::Implied)?;
        return set_notes(txn, *id, &put.notes).map(|()| *id);
    }
    access::require_change(&dir, caller.rights)?;
    admit(txn, caller, put)?;
    match old.as_ref().map(|(_, old)| old.kind) {
        None => {}
        Some(FileKind::File | FileKind::Dir) => {
            ops::unlink::unlink(
                txn,
                caller,
                &Unlink { parent: put.parent, name: put.name.clone(), dir: false },
            )?;
        }
        // The caller cannot see a symlink or a special file, and so has not meant to replace it.
        Some(_) => return Err(FsError::Exists.into()),
    }
    // An inherited access list may deny the caller the new directories, which must not stop the put halfway.
    let id = store(txn, &Caller { rights: &Cred::root(), ..*caller }, put)?;
    if let Some((_, old)) = old
        && ops::level::is_reached(txn, Level::OBJECTS_KEEP)?
    {
        txn.with_inode(id, |new| rights::succeed(new, &old, &dir, caller))?;
    }
    if dir.size == u64::from(UNSORTED_MAX) {
        sort(txn, put.parent)?;
    }
    Ok(id)
}

/// Checks all that [`store`] needs.
fn admit(txn: &mut Txn<'_>, caller: &Caller<'_>, put: &Put) -> Step<()> {
    // A new directory may inherit one attribute, its default access list.
    let mut xattr_count = 1;
    match &put.body {
        _ if put.below.len() > DEPTH_MAX => return Err(FsError::NameTooLong.into()),
        Body::Dir => {}
        Body::Extents(extents) => {
            let next = |at: u64, extent: &Extent| {
                if extent.offset == at { at.checked_add(extent.len) } else { None }
            };
            extents.iter().try_fold(0, next).ok_or(FsError::BadExtent)?;
            ops::publish::admitted(txn, caller, extents, 0)?;
        }
        Body::Unnamed(id) => {
            xattr_count = txn.inode(*id)?.xattr_count;
            let born = read::<Orphan>(&txn.records, &keys::orphan(*id))?.and_then(|orphan| orphan.born);
            born.filter(|born| born.linkable && born.session == caller.session).ok_or(FsError::Invalid)?;
        }
    }
    Ok(require_room(xattr_count, &put.notes)?)
}

fn store(txn: &mut Txn<'_>, caller: &Caller<'_>, put: &Put) -> Step<InodeId> {
    let make = |txn: &mut Txn<'_>, parent, name: &Name, kind, content| -> Step<InodeId> {
        let id = txn.founded()?.next_inode;
        let name = name.clone();
        let umask = put.umask;
        let mode = if kind == FileKind::Dir { 0o777 } else { 0o666 };
        let make = MakeNode { parent, name, kind, mode, umask, rdev: 0, content, exclusive: true };
        ops::make::make(txn, caller, &make).map(|_| id)
    };
    let mut parent = put.parent;
    let mut name = &put.name;
    for next in &put.below {
        parent = make(txn, parent, name, FileKind::Dir, Bytes::new())?;
        name = next;
        object_notes::add(txn, parent, Note::Implied, &[IMPLIED])?;
    }
    let id = match &put.body {
        Body::Dir => make(txn, parent, name, FileKind::Dir, Bytes::new())?,
        Body::Extents(extents) => match extents.as_slice() {
            [Extent { source: ExtentSource::Inline(bytes), .. }] => {
                make(txn, parent, name, FileKind::File, bytes.clone())?
            }
            _ => {
                let inode = make(txn, parent, name, FileKind::File, Bytes::new())?;
                let publish =
                    Publish { inode, extents: extents.clone(), grow_to: None, append: false, mtime: None };
                ops::publish::publish(txn, caller, &publish).map(|_| inode)?
            }
        },
        &Body::Unnamed(inode) => {
            ops::link::link(txn, caller, &Link { inode, parent, name: name.clone() }).map(|_| inode)?
        }
    };
    set_notes(txn, id, &put.notes).map(|()| id)
}

fn sort(txn: &mut Txn<'_>, dir: InodeId) -> Step<()> {
    txn.dir(dir)?;
    let SortProgress(after) = SortProgress::of(&txn.records, dir)?.unwrap_or(SortProgress(Cookie(0)));
    let (entries, end) = lookup::dentries(&txn.records, dir, after, SORT_STEP)?;
    for entry in &entries {
        txn.records
            .put(&keys::sorted(dir, &sorted::form(&entry.name, entry.kind)), &SortedTarget(entry.inode))?;
    }
    let last = if end { None } else { entries.last() };
    let progress = last.map_or(SortProgress::DONE, |last| SortProgress(last.cookie));
    Ok(txn.records.put(&keys::sorted(dir, b""), &progress)?)
}

//! Finds an object, and lists keys.
//!
//! Holds: the work for a page depends on its length and on the depth of its keys, not on the size of a
//! directory; only a directory that a removal has marked is searched for keys. A directory that the caller
//! may not read fails the listing: a tool that syncs would take missing keys for deleted ones.

use std::ops::ControlFlow;

use bytes::Bytes;
use serde::Serialize;

use super::version_queries;
use crate::namespace::contents::extents;
use crate::namespace::contents::routes::Routes;
use crate::namespace::dentry::sorted::{self, SortProgress, SortedTarget, UNSORTED_MAX};
use crate::namespace::inodes::lookup::{dentries, hash_rule, named, usable_dir};
use crate::namespace::inodes::{access, object_notes, seals};
use crate::namespace::ops::rights::Opener;
use crate::namespace::store::records::{Inode, Record, read};
use crate::namespace::store::seal_records::{SEALS, Seals};
use crate::namespace::store::view::scan;
use crate::namespace::store::{keys, object_locks};
use crate::namespace::txn::Step;
use crate::namespace::{View, dentry, space};
use crate::types::object_versions::{FindKey, FoundKey, VersionsQuery};
use crate::types::objects::{
    Answer, DEPTH_MAX, EMPTIED, HEAD_LISTED, KEY_LEN_MAX, KeyPage, ListedKey, Listing, Note, ObjectQuery,
    PAGE_MAX, Trail, UPLOADS, flags_in,
};
use crate::types::shelves::{SHELF, ShelfLabel};
use crate::types::{Access, Cookie, Cred, FileKind, FsError, InodeId, Name, QueryReply};

/// Most extents in a [`Trail`]: 64 MiB in full blocks.
const EXTENTS_MAX: usize = 16;
/// Most notes that one query asks for.
const NOTES_MAX: usize = 8;
/// Most directories in which one page searches for keys: some tens of milliseconds. A larger tree counts as
/// one with keys.
const SEARCHED_MAX: u32 = 16_384;

pub(crate) fn answer(view: &dyn View, cred: &Cred, dir: InodeId, query: &ObjectQuery) -> Step<QueryReply> {
    match query {
        ObjectQuery::Find { path, notes, extents } => encoded(&find(view, cred, dir, path, notes, *extents)?),
        ObjectQuery::List(listing) => encoded(&list(view, cred, dir, listing)?),
    }
}

pub(crate) fn about_versions(
    view: &dyn View,
    cred: &Cred,
    dir: InodeId,
    query: &VersionsQuery,
) -> Step<QueryReply> {
    match query {
        VersionsQuery::Buckets(after) => {
            encoded(&(space::versioned_buckets(view, cred, dir, *after)?, Vec::new()))
        }
        VersionsQuery::Allowances => encoded(&(seals::allowed_paths(view)?, Vec::new())),
        VersionsQuery::Find(asked) => encoded(&find_key(view, cred, dir, asked)?),
        VersionsQuery::Owns(key, session) => {
            let owns = |opener: Opener| opener == Opener::Keyless || opener == Opener::Key(*key);
            encoded(&(Opener::of(view, *session)?.map(owns), Vec::new()))
        }
        VersionsQuery::LockKeepers => encoded(&(object_locks::keepers(view)?, Vec::new())),
        VersionsQuery::LockRules => encoded(&(object_locks::rules(view)?, Vec::new())),
        VersionsQuery::List(listing) => {
            encoded(&(version_queries::list(view, cred, dir, listing)?, Vec::new()))
        }
    }
}

pub(crate) fn about_seal(view: &dyn View, inode: InodeId, or_below: bool) -> Step<QueryReply> {
    Ok(QueryReply::of_objects(&seals::info(view, inode, or_below)?).map_err(|_| FsError::TooBig)?)
}

fn encoded<T: Serialize>(answer: &Answer<T>) -> Step<QueryReply> {
    Ok(QueryReply::of_objects(answer).map_err(|_| FsError::TooBig)?)
}

fn find_key(view: &dyn View, cred: &Cred, start: InodeId, asked: &FindKey) -> Step<Answer<FoundKey>> {
    let path = [&asked.bucket[..], &asked.names[..]].concat();
    let (trail, claims) = find(view, cred, start, &path, &asked.notes, asked.extents)?;
    let mut found = version_queries::find(view, asked, trail)?;
    if let Some(version) = found.version.as_ref()
        && asked.version.is_some()
    {
        let id = version.attr.inode;
        describe(view, cred, (id, &named(view, id)?), &asked.notes, asked.extents, &mut found.trail)?;
    }
    Ok((found, claims))
}

fn find(
    view: &dyn View,
    cred: &Cred,
    start: InodeId,
    path: &[Name],
    wanted: &[Note],
    with_extents: bool,
) -> Step<Answer<Trail>> {
    if path.len() > DEPTH_MAX || wanted.len() > NOTES_MAX {
        return Err(FsError::NameTooLong.into());
    }
    let rule = hash_rule(view)?;
    let mut id = start;
    let mut inode = usable_dir(view, start)?;
    let mut trail = Trail { steps: vec![inode.attr(id)], ..Trail::default() };
    for name in path {
        if !inode.is_dir() {
            return Ok((trail, Vec::new()));
        }
        access::require(&inode, cred, Access::EXEC)?;
        trail.may_change = access::require_change(&inode, cred).is_ok();
        let Some((_, entry)) = dentry::find(view, rule, id, name)? else { return Ok((trail, Vec::new())) };
        inode = named(view, entry.inode)?;
        id = entry.inode;
        trail.steps.push(inode.attr(id));
    }
    describe(view, cred, (id, &inode), wanted, with_extents, &mut trail)?;
    Ok((trail, Vec::from_iter(inode.shown_claim(id))))
}

/// Gives a trail the notes and extents of an inode, if the caller may read it.
fn describe(
    view: &dyn View,
    cred: &Cred,
    (id, inode): (InodeId, &Inode),
    wanted: &[Note],
    with_extents: bool,
    trail: &mut Trail,
) -> Step<()> {
    trail.may_read = access::may(inode, cred, Access::READ);
    trail.notes = Vec::new();
    trail.extents = None;
    if trail.may_read {
        for note in wanted {
            trail.notes.push((*note, object_notes::get(view, id, inode, *note)?));
        }
        if with_extents && inode.kind == FileKind::File {
            let (mut found, more) = extents::touching(view, id, 0, inode.size, EXTENTS_MAX)?;
            Routes::new(view).resolve(&mut found)?;
            trail.extents = (!more).then_some(found);
        }
    }
    Ok(())
}

/// Keys with their inodes.
type Keys = Vec<(Vec<u8>, InodeId)>;

fn list(view: &dyn View, cred: &Cred, top: InodeId, listing: &Listing) -> Step<Answer<KeyPage>> {
    let from = &(&listing.from).max(&listing.prefix)[..];
    let limit = usize::from(listing.limit.clamp(1, PAGE_MAX));
    let mut page = KeyPage::default();
    let mut claims = Vec::new();
    let mut effort = SEARCHED_MAX;
    usable_dir(view, top)?;
    let has_versions = read::<Seals>(view, SEALS)?.is_some_and(|seals| seals.bucket_count > 0);
    // The keys that are still to be visited, the next one last.
    let mut coming: Keys = vec![(Vec::new(), top)];
    while let Some((key, id)) =
        coming.pop().filter(|(key, id)| *id == top || key.starts_with(&listing.prefix))
    {
        if page.keys.len() == limit {
            return Ok((page, claims));
        }
        let inode = named(view, id)?;
        if id != top && &key[..] >= from {
            match is_empty_prefix(view, id, &inode, &mut effort)? {
                Some(true) => {
                    page.keys.push(ListedKey::empty_prefix(&key, inode.attr(id)));
                    continue;
                }
                None if !page.keys.is_empty() => return Ok((page, claims)),
                Some(false) | None => {}
            }
            let may_read = access::may(&inode, cred, Access::READ);
            let mut head =
                if may_read { object_notes::get(view, id, &inode, Note::Head)? } else { Bytes::new() };
            head.truncate(HEAD_LISTED);
            claims.extend(inode.shown_claim(id));
            let attr =
                if has_versions { version_queries::dated(view, inode.attr(id))? } else { inode.attr(id) };
            page.keys.push(ListedKey { key: key.clone().into(), attr, head });
        }
        if id == top || (listing.deep && inode.is_dir() && inode.size > 0 && key.len() < KEY_LEN_MAX) {
            access::require(&inode, cred, Access::READ.and(Access::EXEC))?;
            let rest = from.strip_prefix(&key[..]).unwrap_or_default();
            let first = rest.split_inclusive(|byte| *byte == b'/').next().unwrap_or_default();
            // Four more than fit: the first may lie before `from`, two may be hidden, and the last shows
            // that the listing goes on.
            let count = limit - page.keys.len() + 4;
            let Some(mut names) = names_from(view, (id, &inode), first, count)? else {
                return Ok((KeyPage { unsorted: Some(id), ..page }, claims));
            };
            names.retain(|(name, _)| name.strip_suffix(b"/").unwrap_or(name) != UPLOADS.as_bytes());
            if let Some(at) =
                names.iter().position(|(name, _)| name.strip_suffix(b"/") == Some(SHELF.as_bytes()))
                && view.get(&keys::xattr(names[at].1, ShelfLabel::NAME.as_bytes()))?.is_some()
            {
                names.remove(at);
            }
            coming.extend(names.into_iter().rev().map(|(name, id)| ([&key[..], &name].concat(), id)));
        }
    }
    Ok((KeyPage { end: true, ..page }, claims))
}

/// Whether an inode is an empty prefix. `None` if more than `effort` directories would have to be read.
fn is_empty_prefix(view: &dyn View, top: InodeId, inode: &Inode, effort: &mut u32) -> Step<Option<bool>> {
    let may_be = |id, dir: &Inode| -> Step<bool> {
        let has_only_dirs = dir.is_dir() && dir.size + 2 == u64::from(dir.nlink);
        Ok(has_only_dirs
            && flags_in(&object_notes::get(view, id, dir, Note::Implied)?) & EMPTIED != 0
            && object_notes::get(view, id, dir, Note::Head)?.is_empty())
    };
    if !may_be(top, inode)? {
        return Ok(Some(false));
    }
    // One entry at a time, because the first key ends the search.
    let mut coming = vec![(top, Cookie(0))];
    while let Some((dir, after)) = coming.pop() {
        let Some(entry) = dentries(view, dir, after, 1)?.0.pop() else { continue };
        let Some(rest) = effort.checked_sub(1) else { return Ok(None) };
        *effort = rest;
        if !may_be(entry.inode, &named(view, entry.inode)?)? {
            return Ok(Some(false));
        }
        coming.extend([(dir, entry.cookie), (entry.inode, Cookie(0))]);
    }
    Ok(Some(true))
}

/// Up to `count` sorted names from `first` on. `None` if the directory must be sorted first.
fn names_from(
    view: &dyn View,
    (id, dir): (InodeId, &Inode),
    first: &[u8],
    count: usize,
) -> Step<Option<Keys>> {
    let mut names = Keys::new();
    if dir.size <= u64::from(UNSORTED_MAX) {
        let (entries, _) = dentries(view, id, Cookie(0), UNSORTED_MAX)?;
        names.extend(entries.iter().map(|entry| (sorted::form(&entry.name, entry.kind), entry.inode)));
        names.retain(|(name, _)| &name[..] >= first);
        names.sort_unstable();
        names.truncate(count);
    } else if SortProgress::of(view, id)? == Some(SortProgress::DONE) {
        // The empty name holds the progress.
        let range = keys::sorted_names(id).starting(&keys::sorted(id, first.max(&[0][..])));
        scan(view, &range, |key, value| {
            names.push((keys::xattr_name(key).to_vec(), SortedTarget::decode(value)?.0));
            Ok(if names.len() < count { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
    } else {
        return Ok(None);
    }
    Ok(Some(names))
}

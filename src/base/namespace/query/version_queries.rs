//! Finds a version, and lists a history.
//!
//! Holds: the work for a page depends on its length and on the depth of its keys. As in ordinary listings, a
//! directory that the caller may not read fails the page.

use bytes::Bytes;

use crate::namespace::inodes::lookup::{hash_rule, named, usable_dir};
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::keys::Range;
use crate::namespace::store::object_locks;
use crate::namespace::store::records::Inode;
use crate::namespace::store::version_records::{self as records, HistoryEntry};
use crate::namespace::txn::Step;
use crate::namespace::{View, ViewError, dentry};
use crate::types::object_versions::{
    FindKey, FoundKey, ListedVersion, ObjectKey, ObjectLock, ObjectVersion, VersionId, VersionListing,
    VersionPage,
};
use crate::types::objects::{HEAD_LISTED, KEY_LEN_MAX, Note, PAGE_MAX, Trail};
use crate::types::{Access, Attr, Cred, FileKind, InodeId, Name};

/// Adds the bucket's state and the version to the trail of a key, for which the caller's rights were checked.
pub(super) fn find(view: &dyn View, asked: &FindKey, trail: Trail) -> Step<FoundKey> {
    let mut found = FoundKey { trail, ..FoundKey::default() };
    let Some(bucket) = found.trail.steps.get(asked.bucket.len()).map(|dir| dir.inode) else {
        return Ok(found);
    };
    found.versioning = records::bucket(view, bucket)?;
    if found.versioning.is_none() {
        return Ok(found);
    }
    let key = ObjectKey::new(bucket, &asked.names, asked.is_dir);
    // The bucket itself and its uploads have no versions.
    if key.names().is_err() {
        return Ok(found);
    }
    if let Some(entry) = records::find(view, &key, asked.version)? {
        found.version = Some(shown(view, &entry, &named(view, entry.inode)?)?);
        if let Some(older) = entry.older
            && entry.newer.is_none()
            && asked.version.is_some()
        {
            found.heir = Some(records::entry(view, &key, older)?.inode);
        }
    } else if let Some(end) = found.trail.steps.get(asked.bucket.len() + asked.names.len())
        && matches!(asked.version, None | Some(VersionId::Null))
        && records::tip(view, &key)?.is_none()
        && object_notes::is_object(view, asked.is_dir, end.inode, &named(view, end.inode)?)?
    {
        let id = VersionId::Null;
        let attr = end.clone();
        let lock = ObjectLock::default();
        found.version =
            Some(ObjectVersion { id, attr, is_marker: false, is_oldest: true, replaced: None, lock });
    }
    Ok(found)
}

/// The attributes of an object, with the date of its version if it is one.
pub(super) fn dated(view: &dyn View, attr: Attr) -> Result<Attr, ViewError> {
    let Some(version) = records::versioned(view, attr.inode)? else { return Ok(attr) };
    Ok(Attr { mtime: records::entry(view, &version.key, version.number)?.mtime, ..attr })
}

fn shown(view: &dyn View, entry: &HistoryEntry, inode: &Inode) -> Result<ObjectVersion, ViewError> {
    let replaced = match entry.newer {
        Some(newer) => Some((newer.at, object_locks::ran_ms(view)?.saturating_sub(newer.ran_ms))),
        None => None,
    };
    Ok(ObjectVersion {
        id: entry.id(),
        attr: Attr { mtime: entry.mtime, ..inode.attr(entry.inode) },
        is_marker: entry.is_marker,
        is_oldest: entry.older.is_none(),
        replaced,
        lock: records::of_entry(view, entry)?.lock.shown,
    })
}

pub(super) fn list(
    view: &dyn View,
    cred: &Cred,
    bucket: InodeId,
    listing: &VersionListing,
) -> Step<VersionPage> {
    let limit = usize::from(listing.limit.clamp(1, PAGE_MAX));
    let mut entries = Vec::new();
    let top = listing.prefix.split(|byte| *byte == b'/').count() - 1;
    let mut rights = Rights { view, cred, bucket, top, checked: Vec::new() };
    rights.require_dir(bucket, 0)?;
    if listing.prefix.contains(&0) || listing.prefix.len() > KEY_LEN_MAX {
        return Ok(VersionPage { entries, end: true });
    }
    rights.require_above(&listing.prefix)?;
    let mut range = range_of(view, bucket, listing)?;
    loop {
        // One more than fits shows that the listing goes on.
        let room = limit - entries.len();
        let run =
            records::entries(view, &range, |of, count| count > room || common_prefix(listing, of).is_some())?;
        let mut skips = false;
        for (of, entry) in run {
            if entries.len() == limit {
                return Ok(VersionPage { entries, end: false });
            }
            let common = common_prefix(listing, &of);
            skips = common.is_some();
            let mut listed =
                ListedVersion { key: common.unwrap_or(of.key), version: None, head: Bytes::new() };
            rights.require_above(listed.key.strip_suffix(b"/").unwrap_or(&listed.key))?;
            if skips {
                range.from = records::history(bucket, &listed.key).to;
            } else {
                let inode = named(view, entry.inode)?;
                listed.version = Some(shown(view, &entry, &inode)?);
                if access::may(&inode, cred, Access::READ) {
                    listed.head = object_notes::get(view, entry.inode, &inode, Note::Head)?;
                    listed.head.truncate(HEAD_LISTED);
                }
            }
            entries.push(listed);
        }
        if !skips {
            return Ok(VersionPage { entries, end: true });
        }
    }
}

fn range_of(view: &dyn View, bucket: InodeId, listing: &VersionListing) -> Result<Range, ViewError> {
    // No key is longer, or has a zero. Such a start lies behind all versions of the key that it begins with.
    let len = listing.from.iter().take(KEY_LEN_MAX).take_while(|byte| **byte != 0).count();
    let key = ObjectKey { bucket, key: listing.from.slice(..len) };
    let older_than = match listing.after {
        _ if len < listing.from.len() => 0,
        None => return records::history_from(view, &key, &listing.prefix),
        Some(VersionId::Number(number)) => number,
        Some(VersionId::Null) => records::tip(view, &key)?.and_then(|tip| tip.null).unwrap_or(0),
    };
    let range = records::history(bucket, &listing.prefix);
    let start = records::entry_key(&key, older_than);
    Ok(if start < range.from { range } else { range.behind(&start) })
}

fn common_prefix(VersionListing { prefix, delimiter, .. }: &VersionListing, of: &ObjectKey) -> Option<Bytes> {
    let rest = of.key.get(prefix.len()..)?;
    if delimiter.is_empty() {
        return None;
    }
    let at = rest.windows(delimiter.len()).position(|window| window == &delimiter[..])?;
    Some(of.key.slice(..prefix.len() + at + delimiter.len()))
}

/// Checks the directories of the keys in a page, as far as they exist.
struct Rights<'a> {
    view: &'a dyn View,
    cred: &'a Cred,
    bucket: InodeId,
    /// The depth of the directory that is listed. Those above it are only searched.
    top: usize,
    /// The directories of the last key, downwards.
    checked: Vec<(Name, InodeId)>,
}

impl Rights<'_> {
    fn require_dir(&self, dir: InodeId, depth: usize) -> Step<()> {
        let needed = if depth < self.top { Access::EXEC } else { Access::READ.and(Access::EXEC) };
        Ok(access::require(&usable_dir(self.view, dir)?, self.cred, needed)?)
    }

    /// Checks each name that a slash follows.
    fn require_above(&mut self, path: &[u8]) -> Step<()> {
        let dirs = path.split_inclusive(|byte| *byte == b'/').filter_map(|name| name.strip_suffix(b"/"));
        for (depth, name) in dirs.enumerate() {
            if self.checked.get(depth).is_some_and(|(known, _)| known.as_bytes() == name) {
                continue;
            }
            self.checked.truncate(depth);
            let parent = self.checked.last().map_or(self.bucket, |(_, dir)| *dir);
            let Ok(name) = Name::new(name) else { break };
            let found = dentry::find(self.view, hash_rule(self.view)?, parent, &name)?;
            let Some((_, entry)) = found.filter(|(_, entry)| entry.kind == FileKind::Dir) else { break };
            self.require_dir(entry.inode, depth + 1)?;
            self.checked.push((name, entry.inode));
        }
        Ok(())
    }
}

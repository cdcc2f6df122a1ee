//! Answers questions about the histories of buckets in snapshots (decision 0130).
//!
//! Holds: only root and the owner of a bucket learn anything of its history. The bytes of a version also need
//! the permissions of the directories in its key, as far as these exist.
//! Not here: saving the records of histories (`save`).

use std::collections::BTreeSet;

use bytes::Bytes;

use super::records::{List, keeps_histories, saved_for};
use super::visibility::{Reached, VisibleTree};
use crate::namespace::inodes::access;
use crate::namespace::inodes::lookup::{hash_rule, inode_of, named};
use crate::namespace::query::seen;
use crate::namespace::store::keys::{self, Range, VERSIONS};
use crate::namespace::store::records::{Inode, Record, read};
use crate::namespace::store::version_records::{self, BUCKET, HISTORY, HistoryEntry, Versioned};
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{ViewError, dentry};
use crate::types::object_versions::{ObjectKey, Versioning};
use crate::types::past::PastQuery;
use crate::types::shelves::{HistoryAnswer, PastBucket, PastVersion, VersionLabel};
use crate::types::{Cred, FileKind, FsError, InodeId};

const PAGE: usize = if cfg!(test) { 3 } else { PastQuery::PAGE };

/// The histories of one snapshot, as one user sees them.
#[derive(Clone, Copy)]
pub(super) struct Histories<'a> {
    pub(super) tree: &'a VisibleTree<'a>,
    pub(super) cred: &'a Cred,
}

impl Histories<'_> {
    pub(super) fn buckets(self, from: InodeId) -> Step<HistoryAnswer> {
        let mut range = Range::prefix(&[VERSIONS, BUCKET]).starting(&version_records::key(BUCKET, from));
        let mut found = Vec::new();
        for (key, value) in self.tree.past.page(&mut range, PAGE)? {
            if let Some(dir) = saved_for(&key)
                && let Some(path) = self.own(dir)?.and_then(|(_, mut paths)| paths.pop())
            {
                found.push(PastBucket { dir, path, versioning: Versioning::decode(&value)? });
            }
        }
        let next = if range.from < range.to { saved_for(&range.from) } else { None };
        Ok(HistoryAnswer::Buckets(found, next))
    }

    pub(super) fn page(self, bucket: InodeId, from: &[u8]) -> Step<HistoryAnswer> {
        self.own(bucket)?.ok_or(FsError::Denied)?;
        let all = version_records::key(HISTORY, bucket);
        let mut range = Range::prefix(&all).starting(&[&all[..], from].concat());
        let mut found = Vec::new();
        for (_, value) in self.tree.past.page(&mut range, PAGE)? {
            let id = HistoryEntry::decode(&value)?.inode;
            found.push(seen(id, &named(&self.tree.past, id)?, false));
        }
        Ok(HistoryAnswer::Page(found, range.from.strip_prefix(&all[..]).map(Bytes::copy_from_slice)))
    }

    pub(super) fn versions(self, inodes: &[InodeId]) -> Step<HistoryAnswer> {
        let found = inodes.iter().take(PAGE).map(|id| self.version(*id));
        Ok(HistoryAnswer::Versions(found.collect::<Result<_, _>>()?))
    }

    /// Adds the version that an entry of a list concerns.
    pub(super) fn touched_by(self, entry: &[u8], found: &mut BTreeSet<InodeId>) -> Result<(), ViewError> {
        let key = List::split(entry)?.1;
        let id = match bucket_of_entry(key) {
            Some(_) => read::<HistoryEntry>(&self.tree.past, key)?.map(|entry| entry.inode),
            None => saved_for(key),
        };
        if let Some(id) = id
            && !found.contains(&id)
            && self.version(id)?.is_some()
        {
            found.insert(id);
        }
        Ok(())
    }

    /// The inode of a version, whether it has a name or not.
    pub(super) fn inode(self, id: InodeId) -> Result<Option<Inode>, ViewError> {
        if self.version(id)?.is_some() { inode_of(&self.tree.past, id) } else { Ok(None) }
    }

    /// EACCES unless the caller may search the directories in the key of a version.
    pub(super) fn require_way(self, id: InodeId) -> Step<()> {
        let past = &self.tree.past;
        let key = version_records::versioned(past, id)?.ok_or(FsError::Stale)?.key;
        let mut dir = key.bucket;
        let mut names = key.names()?;
        names.pop();
        for name in &names {
            match dentry::find(past, hash_rule(past)?, dir, name)? {
                Some((_, entry)) if entry.kind == FileKind::Dir => dir = entry.inode,
                _ => break,
            }
        }
        if self.tree.may_search(dir, self.cred)? { Ok(()) } else { Err(FsError::Denied.into()) }
    }

    /// A directory of the snapshot, if the caller may see its history.
    pub(super) fn own(self, dir: InodeId) -> Result<Option<Reached>, ViewError> {
        if !keeps_histories(&self.tree.past, self.tree.snapshot.number)? {
            return Ok(None);
        }
        match self.tree.reach(dir, self.cred, 1) {
            Ok(reached) => Ok(reached.filter(|(dir, _)| access::owns(dir, self.cred))),
            Err(Stop::Fs(_)) => Ok(None),
            Err(Stop::View(unreadable)) => Err(unreadable),
        }
    }

    /// An inode that is younger than the snapshot shows its live record, so the entry must confirm that.
    fn version(self, id: InodeId) -> Result<Option<PastVersion>, ViewError> {
        let past = &self.tree.past;
        let Some(Versioned { key, number, lock }) = version_records::versioned(past, id)? else {
            return Ok(None);
        };
        let entry = read::<HistoryEntry>(past, &version_records::entry_key(&key, number))?;
        let Some(entry) = entry.filter(|entry| entry.inode == id) else { return Ok(None) };
        let ObjectKey { bucket, key } = key;
        let HistoryEntry { is_null, is_marker, mtime: date, newer, .. } = entry;
        let replaced = newer.map(|newer| newer.at);
        let label = VersionLabel { key, number, is_null, is_marker, date, replaced, lock: lock.shown };
        Ok(self.own(bucket)?.map(|_| PastVersion { bucket, label }))
    }
}

/// The bucket, if `key` is that of an entry in a history. Such a key contains the key of an object.
pub(super) fn bucket_of_entry(key: &[u8]) -> Option<InodeId> {
    key.strip_prefix(&[VERSIONS])
        .filter(|rest| rest.starts_with(&[HISTORY]))
        .and_then(keys::first)
        .map(InodeId)
}

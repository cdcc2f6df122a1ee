//! The records of versions and object locks, which `versions` changes. A restore keeps them.
//!
//! ```text
//! 58 00 bucket:8                     sealed bucket
//! 58 01 bucket:8 key 00 !number:8    entry of the history; no key contains a zero, so they sort as in S3
//! 58 02 bucket:8 key                 the newest version of a key, and its version `null`
//! 58 03 inode:8                      the version that an inode is, and its lock
//! ```
//!
//! The entries of a key are linked, so a change reads only single records. A scan would have to pass the
//! tombstones of all versions that were deleted lately.

use std::ops::ControlFlow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::keys::{self, Range, VERSIONS};
use super::object_locks;
use super::records::{Record, read, records};
use super::seal_records::{ALLOWANCES, Allowances, MIRROR_SEALS, MirrorSeals, SEALS, SealWalk, Seals, WALK};
use super::view::{View, ViewError, corrupt, scan};
use crate::types::object_versions::{ObjectKey, ObjectLock, VersionId, Versioning};
use crate::types::{InodeId, Timestamp};

pub(in crate::namespace) const BUCKET: u8 = 0;
pub(in crate::namespace) const HISTORY: u8 = 1;
pub(in crate::namespace) const TIP: u8 = 2;
pub(in crate::namespace) const VERSIONED: u8 = 3;

/// A version or a marker in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct HistoryEntry {
    pub(in crate::namespace) number: u64,
    /// It has a name exactly if the entry [is current](HistoryEntry::is_current).
    pub(in crate::namespace) inode: InodeId,
    /// The size of a file, or else 0.
    pub(in crate::namespace) size: u64,
    /// Its Last-Modified, which may differ from the time of its inode (`versions/dates`).
    pub(in crate::namespace) mtime: Timestamp,
    pub(in crate::namespace) is_marker: bool,
    pub(in crate::namespace) is_null: bool,
    /// The number of the next older entry of the key.
    pub(in crate::namespace) older: Option<u64>,
    pub(in crate::namespace) newer: Option<Successor>,
}

/// The next newer entry of a key, and when an entry ceased to be the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Successor {
    pub(in crate::namespace) number: u64,
    pub(in crate::namespace) at: Timestamp,
    /// The running time then.
    pub(in crate::namespace) ran_ms: u64,
}

impl HistoryEntry {
    pub(in crate::namespace) const fn id(&self) -> VersionId {
        if self.is_null { VersionId::Null } else { VersionId::Number(self.number) }
    }

    /// True if it is the object that its key shows.
    pub(in crate::namespace) const fn is_current(&self) -> bool {
        self.newer.is_none() && !self.is_marker
    }
}

/// The numbers by which the entries of a key are found. A key without entries has no tip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Tip {
    pub(in crate::namespace) newest: u64,
    /// It outlasts its entry, so that a listing can go on behind a version `null` that was deleted.
    pub(in crate::namespace) null: Option<u64>,
}

/// The record of each inode in a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Versioned {
    pub(in crate::namespace) key: ObjectKey,
    pub(in crate::namespace) number: u64,
    pub(in crate::namespace) lock: StoredLock,
}

/// The lock of a version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct StoredLock {
    pub(in crate::namespace) shown: ObjectLock,
    /// The retention lasts at least until this running time.
    pub(in crate::namespace) due_ms: u64,
}

records! {
    Versioning = "sealed bucket";
    HistoryEntry = "history entry";
    Tip = "tip of a history";
    Versioned = "versioned inode";
}

/// The key of a record about an inode, or the start of all keys about a bucket.
pub(in crate::namespace) fn key(kind: u8, id: InodeId) -> [u8; 10] {
    let mut key = [VERSIONS; 10];
    key[1..].copy_from_slice(&keys::one(kind, id.0));
    key
}

pub(in crate::namespace) fn entry_key(of: &ObjectKey, number: u64) -> Vec<u8> {
    [&key(HISTORY, of.bucket)[..], &of.key[..], &[0], &(!number).to_be_bytes()].concat()
}

pub(in crate::namespace) fn tip_key(of: &ObjectKey) -> Vec<u8> {
    [&key(TIP, of.bucket)[..], &of.key[..]].concat()
}

/// The entries of all keys that begin with `prefix`.
pub(in crate::namespace) fn history(bucket: InodeId, prefix: &[u8]) -> Range {
    Range::prefix(&[&key(HISTORY, bucket)[..], prefix].concat())
}

pub(in crate::namespace) fn bucket(view: &dyn View, dir: InodeId) -> Result<Option<Versioning>, ViewError> {
    read(view, &key(BUCKET, dir))
}

pub(in crate::namespace) fn versioned(view: &dyn View, id: InodeId) -> Result<Option<Versioned>, ViewError> {
    read(view, &key(VERSIONED, id))
}

/// True for a version with a legal hold, or with a retention whose running time has not passed.
pub(in crate::namespace) fn is_locked(view: &dyn View, id: InodeId) -> Result<bool, ViewError> {
    let Some(Versioned { lock, .. }) = versioned(view, id)? else { return Ok(false) };
    Ok(lock.shown.hold == Some(true) || object_locks::ran_ms(view)? < lock.due_ms)
}

/// True if an inode without a name is a noncurrent version or a marker.
pub(in crate::namespace) fn is_in_history(view: &dyn View, id: InodeId) -> Result<bool, ViewError> {
    is_in_history_by(id, |key| Ok(view.get(key)?.is_some()))
}

/// As [`is_in_history`], in a state of which `has` tells the keys. The record of an orphan comes first,
/// because an ordinary removal has it in its cache.
pub(in crate::namespace) fn is_in_history_by(
    id: InodeId,
    has: impl Fn(&[u8]) -> Result<bool, ViewError>,
) -> Result<bool, ViewError> {
    Ok(!has(&keys::orphan(id))? && has(&key(VERSIONED, id))?)
}

pub(in crate::namespace) fn tip(view: &dyn View, of: &ObjectKey) -> Result<Option<Tip>, ViewError> {
    read(view, &tip_key(of))
}

/// An entry to which another record refers.
pub(in crate::namespace) fn entry(
    view: &dyn View,
    of: &ObjectKey,
    number: u64,
) -> Result<HistoryEntry, ViewError> {
    read(view, &entry_key(of, number))?.ok_or_else(|| corrupt(format!("{of:?} lacks version {number}")))
}

/// The record of an entry's inode.
pub(in crate::namespace) fn of_entry(view: &dyn View, entry: &HistoryEntry) -> Result<Versioned, ViewError> {
    versioned(view, entry.inode)?.ok_or_else(|| corrupt(format!("inode {} is no version", entry.inode)))
}

/// The entry with this id, or else the newest.
pub(in crate::namespace) fn find(
    view: &dyn View,
    of: &ObjectKey,
    id: Option<VersionId>,
) -> Result<Option<HistoryEntry>, ViewError> {
    let number = match id {
        Some(VersionId::Number(number)) => Some(number),
        Some(VersionId::Null) => tip(view, of)?.and_then(|tip| tip.null),
        None => tip(view, of)?.map(|tip| tip.newest),
    };
    let Some(number) = number else { return Ok(None) };
    let found = read::<HistoryEntry>(view, &entry_key(of, number))?;
    Ok(found.filter(|entry| id.is_none_or(|id| id == entry.id())))
}

/// As [`history`], from the key `from` on. The range begins at a live entry, so a client that deletes the
/// first page again and again does not pass the tombstones of all earlier pages of that key.
pub(in crate::namespace) fn history_from(
    view: &dyn View,
    from: &ObjectKey,
    prefix: &[u8],
) -> Result<Range, ViewError> {
    let bucket = from.bucket;
    let all_tips = key(TIP, from.bucket);
    let mut tips = Range::prefix(&[&all_tips[..], prefix].concat());
    let mut range = history(bucket, prefix);
    tips.from = tips.from.max(tip_key(from));
    range.from.clone_from(&range.to);
    if tips.from < tips.to {
        scan(view, &tips, |key, value| {
            let first = ObjectKey { bucket, key: Bytes::copy_from_slice(&key[all_tips.len()..]) };
            range.from = entry_key(&first, Tip::decode(value)?.newest);
            Ok(ControlFlow::Break(()))
        })?;
    }
    Ok(range)
}

/// Decodes a record of the history.
pub(in crate::namespace) fn decode_entry(
    key: &[u8],
    value: &[u8],
) -> Result<(ObjectKey, HistoryEntry), ViewError> {
    let entry = HistoryEntry::decode(value)?;
    let parts = key.get(1..).and_then(keys::first).zip(key.get(10..key.len().saturating_sub(9)));
    let of =
        parts.map(|(bucket, key)| ObjectKey { bucket: InodeId(bucket), key: Bytes::copy_from_slice(key) });
    let of = of.filter(|of| entry_key(of, entry.number) == key);
    Ok((of.ok_or_else(|| corrupt(format!("key {key:02x?} is not that of its version")))?, entry))
}

/// The entries at the start of a range, up to and with the first for which `is_last` is true.
pub(in crate::namespace) fn entries(
    view: &dyn View,
    range: &Range,
    mut is_last: impl FnMut(&ObjectKey, usize) -> bool,
) -> Result<Vec<(ObjectKey, HistoryEntry)>, ViewError> {
    let mut found = Vec::new();
    if range.from < range.to {
        scan(view, range, |key, value| {
            let (of, entry) = decode_entry(key, value)?;
            let ends = is_last(&of, found.len() + 1);
            found.push((of, entry));
            Ok(if ends { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
    }
    Ok(found)
}

/// Checks a record of a dump.
pub(in crate::namespace) fn validate(key: &[u8], value: &[u8]) -> Result<(), ViewError> {
    match (key.get(1).copied(), key.len()) {
        _ if key == SEALS => Seals::decode(value).map(drop),
        _ if key == WALK => SealWalk::decode(value).map(drop),
        _ if key == MIRROR_SEALS => MirrorSeals::decode(value).map(drop),
        _ if key == ALLOWANCES => Allowances::decode(value).map(drop),
        (Some(BUCKET), 10) => Versioning::decode(value).map(drop),
        (Some(HISTORY), _) => decode_entry(key, value).map(drop),
        (Some(TIP), 11..) => Tip::decode(value).map(drop),
        (Some(VERSIONED), 10) => Versioned::decode(value).map(drop),
        _ => object_locks::validate(key, value),
    }
}

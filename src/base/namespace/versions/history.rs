//! Adds and removes the entries of a history.
//!
//! Holds: links, tips, totals and the records of inodes agree with the entries.
//! Not here: names, rights and locks (`changes`).

use std::ops::ControlFlow;

use crate::namespace::store::records::Record;
use crate::namespace::store::version_records::{
    self as records, BUCKET, HistoryEntry, StoredLock, Successor, Tip, VERSIONED, Versioned, entry_key,
    tip_key,
};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::{Txn, ViewError};
use crate::types::object_versions::{ObjectKey, VersionId, Versioning};
use crate::types::{InodeId, Timestamp};

/// What becomes an entry of a key.
pub(super) struct Addition {
    pub(super) inode: InodeId,
    pub(super) is_marker: bool,
    pub(super) is_null: bool,
    pub(super) lock: StoredLock,
    pub(super) mtime: Timestamp,
}

/// Adds the newest entry at a time and a running time.
pub(super) fn push(
    txn: &mut Txn<'_>,
    key: &ObjectKey,
    new: Addition,
    (at, ran_ms): (Timestamp, u64),
) -> Result<VersionId, ViewError> {
    // Numbers follow the clock, so that none comes again after a restore, or after versioning has ended.
    let number = with_bucket(txn, key, |bucket| {
        bucket.last_number = bucket.last_number.saturating_add(1).max(at.0.max(0).unsigned_abs());
        bucket.last_number
    })?;
    let older = records::tip(&txn.records, key)?.map(|tip| tip.newest);
    link(txn, key, new, (older, number, None), (at, ran_ms))
}

/// Adds an entry with a number that its key does not have. `replaced` is its time and running time.
pub(super) fn insert(
    txn: &mut Txn<'_>,
    key: &ObjectKey,
    new: Addition,
    number: u64,
    replaced: (Timestamp, u64),
) -> Result<VersionId, ViewError> {
    pass_number(txn, key, number)?;
    let of_key = || records::history(key.bucket, &[&key.key[..], &[0]].concat());
    let behind = of_key().behind(&entry_key(key, number));
    let older = records::entries(&txn.records, &behind, |_, _| true)?.pop().map(|(_, older)| older);
    let mut newer = older.and_then(|older| older.newer).map(|newer| newer.number);
    if older.is_none() {
        // Ranges are read only forwards. Of n entries in random order, about ln n come as the oldest.
        scan(&txn.records, &of_key(), |_, value| {
            newer = Some(HistoryEntry::decode(value)?.number);
            Ok(ControlFlow::Continue(()))
        })?;
    }
    link(txn, key, new, (older.map(|older| older.number), number, newer), replaced)
}

/// Lets the numbers of later versions in the key's bucket begin above `number`.
pub(super) fn pass_number(txn: &Txn<'_>, key: &ObjectKey, number: u64) -> Result<(), ViewError> {
    with_bucket(txn, key, |bucket| bucket.last_number = bucket.last_number.max(number))
}

/// Stores an entry between two neighbours.
fn link(
    txn: &mut Txn<'_>,
    key: &ObjectKey,
    Addition { inode, is_marker, is_null, lock, mtime }: Addition,
    (older, number, newer): (Option<u64>, u64, Option<u64>),
    (at, ran_ms): (Timestamp, u64),
) -> Result<VersionId, ViewError> {
    let successor = |number| Successor { number, at, ran_ms };
    if let Some(older) = older {
        change(txn, key, older, |older| {
            older.newer = Some(older.newer.map_or(successor(number), |own| Successor { number, ..own }));
        })?;
    }
    if let Some(newer) = newer {
        change(txn, key, newer, |newer| newer.older = Some(number))?;
    }
    let size = txn.with_inode(inode, |inode| if inode.is_dir() { 0 } else { inode.size })?;
    let newer = newer.map(successor);
    let entry = HistoryEntry { number, inode, size, mtime, is_marker, is_null, older, newer };
    txn.records.put(&entry_key(key, number), &entry)?;
    count(txn, key, &entry, u64::wrapping_add)?;
    let tip = records::tip(&txn.records, key)?;
    let null = if is_null { Some(number) } else { tip.and_then(|tip| tip.null) };
    txn.records
        .put(&tip_key(key), &Tip { newest: tip.map_or(number, |tip| tip.newest.max(number)), null })?;
    bind(txn, inode, Some(&Versioned { key: key.clone(), number, lock }))?;
    Ok(entry.id())
}

/// Takes an entry out of the history. The caller decides what becomes of its inode.
pub(super) fn forget(txn: &mut Txn<'_>, key: &ObjectKey, entry: &HistoryEntry) -> Result<(), ViewError> {
    if let Some(older) = entry.older {
        change(txn, key, older, |older| {
            older.newer =
                older.newer.zip(entry.newer).map(|(own, next)| Successor { number: next.number, ..own });
        })?;
    }
    match (entry.newer, entry.older) {
        (Some(newer), older) => change(txn, key, newer.number, |newer| newer.older = older)?,
        (None, Some(newest)) => {
            let null = records::tip(&txn.records, key)?.and_then(|tip| tip.null);
            txn.records.put(&tip_key(key), &Tip { newest, null })?;
        }
        (None, None) => txn.records.delete(&tip_key(key))?,
    }
    txn.records.delete(&entry_key(key, entry.number))?;
    count(txn, key, entry, u64::wrapping_sub)?;
    bind(txn, entry.inode, None)
}

/// Lets another inode be the version, with the same lock.
pub(super) fn move_to(txn: &mut Txn<'_>, entry: &HistoryEntry, inode: InodeId) -> Result<(), ViewError> {
    let versioned = records::of_entry(&txn.records, entry)?;
    bind(txn, entry.inode, None)?;
    bind(txn, inode, Some(&versioned))?;
    change(txn, &versioned.key, entry.number, |entry| entry.inode = inode)
}

fn bind(txn: &mut Txn<'_>, inode: InodeId, versioned: Option<&Versioned>) -> Result<(), ViewError> {
    // The accounting looks only at the inodes that a command has written.
    txn.with_inode(inode, |_| ())?;
    let key = records::key(VERSIONED, inode);
    match versioned {
        Some(versioned) => txn.records.put(&key, versioned),
        None => txn.records.delete(&key),
    }
}

fn change(
    txn: &Txn<'_>,
    key: &ObjectKey,
    number: u64,
    edit: impl FnOnce(&mut HistoryEntry),
) -> Result<(), ViewError> {
    let mut entry = records::entry(&txn.records, key, number)?;
    count(txn, key, &entry, u64::wrapping_sub)?;
    edit(&mut entry);
    count(txn, key, &entry, u64::wrapping_add)?;
    txn.records.put(&entry_key(key, number), &entry)
}

/// Huge sparse files may overflow the bytes. They wrap, so that they are right again when those are gone.
fn count(
    txn: &Txn<'_>,
    key: &ObjectKey,
    entry: &HistoryEntry,
    by: fn(u64, u64) -> u64,
) -> Result<(), ViewError> {
    with_bucket(txn, key, |Versioning { totals, .. }| {
        if entry.is_marker {
            totals.markers = by(totals.markers, 1);
        } else if entry.is_current() {
            totals.current = by(totals.current, 1);
        } else {
            totals.noncurrent = by(totals.noncurrent, 1);
            totals.noncurrent_bytes = by(totals.noncurrent_bytes, entry.size);
        }
    })
}

fn with_bucket<R>(
    txn: &Txn<'_>,
    key: &ObjectKey,
    edit: impl FnOnce(&mut Versioning) -> R,
) -> Result<R, ViewError> {
    let missing = || corrupt(format!("directory {} has a history, but no seal", key.bucket));
    let mut bucket = records::bucket(&txn.records, key.bucket)?.ok_or_else(missing)?;
    let result = edit(&mut bucket);
    txn.records.put(&records::key(BUCKET, key.bucket), &bucket)?;
    Ok(result)
}

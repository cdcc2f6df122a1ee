//! The trash: an inode that loses its last name becomes an orphan only later.
//!
//! Holds: an inode without a name is either an orphan or an item. An item keeps all records of its inode, and
//! remembers its directory by id, so a removed tree stays a tree.

use std::collections::BTreeMap;

use super::super::command::Caller;
use super::super::records::{Entry, Inode, Orphan, Record, Slot, read};
use super::super::txn::{Before, Overlay, Step};
use super::super::{Txn, ViewError, access, dentry, keys, notes};
use super::records::{self, EXPIRY, Expiry, ITEM, Item, RULE, Rule, State, expiry_key, key};
use super::sums::way_up;
use crate::types::objects::{Note, UPLOADS};
use crate::types::space::{Amount, SpaceUpdate, TrashTotals};
use crate::types::{Access, Attr, Cred, FsError, InodeId, Name, ROOT_INODE, Timestamp};

/// An item that lay deeper than this is shown as if its directory were gone.
const DEPTH_MAX: usize = 2048;

pub(super) fn set(txn: &mut Txn<'_>, dir: InodeId, keep_ms: Option<u64>) -> Step<()> {
    txn.dir(dir)?;
    Ok(records::put_rule(&txn.records, dir, keep_ms.map(|keep_ms| Rule { keep_ms }))?)
}

/// The nearest directory with a rule, from `dir` up, and its time to keep.
pub(super) fn rule(
    txn: &mut Txn<'_>,
    before: Option<&Before>,
    dir: InodeId,
) -> Result<(InodeId, u64), ViewError> {
    for dir in way_up(txn, before, Some(dir))? {
        if let Some(Rule { keep_ms }) = read(&txn.records, &key(RULE, dir.0))? {
            return Ok((dir, keep_ms));
        }
    }
    Ok((ROOT_INODE, 0))
}

/// Keeps the inodes that a change has left without a name, and follows writes to items.
pub(super) fn follow(txn: &mut Txn<'_>, before: &Before, caller: &Caller<'_>) -> Result<(), ViewError> {
    let mut removed = BTreeMap::new();
    for (&id, old) in &before.inodes {
        let (Some(old), Some(now)) = (old, txn.any_inode(id)?) else { continue };
        let bytes = now.used;
        match (old.nlink, now.nlink) {
            (1.., 0) => {
                removed.insert(id, (old.is_dir(), bytes));
            }
            // A file that is removed first and then filled is a temporary file, which nobody wants back.
            (0, 0) if old.used == 0 && bytes > 0 => free(txn, id, caller.at)?,
            (0, 0) if old.used != bytes => {
                if let Some(item) = take(&txn.records, id)? {
                    put(&txn.records, id, &Item { bytes, ..item })?;
                }
            }
            _ => {}
        }
    }
    for (key, old) in before.records.iter().filter(|(key, _)| key[0] == keys::DENTRY) {
        let (Some(dir), Some(old), false) = (keys::subject(key), old, removed.is_empty()) else { continue };
        let Some(Entry { inode, name, .. }) = Slot::decode(old)?.entry else { continue };
        let Some((is_dir, bytes)) = removed.remove(&inode) else { continue };
        let (top, keep_ms @ 1..) = rule(txn, Some(before), if is_dir { inode } else { dir })? else {
            continue;
        };
        // Nobody wants the parts of an S3 upload back, and they would crowd real files out.
        if (is_dir && name.as_bytes() == UPLOADS.as_bytes())
            || is_upload(txn, if is_dir { inode } else { dir })?
        {
            continue;
        }
        if State::of(&txn.records)?.trash.is_bypassed {
            State::change(&txn.records, |state| gave_way(&mut state.trash, caller.at))?;
            continue;
        }
        let (by, expires) = (caller.cred.uid, caller.at.plus_millis(keep_ms));
        txn.records.delete(&keys::orphan(inode))?;
        put(&txn.records, inode, &Item { dir, name, top, by, removed: caller.at, expires, bytes })?;
    }
    Ok(())
}

fn is_upload(txn: &mut Txn<'_>, dir: InodeId) -> Result<bool, ViewError> {
    let inode = txn.named(dir)?;
    Ok(!notes::get(&txn.records, dir, &inode, Note::Upload)?.is_empty())
}

const fn gave_way(totals: &mut TrashTotals, at: Timestamp) {
    totals.given_up = totals.given_up.saturating_add(1);
    totals.gave_way = Some(at);
}

fn put(records: &Overlay<'_>, id: InodeId, item: &Item) -> Result<(), ViewError> {
    records.put(&key(ITEM, id.0), item)?;
    records.put(&expiry_key(item.expires, id), &Expiry(item.expires))?;
    // Huge reserved ranges may overflow the total. It wraps, so that it is right again when they are gone.
    State::change(records, |State { trash, .. }| {
        (trash.inodes, trash.bytes) = (trash.inodes.wrapping_add(1), trash.bytes.wrapping_add(item.bytes));
    })
}

fn take(records: &Overlay<'_>, id: InodeId) -> Result<Option<Item>, ViewError> {
    let Some(item) = read::<Item>(records, &key(ITEM, id.0))? else { return Ok(None) };
    records.delete(&key(ITEM, id.0))?;
    records.delete(&expiry_key(item.expires, id))?;
    State::change(records, |State { trash, .. }| {
        (trash.inodes, trash.bytes) = (trash.inodes.wrapping_sub(1), trash.bytes.wrapping_sub(item.bytes));
    })?;
    Ok(Some(item))
}

/// Turns an item into an orphan, which the leader frees once nobody has it open.
pub(super) fn free(txn: &mut Txn<'_>, id: InodeId, at: Timestamp) -> Result<(), ViewError> {
    if take(&txn.records, id)?.is_none() {
        return Ok(());
    }
    let sessions_below = txn.founded()?.next_session;
    txn.records.put(&keys::orphan(id), &Orphan { at, sessions_below, freeing: false, born: None })
}

/// Frees some expired items, and further ones while the trash holds more than `rest`.
pub(super) fn shrink(txn: &mut Txn<'_>, at: Timestamp, rest: Option<Amount>) -> Result<(), ViewError> {
    for (key, Expiry(expires)) in records::page(&txn.records, EXPIRY, None, SpaceUpdate::LIST_MAX)? {
        if expires > at {
            let TrashTotals { bytes, inodes, .. } = State::of(&txn.records)?.trash;
            if rest.is_none_or(|rest| bytes <= rest.bytes && inodes <= rest.inodes) {
                break;
            }
            State::change(&txn.records, |state| gave_way(&mut state.trash, at))?;
        }
        free(txn, InodeId(records::last(&key)?), at)?;
    }
    Ok(())
}

/// True if `cred` may see and restore an item, wherever it is.
pub(super) fn is_for(item: &Item, inode: &Inode, cred: &Cred) -> bool {
    item.by == cred.uid || access::owns(inode, cred)
}

/// The directories between an item and a directory above it.
pub(super) struct Way {
    /// The nearest first.
    pub(super) dirs: Vec<InodeId>,
    /// True if the item's own directory is not reached any more, so that the way begins further up.
    pub(super) is_broken: bool,
}

/// `None` if the item did not lie below `below`, or if `cred` may not search a directory in between.
pub(super) fn way_to(
    txn: &mut Txn<'_>,
    cred: &Cred,
    item: &Item,
    below: InodeId,
) -> Result<Option<Way>, ViewError> {
    for (is_broken, mut at) in [(false, item.dir), (true, item.top), (true, ROOT_INODE)] {
        let mut dirs = Vec::new();
        while dirs.len() < DEPTH_MAX
            && let Some(dir) = txn.any_inode(at)?
        {
            let (is_removed, parent) = (dir.nlink == 0, dir.parent);
            if !access::may(dir, cred, Access::EXEC) || (at == ROOT_INODE && at != below) {
                return Ok(None);
            }
            if at == below {
                return Ok(Some(Way { dirs, is_broken }));
            }
            dirs.push(at);
            at = if is_removed {
                let Some(removed) = read::<Item>(&txn.records, &key(ITEM, at.0))? else { break };
                removed.dir
            } else {
                parent
            };
        }
    }
    Ok(None)
}

pub(super) fn restore(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    below: InodeId,
    id: InodeId,
    parent: InodeId,
    name: &Name,
) -> Step<Attr> {
    let item = read::<Item>(&txn.records, &key(ITEM, id.0))?.ok_or(FsError::NotFound)?;
    let (inode, dir) = (txn.named(id)?, txn.dir(parent)?);
    if !is_for(&item, &inode, caller.rights) || way_to(txn, caller.rights, &item, below)?.is_none() {
        return Err(FsError::NotFound.into());
    }
    access::require_change(&dir, caller.rights)?;
    if txn.child(parent, name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    if inode.is_dir() && dir.nlink == u32::MAX {
        return Err(FsError::TooManyLinks.into());
    }
    let rule = txn.hash_rule()?;
    dentry::insert(&txn.records, rule, parent, Entry { inode: id, kind: inode.kind, name: name.clone() })?;
    take(&txn.records, id)?;
    txn.with_inode(parent, |dir| {
        dir.modified(caller.at);
        dir.count_dentries(1, i32::from(inode.is_dir()))
    })??;
    Ok(txn.with_inode(id, |inode| {
        inode.parent = parent;
        inode.nlink = if inode.is_dir() { 2 } else { 1 };
        inode.changed(caller.at);
        inode.attr(id)
    })?)
}

//! The trash: each removed name becomes an item, and an inode becomes an orphan only after its last item.
//!
//! Holds: an inode without a name is an orphan, has items, or is in the history of a bucket. An item
//! remembers its directory by id, so a removed tree stays a tree. It expires only by both the wall clock and
//! the running time (decision 0017).
//! From format level 5 on, a removed directory stays as long as it has items, whatever its own rule says.

use std::cmp::Reverse;

use super::charges::{Charge, way_up};
use super::records::{
    self, EXPIRY, Expiry, ITEM, Item, RULE, SpaceState, TrashRuleRecord, expiry_key, has_accounts, item_key,
    key,
};
use super::{markers, sums};
use crate::namespace::command::Caller;
use crate::namespace::inodes::trashed::{TRASHED_INODE, TrashedInode};
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::keys;
use crate::namespace::store::records::{DentryRecord, DirSlot, Inode, Orphan, Record, read};
use crate::namespace::store::version_records::is_in_history;
use crate::namespace::txn::{Before, Overlay, Step};
use crate::namespace::{Txn, View, ViewError, dentry};
use crate::types::objects::{Note, ObjectUpdate, UMASK, UPLOADS};
use crate::types::space::{Amount, Cause, ItemId, Origin, SpaceStep, SpaceUpdate, TrashTotals};
use crate::types::{
    Access, Attr, Cred, FileKind, FsError, InodeId, Name, ROOT_INODE, Timestamp, Unlink, Update,
};

/// An item that lay deeper than this is shown as if its directory were gone.
const DEPTH_MAX: usize = 2048;

pub(super) fn set(txn: &mut Txn<'_>, dir: InodeId, keep_ms: Option<u64>) -> Step<()> {
    txn.dir(dir)?;
    Ok(records::put_rule(&txn.records, dir, keep_ms.map(|keep_ms| TrashRuleRecord { keep_ms }))?)
}

/// The nearest directory with a rule, from `dir` up, and its time to keep.
pub(super) fn rule(
    txn: &mut Txn<'_>,
    before: Option<&Before>,
    dir: InodeId,
) -> Result<(InodeId, u64), ViewError> {
    for dir in way_up(txn, before, Some(dir))? {
        if let Some(TrashRuleRecord { keep_ms }) = read(&txn.records, &key(RULE, dir.0))? {
            return Ok((dir, keep_ms));
        }
    }
    Ok((ROOT_INODE, 0))
}

/// Keeps the names that a change has removed, and follows the inodes that have items.
pub(super) fn follow(
    txn: &mut Txn<'_>,
    before: &Before,
    caller: &Caller<'_>,
    update: &Update,
) -> Result<(), ViewError> {
    let has_accounts = has_accounts(&txn.records)?;
    let mut removed = Vec::new();
    // Younger directories come first, so that as a rule a directory expires after its contents.
    for (key, old) in before.records.iter().rev().filter(|(key, _)| key[0] == keys::DENTRY) {
        let (Some(dir), Some(old)) = (keys::subject(key), old) else { continue };
        if let Some(entry) = DirSlot::decode(old)?.entry
            && let Some(Some(old)) = before.inodes.get(&entry.inode)
            && let Some(now) = txn.any_inode(entry.inode)?
            && (now.nlink == 0 || (now.nlink < old.nlink && !now.is_dir()))
            && let heir = read::<DirSlot>(&txn.records, key)?.and_then(|slot| slot.entry)
            && heir.as_ref() != Some(&entry)
        {
            let is_replaced = heir.is_some_and(|heir| heir.name == entry.name);
            // A directory must come after its contents, to see whether they have become items.
            let is_dir = has_accounts && entry.kind == FileKind::Dir;
            let depth = if is_dir { way_up(txn, Some(before), Some(dir))?.len() } else { usize::MAX };
            removed.push((depth, dir, entry, has_accounts.then(|| origin(caller, update, is_replaced))));
        }
    }
    removed.sort_by_key(|(depth, ..)| Reverse(*depth));
    if has_accounts && matches!(update, Update::Object(object) if !matches!(**object, ObjectUpdate::Note(..)))
    {
        for dir in markers::deleted(txn, before)? {
            keep_marker(txn, before, caller, dir)?;
        }
    }
    for (_, dir, entry, origin) in removed {
        // A version that loses its name is in its history. Only the way to items stays.
        if !matches!(update, Update::Versions(_)) || first_in(&txn.records, entry.inode)?.is_some() {
            keep(txn, before, caller, (dir, entry), origin)?;
        }
    }
    for (&id, old) in &before.inodes {
        let (Some(old), Some(&Inode { nlink: 0, used, .. })) = (old, txn.any_inode(id)?) else { continue };
        let Some(kept) = TrashedInode::of(&txn.records, id)? else { continue };
        settle(txn, id, kept, caller.at)?;
        // A file that is removed first and then filled is a temporary file, which nobody wants back.
        if old.nlink == 0 && old.used == 0 && used > 0 {
            take(txn, kept.newest, caller.at)?;
        }
    }
    Ok(())
}

fn origin(caller: &Caller<'_>, update: &Update, is_replaced: bool) -> Origin {
    let (process, cause) = match update {
        Update::UnlinkBy(_, remover) => (remover.process, remover.cause),
        _ => (0, if is_replaced { Cause::Work } else { Cause::Removal }),
    };
    // One removal by a client of S3 may go through several gateways.
    let program =
        (!matches!(update, Update::Object(_) | Update::Versions(_))).then_some((caller.session, process));
    Origin { program, cause, is_marker: false }
}

fn keep(
    txn: &mut Txn<'_>,
    before: &Before,
    caller: &Caller<'_>,
    (dir, entry): (InodeId, DentryRecord),
    origin: Option<Origin>,
) -> Result<(), ViewError> {
    let DentryRecord { inode, name, kind } = entry;
    let nearest = if kind == FileKind::Dir { inode } else { dir };
    let (top, keep_ms) = rule(txn, Some(before), nearest)?;
    let is_way = keep_ms == 0 && kind == FileKind::Dir && origin.is_some();
    let inner = if is_way { first_in(&txn.records, inode)? } else { None };
    // Nobody wants the parts of an S3 upload back, and they would crowd real files out.
    if (keep_ms == 0 && inner.is_none())
        || (kind == FileKind::Dir && name.as_bytes() == UPLOADS.as_bytes())
        || is_upload(txn, nearest)?
        || is_bypassed(&txn.records, caller.at)?
    {
        return Ok(());
    }
    let item = Item { origin, ..new_item(&txn.records, caller, (dir, name, inode), (top, keep_ms))? };
    let (expires, due_ms) = inner.map_or((item.expires, item.due_ms), |inner| (inner.expires, inner.due_ms));
    add(&txn.records, &Item { expires, due_ms, ..item })
}

/// Keeps a file that has just left the history of its bucket. `names` lead upwards from the deepest directory
/// of its key that existed before the command, and `below` is the rest of the key. An item finds its path by
/// its directory, so the missing directories are made anew, as removed ones.
pub(in crate::namespace) fn keep_version(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    file: InodeId,
    (names, below): (&[Unlink], &[Name]),
    cause: Cause,
) -> Result<(), ViewError> {
    let Some(deepest) = names.first() else { return Ok(()) };
    let rule = rule_above(txn, names)?;
    if rule.1 == 0 || is_bypassed(&txn.records, caller.at)? {
        return Ok(());
    }
    let Inode { uid, gid, .. } = txn.named(file)?;
    let mut parent = deepest.parent;
    let mut name = &deepest.name;
    let mut entries = Vec::new();
    for next in below {
        let empty = Inode::new(FileKind::Dir, caller.at);
        let dir = txn.new_inode(Inode { nlink: 0, mode: 0o777 & !UMASK, uid, gid, parent, ..empty })?;
        entries.push((parent, name.clone(), dir));
        parent = dir;
        name = next;
    }
    entries.push((parent, name.clone(), file));
    let origin = Some(Origin { program: None, cause, is_marker: false });
    for entry in entries.into_iter().rev() {
        add(&txn.records, &Item { origin, ..new_item(&txn.records, caller, entry, rule)? })?;
    }
    Ok(())
}

/// The rule for the first of `names`, which lead upwards. A directory that has gone with its last key had no
/// rule of its own.
fn rule_above(txn: &mut Txn<'_>, names: &[Unlink]) -> Result<(InodeId, u64), ViewError> {
    for name in names {
        if txn.named(name.parent)?.nlink > 0 {
            return rule(txn, None, name.parent);
        }
    }
    rule(txn, None, ROOT_INODE)
}

fn keep_marker(
    txn: &mut Txn<'_>,
    before: &Before,
    caller: &Caller<'_>,
    dir: InodeId,
) -> Result<(), ViewError> {
    let rule = rule(txn, Some(before), dir)?;
    // No listing shows the name.
    let (1.., Ok(name)) = (rule.1, Name::new("marker")) else { return Ok(()) };
    if is_bypassed(&txn.records, caller.at)? {
        return Ok(());
    }
    let file = markers::save(txn, before, caller, dir)?;
    let origin = Origin { program: None, cause: Cause::Removal, is_marker: true };
    add(
        &txn.records,
        &Item { origin: Some(origin), ..new_item(&txn.records, caller, (dir, name, file), rule)? },
    )
}

/// Counts a removal that passes the trash by.
fn is_bypassed(records: &Overlay<'_>, at: Timestamp) -> Result<bool, ViewError> {
    let is_bypassed = SpaceState::of(records)?.trash.is_bypassed;
    if is_bypassed {
        SpaceState::change(records, |state| gave_way(&mut state.trash, at))?;
    }
    Ok(is_bypassed)
}

fn new_item(
    view: &dyn View,
    caller: &Caller<'_>,
    (dir, name, inode): (InodeId, Name, InodeId),
    (top, keep_ms): (InodeId, u64),
) -> Result<Item, ViewError> {
    let state = SpaceState::of(view)?;
    let id = ItemId { dir, number: state.last_item.wrapping_add(1) };
    let by = caller.cred.uid;
    let removed = caller.at;
    let expires = caller.at.plus_millis(keep_ms);
    Ok(Item { id, inode, name, top, by, removed, expires, due_ms: due(state.ran_ms, keep_ms), origin: None })
}

fn add(records: &Overlay<'_>, item: &Item) -> Result<(), ViewError> {
    put(records, item)?;
    records::change(records, &key(TRASHED_INODE, item.inode.0), |kept: &mut TrashedInode| {
        kept.item_count = kept.item_count.saturating_add(1);
        kept.newest = item.id;
    })?;
    SpaceState::change(records, |state| {
        state.last_item = item.id.number;
        state.trash.inodes = state.trash.inodes.saturating_add(1);
    })
}

/// The oldest of the items that were removed from a directory.
fn first_in(view: &dyn View, dir: InodeId) -> Result<Option<Item>, ViewError> {
    Ok(records::page(view, &key(ITEM, dir.0), None, 1)?.pop().map(|(_, item)| item))
}

/// The running time after `wait_ms` more. It has a margin, because the leader's next step also adds time that
/// has passed already.
fn due(ran_ms: u64, wait_ms: u64) -> u64 {
    ran_ms.saturating_add(wait_ms).saturating_add(wait_ms.min(SpaceStep::RAN_MS_MAX))
}

fn is_upload(txn: &mut Txn<'_>, dir: InodeId) -> Result<bool, ViewError> {
    let inode = txn.named(dir)?;
    Ok(!object_notes::get(&txn.records, dir, &inode, Note::Upload)?.is_empty())
}

const fn gave_way(totals: &mut TrashTotals, at: Timestamp) {
    totals.given_up = totals.given_up.saturating_add(1);
    totals.gave_way = Some(at);
}

/// The item of a removed directory.
pub(super) fn item_of(view: &dyn View, dir: InodeId) -> Result<Option<Item>, ViewError> {
    TrashedInode::of(view, dir)?.map_or(Ok(None), |kept| read(view, &item_key(kept.newest)))
}

fn put(records: &Overlay<'_>, item: &Item) -> Result<(), ViewError> {
    records.put(&item_key(item.id), item)?;
    records.put(&expiry_key(item), &Expiry { due_ms: item.due_ms, item: item.id })
}

/// Takes an item out of the trash, if it is there.
pub(super) fn take(txn: &mut Txn<'_>, id: ItemId, at: Timestamp) -> Result<(), ViewError> {
    let records = &txn.records;
    let Some(item) = read::<Item>(records, &item_key(id))? else { return Ok(()) };
    records.delete(&item_key(id))?;
    records.delete(&expiry_key(&item))?;
    SpaceState::change(records, |state| state.trash.inodes = state.trash.inodes.saturating_sub(1))?;
    let kept = TrashedInode::of(records, item.inode)?.unwrap_or_default();
    settle(txn, item.inode, TrashedInode { item_count: kept.item_count.saturating_sub(1), ..kept }, at)
}

/// Stores `kept` with the inode's present bytes. An inode with neither names nor items becomes an orphan,
/// which the leader frees once nobody has it open.
fn settle(txn: &mut Txn<'_>, id: InodeId, kept: TrashedInode, at: Timestamp) -> Result<(), ViewError> {
    let mut nameless = txn.any_inode(id)?.filter(|inode| inode.nlink == 0).map(|inode| inode.used);
    // A version may have an item for a hard link of earlier times. Its history holds it as a name would.
    if nameless.is_some() && is_in_history(&txn.records, id)? {
        nameless = None;
    }
    let bytes = if kept.item_count > 0 { nameless.unwrap_or(0) } else { 0 };
    // Huge reserved ranges may overflow the total. It wraps, so that it is right again when they are gone.
    SpaceState::change(&txn.records, |SpaceState { trash, .. }| {
        trash.bytes = trash.bytes.wrapping_sub(kept.bytes).wrapping_add(bytes);
    })?;
    let orphan = Orphan { at, sessions_below: txn.founded()?.next_session, freeing: false, born: None };
    if kept.item_count == 0 {
        if nameless.is_some() {
            txn.records.put(&keys::orphan(id), &orphan)?;
        } else {
            // It may have grown in the trash, and the leader must not free it now that it has a name.
            txn.records.delete(&keys::orphan(id))?;
        }
        return txn.records.delete(&key(TRASHED_INODE, id.0));
    }
    // A file that grows in the trash counts in its quotas until it is closed. The leader learns that only of
    // orphans.
    let file = if nameless.is_some() && has_accounts(&txn.records)? { Some(txn.named(id)?) } else { None };
    if file.map(|file| Charge::stored(&txn.records, id, file)).transpose()?.flatten().is_none() {
        txn.records.delete(&keys::orphan(id))?;
    } else if txn.records.get(&keys::orphan(id))?.is_none() {
        txn.records.put(&keys::orphan(id), &orphan)?;
    }
    txn.records.put(&key(TRASHED_INODE, id.0), &TrashedInode { bytes, ..kept })
}

/// Nobody has this file open any more, so it is an item like any other.
pub(crate) fn closed_in_trash(txn: &mut Txn<'_>, id: InodeId) -> Result<(), ViewError> {
    sums::discharge(txn, id)?;
    txn.records.delete(&keys::orphan(id))
}

/// Lets running time pass, and frees some expired items. An item that the wall clock still keeps is queued
/// again, so that it holds up no other.
pub(super) fn expire(txn: &mut Txn<'_>, at: Timestamp, more_ms: u64) -> Result<(), ViewError> {
    let ran_ms = SpaceState::of(&txn.records)?.ran_ms.saturating_add(more_ms.min(SpaceStep::RAN_MS_MAX));
    SpaceState::change(&txn.records, |state| state.ran_ms = ran_ms)?;
    let next = records::page::<Expiry>(&txn.records, EXPIRY, None, SpaceUpdate::LIST_MAX)?;
    for (key, expiry) in next.iter().take_while(|(_, expiry)| expiry.due_ms <= ran_ms) {
        txn.records.delete(key)?;
        match read::<Item>(&txn.records, &item_key(expiry.item))? {
            Some(item) if item.expires > at => {
                let left_ms = item.expires.0.abs_diff(at.0).div_ceil(1_000_000);
                put(&txn.records, &Item { due_ms: due(ran_ms, left_ms), ..item })?;
            }
            Some(item) if has_accounts(&txn.records)? => match first_in(&txn.records, item.inode)? {
                Some(inner) => {
                    let due_ms = inner.due_ms.max(ran_ms).saturating_add(1);
                    put(&txn.records, &Item { due_ms, expires: item.expires.max(inner.expires), ..item })?;
                }
                None => take(txn, item.id, at)?,
            },
            _ => take(txn, expiry.item, at)?,
        }
    }
    Ok(())
}

/// Frees an item before its time, if it is still there.
pub(super) fn give_up(txn: &mut Txn<'_>, id: ItemId, at: Timestamp) -> Result<(), ViewError> {
    if txn.records.get(&item_key(id))?.is_some() {
        SpaceState::change(&txn.records, |state| gave_way(&mut state.trash, at))?;
    }
    take(txn, id, at)
}

/// Frees some of the items that would expire next, while the trash holds more than `rest`.
pub(super) fn give_way(txn: &mut Txn<'_>, at: Timestamp, rest: Amount) -> Result<(), ViewError> {
    for (_, Expiry { item, .. }) in records::page(&txn.records, EXPIRY, None, SpaceUpdate::LIST_MAX)? {
        let TrashTotals { bytes, inodes, .. } = SpaceState::of(&txn.records)?.trash;
        if bytes <= rest.bytes && inodes <= rest.inodes {
            break;
        }
        give_up(txn, item, at)?;
    }
    Ok(())
}

/// True if `cred` may see and restore an item, wherever it is.
pub(super) fn is_for(item: &Item, inode: &Inode, cred: &Cred) -> bool {
    item.by == cred.uid || access::owns(inode, cred)
}

/// The directories between an item and a directory above it.
pub(super) struct Ancestry {
    /// The nearest first. `None` if the item lay elsewhere, or if the caller may not search one of them.
    pub(super) dirs: Option<Vec<InodeId>>,
    /// True if the item's own directory is not reached any more, so that the way begins further up.
    pub(super) is_broken: bool,
}

pub(super) fn way_to(
    txn: &mut Txn<'_>,
    cred: &Cred,
    item: &Item,
    below: InodeId,
) -> Result<Ancestry, ViewError> {
    for (is_broken, mut at) in [(false, item.id.dir), (true, item.top), (true, ROOT_INODE)] {
        let mut dirs = Vec::new();
        while dirs.len() < DEPTH_MAX
            && let Some(dir) = txn.any_inode(at)?
        {
            let is_removed = dir.nlink == 0;
            let parent = dir.parent;
            if !access::may(dir, cred, Access::EXEC) || (at == ROOT_INODE && at != below) {
                return Ok(Ancestry { dirs: None, is_broken });
            }
            if at == below {
                return Ok(Ancestry { dirs: Some(dirs), is_broken });
            }
            dirs.push(at);
            at = if is_removed {
                let Some(removed) = item_of(&txn.records, at)? else { break };
                removed.id.dir
            } else {
                parent
            };
        }
    }
    Ok(Ancestry { dirs: None, is_broken: true })
}

/// An item and its inode, if `cred` may search all directories from `below` down to it.
fn reached(txn: &mut Txn<'_>, cred: &Cred, below: InodeId, id: ItemId) -> Step<(Item, Inode)> {
    let item = read::<Item>(&txn.records, &item_key(id))?.ok_or(FsError::NotFound)?;
    way_to(txn, cred, &item, below)?.dirs.ok_or(FsError::NotFound)?;
    let inode = txn.named(item.inode)?;
    Ok((item, inode))
}

pub(super) fn restore(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    below: InodeId,
    (item, id): (ItemId, InodeId),
    parent: InodeId,
    name: &Name,
) -> Step<Attr> {
    let item = read::<Item>(&txn.records, &item_key(item))?;
    let item = item.filter(|item| item.inode == id && !item.is_marker()).ok_or(FsError::NotFound)?;
    let dir = txn.dir(parent)?;
    let (item, inode) = reached(txn, caller.rights, below, item.id)?;
    // Whoever could make the way to her own items anew may have the old one, but only in its old place.
    let is_way = inode.is_dir()
        && (parent, name) == (item.id.dir, &item.name)
        && access::may(&inode, caller.rights, Access::EXEC)
        && has_accounts(&txn.records)?;
    if !is_way && !is_for(&item, &inode, caller.rights) {
        return Err(FsError::NotFound.into());
    }
    access::require_change(&dir, caller.rights)?;
    if inode.nlink == 0 && is_in_history(&txn.records, id)? {
        return Err(FsError::NotOwner.into());
    }
    if txn.child(parent, name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    if inode.nlink == u32::MAX || (inode.is_dir() && dir.nlink == u32::MAX) {
        return Err(FsError::TooManyLinks.into());
    }
    let rule = txn.hash_rule()?;
    dentry::insert(
        &txn.records,
        rule,
        parent,
        DentryRecord { inode: id, kind: inode.kind, name: name.clone() },
    )?;
    txn.with_inode(parent, |dir| {
        dir.modified(caller.at);
        dir.count_dentries(1, i32::from(inode.is_dir()))
    })??;
    let attr = txn.with_inode(id, |inode| {
        if inode.nlink == 0 {
            inode.parent = parent;
        }
        inode.nlink = if inode.is_dir() { 2 } else { inode.nlink + 1 };
        inode.changed(caller.at);
        inode.attr(id)
    })?;
    take(txn, item.id, caller.at)?;
    Ok(attr)
}

/// Makes `dir` the S3 key that an item was.
pub(super) fn restore_marker(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    below: InodeId,
    item: ItemId,
    dir: InodeId,
) -> Step<()> {
    let (item, file) = reached(txn, caller.rights, below, item)?;
    if !item.is_marker() || !is_for(&item, &file, caller.rights) {
        return Err(FsError::NotFound.into());
    }
    markers::put_back(txn, caller, (item.inode, &file), dir)?;
    Ok(take(txn, item.id, caller.at)?)
}

/// An item, its inode, and the number of that inode's items.
pub(crate) type Candidate = (ItemId, InodeId, u64);

/// Up to `max` items in the order in which they expire, and where the next page begins. Leaves out the
/// directories that lead to other items.
pub(crate) fn candidates(
    view: &dyn View,
    after: Option<&[u8]>,
    max: usize,
) -> Result<(Vec<Candidate>, Option<Vec<u8>>), ViewError> {
    let page = records::page::<Expiry>(view, EXPIRY, after, max)?;
    let mut found = Vec::new();
    for (_, expiry) in &page {
        if let Some(item) = read::<Item>(view, &item_key(expiry.item))?
            && first_in(view, item.inode)?.is_none()
        {
            found.push((
                item.id,
                item.inode,
                TrashedInode::of(view, item.inode)?.map_or(1, |kept| kept.item_count.max(1)),
            ));
        }
    }
    Ok((found, page.get(max - 1).map(|(key, _)| key.clone())))
}

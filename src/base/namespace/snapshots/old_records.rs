//! Stores old records, and frees them.
//!
//! Holds: an old record and the entries that name it agree; an old extent holds one reference to its block.

use bytes::Bytes;

use super::old_extents::staged_in;
use super::records::{
    ENTRY, Era, HEAD, List, ListHead, Old, REMOVED, SnapshotsState, TIES, eras, old_key, saved_for,
    split_old, wrong,
};
use crate::namespace::contents::{extents, staged};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Record, read};
use crate::namespace::store::view::page;
use crate::namespace::txn::Overlay;
use crate::namespace::{View, ViewError};

/// The entries that one command frees. Each takes several reads and writes, and updates wait meanwhile.
const SWEEP_STEP: usize = if cfg!(test) { 5 } else { 256 };

/// Stores the value that `key` had when `era` began, for those `lists` that lack the key.
pub(super) fn save(
    records: &Overlay<'_>,
    key: &[u8],
    era: u32,
    value: Option<Bytes>,
    lists: &[List],
) -> Result<(), ViewError> {
    let mut old = Old { value, lists: Vec::new() };
    for list in lists {
        if records.get(&list.entry(key))?.is_none() {
            enter(records, *list, key, era, &mut old)?;
        }
    }
    if old.lists.is_empty() {
        return Ok(());
    }
    if let (_, Some(block)) = old.contents(key)? {
        // This command may have taken the last reference.
        records.delete(&keys::reclaim(block.id))?;
        extents::count_references(records, block, 1, 0)?;
    }
    if let Some((place, weight)) = staged_in(key, era, &old)? {
        staged::follow_old(records, place, weight)?;
    }
    records.put(&old_key(key, era), &old)
}

fn enter(records: &Overlay<'_>, list: List, key: &[u8], era: u32, old: &mut Old) -> Result<(), ViewError> {
    old.lists.push(list);
    count(records, list, old.contents(key)?.0, u64::saturating_add)?;
    records.put(&list.entry(key), &Era(era))
}

fn count(records: &Overlay<'_>, list: List, bytes: u64, by: fn(u64, u64) -> u64) -> Result<(), ViewError> {
    let key = list.key(HEAD);
    let Some(head) = read::<ListHead>(records, &key)? else { return Ok(()) };
    records
        .put(&key, &ListHead { entry_count: by(head.entry_count, 1), bytes: by(head.bytes, bytes), ..head })
}

/// Takes an entry out of its list, and gives it to the `heir`.
fn leave(
    records: &Overlay<'_>,
    list: List,
    key: &[u8],
    era: u32,
    heir: Option<List>,
) -> Result<(), ViewError> {
    let place = old_key(key, era);
    let mut old = read::<Old>(records, &place)?.ok_or_else(|| wrong(&place))?;
    let (bytes, block) = old.contents(key)?;
    old.lists.retain(|other| *other != list);
    records.delete(&list.entry(key))?;
    count(records, list, bytes, u64::saturating_sub)?;
    if let Some(heir) = heir {
        enter(records, heir, key, era, &mut old)?;
    }
    if !old.lists.is_empty() {
        return records.put(&place, &old);
    }
    records.delete(&place)?;
    if let Some((place, _)) = staged_in(key, era, &old)? {
        staged::follow_old(records, place, 0)?;
    }
    block.map_or(Ok(()), |block| extents::count_references(records, block, 0, 1))
}

/// Drops the newest old records of an absent key if they say "absent" too. Otherwise each temporary name
/// would leave a record.
pub(super) fn tidy(records: &Overlay<'_>, key: &[u8]) -> Result<(), ViewError> {
    if key.first() == Some(&keys::INODE) || records.get(key)?.is_some() {
        return Ok(());
    }
    for (place, old) in page(records, &eras(key, 0), usize::MAX)?.iter().rev() {
        let Old { value: None, lists } = Old::decode(old)? else { break };
        lists.into_iter().try_for_each(|list| leave(records, list, key, split_old(place)?.1, None))?;
    }
    Ok(())
}

/// True if [`sweep`] has work.
pub(super) fn has_litter(view: &dyn View) -> Result<bool, ViewError> {
    let state = SnapshotsState::of(view)?;
    let has = |table| page(view, &Range::prefix(&[table]), 1).map(|found| !found.is_empty());
    Ok(state.era > 0 && (has(REMOVED)? || (state.count == 0 && has(TIES)?)))
}

/// Empties a part of the lists of removed snapshots.
pub(super) fn sweep(records: &Overlay<'_>) -> Result<(), ViewError> {
    let mut budget = SWEEP_STEP;
    for (removed, list) in page(records, &Range::prefix(&[REMOVED]), SWEEP_STEP)? {
        let list = List::decode(&list)?;
        let entries = page(records, &Range::prefix(&list.key(ENTRY)), budget)?;
        let older = list.or_older(records)?;
        for (entry, era) in &entries {
            pass_on(records, list, List::split(entry)?.1, Era::decode(era)?.0, older)?;
        }
        budget -= entries.len();
        if budget == 0 {
            return Ok(());
        }
        records.delete(&removed)?;
    }
    if SnapshotsState::of(records)?.count == 0 {
        records.delete_range(&Range::prefix(&[TIES]), budget)?;
    }
    Ok(())
}

/// The previous snapshot inherits an entry if its inode existed then. Of two entries, the older era wins.
fn pass_on(
    records: &Overlay<'_>,
    list: List,
    key: &[u8],
    era: u32,
    older: Option<(List, ListHead)>,
) -> Result<(), ViewError> {
    let mut heir = older.filter(|(_, head)| saved_for(key) < Some(head.next_inode)).map(|(list, _)| list);
    if let Some(older) = heir {
        match read(records, &older.entry(key))? {
            Some(Era(theirs)) if theirs <= era => heir = None,
            Some(Era(theirs)) => leave(records, older, key, theirs, None)?,
            None => {}
        }
    }
    leave(records, list, key, era, heir)?;
    tidy(records, key)
}

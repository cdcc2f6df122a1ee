//! The copy-on-write step: it saves the values that a command has overwritten, for the snapshots that contain
//! them.
//!
//! This happens after each command, and not at the end of a run. Servers divide the log into different runs,
//! and would otherwise save different values.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::records::{
    COMMON, List, SnapshotsState, TIES, eras, keeps_histories, old_key, saved_for, settings_key, split_old,
};
use super::{old_records, rebuilds, settings, walk};
use crate::namespace::ops::level;
use crate::namespace::store::keys;
use crate::namespace::store::records::Inode;
use crate::namespace::store::version_records::VERSIONED;
use crate::namespace::store::view::page;
use crate::namespace::txn::{Before, Step, Stop};
use crate::namespace::{Key, Op, Txn, View, ViewError};
use crate::types::{InodeId, Level, RewriteStep, UpdateReply};

/// What a command has done to one inode.
#[derive(Default)]
struct Changed {
    /// The keys that have no old record of this era, with their earlier values.
    unsaved: Vec<(Key, Option<Bytes>)>,
    /// True if the inode may have left a tree.
    has_moved: bool,
}

/// Calls `run`, which applies `op`, and then saves the overwritten values that snapshots need.
pub(crate) fn saving(
    txn: &mut Txn<'_>,
    op: &Op,
    run: &dyn Fn(&mut Txn<'_>) -> Step<UpdateReply>,
) -> Step<UpdateReply> {
    let state = SnapshotsState::of(&txn.records)?;
    let is_watched = state.era > 0 && rebuilds::may_exist(&txn.records)?;
    if (state.count == 0 && !is_watched) || matches!(op, Op::Restore(_)) {
        return run(txn);
    }
    let (reply, before) = txn.noting_writes(run);
    if matches!(reply, Err(Stop::View(_))) {
        return reply;
    }
    if is_watched && let Op::Client { session, .. } = op {
        let changed = changed_inodes(txn, &before)?;
        rebuilds::follow(txn, *session, changed)?;
    }
    match op {
        _ if state.count == 0 => {}
        Op::Rewrite(RewriteStep::Swap { .. }) => save_swap(txn, &before, state)?,
        _ => save(txn, &before, state)?,
    }
    reply
}

/// The inodes that a copy of their tree would show differently now. A new inode counts by its directory.
fn changed_inodes(txn: &mut Txn<'_>, before: &Before) -> Result<Vec<InodeId>, ViewError> {
    let mut changed = Vec::new();
    for (&id, old) in &before.inodes {
        let (Some(old), Some(now)) = (old, txn.any_inode(id)?) else { continue };
        changed.extend(differs(old, now).then_some(id));
    }
    // The notes of S3 change no attribute.
    for (key, old) in before.records.iter().filter(|(key, _)| key[0] == keys::XATTR) {
        if txn.records.get(key)? != *old {
            changed.extend(keys::subject(key));
        }
    }
    Ok(changed)
}

/// A swap changes no byte of a file, so snapshots share its new block. But an old record under one of its
/// keys would not fit between the new extents. So the snapshots up to the era of the newest such record keep
/// all their extents, as if the swap had happened in that era.
fn save_swap(txn: &mut Txn<'_>, before: &Before, state: SnapshotsState) -> Result<(), ViewError> {
    let extents = || before.records.iter().filter(|(key, _)| key[0] == keys::EXTENT);
    let mut newest = BTreeMap::<InodeId, u32>::new();
    for (key, _) in extents() {
        if let Some(of_key) = newest_era(&txn.records, key)?
            && let Some(id) = keys::subject(key)
        {
            let era = newest.entry(id).or_default();
            *era = of_key.max(*era);
        }
    }
    if !newest.is_empty() && !level::is_reached(txn, Level::REBUILDS)? {
        return save(txn, before, state);
    }
    for (id, era) in newest {
        let mut lists = Vec::new();
        for (list, _) in walk::lists(txn, before, id)? {
            let older = List { number: list.number.min(era), ..list }.or_older(&txn.records)?;
            lists.extend(older.filter(|(_, head)| id < head.next_inode).map(|(list, _)| list));
        }
        for (key, old) in extents().filter(|(key, _)| keys::subject(key) == Some(id)) {
            if txn.records.get(key)? != *old && txn.records.get(&old_key(key, era))?.is_none() {
                old_records::save(&txn.records, key, era, old.clone(), &lists)?;
            }
            old_records::tidy(&txn.records, key)?;
        }
    }
    Ok(())
}

/// True if [`save_swap`] may save one of these extents of a file, and so keep its block.
pub(crate) fn may_keep_swapped(
    view: &dyn View,
    extents: impl Iterator<Item = impl AsRef<[u8]>>,
) -> Result<bool, ViewError> {
    let newest = extents.map(|key| newest_era(view, key.as_ref())).collect::<Result<Vec<_>, _>>()?;
    Ok(newest.iter().min() != newest.iter().max())
}

/// The era of the newest old record under `key`.
fn newest_era(view: &dyn View, key: &[u8]) -> Result<Option<u32>, ViewError> {
    page(view, &eras(key, 0), usize::MAX)?.pop().map(|(old, _)| Ok(split_old(&old)?.1)).transpose()
}

fn save(txn: &mut Txn<'_>, before: &Before, state: SnapshotsState) -> Result<(), ViewError> {
    let mut moved = Vec::new();
    for (id, Changed { unsaved, has_moved }) in changes(txn, before, state)? {
        let found = walk::lists(txn, before, id)?;
        let older =
            Vec::from_iter(found.iter().filter(|(_, head)| id < head.next_inode).map(|(list, _)| *list));
        for (key, value) in unsaved {
            old_records::save(&txn.records, &key, state.era, value, &older)?;
        }
        if has_moved {
            let all = || found.iter().map(|(list, _)| *list).collect();
            moved.push((id, if txn.any_inode(id)?.is_some_and(may_hold_older) { all() } else { older }));
        }
    }
    for (id, mut lost) in moved.into_iter().filter(|(_, lists): &(_, Vec<List>)| !lists.is_empty()) {
        let found = walk::lists(txn, &Before::default(), id)?;
        // A walk that gives up now may succeed later, so the common list does not count as found.
        lost.retain(|list| {
            list.dir == COMMON || !found.iter().any(|(now, _)| now.dir == list.dir && now >= list)
        });
        if !lost.is_empty() {
            walk::tie(&txn.records, id, &lost)?;
        }
    }
    for id in before.inodes.keys() {
        if txn.any_inode(*id)?.is_none() {
            txn.records.delete(&keys::one(TIES, id.0))?;
        }
    }
    let mut of_older =
        before.records.keys().filter(|key| saved_for(key).is_some_and(|id| id < state.next_inode));
    of_older.try_for_each(|key| old_records::tidy(&txn.records, key))
}

/// A directory that is younger than a snapshot may still contain older files.
fn may_hold_older(inode: &Inode) -> bool {
    inode.is_dir() && inode.size > 0
}

fn changes(
    txn: &mut Txn<'_>,
    before: &Before,
    state: SnapshotsState,
) -> Result<BTreeMap<InodeId, Changed>, ViewError> {
    let mut all = BTreeMap::<InodeId, Changed>::new();
    for (&id, old) in &before.inodes {
        let Some(old) = old else { continue };
        let now = txn.any_inode(id)?;
        let is_older = id < state.next_inode;
        let has_moved = |now: &Inode| now.parent != old.parent || (now.nlink == 0 && old.nlink > 0);
        if now.is_some_and(|now| has_moved(now) && (is_older || may_hold_older(now))) {
            all.entry(id).or_default().has_moved = true;
        }
        let is_removed_dir = old.is_dir() && old.nlink > 0 && now.is_none_or(|now| now.nlink == 0);
        let key = keys::inode(id);
        if is_older
            && now.is_none_or(|now| differs(old, now))
            && txn.records.get(&old_key(&key, state.era))?.is_none()
        {
            let old = Inode { delegation: None, ..old.unclaimed() };
            all.entry(id).or_default().unsaved.push((key.into(), Some(old.encode())));
        }
        if is_older
            && is_removed_dir
            && level::is_reached(txn, Level::REBUILDS)?
            && let Some(lost) = settings::lost(&txn.records, before, id)?
            && txn.records.get(&old_key(&settings_key(id), state.era))?.is_none()
        {
            all.entry(id).or_default().unsaved.push((settings_key(id).into(), Some(lost)));
        }
    }
    for (key, old) in &before.records {
        let Some(id) = saved_for(key).filter(|id| *id < state.next_inode) else { continue };
        let is_of_history = key[0] == keys::VERSIONS;
        if txn.records.get(key)? == *old || (is_of_history && !keeps_histories(&txn.records, state.era)?) {
            continue;
        }
        // A version that leaves its history leaves the tree of its bucket.
        if key[0] == keys::BACKREF || key.starts_with(&[keys::VERSIONS, VERSIONED]) {
            all.entry(id).or_default().has_moved = true;
        }
        if txn.records.get(&old_key(key, state.era))?.is_none() {
            all.entry(id).or_default().unsaved.push((key.clone(), old.clone()));
        }
    }
    Ok(all)
}

/// Reads, claims, delegations and swaps are not worth an old record of the inode.
fn differs(old: &Inode, now: &Inode) -> bool {
    let Inode { atime, delegation, home, .. } = *now;
    old.version != now.version || Inode { atime, delegation, home, ..old.unclaimed() } != now.unclaimed()
}

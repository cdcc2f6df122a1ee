//! Finds the snapshots that may contain an inode, so that old values are saved only for those.
//!
//! A *tie* links an inode to snapshots. A directory is tied to its own snapshots. An inode that leaves a tree
//! is tied to the snapshots of that tree, because its ancestors no longer lead to them. The walk climbs from
//! each name of the inode to the root, and gathers the ties on the way.
//!
//! Holds: the walk misses no snapshot. If it exceeds its bounds, it answers with all snapshots. That wastes
//! space, but loses no data.

use std::collections::BTreeSet;

use super::records::{COMMON, List, ListHead, SnapshotsState, TIES, Ties, keeps_histories};
use crate::namespace::inodes::backrefs;
use crate::namespace::store::keys;
use crate::namespace::store::records::Inode;
use crate::namespace::store::version_records::is_in_history_by;
use crate::namespace::txn::{Before, Overlay};
use crate::namespace::{Key, Txn, ViewError};
use crate::types::{InodeId, ROOT_INODE};

/// A walk tells apart at most this many names of an inode, and directories with snapshots. Tests have tiny
/// bounds, so that they exceed them.
const WIDTH_MAX: usize = if cfg!(test) { 3 } else { 8 };
/// A walk visits at most this many directories.
const STEPS_MAX: usize = if cfg!(test) { 5 } else { 256 };

/// The newest list of each directory whose snapshots may contain the inode. The walk takes the namespace as
/// it was `before`.
pub(super) fn lists(
    txn: &mut Txn<'_>,
    before: &Before,
    id: InodeId,
) -> Result<Vec<(List, ListHead)>, ViewError> {
    let found = climb(txn, before, id)?.map(|ties| ties.resolve(&txn.records)).transpose()?;
    match found.filter(|found| found.len() <= WIDTH_MAX) {
        Some(found) => Ok(found),
        None => Ties([(COMMON, SnapshotsState::of(&txn.records)?.era)].into()).resolve(&txn.records),
    }
}

/// True if a snapshot may keep the blocks of a file when the file is freed.
pub(crate) fn may_keep(txn: &mut Txn<'_>, id: InodeId) -> Result<bool, ViewError> {
    Ok(SnapshotsState::of(&txn.records)?.count > 0
        && lists(txn, &Before::default(), id)?.iter().any(|(_, head)| id < head.next_inode))
}

fn climb(txn: &mut Txn<'_>, before: &Before, id: InodeId) -> Result<Option<Ties>, ViewError> {
    let mut ties = Ties::default();
    let mut seen = Vec::new();
    let mut next = vec![id];
    while let Some(at) = next.pop() {
        if seen.contains(&at) {
            continue;
        }
        seen.push(at);
        Ties::of(&txn.records, at)?.lists().for_each(|list| ties.add(list));
        let inode = match before.inodes.get(&at) {
            Some(old) => old.as_ref(),
            None => txn.any_inode(at)?,
        };
        match inode {
            _ if seen.len() > STEPS_MAX => return Ok(None),
            Some(file) if backrefs::has_several(file) && file.nlink as usize > WIDTH_MAX => return Ok(None),
            Some(file) if backrefs::has_several(file) => {
                let file = file.clone();
                next.extend(dirs_of(&txn.records, before, at, &file)?);
            }
            Some(&Inode { nlink, parent, .. }) if at != ROOT_INODE => {
                next.extend((nlink > 0 || is_kept_version(&txn.records, before, at)?).then_some(parent));
            }
            _ => {}
        }
    }
    Ok(Some(ties))
}

/// True if an inode without a name was in a history that snapshots keep. Its parent is then its bucket.
fn is_kept_version(records: &Overlay<'_>, before: &Before, id: InodeId) -> Result<bool, ViewError> {
    Ok(is_in_history_by(id, |key| before.had(records, key))? && keeps_histories(records, u32::MAX)?)
}

/// The directories in which a file with a few names had them.
fn dirs_of(
    records: &Overlay<'_>,
    before: &Before,
    id: InodeId,
    file: &Inode,
) -> Result<Vec<InodeId>, ViewError> {
    let mut refs = BTreeSet::from_iter(backrefs::of(records, id, file, usize::MAX)?);
    let range = keys::backrefs(id);
    for (key, old) in before.records.range(Key::from(&range.from[..])..Key::from(&range.to[..])) {
        let backref = backrefs::backref_in(key)?;
        if old.is_some() {
            refs.insert(backref)
        } else {
            refs.remove(&backref)
        };
    }
    Ok(refs.into_iter().map(|(dir, _)| dir).collect())
}

/// Adds ties to an inode, and drops those whose snapshots are all gone.
pub(super) fn tie(records: &Overlay<'_>, id: InodeId, more: &[List]) -> Result<(), ViewError> {
    let mut ties = Ties::default();
    Ties::of(records, id)?
        .resolve(records)?
        .iter()
        .map(|(list, _)| list)
        .chain(more)
        .for_each(|list| ties.add(*list));
    let key = keys::one(TIES, id.0);
    match ties.0.values().max() {
        None => records.delete(&key),
        Some(&newest) if ties.0.len() > WIDTH_MAX => records.put(&key, &Ties([(COMMON, newest)].into())),
        Some(_) => records.put(&key, &ties),
    }
}

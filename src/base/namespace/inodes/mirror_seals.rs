//! Finds the sealed ends of mirrors that cover an inode.
//!
//! Such a seal covers its directory, and every inode that has a name below it.
//! Holds: without any seal, a look costs one cached read.
//! Not here: what a seal refuses (`mirror_seal`), and when it begins and ends (`snapshots/mirrors`).

use std::collections::BTreeSet;

use super::backrefs;
use crate::namespace::store::records::read;
use crate::namespace::store::seal_records::{MIRROR_SEALS, MirrorSeals};
use crate::namespace::txn::Overlay;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{InodeId, ROOT_INODE, SessionId};

pub(in crate::namespace) fn all(view: &dyn View) -> Result<MirrorSeals, ViewError> {
    Ok(read(view, MIRROR_SEALS)?.unwrap_or_default())
}

/// These inodes, and all directories above any of their names.
pub(in crate::namespace) fn with_all_above(
    txn: &mut Txn<'_>,
    mut next: Vec<InodeId>,
) -> Result<BTreeSet<InodeId>, ViewError> {
    let mut all = BTreeSet::new();
    while let Some(id) = next.pop() {
        if all.insert(id)
            && id != ROOT_INODE
            && let Some(inode) = txn.any_inode(id)?.filter(|inode| inode.nlink > 0).cloned()
        {
            next.extend(backrefs::of(&txn.records, id, &inode, usize::MAX)?.iter().map(|(dir, _)| *dir));
        }
    }
    Ok(all)
}

/// The directory of a seal that covers the inode.
pub(in crate::namespace) fn covering(txn: &mut Txn<'_>, id: InodeId) -> Result<Option<InodeId>, ViewError> {
    let seals = all(&txn.records)?;
    if seals.0.is_empty() { Ok(None) } else { first_above(txn, &seals, id) }
}

fn first_above(txn: &mut Txn<'_>, seals: &MirrorSeals, id: InodeId) -> Result<Option<InodeId>, ViewError> {
    Ok(with_all_above(txn, vec![id])?.into_iter().find(|dir| seals.0.contains_key(dir)))
}

/// The directories of the seals over the names of an inode. `None` stands for the names outside all seals.
pub(in crate::namespace) fn over_names(
    txn: &mut Txn<'_>,
    seals: &MirrorSeals,
    id: InodeId,
) -> Result<BTreeSet<Option<InodeId>>, ViewError> {
    let places = match txn.any_inode(id)?.filter(|inode| backrefs::has_several(inode)).cloned() {
        Some(file) => {
            backrefs::of(&txn.records, id, &file, usize::MAX)?.iter().map(|(dir, _)| *dir).collect()
        }
        None => BTreeSet::from([id]),
    };
    places.into_iter().map(|place| first_above(txn, seals, place)).collect()
}

/// Seals a directory, or lifts its seal. A new seal raises the epoch, at which clients forget what they know
/// of seals.
pub(in crate::namespace) fn set(txn: &mut Txn<'_>, dir: InodeId, is_sealed: bool) -> Result<(), ViewError> {
    let mut seals = all(&txn.records)?;
    if seals.0.contains_key(&dir) == is_sealed {
        return Ok(());
    }
    if is_sealed {
        seals.0.insert(dir, None);
        let superblock = txn.founded()?;
        superblock.epoch = superblock.epoch.next();
    } else {
        seals.0.remove(&dir);
    }
    if seals.0.is_empty() { txn.records.delete(MIRROR_SEALS) } else { txn.records.put(MIRROR_SEALS, &seals) }
}

/// Lets `session`, and no other one, change a sealed directory.
pub(in crate::namespace) fn admit_writer(
    records: &Overlay<'_>,
    dir: InodeId,
    session: SessionId,
) -> Result<(), ViewError> {
    let mut seals = all(records)?;
    seals.0.insert(dir, Some(session));
    records.put(MIRROR_SEALS, &seals)
}

/// True if `session` writes for a mirror, and both directories lie in its end.
pub(in crate::namespace) fn is_writer_of_both(
    txn: &mut Txn<'_>,
    session: SessionId,
    [one, other]: [InodeId; 2],
) -> Result<bool, ViewError> {
    let Some(end) = covering(txn, one)? else { return Ok(false) };
    Ok(is_writer(&txn.records, end, session)? && covering(txn, other)? == Some(end))
}

pub(in crate::namespace) fn is_writer(
    view: &dyn View,
    dir: InodeId,
    session: SessionId,
) -> Result<bool, ViewError> {
    Ok(all(view)?.0.get(&dir) == Some(&Some(session)))
}

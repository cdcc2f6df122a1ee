//! Reads the ends of mirrors.
//!
//! Holds: each round of an end is a snapshot of its directory. An end has a seal unless it is a source.
//! Not here: how they change (`mirrors`).

use super::records::{MIRROR, snapshot_key};
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::inodes::mirror_seals;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Record, read};
use crate::namespace::store::view::page;
use crate::namespace::{Txn, View, ViewError};
use crate::types::InodeId;
use crate::types::mirrors::{MirrorEnd, MirrorRole};
use crate::types::snapshots::Snapshot;

pub(super) fn of(view: &dyn View, dir: InodeId) -> Result<Option<MirrorEnd>, ViewError> {
    read(view, &keys::one(MIRROR, dir.0))
}

pub(super) fn all(view: &dyn View) -> Result<Vec<MirrorEnd>, ViewError> {
    page(view, &Range::prefix(&[MIRROR]), usize::MAX)?.iter().map(|(_, end)| MirrorEnd::decode(end)).collect()
}

/// The ends whose trees contain an inode.
pub(super) fn at_or_above(txn: &mut Txn<'_>, id: InodeId) -> Result<Vec<MirrorEnd>, ViewError> {
    let mut found = Vec::new();
    for dir in mirror_seals::with_all_above(txn, vec![id])? {
        found.extend(of(&txn.records, dir)?);
    }
    Ok(found)
}

/// The snapshot for which [`MirrorEnd::LATEST`] stands in a directory.
pub(super) fn complete_number(view: &dyn View, dir: InodeId) -> Result<Option<u32>, ViewError> {
    Ok(of(view, dir)?.and_then(|end| end.complete().map(|round| round.number)))
}

/// True if a snapshot is a round of a mirror.
pub(super) fn needs(view: &dyn View, snapshot: &Snapshot) -> Result<bool, ViewError> {
    let end = of(view, snapshot.dir)?;
    Ok(end.is_some_and(|end| end.rounds.iter().any(|round| round.number == snapshot.number)))
}

/// Reports each end that its snapshots or the seals contradict.
pub(super) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let mut sealed = Vec::new();
    for end in all(check.view)? {
        let dir = end.dir;
        for round in &end.rounds {
            let snapshot = read::<Snapshot>(check.view, &snapshot_key(round.number))?;
            let exists = snapshot.is_some_and(|one| (one.dir, one.id) == (dir, round.id));
            hold!(check, exists, "the mirror of directory {dir} lacks its snapshot {}", round.number);
        }
        let is_whole = end.complete_id.is_none() || end.complete().is_some_and(|round| !round.lacks_files());
        hold!(check, is_whole, "the mirror of directory {dir} lacks its complete round");
        sealed.extend((end.role != MirrorRole::Source).then_some(dir));
    }
    let seals = mirror_seals::all(check.view)?.0;
    hold!(check, seals.keys().eq(&sealed), "the mirrors {sealed:?} are sealed, but the seals are {seals:?}");
    Ok(())
}

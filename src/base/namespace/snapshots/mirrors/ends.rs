//! Stores the ends of mirrors with their seals, and removes the snapshots that they no longer need.

use std::collections::BTreeSet;

use crate::namespace::inodes::mirror_seals;
use crate::namespace::snapshots::records::{MIRROR, snapshot_key};
use crate::namespace::snapshots::{mirror_ends, updates};
use crate::namespace::store::keys;
use crate::namespace::store::records::read;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, ViewError};
use crate::types::mirrors::{MirrorEnd, MirrorRole, MirrorRound};
use crate::types::snapshots::Snapshot;

/// Stores an end, and removes the snapshots of all rounds but the `needed` ones. Those that somebody reads
/// stay rounds for now.
pub(super) fn store(txn: &mut Txn<'_>, end: &mut MirrorEnd, needed: &BTreeSet<u32>) -> Step<()> {
    let unneeded = removable(txn, end.rounds.iter().rev().filter(|round| !needed.contains(&round.number)))?;
    let mut expired = Vec::from_iter(&unneeded);
    updates::spare_those_in_use(txn, end.dir, &mut expired)?;
    let is_in = |round: &MirrorRound, one: &Snapshot| one.number == round.number;
    end.rounds.retain(|round| {
        let is_in_use =
            unneeded.iter().any(|one| is_in(round, one)) && !expired.iter().any(|one| is_in(round, one));
        needed.contains(&round.number) || is_in_use
    });
    if mirror_ends::of(&txn.records, end.dir)?.as_ref() != Some(&*end) {
        txn.records.put(&keys::one(MIRROR, end.dir.0), &*end)?;
    }
    mirror_seals::set(txn, end.dir, end.role != MirrorRole::Source)?;
    expired.into_iter().try_for_each(|snapshot| updates::remove(&txn.records, snapshot))
}

/// Gives an end the present path of its directory. That of a removed source stays, to tell of that trouble.
pub(in crate::namespace::snapshots) fn follow_path(
    txn: &mut Txn<'_>,
    end: &mut MirrorEnd,
) -> Result<(), ViewError> {
    if txn.any_inode(end.dir)?.is_some_and(|inode| inode.nlink > 0) {
        end.path = updates::path_of(txn, end.dir)?;
    }
    Ok(())
}

/// Removes an end with its seal and its snapshots.
pub(super) fn remove(txn: &mut Txn<'_>, end: &MirrorEnd) -> Step<()> {
    txn.records.delete(&keys::one(MIRROR, end.dir.0))?;
    mirror_seals::set(txn, end.dir, false)?;
    removable(txn, end.rounds.iter())?.iter().try_for_each(|snapshot| updates::remove(&txn.records, snapshot))
}

/// The snapshots of those rounds that are neither kept nor held.
fn removable<'r>(
    txn: &Txn<'_>,
    rounds: impl Iterator<Item = &'r MirrorRound>,
) -> Result<Vec<Snapshot>, ViewError> {
    let mut found = Vec::new();
    for round in rounds.filter(|round| !round.is_kept) {
        found.extend(read::<Snapshot>(&txn.records, &snapshot_key(round.number))?.filter(|one| !one.is_held));
    }
    Ok(found)
}

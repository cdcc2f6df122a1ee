//! Keeps the sums of every directory, user and group.
//!
//! Each inode has a [`Charge`], which follows from its records. Holds: the sums of an account are the charges
//! of its inodes below `State::counted_below`. A change costs one record for each directory above it, and so
//! does the move of a whole tree.

use std::collections::{BTreeMap, BTreeSet};

use super::super::policies::NO_DIR;
use super::super::store::records::{Inode, read};
use super::super::store::view::corrupt;
use super::super::txn::{Before, Overlay};
use super::super::{Txn, ViewError};
use super::records::{self, LOOSE, Loose, SUMS, State, Sums, account_key, key};
use crate::types::space::{Account, SpaceUpdate};
use crate::types::{FileKind, InodeId, ROOT_INODE};

/// Only a damaged state, in which directories form a cycle, has a longer way to the root.
const DEPTH_MAX: usize = 1 << 24;

/// The directory of an inode's first name.
pub(super) fn place(id: InodeId, inode: &Inode) -> Option<InodeId> {
    Some(inode.parent).filter(|dir| inode.nlink > 0 && id != ROOT_INODE && *dir != NO_DIR)
}

/// What an inode adds to which accounts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    dir: Option<InodeId>,
    owners: [Account; 2],
    sums: Sums,
}

impl Charge {
    pub(super) fn of(id: InodeId, inode: &Inode, loose: Option<Loose>) -> Option<Self> {
        let (dir, sums) = if inode.nlink == 0 {
            let used = inode.used.checked_sub(loose?.uncounted).filter(|used| *used > 0)?;
            (loose?.dir, Sums { used: used.into(), ..Sums::default() })
        } else if inode.is_dir() {
            (place(id, inode), Sums { dirs: 1, ..Sums::default() })
        } else {
            (place(id, inode), Sums { used: inode.used.into(), size: inode.size.into(), files: 1, dirs: 0 })
        };
        Some(Self { dir, owners: [Account::User(inode.uid), Account::Group(inode.gid)], sums })
    }
}

/// `from` and the directories above it, the nearest first. The way ends early at a removed directory.
/// `earlier` has inodes that count in place of the present ones.
pub(super) fn way_up(
    txn: &mut Txn<'_>,
    earlier: Option<&Before>,
    mut from: Option<InodeId>,
) -> Result<Vec<InodeId>, ViewError> {
    let mut way = Vec::new();
    while let Some(id) = from {
        let dir = match earlier.and_then(|before| before.inodes.get(&id)) {
            Some(old) => old.as_ref(),
            None => txn.any_inode(id)?,
        };
        let Some(dir) = dir else { break };
        if way.len() == DEPTH_MAX {
            return Err(corrupt(format!("directory {id} is not below the root")));
        }
        from = place(id, dir);
        way.push(id);
    }
    Ok(way)
}

/// The directories with a quota on the way up, the nearest first.
pub(super) fn limited(txn: &mut Txn<'_>, from: Option<InodeId>) -> Result<Vec<InodeId>, ViewError> {
    let mut found = Vec::new();
    for dir in way_up(txn, None, from)? {
        found.extend(records::has_limit(&txn.records, Account::Dir(dir))?.then_some(dir));
    }
    Ok(found)
}

/// Differences of sums that are not stored yet.
#[derive(Default)]
pub(super) struct Moves {
    pub(super) sums: BTreeMap<Account, Sums>,
    /// The part of `sums` that comes from files which have lost a name and now count under another one. No
    /// quota refuses a removal.
    pub(super) excused: BTreeMap<Account, Sums>,
    loose: Vec<(InodeId, Option<Loose>)>,
}

impl Moves {
    /// What follows from the writes of one change.
    pub(super) fn of(txn: &mut Txn<'_>, before: &Before, counted_below: InodeId) -> Result<Self, ViewError> {
        let (mut moves, mut gains, mut trees) = (Self::default(), Vec::new(), BTreeMap::new());
        for (&id, old) in &before.inodes {
            let now = txn.any_inode(id)?.cloned();
            let (old, now) = (old.as_ref(), now.as_ref());
            let places = [old, now].map(|inode| inode.and_then(|inode| place(id, inode)));
            if old.is_some_and(Inode::is_dir) && places[0] != places[1] {
                trees.insert(id, places);
            }
            let (was_loose, is_loose) = moves.follow_loose(txn, id, old, now)?;
            let lost = old.and_then(|old| Charge::of(id, old, was_loose));
            let gained = now.and_then(|now| Charge::of(id, now, is_loose));
            if id >= counted_below || lost == gained {
                continue;
            }
            let is_excused =
                old.zip(now).is_some_and(|(old, now)| !now.is_dir() && (1..old.nlink).contains(&now.nlink));
            if let Some(lost) = lost {
                moves.charge(txn, Some(before), Charge { sums: -lost.sums, ..lost }, is_excused)?;
            }
            gains.extend(gained.map(|gained| (gained, is_excused)));
        }
        moves.move_trees(txn, before, &trees)?;
        for (gained, is_excused) in gains {
            moves.charge(txn, None, gained, is_excused)?;
        }
        Ok(moves)
    }

    /// The [`Loose`] of an inode before and after the change.
    fn follow_loose(
        &mut self,
        txn: &mut Txn<'_>,
        id: InodeId,
        old: Option<&Inode>,
        now: Option<&Inode>,
    ) -> Result<(Option<Loose>, Option<Loose>), ViewError> {
        let is_loose = |inode: &&Inode| inode.nlink == 0 && inode.kind == FileKind::File;
        let was = if old.filter(is_loose).is_some() { read(&txn.records, &key(LOOSE, id.0))? } else { None };
        let is = match now.filter(is_loose) {
            None => None,
            Some(_) if was.is_some() => was,
            Some(file) => {
                let dir = old.and_then(|old| place(id, old)).unwrap_or(file.parent);
                let dir = limited(txn, Some(dir))?.first().copied();
                let uncounted = old.map_or(0, |old| old.used);
                (dir.is_some() || file.used > uncounted).then_some(Loose { dir, uncounted })
            }
        };
        self.loose.extend((is != was).then_some((id, is)));
        Ok((was, is))
    }

    pub(super) fn charge(
        &mut self,
        txn: &mut Txn<'_>,
        earlier: Option<&Before>,
        charge: Charge,
        is_excused: bool,
    ) -> Result<(), ViewError> {
        for account in way_up(txn, earlier, charge.dir)?.into_iter().map(Account::Dir).chain(charge.owners) {
            *self.sums.entry(account).or_default() += charge.sums;
            if is_excused {
                *self.excused.entry(account).or_default() += charge.sums;
            }
        }
        Ok(())
    }

    /// Takes the sums of trees from their old places to their new ones. All are cut off first, because one
    /// may lie inside another.
    fn move_trees(
        &mut self,
        txn: &mut Txn<'_>,
        before: &Before,
        trees: &BTreeMap<InodeId, [Option<InodeId>; 2]>,
    ) -> Result<(), ViewError> {
        let mut cut = BTreeSet::new();
        for leaves in [true, false] {
            for (&tree, &[from, to]) in trees {
                let sums = self.total(&txn.records, Account::Dir(tree))?;
                let (way, sums) = if leaves {
                    cut.insert(tree);
                    (way_up(txn, Some(before), from)?, -sums)
                } else {
                    cut.remove(&tree);
                    (way_up(txn, None, to)?, sums)
                };
                for dir in way.split_inclusive(|dir| cut.contains(dir)).next().unwrap_or_default() {
                    *self.sums.entry(Account::Dir(*dir)).or_default() += sums;
                }
            }
        }
        Ok(())
    }

    /// The sums of an account with these moves.
    pub(super) fn total(&self, records: &Overlay<'_>, account: Account) -> Result<Sums, ViewError> {
        let mut total: Sums = records::of(records, SUMS, account)?;
        total += self.sums.get(&account).copied().unwrap_or_default();
        Ok(total)
    }

    pub(super) fn store(self, records: &Overlay<'_>) -> Result<(), ViewError> {
        for (account, more) in self.sums.into_iter().filter(|(_, more)| *more != Sums::default()) {
            records::change(records, &account_key(SUMS, account), |sums: &mut Sums| *sums += more)?;
        }
        self.loose.into_iter().try_for_each(|(id, loose)| match loose {
            Some(loose) => records.put(&key(LOOSE, id.0), &loose),
            None => records.delete(&key(LOOSE, id.0)),
        })
    }

    /// Adds an inode that the sums do not include yet.
    pub(super) fn count(&mut self, txn: &mut Txn<'_>, id: InodeId, inode: &Inode) -> Result<(), ViewError> {
        let loose = if inode.nlink == 0 { read(&txn.records, &key(LOOSE, id.0))? } else { None };
        Charge::of(id, inode, loose).map_or(Ok(()), |charge| self.charge(txn, None, charge, false))
    }
}

/// Adds the next inodes to the sums.
pub(super) fn count_more(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    let from = State::of(&txn.records)?.counted_below;
    let (ids, mut moves) = (txn.inodes_from(from, SpaceUpdate::LIST_MAX)?, Moves::default());
    for id in &ids {
        let inode = txn.named(*id)?;
        moves.count(txn, *id, &inode)?;
    }
    moves.store(&txn.records)?;
    let next = ids.get(SpaceUpdate::LIST_MAX - 1).map_or(InodeId(u64::MAX), |last| last.next());
    State::change(&txn.records, |state| state.counted_below = next)
}

//! Keeps the sums of every directory, user and group.
//!
//! Each inode has a [`Charge`], which follows from its records. Holds: the sums of an account are the charges
//! of its inodes below `SpaceState::counted_below`. A change costs one record for each directory above it,
//! and so does the move of a whole tree.

use std::collections::{BTreeMap, BTreeSet};

use super::attributes::{self, XattrDelta};
use super::charges::{Charge, limited, place, way_up};
use super::cross_quota_links::{self, Growth};
use super::records::{self, LOOSE, Loose, SUMS, SpaceState, UsageSums, account_key, key};
use crate::namespace::inodes::backrefs;
use crate::namespace::store::keys;
use crate::namespace::store::records::{DirSlot, Inode, Record, read};
use crate::namespace::store::version_records::{is_in_history, is_in_history_by};
use crate::namespace::txn::{Before, Overlay};
use crate::namespace::{Txn, View, ViewError};
use crate::types::space::{Account, SpaceUpdate};
use crate::types::{FileKind, InodeId};

/// The names that a change has made (true) and removed, by inode and directory.
fn namings(records: &Overlay<'_>, before: &Before) -> Result<Vec<(InodeId, InodeId, bool)>, ViewError> {
    let inode_in = |slot: Option<&bytes::Bytes>| {
        slot.map_or(Ok(None), |slot| DirSlot::decode(slot).map(|slot| slot.entry.map(|entry| entry.inode)))
    };
    let mut all = Vec::new();
    for (key, old) in before.records.iter().filter(|(key, _)| key[0] == keys::DENTRY) {
        let old = inode_in(old.as_ref())?;
        let now = inode_in(records.get(key)?.as_ref())?;
        if let Some(dir) = keys::subject(key)
            && old != now
        {
            all.extend(
                old.map(|inode| (inode, dir, false)).into_iter().chain(now.map(|inode| (inode, dir, true))),
            );
        }
    }
    Ok(all)
}

/// Whether an inode is a noncurrent version or a marker, before and after a change.
fn in_history(
    records: &Overlay<'_>,
    before: &Before,
    id: InodeId,
    inodes: [Option<&Inode>; 2],
) -> Result<(bool, bool), ViewError> {
    let [was_nameless, is_nameless] = inodes.map(|inode| inode.is_some_and(|inode| inode.nlink == 0));
    Ok((
        was_nameless && is_in_history_by(id, |key| before.had(records, key))?,
        is_nameless && is_in_history(records, id)?,
    ))
}

/// Differences of sums that are not stored yet.
#[derive(Default)]
pub(super) struct Moves {
    pub(super) sums: BTreeMap<Account, UsageSums>,
    /// The growth of linked sums, which is stored already.
    linked: Growth,
    /// The growth that no quota refuses, because it only counts what was there: a file that has lost a name
    /// and now counts under another one, or links and attributes from before format level 5.
    excused: BTreeMap<Account, UsageSums>,
    /// The accounts under which older inodes have come.
    pub(super) entered: BTreeSet<Account>,
    loose: Vec<(InodeId, Option<Loose>)>,
}

impl Moves {
    /// What follows from the writes of one change. Writes the records of attributes and link charges.
    pub(super) fn of(txn: &mut Txn<'_>, before: &Before, state: &SpaceState) -> Result<Self, ViewError> {
        let mut moves = Self::default();
        let mut gains = Vec::new();
        let mut trees = BTreeMap::new();
        let has_accounts = records::has_accounts(&txn.records)?;
        let mut named = None;
        for (&id, old) in &before.inodes {
            let was = old.as_ref().map_or(Ok(0), |old| attributes::counted(&txn.records, id, old))?;
            let counted = if has_accounts {
                attributes::follow(&txn.records, before, id, was)?
            } else {
                XattrDelta::default()
            };
            let [old, now] =
                [(old.clone(), was), (txn.any_inode(id)?.cloned(), counted.now)].map(|(inode, more)| {
                    inode.map(|inode| Inode { used: inode.used.saturating_add(more), ..inode })
                });
            let old = old.as_ref();
            let now = now.as_ref();
            let places = [old, now].map(|inode| inode.and_then(|inode| place(id, inode)));
            if old.is_some_and(Inode::is_dir) && places[0] != places[1] {
                trees.insert(id, places);
            }
            let (was_version, is_version) = in_history(&txn.records, before, id, [old, now])?;
            let linked = if is_version { None } else { now };
            let (was_loose, is_loose) = moves.follow_loose(txn, id, old, linked)?;
            let lost = old.and_then(|old| Charge::of(id, old, was_loose, was_version));
            let gained = now.and_then(|now| Charge::of(id, now, is_loose, is_version));
            if let (true, Some(old), Some(now)) = (has_accounts, old, now) {
                if backrefs::has_several(old) || backrefs::has_several(now) {
                    let named = match &mut named {
                        Some(named) => named,
                        none => none.insert(namings(&txn.records, before)?),
                    };
                    moves.follow_links(txn, before, (id, now), [lost, gained], named)?;
                }
                if old.nlink > 0 || now.claims().next().is_some() {
                    // A file without a name lies under its quotas even while it adds nothing to them.
                    let idle = was_loose.map(|loose| Charge {
                        dir: loose.dir,
                        owner: (old.uid, old.gid),
                        sums: UsageSums::default(),
                    });
                    moves.note_entered(txn, before, lost.or(idle), gained)?;
                }
                moves.excuse_attributes(txn, id, gained, counted.older)?;
            }
            if id >= state.counted_below || lost == gained {
                continue;
            }
            let is_excused = !has_accounts
                && old
                    .zip(now)
                    .is_some_and(|(old, now)| !now.is_dir() && (1..old.nlink).contains(&now.nlink));
            if let Some(lost) = lost {
                moves.charge(txn, Some(before), Charge { sums: -lost.sums, ..lost }, is_excused)?;
            }
            gains.extend(gained.map(|gained| (gained, is_excused)));
        }
        moves.move_trees(txn, before, &trees)?;
        for (gained, is_excused) in gains {
            moves.charge(txn, None, gained, is_excused)?;
        }
        if has_accounts {
            for (tree, places) in trees {
                moves.follow_tree(txn, tree, places)?;
            }
        }
        Ok(moves)
    }

    /// Keeps the shares of a file with several names. Only a quota that a name enters may refuse the file.
    fn follow_links(
        &mut self,
        txn: &mut Txn<'_>,
        before: &Before,
        (id, file): (InodeId, &Inode),
        [lost, gained]: [Option<Charge>; 2],
        named: &[(InodeId, InodeId, bool)],
    ) -> Result<(), ViewError> {
        let mut linked_in = cross_quota_links::linked_in(&txn.records, id)?;
        let gained = gained.unwrap_or_default();
        if named.iter().any(|(inode, ..)| *inode == id) {
            let mut left = BTreeSet::new();
            let mut entered = BTreeSet::new();
            for &(_, dir, comes) in named.iter().filter(|(inode, ..)| *inode == id) {
                if comes { &mut entered } else { &mut left }.extend(limited(txn, Some(dir))?);
            }
            let mut counted =
                std::mem::replace(&mut linked_in, cross_quota_links::due_dirs(txn, id, file, &entered)?);
            counted.extend(way_up(txn, Some(before), lost.and_then(|lost| lost.dir))?);
            for dir in limited(txn, gained.dir)?.iter().chain(&linked_in).filter(|dir| !counted.contains(dir))
            {
                self.entered.insert(Account::Dir(*dir));
                if !entered.contains(dir) || left.contains(dir) {
                    *self.excused.entry(Account::Dir(*dir)).or_default() += gained.sums;
                }
            }
        }
        cross_quota_links::store(txn, id, gained.sums, &linked_in, &mut self.linked)
    }

    /// Recounts the link charges in a tree that has moved between quotas. A recount that still runs might
    /// miss a tree that moves, so that is recounted too.
    fn follow_tree(
        &mut self,
        txn: &mut Txn<'_>,
        tree: InodeId,
        [from, to]: [Option<InodeId>; 2],
    ) -> Result<(), ViewError> {
        if from.is_none() || to.is_none() {
            return Ok(());
        }
        let left = limited(txn, from)?;
        let entered = limited(txn, to)?;
        if left != entered || cross_quota_links::is_recounting(&txn.records)? {
            for (dir, more) in cross_quota_links::recount(txn, tree)? {
                if entered.contains(&dir) && !left.contains(&dir) {
                    *self.linked.entry(dir).or_default() += more;
                }
            }
        }
        Ok(())
    }

    fn note_entered(
        &mut self,
        txn: &mut Txn<'_>,
        before: &Before,
        lost: Option<Charge>,
        gained: Option<Charge>,
    ) -> Result<(), ViewError> {
        let payer = |charge: Charge| (charge.dir, charge.owner);
        let Some(gained) = gained.filter(|gained| lost.map(payer) != Some(payer(*gained))) else {
            return Ok(());
        };
        let left = lost.map(|lost| lost.accounts(txn, Some(before))).transpose()?;
        let left = BTreeSet::from_iter(left.into_iter().flatten());
        self.entered
            .extend(gained.accounts(txn, None)?.into_iter().filter(|account| !left.contains(account)));
        Ok(())
    }

    fn excuse_attributes(
        &mut self,
        txn: &mut Txn<'_>,
        id: InodeId,
        charge: Option<Charge>,
        bytes: u64,
    ) -> Result<(), ViewError> {
        let Some(charge) = charge else { return Ok(()) };
        if bytes == 0 {
            return Ok(());
        }
        let linked_in = cross_quota_links::linked_in(&txn.records, id)?.into_iter().map(Account::Dir);
        for account in charge.accounts(txn, None)?.into_iter().chain(linked_in) {
            self.excused.entry(account).or_default().used += i128::from(bytes);
        }
        Ok(())
    }

    /// By how much the change has made each account grow, as far as a quota may refuse that.
    pub(super) fn growth(&self) -> BTreeMap<Account, UsageSums> {
        let mut growth = self.sums.clone();
        let linked = self.linked.iter().map(|(dir, more)| (Account::Dir(*dir), *more));
        for (account, more) in linked.chain(self.excused.iter().map(|(account, more)| (*account, -*more))) {
            *growth.entry(account).or_default() += more;
        }
        growth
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
        for account in charge.accounts(txn, earlier)? {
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
                let mut sums: UsageSums = records::of(&txn.records, SUMS, Account::Dir(tree))?;
                sums += self.sums.get(&Account::Dir(tree)).copied().unwrap_or_default();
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

    /// All that counts in an account with these moves.
    pub(super) fn total(&self, records: &Overlay<'_>, account: Account) -> Result<UsageSums, ViewError> {
        let mut total = records::total(records, account)?;
        total += self.sums.get(&account).copied().unwrap_or_default();
        Ok(total)
    }

    pub(super) fn store(self, records: &Overlay<'_>) -> Result<(), ViewError> {
        for (account, more) in self.sums.into_iter().filter(|(_, more)| *more != UsageSums::default()) {
            records::change(records, &account_key(SUMS, account), |sums: &mut UsageSums| *sums += more)?;
        }
        self.loose.into_iter().try_for_each(|(id, loose)| match loose {
            Some(loose) => records.put(&key(LOOSE, id.0), &loose),
            None => records.delete(&key(LOOSE, id.0)),
        })
    }

    /// Adds an inode that the sums do not include yet.
    pub(super) fn count(&mut self, txn: &mut Txn<'_>, id: InodeId, inode: &Inode) -> Result<(), ViewError> {
        let charge = Charge::stored(&txn.records, id, inode.clone())?;
        charge.map_or(Ok(()), |charge| self.charge(txn, None, charge, false))
    }
}

/// Ends the charge of a file without a name.
pub(super) fn discharge(txn: &mut Txn<'_>, id: InodeId) -> Result<(), ViewError> {
    let file = txn.named(id)?;
    let mut moves = Moves::default();
    let Some(charge) = Charge::stored(&txn.records, id, file.clone())? else { return Ok(()) };
    if id < SpaceState::of(&txn.records)?.counted_below {
        moves.charge(txn, None, Charge { sums: -charge.sums, ..charge }, false)?;
    }
    let uncounted = attributes::add(&txn.records, id, file)?.used;
    moves.loose.push((id, Some(Loose { dir: charge.dir, uncounted })));
    moves.store(&txn.records)
}

/// Adds the next inodes to the sums.
pub(super) fn count_more(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    let from = SpaceState::of(&txn.records)?.counted_below;
    let ids = txn.inodes_from(from, SpaceUpdate::LIST_MAX)?;
    let mut moves = Moves::default();
    for id in &ids {
        let inode = txn.named(*id)?;
        moves.count(txn, *id, &inode)?;
    }
    moves.store(&txn.records)?;
    let next = ids.get(SpaceUpdate::LIST_MAX - 1).map_or(InodeId(u64::MAX), |last| last.next());
    SpaceState::change(&txn.records, |state| state.counted_below = next)
}

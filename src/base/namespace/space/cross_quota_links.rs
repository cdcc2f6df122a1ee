//! Files with names under several quotas, from format level 5 on.
//!
//! The sums count a file in the directory of one name. In every other quota above one of its names, the file
//! is *linked*, and has a *link charge* there. So each quota counts each file once.
//! Holds: the linked sums of a directory are the sum of its link charges, which follow the names at once.
//! After a tree has moved between quotas, or a quota has come or gone, a *recount* visits the files below.

use std::collections::{BTreeMap, BTreeSet};

use super::charges::{self, Charge};
use super::records::{self, LINK_CHARGE, LINKED, RECOUNT, Recount, UsageSums, key};
use crate::namespace::inodes::backrefs;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{DirSlot, Inode, Record};
use crate::namespace::store::view::page;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{Cookie, FileKind, InodeId};

/// Most names of one file that a change looks at. A file with more may stay linked in a quota that it has
/// left.
const BACKREFS_MAX: usize = 256;
/// The names that one command of a recount visits: a few milliseconds.
const RECOUNT_STEP: usize = if cfg!(test) { 6 } else { 1024 };

/// By how much the linked sums of some directories have grown.
pub(super) type Growth = BTreeMap<InodeId, UsageSums>;

/// The directories in which a file is linked.
pub(super) fn linked_in(view: &dyn View, file: InodeId) -> Result<BTreeSet<InodeId>, ViewError> {
    Ok(link_charges(view, file)?.into_keys().collect())
}

fn link_charges(view: &dyn View, file: InodeId) -> Result<BTreeMap<InodeId, UsageSums>, ViewError> {
    let all = records::page::<UsageSums>(view, &key(LINK_CHARGE, file.0), None, usize::MAX)?;
    all.into_iter().map(|(key, charge)| Ok((InodeId(records::last(&key)?), charge))).collect()
}

/// The directories in which a file should be linked. It has just got names below those in `entered`.
pub(super) fn due_dirs(
    txn: &mut Txn<'_>,
    id: InodeId,
    file: &Inode,
    entered: &BTreeSet<InodeId>,
) -> Result<BTreeSet<InodeId>, ViewError> {
    let mut due = BTreeSet::new();
    if !backrefs::has_several(file) {
        return Ok(due);
    }
    let refs = backrefs::of(&txn.records, id, file, BACKREFS_MAX + 1)?;
    if refs.len() > BACKREFS_MAX {
        due.extend(linked_in(&txn.records, id)?.union(entered));
    }
    for of_dir in refs.chunk_by(|a, b| a.0 == b.0) {
        due.extend(charges::limited(txn, Some(of_dir[0].0))?);
    }
    for home in charges::limited(txn, charges::place(id, file))? {
        due.remove(&home);
    }
    Ok(due)
}

/// Gives a file the link charge `sums` in each of `dirs`, and no other.
pub(super) fn store(
    txn: &Txn<'_>,
    file: InodeId,
    sums: UsageSums,
    dirs: &BTreeSet<InodeId>,
    growth: &mut Growth,
) -> Result<(), ViewError> {
    let old = link_charges(&txn.records, file)?;
    for &dir in dirs.iter().chain(old.keys().filter(|dir| !dirs.contains(dir))) {
        let charge = if dirs.contains(&dir) { sums } else { UsageSums::default() };
        let mut more = charge;
        more += -old.get(&dir).copied().unwrap_or_default();
        records::change(&txn.records, &key(&key(LINK_CHARGE, file.0), dir.0), |old: &mut UsageSums| {
            *old = charge
        })?;
        records::change(&txn.records, &key(LINKED, dir.0), |linked: &mut UsageSums| *linked += more)?;
        *growth.entry(dir).or_default() += more;
    }
    Ok(())
}

pub(super) fn is_recounting(view: &dyn View) -> Result<bool, ViewError> {
    Ok(!page(view, &Range::prefix(RECOUNT), 1)?.is_empty())
}

/// Begins a recount below `dir`. That of a small tree also ends here; the leader goes on with a large one.
pub(super) fn recount(txn: &mut Txn<'_>, dir: InodeId) -> Result<Growth, ViewError> {
    if page(&txn.records, &Range::prefix(&[keys::BACKREF]), 1)?.is_empty() {
        return Ok(Growth::new());
    }
    visit(txn, vec![(dir, Cookie(0))])
}

pub(super) fn recount_more(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    let mut dirs = Vec::new();
    for (key, Recount(after)) in records::page(&txn.records, RECOUNT, None, RECOUNT_STEP / 4)? {
        txn.records.delete(&key)?;
        dirs.push((InodeId(records::last(&key)?), after));
    }
    visit(txn, dirs).map(drop)
}

/// Visits the next names in and below `dirs`, and queues the rest.
fn visit(txn: &mut Txn<'_>, mut dirs: Vec<(InodeId, Cookie)>) -> Result<Growth, ViewError> {
    let mut left = RECOUNT_STEP;
    let mut growth = Growth::new();
    while left > 0
        && let Some((dir, after)) = dirs.pop()
    {
        let slots = page(&txn.records, &keys::dentries(dir).behind(&keys::dentry(dir, after)), left)?;
        if let Some((last, _)) = slots.get(left - 1) {
            dirs.push((dir, Cookie(records::last(last)?)));
        }
        left -= slots.len().max(1);
        for (_, slot) in slots {
            let Some(entry) = DirSlot::decode(&slot)?.entry else { continue };
            if entry.kind == FileKind::Dir {
                dirs.push((entry.inode, Cookie(0)));
            } else if let file = txn.named(entry.inode)?
                && backrefs::has_several(&file)
            {
                // A file with very many names may have its last one here.
                let here = charges::limited(txn, Some(dir))?.into_iter().collect();
                let due = due_dirs(txn, entry.inode, &file, &here)?;
                let sums = Charge::stored(&txn.records, entry.inode, file)?.unwrap_or_default().sums;
                store(txn, entry.inode, sums, &due, &mut growth)?;
            }
        }
    }
    for (dir, after) in dirs {
        let key = key(RECOUNT, dir.0);
        let queued = txn.records.get(&key)?.map(|bytes| Recount::decode(&bytes)).transpose()?;
        txn.records.put(&key, &Recount(queued.map_or(after, |queued| queued.0.min(after))))?;
    }
    Ok(growth)
}

//! Back references: the reverse index from an inode to its names. It exists from format level 4 on.
//!
//! An inode with one name has its [`Backref`] in its own record, which costs two bytes. A file with several
//! names has all backrefs in a table, and the directory of one of them as `parent`. `dentry` notes changed
//! names, and [`follow`] writes their backrefs after the operation.
//!
//! After an upgrade a crawl visits the dentries in the order of their keys.
//! Holds: exactly the names that the crawl has passed have backrefs.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::lookup::inode_of;
use super::policies::NO_DIR;
use crate::namespace::bounded_check::{Checker, Ledger, hold};
use crate::namespace::holders::writers;
use crate::namespace::store::records::{DirSlot, Inode, Record, read, records};
use crate::namespace::store::view::{corrupt, page, scan};
use crate::namespace::store::{keys, level_record};
use crate::namespace::txn::{Naming, Overlay};
use crate::namespace::{Txn, View, ViewError};
use crate::types::{Cookie, InodeId, Level, Name};

/// A directory, and the upper bits of a cookie. Among ten million names, 150 share these bits.
pub(in crate::namespace) type Backref = (InodeId, u16);

const HINT_SHIFT: u32 = 47;
/// The dentries that one command of the crawl visits: a few milliseconds.
const CRAWL_STEP: usize = if cfg!(test) { 3 } else { 1024 };

/// The first dentry that the crawl has not visited. The record is gone when the crawl is done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::namespace) struct Crawl(pub(in crate::namespace) InodeId, pub(in crate::namespace) Cookie);

records! { Crawl = "crawl of names"; }

/// The number of a file's names in one backref.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct NameCount(pub(in crate::namespace) u32);

records! { NameCount = "place of names"; }

impl Crawl {
    const DONE: Self = Self(InodeId(u64::MAX), Cookie(u64::MAX));

    /// None below format level 4.
    fn of(view: &dyn View) -> Result<Option<Self>, ViewError> {
        if level_record::level(view)?.0 < Level::SAFEGUARDS {
            return Ok(None);
        }
        Ok(Some(read(view, keys::CRAWL)?.unwrap_or(Self::DONE)))
    }

    fn at(key: &[u8]) -> Result<Self, ViewError> {
        let numbers = keys::first(key).zip(keys::second(key));
        numbers
            .map(|(dir, cookie)| Self(InodeId(dir), Cookie(cookie)))
            .ok_or_else(|| corrupt(format!("dentry key {key:02x?}")))
    }
}

/// True if all names have backrefs.
pub(in crate::namespace) fn are_known(view: &dyn View) -> Result<bool, ViewError> {
    Ok(Crawl::of(view)? == Some(Crawl::DONE))
}

fn hint(cookie: Cookie) -> u16 {
    u16::try_from(cookie.0 >> HINT_SHIFT).unwrap_or(u16::MAX)
}

pub(in crate::namespace) fn has_several(inode: &Inode) -> bool {
    inode.nlink > 1 && !inode.is_dir()
}

/// Up to `limit` backrefs of an inode.
pub(in crate::namespace) fn of(
    view: &dyn View,
    id: InodeId,
    inode: &Inode,
    limit: usize,
) -> Result<Vec<Backref>, ViewError> {
    if has_several(inode) {
        return listed(view, &keys::backrefs(id), limit);
    }
    Ok(Vec::from_iter(inode.hint.map(|hint| (inode.parent, hint))))
}

fn listed(view: &dyn View, range: &keys::Range, limit: usize) -> Result<Vec<Backref>, ViewError> {
    page(view, range, limit)?.iter().map(|(key, _)| backref_in(key)).collect()
}

pub(in crate::namespace) fn backref_in(key: &[u8]) -> Result<Backref, ViewError> {
    match (key.get(..17).and_then(keys::second), key.get(17..)) {
        (Some(dir), Some(&[high, low])) => Ok((InodeId(dir), u16::from_be_bytes([high, low]))),
        _ => Err(corrupt(format!("key {key:02x?} has a wrong length"))),
    }
}

/// The names in a backref that lead to the inode.
pub(in crate::namespace) fn at(
    view: &dyn View,
    id: InodeId,
    (dir, hint): Backref,
) -> Result<Vec<Name>, ViewError> {
    let [from, to] =
        [0, 1].map(|more| keys::dentry(dir, Cookie((u64::from(hint) + more) << HINT_SHIFT)).to_vec());
    let mut found = Vec::new();
    scan(view, &keys::Range { from, to }, |_, slot| {
        found.extend(DirSlot::decode(slot)?.entry.filter(|entry| entry.inode == id).map(|entry| entry.name));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The name of an inode that has exactly one.
pub(in crate::namespace) fn name_of(
    view: &dyn View,
    id: InodeId,
    inode: &Inode,
) -> Result<Option<Name>, ViewError> {
    inode.hint.map_or(Ok(None), |hint| Ok(at(view, id, (inode.parent, hint))?.pop()))
}

/// Writes the backrefs of the names that have come and gone since the last call.
pub(in crate::namespace) fn follow(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    let mut namings = txn.records.namings.take();
    // A holder leaves this to the servers, which run its updates again.
    if !namings.is_empty()
        && txn.records.is_authoritative
        && let Some(crawl) = Crawl::of(&txn.records)?
    {
        namings.sort_by_key(|naming| naming.inode);
        for of_inode in namings.chunk_by(|a, b| a.inode == b.inode) {
            follow_inode(txn, of_inode, crawl)?;
        }
    }
    namings.clear();
    txn.records.namings.replace(namings);
    Ok(())
}

fn follow_inode(txn: &mut Txn<'_>, namings: &[Naming], crawl: Crawl) -> Result<(), ViewError> {
    let id = namings[0].inode;
    let Some(inode) = txn.any_inode(id)? else { return Ok(()) };
    let parent = inode.parent;
    let own = inode.hint;
    let is_named = inode.nlink > 0;
    let has_several = has_several(inode);
    let mut known = namings.iter().filter(|naming| Crawl(naming.dir, naming.cookie) < crawl);
    let may_be_listed = own.is_none() && namings.iter().any(|naming| !naming.comes);
    let (parent, own) = if has_several || may_be_listed {
        if let Some(own) = own {
            count(&txn.records, id, (parent, own), true)?;
        }
        known.try_for_each(|naming| {
            count(&txn.records, id, (naming.dir, hint(naming.cookie)), naming.comes)
        })?;
        match listed(&txn.records, &keys::backrefs(id), 1)?.pop() {
            Some(last) if !has_several => {
                count(&txn.records, id, last, false)?;
                (last.0, Some(last.1))
            }
            first if is_named && has_left(&txn.records, id, parent, namings)? => {
                (first.map_or(NO_DIR, |(dir, _)| dir), None)
            }
            _ => (parent, None),
        }
    } else {
        known
            .rfind(|naming| naming.comes && is_named)
            .map_or((parent, None), |new| (new.dir, Some(hint(new.cookie))))
    };
    txn.with_inode(id, |inode| (inode.parent, inode.hint) = (parent, own))
}

/// True if the file needs another `parent`.
fn has_left(view: &dyn View, id: InodeId, parent: InodeId, namings: &[Naming]) -> Result<bool, ViewError> {
    let here = |comes| namings.iter().any(|naming| naming.dir == parent && naming.comes == comes);
    Ok(parent == NO_DIR
        || (here(false) && !here(true) && listed(view, &keys::backrefs_in(id, parent), 1)?.is_empty()))
}

fn count(records: &Overlay<'_>, id: InodeId, (dir, hint): Backref, comes: bool) -> Result<(), ViewError> {
    let key = keys::backref(id, dir, hint);
    match read::<NameCount>(records, &key)?.unwrap_or_default().0.saturating_add_signed(if comes {
        1
    } else {
        -1
    }) {
        0 => records.delete(&key),
        count => records.put(&key, &NameCount(count)),
    }
}

/// Visits the next dentries.
pub(in crate::namespace) fn crawl(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    let Some(Crawl(dir, cookie)) = read(&txn.records, keys::CRAWL)? else { return Ok(()) };
    let slots =
        page(&txn.records, &keys::all_dentries().starting(&keys::dentry(dir, cookie)), CRAWL_STEP + 1)?;
    for (key, slot) in slots.iter().take(CRAWL_STEP) {
        let (Crawl(dir, cookie), Some(entry)) = (Crawl::at(key)?, DirSlot::decode(slot)?.entry) else {
            continue;
        };
        follow_inode(txn, &[Naming { inode: entry.inode, dir, cookie, comes: true }], Crawl::DONE)?;
        // Claims and delegations of the older level have not entered their sessions.
        let Inode { claim, delegation, .. } = txn.named(entry.inode)?;
        claim
            .into_iter()
            .chain(delegation)
            .try_for_each(|(session, _)| writers::enter(&txn.records, session))?;
    }
    match slots.get(CRAWL_STEP) {
        Some((key, _)) => txn.records.put(keys::CRAWL, &Crawl::at(key)?),
        None => txn.records.delete(keys::CRAWL),
    }
}

/// The names that an inode's own record promises, until the check has seen them.
#[derive(Clone, Copy, Default)]
pub(in crate::namespace) struct ExpectedNames {
    own: Option<Backref>,
    parent: Option<InodeId>,
}

impl ExpectedNames {
    pub(in crate::namespace) fn of(inode: &Inode) -> Self {
        let own = inode.hint.map(|hint| (inode.parent, hint));
        Self { own, parent: has_several(inode).then_some(inode.parent) }
    }
}

/// Reports each backref that the dentries contradict.
pub(in crate::namespace) struct Verifier<'c> {
    check: &'c Checker<'c>,
    crawl: Crawl,
    surplus: Ledger<(InodeId, Backref), i64>,
}

impl<'c> Verifier<'c> {
    pub(in crate::namespace) fn new(check: &'c Checker<'c>) -> Result<Self, ViewError> {
        Ok(Self { check, crawl: Crawl::of(check.view)?.unwrap_or_default(), surplus: check.ledger() })
    }

    /// Counts a dentry of the inode `id`.
    pub(in crate::namespace) fn name(
        &mut self,
        id: InodeId,
        (dir, cookie): (InodeId, Cookie),
        expected: &mut ExpectedNames,
    ) -> Result<(), ViewError> {
        let backref = (dir, hint(cookie));
        expected.parent.take_if(|parent| *parent == dir);
        if Crawl(dir, cookie) < self.crawl && expected.own.take_if(|own| *own == backref).is_none() {
            self.surplus.add((id, backref), -1)?;
        }
        Ok(())
    }

    /// Takes what is still expected after all dentries of an inode.
    pub(in crate::namespace) fn unmet(
        &mut self,
        id: InodeId,
        expected: ExpectedNames,
    ) -> Result<(), ViewError> {
        let is_in_parent = expected.parent.is_none() || self.crawl != Crawl::DONE;
        hold!(self.check, is_in_parent, "inode {id} has no name in its parent");
        expected.own.map_or(Ok(()), |own| self.surplus.add((id, own), 1))
    }

    pub(in crate::namespace) fn finish(self) -> Result<(), ViewError> {
        let Self { check, mut surplus, .. } = self;
        check.each(&keys::Range::prefix(&[keys::BACKREF]), |key, count| {
            let id = InodeId(keys::first(key).unwrap_or_default());
            let is_linked = inode_of(check.view, id)?.as_ref().is_some_and(has_several);
            hold!(check, is_linked, "inode {id} is in the table of further names");
            surplus.add((id, backref_in(key)?), NameCount::decode(count)?.0.into())
        })?;
        surplus.unbalanced(|(id, (dir, _)), by| {
            check.report(format_args!("inode {id} miscounts its names in directory {dir} by {by}"));
            Ok(())
        })
    }
}

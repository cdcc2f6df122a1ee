//! The dentries of a directory, stored as a hash table with open addressing.
//!
//! A dentry is stored in a *slot*, whose key is (parent, cookie). The hash of a name gives its *home* cookie.
//! If the home slot is taken, the dentry goes into the next free slot (linear probing). The field `chain` of
//! a slot says how many of the following slots may hold names whose home is this slot. It is nearly always 0,
//! so a lookup of a missing name costs one read:
//!
//! ```text
//! cookie      h          h+1         h+2        h+3
//! slot     [a chain 2] [c chain 0]  [b]         (none)      home(a) = home(b) = h, home(c) = h+1
//! ```
//!
//! If a dentry is removed from a slot with `chain > 0`, a tombstone stays, because names further on are found
//! through it. Listings skip tombstones; they are deleted with their directory. Dentries never move, so a
//! listing can continue after any cookie although names were added and removed. With 63 bits of hash, a
//! directory needs billions of names for one collision; the tests use only a few bits.
//!
//! The hash has a random seed in each cluster, so only its clients can choose names that collide.

pub(super) mod sorted;

use self::sorted::{SortProgress, SortedTarget};
use super::store::keys;
use super::store::records::{DentryRecord, DirSlot, Superblock, read};
use super::txn::{Naming, Overlay, Step, Txn};
use super::{View, ViewError};
use crate::types::{Cookie, FileKind, FsError, InodeId, Name};

/// Cookies below this value are reserved: one for the start of a listing, one for `.` and one for `..`.
const COOKIE_MIN: u64 = 3;
/// Number of cookies: 63 bits, as the kernel and NFS need, without the reserved ones.
const COOKIE_COUNT: u64 = (1 << 63) - COOKIE_MIN;

/// The rule that turns names into home cookies.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashRule {
    seed: u64,
    bits: u8,
}

impl HashRule {
    pub(super) fn of(superblock: &Superblock) -> Self {
        Self { seed: superblock.hash_seed, bits: superblock.hash_bits.clamp(1, 63) }
    }

    /// The home cookie of a name.
    pub(super) fn home(self, name: &Name) -> Cookie {
        let hash =
            xxhash_rust::xxh3::xxh3_64_with_seed(name.as_bytes(), self.seed) >> (64 - u32::from(self.bits));
        Cookie(COOKIE_MIN + hash % COOKIE_COUNT)
    }
}

/// The cookie `steps` places after `home`. The count wraps around from the last cookie to the first.
pub(super) fn behind(home: Cookie, steps: u32) -> Cookie {
    Cookie(COOKIE_MIN + (home.0 - COOKIE_MIN + u64::from(steps)) % COOKIE_COUNT)
}

/// The dentry of `name` and its cookie.
pub(super) fn find(
    view: &dyn View,
    rule: HashRule,
    parent: InodeId,
    name: &Name,
) -> Result<Option<(Cookie, DentryRecord)>, ViewError> {
    let home = rule.home(name);
    let Some(slot) = read::<DirSlot>(view, &keys::dentry(parent, home))? else { return Ok(None) };
    let is_it = |slot: DirSlot| slot.entry.filter(|e| e.name == *name);
    let chain = slot.chain;
    if let Some(entry) = is_it(slot) {
        return Ok(Some((home, entry)));
    }
    for steps in 1..=chain {
        let cookie = behind(home, steps);
        if let Some(entry) = read::<DirSlot>(view, &keys::dentry(parent, cookie))?.and_then(is_it) {
            return Ok(Some((cookie, entry)));
        }
    }
    Ok(None)
}

impl Txn<'_> {
    /// The rule that turns names into cookies.
    pub(super) fn hash_rule(&mut self) -> Result<HashRule, ViewError> {
        Ok(HashRule::of(self.founded()?))
    }

    /// Looks up `name` in the directory `parent`. Returns the cookie and the dentry.
    pub(super) fn child(
        &mut self,
        parent: InodeId,
        name: &Name,
    ) -> Result<Option<(Cookie, DentryRecord)>, ViewError> {
        let rule = self.hash_rule()?;
        find(&self.records, rule, parent, name)
    }
}

/// A holder has no sorted names: the servers change them when they apply its batch.
fn is_sorted(records: &Overlay<'_>, parent: InodeId) -> Result<bool, ViewError> {
    Ok(records.is_authoritative && SortProgress::of(records, parent)?.is_some())
}

fn sort_in(records: &Overlay<'_>, parent: InodeId, entry: &DentryRecord) -> Result<(), ViewError> {
    if is_sorted(records, parent)? {
        records.put(&sorted::key(parent, entry), &SortedTarget(entry.inode))
    } else {
        Ok(())
    }
}

fn sort_out(records: &Overlay<'_>, parent: InodeId, entry: &DentryRecord) -> Result<(), ViewError> {
    if is_sorted(records, parent)? { records.delete(&sorted::key(parent, entry)) } else { Ok(()) }
}

/// Adds a dentry. The directory must not have a dentry of that name yet.
pub(super) fn insert(
    records: &Overlay<'_>,
    rule: HashRule,
    parent: InodeId,
    entry: DentryRecord,
) -> Step<()> {
    let home = rule.home(&entry.name);
    let home_key = keys::dentry(parent, home);
    let home_slot = match read::<DirSlot>(records, &home_key)? {
        Some(slot) if slot.entry.is_some() => slot,
        free => {
            note(records, entry.inode, parent, home, true);
            let chain = free.map_or(0, |tombstone| tombstone.chain);
            sort_in(records, parent, &entry)?;
            return Ok(records.put(&home_key, &DirSlot { chain, entry: Some(entry) })?);
        }
    };
    for steps in 1..=DirSlot::CHAIN_MAX {
        let key = keys::dentry(parent, behind(home, steps));
        let chain = match read::<DirSlot>(records, &key)? {
            Some(slot) if slot.entry.is_some() => continue,
            free => free.map_or(0, |tombstone| tombstone.chain),
        };
        note(records, entry.inode, parent, behind(home, steps), true);
        sort_in(records, parent, &entry)?;
        records.put(&key, &DirSlot { chain, entry: Some(entry) })?;
        if steps > home_slot.chain {
            records.put(&home_key, &DirSlot { chain: steps, ..home_slot })?;
        }
        return Ok(());
    }
    Err(FsError::NoSpace.into())
}

fn note(records: &Overlay<'_>, inode: InodeId, dir: InodeId, cookie: Cookie, comes: bool) {
    records.namings.borrow_mut().push(Naming { inode, dir, cookie, comes });
}

/// Removes the dentry at `cookie`.
pub(super) fn remove(records: &Overlay<'_>, parent: InodeId, cookie: Cookie) -> Result<(), ViewError> {
    let key = keys::dentry(parent, cookie);
    let slot = read::<DirSlot>(records, &key)?;
    if let Some(DirSlot { entry: Some(entry), .. }) = &slot {
        note(records, entry.inode, parent, cookie, false);
        sort_out(records, parent, entry)?;
    }
    match slot {
        Some(slot) if slot.chain > 0 => records.put(&key, &DirSlot { chain: slot.chain, entry: None }),
        _ => records.delete(&key),
    }
}

/// Makes the dentry at `cookie` lead to another inode.
pub(super) fn point(
    records: &Overlay<'_>,
    parent: InodeId,
    cookie: Cookie,
    inode: InodeId,
    kind: FileKind,
) -> Result<(), ViewError> {
    let key = keys::dentry(parent, cookie);
    if let Some(mut slot) = read::<DirSlot>(records, &key)?
        && let Some(entry) = &mut slot.entry
    {
        note(records, entry.inode, parent, cookie, false);
        note(records, inode, parent, cookie, true);
        sort_out(records, parent, entry)?;
        entry.inode = inode;
        entry.kind = kind;
        sort_in(records, parent, entry)?;
        records.put(&key, &slot)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::store::memory::MemoryView;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn probing_goes_round_the_end_and_spares_the_reserved_cookies() {
        let last = Cookie(COOKIE_MIN + COOKIE_COUNT - 1);
        assert_eq!(last.0, i64::MAX.unsigned_abs());
        assert_eq!(behind(last, 0), last);
        assert_eq!(behind(last, 1), Cookie(COOKIE_MIN));
        assert_eq!(behind(Cookie(COOKIE_MIN), 2), Cookie(COOKIE_MIN + 2));
        assert!(HashRule { seed: 7, bits: 63 }.home(&name("a")).0 >= COOKIE_MIN);
    }

    /// A lookup finds a name if and only if it exists, whatever was removed before. Every name here collides
    /// with half of the others.
    #[test]
    fn names_are_found_through_tombstones() {
        let rule = HashRule { seed: 3, bits: 1 };
        let view = MemoryView::default();
        let txn = Txn::new(&view);
        let records = &txn.records;
        let parent = InodeId(1);
        let names: Vec<Name> = (0..12).map(|i| name(&format!("n{i}"))).collect();
        let mut there = std::collections::BTreeSet::new();
        // Visit the 12 names in a fixed but mixed order. The strides 5 and 7 share no factor with 12.
        for round in 0..200usize {
            let n = &names[(round * 5 + round / 12 * 7 + round / 31) % 12];
            match find(records, rule, parent, n).unwrap() {
                Some((cookie, entry)) => {
                    assert!(there.remove(n));
                    assert_eq!(entry.name, *n);
                    remove(records, parent, cookie).unwrap();
                }
                None => {
                    let entry = DentryRecord { inode: InodeId(9), kind: FileKind::File, name: n.clone() };
                    assert!(insert(records, rule, parent, entry).is_ok());
                    assert!(there.insert(n.clone()));
                }
            }
            for n in &names {
                assert_eq!(
                    find(records, rule, parent, n).unwrap().is_some(),
                    there.contains(n),
                    "{n} in {round}"
                );
            }
        }
    }
}

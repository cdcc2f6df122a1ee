//! The invariants of the whole namespace.
//!
//! Tests check the invariants after every command; operators check them on a frozen copy of the state. The
//! check reads every record once. It keeps a summary of each inode, dentry and block in memory, some hundred
//! bytes each.
//!
//! What must hold:
//! - Every dentry leads to an inode of the kind that it names, and stands where a lookup of its name finds
//!   it.
//! - Link counts and directory sizes are exact.
//! - Every directory is in the tree below the root, has one dentry and knows its parent.
//! - An inode without a dentry is an orphan, or in the trash.
//! - Extents do not overlap, lie within their file and agree with their block.
//! - Reference counts and totals are exact.
//! - Held locks do not conflict, and a request waits for a lock only while something is in its way.
//! - Nothing belongs to an inode or a session that is gone, and no id is above its counter.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::dentry::{self, HashRule};
use super::locks::{LOCKS_MAX, LockCount, StoredLock, Table};
use super::ops::{nodes, session, xattr_record};
use super::routes::Routes;
use super::store::keys;
use super::store::records::{
    Block, Healthy, Inode, Orphan, Reclaim, Record, Session, Slot, StoredReply, Superblock, read,
};
use super::store::view::{corrupt, scan};
use super::{View, ViewError, extents};
use crate::types::{
    BlockId, BlockRef, Cookie, ExtentSource, FileKind, GroupId, InodeId, Name, ROOT_INODE, SessionId,
    Timestamp,
};

/// Tests every invariant of the namespace. Returns one line for each violation.
///
/// # Errors
/// When the view cannot be read or a record cannot be decoded.
pub fn check(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let Some(superblock) = read::<Superblock>(view, keys::SUPERBLOCK)? else {
        return Ok(vec!["the superblock is missing".into()]);
    };
    if superblock.restoring.is_some() {
        return Ok(vec!["the namespace is being restored from a dump".into()]);
    }
    let mut check = Check {
        view,
        superblock,
        bad: Vec::new(),
        inodes: BTreeMap::new(),
        sessions: BTreeSet::new(),
        groups: nodes::groups(view)?.into_iter().map(|g| g.group).collect(),
    };
    check.inodes()?;
    check.dentries()?;
    check.bad.extend(super::sorted::former(view)?);
    check.tree();
    check.bad.extend(super::backrefs::former(view)?);
    check.bad.extend(super::snapshots::former::verify(view)?);
    if check.bad.is_empty() {
        check.bad = super::space::former::verify(view)?;
    }
    check.orphans()?;
    check.xattrs()?;
    check.extents()?;
    check.sessions()?;
    check.reclaimed()?;
    check.healthy()?;
    check.locks()?;
    Ok(check.bad)
}

/// An inode, and the counts that the check has gathered for it.
struct Counted {
    inode: Inode,
    /// Dentries that lead to it.
    links: u32,
    /// For a directory: its dentries, and how many of them lead to directories.
    entries: u64,
    subdirs: u32,
    /// The directory that holds a dentry of it.
    parent: Option<InodeId>,
    used: u64,
    xattrs: u16,
}

struct Check<'v> {
    view: &'v dyn View,
    superblock: Superblock,
    bad: Vec<String>,
    inodes: BTreeMap<InodeId, Counted>,
    sessions: BTreeSet<SessionId>,
    groups: BTreeSet<GroupId>,
}

macro_rules! hold {
    ($self:ident, $condition:expr, $($text:tt)*) => {
        if !$condition {
            $self.bad.push(format!($($text)*));
        }
    };
}

/// The two numbers of a key.
fn two(key: &[u8]) -> Result<(u64, u64), ViewError> {
    keys::first(key)
        .zip(keys::second(key))
        .ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))
}

fn one(key: &[u8]) -> Result<u64, ViewError> {
    keys::first(key).ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))
}

impl Check<'_> {
    fn inodes(&mut self) -> Result<(), ViewError> {
        let mut inodes = BTreeMap::new();
        scan(self.view, &keys::all_inodes(), |key, value| {
            let inode = Inode::decode(value)?;
            let id = InodeId(one(key)?);
            let counted =
                Counted { inode, links: 0, entries: 0, subdirs: 0, parent: None, used: 0, xattrs: 0 };
            inodes.insert(id, counted);
            Ok(ControlFlow::Continue(()))
        })?;
        let count = self.superblock.inode_count;
        hold!(
            self,
            inodes.len() as u64 == count,
            "the superblock counts {count} inodes, but there are {}",
            inodes.len()
        );
        if let Some((id, _)) = inodes.last_key_value() {
            hold!(self, *id < self.superblock.next_inode, "inode {id} has an id above the counter");
        }
        self.inodes = inodes;
        Ok(())
    }

    fn dentries(&mut self) -> Result<(), ViewError> {
        let mut slots: BTreeMap<(InodeId, Cookie), Slot> = BTreeMap::new();
        scan(self.view, &keys::all_dentries(), |key, value| {
            let (parent, cookie) = two(key)?;
            slots.insert((InodeId(parent), Cookie(cookie)), Slot::decode(value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        let rule = HashRule::of(&self.superblock);
        let mut names: BTreeSet<(InodeId, &Name)> = BTreeSet::new();
        for ((parent, cookie), slot) in &slots {
            let Some(directory) = self.inodes.get_mut(parent) else {
                self.bad.push(format!("a dentry is in directory {parent}, which is missing"));
                continue;
            };
            hold!(self, directory.inode.is_dir(), "a dentry is in inode {parent}, which is not a directory");
            let Some(entry) = &slot.entry else {
                hold!(self, slot.chain > 0, "the tombstone at {parent}/{cookie} has an empty chain");
                continue;
            };
            directory.entries += 1;
            directory.subdirs += u32::from(entry.kind == FileKind::Dir);
            let at = format!("dentry {parent}/{}", entry.name);
            hold!(self, names.insert((*parent, &entry.name)), "{at} exists twice");
            let home = rule.home(&entry.name);
            let chain = slots.get(&(*parent, home)).map_or(0, |s| s.chain);
            let reached = (0..=chain).any(|steps| dentry::behind(home, steps) == *cookie);
            hold!(self, reached, "{at} cannot be found by its name");
            let Some(child) = self.inodes.get_mut(&entry.inode) else {
                self.bad.push(format!("{at} names inode {}, which is missing", entry.inode));
                continue;
            };
            child.links += 1;
            child.parent = Some(*parent);
            hold!(self, child.inode.kind == entry.kind, "{at} has another kind than inode {}", entry.inode);
        }
        Ok(())
    }

    fn tree(&mut self) {
        let mut reaches_root = BTreeSet::from([ROOT_INODE]);
        hold!(self, self.inodes.contains_key(&ROOT_INODE), "the root is missing");
        for (id, counted) in &self.inodes {
            let Counted { inode, links, entries, subdirs, parent, .. } = counted;
            if inode.freeing {
                continue;
            }
            if !inode.is_dir() {
                hold!(
                    self,
                    inode.nlink == *links,
                    "inode {id} has {links} dentries and nlink {}",
                    inode.nlink
                );
                continue;
            }
            let is_root = *id == ROOT_INODE;
            let nlink = if *links == 0 && !is_root { 0 } else { 2 + subdirs };
            hold!(self, inode.nlink == nlink, "directory {id} has nlink {} instead of {nlink}", inode.nlink);
            hold!(
                self,
                inode.size == *entries,
                "directory {id} has {entries} dentries and size {}",
                inode.size
            );
            hold!(self, *links == u32::from(!is_root) || nlink == 0, "directory {id} has {links} dentries");
            hold!(self, nlink > 0 || *entries == 0, "removed directory {id} is not empty");
            if let Some(parent) = parent {
                hold!(
                    self,
                    inode.parent == *parent,
                    "directory {id} is in {parent}, but names {} as its parent",
                    inode.parent
                );
            }
            let mut path = BTreeSet::new();
            let mut at = *id;
            while nlink > 0 && !reaches_root.contains(&at) {
                if !path.insert(at) {
                    self.bad.push(format!("directory {id} is in a cycle"));
                    break;
                }
                match self.inodes.get(&at) {
                    Some(directory) if directory.inode.is_dir() => at = directory.inode.parent,
                    _ => {
                        self.bad.push(format!("directory {id} is below {at}, which is not a directory"));
                        break;
                    }
                }
            }
            if reaches_root.contains(&at) {
                reaches_root.extend(path);
            }
        }
    }

    fn orphans(&mut self) -> Result<(), ViewError> {
        let mut orphans = BTreeMap::new();
        scan(self.view, &keys::all_orphans(), |key, value| {
            orphans.insert(InodeId(one(key)?), Orphan::decode(value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        for (id, counted) in &self.inodes {
            let orphan = orphans.get(id);
            // A file in the trash has the record only while it counts in a quota.
            let is_orphan =
                counted.inode.nlink == 0 && (orphan.is_some() || !super::space::is_in_trash(self.view, *id)?);
            hold!(
                self,
                orphan.is_some() == is_orphan,
                "inode {id} has nlink {} and {} orphan record",
                counted.inode.nlink,
                if is_orphan { "no" } else { "an" }
            );
            let marked = orphan.is_some_and(|o| o.freeing);
            hold!(
                self,
                marked == counted.inode.freeing,
                "inode {id} and its orphan record contradict each other: is it being freed?"
            );
        }
        for id in orphans.keys() {
            hold!(self, self.inodes.contains_key(id), "orphan {id} has no inode");
        }
        Ok(())
    }

    fn xattrs(&mut self) -> Result<(), ViewError> {
        scan(self.view, &keys::all_xattrs(), |key, _| {
            let id = InodeId(one(key)?);
            match self.inodes.get_mut(&id) {
                Some(counted) => counted.xattrs += 1,
                None => {
                    self.bad.push(format!("an extended attribute belongs to inode {id}, which is missing"))
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for (id, Counted { inode, xattrs, .. }) in &self.inodes {
            let exact = inode.freeing || inode.xattr_count == *xattrs;
            hold!(
                self,
                exact,
                "inode {id} counts {} extended attributes, but has {xattrs}",
                inode.xattr_count
            );
            hold!(
                self,
                *xattrs <= xattr_record::XATTR_COUNT_MAX,
                "inode {id} has {xattrs} extended attributes, which is too many"
            );
            let possible =
                inode.acl.as_ref().is_none_or(|acl| acl.is_possible() && inode.kind != FileKind::Symlink);
            hold!(self, possible, "the access control list of inode {id} is not valid");
        }
        Ok(())
    }

    fn extents(&mut self) -> Result<(), ViewError> {
        let mut refs: BTreeMap<BlockId, (BlockRef, u64)> = BTreeMap::new();
        let mut before = (InodeId(0), 0);
        let mut total = 0;
        scan(self.view, &keys::all_extents(), |key, value| {
            let id = InodeId(two(key)?.0);
            let extent = extents::from_record(key, value)?;
            let at = format!("extent {}+{} of inode {id}", extent.offset, extent.len);
            let start = if before.0 == id { before.1 } else { 0 };
            hold!(self, extent.offset >= start, "{at} overlaps the extent before it");
            before = (id, extent.end());
            total += u128::from(extent.len);
            hold!(self, extents::checked(&extent, 0).is_ok(), "{at} is not valid");
            if let ExtentSource::Block { block, .. } = extent.source {
                let (known, count) = refs.entry(block.id).or_insert((block, 0));
                *count += 1;
                hold!(self, *known == block, "{at} contradicts another extent about block {}", block.id);
            }
            let Some(counted) = self.inodes.get_mut(&id) else {
                self.bad.push(format!("{at}: the inode is missing"));
                return Ok(ControlFlow::Continue(()));
            };
            counted.used = counted.used.saturating_add(extent.len);
            hold!(self, counted.inode.kind == FileKind::File, "{at}: the inode is not a file");
            let reserved = extent.source == ExtentSource::Zero;
            hold!(
                self,
                reserved || extent.end() <= counted.inode.size,
                "{at} reaches beyond the end of the file"
            );
            Ok(ControlFlow::Continue(()))
        })?;
        for (id, Counted { inode, used, .. }) in &self.inodes {
            hold!(
                self,
                inode.used == *used,
                "inode {id} counts {} used bytes, but its extents cover {used}",
                inode.used
            );
        }
        let said = self.superblock.used;
        hold!(self, said == total, "the superblock counts {said} used bytes, but extents cover {total}");
        for (_, block) in super::retained::oldest(self.view, Timestamp(i64::MAX), usize::MAX)? {
            refs.entry(block.id).or_insert((block, 0)).1 += 1;
        }
        for block in super::snapshots::former::old_blocks(self.view)? {
            refs.entry(block.id).or_insert((block, 0)).1 += 1;
        }
        self.blocks(refs)
    }

    fn blocks(&mut self, mut refs: BTreeMap<BlockId, (BlockRef, u64)>) -> Result<(), ViewError> {
        let mut tags = Vec::new();
        scan(self.view, &keys::all_blocks(), |key, value| {
            let (session, index) = two(key)?;
            let id = BlockId { session: SessionId(session), index };
            let block = Block::decode(value)?;
            match refs.remove(&id) {
                Some((seen, count)) => {
                    hold!(
                        self,
                        count == block.refs,
                        "block {id} counts {} references, but has {count}",
                        block.refs
                    );
                    hold!(self, block.agrees(&seen), "block {id} and its extents contradict each other");
                }
                None => self.bad.push(format!("block {id} has a record, but no reference")),
            }
            tags.push((id, block.group));
            Ok(ControlFlow::Continue(()))
        })?;
        let mut routes = Routes::new(self.view);
        for (id, tag) in tags {
            let group = routes.group(id, tag)?;
            hold!(self, self.groups.contains(&group), "block {id} is in group {group}, which is missing");
        }
        for id in refs.keys() {
            self.bad.push(format!("block {id} has references, but no record"));
        }
        Ok(())
    }

    fn sessions(&mut self) -> Result<(), ViewError> {
        let mut oldest = BTreeMap::new();
        scan(self.view, &keys::all_sessions(), |key, value| {
            oldest.insert(SessionId(one(key)?), Session::decode(value)?.oldest);
            Ok(ControlFlow::Continue(()))
        })?;
        self.sessions = oldest.keys().copied().collect();
        let (lapsed, bad) = super::clients::verify(self.view)?;
        oldest.extend(lapsed);
        self.bad.extend(bad);
        let mut counts: BTreeMap<SessionId, u64> = BTreeMap::new();
        scan(self.view, &keys::all_replies(), |key, value| {
            let (session, request) = two(key)?;
            let session = SessionId(session);
            StoredReply::decode(value)?;
            *counts.entry(session).or_default() += 1;
            let kept = oldest.get(&session).is_some_and(|oldest| request >= oldest.0);
            hold!(self, kept, "the reply to {session}/{request} belongs to no session, or should be pruned");
            Ok(ControlFlow::Continue(()))
        })?;
        for (session, count) in counts {
            hold!(
                self,
                count <= session::KEPT_MAX,
                "session {session} has {count} remembered replies, which is too many"
            );
        }
        if let Some((last, _)) = oldest.last_key_value() {
            hold!(self, *last < self.superblock.next_session, "session {last} has an id above the counter");
        }
        Ok(())
    }

    fn reclaimed(&mut self) -> Result<(), ViewError> {
        scan(self.view, &keys::all_reclaims(), |key, value| {
            let (session, index) = two(key)?;
            Reclaim::decode(value)?;
            let id = BlockId { session: SessionId(session), index };
            let referenced = self.view.get(&keys::block(id))?.is_some();
            hold!(self, !referenced, "block {id} waits for reclaim and has references");
            Ok(ControlFlow::Continue(()))
        })?;
        scan(self.view, &keys::all_reclaimed(), |key, value| {
            let (session, page) = two(key)?;
            let session = SessionId(session);
            hold!(
                self,
                self.sessions.contains(&session),
                "session {session} has ended, but still has a bitmap of reclaimed blocks"
            );
            for within in 0..keys::BITMAP_BITS {
                let id =
                    BlockId { session, index: page.saturating_mul(keys::BITMAP_BITS).saturating_add(within) };
                if extents::bit_is_set(value, id) {
                    let used = self.view.get(&keys::block(id))?.is_some()
                        || self.view.get(&keys::reclaim(id))?.is_some();
                    hold!(self, !used, "block {id} was reclaimed, but is in use again");
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn locks(&mut self) -> Result<(), ViewError> {
        let mut files = BTreeSet::new();
        scan(self.view, &keys::all_locks(), |key, _| {
            files.insert(InodeId(two(key)?.0));
            Ok(ControlFlow::Continue(()))
        })?;
        let mut counts: BTreeMap<(SessionId, InodeId), u64> = BTreeMap::new();
        for file in files {
            let usable = self.inodes.get(&file).is_some_and(|c| !c.inode.freeing);
            hold!(self, usable, "inode {file} is gone, but still has locks");
            let table = Table::load(self.view, file)?;
            hold!(
                self,
                table.len() <= 2 * LOCKS_MAX,
                "inode {file} has {} locks, which is too many",
                table.len()
            );
            let holders: Vec<&StoredLock> = table.holders().collect();
            for (index, lock) in holders.iter().enumerate() {
                let conflict = holders[..index].iter().any(|other| {
                    lock.conflicts(other)
                        || (lock.locker() == other.locker() && lock.range.overlaps(other.range))
                });
                hold!(self, !conflict, "a lock on inode {file} conflicts with another one: {lock:?}");
            }
            hold!(
                self,
                table.next().is_none(),
                "a request waits for a lock on inode {file} that it could get"
            );
            for lock in holders.into_iter().chain(table.waiters().map(|(_, waiter)| waiter)) {
                let alive = self.sessions.contains(&lock.session);
                hold!(
                    self,
                    alive,
                    "session {} has ended, but still has a lock on inode {file}",
                    lock.session
                );
                let count = counts.entry((lock.session, file)).or_insert(0);
                if *count == 0 {
                    *count = 1;
                    *counts.entry((lock.session, InodeId(0))).or_insert(0) += 1;
                } else {
                    *count += 1;
                }
            }
        }
        let mut stored = BTreeMap::new();
        scan(self.view, &keys::all_lock_counts(), |key, value| {
            let (session, inode) = two(key)?;
            stored.insert((SessionId(session), InodeId(inode)), LockCount::decode(value)?.count);
            Ok(ControlFlow::Continue(()))
        })?;
        hold!(self, stored == counts, "the stored numbers of locks are {stored:?} instead of {counts:?}");
        Ok(())
    }

    fn healthy(&mut self) -> Result<(), ViewError> {
        let expected = Healthy::encode(&nodes::healthy_groups(self.view)?);
        let stored = self.view.get(keys::HEALTHY)?;
        hold!(self, stored == Some(expected), "the list of groups whose members are all up is outdated");
        Ok(())
    }
}

/// With `COMPARE=n`, damages every n-th state that a test checks, and compares both checkers on it.
pub(super) fn compare(view: &dyn View) {
    use rand::random_range as dice;
    let Some(every) = std::env::var("COMPARE").ok().and_then(|n| n.parse::<u32>().ok()) else { return };
    let all = keys::Range { from: vec![], to: vec![0x80] };
    let sound = BTreeMap::from_iter(super::store::view::page(view, &all, 6000).unwrap());
    if dice(0..every) > 0 || !(5..6000).contains(&sound.len()) {
        return;
    }
    // The predecessor does not know files whose extents are being rewritten in steps.
    if sound.keys().any(|key| key[0] == 74) {
        return;
    }
    let listed = Vec::from_iter(sound.iter());
    let tables = Vec::from_iter(listed.chunk_by(|a, b| a.0.get(..2) == b.0.get(..2)));
    for _ in 0..20 {
        let mut view = super::MemoryView { records: sound.clone() };
        for _ in 0..[1, 1, 2, 3][dice(0..4)] {
            let table = tables[if dice(0..3) == 0 { dice(1..3) } else { dice(0..tables.len()) }];
            let (key, value) = table[dice(0..table.len())];
            let (mut key, mut value, how) = (key.clone(), value.to_vec(), dice(0..9));
            if how < 2 {
                view.records.remove(&key);
            }
            let (k, v, bits) = (key.len() - 1, dice(0..value.len()), dice(1..8_u8));
            match how {
                0 => continue,
                1 | 2 if k > 0 => key[[k, k.min(8), k.min(9)][dice(0..3)]] ^= bits,
                3 => value = table[dice(0..table.len())].1.to_vec(),
                _ => value[v] ^= bits,
            }
            view.records.insert(key, value.into());
        }
        let scratch = crate::types::sorter::MemoryScratch { buffer_len: 100 << dice(0..8) };
        let (old, new) = (check(&view), super::check_with(&view, std::sync::Arc::new(scratch)));
        match (old, new) {
            (Ok(old), Ok((new, _))) => {
                println!("@verdict {} {}", old.is_empty(), new.is_empty());
                old.iter().for_each(|line| {
                    println!("@{} {line}", if new.contains(line) { "same" } else { "lacks" })
                });
                let sums = |all: &[String]| all.iter().any(|line| line.starts_with("the sums of"));
                println!("@sums {} {}", sums(&old), sums(&new));
            }
            (Ok(_), Err(error)) => println!("@only {error}"),
            (old, new) => {
                println!("@error {:?} {:?}", old.ok().map(|o| o.is_empty()), new.ok().map(|n| n.0.is_empty()))
            }
        }
    }
}

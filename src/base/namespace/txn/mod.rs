//! A transaction over one view, called a *run*. It buffers the writes of several commands, reads its own
//! writes, and ends as one change set.
//!
//! `meta` makes a run for each batch of log entries, hands it to `apply` command by command and stores what
//! `finish` returns. Inodes and the superblock are kept decoded. So if a run makes many files in one
//! directory, the directory's inode is encoded only once.
//!
//! An error rolls nothing back by itself, so an operation must not fail after it has written something. Two
//! callers can decide only after the writes: `space`, which judges a finished update, as against a quota,
//! and `versions`, whose updates consist of several operations. They run under [`Txn::noting_writes`], and
//! undo a refused update with [`Txn::take_back`].
//!
//! Holds: the superblock and the inodes (tables 01 and 02) are only in the decoded caches; all other records
//! are only in [`Overlay`]. Not here: the rules of operations.

pub(super) mod events;
mod present;
pub(super) mod usable;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::ops::Bound::{Excluded, Included};
use std::ops::ControlFlow;

use bytes::Bytes;

use self::events::{Event, Events};
use self::present::Present;
use super::store::keys;
use super::store::records::{Inode, Record, Superblock};
use super::store::view::{corrupt, scan};
use super::{Change, ChangeSet, Key, View, ViewError};
use crate::types::{Cookie, FsError, InodeId, RequestId, SessionId};

/// Why an operation ended early: an error for the caller, or a view that cannot be read.
#[derive(Debug)]
pub(super) enum Stop {
    Fs(FsError),
    View(ViewError),
}

impl From<FsError> for Stop {
    fn from(e: FsError) -> Self {
        Self::Fs(e)
    }
}

impl From<ViewError> for Stop {
    fn from(e: ViewError) -> Self {
        Self::View(e)
    }
}

/// Result of a part of an operation.
pub(super) type Step<T> = Result<T, Stop>;

/// Tells the answer for the caller, which may be an error, from a view that cannot be read.
pub(super) fn for_caller<T>(step: Step<T>) -> Result<Result<T, FsError>, ViewError> {
    match step {
        Ok(answer) => Ok(Ok(answer)),
        Err(Stop::Fs(error)) => Ok(Err(error)),
        Err(Stop::View(error)) => Err(error),
    }
}

struct Versions {
    old: Option<Bytes>,
    now: Option<Bytes>,
}

/// The earlier values of all that was written during [`Txn::noting_writes`].
#[derive(Default)]
pub(super) struct Before {
    pub(super) inodes: BTreeMap<InodeId, Option<Inode>>,
    pub(super) records: BTreeMap<Key, Option<Bytes>>,
}

impl Before {
    /// True if there was a record under `key`. `now` is the state after the writes.
    pub(super) fn had(&self, now: &dyn View, key: &[u8]) -> Result<bool, ViewError> {
        match self.records.get(key) {
            Some(old) => Ok(old.is_some()),
            None => Ok(now.get(key)?.is_some()),
        }
    }
}

/// A name that an inode gets or loses.
#[derive(Clone, Copy)]
pub(super) struct Naming {
    pub(super) inode: InodeId,
    pub(super) dir: InodeId,
    pub(super) cookie: Cookie,
    pub(super) comes: bool,
}

/// The records that a run has read or written, on top of the view. The overlay is itself a view, and shows
/// the state that the run has reached.
pub(super) struct Overlay<'v> {
    view: &'v dyn View,
    // The records are in a RefCell, because reads fill this cache. A scan borrows the cell, so the callback
    // of a scan must not use the overlay.
    records: RefCell<BTreeMap<Key, Versions>>,
    /// True if the run changes the replicated state. Only then does it maintain the reference counts of
    /// blocks and the secondary indexes. It is false in a client's write-back cache, and in a scratch run.
    pub(super) is_authoritative: bool,
    /// What `backrefs::follow` has yet to write into the inodes.
    pub(super) namings: RefCell<Vec<Naming>>,
    before: Option<RefCell<Before>>,
}

impl View for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let held = Key::from(key);
        if let Some(record) = self.records.borrow().get(&held) {
            return Ok(record.now.clone());
        }
        let old = self.view.get(key)?;
        let record = Versions { old: old.clone(), now: old.clone() };
        self.records.borrow_mut().insert(held, record);
        Ok(old)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        let records = self.records.borrow();
        let mut ours = records.range((Included(Key::from(from)), Excluded(Key::from(to)))).peekable();
        let mut stopped = false;
        self.view.scan(from, to, &mut |key, value| {
            let mut give = |key: &[u8], value: &Bytes| {
                let flow = each(key, value);
                stopped = flow.is_break();
                flow
            };
            while let Some((our_key, record)) = ours.next_if(|(k, _)| k.as_ref() < key) {
                if let Some(now) = &record.now {
                    give(our_key, now)?;
                }
            }
            match ours.next_if(|(k, _)| k.as_ref() == key) {
                Some((_, Versions { now: Some(now), .. })) => give(key, now),
                Some((_, Versions { now: None, .. })) => ControlFlow::Continue(()),
                None => give(key, value),
            }
        })?;
        if !stopped {
            for (key, record) in ours {
                if let Some(now) = &record.now
                    && each(key, now).is_break()
                {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Overlay<'_> {
    fn set(&self, key: &[u8], now: Option<Bytes>) -> Result<(), ViewError> {
        match self.records.borrow_mut().entry(Key::from(key)) {
            MapEntry::Occupied(record) => self.write(key, record.into_mut(), now),
            MapEntry::Vacant(free) => {
                let old = self.view.get(key)?;
                self.note(key, old.as_ref());
                free.insert(Versions { old, now });
            }
        }
        Ok(())
    }

    fn write(&self, key: &[u8], record: &mut Versions, now: Option<Bytes>) {
        self.note(key, record.now.as_ref());
        record.now = now;
    }

    fn note(&self, key: &[u8], old: Option<&Bytes>) {
        if let Some(before) = &self.before {
            before.borrow_mut().records.entry(Key::from(key)).or_insert_with(|| old.cloned());
        }
    }

    pub(super) fn put(&self, key: &[u8], record: &impl Record) -> Result<(), ViewError> {
        self.set(key, Some(record.encode()))
    }

    pub(super) fn put_bytes(&self, key: &[u8], value: Bytes) -> Result<(), ViewError> {
        self.set(key, Some(value))
    }

    /// Like `put`, but does not read the old value. Use it for a key with a new id: ids are never reused, so
    /// the view cannot hold that key.
    pub(super) fn put_fresh(&self, key: &[u8], record: &impl Record) {
        self.put_bytes_fresh(key, record.encode());
    }

    /// Like `put_bytes`, but does not read the old value. Use it only for a key that is certainly not in the
    /// view.
    pub(super) fn put_bytes_fresh(&self, key: &[u8], value: Bytes) {
        let mut records = self.records.borrow_mut();
        self.write(
            key,
            records.entry(Key::from(key)).or_insert(Versions { old: None, now: None }),
            Some(value),
        );
    }

    pub(super) fn delete(&self, key: &[u8]) -> Result<(), ViewError> {
        self.set(key, None)
    }

    /// Deletes at most `limit` records of a range and returns how many it deleted.
    pub(super) fn delete_range(&self, range: &keys::Range, limit: usize) -> Result<usize, ViewError> {
        let mut found = Vec::new();
        if limit > 0 {
            scan(self, range, |key, _| {
                found.push(key.to_vec());
                Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
        }
        for key in &found {
            self.delete(key)?;
        }
        Ok(found.len())
    }
}

struct CachedInode {
    old: Option<Bytes>,
    now: Option<Inode>,
    dirty: bool,
}

struct CachedSuperblock {
    old: Option<Bytes>,
    now: Option<Superblock>,
}

/// Cached facts about a session, in addition to its stored records; see `ops/session.rs`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Announced {
    /// The session's newest announcement: the client waits for no reply below this request id. Only the
    /// announcements in requests from `scanned_from` on have been looked at.
    pub(super) lowest: RequestId,
    pub(super) scanned_from: RequestId,
    /// No request above this id has a reply.
    pub(super) newest: RequestId,
    /// A copy of `Session::oldest`: the replies to requests below this id are deleted.
    pub(super) oldest: RequestId,
}

/// A cache of the facts that earlier runs learnt about sessions. The memo only saves time: a run without a
/// memo gives the same replies and changes. A memo is valid only for the state that the last run produced.
#[derive(Clone, Debug, Default)]
pub struct Memo {
    pub(super) announced: BTreeMap<SessionId, Announced>,
}

/// A run of commands over one view: it reads its own writes, caches what it read, and ends as one change set.
pub struct Txn<'v> {
    pub(super) records: Overlay<'v>,
    inodes: BTreeMap<InodeId, CachedInode>,
    superblock: Option<CachedSuperblock>,
    pub(super) memo: Memo,
    pub(super) events: Events,
    pub(super) present: Present,
    /// The request that runs now, if it writes a file and its client sends it again after a deferral.
    pub(super) deferrable: Option<(SessionId, RequestId)>,
}

impl<'v> Txn<'v> {
    /// A run that has changed nothing yet.
    pub fn new(view: &'v dyn View) -> Self {
        Self::knowing(view, Memo::default())
    }

    /// As [`Txn::new`], with the memo of the runs that produced the state of `view`.
    pub fn knowing(view: &'v dyn View, memo: Memo) -> Self {
        Self {
            records: Overlay {
                view,
                records: RefCell::default(),
                is_authoritative: true,
                namings: RefCell::default(),
                before: None,
            },
            inodes: BTreeMap::new(),
            superblock: None,
            memo,
            events: Events::default(),
            present: Present::default(),
            deferrable: None,
        }
    }

    /// The events of the commands since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events.made)
    }

    /// All changes of the run; each carries the old value of its record.
    pub fn finish(self) -> ChangeSet {
        self.finish_knowing().0
    }

    /// Like [`Txn::finish`], but also returns the memo. The memo describes the state after the changes.
    pub fn finish_knowing(self) -> (ChangeSet, Memo) {
        let room = self.inodes.len() + self.records.records.borrow().len() + 1;
        // The tables come in the order of their tags, so the changes come in the order of their keys.
        let superblock =
            self.superblock.map(|s| (Key::from(keys::SUPERBLOCK), s.old, s.now.map(|now| now.encode())));
        let inodes =
            self.inodes.into_iter().filter(|(_, i)| i.dirty).map(|(id, inode)| {
                (Key::from(keys::inode(id)), inode.old, inode.now.map(|now| now.encode()))
            });
        let records = self.records.records.into_inner().into_iter().map(|(key, r)| (key, r.old, r.now));
        let changed = superblock
            .into_iter()
            .chain(inodes)
            .chain(records)
            .filter(|(_, old, new)| old != new)
            .map(|(key, old, new)| Change { key, old, new });
        // Allocate the vector only once: the change set is kept until the view has stored it, and a vector
        // that grew step by step may take twice the memory.
        let mut changes = Vec::with_capacity(room);
        changes.extend(changed);
        changes.shrink_to_fit();
        (changes, self.memo)
    }

    /// The superblock; none before the cluster is founded.
    pub(super) fn superblock(&mut self) -> Result<Option<&mut Superblock>, ViewError> {
        if self.superblock.is_none() {
            let old = self.records.view.get(keys::SUPERBLOCK)?;
            let now = old.as_deref().map(Superblock::decode).transpose()?;
            self.superblock = Some(CachedSuperblock { old, now });
        }
        Ok(self.superblock.as_mut().and_then(|s| s.now.as_mut()))
    }

    /// The superblock of a founded cluster. If it is missing, the state is corrupt.
    pub(super) fn founded(&mut self) -> Result<&mut Superblock, ViewError> {
        self.superblock()?.ok_or_else(|| corrupt("the superblock is missing".into()))
    }

    pub(super) fn put_superblock(&mut self, superblock: Superblock) -> Result<(), ViewError> {
        self.superblock()?;
        if let Some(cached) = &mut self.superblock {
            cached.now = Some(superblock);
        }
        Ok(())
    }

    fn cached(&mut self, id: InodeId) -> Result<&mut CachedInode, ViewError> {
        match self.inodes.entry(id) {
            MapEntry::Occupied(e) => Ok(e.into_mut()),
            MapEntry::Vacant(e) => {
                let old = self.records.view.get(&keys::inode(id))?;
                let now = old.as_deref().map(Inode::decode).transpose()?;
                Ok(e.insert(CachedInode { old, now, dirty: false }))
            }
        }
    }

    /// The place of an inode that is about to be written.
    fn changing(&mut self, id: InodeId) -> Result<&mut Option<Inode>, ViewError> {
        let old = if self.records.before.is_some() { self.cached(id)?.now.clone() } else { None };
        self.note(id, old);
        let cached = self.cached(id)?;
        cached.dirty = true;
        Ok(&mut cached.now)
    }

    fn note(&self, id: InodeId, old: Option<Inode>) {
        if let Some(before) = &self.records.before {
            before.borrow_mut().inodes.entry(id).or_insert(old);
        }
    }

    /// Calls `run`, and also returns what it has overwritten.
    pub(super) fn noting_writes<R>(&mut self, run: impl FnOnce(&mut Self) -> R) -> (R, Before) {
        let outer = self.records.before.replace(RefCell::default());
        let result = run(self);
        let before = std::mem::replace(&mut self.records.before, outer).unwrap_or_default().into_inner();
        if self.records.before.is_some() {
            before.inodes.iter().for_each(|(id, old)| self.note(*id, old.clone()));
            before.records.iter().for_each(|(key, old)| self.records.note(key, old.as_ref()));
        }
        (result, before)
    }

    /// Undoes the writes that [`Txn::noting_writes`] has noted. `superblock` is the one from before them.
    pub(super) fn take_back(&mut self, before: Before, superblock: Superblock) -> Result<(), ViewError> {
        for (id, old) in before.inodes {
            self.cached(id)?.now = old;
        }
        for (key, old) in before.records {
            self.records.records.get_mut().entry(key).and_modify(|record| record.now = old);
        }
        self.put_superblock(superblock)
    }

    /// The ids of the first `max` inodes from `from` on, with those that this run has made or removed.
    pub(super) fn inodes_from(&self, from: InodeId, max: usize) -> Result<Vec<InodeId>, ViewError> {
        let mut ids = Vec::new();
        scan(self.records.view, &keys::all_inodes().starting(&keys::inode(from)), |key, _| {
            ids.extend(keys::subject(key).filter(|id| !self.inodes.contains_key(id)));
            Ok(if ids.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        ids.extend(self.inodes.range(from..).filter(|(_, inode)| inode.now.is_some()).map(|(id, _)| *id));
        ids.sort_unstable();
        ids.truncate(max);
        Ok(ids)
    }

    /// An inode in any state, even if it is being freed.
    pub(super) fn any_inode(&mut self, id: InodeId) -> Result<Option<&Inode>, ViewError> {
        Ok(self.cached(id)?.now.as_ref())
    }

    /// An inode that can be used: ESTALE if it is missing or being freed.
    pub(super) fn inode(&mut self, id: InodeId) -> Step<Inode> {
        Ok(usable::usable(self.any_inode(id)?)?.clone())
    }

    /// A directory that can be used: ENOENT if it was removed, even if a client still has it open.
    pub(super) fn dir(&mut self, id: InodeId) -> Step<Inode> {
        let inode = self.inode(id)?;
        usable::require_dir(&inode)?;
        Ok(inode)
    }

    /// The inode that a dentry leads to. If it is missing, the state is corrupt.
    pub(super) fn named(&mut self, id: InodeId) -> Result<Inode, ViewError> {
        Ok(usable::named(self.any_inode(id)?, id)?.clone())
    }

    /// Changes an inode in place.
    pub(super) fn with_inode<R>(
        &mut self,
        id: InodeId,
        change: impl FnOnce(&mut Inode) -> R,
    ) -> Result<R, ViewError> {
        match self.changing(id)? {
            Some(inode) => Ok(change(inode)),
            None => Err(corrupt(format!("inode {id} is missing"))),
        }
    }

    /// Stores a new inode under the next id.
    pub(super) fn new_inode(&mut self, inode: Inode) -> Result<InodeId, ViewError> {
        let superblock = self.founded()?;
        let id = superblock.next_inode;
        superblock.next_inode = id.next();
        superblock.inode_count += 1;
        // Ids are never reused, so the view cannot hold this inode and need not be read.
        self.inodes.insert(id, CachedInode { old: None, now: Some(inode), dirty: true });
        self.note(id, None);
        Ok(id)
    }

    /// Stores an inode of a dump. The counters stay as they are: they come with the dump's superblock.
    pub(super) fn restore_inode(&mut self, id: InodeId, inode: Inode) -> Result<(), ViewError> {
        *self.changing(id)? = Some(inode);
        Ok(())
    }

    /// Deletes an inode.
    pub(super) fn remove_inode(&mut self, id: InodeId) -> Result<(), ViewError> {
        if self.any_inode(id)?.is_some_and(Inode::is_dir) {
            self.records.delete(&keys::policy(id))?;
            self.records.delete(&keys::tier(id))?;
            self.records.delete(&keys::sorted(id, b""))?;
        }
        *self.changing(id)? = None;
        let superblock = self.founded()?;
        superblock.inode_count = superblock.inode_count.saturating_sub(1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::store::memory::MemoryView;

    fn keys_of(view: &dyn View, from: &[u8], to: &[u8]) -> Vec<u8> {
        let mut seen = Vec::new();
        view.scan(from, to, &mut |key, _| {
            seen.push(key[0]);
            ControlFlow::Continue(())
        })
        .unwrap();
        seen
    }

    #[test]
    fn a_scan_merges_what_was_written_over_what_was_there() {
        let mut view = MemoryView::default();
        for k in [10u8, 20, 30, 40] {
            view.records.insert(vec![k], Bytes::from(vec![k]));
        }
        let txn = Txn::new(&view);
        txn.records.delete(&[20]).unwrap();
        txn.records.put_bytes(&[25], Bytes::from_static(b"x")).unwrap();
        txn.records.put_bytes(&[50], Bytes::from_static(b"x")).unwrap();
        txn.records.put_bytes(&[10], Bytes::from_static(b"y")).unwrap();
        assert_eq!(keys_of(&txn.records, &[0], &[99]), [10, 25, 30, 40, 50]);
        assert_eq!(keys_of(&txn.records, &[11], &[40]), [25, 30]);
        let mut first = Vec::new();
        txn.records
            .scan(&[0], &[99], &mut |key, value| {
                first.push((key.to_vec(), value.clone()));
                ControlFlow::Break(())
            })
            .unwrap();
        assert_eq!(first, [(vec![10], Bytes::from_static(b"y"))]);
    }

    #[test]
    fn changes_carry_the_old_value_and_leave_out_what_is_equal() {
        let mut view = MemoryView::default();
        view.records.insert(vec![10], Bytes::from_static(b"a"));
        let txn = Txn::new(&view);
        txn.records.put_bytes(&[10], Bytes::from_static(b"b")).unwrap();
        txn.records.put_bytes(&[11], Bytes::from_static(b"c")).unwrap();
        txn.records.delete(&[11]).unwrap();
        txn.records.delete(&[12]).unwrap();
        let changes = txn.finish();
        assert_eq!(
            changes,
            [Change {
                key: Key::from([10]),
                old: Some(Bytes::from_static(b"a")),
                new: Some(Bytes::from_static(b"b")),
            }]
        );
    }
}

//! A client's read cache of metadata: a partial replica of the state, from which it answers queries by
//! itself.
//!
//! The cache keeps records instead of answers, so one record serves all users and all kinds of queries. It
//! also keeps negative entries. `eviction` decides what leaves a full cache.
//!
//! ```text
//!   meta:   query over a Recorder ──> answer, and the records that it rests on
//!   client: records ──> Partial ──> the same query over them: the same answer, or "not known here"
//! ```
//!
//! Holds: an answer is computed from known records only. A record that is not here is unknown, unless its
//! absence has been recorded.
//! Not here: for how long a record stays true (`client/coherence/leases`).

mod eviction;
mod extents;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::namespace::inodes::lookup::{hash_rule, inode_of};
use crate::namespace::inodes::policies::NO_DIR;
use crate::namespace::store::keys;
use crate::namespace::store::keys::subject;
use crate::namespace::store::records::{DirSlot, Inode, Record};
use crate::namespace::{DelegatedRecords, Key, View, ViewError, dentry};
use crate::types::{
    Attr, Claim, Cookie, Cred, FsResult, InodeId, Level, LogIndex, Name, Query, QueryReply, RecordRange,
    Records, SessionId, Version,
};

/// A record, or the knowledge that there is none.
#[derive(Debug)]
struct CachedRecord {
    value: Option<Bytes>,
    /// The log index of the state from which the record was read.
    as_of: LogIndex,
    /// [`Partial::learnt_len`] when the record came.
    learnt: u64,
}

/// The records of some inodes, and the cluster-wide records that queries need too.
#[derive(Debug, Default)]
pub struct Partial {
    records: BTreeMap<Key, CachedRecord>,
    /// For each inode, the ranges of keys in which every record is known. The ranges are sorted, and no two
    /// of them touch.
    whole: BTreeMap<InodeId, Vec<(Key, Key)>>,
    /// Records that belong to no inode: the format level, groups of data servers, the rule for cookies.
    cluster: BTreeMap<Key, Option<Bytes>>,
    /// Bytes of all keys and values.
    len: usize,
    learnt_len: u64,
    /// `learnt_len` at the last [`Partial::outdate_attrs`].
    outdated_len: u64,
    /// The key at which the last eviction has stopped.
    hand: Option<Key>,
    /// True if this part may also remember that an inode does not exist. That is correct only for a single
    /// answer, because the next new inode may get the missing inode's id.
    keeps_missing: bool,
}

/// The records from which an answer was computed.
#[derive(Debug, Default)]
pub struct Footprint {
    /// Inodes whose own records were read.
    pub inodes: Vec<InodeId>,
    /// Slots of directories that were read: directory and cookie.
    pub slots: Vec<(InodeId, Cookie)>,
    /// Directories that were listed.
    pub listed: Vec<InodeId>,
}

/// The kind of record that was missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lacking {
    /// A record of an inode.
    Inode,
    /// A record of the cluster: groups of data servers, the format level.
    Cluster,
}

/// Memory overhead of a record, in addition to its bytes.
const RECORD_OVERHEAD: usize = 96;

fn weight(key: &[u8], value: Option<&Bytes>) -> usize {
    RECORD_OVERHEAD + key.len() + value.map_or(0, Bytes::len)
}

impl Partial {
    /// Makes a `Partial` that is just enough to answer one query. It holds `records`, which were fetched for
    /// that query, and a copy of the cluster-wide records in `other`.
    #[must_use]
    pub fn for_one_answer(records: Records, other: &Self) -> Self {
        let groups = other.cluster.iter().map(|(key, value)| (key.clone(), value.clone()));
        let mut part = Self { cluster: groups.collect(), keeps_missing: true, ..Self::default() };
        part.learn(records, LogIndex(0), |_| Cacheable::All);
        part
    }

    /// Answers a query from the records that are known here, and those of `delegated` inodes.
    ///
    /// # Errors
    /// When the answer needs a record that is not known here.
    pub fn answer(
        &self,
        delegated: Option<&DelegatedRecords>,
        cred: &Cred,
        query: &Query,
    ) -> Result<(FsResult<QueryReply>, Footprint), Lacking> {
        self.answer_or(None, delegated, cred, query)
    }

    /// Like [`Partial::answer`], but takes attributes that are not known here from `spare`.
    ///
    /// # Errors
    /// As [`Partial::answer`].
    pub fn answer_or(
        &self,
        spare: Option<&Self>,
        delegated: Option<&DelegatedRecords>,
        cred: &Cred,
        query: &Query,
    ) -> Result<(FsResult<QueryReply>, Footprint), Lacking> {
        let reader = Reader { spare, delegated, ..self.reader() };
        match crate::namespace::query(&reader, cred, query) {
            Ok(answer) => Ok((answer, reader.footprint.into_inner())),
            // If the query fails although no record is missing, one of the kept records is unreadable. Report
            // that record as missing, so that the client asks the cluster.
            Err(_) => Err(reader.lacking.get().unwrap_or(Lacking::Inode)),
        }
    }

    /// True if `reply` includes a file that a session other than `own` has claimed.
    #[must_use]
    pub fn meets_claim(
        &self,
        delegated: Option<&DelegatedRecords>,
        reply: &FsResult<QueryReply>,
        own: SessionId,
    ) -> bool {
        let Ok(reply) = reply else { return false };
        !crate::namespace::claims_in(&Reader { delegated, ..self.reader() }, reply)
            .is_ok_and(|claims| claims.iter().all(|c| c.session == own))
    }

    /// The home slot of a name: the slot of `parent` to which the name hashes. None if the hash rule is not
    /// known.
    #[must_use]
    pub fn slot(&self, parent: InodeId, name: &Name) -> Option<(InodeId, Cookie)> {
        let rule = hash_rule(&self.reader()).ok()?;
        Some((parent, rule.home(name)))
    }

    /// The format level of the cluster, if a reply has brought it. It may have risen since.
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        crate::namespace::level(&self.reader()).ok().map(|(level, _)| level)
    }

    /// The inode that a name leads to: `None` if that is unknown, `Some(None)` if the name is known to be
    /// free.
    #[must_use]
    pub fn target(&self, parent: InodeId, name: &Name) -> Option<Option<InodeId>> {
        let reader = self.reader();
        let rule = hash_rule(&reader).ok()?;
        let entry = dentry::find(&reader, rule, parent, name).ok()?;
        Some(entry.map(|(_, entry)| entry.inode))
    }

    /// The attributes of an inode, and the directory that probably holds it.
    #[must_use]
    pub fn placed(
        &self,
        delegated: Option<&DelegatedRecords>,
        id: InodeId,
    ) -> Option<(Attr, Option<InodeId>)> {
        let inode = inode_of(&Reader { delegated, ..self.reader() }, id).ok()??;
        Some((inode.attr(id), Some(inode.parent).filter(|dir| ![NO_DIR, id].contains(dir))))
    }

    /// The inode of each known dentry, with its directory and name.
    pub fn names(&self) -> impl Iterator<Item = (InodeId, (InodeId, Name))> {
        self.records.iter().filter(|(key, _)| key.first() == Some(&keys::DENTRY)).filter_map(
            |(key, known)| {
                let entry = DirSlot::decode(known.value.as_ref()?).ok()?.entry?;
                Some((entry.inode, (subject(key)?, entry.name)))
            },
        )
    }

    /// The files in `records` that come with a name: the directory and the name, the file, and its version.
    #[must_use]
    pub fn named_files(records: &Records) -> Vec<((InodeId, Name), InodeId, Version)> {
        let part = Self::for_one_answer(records.clone(), &Self::default());
        let files = part.names().filter_map(|(id, place)| {
            let inode = inode_of(&part.reader(), id).ok()??;
            (!inode.is_dir()).then_some((place, id, inode.version))
        });
        files.collect()
    }

    fn reader(&self) -> Reader<'_> {
        Reader {
            part: self,
            spare: None,
            delegated: None,
            footprint: RefCell::default(),
            lacking: Cell::new(None),
        }
    }

    /// Bytes of memory, roughly.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Bytes of all records so far. This is the clock by which records age.
    #[must_use]
    pub const fn learnt_len(&self) -> u64 {
        self.learnt_len
    }

    fn forget_record(&mut self, key: &[u8]) {
        if let Some(known) = self.records.remove(key) {
            self.len -= weight(key, known.value.as_ref());
        }
        let Some(inode) = subject(key) else { return };
        if key[0] == keys::INODE {
            self.forget(inode);
        } else if let Some(whole) = self.whole.get_mut(&inode) {
            // In a known range, a missing record would count as absent.
            let at = whole.partition_point(|(_, end)| end.as_ref() <= key);
            if whole.get(at).is_some_and(|(start, _)| start.as_ref() <= key) {
                whole.remove(at);
            }
        }
    }

    /// The number of inodes whose attributes are known.
    #[must_use]
    pub fn inode_count(&self) -> usize {
        self.records.range(Key::from([keys::INODE])..Key::from([keys::INODE + 1])).count()
    }

    /// True if no record is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Adds `records`, which were read at the log index `as_of`. A record is skipped if a newer copy of it is
    /// here already; extents replace those that they overlap. `cacheable` says how much may be kept for each
    /// inode.
    pub fn learn(&mut self, records: Records, as_of: LogIndex, cacheable: impl Fn(InodeId) -> Cacheable) {
        for (key, value) in records.single {
            let Some(inode) = subject(&key) else {
                self.cluster.insert(Key::from(&key[..]), value);
                continue;
            };
            let cacheable = cacheable(inode);
            if key[0] == keys::INODE && value.is_none() && !self.keeps_missing {
                self.forget(inode);
                continue;
            }
            if cacheable == Cacheable::All
                && key[0] == keys::INODE
                && value.as_deref().is_some_and(has_no_names)
            {
                let names = keys::dentries(inode);
                let range = RecordRange { from: names.from.into(), to: names.to.into(), records: Vec::new() };
                self.put_range(inode, range, as_of);
            }
            if cacheable != Cacheable::Nothing {
                self.put(Key::from(&key[..]), value, as_of);
            }
        }
        for range in records.ranges {
            match subject(&range.from) {
                Some(inode) if cacheable(inode) == Cacheable::All => self.put_range(inode, range, as_of),
                _ => {}
            }
        }
    }

    fn put(&mut self, key: Key, value: Option<Bytes>, as_of: LogIndex) {
        let weight_now = weight(&key, value.as_ref());
        self.learnt_len += weight_now as u64;
        let learnt = self.learnt_len;
        match self.records.get_mut(&key) {
            Some(known) if known.as_of > as_of => {}
            Some(known) => {
                self.len = self.len + weight_now - weight(&key, known.value.as_ref());
                *known = CachedRecord { value, as_of, learnt };
            }
            None => {
                self.len += weight_now;
                self.records.insert(key, CachedRecord { value, as_of, learnt });
            }
        }
    }

    fn put_range(&mut self, inode: InodeId, range: RecordRange, as_of: LogIndex) {
        let from = Key::from(&range.from[..]);
        let to = Key::from(&range.to[..]);
        if from >= to {
            return;
        }
        let first = self.clear_for(inode, &range).filter(|first| *first < from);
        let old = self
            .records
            .extract_if((Included(from.clone()), Excluded(to.clone())), |_, known| known.as_of <= as_of);
        self.len -= old.map(|(key, known)| weight(&key, known.value.as_ref())).sum::<usize>();
        for (key, value) in range.records {
            self.put(Key::from(&key[..]), Some(value), as_of);
        }
        self.know(inode, first.unwrap_or(from), to);
    }

    /// Notes that all records in a range of keys are here.
    fn know(&mut self, inode: InodeId, from: Key, to: Key) {
        let whole = self.whole.entry(inode).or_default();
        // The new range is joined with all ranges that touch it.
        let first = whole.partition_point(|(_, end)| *end < from);
        let after = whole.partition_point(|(start, _)| *start <= to);
        let joined = whole
            .drain(first..after)
            .fold((from, to), |(from, to), (start, end)| (from.min(start), to.max(end)));
        whole.insert(first, joined);
    }

    /// Forgets all records of an inode.
    pub fn forget(&mut self, inode: InodeId) {
        self.whole.remove(&inode);
        keys::of_inode(inode).into_iter().for_each(|range| self.remove(&range));
    }

    /// Forgets all records of an inode except its dentries. They stay valid unless an update changes names.
    pub fn forget_but_names(&mut self, inode: InodeId) {
        let names = keys::dentries(inode);
        if let Some(whole) = self.whole.get_mut(&inode) {
            whole.retain(|(from, _)| from.as_ref() >= &names.from[..] && from.as_ref() < &names.to[..]);
            if whole.is_empty() {
                self.whole.remove(&inode);
            }
        }
        keys::of_inode(inode)
            .into_iter()
            .filter(|range| range.from != names.from)
            .for_each(|range| self.remove(&range));
    }

    /// Forgets the attributes of an inode, and none of its other records.
    pub fn forget_attrs(&mut self, inode: InodeId) {
        let key = Key::from(&keys::inode(inode)[..]);
        if let Some(known) = self.records.remove(&key) {
            self.len -= weight(&key, known.value.as_ref());
        }
    }

    /// Makes the attributes of all inodes count as unknown, until they are learnt again. Other records stay.
    pub const fn outdate_attrs(&mut self) {
        self.outdated_len = self.learnt_len;
    }

    fn remove(&mut self, range: &keys::Range) {
        let from = Key::from(&range.from[..]);
        let to = Key::from(&range.to[..]);
        let gone = self.records.extract_if((Included(from), Excluded(to)), |_, _| true);
        self.len -= gone.map(|(key, known)| weight(&key, known.value.as_ref())).sum::<usize>();
    }

    /// Forgets the records of groups and routes, which change with the cluster map.
    pub fn forget_groups(&mut self) {
        self.cluster.retain(|key, _| !is_of_groups(key) && key.first() != Some(&keys::ROUTE));
    }
}

/// True for the records of groups of data servers.
fn is_of_groups(key: &[u8]) -> bool {
    key == keys::HEALTHY || key.first() == Some(&keys::GROUP)
}

/// Removes the records of groups, which the client has already.
pub fn leave_out_groups(records: &mut Records) {
    records.single.retain(|(key, _)| !is_of_groups(key));
}

/// Removes the records of the inodes under `delegations`: their holders have newer ones.
pub fn leave_out_delegated(records: &mut Records, delegations: &[Claim]) {
    let delegated: std::collections::BTreeSet<InodeId> =
        delegations.iter().map(|delegation| delegation.inode).collect();
    let is_free = |key: &[u8]| subject(key).is_none_or(|inode| !delegated.contains(&inode));
    records.single.retain(|(key, _)| is_free(key));
    records.ranges.retain(|range| is_free(&range.from));
}

/// The inodes to which the records belong. An inode may come several times.
pub fn subjects(records: &Records) -> impl Iterator<Item = InodeId> {
    let single = records.single.iter().map(|(key, _)| key);
    single.chain(records.ranges.iter().map(|range| &range.from)).filter_map(|key| subject(key))
}

/// True if the records say that some inode does not exist.
#[must_use]
pub fn lacks_inode(records: &Records) -> bool {
    records.single.iter().any(|(key, value)| key.first() == Some(&keys::INODE) && value.is_none())
}

/// True for the record of a directory without names.
fn has_no_names(record: &[u8]) -> bool {
    Inode::decode(record).is_ok_and(|inode| inode.is_dir() && inode.size == 0)
}

/// How much of the records of an inode may be kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cacheable {
    /// No record.
    Nothing,
    /// Single records, but no ranges.
    Single,
    /// Single records and ranges.
    All,
}

/// Reads the records that the client has, and notes when a record is missing.
struct Reader<'p> {
    part: &'p Partial,
    spare: Option<&'p Partial>,
    delegated: Option<&'p DelegatedRecords>,
    footprint: RefCell<Footprint>,
    lacking: Cell<Option<Lacking>>,
}

impl Reader<'_> {
    fn lacking(&self, what: Lacking) -> ViewError {
        self.lacking.set(Some(what));
        ViewError { reason: "not known here".into() }
    }

    /// The end of the completely known range that contains `key`.
    fn known_until(&self, inode: InodeId, key: &[u8]) -> Option<&Key> {
        let whole = self.part.whole.get(&inode)?;
        let (start, end) = whole.get(whole.partition_point(|(_, end)| end.as_ref() <= key))?;
        (start.as_ref() <= key).then_some(end)
    }
}

impl View for Reader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let Some(inode) = subject(key) else {
            return self.part.cluster.get(key).cloned().ok_or_else(|| self.lacking(Lacking::Cluster));
        };
        if let Some(delegated) = self.delegated.filter(|delegated| delegated.has(inode)) {
            return delegated.get(key);
        }
        {
            let mut footprint = self.footprint.borrow_mut();
            match keys::second(key) {
                Some(cookie) if key[0] == keys::DENTRY => footprint.slots.push((inode, Cookie(cookie))),
                _ => footprint.inodes.push(inode),
            }
        }
        let is_attrs = key.starts_with(&[keys::INODE]);
        let spare = if is_attrs { self.spare } else { None };
        for part in std::iter::once(self.part).chain(spare) {
            if let Some(known) = part.records.get(key)
                && (!is_attrs || known.learnt > part.outdated_len)
            {
                return Ok(known.value.clone());
            }
        }
        self.known_until(inode, key).map(|_| None).ok_or_else(|| self.lacking(Lacking::Inode))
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
        let Some(inode) = subject(from) else { return Err(self.lacking(Lacking::Cluster)) };
        if let Some(delegated) = self.delegated.filter(|delegated| delegated.has(inode)) {
            return delegated.scan(from, to, each);
        }
        {
            let mut footprint = self.footprint.borrow_mut();
            let of = if from[0] == keys::DENTRY { &mut footprint.listed } else { &mut footprint.inodes };
            of.push(inode);
        }
        // Known ranges are joined whenever they touch. So no other known range continues this one, and the
        // keys right after `end` are unknown.
        let Some(end) = self.known_until(inode, from) else { return Err(self.lacking(Lacking::Inode)) };
        let until = if end.as_ref() < to { end.as_ref() } else { to };
        for (key, known) in self.part.records.range::<[u8], _>((Included(from), Excluded(until))) {
            if let Some(value) = &known.value
                && each(key, value).is_break()
            {
                return Ok(());
            }
        }
        if end.as_ref() < to { Err(self.lacking(Lacking::Inode)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests;

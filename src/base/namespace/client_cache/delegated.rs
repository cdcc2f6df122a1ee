//! A client's write-back cache of metadata: the records of the inodes that are delegated to it. The client
//! runs updates and queries on them as a server would, and the servers replay its updates later.
//!
//! Holds: an update that succeeds here has the same result when its batch is applied, because it has read
//! only records that nobody else changes. An update or query that needs any other record gives no result
//! here. Blocks and orphans are counted by the servers only.
//! Not here: the log, and for how long the records are valid (`client/coherence/delegations`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use crate::namespace::command::Caller;
use crate::namespace::inodes::access;
use crate::namespace::inodes::lookup::{hash_rule, inode_of};
use crate::namespace::inodes::policies::NO_DIR;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Delegation, DirSlot, Record};
use crate::namespace::txn::Stop;
use crate::namespace::{Key, Txn, View, ViewError, delegations, dentry, ops};
use crate::types::{
    Cred, Expected, FsError, FsResult, InodeId, Query, QueryReply, RecordRange, Records, RequestId,
    SessionId, Timestamp, Update, UpdateResult, Version,
};

/// Maximum number of bytes of records that are read for one request of a holder.
const FETCH_LEN_MAX: usize = 4 << 20;
/// If a file has more bytes of records than this, its holder gets only the extents of its tail. A log is
/// taken again after each look of a reader, and an append needs only the last extent.
const WHOLE_LEN_MAX: usize = 1 << 20;
/// The length of that tail in bytes: enough for `tail` on the holder's machine.
const TAIL_LEN: u64 = 64 << 10;
/// Memory overhead of a record, in addition to its bytes.
const RECORD_OVERHEAD: usize = 96;
/// Memory for the cookie of an evicted dentry.
const COOKIE_LEN: usize = 20;
/// The tables of the cluster that updates and queries of delegated inodes read.
pub(in crate::namespace) const CLUSTER_TABLES: [u8; 5] =
    [keys::SUPERBLOCK[0], keys::GROUP, keys::HEALTHY[0], keys::LEVEL[0], keys::ROUTE];

/// All records of the inodes in `inodes` that `session` holds, for as many inodes as fit into one answer.
/// A file of which only the tail is sent is in `ranges`.
///
/// # Errors
/// When the view cannot be read.
pub fn delegated_records(
    view: &dyn View,
    session: SessionId,
    inodes: &[InodeId],
    with_cluster: bool,
) -> Result<Records, ViewError> {
    let mut single = Vec::new();
    if with_cluster {
        for table in CLUSTER_TABLES {
            view.scan(&[table], &[table + 1], &mut |key, value| {
                single.push((Bytes::copy_from_slice(key), Some(value.clone())));
                ControlFlow::Continue(())
            })?;
        }
    }
    let mut ranges = Vec::new();
    let mut len = 0;
    for &id in inodes {
        if delegations::delegation_on(view, id)?.is_none_or(|delegation| delegation.session != session) {
            continue;
        }
        let tail = inode_of(view, id)?
            .filter(|inode| !inode.is_dir())
            .map(|file| file.size.saturating_sub(TAIL_LEN));
        let len_max = if tail.is_some() { FETCH_LEN_MAX.min(len + WHOLE_LEN_MAX) } else { FETCH_LEN_MAX };
        if let Some(whole) = read_inode(view, id, None, &mut len, len_max)? {
            single.extend(
                whole.into_iter().flat_map(|range| range.records).map(|(key, value)| (key, Some(value))),
            );
        } else if let Some(part) = read_inode(view, id, tail, &mut len, FETCH_LEN_MAX)? {
            ranges.extend(part);
        } else {
            break;
        }
    }
    Ok(Records { single, ranges })
}

/// The records of an inode, without the extents that end before `tail`. Adds the bytes that it reads to
/// `len`, and gives up beyond `len_max`.
fn read_inode(
    view: &dyn View,
    id: InodeId,
    tail: Option<u64>,
    len: &mut usize,
    len_max: usize,
) -> Result<Option<Vec<RecordRange>>, ViewError> {
    let mut all = Vec::new();
    for mut range in keys::of_inode(id) {
        if let Some(tail) = tail
            && range.from.starts_with(&[keys::EXTENT])
        {
            range = range.starting(&keys::extent(id, tail));
        }
        let mut records = Vec::new();
        view.scan(&range.from, &range.to, &mut |key, value| {
            *len += key.len() + value.len();
            records.push((Bytes::copy_from_slice(key), value.clone()));
            if *len > len_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if *len > len_max {
            return Ok(None);
        }
        all.push(RecordRange { from: range.from.into(), to: range.to.into(), records });
    }
    Ok(Some(all))
}

/// What an update of a holder rests on. The holder needs it if the update outlives the delegation.
#[derive(Clone, Debug)]
pub struct Basis {
    /// The directories of the update's names, with their versions before it.
    pub dirs: Vec<(InodeId, Version)>,
    pub expected: Expected,
    /// The directory that probably holds the subject of the update.
    pub home: InodeId,
    /// The ctime that the update leaves on its inodes.
    pub ctime: Timestamp,
    /// The attributes of the subject before the update.
    pub before: Option<Box<crate::types::Attr>>,
}

impl Default for Basis {
    fn default() -> Self {
        Self {
            dirs: Vec::new(),
            expected: Expected::default(),
            home: NO_DIR,
            ctime: Timestamp(0),
            before: None,
        }
    }
}

impl Basis {
    /// The inodes that the update changes, with their versions before it.
    pub fn versions(&self) -> impl Iterator<Item = (InodeId, Version)> {
        self.dirs.iter().chain(&self.expected.subject).chain(self.expected.targets.iter().flatten()).copied()
    }

    /// The inodes that the update changes or makes.
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.versions().map(|(inode, _)| inode).chain(self.expected.made)
    }
}

/// The records under one delegation.
#[derive(Debug)]
pub struct DelegatedRecords {
    session: SessionId,
    delegation: Delegation,
    /// The first id that the delegation has reserved. Inodes with lower ids are older than the delegation.
    first_id: Option<u64>,
    inodes: BTreeSet<InodeId>,
    records: BTreeMap<Key, Bytes>,
    /// For files of which only the tail is here: the key from which on their extents are known.
    tails: BTreeMap<InodeId, Bytes>,
    /// The directories and cookies of evicted dentries. Any other slot without a record is free.
    evicted: BTreeMap<InodeId, BTreeSet<u64>>,
    len: usize,
}

impl DelegatedRecords {
    /// A delegation without inodes.
    #[must_use]
    pub const fn new(session: SessionId, number: u64) -> Self {
        let delegation = Delegation { number, ids: 0..0 };
        Self {
            session,
            delegation,
            first_id: None,
            inodes: BTreeSet::new(),
            records: BTreeMap::new(),
            tails: BTreeMap::new(),
            evicted: BTreeMap::new(),
            len: 0,
        }
    }

    /// Runs an update. Returns `None` and changes nothing if the update needs a record that is not delegated.
    /// An inode that loses its last name is no longer delegated.
    pub fn change(&mut self, at: Timestamp, cred: &Cred, update: &Update) -> Option<UpdateResult> {
        let rights = access::rights_of(self, cred).ok()?;
        let is_confined = crate::namespace::inodes::privileges::bind(self, cred).ok()?;
        let caller = Caller { at, session: self.session, request: RequestId(0), cred, rights, is_confined };
        let mut delegation = self.delegation.clone();
        let mut txn = Txn::new(self);
        txn.records.is_authoritative = false;
        let reply = match ops::delegation::change(
            &mut txn,
            &caller,
            &mut delegation,
            update,
            crate::namespace::apply::client_update,
        ) {
            Ok(reply) => reply,
            // The level, on which the length of an attribute depends, may have risen under the delegation.
            Err(Stop::View(_) | Stop::Fs(FsError::TooManyInFlight | FsError::XattrTooBig)) => return None,
            Err(Stop::Fs(error)) => return Some(Err(error)),
        };
        for change in txn.finish() {
            match keys::first(&change.key) {
                Some(orphan) if change.key[0] == keys::ORPHAN => self.release(InodeId(orphan)),
                _ => self.set(change.key, change.new),
            }
        }
        self.delegation = delegation;
        Some(Ok(reply))
    }

    /// Answers a query. Returns `None` if the query needs a record that is not delegated.
    #[must_use]
    pub fn answer(&self, cred: &Cred, query: &Query) -> Option<FsResult<QueryReply>> {
        query.subject().filter(|inode| self.has(*inode))?;
        crate::namespace::query(self, cred, query).ok()
    }

    /// The delegated inodes that an update needs.
    #[must_use]
    pub fn needed_by(&self, update: &Update) -> Vec<InodeId> {
        let mut needed = delegations::needed_by(update);
        needed.names.retain(|(parent, _)| self.has(*parent));
        needed.targets = !needed.names.is_empty();
        // The lookup fails only for an evicted name. The leader then recalls the targets.
        let targets = needed.find_targets(self).unwrap_or_default();
        needed.inodes.into_iter().chain(targets).filter(|inode| self.has(*inode)).collect()
    }

    /// What an update finds if it runs now. `None` if it needs an inode that is not delegated.
    pub fn basis(&self, update: &Update) -> Option<Basis> {
        let needed = delegations::needed_by(update);
        let mut basis = Basis::default();
        let version = |id| Some((id, inode_of(self, id).ok()??.version));
        for (dir, name) in &needed.names {
            basis.dirs.push(version(*dir)?);
            basis.expected.targets.push(
                match dentry::find(self, hash_rule(self).ok()?, *dir, name).ok()? {
                    Some((_, entry)) => Some(version(entry.inode)?),
                    None => None,
                },
            );
        }
        if let Some(id) = needed.inodes.get(needed.names.len()) {
            let inode = inode_of(self, *id).ok()??;
            basis.expected.subject = Some((*id, inode.version));
            basis.home = inode.parent;
            basis.before = Some(Box::new(inode.attr(*id)));
        }
        Some(basis)
    }

    /// Finds an inode that has the same policy as `inode`, and that the cluster knows already. The search
    /// goes from `inode` towards the root, and skips the directories that were made under the delegation.
    /// These directories have no policy of their own, because setting a policy ends the delegation.
    #[must_use]
    pub fn policy_source(&self, mut inode: InodeId) -> InodeId {
        while let Ok(Some(delegated)) = inode_of(self, inode) {
            let is_old_dir = delegated.is_dir() && self.first_id.is_none_or(|first| inode.0 < first);
            if is_old_dir || delegated.parent == NO_DIR {
                break;
            }
            inode = delegated.parent;
        }
        inode
    }

    /// Adds the records that [`delegated_records`] has returned. Skips the records of an inode if that inode
    /// is here already, or if `wanted` rejects it.
    pub fn learn(&mut self, mut records: Records, wanted: impl Fn(InodeId) -> bool) {
        let is_new = |key: &[u8]| keys::subject(key).is_none_or(|inode| !self.has(inode) && wanted(inode));
        records.single.retain(|(key, _)| is_new(key));
        records.ranges.retain(|range| is_new(&range.from));
        for range in records.ranges {
            records.single.extend(range.records.into_iter().map(|(key, value)| (key, Some(value))));
            if range.from.starts_with(&[keys::EXTENT]) {
                self.tails.extend(keys::subject(&range.from).map(|file| (file, range.from)));
            }
        }
        for (key, value) in records.single {
            self.set(Key::from(&key[..]), value);
        }
    }

    /// Adds an empty file that the cluster has made for this delegation.
    pub fn learn_made(&mut self, file: InodeId, record: Bytes) {
        self.set(keys::inode(file).into(), Some(record));
    }

    /// Forgets an inode.
    pub fn release(&mut self, inode: InodeId) {
        self.inodes.remove(&inode);
        self.tails.remove(&inode);
        self.len -= self.evicted.remove(&inode).map_or(0, |cookies| cookies.len() * COOKIE_LEN);
        for range in keys::of_inode(inode) {
            let gone =
                self.records.extract_if(Key::from(&range.from[..])..Key::from(&range.to[..]), |_, _| true);
            self.len -= gone.map(|(key, value)| weight(&key, &value)).sum::<usize>();
        }
    }

    /// Keeps only the cookies of up to `limit` dentries whose inodes are not delegated, and returns their
    /// number. New names can still be made in their directories.
    pub fn evict_names(&mut self, limit: usize) -> usize {
        let is_unused = |_: &Key, value: &mut Bytes| {
            DirSlot::decode(value)
                .is_ok_and(|slot| slot.entry.is_some_and(|entry| !self.inodes.contains(&entry.inode)))
        };
        let all = Key::from([keys::DENTRY])..Key::from([keys::DENTRY + 1]);
        let mut count = 0;
        for (key, value) in self.records.extract_if(all, is_unused).take(limit) {
            self.evicted
                .entry(keys::subject(&key).unwrap_or_default())
                .or_default()
                .extend(keys::second(&key));
            self.len -= weight(&key, &value) - COOKIE_LEN;
            count += 1;
        }
        count
    }

    /// The evicted cookies of the directory to which a key of a dentry belongs.
    fn evicted_beside(&self, key: &[u8]) -> Option<&BTreeSet<u64>> {
        if !key.starts_with(&[keys::DENTRY]) {
            return None;
        }
        self.evicted.get(&keys::subject(key)?)
    }

    fn set(&mut self, key: Key, value: Option<Bytes>) {
        if key.first() == Some(&keys::INODE) {
            self.inodes.extend(keys::subject(&key));
        }
        self.len += value.as_ref().map_or(0, |value| weight(&key, value));
        let old = match value {
            Some(value) => self.records.insert(key.clone(), value),
            None => self.records.remove(&key),
        };
        self.len -= old.map_or(0, |old| weight(&key, &old));
    }

    /// True if the inode is delegated.
    #[must_use]
    pub fn has(&self, inode: InodeId) -> bool {
        self.inodes.contains(&inode)
    }

    /// The delegated inodes after `inode`, and then the others.
    pub fn inodes_after(&self, inode: InodeId) -> impl Iterator<Item = InodeId> {
        self.inodes.range((Excluded(inode), Unbounded)).chain(self.inodes.range(..=inode)).copied()
    }

    /// True if the delegation has reserved this id for a new inode, and has not used it yet.
    #[must_use]
    pub fn reserves(&self, inode: InodeId) -> bool {
        self.delegation.ids.contains(&inode.0)
    }

    /// True if there is an id for a new inode.
    #[must_use]
    pub fn has_ids(&self) -> bool {
        !self.delegation.ids.is_empty()
    }

    /// Takes new ids that the cluster has reserved.
    pub fn set_ids(&mut self, ids: Range<u64>) {
        self.first_id.get_or_insert(ids.start);
        self.delegation.ids = ids;
    }

    /// The number of delegated inodes.
    #[must_use]
    pub fn inode_count(&self) -> usize {
        self.inodes.len()
    }

    /// Bytes of memory, roughly.
    #[must_use]
    pub const fn memory(&self) -> usize {
        self.len
    }

    fn require_known(&self, key: &[u8]) -> Result<(), ViewError> {
        let is_known = match keys::subject(key) {
            Some(file) if key.starts_with(&[keys::EXTENT]) => {
                self.has(file) && self.tails.get(&file).is_none_or(|first| key >= &first[..])
            }
            Some(inode) => {
                let evicted = self.evicted_beside(key).zip(keys::second(key));
                self.has(inode) && evicted.is_none_or(|(all, cookie)| !all.contains(&cookie))
            }
            None => key
                .first()
                .is_some_and(|t| CLUSTER_TABLES.contains(t) || [keys::BLOCK, keys::ORPHAN].contains(t)),
        };
        if is_known { Ok(()) } else { Err(ViewError { reason: "not delegated".into() }) }
    }
}

fn weight(key: &[u8], value: &Bytes) -> usize {
    RECORD_OVERHEAD + key.len() + value.len()
}

impl View for DelegatedRecords {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match self.records.get(&Key::from(key)) {
            Some(value) => Ok(Some(value.clone())),
            None => self.require_known(key).map(|()| None),
        }
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from < to {
            self.require_known(from)?;
            if self.evicted_beside(from).is_some() {
                return Err(ViewError { reason: "names are evicted".into() });
            }
            for (key, value) in self.records.range::<[u8], _>((Included(from), Excluded(to))) {
                if each(key, value).is_break() {
                    break;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

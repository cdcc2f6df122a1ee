//! A part of the state, from which a client answers queries by itself.
//!
//! ```text
//!   meta:   query over a Recorder ──> answer, and the records that it rests on
//!   client: records ──> Partial ──> the same query over them: the same answer, or "not known here"
//! ```
//!
//! Holds: an answer is computed from known records only. A record that is not here is unknown, unless its
//! absence has been recorded.
//! Not here: for how long a record stays true (`client/coherence/leases`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::lookup::{hash_rule, inode_of};
use super::policies::NO_DIR;
use super::store::keys;
use super::store::keys::subject;
use super::store::records::{Inode, Record, Slot};
use super::{DelegatedRecords, Key, View, ViewError, dentry};
use crate::types::{
    Attr, Claim, Cookie, Cred, FsResult, InodeId, LogIndex, Name, Query, QueryReply, RecordRange, Records,
    SessionId,
};

/// A record, or the knowledge that there is none.
#[derive(Clone, Debug)]
struct CachedRecord {
    value: Option<Bytes>,
    /// The log index of the state from which the record was read.
    as_of: LogIndex,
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

    /// Answers a query from the records that are known here.
    ///
    /// # Errors
    /// When the answer needs a record that is not known here.
    pub fn answer(&self, cred: &Cred, query: &Query) -> Result<(FsResult<QueryReply>, Footprint), Lacking> {
        self.answer_with(None, cred, query)
    }

    /// Like [`Partial::answer`], but also uses the records of delegated inodes.
    ///
    /// # Errors
    /// As [`Partial::answer`].
    pub fn answer_with(
        &self,
        delegated: Option<&DelegatedRecords>,
        cred: &Cred,
        query: &Query,
    ) -> Result<(FsResult<QueryReply>, Footprint), Lacking> {
        let reader = Reader { delegated, ..self.reader() };
        match super::query(&reader, cred, query) {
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
        !super::claims_in(&Reader { delegated, ..self.reader() }, reply)
            .is_ok_and(|claims| claims.iter().all(|c| c.session == own))
    }

    /// The home slot of a name: the slot of `parent` to which the name hashes. None if the hash rule is not
    /// known.
    #[must_use]
    pub fn slot(&self, parent: InodeId, name: &Name) -> Option<(InodeId, Cookie)> {
        let rule = hash_rule(&self.reader()).ok()?;
        Some((parent, rule.home(name)))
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
    #[doc(hidden)]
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
    #[doc(hidden)]
    pub fn names(&self) -> impl Iterator<Item = (InodeId, (InodeId, Name))> {
        self.records.iter().filter(|(key, _)| key.first() == Some(&keys::DENTRY)).filter_map(
            |(key, known)| {
                let entry = Slot::decode(known.value.as_ref()?).ok()?.entry?;
                Some((entry.inode, (subject(key)?, entry.name)))
            },
        )
    }

    fn reader(&self) -> Reader<'_> {
        Reader { part: self, delegated: None, footprint: RefCell::default(), lacking: Cell::new(None) }
    }

    /// Bytes of memory, roughly.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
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
    /// here already. `cacheable` says how much may be kept for each inode.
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
        match self.records.get_mut(&key) {
            Some(known) if known.as_of > as_of => {}
            Some(known) => {
                self.len = self.len + weight_now - weight(&key, known.value.as_ref());
                *known = CachedRecord { value, as_of };
            }
            None => {
                self.len += weight_now;
                self.records.insert(key, CachedRecord { value, as_of });
            }
        }
    }

    fn put_range(&mut self, inode: InodeId, range: RecordRange, as_of: LogIndex) {
        let (from, to) = (Key::from(&range.from[..]), Key::from(&range.to[..]));
        if from >= to {
            return;
        }
        let old = self
            .records
            .extract_if((Included(from.clone()), Excluded(to.clone())), |_, known| known.as_of <= as_of);
        self.len -= old.map(|(key, known)| weight(&key, known.value.as_ref())).sum::<usize>();
        for (key, value) in range.records {
            self.put(Key::from(&key[..]), Some(value), as_of);
        }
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

    fn remove(&mut self, range: &keys::Range) {
        let (from, to) = (Key::from(&range.from[..]), Key::from(&range.to[..]));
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
#[doc(hidden)]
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
        if let Some(known) = self.part.records.get(key) {
            return Ok(known.value.clone());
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
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::ops::fixture::{Bench, name};
    use super::super::{Recorder, Touched, query};
    use super::*;
    use crate::types::{
        FallocateMode, FileKind, Link, MakeNode, Publish, ROOT_INODE, RangeChange, Rename, RenameMode,
        SetAttr, SetAttrs, SetXattr, Unlink, Update, XattrMode,
    };

    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    struct Dice(StdRng);

    impl Dice {
        fn below(&mut self, n: u64) -> u64 {
            self.0.random_range(0..n)
        }

        fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
            &from[self.0.random_range(0..from.len())]
        }

        fn name(&mut self) -> &'static str {
            NAMES[self.0.random_range(0..NAMES.len())]
        }
    }

    /// The records that a server would send to answer `question`.
    fn read(bench: &Bench, cred: &Cred, question: &Query) -> Records {
        let recorder = Recorder::new(&bench.view);
        let _ = query(&recorder, cred, question).unwrap();
        recorder.finish()
    }

    fn an_inode(dice: &mut Dice) -> InodeId {
        InodeId(1 + dice.below(15))
    }

    fn a_question(dice: &mut Dice) -> Query {
        let (inode, first) = (an_inode(dice), name(dice.name()));
        match dice.below(10) {
            0 => Query::GetAttr { inode },
            1 => Query::Lookup { parent: inode, name: first },
            2 => Query::Walk { start: ROOT_INODE, names: vec![first, name(dice.name())] },
            3 => Query::Here { start: inode, names: vec![first] },
            4 => Query::Steps { start: inode, names: vec![first, name(dice.name())] },
            5 => Query::List { inode, after: Cookie(0), limit: 1 + u32::try_from(dice.below(5)).unwrap() },
            6 => Query::ReadDir { inode, after: Cookie(0), limit: 9, with_attrs: false },
            7 => Query::GetXattr { inode, name: Bytes::from_static(b"user.a") },
            8 => Query::ListXattr { inode },
            _ => Query::Extents { inode, offset: dice.below(9), len: 1 + dice.below(9), limit: 3 },
        }
    }

    fn an_update(bench: &Bench, dice: &mut Dice) -> Update {
        let (parent, inode, first) = (an_inode(dice), an_inode(dice), name(dice.name()));
        let kind = *dice.pick(&[FileKind::File, FileKind::Dir, FileKind::Dir]);
        match dice.below(10) {
            0..3 => Update::Make(MakeNode { parent, kind, mode: 0o755, ..bench.file(dice.name()) }),
            3 => Update::Link(Link { inode, parent, name: first }),
            4 => Update::Unlink(Unlink { parent, name: first, dir: dice.below(2) == 0 }),
            5 => Update::Rename(Rename {
                from_parent: parent,
                from_name: first,
                to_parent: an_inode(dice),
                to_name: name(dice.name()),
                mode: *dice.pick(&[RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange]),
            }),
            6 => {
                let set = SetAttr { mode: Some(*dice.pick(&[0o700, 0o755])), ..SetAttr::default() };
                Update::SetAttrs(SetAttrs { inode, set, by_handle: false })
            }
            7 => {
                let (name, value) = (Bytes::from_static(b"user.a"), Bytes::from_static(b"v"));
                Update::SetXattr(SetXattr { inode, name, value, mode: XattrMode::Any })
            }
            8 => {
                let source = crate::types::ExtentSource::Inline(Bytes::from_static(b"some"));
                let extents = vec![crate::types::Extent { offset: dice.below(9), len: 4, source }];
                Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })
            }
            _ => Update::Range(RangeChange { inode, offset: 1, len: 3, mode: FallocateMode::Punch }),
        }
    }

    /// Applies an update. Returns its [`Touched`], the inodes that it lists, and whether it succeeded.
    fn change(bench: &mut Bench, update: &Update) -> (Touched, Vec<InodeId>, bool) {
        let touched = Touched::by(update);
        let mut inodes = touched.inodes.clone();
        inodes.extend(touched.find_targets(&bench.view).unwrap());
        (touched, inodes, bench.update(update.clone()).is_ok())
    }

    /// A client that follows the rules for recalls and for its own updates never gives an answer that the
    /// cluster would not give.
    #[test]
    fn a_partial_view_answers_like_the_whole_namespace_or_not_at_all() {
        let stranger = Cred { uid: 7, gid: 7, groups: vec![] };
        let (mut answered, mut asked) = (0, 0);
        for seed in 0..60 {
            let mut dice = Dice(StdRng::seed_from_u64(seed));
            let mut bench = Bench::new();
            if seed % 2 == 0 {
                // Make many names collide, so that lookups have to follow chains.
                bench.view.weaken_hash(2).unwrap();
            }
            let mut part = Partial::default();
            for at in 1..600 {
                if dice.below(6) > 0 {
                    let cred = if dice.below(4) == 0 { stranger.clone() } else { Cred::root() };
                    let question = a_question(&mut dice);
                    let expected = query(&bench.view, &cred, &question).unwrap();
                    match part.answer(&cred, &question) {
                        Ok((answer, _)) => {
                            assert_eq!(answer, expected, "seed {seed}, {question:?}");
                            answered += 1;
                        }
                        Err(_) => {
                            let records = read(&bench, &cred, &question);
                            let once = Partial::for_one_answer(records.clone(), &part);
                            assert_eq!(once.answer(&cred, &question).unwrap().0, expected, "seed {seed}");
                            part.learn(records, LogIndex(at), |_| Cacheable::All);
                            asked += 1;
                        }
                    }
                    continue;
                }
                let update = an_update(&bench, &mut dice);
                let is_own = dice.below(2) == 0;
                let (touched, inodes, is_done) = change(&mut bench, &update);
                inodes.iter().for_each(|inode| part.forget_but_names(*inode));
                if !is_own {
                    touched.names.iter().for_each(|(parent, _)| part.forget(*parent));
                }
                if is_own && is_done {
                    for (start, name) in touched.names {
                        let then = read(&bench, &Cred::root(), &Query::Here { start, names: vec![name] });
                        part.learn(then, LogIndex(at), |_| Cacheable::All);
                    }
                }
            }
        }
        assert!(answered > 1000 && asked > 1000, "{answered} answered here, {asked} asked");
    }

    #[test]
    fn an_older_record_does_not_replace_a_newer_one() {
        let mut bench = Bench::new();
        let file = bench.make_file("a");
        let question = Query::GetAttr { inode: file };
        let old = read(&bench, &Cred::root(), &question);
        bench.write(file, 0, b"some");
        let new = read(&bench, &Cred::root(), &question);
        let mut part = Partial::default();
        part.learn(new, LogIndex(2), |_| Cacheable::Single);
        part.learn(old, LogIndex(1), |_| Cacheable::Single);
        assert_eq!(part.answer(&Cred::root(), &question).unwrap().0, bench.ask(&question));
        let len = part.len();
        part.forget(file);
        assert!(part.len() < len && part.is_empty());
        assert_eq!(part.answer(&Cred::root(), &question).unwrap_err(), Lacking::Inode);
    }
}

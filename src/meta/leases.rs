//! Leases on answers: an answer stays true for a short time on the client that asked.
//!
//! Mounts of release 0.1 and programs that use the library cache such answers. So the leader notes the
//! facts that an answer states, for which session, and until when. An update that changes any of these facts
//! is acknowledged only after that time.
//!
//! ```text
//! client A                leader                               client B
//! Lease(list d) ────────> notes d/f until t, reads d
//! keeps d/f until t <──── answer
//!                         chmod of d/f is applied  <────────── SetAttrs(f)
//!                         waits until t
//!                         acknowledged ──────────────────────> returns: A asks again
//! ```
//!
//! Holds: a fact is noted before it is read, and an update looks for leases after it was applied, so no
//! update slips through. Until a lease ends, no other leader answers updates
//! ([`Consensus::leads_until`](super::raft::Consensus::leads_until)). An update never waits for a lease of
//! its own session, and never waits longer than the longest lease lasts. All leases are in memory only.
//! (Decision 0021.)
//! Not here: what a client does with a leased answer (`client/names/leases`); leases that can be recalled
//! (`recalls`).

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use super::raft::Consensus;
use super::reader::StateReader;
use crate::namespace::{self, View, ViewError};
use crate::runtime::{self, Instant};
use crate::types::{
    Cred, FsResult, InodeId, Name, Query, QueryReply, RenameMode, SessionId, Update, UpdateReply,
};
use crate::wire::RpcError;
use crate::wire::message::{LeaseRequest, MetaReply};

/// Maximum number of facts noted at a time; each takes a few hundred bytes. Beyond this number, answers come
/// without a lease.
const FACTS_MAX: usize = 200_000;
/// Maximum number of attempts to read an answer that keeps changing between two reads.
const READS_MAX: usize = 4;

/// One thing that an answer says.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Fact {
    /// The inode that a name in a directory leads to.
    Name(InodeId, Name),
    /// The attributes of an inode, extended ones included.
    Attrs(InodeId),
    /// The permission to search a directory.
    Access(InodeId),
}

/// The facts that an answer states. `None` for a query whose answer never gets a lease.
fn said(query: &Query, answer: &FsResult<QueryReply>) -> Option<Vec<Fact>> {
    match (query, answer) {
        (Query::List { inode, .. }, Ok(QueryReply::Listed { entries, .. })) => {
            let of = |entry: &crate::types::Listed| {
                [Fact::Name(*inode, entry.name.clone()), Fact::Attrs(entry.seen.attr.inode)]
            };
            Some(std::iter::once(Fact::Access(*inode)).chain(entries.iter().flat_map(of)).collect())
        }
        (Query::Steps { start, names }, Ok(QueryReply::Steps(steps))) => {
            let parents = std::iter::once(*start).chain(steps.iter().map(|seen| seen.attr.inode));
            let of =
                |(parent, name): (InodeId, &Name)| [Fact::Access(parent), Fact::Name(parent, name.clone())];
            Some(parents.zip(names).take(steps.len()).flat_map(of).collect())
        }
        (Query::Here { start, names }, Ok(QueryReply::Steps(steps))) if names.is_empty() => {
            Some(steps.iter().flat_map(|_| [Fact::Attrs(*start), Fact::Access(*start)]).collect())
        }
        _ => None,
    }
}

/// The facts that an update may change, as far as the update itself tells. A create touches its new name,
/// although that name is free. The reason: an unlink may have just freed the name, and may still be waiting
/// for the end of a client's lease on it. That client still sees the old inode under the name, so the create
/// must wait too.
#[derive(Debug, Default)]
pub(super) struct Touched {
    facts: Vec<Fact>,
    /// For a rename: the parents and names under which the moved inodes are found afterwards.
    moved: Vec<(InodeId, Name)>,
    /// True if the update is a create. A create that finds its name already there changes no fact.
    makes: bool,
}

impl Touched {
    /// What `update` touches, before it is applied.
    pub(super) fn by(update: &Update) -> Self {
        let facts = match update {
            Update::Make(make) | Update::MakeClaimed { make, .. } => {
                let facts = vec![Fact::Attrs(make.parent), Fact::Name(make.parent, make.name.clone())];
                return Self { facts, makes: true, ..Self::default() };
            }
            Update::SetAttrs(set) => vec![Fact::Attrs(set.inode), Fact::Access(set.inode)],
            Update::SetXattr(set) => vec![Fact::Attrs(set.inode), Fact::Access(set.inode)],
            Update::RemoveXattr(remove) => vec![Fact::Attrs(remove.inode), Fact::Access(remove.inode)],
            Update::Link(link) => vec![
                Fact::Attrs(link.inode),
                Fact::Attrs(link.parent),
                Fact::Name(link.parent, link.name.clone()),
            ],
            Update::Unlink(unlink) => {
                vec![Fact::Name(unlink.parent, unlink.name.clone()), Fact::Attrs(unlink.parent)]
            }
            Update::UnlinkMany(unlinks) => unlinks
                .iter()
                .flat_map(|unlink| {
                    [Fact::Name(unlink.parent, unlink.name.clone()), Fact::Attrs(unlink.parent)]
                })
                .collect(),
            Update::Rename(rename) | Update::RenameWithWhiteout(rename) => {
                let (from, to) = (
                    (rename.from_parent, rename.from_name.clone()),
                    (rename.to_parent, rename.to_name.clone()),
                );
                let name = |(parent, name): &(InodeId, Name)| Fact::Name(*parent, name.clone());
                let facts = vec![name(&from), name(&to), Fact::Attrs(from.0), Fact::Attrs(to.0)];
                let moved = if rename.mode == RenameMode::Exchange { vec![from, to] } else { vec![to] };
                return Self { facts, moved, makes: false };
            }
            Update::Publish(publish) => vec![Fact::Attrs(publish.inode)],
            Update::Owner(update) => {
                update.taken().iter().flat_map(|inode| [Fact::Attrs(*inode), Fact::Access(*inode)]).collect()
            }
            Update::Resend(resend) => {
                let targets =
                    resend.changes.iter().flat_map(|change| change.expected.targets.iter().flatten());
                let facts = resend.updates().flat_map(|update| Self::by(&update).facts);
                facts.chain(targets.map(|(inode, _)| Fact::Attrs(*inode))).collect()
            }
            Update::Range(range) => vec![Fact::Attrs(range.inode)],
            Update::Clone(clone) => vec![Fact::Attrs(clone.to)],
            Update::Replace(replace) => vec![Fact::Attrs(replace.inode), Fact::Access(replace.inode)],
            // `Accessed` need not wait for leases: access times lag anyway, and leases end soon.
            Update::Accessed(_)
            | Update::MakeUnnamed(_)
            | Update::Claim { .. }
            | Update::OpenSession(_)
            | Update::CloseSession
            | Update::Lock(_)
            | Update::Unlock(_)
            | Update::CancelLock(_)
            | Update::SetLabel(_) => Vec::new(),
        };
        Self { facts, ..Self::default() }
    }

    /// All facts that the update has made untrue, given its `reply`. They include the attributes of moved and
    /// removed inodes, because these inodes may have other names.
    fn all(self, reply: &UpdateReply, view: &dyn View) -> Result<Vec<Fact>, ViewError> {
        let Self { mut facts, moved, makes } = self;
        if makes && !matches!(reply, UpdateReply::Made { created: true, .. }) {
            return Ok(Vec::new());
        }
        if let UpdateReply::Removed(Some(attr)) = reply {
            facts.push(Fact::Attrs(attr.inode));
        }
        if let UpdateReply::Unlinked(inodes) = reply {
            facts.extend(inodes.iter().copied().map(Fact::Attrs));
        }
        for (parent, name) in moved {
            if let Ok(QueryReply::Found(found)) =
                namespace::query(view, &Cred::root(), &Query::Lookup { parent, name })?
            {
                facts.push(Fact::Attrs(found.attr.inode));
            }
        }
        Ok(facts)
    }
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    /// The session that relies on the fact; `None` if several do.
    session: Option<SessionId>,
    until: Instant,
}

/// The facts that sessions rely on.
#[derive(Debug, Default)]
pub(super) struct Leases(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    facts: HashMap<Fact, Holder>,
    /// The facts of each lease, with the time at which the lease ends. They are in the order of the requests,
    /// which is roughly the order in which the leases end.
    ends: VecDeque<(Instant, Vec<Fact>)>,
    /// Number of facts in `ends`.
    noted: usize,
}

impl Table {
    fn forget_ended(&mut self, now: Instant) {
        while self.ends.front().is_some_and(|(until, _)| *until <= now) {
            let ended = self.ends.pop_front().map(|(_, facts)| facts).unwrap_or_default();
            self.noted -= ended.len();
            for fact in ended {
                if self.facts.get(&fact).is_some_and(|holder| holder.until <= now) {
                    self.facts.remove(&fact);
                }
            }
        }
    }
}

impl Leases {
    /// Notes that a session relies on `facts`; false if there are too many facts.
    fn hold(&self, session: SessionId, facts: &[Fact], now: Instant, until: Instant) -> bool {
        let mut table = self.0.lock();
        table.forget_ended(now);
        if table.noted + facts.len() > FACTS_MAX {
            return false;
        }
        for fact in facts {
            let only = Holder { session: Some(session), until };
            let holder = table.facts.entry(fact.clone()).or_insert(only);
            if holder.session != only.session {
                holder.session = None;
            }
            holder.until = holder.until.max(until);
        }
        table.noted += facts.len();
        table.ends.push_back((until, facts.to_vec()));
        true
    }

    fn is_empty(&self, now: Instant) -> bool {
        let mut table = self.0.lock();
        table.forget_ended(now);
        table.facts.is_empty()
    }

    /// The time at which all leases of other sessions on `facts` have ended; none if there is no such lease.
    fn over(&self, session: SessionId, facts: &[Fact], now: Instant) -> Option<Instant> {
        let table = self.0.lock();
        let holders = facts.iter().filter_map(|fact| table.facts.get(fact));
        let others = holders.filter(|holder| holder.session != Some(session) && holder.until > now);
        others.map(|holder| holder.until).max()
    }
}

impl Leases {
    /// Answers a query on the leader, with a lease if possible. The state must show every update that was
    /// acknowledged before `began`. The inner error lists the grants that must be recalled first.
    pub(super) fn answer(
        &self,
        request: LeaseRequest,
        began: Instant,
        reader: &StateReader,
        consensus: &Consensus,
    ) -> Result<Result<MetaReply, Vec<crate::types::Claim>>, RpcError> {
        let LeaseRequest { session, cred, query, span_ms } = request;
        let span = Duration::from_millis(span_ms.into()).min(consensus.unrecalled_max());
        let until = began + span;
        let read = || {
            reader.read_at(|at, view, _| {
                let finder = namespace::GrantFinder::new(view);
                Ok((at, namespace::query(&finder, &cred, &query)?, finder.finish()))
            })
        };
        let (mut at, mut result, mut grants) = read()?;
        let mut span_ms = 0;
        for _ in 0..READS_MAX {
            let Some(facts) = said(&query, &result) else { break };
            if !self.hold(session, &facts, runtime::now(), until) {
                break;
            }
            // The answer was read first, and its facts were noted afterwards. It is still true if no entry
            // was applied in between.
            let mut stands = reader.read_at(|now, _, _| Ok(now))? == at;
            if !stands {
                (at, result, grants) = read()?;
                stands = said(&query, &result).is_some_and(|now| now == facts);
            }
            if stands {
                let is_sure = consensus.leads_until(until);
                span_ms = if is_sure { u32::try_from(span.as_millis()).unwrap_or(0) } else { 0 };
                break;
            }
        }
        Ok(if grants.is_empty() { Ok(MetaReply::Leased { result, span_ms }) } else { Err(grants) })
    }

    /// Returns when no other session relies any more on what an update has changed. `reply` is the answer to
    /// the update.
    pub(super) async fn wait_until_over(
        &self,
        session: SessionId,
        touched: Touched,
        reply: &UpdateReply,
        reader: &StateReader,
    ) -> Result<(), RpcError> {
        let now = runtime::now();
        if self.is_empty(now) {
            return Ok(());
        }
        let facts = reader.read_at(|_, view, _| touched.all(reply, view))?;
        if let Some(until) = self.over(session, &facts, now) {
            tracing::debug!(session = session.0, wait = ?(until - now), "an update waits for leases of other sessions");
            runtime::sleep_until(until).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::namespace::fixture::{Bench, name};
    use crate::types::{
        CloneRange, Cookie, Extent, ExtentSource, FallocateMode, FileKind, Link, MakeNode, Publish,
        ROOT_INODE, RangeChange, RemoveXattr, Rename, SetAttr, SetAttrs, SetXattr, Unlink, XattrMode,
    };

    /// All facts in listings of `dirs`, each with its value.
    fn all_said(bench: &Bench, dirs: &[InodeId]) -> HashMap<Fact, String> {
        let mut all = HashMap::new();
        for inode in dirs {
            let query = Query::List { inode: *inode, after: Cookie(0), limit: 100 };
            let answer = bench.ask(&query);
            let Ok(QueryReply::Listed { entries, .. }) = &answer else { continue };
            all.insert(Fact::Access(*inode), bench.attr(*inode).mode.to_string());
            for entry in entries {
                all.insert(Fact::Name(*inode, entry.name.clone()), entry.seen.attr.inode.to_string());
                let value = format!("{:?} {}", entry.seen.attr, entry.seen.bare);
                all.insert(Fact::Attrs(entry.seen.attr.inode), value);
            }
            assert!(said(&query, &answer).unwrap().iter().all(|fact| all.contains_key(fact)));
        }
        all
    }

    fn updates(bench: &mut Bench, [one, two]: [InodeId; 2]) -> Vec<Update> {
        let file = |parent, text: &str| MakeNode { parent, ..Bench::new().file(text) };
        let [a, b, c] = ["a", "b", "c"].map(|text| bench.made(file(one, text)));
        let link = |inode, text| Update::Link(Link { inode, parent: two, name: name(text) });
        let rename = |from_parent, from, to_parent, to, mode| {
            let (from_name, to_name) = (name(from), name(to));
            Update::Rename(Rename { from_parent, from_name, to_parent, to_name, mode })
        };
        let unlink = |parent, text, dir| Update::Unlink(Unlink { parent, name: name(text), dir });
        let chmod = |inode, mode| {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            Update::SetAttrs(SetAttrs { inode, set, by_handle: false })
        };
        let data = Extent { offset: 0, len: 4, source: ExtentSource::Inline(Bytes::from_static(b"data")) };
        let extents = vec![data];
        let mood = || Bytes::from_static(b"user.mood");
        vec![
            link(a, "other-a"),
            link(b, "other-b"),
            link(c, "other-c"),
            Update::Publish(Publish { inode: a, extents, grow_to: None, append: false, mtime: None }),
            Update::Range(RangeChange { inode: a, offset: 0, len: 2, mode: FallocateMode::Punch }),
            Update::Clone(CloneRange { from: a, from_offset: 0, to: b, to_offset: 0, len: 0 }),
            chmod(a, 0o600),
            Update::SetXattr(SetXattr { inode: a, name: mood(), value: mood(), mode: XattrMode::Any }),
            Update::RemoveXattr(RemoveXattr { inode: a, name: mood() }),
            chmod(one, 0o700),
            Update::Make(file(one, "new")),
            rename(one, "a", one, "moved-a", RenameMode::Replace),
            rename(one, "moved-a", two, "other-b", RenameMode::Replace),
            rename(two, "other-c", one, "new", RenameMode::Exchange),
            rename(ROOT_INODE, "two", one, "two", RenameMode::NoReplace),
            unlink(two, "other-a", false),
            unlink(one, "b", false),
            unlink(one, "c", false),
        ]
    }

    /// An update touches every fact that it changes.
    #[test]
    fn an_update_touches_every_fact_that_it_changes() {
        let mut bench = Bench::new();
        let [one, two] = ["one", "two"].map(|text| {
            let make = MakeNode { kind: FileKind::Dir, mode: 0o755, ..bench.file(text) };
            bench.made(make)
        });
        let dirs = [ROOT_INODE, one, two];
        let mut count = 0;
        for update in updates(&mut bench, [one, two]) {
            let before = all_said(&bench, &dirs);
            let touched = Touched::by(&update);
            let reply = bench.update(update.clone()).unwrap_or_else(|e| panic!("{update:?}: {e}"));
            let touched = touched.all(&reply, &bench.view).unwrap();
            let after = all_said(&bench, &dirs);
            // If an inode is gone, only the facts about its names count as changed, not those about the inode
            // itself.
            let changed = before.iter().filter(|(fact, value)| match after.get(fact) {
                Some(now) => now != *value,
                None => matches!(fact, Fact::Name(..)),
            });
            for (fact, value) in changed {
                let now = after.get(fact);
                assert!(touched.contains(fact), "{update:?} changed {fact:?} from {value} to {now:?}");
                count += 1;
            }
        }
        assert!(count > 30, "{count}");
        let again = Touched::by(&Update::Make(bench.file("one")));
        assert!(again.facts.contains(&Fact::Name(ROOT_INODE, name("one"))), "it may just have been removed");
        let there = UpdateReply::Made { attr: bench.attr(one), created: false };
        assert_eq!(again.all(&there, &bench.view).unwrap(), [], "it was there");
    }

    #[test]
    fn updates_wait_for_the_leases_of_other_sessions_only() {
        let (leases, now) = (Leases::default(), runtime::now());
        let after = |ms| now + Duration::from_millis(ms);
        let [one, two] = [1, 2].map(|inode| Fact::Attrs(InodeId(inode)));
        let over = |session, fact: &Fact, at| leases.over(SessionId(session), std::slice::from_ref(fact), at);
        assert!(leases.is_empty(now));
        assert!(leases.hold(SessionId(1), &[one.clone(), two.clone()], now, after(100)));
        assert_eq!(over(2, &one, now), Some(after(100)));
        assert_eq!(over(1, &one, now), None, "its own session changed it");
        assert_eq!(over(2, &Fact::Attrs(InodeId(3)), now), None);
        assert!(leases.hold(SessionId(2), std::slice::from_ref(&one), after(50), after(150)));
        assert_eq!([1, 2, 3].map(|session| over(session, &one, after(50))), [Some(after(150)); 3]);
        assert_eq!(over(2, &two, after(100)), None, "it is over");
        assert!(!leases.is_empty(after(149)) && leases.is_empty(after(150)));
        let many: Vec<Fact> = (0..=FACTS_MAX as u64).map(|inode| Fact::Attrs(InodeId(inode))).collect();
        assert!(!leases.hold(SessionId(1), &many, now, after(1)), "memory is bounded");
    }
}

//! Which client relies on the records of which inode, and which updates are about to change them.
//!
//! `LeaseManager` talks to clients and waits for them; this file keeps the tables. All leases of a client end
//! at the same time. Each recall stays in a queue until the client confirms it.
//!
//! Holds: no client gets a lease on an inode while an update of another client touches the inode; an update
//! finds every client that relies on an inode that it touches. All tables are in memory only. Not here:
//! waiting, and clocks: methods take `now`.

mod eviction;
mod granting;
mod runs;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::grants::Grants;
use super::subleases::Subleases;
use crate::namespace::Touched;
use crate::runtime::{self, Instant};
use crate::types::{Claim, InodeId, Name};
use crate::wire::message::{self, Recall};
use crate::work_division::{LeaseEpoch, Leases, Mask, Range, Sublessee};

/// Maximum number of recalls that a client may leave unconfirmed. A client with more is forgotten once its
/// leases have ended.
const RECALLS_MAX: usize = 4096;
/// No more leases of a client are evicted while it has this many recalls to confirm.
const EVICTIONS_MAX: usize = RECALLS_MAX / 2;
/// For this long after a recall, only [`LeaseTable::name_changers`] get an ordinary lease on the inode.
/// Otherwise readers would take new leases at once, and every update of a writer would wait for a recall.
const COOLING: Duration = Duration::from_millis(250);
/// A client that was silent for longer than this is forgotten.
const SILENCE_MAX: Duration = Duration::from_mins(1);
/// The longest silence of a client that exceeds its share of an overflowing table.
const CROWDED_SILENCE_MAX: Duration = Duration::from_secs(1);

/// The leases of one client.
#[derive(Debug)]
struct Holder {
    /// A random number that distinguishes these leases from earlier ones of the same client.
    life: u64,
    /// The lease epoch in which `life` was drawn. The client must forget its records in each new lease epoch.
    lease_epoch: LeaseEpoch,
    /// When these leases end, unless they are prolonged.
    until: Instant,
    /// When the client last sent a request.
    heard: Instant,
    recalls: VecDeque<Recall>,
    /// Number of the newest recall.
    recalled: u64,
    /// Wakes the client's open watch request.
    news: Arc<Notify>,
}

impl Holder {
    /// Queues a recall. Returns the wait for it, unless the leases have ended.
    fn recall(&mut self, client: u64, inode: InodeId, now: Instant) -> Option<AwaitedRecall> {
        self.recalled += 1;
        self.recalls.push_back(Recall { number: self.recalled, inode });
        (self.until > now).then_some(AwaitedRecall { client, number: self.recalled, until: self.until })
    }
}

/// A recall that an update waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AwaitedRecall {
    client: u64,
    number: u64,
    /// When the client's leases end by themselves.
    pub(super) until: Instant,
}

/// The updates on their way that touch an inode.
#[derive(Debug, Default)]
struct Marked {
    /// The number of these updates that may change more of the inode than its names.
    whole_count: u32,
    /// For each update, its client, if that client takes care of its own copy of the inode.
    by: Vec<Option<u64>>,
}

impl Marked {
    fn is_only_by(&self, client: u64) -> bool {
        self.by.iter().all(|by| *by == Some(client))
    }
}

/// The client that makes an update, and the inodes whose records that client invalidates itself. The client
/// does not rely on these records until the reply has arrived.
pub(crate) type Own<'o> = Option<(u64, &'o [InodeId])>;

/// Marks of an update on its way.
#[derive(Debug, Default)]
pub(super) struct Marks {
    pub(super) inodes: Vec<InodeId>,
    /// For each of `inodes`, the entry in [`Marked::by`].
    by: Vec<Option<u64>>,
    /// So many of the first `inodes` are marked only as the directories of `names`.
    parent_count: usize,
    names: Vec<u64>,
}

#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    /// See [`LeaseTable::lease_epoch`]; `term` is the raft term in which the lease epoch began.
    lease_epoch: LeaseEpoch,
    term: Option<u64>,
    /// When the leases of earlier lease epochs end.
    old_until: Option<Instant>,
    pub(super) subleases: Subleases,
    holders: HashMap<u64, Holder>,
    grants: Grants,
    /// Leases that changes of names do not recall (decision 0077).
    permissions: Grants,
    /// Updates on their way, by inode.
    marked: HashMap<InodeId, Marked>,
    /// Hashes of the names that updates in flight may change. A hash collision only makes two updates take
    /// turns needlessly.
    names: HashSet<u64>,
    hasher: RandomState,
    /// Recalls that clients may not have confirmed yet, by inode. Every update of the inode waits for them,
    /// not only the update that caused them.
    unconfirmed: HashMap<InodeId, Vec<AwaitedRecall>>,
    /// The unconfirmed recalls of evicted leases, by range.
    evicted: BTreeMap<Range, Vec<(Mask, AwaitedRecall)>>,
    /// See [`COOLING`].
    cooling: HashMap<InodeId, Instant>,
    /// Clients that are exempt from [`COOLING`] for an inode, and until when. Such a client has recently
    /// changed a name in a directory, and so caused a recall of that directory. Before each change of a name,
    /// the client's kernel asks for the directory several times. Without a lease, each of these requests
    /// would reach the server, which costs more than one recall. A lease on the permissions replaces this.
    name_changers: HashMap<(InodeId, u64), Instant>,
    /// By the hash of the name that would continue a run of removals: its next batch, and when it is over.
    runs: HashMap<u64, (usize, Instant)>,
}

impl LeaseTable {
    /// The current lease epoch. Each raft term begins a new one: another server may lead between two terms of
    /// this server, and the updates of that leader recall none of these leases.
    pub(super) fn lease_epoch(&mut self, term: u64, now: Instant) -> LeaseEpoch {
        if self.term.replace(term) != Some(term) {
            self.begin_lease_epoch(now);
        }
        self.lease_epoch
    }

    pub(super) fn is_in(&self, lease_epoch: LeaseEpoch) -> bool {
        self.lease_epoch == lease_epoch
    }

    /// Voids all subleases, and lets all leases run out.
    pub(super) fn begin_lease_epoch(&mut self, now: Instant) {
        self.lease_epoch = LeaseEpoch::of(runtime::random_u64());
        self.old_until = self.holders.values().map(|holder| holder.until).max();
        self.subleases.void_all(self.old_until.unwrap_or(now));
    }

    /// Subleases to a follower the inodes of a range on which any client may get a lease.
    pub(super) fn sublease(&mut self, to: Sublessee, range: Range, now: Instant) -> Option<Mask> {
        let is_busy = |inode: &InodeId| {
            self.marked.contains_key(inode) || self.cooling.get(inode).is_some_and(|until| *until > now)
        };
        let busy = range.inodes(Mask::MAX).filter(is_busy).map(|inode| Range::of(inode).1).sum();
        self.subleases.give(to, range, busy, now)
    }

    pub(super) fn has_room(&self) -> bool {
        !self.grants.overflows()
    }

    pub(super) fn fill(&self) -> f64 {
        self.grants.fill().max(self.permissions.fill())
    }

    /// Adds leases that a follower has given. A client that is unknown here has no valid lease any more.
    pub(super) fn take_over(&mut self, all: &[Leases]) {
        for leases in all.iter().filter(|leases| self.holders.contains_key(&leases.client)) {
            self.grants.add(leases.client, (leases.range, leases.inodes));
        }
    }

    /// Notes the state that a client reports. Returns the [`Holder::life`] of the client's leases, and
    /// whether the client has confirmed a recall. At the client's first report in this `lease_epoch`, `life`
    /// is set to the random number `fresh`.
    pub(super) fn heard(
        &mut self,
        told: &message::Holder,
        fresh: u64,
        lease_epoch: LeaseEpoch,
        now: Instant,
    ) -> (u64, bool) {
        let holder = self.holders.entry(told.client).or_insert_with(|| Holder {
            life: fresh,
            lease_epoch,
            until: now,
            heard: now,
            recalls: VecDeque::new(),
            recalled: 0,
            news: Arc::default(),
        });
        holder.heard = now;
        if holder.lease_epoch != lease_epoch {
            holder.life = fresh;
            holder.lease_epoch = lease_epoch;
        }
        let before = holder.recalls.len();
        // Confirmations count only if they are about the current life.
        while holder.life == told.life
            && holder.recalls.front().is_some_and(|recall| recall.number <= told.seen)
        {
            holder.recalls.pop_front();
        }
        (holder.life, holder.recalls.len() < before)
    }

    /// True if the client's leases have the given `life` and `lease_epoch`, so that they may be prolonged.
    pub(super) fn is_current(&self, client: u64, life: u64, lease_epoch: LeaseEpoch) -> bool {
        self.holders
            .get(&client)
            .is_some_and(|holder| (holder.life, holder.lease_epoch) == (life, lease_epoch))
    }

    /// Prolongs the leases of a client, if `until` is given. Returns the recalls that the client has to carry
    /// out first.
    pub(super) fn prolong(&mut self, client: u64, until: Option<Instant>) -> Vec<Recall> {
        let Some(holder) = self.holders.get_mut(&client) else { return Vec::new() };
        holder.until = holder.until.max(until.unwrap_or(holder.until));
        holder.recalls.iter().copied().collect()
    }

    /// A signal that fires when the next recall is queued for this client. `None` if the client has not heard
    /// of the newest recall yet, or is unknown.
    pub(super) fn news(&self, told: &message::Holder) -> Option<Arc<Notify>> {
        let holder = self.holders.get(&told.client)?;
        let is_known = holder.recalls.back().is_none_or(|recall| recall.number <= told.told);
        is_known.then(|| holder.news.clone())
    }

    fn hash(&self, name: &(InodeId, Name)) -> u64 {
        self.hasher.hash_one(name)
    }

    /// Marks the inodes and names that an update touches, so that no other client gets a lease on them.
    /// Returns `None`, and marks nothing, while another update is changing one of these names.
    pub(super) fn mark(&mut self, touched: &Touched, own: Own<'_>) -> Option<Marks> {
        let mut names: Vec<u64> = touched.names.iter().map(|name| self.hash(name)).collect();
        names.sort_unstable();
        names.dedup();
        if names.iter().any(|name| self.names.contains(name)) {
            return None;
        }
        self.names.extend(&names);
        let mut marks = Marks { names, parent_count: touched.names.len(), ..Marks::default() };
        let parents = touched.names.iter().map(|(parent, _)| *parent);
        self.mark_more(&mut marks, parents.chain(touched.inodes.iter().copied()), own);
        Some(marks)
    }

    /// Adds marks for further inodes that an update turned out to touch.
    pub(super) fn mark_more(
        &mut self,
        marks: &mut Marks,
        inodes: impl IntoIterator<Item = InodeId>,
        own: Own<'_>,
    ) {
        for inode in inodes {
            let by = own.filter(|(_, cares)| cares.contains(&inode)).map(|(client, _)| client);
            let marked = self.marked.entry(inode).or_default();
            marked.whole_count += u32::from(marks.inodes.len() >= marks.parent_count);
            marked.by.push(by);
            marks.by.push(by);
            marks.inodes.push(inode);
        }
    }

    /// Removes the marks of an update that has ended. True if another update may be waiting for its names.
    pub(super) fn unmark(&mut self, marks: &mut Marks) -> bool {
        for (at, (inode, by)) in marks.inodes.drain(..).zip(marks.by.drain(..)).enumerate() {
            if let Some(marked) = self.marked.get_mut(&inode) {
                if let Some(entry) = marked.by.iter().position(|other| *other == by) {
                    marked.by.swap_remove(entry);
                }
                marked.whole_count -= u32::from(at >= marks.parent_count);
                if marked.by.is_empty() {
                    self.marked.remove(&inode);
                }
            }
        }
        for name in &marks.names {
            self.names.remove(name);
        }
        !std::mem::take(&mut marks.names).is_empty()
    }

    /// Recalls the leases on all marked inodes, except those of `own`. Returns the recalls to wait for.
    pub(super) fn recall(&mut self, marks: &Marks, own: Own<'_>, now: Instant) -> Vec<AwaitedRecall> {
        let mut waits = Vec::new();
        for (at, inode) in marks.inodes.iter().enumerate() {
            if let Some(mut earlier) = self.unconfirmed.remove(inode) {
                earlier.retain(|wait| !self.is_over(wait, now));
                waits.extend(&earlier);
                self.unconfirmed.insert(*inode, earlier);
            }
            let (range, bit) = Range::of(*inode);
            let evicted = self.evicted.get(&range).into_iter().flatten();
            for (_, wait) in evicted.filter(|(inodes, wait)| inodes & bit != 0 && !self.is_over(wait, now)) {
                // The next watch request brings the confirmation.
                if let Some(holder) = self.holders.get(&wait.client) {
                    holder.news.notify_one();
                }
                waits.push(*wait);
            }
            let spared = own.filter(|(_, cares)| cares.contains(inode)).map(|(client, _)| client);
            let before = waits.len();
            let mut clients = self.grants.revoke(*inode, spared);
            if at >= marks.parent_count {
                clients.extend(self.permissions.revoke(*inode, None));
            }
            for client in clients {
                let Some(holder) = self.holders.get_mut(&client) else { continue };
                holder.news.notify_one();
                waits.extend(holder.recall(client, *inode, now));
            }
            if waits.len() > before {
                self.cooling.insert(*inode, now + COOLING);
                if let Some(client) = spared
                    && !marks.names.is_empty()
                {
                    self.name_changers.insert((*inode, client), now + COOLING);
                }
                self.unconfirmed.entry(*inode).or_default().extend(&waits[before..]);
            }
        }
        waits
    }

    /// Tells a client to forget all its records. Its leases stay in the table.
    pub(super) fn recall_all(&mut self, client: u64, now: Instant) -> Option<AwaitedRecall> {
        let holder = self.holders.get_mut(&client)?;
        holder.news.notify_one();
        holder.recall(client, Claim::ALL_INODES, now)
    }

    /// True once the client has carried out the recall, or its leases have ended.
    pub(super) fn is_over(&self, wait: &AwaitedRecall, now: Instant) -> bool {
        let first_left = |holder: &Holder| holder.recalls.front().map(|recall| recall.number);
        let is_confirmed =
            self.holders.get(&wait.client).and_then(first_left).is_none_or(|first| first > wait.number);
        // With a new life, a client forgets for which recalls its kernel still keeps answers.
        wait.until <= now || (is_confirmed && self.old_until.is_none_or(|until| until <= now))
    }

    /// Forgets the waits that are over. Returns all clients, those with the longest silence first.
    pub(super) fn tidy(&mut self, now: Instant) -> Vec<u64> {
        self.cooling.retain(|_, until| *until > now);
        self.runs.retain(|_, (_, until)| *until > now);
        self.name_changers.retain(|_, until| *until > now);
        self.unconfirmed.retain(|_, waits| waits.iter().any(|wait| wait.until > now));
        self.evicted.retain(|_, waits| {
            waits.retain(|(_, wait)| wait.until > now);
            !waits.is_empty()
        });
        let mut clients = Vec::from_iter(self.holders.iter().map(|(client, holder)| (holder.heard, *client)));
        clients.sort_unstable();
        clients.into_iter().map(|(_, client)| client).collect()
    }
}

#[cfg(test)]
mod tests;

//! The cache of metadata records, kept coherent by read leases.
//!
//! A lease is the cluster's promise, for a limited time, to recall a record before it changes. Meanwhile the
//! client answers queries from its cache. Because the promise expires, a dead client delays a writer only
//! until its lease ends.
//!
//! ```text
//!   query ──> are its records cached and leased? ── yes ──> answer from the cache
//!                        └── no ──> fetch records and a lease from a server ──> cache them
//!   another client's update ──> the leader recalls the lease first ──> forget the records, confirm
//!   own update ──> queries about the touched records go to the cluster, until the reply brings new records
//!   own publish of buffered writes ──> the records stay in use, and the reply enters the new extents
//! ```
//!
//! Holds: a lease ends at the client before it ends at the leader. The client starts counting the lease's
//! time before it sends the request, and subtracts the possible clock drift. While a request is in flight,
//! the leader may recall a record, or this client may change it. The copy of that record in the reply is then
//! not cached.
//! Not here: the leader's side, which decides how long a lease lasts (`meta/coherence/leases`). (Decision
//! 0026.)

mod access_times;
mod ask;
mod firm;
pub(crate) mod kernel;
pub(crate) mod kernel_ttl;
mod last_uses;
pub(crate) mod leased_pages;
mod own_publishes;
mod own_updates;
mod prefetch;
mod renewal;
mod shared_dirs;
mod shared_names;
mod snapshot_answers;
mod stamps;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::namespace::{self, Cacheable, DelegatedRecords, Lacking, Partial};
use crate::runtime::{self, Instant};
use crate::types::{
    Claim, ClusterMap, Cred, Epoch, FsResult, InodeId, Level, Query, QueryReply, SessionId, Update,
};
use crate::wire::message::{ChangeRequest, Holder, Recall, RecordsReply, Terms, UpdateRequest};

pub(crate) use self::ask::watch;
use self::kernel_ttl::KernelAnswers;
use self::last_uses::LastUses;
use self::leased_pages::PageRecalls;
use self::own_publishes::OwnPublishes;
pub(crate) use self::own_publishes::buffered;
use self::own_updates::{OwnUpdates, Touching};
use self::renewal::Renewal;
use self::shared_dirs::SharedDirs;
use self::snapshot_answers::SnapshotAnswers;
pub(crate) use self::snapshot_answers::{AnswerSource, SnapshotQuestion};
pub(crate) use self::stamps::CacheStamp;
use crate::connection::Observer;
use crate::connection::metadata::sources::Sources;

/// A shorter sleep of the machine is within the margin of a lease.
const SLEEP_MIN: Duration = Duration::from_millis(4);

/// Memory for records in bytes, unless the client is given more.
const LEN_MAX: usize = 64 << 20;
/// The client remembers the last change of each inode, to decide whether a reply that is still in flight may
/// be cached. It does so for at most this many inodes. Beyond that, it caches no reply to an old request.
const CHANGES_MAX: usize = 16_384;
/// The maximum clock drift: one clock may run faster than another by the fraction `1 / DRIFT`.
const DRIFT: u32 = 64;

/// The cached records, and the updates and recalls in flight that concern them.
#[derive(Debug)]
pub(crate) struct RecordCache {
    state: RwLock<State>,
    pub(crate) sources: Sources,
    /// Notified when records are used: [`watch`] then prolongs their leases.
    wanted: Notify,
    renewal: Renewal,
    /// Number of queries answered from the cache; `misses` counts those that went to the leader.
    hits: AtomicU64,
    misses: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    part: Partial,
    len_max: usize,
    uses: LastUses,
    shared: SharedDirs,
    snapshots: SnapshotAnswers,
    /// The client's newest session. A cached record is not used for answers if another session has claimed
    /// its file.
    session: SessionId,
    /// The monotonic and the wall clock at the last [`RecordCache::forget_after_sleep`].
    clocks: Option<(Instant, crate::types::Timestamp)>,
    /// Some cached records describe groups of data servers. This is the epoch of the cluster map from which
    /// they come.
    epoch: Epoch,
    /// True if the last reply was of no use without such a record. A query about a new file lacks its inode
    /// first, so it would never ask for the groups.
    lacks_groups: bool,
    holder: Holder,
    /// When the leases end.
    until: Option<Instant>,
    /// Until when the leader would wait for this client to confirm a recall. The client counts a lease from
    /// its first attempt, so an update that has waited for an election brings one that only the leader heeds.
    awaited_until: Option<Instant>,
    /// Until this moment, the leader is not asked for records.
    pause: Option<Instant>,
    /// Until then, no records are fetched ahead, because the servers have refused that.
    prefetch_pause: Option<Instant>,
    /// When the cached attributes become outdated (`access_times`).
    attrs_until: Option<Instant>,
    /// The number of the last event. This logical clock tells which of two events came first.
    clock: u64,
    /// By inode: the last event in which the leader recalled its records, or this client changed them.
    changed: HashMap<InodeId, u64>,
    /// By directory: the last event in which this client changed a name in it.
    renamed: HashMap<InodeId, u64>,
    /// The number of an event (see `clock`). If a request was sent before that event, no record in its reply
    /// is cached, as if every inode had changed meanwhile.
    all_changed: u64,
    /// The last event in which records were evicted.
    evicted: u64,
    own: OwnUpdates,
    publishes: OwnPublishes,
    /// The answers that kernels may still cache.
    in_kernel: Mutex<KernelAnswers>,
    /// Recalls that the client cannot confirm yet, because a kernel may still cache their records. Each entry
    /// is the number of the recall, and the moment at which that cached copy has expired.
    late: VecDeque<(u64, Instant)>,
    page_recalls: PageRecalls,
    /// See [`RecordUse::recalled`].
    recalled: u64,
    kernel: Option<Arc<dyn kernel::Kernel>>,
}

/// Statistics of a client's cached records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordUse {
    /// Approximate memory that the cached records take, in bytes.
    pub len: u64,
    /// Queries that were answered without the cluster.
    pub answered: u64,
    /// Queries for which the client asked the leader for records.
    pub asked: u64,
    /// Inodes whose leases were recalled, because other clients were about to change their records.
    pub recalled: u64,
}

/// The moment before a request was sent, and this client's state at that moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked {
    at: Instant,
    /// True if the leases held at that moment.
    is_leased: bool,
    clock: u64,
    holder: Holder,
    epoch: Epoch,
}

/// The result of looking up a query in the cached records.
#[derive(Debug)]
pub(crate) enum Local {
    /// The answer, and how long a kernel may keep it.
    Answer(FsResult<QueryReply>, Duration),
    /// Ask the leader for records.
    Ask(Asked),
    /// Bypass the cache: send the query to the cluster in the ordinary way.
    Other,
}

impl State {
    fn forget_all(&mut self) {
        self.give_up(None);
        self.page_recalls.end_leases();
        (self.part, self.uses, self.shared.permissions, self.shared.names) = Default::default();
        self.epoch = Epoch(0);
        self.until = None;
        self.clock += 1;
        self.all_changed = self.clock;
        self.changed.clear();
        self.renamed.clear();
        self.snapshots = SnapshotAnswers::default();
    }

    /// Forgets everything, and takes a new client id.
    fn begin(&mut self) {
        self.forget_all();
        self.holder = Holder { client: runtime::random_u64(), level: Level::NEWEST, ..Holder::default() };
    }

    fn asked(&self) -> Asked {
        let at = runtime::now();
        let waiting = self.late.iter().find(|(_, over)| *over > at);
        let waiting = waiting.map(|(number, _)| *number).into_iter().chain(self.page_recalls.first_waiting());
        let seen = waiting.min().map_or(self.holder.told, |number| number - 1);
        let is_leased = self.until.is_some_and(|until| at < until);
        Asked { at, is_leased, clock: self.clock, holder: Holder { seen, ..self.holder }, epoch: self.epoch }
    }

    fn note(&mut self, inode: InodeId, only_names: bool) {
        self.clock += 1;
        self.note_at(inode, only_names, self.clock);
    }

    fn note_at(&mut self, inode: InodeId, only_names: bool, event: u64) {
        let changes = if only_names { &mut self.renamed } else { &mut self.changed };
        let last = changes.entry(inode).or_default();
        *last = event.max(*last);
        if self.changed.len() + self.renamed.len() > CHANGES_MAX {
            self.all_changed = self.all_changed.max(self.clock - CHANGES_MAX as u64 / 2);
            self.changed.retain(|_, at| *at > self.all_changed);
            self.renamed.retain(|_, at| *at > self.all_changed);
        }
    }

    /// Applies the lease terms and recalls in a reply of the leader. False if the reply is about leases that
    /// this client no longer has.
    fn take_terms(&mut self, asked: &Asked, terms: &Terms) -> bool {
        if asked.holder.client != self.holder.client {
            return false;
        }
        if terms.life != self.holder.life {
            if asked.holder.life != self.holder.life {
                return false;
            }
            // The leader has changed, or has forgotten this client: all leases are void.
            self.forget_all();
            self.holder.life = terms.life;
            self.holder.told = 0;
            self.late.clear();
            self.page_recalls.clear();
        }
        let now = runtime::now();
        self.age_attrs(now);
        self.late.retain(|(_, over)| *over > now);
        for recall in &terms.recalls {
            if recall.number > self.holder.told && recall.inode == Recall::SNAPSHOTS {
                // No kernel keeps the names of snapshots, so the confirmation need not wait.
                self.snapshots.recall();
                self.note(recall.inode, false);
                self.holder.told = recall.number;
            }
            if recall.number > self.holder.told && recall.inode == Claim::ALL_INODES {
                // A directory has left the bounds of the key, with all that is below it.
                self.forget_all();
                self.holder.told = recall.number;
                self.late.push_back((recall.number, now + kernel_ttl::CACHED_MAX));
            }
            if recall.number > self.holder.told {
                self.give_up(Some(recall.inode));
                self.page_recalls.recall(recall.number, recall.inode);
                self.part.forget(recall.inode);
                self.shared.permissions.forget(recall.inode);
                self.note(recall.inode, false);
                self.holder.told = recall.number;
                let over = self.in_kernel.get_mut().recall(recall.inode, now);
                self.late.extend(over.map(|over| (recall.number, over)));
                self.recalled += 1;
            }
        }
        let span = Duration::from_millis(terms.span_ms.into());
        if !span.is_zero() {
            self.until = self.until.max(Some(asked.at + (span - span / DRIFT)));
        }
        true
    }

    /// True if an inode was recalled or forgotten after a request was sent.
    fn has_changed(&self, inode: InodeId, asked: &Asked) -> bool {
        asked.clock < self.all_changed || self.changed.get(&inode).is_some_and(|at| *at > asked.clock)
    }

    /// For each inode in a reply: which of its records may be cached.
    fn cacheable(&self, asked: &Asked, brought: &RecordsReply) -> HashMap<InodeId, Cacheable> {
        let is_renamed = |dir: &InodeId| self.renamed.get(dir).is_some_and(|at| *at > asked.clock);
        let of = |inode: &InodeId| {
            let is_changed = self.has_changed(*inode, asked);
            if is_changed || self.own.touch(*inode) || brought.refused.contains(inode) {
                Cacheable::Nothing
            } else if is_renamed(inode) || self.own.touch_names(*inode) {
                // Only a newer copy of a record keeps an outdated one out, and that copy may be evicted.
                if asked.clock < self.evicted { Cacheable::Nothing } else { Cacheable::Single }
            } else {
                Cacheable::All
            }
        };
        namespace::subjects(&brought.records).map(|inode| (inode, of(&inode))).collect()
    }

    fn end_own(&mut self, touching: &Touching) {
        match &touching.written {
            Some(written) => self.publishes.end(written),
            None => self.own.end(touching),
        }
    }

    fn follow_map(&mut self, epoch: Epoch) {
        if epoch > self.epoch {
            self.part.forget_groups();
            self.epoch = epoch;
        }
    }

    fn learn(&mut self, asked: &Asked, brought: RecordsReply, cacheable: &HashMap<InodeId, Cacheable>) {
        self.follow_map(brought.epoch);
        if cacheable.keys().any(|inode| self.shared.has(Some(*inode))) {
            for (place, file, version) in Partial::named_files(&brought.records) {
                self.shared.names.learn(place, file, version);
            }
        }
        self.learn_beside_publishes(asked, brought, cacheable);
        // The leases stay, so the kernel hears of changes of evicted inodes too.
        let evicted_count = self.uses.evict(&mut self.part, self.len_max);
        if evicted_count > 0 {
            self.clock += 1;
            self.evicted = self.clock;
        }
    }
}

impl Default for RecordCache {
    fn default() -> Self {
        let mut state = State { len_max: runtime::cache::bound(LEN_MAX, 2000), ..State::default() };
        state.begin();
        Self {
            state: RwLock::new(state),
            sources: Sources::default(),
            wanted: Notify::new(),
            renewal: Renewal::default(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }
}

impl RecordCache {
    /// Answers a query from the cached records, if possible. `for_kernel` is true if the answer is for a
    /// kernel, which may cache it for a moment.
    pub(crate) fn answer(
        &self,
        delegated: Option<&DelegatedRecords>,
        cred: &Cred,
        query: &Query,
        for_kernel: bool,
    ) -> Local {
        if !is_about_records(query) {
            return Local::Other;
        }
        let state = self.state.read();
        let mut asked = state.asked();
        if state.until.is_some_and(|until| asked.at < until) {
            match state.part.answer_or(state.shared.for_query(query), delegated, cred, query) {
                // The cached record says that another session has claimed a file in the reply. That claim may
                // have ended, so fetch the record again.
                Ok((reply, _)) if state.part.meets_claim(delegated, &reply, state.session) => {}
                Ok((reply, footprint)) if state.own.are_in_the_way(query, &footprint, &reply) => {
                    return Local::Other;
                }
                Ok(_) if state.publishes.are_in_the_way(query) => return Local::Other,
                Ok((reply, footprint)) => {
                    state.uses.note(&state.part, &footprint);
                    // Read the clock again: if this process was suspended meanwhile, its leases may have
                    // ended.
                    let now = runtime::now();
                    if let Some(until) = state.until.filter(|until| now < *until) {
                        let ttl = match &reply {
                            Ok(reply) if for_kernel => {
                                state.in_kernel.lock().note_answer(query, reply, until, now)
                            }
                            _ => Duration::ZERO,
                        };
                        drop(state);
                        self.hits.fetch_add(1, Ordering::Relaxed);
                        return Local::Answer(reply, ttl);
                    }
                }
                Err(Lacking::Inode) if !state.lacks_groups => {}
                // A record that describes the whole cluster is missing. Ask with epoch 0: the leader then
                // sends all such records that the answer needs.
                Err(_) => asked.epoch = Epoch(0),
            }
        }
        if state.pause.is_some_and(|until| asked.at < until) {
            return Local::Other;
        }
        Local::Ask(asked)
    }

    /// Answers the query from the records in a reply, and caches those that `State::cacheable` allows.
    pub(crate) fn take(
        &self,
        delegated: Option<&DelegatedRecords>,
        asked: &Asked,
        brought: RecordsReply,
        cred: &Cred,
        query: &Query,
    ) -> Option<FsResult<QueryReply>> {
        let mut state = self.state.write();
        // Compute the answer directly from the records in the reply. They are right for this query even when
        // they must not be cached.
        let alone = Partial::for_query(&brought.records, query, &state.part);
        if state.take_terms(asked, &brought.terms) {
            let mut cacheable = state.cacheable(asked, &brought);
            if matches!(query, Query::Permissions { .. }) {
                state.shared.learn(&brought, &std::mem::take(&mut cacheable));
            }
            state.learn(asked, brought, &cacheable);
        }
        let session = state.session;
        state.lacks_groups = false;
        drop(state);
        self.wanted.notify_one();
        let answer = alone.answer(delegated, cred, query);
        if matches!(answer, Err(Lacking::Cluster)) {
            self.state.write().lacks_groups = true;
        }
        answer.ok().map(|(reply, _)| reply).filter(|reply| !alone.meets_claim(delegated, reply, session))
    }

    /// Drops the cached records of inodes whose changes no recall may report, such as delegated ones.
    pub(crate) fn forget(&self, inodes: &[InodeId]) {
        let mut state = self.state.write();
        for inode in inodes {
            state.part.forget(*inode);
            state.shared.permissions.forget(*inode);
            state.note(*inode, false);
        }
    }

    /// Forgets all records if the machine has slept since the last call: its leases then seem to hold,
    /// because only its wall clock has gone on.
    pub(crate) fn forget_after_sleep(&self) {
        let mut state = self.state.write();
        let now = (runtime::now(), runtime::wall_clock());
        let awake_ms =
            |since: Instant| u64::try_from((now.0 - since + SLEEP_MIN).as_millis()).unwrap_or(u64::MAX);
        if state.clocks.replace(now).is_some_and(|(since, wall)| wall.plus_millis(awake_ms(since)) < now.1) {
            state.forget_all();
        }
    }

    /// Lets the records take `len` bytes, if that is more than [`LEN_MAX`].
    pub(crate) fn set_memory(&self, len: usize) {
        self.state.write().len_max = len.max(LEN_MAX);
    }

    /// Stops asking the leader for records until `so_long` has passed.
    pub(crate) fn pause(&self, so_long: Duration) {
        let pause = &mut self.state.write().pause;
        *pause = (*pause).max(Some(runtime::now() + so_long));
    }

    /// Call this before an update of this client is sent. Until the update has ended, the cache answers no
    /// query about the records that the update touches. Returns `None` if there are no leases, or if the
    /// cache cannot tell which records the update touches. In that case the update is sent as a plain
    /// request, as if this client had no cache. A [`buffered`] publish leaves the records in use.
    pub(crate) fn updating(self: &Arc<Self>, update: &Update) -> Option<Updating> {
        let mut state = self.state.write();
        state.give_up_released(update);
        let is_leased = state.until.is_some_and(|until| runtime::now() < until);
        // After a pause, a plain request would have the leader recall the extents, which are still right.
        let has_extents = |file: InodeId| state.part.knows_extents(file, &(0..u64::MAX));
        if !is_leased && !update.subject().is_some_and(has_extents) && !state.caches_accessed(update) {
            return None;
        }
        let touching = Touching::by(update, &state.part, &state.shared.names)?;
        match &touching.written {
            Some(written) => state.publishes.begin(written),
            None if is_leased || touching.only_attrs || touching.only_access_times => {
                state.own.begin(&touching)
            }
            None => return None,
        }
        if let Update::Unlink(unlink) | Update::UnlinkBy(unlink, _) = update
            && state.shared.has(Some(unlink.parent))
        {
            state.shared.names.remove(unlink.parent, &unlink.name);
        }
        let asked = state.asked();
        drop(state);
        Some(Updating { cache: self.clone(), asked, touching, is_over: false })
    }

    /// Returns what a watch request needs: this client's current state, and how long the request may wait at
    /// the leader. `None` while neither side knows of leases.
    fn leased(&self) -> Option<(Asked, Duration)> {
        let state = self.state.read();
        // In this order: a drop that ends in between is confirmed by this request.
        let is_dropping = state.page_recalls.first_waiting().is_some();
        let asked = state.asked();
        let wait = state
            .late
            .iter()
            .map(|(_, over)| over.saturating_duration_since(asked.at))
            .filter(|w| !w.is_zero())
            .chain(is_dropping.then_some(leased_pages::LOOK_PERIOD))
            .min();
        let is_awaited = state.awaited_until.is_some_and(|until| asked.at < until);
        (asked.is_leased || is_awaited).then_some((asked, wait.unwrap_or(Duration::MAX)))
    }

    /// See [`SharedDirs::has`].
    pub(crate) fn is_shared(&self, dir: Option<InodeId>) -> bool {
        self.state.read().shared.has(dir)
    }

    /// True if a kernel may be keeping attributes of an inode.
    pub(crate) fn is_in_kernel(&self, inode: InodeId) -> bool {
        self.state.read().in_kernel.lock().is_cached(inode, runtime::now())
    }

    /// Applies the leader's reply to a watch request.
    fn told(&self, asked: &Asked, terms: &Terms) {
        self.state.write().take_terms(asked, terms);
    }

    /// The number of inodes whose leases hold now.
    pub(crate) fn lease_count(&self) -> u64 {
        let state = self.state.read();
        let holds = state.until.is_some_and(|until| runtime::now() < until);
        if holds { state.part.inode_count() as u64 } else { 0 }
    }

    /// The last known name and directory of inodes, for messages. They may be outdated.
    pub(crate) fn names(&self) -> HashMap<InodeId, (InodeId, crate::types::Name)> {
        self.state.read().part.names().collect()
    }

    /// Statistics of the cache.
    pub(crate) fn usage(&self) -> RecordUse {
        let state = self.state.read();
        RecordUse {
            len: state.part.len() as u64,
            answered: self.hits.load(Ordering::Relaxed),
            asked: self.misses.load(Ordering::Relaxed),
            recalled: state.recalled,
        }
    }
}

impl Observer for RecordCache {
    /// Forgets the cached records about groups if they come from an older map. A group may have been split
    /// since then.
    fn follow_map(&self, map: &ClusterMap) {
        self.state.write().follow_map(map.epoch);
    }

    fn follow_session(&self, session: SessionId) {
        self.state.write().session = session;
        self.forget_after_sleep();
    }
}

/// An update of this client that is in flight.
#[derive(Debug)]
pub(crate) struct Updating {
    cache: Arc<RecordCache>,
    asked: Asked,
    touching: Touching,
    is_over: bool,
}

impl Updating {
    /// Wraps the update in the request that is sent to the cluster.
    pub(crate) fn request(&self, update: UpdateRequest) -> ChangeRequest {
        let own = self.touching.own();
        let then = self.touching.then.clone();
        ChangeRequest { update, holder: self.asked.holder, own, then }
    }

    /// Notes that the cluster refused the update: nothing has changed.
    pub(crate) fn refused(mut self) {
        self.is_over = true;
        self.cache.state.write().end_own(&self.touching);
    }

    /// Notes that the update took effect. `brought` has the new records from its reply.
    pub(crate) fn done(mut self, brought: RecordsReply) {
        self.end(Some(brought));
    }

    fn end(&mut self, brought: Option<RecordsReply>) {
        self.is_over = true;
        let mut state = self.cache.state.write();
        state.end_own(&self.touching);
        if brought.is_none() {
            // The kernel may take the call for failed, and the leader sends this client no recall.
            self.touching.own().into_iter().for_each(|inode| state.give_up(Some(inode)));
        }
        let span = brought.as_ref().map(|brought| Duration::from_millis(brought.terms.span_ms.into()));
        state.awaited_until = state.awaited_until.max(span.map(|span| runtime::now() + span));
        // First decide which of the new records may be cached. The order matters: the code below notes this
        // update as a change, and after that none of its records would be accepted for the cache.
        let cacheable =
            brought.filter(|brought| state.take_terms(&self.asked, &brought.terms)).map(|brought| {
                let cacheable = state.cacheable(&self.asked, &brought);
                (brought, cacheable)
            });
        let forget = if self.touching.only_attrs { Partial::forget_attrs } else { Partial::forget_but_names };
        if let (Some(written), Some((brought, _))) = (&self.touching.written, &cacheable) {
            state.published(written, &self.asked, brought);
        } else {
            self.touching.doubted().iter().for_each(|inode| forget(&mut state.part, *inode));
            self.touching.inodes.iter().for_each(|inode| state.note(*inode, false));
        }
        for (dir, _) in &self.touching.slots {
            let is_brought = cacheable
                .as_ref()
                .is_some_and(|(_, cacheable)| cacheable.get(dir).is_some_and(|k| *k != Cacheable::Nothing));
            if !is_brought {
                state.part.forget(*dir);
            }
            if cacheable.as_ref().is_some_and(|(brought, _)| brought.refused.contains(dir)) {
                state.shared.note(*dir, runtime::now());
            }
            state.note(*dir, is_brought);
        }
        if let Some((brought, cacheable)) = cacheable {
            state.learn(&self.asked, brought, &cacheable);
            // The reply may have renewed leases that had ended. Wake `watch`, so that it keeps them alive.
            self.cache.wanted.notify_one();
        }
    }
}

impl Drop for Updating {
    fn drop(&mut self) {
        if !self.is_over {
            self.end(None);
        }
    }
}

/// True for queries that the records of inodes can answer. Queries about locks always go to the cluster.
const fn is_about_records(query: &Query) -> bool {
    !matches!(
        query,
        Query::StatFs
            | Query::Map { .. }
            | Query::TestLock { .. }
            | Query::LockWaits { .. }
            | Query::Cuts { .. }
            | Query::Seal { .. }
            | Query::Object(..)
            | Query::Versions(..)
            | Query::AccessKeys
    )
}

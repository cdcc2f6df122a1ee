//! Read leases with callbacks: clients answer queries from records that they keep, and the leader recalls the
//! records that are about to change. A lease ends by itself, so a silent client delays an update only for a
//! moment.
//!
//! ```text
//!   client A              leader                                client B
//!   Records(stat f) ────> notes A/f, reads f
//!   keeps f <──────────── records, "for 300 ms"
//!   Watch ──────────────> (waits)
//!                         marks f: no new lease on it  <─────── chmod f
//!   forgets f <────────── "recall f"
//!   Watch(seen) ────────> proposes, applies, unmarks f ───────> done
//! ```
//!
//! Holds: an update is proposed only when no other client relies on a record that it touches: each such
//! client has confirmed the recall, or its leases have ended. A lease ends before another server can lead
//! ([`Consensus::leads_until`]), so a new leader begins without leases; `raft/election` sets the longest
//! time. A lease is noted before the records are read. All leases are in memory only. (Decision 0026.)
//! No lease covers an access time that a read sets.
//! Followers give leases too, on inodes that the leader has subleased to them (`subleases` and `collector`,
//! `follower_table` and `sublessee`). An update first collects these leases. (Decision 0043.)
//! Not here: which client has which lease (`table`), what a client does with records
//! (`client/coherence/leases`).

mod collector;
mod follower_table;
mod grants;
mod subleases;
mod sublessee;
mod table;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::collector::Collector;
use self::sublessee::FollowerLeases;
pub(crate) use self::table::Own;
use self::table::{AwaitedRecall, LeaseTable, Marks};
use crate::namespace::{self, Recorder, Touched, View, ViewError};
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::{Cred, Epoch, InodeId, Level, LogIndex, Query, Records, Update};
use crate::wire::RpcError;
use crate::wire::message::{Holder, MetaReply, Recall, RecordsReply, RecordsRequest, Terms};
use crate::work_division::{LeaseEpoch, Range, Subleased, Sublessee};

/// Time between two searches for clients that have fallen silent.
const FORGET_PERIOD: Duration = Duration::from_secs(5);
/// A lease has one of this many lengths.
const LEASE_STEPS: u32 = 4;

/// The leases on records, and the updates on their way that touch leased records.
pub(crate) struct LeaseManager {
    consensus: Consensus,
    reader: Arc<StateReader>,
    linearizer: Arc<Linearizer>,
    /// Longest wait until the state is new enough for an answer.
    wait_max: Duration,
    table: Arc<Mutex<LeaseTable>>,
    collector: Collector,
    pub(crate) follower: FollowerLeases,
    /// Notified when a client has carried out recalls.
    seen: Notify,
    /// Notified when an update has ended: another update may now change the same names.
    freed: Notify,
}

/// An update in flight. While this value exists, no other client gets a lease on the records that the update
/// touches.
pub(crate) struct UpdateTurn {
    leases: Arc<LeaseManager>,
    marks: Marks,
}

impl UpdateTurn {
    /// Lets clients lease the records again as soon as the turn ends. No program waits for a background job,
    /// so its next recall costs less than readers without a cache would.
    pub(super) fn skip_cooling(&self) {
        self.leases.table.lock().skip_cooling(&self.marks.inodes);
    }

    /// True if the leases on all these inodes were recalled.
    pub(crate) fn covers(&self, inodes: &[InodeId]) -> bool {
        inodes.iter().all(|inode| self.marks.inodes.contains(inode))
    }
}

impl Drop for UpdateTurn {
    fn drop(&mut self) {
        if self.leases.table.lock().unmark(&mut self.marks) {
            self.leases.freed.notify_waiters();
        }
    }
}

impl LeaseManager {
    pub(super) fn new(
        consensus: Consensus,
        peers: Arc<Peers>,
        reader: Arc<StateReader>,
        linearizer: Arc<Linearizer>,
        wait_max: Duration,
    ) -> Self {
        let (table, seen, freed) = Default::default();
        let collector = Collector::new(Arc::clone(&table), peers.clone());
        let follower = FollowerLeases::new(consensus.clone(), peers);
        Self { consensus, reader, linearizer, wait_max, table, collector, follower, seen, freed }
    }

    /// The part of the table of leases that is in use.
    pub(crate) fn fill(&self) -> f64 {
        self.table.lock().fill()
    }

    /// Waits until no other update changes the same names, and marks what this one touches.
    async fn take_turn(self: &Arc<Self>, touched: &Touched, own: Own<'_>) -> UpdateTurn {
        loop {
            // Register for the signal before the check, so that no wake-up is lost.
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if let Some(marks) = self.table.lock().mark(touched, own) {
                return UpdateTurn { leases: self.clone(), marks };
            }
            freed.await;
        }
    }

    /// Notes the state that a client reports. Returns the `life` of the client: the random id of its set of
    /// leases (see `table`).
    fn heard(&self, holder: &Holder, term: u64, now: Instant) -> u64 {
        let mut table = self.table.lock();
        let lease_epoch = table.lease_epoch(term, now);
        let (life, has_seen) = table.heard(holder, lease_epoch.life(runtime::random_u64()), lease_epoch, now);
        drop(table);
        if has_seen {
            self.seen.notify_waiters();
        }
        life
    }

    /// The raft term of the current leader; 0 while there is none.
    fn term(&self) -> u64 {
        self.consensus.leader().map_or(0, |leader| leader.term)
    }

    /// Prolongs the leases of a client by up to [`Consensus::lease_max`], as far as no other server can lead.
    /// Late followers so shorten the leases. Without any, each query of each client would come here.
    fn terms(&self, client: u64, life: u64, began: Instant) -> Terms {
        let now = runtime::now();
        let longest = self.consensus.lease_max();
        let mut ends = (1..=LEASE_STEPS).rev().map(|steps| now + longest * steps / LEASE_STEPS);
        let until = ends.find(|until| self.consensus.leads_until(*until));
        let term = self.term();
        let mut table = self.table.lock();
        let lease_epoch = table.lease_epoch(term, began);
        let until = if table.is_current(client, life, lease_epoch) { until } else { None };
        let span = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(began));
        table.evict(client, now);
        let recalls = table.prolong(client, until);
        Terms { life, span_ms: u32::try_from(span.as_millis()).unwrap_or(0), recalls }
    }

    /// Waits until the leader's state shows all that anybody has seen before `began`.
    async fn catch_up(&self, began: Instant) -> Result<(), RpcError> {
        let deadline = began + self.wait_max;
        if self.consensus.leads_until(began) {
            // No other server leads, so this server has applied every acknowledged update. But a follower may
            // have applied a newer entry before this server, and shown the result to another reader. So wait
            // until this server has applied every entry that it announced to followers as committed.
            self.consensus.wait_applied(self.consensus.announced(), deadline).await?;
        } else {
            self.linearizer.linearize(deadline).await?;
        }
        Ok(())
    }

    /// The records from which `queries` are answered, with the index and the epoch of their state.
    fn read(&self, cred: &Cred, queries: &[Query]) -> Result<(LogIndex, Epoch, Records), RpcError> {
        self.reader.read_at(|at, view, now| Ok((at, now, records_for(view, cred, queries)?)))
    }

    /// As [`LeaseManager::read`], for records that may have to come from the disk.
    pub(crate) async fn read_async(
        &self,
        cred: &Cred,
        queries: &[Query],
    ) -> Result<(LogIndex, Epoch, Records), RpcError> {
        self.reader.read_async(|at, view, now| Ok((at, now, records_for(view, cred, queries)?))).await
    }

    /// Subleases to a follower those of `ranges` that are at rest.
    pub(crate) async fn sublease_ranges(
        &self,
        to: Sublessee,
        lease_epoch: LeaseEpoch,
        ranges: &[Range],
    ) -> Result<Subleased, RpcError> {
        self.catch_up(runtime::now()).await?;
        let term = self.term();
        let now = runtime::now();
        let mut table = self.table.lock();
        if table.lease_epoch(term, now) != lease_epoch {
            return Err(RpcError::NotReady { reason: "this lease epoch is over".into() });
        }
        let inodes =
            ranges.iter().filter_map(|range| Some((*range, table.sublease(to, *range, now)?))).collect();
        let has_room = table.has_room();
        drop(table);
        // Read the index last: an update that was no longer marked above has been applied.
        Ok(Subleased { inodes, has_room, index: self.reader.read_at(|at, _, _| Ok(at))? })
    }

    /// Ends the subleases of marked inodes. If a follower's leases are lost, returns their end.
    async fn collect(&self, inodes: &[InodeId]) -> Option<Instant> {
        if !self.table.lock().subleases.sublessees(inodes).is_empty() {
            // Half a lease is more than the longest round trip that the timers allow between voters.
            let deadline = runtime::now() + self.consensus.lease_max() / 2;
            self.collector.collect(inodes, self.term(), deadline).await;
        }
        self.table.lock().subleases.void_until(inodes).filter(|until| runtime::now() < *until)
    }

    /// Reads the records from which `queries` are answered, and notes that the client relies on them.
    pub(crate) async fn lease(
        self: &Arc<Self>,
        holder: &Holder,
        cred: &Cred,
        queries: &[Query],
        epoch: Epoch,
    ) -> Result<RecordsReply, RpcError> {
        let grant = |table: &mut LeaseTable, inodes: &BTreeSet<InodeId>| match queries {
            [Query::Permissions { .. }] => table.grant_permissions(holder.client, inodes.iter().copied()),
            _ => table.grant(holder.client, inodes.iter().copied(), runtime::now()),
        };
        self.lease_by(grant, holder, cred, queries, epoch).await
    }

    /// As [`LeaseManager::lease`], but gives the leases even right after a recall.
    pub(crate) async fn lease_firmly(&self, asked: RecordsRequest) -> Result<RecordsReply, RpcError> {
        let RecordsRequest { holder, cred, query, epoch } = asked;
        let grant = |table: &mut LeaseTable, inodes: &BTreeSet<InodeId>| {
            table.grant_firmly(holder.client, inodes.iter().copied())
        };
        self.lease_by(grant, &holder, &cred, &[query], epoch).await
    }

    /// `grant` notes the leases, and returns the inodes that get none.
    async fn lease_by(
        &self,
        grant: impl FnOnce(&mut LeaseTable, &BTreeSet<InodeId>) -> Vec<InodeId>,
        holder: &Holder,
        cred: &Cred,
        queries: &[Query],
        epoch: Epoch,
    ) -> Result<RecordsReply, RpcError> {
        let began = runtime::now();
        self.catch_up(began).await?;
        let (mut at, mut now, mut records) = self.read_async(cred, queries).await?;
        let life = self.heard(holder, self.term(), began);
        let inodes: BTreeSet<InodeId> = namespace::subjects(&records).collect();
        let mut refused = grant(&mut self.table.lock(), &inodes);
        // The leases must be noted before the records are read, or an update could miss them. Here they were
        // noted afterwards. That is just as safe if no log entry was applied in between.
        if self.reader.read_at(|now, _, _| Ok(now))? != at {
            (at, now, records) = self.read(cred, queries)?;
            refused.extend(BTreeSet::from_iter(namespace::subjects(&records)).difference(&inodes));
        }
        if now == epoch {
            namespace::leave_out_groups(&mut records);
        }
        if !refused.is_empty() {
            records.single.extend(self.reader.read(|view, _| level_record(view))?.single);
        }
        let terms = self.terms(holder.client, life, began);
        Ok(RecordsReply { terms, records, refused, as_of: at, epoch: now })
    }

    /// Notes that the client relies on the list of all snapshots. The terms have no span if it must not.
    pub(crate) async fn lease_snapshots(&self, holder: Holder) -> Result<Terms, RpcError> {
        let began = runtime::now();
        self.catch_up(began).await?;
        let life = self.heard(&holder, self.term(), began);
        let refused = self.table.lock().grant(holder.client, [Recall::SNAPSHOTS], runtime::now());
        if refused.is_empty() {
            return Ok(self.terms(holder.client, life, began));
        }
        let recalls = self.table.lock().prolong(holder.client, None);
        Ok(Terms { life, span_ms: 0, recalls })
    }

    /// Answers as soon as there is a recall for the client. If none comes, answers after `wait`.
    pub(crate) async fn watch(
        &self,
        holder: Holder,
        wait: Duration,
        prolongs: bool,
    ) -> Result<MetaReply, RpcError> {
        let began = runtime::now();
        let life = self.heard(&holder, self.term(), began);
        let news = if life == holder.life { self.table.lock().news(&holder) } else { None };
        if let Some(news) = news {
            // If the wait ends first, nothing is lost: recalls stay in a queue.
            let _ = runtime::timeout_at(began + wait, news.notified()).await;
        }
        if prolongs {
            return Ok(MetaReply::Watched(self.terms(holder.client, life, began)));
        }
        let recalls = self.table.lock().prolong(holder.client, None);
        Ok(MetaReply::Watched(Terms { life, span_ms: 0, recalls }))
    }

    /// Call this before an update is proposed. Waits until no client except `own` relies on the records that
    /// the update touches. No other client gets a lease on them while the returned turn exists.
    pub(super) async fn recall(
        self: &Arc<Self>,
        update: &Update,
        own: Own<'_>,
    ) -> Result<Option<UpdateTurn>, RpcError> {
        // An access time is not worth the caches of all other readers.
        if matches!(update, Update::Accessed(_)) && self.reader.level()? >= Level::QUIET_ACCESS_TIMES {
            return Ok(None);
        }
        let mut touched = Touched::by(update);
        if matches!(update, Update::Snapshot(_)) {
            touched.inodes.push(Recall::SNAPSHOTS);
        }
        self.recall_touched(touched, own).await
    }

    /// As [`LeaseManager::recall`], for any command.
    pub(super) async fn recall_touched(
        self: &Arc<Self>,
        touched: Touched,
        own: Own<'_>,
    ) -> Result<Option<UpdateTurn>, RpcError> {
        if touched == Touched::default() {
            return Ok(None);
        }
        // This server may have given leases before it was restarted. It no longer knows them, so wait until
        // they have ended.
        self.consensus.old_leases_over().await;
        let mut turn = self.take_turn(&touched, own).await;
        if touched.targets {
            let targets = self.reader.read_async(|_, view, _| touched.find_targets(view)).await?;
            self.table.lock().mark_more(&mut turn.marks, targets, own);
        }
        let void_until = self.collect(&turn.marks.inodes).await;
        let waits = self.table.lock().recall(&turn.marks, own, runtime::now());
        self.wait_for(waits).await;
        if let Some(until) = void_until {
            runtime::sleep_until(until).await;
        }
        if let Some((client, _)) = own {
            self.recall_ahead(&touched, &turn.marks, client)?;
        }
        Ok(Some(turn))
    }

    /// Recalls from other clients the files that `client` will probably remove next. Waits for none of them.
    fn recall_ahead(&self, touched: &Touched, marks: &Marks, client: u64) -> Result<(), RpcError> {
        let Some(next) = self.table.lock().names_ahead(touched, marks, runtime::now()) else { return Ok(()) };
        let files = self.reader.read(|view, _| next.find_targets(view))?;
        self.table.lock().recall_ahead(&files, client, runtime::now());
        Ok(())
    }

    /// Returns when these clients rely on none of the records that they have now.
    pub(super) async fn recall_all(&self, clients: Vec<u64>) {
        let recall = |client| self.table.lock().recall_all(client, runtime::now());
        let waits = clients.into_iter().filter_map(recall).collect();
        self.wait_for(waits).await;
    }

    async fn wait_for(&self, mut waits: Vec<AwaitedRecall>) {
        while let Some(longest) = waits.iter().map(|wait| wait.until).max() {
            let seen = self.seen.notified();
            tokio::pin!(seen);
            seen.as_mut().enable();
            let now = runtime::now();
            {
                let table = self.table.lock();
                waits.retain(|wait| !table.is_over(wait, now));
            }
            if !waits.is_empty() {
                // After a timeout, the loop checks the remaining clients again.
                let _ = runtime::timeout_at(longest, seen).await;
            }
        }
    }
}

fn records_for(view: &dyn View, cred: &Cred, queries: &[Query]) -> Result<Records, ViewError> {
    let finder = namespace::DelegationFinder::new(view);
    let recorder = Recorder::new(&finder);
    for query in queries {
        // Only the records are sent, not the answer: the client computes the answer from them.
        let _ = namespace::query(&recorder, cred, query)?;
    }
    let mut records = recorder.finish();
    namespace::leave_out_delegated(&mut records, &finder.finish());
    Ok(records)
}

/// The record from which a client learns whether it may ask for a firm lease.
fn level_record(view: &dyn View) -> Result<Records, ViewError> {
    let recorder = Recorder::new(view);
    namespace::level(&recorder)?;
    Ok(recorder.finish())
}

/// Forgets clients that have fallen silent, and collects old subleases.
pub(crate) async fn forget_silent(leases: Arc<LeaseManager>, stop: runtime::StopSignal) {
    while stop.until(runtime::sleep(FORGET_PERIOD)).await.is_some() {
        let clients = leases.table.lock().tidy(runtime::now());
        for client in clients {
            let is_forgotten = leases.table.lock().forget_if_silent(client, runtime::now());
            if is_forgotten {
                runtime::yield_now().await;
            }
        }
        leases.collector.collect_old(leases.term());
    }
}

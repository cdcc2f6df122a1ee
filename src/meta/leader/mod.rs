//! The leader's soft state: it watches sessions, orphans, data servers and the reclaim queue, and turns what
//! it sees into commands. It detects failures by heartbeats and timeouts. Only the conclusions enter the log,
//! so a heartbeat costs no commit.
//!
//! `service` and `data_servers` report signs of life; `leading` calls [`Leader::decide`] at every tick.
//! Holds: all tables are volatile. A new leader starts from the namespace and counts every silence from its
//! own start, so that no session ends early. Not here: timers and proposals. Every method takes `now`, so
//! that tests choose the time.

mod consumers;
mod edits;
mod id_conflicts;
mod lapsed;
mod map;
mod nodes;
mod orphans;
mod presence;
mod reclaim;
mod rounds;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::namespace::clients::{self, Holders};
use crate::namespace::{self, BackupStep, Op, View, ViewError};
use crate::runtime::{self, Instant};
use crate::types::sessions::{ClientInfo, SessionStep};
use crate::types::{
    BlockId, ClusterMap, FsError, InodeId, NodeId, NodeReport, NodeSpec, SessionId, Timestamp,
};
use crate::wire::health::Finding;
use crate::wire::message::Kept;
use crate::wire::renewal::OrphanSurvey;
use crate::wire::sites::SitesView;

use consumers::ConsumerTable;
use edits::EditTurns;
use id_conflicts::IdConflicts;
use lapsed::LapsedTable;
use map::MapTable;
use nodes::NodeTable;
pub(crate) use orphans::Asking;
use orphans::OrphanTable;
use reclaim::ReclaimTable;
use sessions::SessionTable;

/// Maximum number of sessions, of orphans, and of blocks of the reclaim queue, that one tick looks at. This
/// keeps a tick within a few milliseconds; the next tick continues where this one ended.
const PAGE: usize = 1024;

/// Returns the keys of `table` whose records no longer exist. `page` lists all existing keys above `after`
/// and up to `end`, so any other key of `table` in that range is gone. A bound of `None` leaves that side
/// open.
fn gone_since<K: Ord + Copy, V>(
    table: &BTreeMap<K, V>,
    (after, end): (Option<K>, Option<K>),
    page: impl Iterator<Item = K>,
) -> Vec<K> {
    if after.zip(end).is_some_and(|(after, end)| after >= end) {
        return Vec::new();
    }
    let range = (after.map_or(Unbounded, Excluded), end.map_or(Unbounded, Included));
    let there: BTreeSet<K> = page.collect();
    table.range(range).map(|(key, _)| *key).filter(|key| !there.contains(key)).collect()
}

/// How long a data server may be silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeTimes {
    /// After this much silence, new blocks avoid the server.
    pub suspect_after: Duration,
    /// After this much silence, clients no longer ask the server.
    pub down_after: Duration,
}

impl Default for NodeTimes {
    fn default() -> Self {
        Self { suspect_after: Duration::from_millis(2500), down_after: Duration::from_secs(10) }
    }
}

/// The leader's volatile tables.
pub struct Leader {
    tables: Mutex<Tables>,
    times: NodeTimes,
    /// Sessions counted by the last tick, plus those requested since.
    session_count: AtomicUsize,
    sites: Mutex<Option<Arc<SitesView>>>,
    /// It has its own lock, so that no report delays a keep-alive.
    pub(crate) consumers: Mutex<ConsumerTable>,
}

struct Tables {
    map: MapTable,
    sessions: SessionTable,
    lapsed: LapsedTable,
    orphans: OrphanTable,
    nodes: NodeTable,
    id_conflicts: IdConflicts,
    reclaim: ReclaimTable,
    edits: EditTurns,
    /// True if the last tick has left work for the next.
    is_busy: bool,
    /// What each data server keeps for the grace after a restore.
    kept: BTreeMap<NodeId, Kept>,
    /// The troubles that each data server reported.
    troubles: BTreeMap<NodeId, Vec<Finding>>,
}

impl Leader {
    /// Empty tables of a leader that begins at `now`. Every session and data server
    /// counts as heard of at `now`.
    #[must_use]
    pub fn begin(now: Instant, times: NodeTimes) -> Self {
        let tables = Tables {
            map: MapTable::default(),
            sessions: SessionTable::default(),
            lapsed: LapsedTable::default(),
            orphans: OrphanTable::new(runtime::random_u64()),
            edits: EditTurns::default(),
            is_busy: false,
            nodes: NodeTable::begin(now),
            id_conflicts: IdConflicts::default(),
            reclaim: ReclaimTable::default(),
            kept: BTreeMap::new(),
            troubles: BTreeMap::new(),
        };
        Self {
            tables: Mutex::new(tables),
            times,
            session_count: AtomicUsize::new(0),
            sites: Mutex::default(),
            consumers: Mutex::default(),
        }
    }

    pub(crate) const fn times(&self) -> NodeTimes {
        self.times
    }

    /// How long a data server has sent no heartbeat to this leader.
    pub(crate) fn data_silence(&self, node: NodeId, now: Instant) -> Duration {
        self.tables.lock().nodes.silence(node, now)
    }

    /// The sites as this leader has last seen them, if the cluster has any.
    pub(crate) fn sites_view(&self) -> Option<Arc<SitesView>> {
        self.sites.lock().clone()
    }

    pub(crate) fn show_sites(&self, view: Option<SitesView>) {
        *self.sites.lock() = view.map(Arc::new);
    }

    /// Counts a session that is about to be opened; false if there are `max` sessions already. If the opening
    /// fails later, the session stays counted until the next tick.
    pub fn one_more_session(&self, max: usize) -> bool {
        if self.session_count.fetch_add(1, Ordering::Relaxed) < max {
            return true;
        }
        self.session_count.fetch_sub(1, Ordering::Relaxed);
        false
    }

    /// Notes that a session is alive, and notes its answers about orphans. Returns the orphans to ask the
    /// session about next; `None` if the leader has already decided to end the session.
    pub(crate) fn keep_alive(
        &self,
        session: SessionId,
        handles: &[(InodeId, bool)],
        asking: Asking<'_>,
        now: Instant,
    ) -> Option<(Vec<InodeId>, Option<OrphanSurvey>)> {
        let mut tables = self.tables.lock();
        if !tables.sessions.seen(session, now) {
            return None;
        }
        tables.lapsed.named(session, handles);
        let session_count = tables.sessions.alive().len();
        Some(tables.orphans.exchange(session, handles, asking, session_count))
    }

    /// Notes that the client of the session `earlier` goes on in `session`.
    pub(crate) fn resumed(&self, session: SessionId, earlier: SessionId, now: Instant) {
        self.tables.lock().sessions.resumed(session, earlier, now);
    }

    /// True if a request of `caller` may take locks from the lapsed `holders`: see `presence`.
    pub(crate) fn is_grace_over(&self, holders: &Holders, caller: SessionId, now: Instant) -> bool {
        self.tables.lock().sessions.yield_to_caller(holders, caller, now)
    }

    /// Notes that a session has opened an orphan. False if a command may be freeing the orphan.
    pub(crate) fn reopen(&self, session: SessionId, orphan: InodeId) -> bool {
        self.tables.lock().orphans.reopen(session, orphan)
    }

    /// True if the next tick should follow as soon as the commands of the last one are applied.
    pub(crate) fn is_busy(&self) -> bool {
        self.tables.lock().is_busy
    }

    /// Notes that a data server is alive, and keeps the figures that it reports.
    pub fn heartbeat(&self, report: NodeReport, now: Instant) {
        self.tables.lock().nodes.seen(report, now);
    }

    /// Whether `spec` may take its id from the server at another address: see `id_conflicts`.
    pub(crate) fn may_take_over(
        &self,
        spec: &NodeSpec,
        is_vacant: bool,
        now: Instant,
    ) -> Result<(), FsError> {
        let mut tables = self.tables.lock();
        let heard = tables.nodes.heard(spec.node);
        tables.id_conflicts.judge((spec.node, spec.address.clone()), heard, is_vacant, now)
    }

    /// Notes that a data server has deleted its replicas of `blocks`.
    pub fn deleted(&self, node: NodeId, blocks: &[BlockId]) {
        self.tables.lock().reclaim.deleted(node, blocks);
    }

    /// Notes what a data server keeps for the grace after a restore.
    pub fn keeps(&self, node: NodeId, kept: Kept) {
        self.tables.lock().kept.insert(node, kept);
    }

    /// What each data server keeps for the grace after a restore. Servers that have
    /// not reported it are missing.
    #[must_use]
    pub fn kept(&self) -> BTreeMap<NodeId, Kept> {
        self.tables.lock().kept.clone()
    }

    /// Notes the troubles of a data server, in place of those it reported before.
    pub fn has_troubles(&self, node: NodeId, troubles: Vec<Finding>) {
        self.tables.lock().troubles.insert(node, troubles);
    }

    /// All troubles that data servers reported.
    #[must_use]
    pub fn troubles(&self) -> Vec<(NodeId, Finding)> {
        let tables = self.tables.lock();
        let of = |(node, troubles): (&NodeId, &Vec<Finding>)| {
            troubles.iter().map(|trouble| (*node, trouble.clone())).collect::<Vec<_>>()
        };
        tables.troubles.iter().flat_map(of).collect()
    }

    /// The newest figures of each data server that sent a heartbeat.
    #[must_use]
    pub fn reports(&self) -> Vec<NodeReport> {
        self.tables.lock().nodes.reports()
    }

    /// The cluster map of `view`, for [`Leader::decide`].
    ///
    /// # Errors
    /// The namespace cannot be read.
    pub fn map(&self, view: &dyn View) -> Result<Arc<ClusterMap>, ViewError> {
        self.tables.lock().map.read(view)
    }

    /// The part of [`Leader::decide`] that runs during a migration too: states and figures of data servers.
    pub(crate) fn decide_nodes(&self, map: &ClusterMap, now: Instant) -> Vec<Op> {
        self.tables.lock().nodes.decide(map, self.times, now)
    }

    /// The commands to propose now: expired sessions, states and figures of data servers, new groups, orphans
    /// to free, and reclaimed blocks. During the grace after a restore, older orphans keep their blocks:
    /// those that lost their last name before session `kept_below` began. `clock` is the wall clock.
    ///
    /// # Errors
    /// The namespace cannot be read.
    pub fn decide(
        &self,
        view: &dyn View,
        map: &ClusterMap,
        kept_below: SessionId,
        (now, clock): (Instant, Timestamp),
    ) -> Result<Vec<Op>, ViewError> {
        let mut ops = Vec::new();
        let tables = &mut *self.tables.lock();
        tables.kept.retain(|node, _| map.data.contains_key(node));
        tables.troubles.retain(|node, _| map.data.contains_key(node));

        let expired = tables.sessions.expired(view, PAGE, now)?;
        self.session_count.store(tables.sessions.alive().len(), Ordering::Relaxed);

        ops.extend(tables.lapsed.follow(view, tables.sessions.alive(), clock)?.map(Op::Sessions));
        for session in &expired {
            let until = tables.sessions.active_until(*session);
            let orphans = tables.orphans.undenied(*session, until, ClientInfo::FILES_MAX);
            ops.push(Op::Sessions(tables.lapsed.lapse(view, *session, orphans)?));
        }
        tables.sessions.keep_departed(|session| tables.lapsed.has(session));
        let mut won = clients::contests(view, PAGE)?;
        won.retain(|contest| tables.sessions.yield_to_waiter(&contest.holders, contest.waiter, now));
        won.dedup_by_key(|contest| contest.lock.inode);
        ops.extend(won.iter().map(|contest| Op::Sessions(SessionStep::Tested(contest.lock))));
        tables.is_busy = !expired.is_empty() || !won.is_empty();

        ops.extend(tables.nodes.decide(map, self.times, now));
        let groups = tables.map.lacking();
        if !groups.is_empty() {
            ops.push(Op::PutGroups(groups));
        }

        let edited = namespace::edits::in_progress(view)?;
        let step = tables.edits.next(&edited);
        tables.is_busy |= step.is_some();
        ops.extend(step.into_iter().chain(tables.edits.expire_counts(&edited, now)));

        tables.orphans.forget_freed(|inode| namespace::is_orphan(view, inode))?;
        let after = tables.orphans.cursor();
        let page = namespace::orphans(view, after, PAGE)?;
        let kept = tables.lapsed.kept_of(view, page.iter().map(|orphan| orphan.inode))?;
        let keepers = (tables.sessions.alive(), &kept, tables.lapsed.kept_count());
        let free = tables.orphans.observe(&page, PAGE, keepers, kept_below, now);
        ops.extend(free.chunks(orphans::FREED_MAX).map(|some| Op::FreeOrphans(some.to_vec())));
        tables.is_busy |= tables.orphans.is_busy();
        let restored = orphans::restored(&page, kept_below);
        if !restored.is_empty() {
            ops.push(Op::Backup(BackupStep::ForgetOrphans(restored)));
        }

        let after = tables.reclaim.cursor();
        let page = namespace::reclaim_queue(view, after, PAGE)?;
        let done = tables.reclaim.observe(&page, PAGE, map);
        if !done.is_empty() {
            tables.is_busy |= page.len() == PAGE;
            ops.push(Op::Reclaimed(done));
        }
        Ok(ops)
    }
}

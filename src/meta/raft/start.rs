//! The start of consensus: verifies the log, makes log and state fit each other, and starts openraft.
//!
//! `meta/server` first reads a [`Prepared`], then opens the state, and then resumes. Holds: nothing on the
//! disk changes before the log is verified. Not here: how a node with an empty log joins (`join`).

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::divergence::{self, Comparisons};
use super::election::restart_delay::RestartDelay;
use super::log::{self, Log, MemberStanding, StoredVote, Verified};
use super::machine::StateMachine;
use super::membership::{Heard, OwnMembership};
use super::network::Network;
use super::read_index::ReadIndexes;
use super::round_trips::RoundTrips;
use super::snapshot::Receiver;
use super::state_fetch::Fetches;
use super::state_hashes::StateHashes;
use super::store::{self, LogStore};
use super::types::{MembersCell, log_index, read_position};
use super::{Consensus, FormerVoters, MetricsWatch, Peers, RaftConfig, RaftOf, Shared, log_compaction};
use crate::runtime::{self, Tasks};
use crate::types::LogIndex;
use crate::{Machine, StoreError};

/// A verified log with which consensus can start.
pub(crate) struct Prepared {
    config: RaftConfig,
    log: Verified,
    /// Set this if the log is empty and the state has every entry that this node has ever applied. The only
    /// member of a cluster then begins a new log after its state.
    pub(crate) state_is_complete: bool,
    pub(crate) former_voters: FormerVoters,
}

impl Prepared {
    /// Locks and verifies the log, and changes nothing.
    pub(crate) async fn read(config: RaftConfig) -> Result<Self, StoreError> {
        config.openraft()?;
        let read = move || {
            divergence::refuse_if_diverged(&config)?;
            let log = Verified::read(config.disk.clone(), &config.dir)?;
            Ok(Self { config, log, state_is_complete: false, former_voters: FormerVoters::default() })
        };
        runtime::blocking("verify raft log", read).await
    }

    /// True if the log has neither entries nor a vote.
    pub(crate) fn is_empty(&self) -> bool {
        self.log.hard().vote.is_none() && self.log.hard().last.is_none()
    }

    /// The index after which the log begins.
    pub(crate) fn purged(&self) -> LogIndex {
        self.log.hard().purged.map_or(LogIndex(0), |id| log_index(id.index))
    }

    /// Opens the log for writing. Does blocking I/O.
    fn open(self) -> Result<(RaftConfig, Log, RestartDelay), StoreError> {
        let Self { mut config, log, .. } = self;
        // The log is removed by whole segments, so a segment must be small compared with the disk.
        if let Ok(space) = config.disk.make_dirs(&config.dir).and_then(|()| config.disk.space(&config.dir)) {
            config.segment_len = log_compaction::segment_len(config.segment_len, space.total);
        }
        let log = Log::resume(log, config.log_options())?;
        let restart_delay = RestartDelay::begin(&config)?;
        Ok((config, log, restart_delay))
    }
}

impl Consensus {
    /// Continues where this node stopped. With an empty directory, nothing happens before
    /// [`Consensus::bootstrap`]. The background tasks of this module run in `tasks`; openraft's own tasks end
    /// with [`Consensus::shutdown`].
    ///
    /// # Errors
    /// The state cannot be brought up to date from the log.
    pub(crate) async fn resume(
        mut prepared: Prepared,
        machine: Arc<dyn Machine>,
        peers: Peers,
        tasks: &Tasks,
    ) -> Result<Self, StoreError> {
        let members = read_position(&machine.position())?.1;
        let needs_no_log =
            prepared.state_is_complete && members.nodes().map(|(id, _)| *id).eq([prepared.config.node.0]);
        let former_voters = Mutex::new(std::mem::take(&mut prepared.former_voters));
        let (config, log, restart_delay) =
            runtime::blocking("open raft log", move || prepared.open()).await?;
        let members = MembersCell::default();
        let shared = Shared {
            network: Network::new(
                peers,
                config.timers.clone(),
                machine.clone(),
                config.disk.clone(),
                members.clone(),
            ),
            receiver: Receiver::new(machine.clone(), config.disk.clone()),
            fetches: Fetches::default(),
            tasks: tasks.clone(),
            standing: Mutex::default(),
            raft: OnceLock::new(),
            bootstrapping: tokio::sync::Mutex::default(),
            former_voters,
            reads: ReadIndexes::default(),
            applied: watch::Sender::new(LogIndex(0)),
            members,
            place: watch::Sender::new(OwnMembership::Unknown),
            heard: Heard::default(),
            acknowledgements: Mutex::default(),
            fitter_site: Mutex::default(),
            refusing_voters: Mutex::default(),
            yielded_at: Mutex::default(),
            restart_delay,
            state_hashes: StateHashes::default(),
            comparisons: Comparisons::default(),
            round_trips: RoundTrips::default(),
            snapshot_trouble: Mutex::default(),
            leader: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            room: watch::Sender::new(None),
            disk_reserve: AtomicU64::new(0),
            config,
            log,
            machine,
        };
        let this = Self { shared: Arc::new(shared) };
        let hard = this.shared.log.hard();
        let standing = match hard.standing {
            // The server stopped after it wrote the first entry or vote, but before it
            // wrote that it is a member.
            MemberStanding::Blank if hard.vote.is_some() || hard.last.is_some() => MemberStanding::Member,
            MemberStanding::Blank if needs_no_log => MemberStanding::Member,
            standing => standing,
        };
        if standing != MemberStanding::Blank {
            this.take_part(standing).await?;
        }
        Ok(this)
    }

    /// If the state is ahead of the log, builds a snapshot of the state, so that the log can continue after
    /// it.
    ///
    /// An entry is applied when a majority has it on disk. If this server's own disk failed before writing
    /// the entry, the entry is in the state but not in the log. Without a snapshot, one of two things goes
    /// wrong. Either openraft treats the log as purged up to the index of the state; if a power cut then
    /// destroys the state, nothing can rebuild it. Or the log ends with entries that only an earlier leader
    /// had, and openraft refuses the log. Applied entries are committed, so a snapshot of them is as good as
    /// one from the leader.
    async fn cover_state(&self) -> Result<(), StoreError> {
        let machine = self.shared.machine.clone();
        let log = &self.shared.log;
        let position = machine.position();
        let applied = read_position(&position)?.0.map(store::entry_id);
        let last = log.hard().last;
        if applied.is_none_or(|applied| log.leads_through(applied)) {
            return Ok(());
        }
        let cover = move || -> Result<(), StoreError> {
            let covered = machine.current_snapshot()?.map(|snapshot| snapshot.position.index);
            if covered < Some(position.index) { machine.build_snapshot().map(drop) } else { Ok(()) }
        };
        runtime::blocking("cover state", cover).await?;
        logs::warn!(
            ?applied, log_ends = ?last,
            "the state is ahead of the raft log, because a snapshot had just arrived, the disk had failed or the log was removed: the log continues after a snapshot"
        );
        let term = applied.map_or(0, |id| id.term);
        let node = self.shared.config.node.0;
        let behind = |hard: &mut log::HardState| {
            hard.last = applied;
            hard.purged = applied;
            // No term that the state has seen may be used again.
            if hard.vote.is_none_or(|vote| vote.term < term) {
                hard.vote = Some(StoredVote { term, node, committed: false });
            }
        };
        let dir = self.shared.config.dir.display();
        log.update_durably(behind).await.map_err(|e| StoreError::new(format!("raft log {dir}"), e))
    }

    /// Fetches the state from a peer if it ends before the log begins, as after damage to a table.
    async fn close_gap(&self) -> Result<(), StoreError> {
        let machine = self.shared.machine.clone();
        let log = &self.shared.log;
        let purged = log.hard().purged;
        let position = machine.position();
        if read_position(&position)?.0.map(store::entry_id) >= purged {
            return Ok(());
        }
        // The state may be behind only because it is empty. openraft then installs the newest snapshot, so
        // check whether that snapshot reaches the log.
        let snapshot = runtime::blocking("find snapshot", move || machine.current_snapshot()).await?;
        let position = snapshot.map_or(position, |snapshot| snapshot.position);
        let applied = read_position(&position)?.0.map(store::entry_id);
        if applied >= purged {
            return Ok(());
        }
        let me = self.shared.config.node;
        let dir = self.shared.config.dir.display();
        let context = format!("raft log {dir}");
        let mut peers = self.shared.network.configured();
        self.shared.former_voters.lock().add_to(&mut peers);
        peers.remove(&me);
        if peers.is_empty() {
            let reason = "the newest snapshot is damaged, the log does not reach back to the previous one, and there is no other server: restore \
                          the newest dump into a new directory";
            return Err(StoreError::new(context, reason));
        }
        self.fetch_state(&peers).await
    }

    /// Runs `work` until the server stops. `work` must lose nothing if it is dropped at any point.
    fn until_stop<F: Future<Output = ()>>(&self, work: F) -> impl Future<Output = ()> + use<F> {
        let stopping = self.shared.tasks.stopping();
        async move {
            tokio::select! {
                biased;
                () = stopping.stopped() => {}
                () = work => {}
            }
        }
    }

    /// Starts openraft. `standing` says whether this node may store entries and vote.
    pub(super) async fn take_part(&self, standing: MemberStanding) -> Result<(), StoreError> {
        let shared = &self.shared;
        self.close_gap().await?;
        self.cover_state().await?;
        self.repair_snapshot(false).await;
        let mut config = (*shared.config.openraft()?).clone();
        // `end_restart_delay` allows elections.
        config.enable_elect = false;
        let raft = RaftOf::new(
            shared.config.node.0,
            Arc::new(config),
            shared.network.clone(),
            LogStore(shared.log.clone(), shared.network.vote_sync.clone()),
            StateMachine::new(
                shared.machine.clone(),
                shared.log.clone(),
                shared.applied.clone(),
                shared.members.clone(),
                shared.network.snapshot_sends.clone(),
                shared.room.subscribe(),
                shared.state_hashes.clone(),
            )?,
        )
        .await
        .map_err(|e| StoreError::new("starting consensus", e))?;
        let metrics = raft.metrics();
        if shared.raft.set(raft).is_err() {
            return Err(StoreError::new("starting consensus", "it was started twice"));
        }
        *shared.standing.lock() = standing;
        runtime::for_consensus(|| self.start_watchers(metrics, standing));
        logs::info!(node = %shared.config.node, ?standing, dir = %shared.config.dir.display(), "consensus started");
        Ok(())
    }

    fn start_watchers(&self, metrics: MetricsWatch, standing: MemberStanding) {
        let shared = &self.shared;
        shared.tasks.spawn("raft watch", self.clone().watch(metrics));
        shared.tasks.spawn("raft place", self.clone().watch_place());
        shared.tasks.spawn("raft disk", self.clone().watch_disk_stall());
        shared.tasks.spawn("raft commits", self.until_stop(self.clone().watch_commit_stall()));
        shared.tasks.spawn("raft early campaign", self.until_stop(self.clone().campaign_early()));
        shared.tasks.spawn("raft voters", self.until_stop(self.clone().watch_voters()));
        shared.tasks.spawn("raft site lead", self.until_stop(self.clone().keep_lead_in_place()));
        shared.tasks.spawn("raft room", self.clone().watch_room());
        shared.tasks.spawn("raft restart delay", self.until_stop(self.clone().end_restart_delay()));
        shared.tasks.spawn("raft compare", self.until_stop(self.clone().keep_comparing()));
        shared.tasks.spawn("raft snapshot", self.until_stop(self.clone().watch_snapshot()));
        shared.tasks.spawn("raft files", self.until_stop(shared.log.clone().watch()));
        if standing == MemberStanding::Joining {
            shared.tasks.spawn("raft join", self.clone().catch_up());
        }
    }
}

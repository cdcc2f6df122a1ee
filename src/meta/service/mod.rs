//! Answers requests, whichever server was asked: this server answers queries, and the leader runs updates.
//!
//! `net::Server` passes each request that it admits to [`Entrance`].
//! Holds: when an update is answered, a majority has it on disk. A query that is not marked stale sees every
//! write that was acknowledged before it began. If only the leader can answer a request, this server forwards
//! the request while the caller waits. If that leader fails, this server tries the next one; the request id
//! makes the repetition harmless.
//! Not here: the steps of a query and of an update (`queries`, `updates`), namespace rules,
//! batching (`proposer`), how the leader watches over others (`leader`, `leading`).

mod audit;
mod background;
mod blocks;
mod consumers;
mod dumps;
mod entrance;
mod feed;
mod guarded;
mod limits;
mod machines;
mod migration;
mod queries;
mod sessions;
mod site_fitness;
mod site_watch;
mod sites;
mod space;
mod tie_breaker;
mod updates;
mod work_division;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

pub use self::entrance::Entrance;
use self::feed::Audience::{AllUsers, Auditor, User};
use super::check::Checks;
use super::coherence::{Coherence, delegations};
use super::data_servers::{DataServers, bounded};
use super::dumps::dump::Dumps;
use super::dumps::restore::Restorer;
use super::failover::{LEADER_POLL, another_leader, poll_pause, while_heard, while_leading};
use super::jobs::dump_retention::Retention;
use super::jobs::recovery::Recovery;
use super::jobs::rewrite::Assignment;
use super::jobs::space::SpaceKeeper;
use super::jobs::status_board::Board;
use super::leader::Leader;
use super::membership::execute::{Membership, Tools};
use super::peer_health::PeerHealth;
use super::peers::Peers;
use super::raft::Consensus;
use super::reads::linearizer::Linearizer;
use super::reads::reader::StateReader;
use super::rights::guard::RightsGuard;
use super::rights::limits::Limiter;
use super::rights::revocation::Trustee;
use super::state::State;
use super::status::consumers::of_leader as consumers_of;
use super::status::{Counts, MetaStatusSource, Observed};
use super::updates::proposer::Proposer;
use crate::namespace::{self, View, ViewError};
use crate::net::PeerInfo;
use crate::runtime::{self, Instant};
use crate::types::machines::{Setting, Settings};
use crate::types::{
    BlockId, ClusterId, ClusterMap, Epoch, InodeId, Level, LogIndex, MetaNode, NodeId, Query,
    StoragePolicyOf, Tier, codec,
};
use crate::wire::background::BackgroundRequest::{SetPacking, SetRateAuto};
use crate::wire::dump::BackupRequest;
use crate::wire::history::HistoryRequest::{Look, Published, Sign};
use crate::wire::limits::LimitsRequest;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::rights::RightsRequest;
use crate::wire::sites::SitesRequest::Map;
use crate::wire::status::{StatusSource, report_reply};
use crate::wire::{Applied, PageTopic, Program, RpcError};

/// A newly elected server needs a moment to take over the leader's duties. A request waits at most this long
/// for that.
const TAKE_OVER_MAX: Duration = Duration::from_millis(200);

/// The parts of a metadata server. Each part owns its state; the service hands each request to the parts
/// that it needs.
pub struct Service {
    /// This server.
    pub(super) node: NodeId,
    /// This server's name and addresses, as configured.
    pub(super) own: MetaNode,
    /// The program that this server runs.
    pub(super) program: Program,
    bounds: Bounds,
    votes: Mutex<super::shared_settings::Votes>,
    postponed: Mutex<audit::Postponed>,
    /// The sites that the configuration gives a new cluster.
    pub(super) first_sites: std::sync::OnceLock<crate::types::sites::SitePlan>,
    pub(super) consensus: Consensus,
    pub(super) state: State,
    pub(super) reader: Arc<StateReader>,
    linearizer: Arc<Linearizer>,
    pub(super) proposer: Proposer,
    pub(super) peers: Arc<Peers>,
    pub(super) membership: Arc<Membership>,
    pub(super) data_servers: Arc<DataServers>,
    pub(super) dumps: Arc<Dumps>,
    checks: Checks,
    restorer: Restorer,
    pub(super) board: Arc<Board>,
    pub(super) retention: Retention,
    pub(super) keeper: SpaceKeeper,
    guard: RightsGuard,
    limiter: Limiter,
    pub(super) trustee: Trustee,
    pub(super) coherence: Arc<Coherence>,
    pub(super) peer_health: Arc<PeerHealth>,
    /// Tables of the leader, while this server leads and has applied everything of earlier terms.
    pub(super) leader: watch::Sender<Option<Arc<Leader>>>,
    /// The leader's recovery. It is `Some` while the field `leader` is `Some`.
    pub(super) recovery: Arc<RwLock<Option<Arc<Recovery>>>>,
    assignment: Arc<Mutex<Assignment>>,
    shortage: Arc<Mutex<super::jobs::rewrite::SpaceShortage>>,
    counts: Arc<Counts>,
    catalog: Mutex<namespace::snapshots::Catalog>,
    status: RwLock<Option<Arc<MetaStatusSource>>>,
    pub(super) arrears: Arc<super::jobs::rewrite::Arrears>,
}

/// Bounds that the configuration sets.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Longest wait of a request for a leader.
    pub request_max: Duration,
    /// This server's values of the settings that the cluster shares.
    pub settings: Settings,
}

impl Service {
    /// A service over its parts.
    #[must_use]
    pub fn new(
        own: MetaNode,
        program: Program,
        bounds: Bounds,
        consensus: Consensus,
        state: State,
        proposer: Proposer,
        peers: Peers,
    ) -> Self {
        let peers = Arc::new(peers);
        let reader = Arc::new(StateReader::new(state.clone()));
        let linearizer = Arc::new(Linearizer::new(consensus.clone(), peers.clone(), bounds.request_max));
        let tools = Tools {
            consensus: consensus.clone(),
            peers: peers.clone(),
            reader: reader.clone(),
            linearizer: linearizer.clone(),
            proposer: proposer.clone(),
        };
        let membership = Arc::new(Membership::new(own.clone(), program.clone(), tools));
        let grace_ms = bounds.settings[Setting::ReclaimGraceMs];
        let data_servers = DataServers::new(reader.clone(), membership.clone(), proposer.clone(), grace_ms);
        let peer_health = Arc::new(PeerHealth::new(own.node, own.address.clone()));
        let write_back = bounds.settings[Setting::WriteBack] != 0;
        let wait_max = bounds.request_max;
        let settings = delegations::DelegationSettings { address: own.address.clone(), write_back, wait_max };
        Self {
            node: own.node,
            coherence: Arc::new(Coherence::new(
                settings,
                consensus.clone(),
                peers.clone(),
                reader.clone(),
                linearizer.clone(),
                proposer.clone(),
                peer_health.clone(),
            )),
            keeper: SpaceKeeper::new(reader.clone(), proposer.clone(), peer_health.clone(), grace_ms),
            peer_health,
            data_servers: Arc::new(data_servers),
            dumps: Arc::new(Dumps::new(state.clone(), linearizer.clone())),
            restorer: Restorer::new(state.clone(), proposer.clone()),
            retention: Retention::new(reader.clone(), proposer.clone(), grace_ms),
            guard: RightsGuard::new(reader.clone(), linearizer.clone()),
            limiter: Limiter::new(reader.clone(), proposer.clone()),
            trustee: Trustee::new(reader.clone(), linearizer.clone(), proposer.clone()),
            own,
            program,
            bounds,
            postponed: Mutex::default(),
            votes: Mutex::default(),
            first_sites: std::sync::OnceLock::new(),
            checks: Checks::default(),
            consensus,
            state,
            reader,
            linearizer,
            proposer,
            peers,
            membership,
            leader: watch::Sender::new(None),
            recovery: Arc::default(),
            board: Arc::default(),
            assignment: Arc::default(),
            shortage: Arc::default(),
            counts: Arc::default(),
            catalog: Mutex::default(),
            arrears: Arc::default(),
            status: RwLock::new(None),
        }
    }

    /// Sets the source of the status.
    pub fn set_status(&self, status: Arc<MetaStatusSource>) {
        *self.status.write() = Some(status);
    }

    /// The parts from which the status is made.
    pub(super) fn observed(&self) -> Observed {
        Observed {
            node: self.node,
            program: self.program.clone(),
            consensus: self.consensus.clone(),
            state: self.state.clone(),
            reader: self.reader.clone(),
            linearizer: self.linearizer.clone(),
            proposer: self.proposer.clone(),
            peers: self.peers.clone(),
            peer_health: self.peer_health.clone(),
            data_servers: self.data_servers.clone(),
            claims: self.coherence.claims.clone(),
            leases: self.coherence.leases.clone(),
            counts: self.counts.clone(),
            board: self.board.clone(),
            arrears: self.arrears.clone(),
            leader: self.leader.subscribe(),
            recovery: self.recovery.clone(),
        }
    }

    /// See [`StateReader::map`].
    pub(super) fn map(&self) -> Result<Arc<ClusterMap>, RpcError> {
        self.reader.map()
    }

    /// See [`StateReader::level`].
    pub(super) fn level(&self) -> Result<Level, RpcError> {
        self.reader.level()
    }

    /// See [`StateReader::cluster`].
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.reader.cluster()
    }

    /// See [`StateReader::read`].
    fn read<R>(&self, f: impl FnOnce(&dyn View, Epoch) -> Result<R, ViewError>) -> Result<R, RpcError> {
        self.reader.read(f)
    }

    /// See [`Linearizer::linearize`].
    pub(super) fn linearize(&self, deadline: Instant) -> impl Future<Output = Result<LogIndex, RpcError>> {
        self.linearizer.linearize(deadline)
    }

    /// Answers the requests that any server can answer.
    async fn answer(
        self: &Arc<Self>,
        caller: &PeerInfo,
        request: MetaRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        let newest = || self.newest_blocks(&[], deadline);
        match request {
            MetaRequest::Query { cred, query, epoch, reading } => {
                self.query(&cred, &query, epoch, &reading, deadline).await
            }
            MetaRequest::Status => self.cluster_status().await,
            MetaRequest::Accepted => self.accepted(),
            MetaRequest::Show(topic) => Ok(report_reply(self.status()?.report(topic).await)),
            MetaRequest::Page(topic) => Ok(report_reply(self.status()?.page(topic).await)),
            MetaRequest::Space { cred, query } => Box::pin(self.space(&cred, query, deadline)).await,
            MetaRequest::Progress => Ok(MetaReply::Progress(self.progress())),
            MetaRequest::Probe(probe) => Box::pin(self.probe(probe)).await,
            MetaRequest::Check => self.check(deadline).await,
            MetaRequest::Blocks { node, after, limit } => newest().await?.blocks(node, after, limit),
            MetaRequest::Fates { blocks } => self.newest_blocks(&blocks, deadline).await?.fates(&blocks),
            MetaRequest::Homes { node, blocks } => self.homes(node, &blocks, deadline).await,
            MetaRequest::ReclaimList { node, after, limit } => {
                newest().await?.reclaim_list(node, after, limit).await
            }
            MetaRequest::Replaced { node, address } => Ok(self.replaced(node, address)),
            MetaRequest::FilesFree => Ok(self.files_free()),
            MetaRequest::Rights(ask) => self.trust(caller, &ask, deadline).await,
            MetaRequest::Limits(LimitsRequest::List) => Box::pin(self.list_limits(deadline)).await,
            MetaRequest::Dump(request) => Box::pin(self.dump(request, deadline)).await,
            MetaRequest::Backup(request) => Box::pin(self.backup(request, deadline)).await,
            MetaRequest::Sites(Map { newer_than }) => self.sites_map(newer_than, deadline).await,
            MetaRequest::Level => self.tell_level(),
            MetaRequest::ExpectRestore => Ok(self.expect_restore()),
            MetaRequest::History(Look(node)) => self.mark(node, deadline).await,
            MetaRequest::History(Published { node, after }) => self.published(node, after, deadline).await,
            MetaRequest::Past { cred, query } => Box::pin(self.past(caller, &cred, &query, deadline)).await,
            MetaRequest::Policy(id) => self.untiered_policy(id, deadline).await,
            MetaRequest::TieredPolicy(id) => self.policy(id, deadline).await.map(MetaReply::TieredPolicy),
            MetaRequest::Feed(query) => Box::pin(self.feed(caller, query, User, deadline)).await,
            MetaRequest::FeedOfUsers(query) => Box::pin(self.feed(caller, query, AllUsers, deadline)).await,
            MetaRequest::Audit(query) => Box::pin(self.feed(caller, query, Auditor, deadline)).await,
            MetaRequest::Background(request) => Box::pin(self.background(request, deadline)).await,
            other => Err(RpcError::Refused { reason: format!("{other:?} is only for the leader") }),
        }
    }

    async fn homes(&self, node: NodeId, ids: &[BlockId], deadline: Instant) -> Result<MetaReply, RpcError> {
        self.newest_blocks(ids, deadline).await?.homes(node, ids)
    }

    async fn trust(&self, to: &PeerInfo, ask: &RightsRequest, by: Instant) -> Result<MetaReply, RpcError> {
        Box::pin(self.trustee.tell(to, ask, by)).await
    }

    async fn probe(&self, probe: crate::wire::probe::Probe) -> Result<MetaReply, RpcError> {
        let map = self.map()?;
        let disks = self.consensus.time_flushes();
        crate::net::probe::answer(probe, &map, self.peers.key(), disks).await.map(MetaReply::Probed)
    }

    fn progress(&self) -> u64 {
        self.state.frozen_len() + self.checks.progress()
    }

    async fn check(&self, deadline: Instant) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        self.read(|_, _| Ok(()))?;
        self.checks.run(self.state.clone()).await
    }

    async fn cluster_status(&self) -> Result<MetaReply, RpcError> {
        match self.status()?.cluster().await {
            Ok(status) => Ok(MetaReply::Status(json(&status)?)),
            Err(e) => Err(RpcError::NotReady { reason: e.to_string() }),
        }
    }

    async fn policy(&self, inode: InodeId, deadline: Instant) -> Result<StoragePolicyOf, RpcError> {
        self.linearize(deadline).await?;
        self.read(|view, _| namespace::policy_of(view, inode))
    }

    async fn untiered_policy(&self, inode: InodeId, deadline: Instant) -> Result<MetaReply, RpcError> {
        Ok(MetaReply::Policy(self.policy(inode, deadline).await?.without_tiers()))
    }

    fn replaced(&self, node: NodeId, address: crate::types::NodeAddress) -> MetaReply {
        self.peer_health.replaced(node, address, runtime::now());
        MetaReply::Done
    }

    fn expect_restore(&self) -> MetaReply {
        self.consensus.expect_restore();
        MetaReply::Done
    }

    fn files_free(&self) -> MetaReply {
        MetaReply::FilesFree(self.peer_health.disks(&self.consensus).files_free())
    }

    fn accepted(&self) -> Result<MetaReply, RpcError> {
        let index =
            self.consensus.accepted().ok_or_else(|| RpcError::NotReady { reason: FORGETFUL.into() })?;
        let leader = self.consensus.leader().map(|leader| leader.node);
        Ok(MetaReply::Accepted { node: self.node, index, leader })
    }

    fn status(&self) -> Result<Arc<MetaStatusSource>, RpcError> {
        self.status
            .read()
            .clone()
            .ok_or_else(|| RpcError::NotReady { reason: "the server is starting".into() })
    }

    /// Answers here if this server leads, and otherwise forwards `bytes` to the leader. After a failure it
    /// tries the next leader, until the deadline.
    async fn through_leader(
        self: &Arc<Self>,
        bytes: Bytes,
        request: MetaRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        // Two kinds of request may take long. A change of the members takes several commits, and is not begun
        // again while it is in progress. A step of a restore may have to wait until there is room for its
        // part of the dump.
        let is_long = matches!(request, MetaRequest::Members(_) | MetaRequest::Restore(_));
        // A client that gets no records reads from a majority, which needs no leader.
        let caller_waits = deadline;
        let is_optional = matches!(request, MetaRequest::Records(_) | MetaRequest::LeaseFirmly(_));
        let deadline =
            if is_long { deadline } else { deadline.min(runtime::now() + self.bounds.request_max) };
        let mut applied = Applied::No;
        let began = runtime::now();
        loop {
            let known = self.consensus.watch_leader();
            let failed = match self.consensus.leader() {
                Some(leader) if leader.node == self.node => {
                    let asked = Box::pin(self.lead(request.clone()));
                    // When the leader changes, stop waiting for an update: it is safe to send the update to
                    // the new leader at once. Keep waiting for other requests, because a request that changes
                    // the members may itself have caused the change of leader.
                    let answer = match request {
                        MetaRequest::Update(_)
                        | MetaRequest::Change(_)
                        | MetaRequest::Attributed(..)
                        | MetaRequest::Claims(_) => while_leading(&self.consensus, leader, asked).await,
                        _ if is_optional => while_leading(&self.consensus, leader, asked).await,
                        _ => asked.await,
                    };
                    match answer {
                        Ok(reply) => return Ok(reply),
                        Err(e) => e,
                    }
                }
                Some(leader) => {
                    self.counts.forwarded.fetch_add(1, Ordering::Relaxed);
                    let left = caller_waits.saturating_duration_since(runtime::now());
                    let asked = self.peers.forward(leader.node, bytes.clone(), left, request.waits());
                    let asked = Box::pin(async {
                        if is_long { asked.await } else { while_heard(&self.consensus, asked).await }
                    });
                    match while_leading(&self.consensus, leader, asked).await {
                        Ok(reply) => {
                            return codec::decode(&reply)
                                .map_err(|e| RpcError::Internal { reason: e.to_string() });
                        }
                        Err(e) => self.of_leader(e),
                    }
                }
                // The caller should ask another server at once.
                None if self.consensus.has_ended() => RpcError::Stopping,
                None => RpcError::NoLeader,
            };
            if failed.applied() == Applied::Maybe {
                applied = Applied::Maybe;
            }
            if is_optional || !worth_waiting(&failed) || runtime::now() + LEADER_POLL >= deadline {
                // The last error may say "not applied" although an earlier attempt, at another leader, may
                // have taken effect. In that case, report that the outcome is unknown.
                let is_open = applied == Applied::Maybe && failed.applied() == Applied::No;
                return Err(if is_open { RpcError::LeaderLost } else { failed });
            }
            logs::debug!(error = %failed, "the leader did not answer: looking for the next");
            another_leader(known, poll_pause(began, deadline)).await;
        }
    }

    /// Turns an error from the leader's address into an error for the caller. A server of another cluster or
    /// service may have answered at that address. That is not the caller's fault, so the error becomes
    /// `NoLeader`, and the request waits for the next leader. But if the caller itself belongs to another
    /// cluster, the error is passed on unchanged.
    fn of_leader(&self, error: RpcError) -> RpcError {
        match error {
            RpcError::WrongCluster { caller, .. } if self.cluster() != Some(caller) => error,
            _ if matches!(error, RpcError::WrongCluster { .. }) || error.is_wrong_service() => {
                logs::warn!(%error, "another server answers at the leader's address");
                RpcError::NoLeader
            }
            other => other,
        }
    }

    /// Answers the requests that only the leader can answer.
    async fn lead(self: &Arc<Self>, request: MetaRequest) -> Result<MetaReply, RpcError> {
        let mut leading = self.leader.subscribe();
        let leader = match runtime::timeout(TAKE_OVER_MAX, leading.wait_for(Option::is_some)).await {
            Ok(Ok(leader)) => leader.clone(),
            _ => None,
        };
        let Some(leader) = leader else {
            return Err(RpcError::NotReady { reason: "a new leader is taking over".into() });
        };
        // The founding takes only a moment. Until it is done, the namespace would answer that its root is
        // missing.
        if self.cluster().is_none() {
            return Err(RpcError::NotReady { reason: "the cluster is being founded".into() });
        }
        let (request, origin) = match request {
            MetaRequest::Attributed(origin, inner) => (self.forwarded(&inner)?, Some(origin)),
            other => (other, None),
        };
        let reminder = feed::Reminder::of(&request);
        let reply = match request {
            MetaRequest::Update(update) => {
                let (result, epoch) = self.update(&leader, update, None, origin).await?;
                Ok(MetaReply::Updated { result, epoch })
            }
            MetaRequest::Change(change) => self.update_of_holder(&leader, change, origin).await,
            MetaRequest::Records(asked) => Ok(MetaReply::Records(
                self.coherence.leases.lease(&asked.holder, &asked.cred, &[asked.query], asked.epoch).await?,
            )),
            MetaRequest::LeaseFirmly(asked) => {
                Box::pin(self.coherence.leases.lease_firmly(asked)).await.map(MetaReply::Records)
            }
            MetaRequest::Watch { holder, wait_ms, prolongs } => {
                self.coherence.leases.watch(holder, Duration::from_millis(wait_ms.into()), prolongs).await
            }
            MetaRequest::LeaseSnapshots(holder) => {
                Box::pin(self.coherence.leases.lease_snapshots(holder)).await.map(MetaReply::Watched)
            }
            MetaRequest::Consumers(report) => self.note_consumers(&leader, report),
            MetaRequest::Page(PageTopic::Consumers) => Ok(report_reply(consumers_of(&leader))),
            other => Box::pin(self.lead_rare(&leader, other)).await,
        };
        self.remind(reminder, reply?)
    }

    /// The rest of [`Service::lead`]. Its large future would otherwise be copied with every update.
    async fn lead_rare(
        self: &Arc<Self>,
        leader: &Leader,
        request: MetaRequest,
    ) -> Result<MetaReply, RpcError> {
        match request {
            MetaRequest::Peek(peek) => self.coherence.claims.peek(peek).await,
            MetaRequest::Claims(request) => {
                self.coherence.claims.answer(request).await.map(MetaReply::Claims)
            }
            MetaRequest::Flush(flush) => self.coherence.claims.answer_flush(flush, None).await,
            MetaRequest::FlushBelow(dir, flush) => self.coherence.claims.answer_flush(flush, Some(dir)).await,
            MetaRequest::KeepAlive(keep_alive) => self.keep_alive(leader, &keep_alive).await,
            MetaRequest::Renew(renewal) => self.renew(leader, &renewal).await,
            MetaRequest::Query { query: Query::TestLock { session, lock }, .. } => {
                self.take_tested_locks(leader, session, lock).await
            }
            MetaRequest::Register { spec, cluster } => {
                self.register(leader, spec, cluster, Tier::Standard).await
            }
            MetaRequest::RegisterFast { spec, cluster } => {
                self.register(leader, spec, cluster, Tier::Fast).await
            }
            MetaRequest::SetTier(order) => {
                Ok(MetaReply::Ordered(Box::pin(self.recovery()?.set_tier(order)).await?))
            }
            MetaRequest::Heartbeat(report) => self.data_servers.heartbeat(leader, report),
            MetaRequest::Reclaimed { node, blocks } => {
                bounded(&blocks)?;
                leader.deleted(node, &blocks);
                Ok(MetaReply::Done)
            }
            MetaRequest::Members(change) => {
                Ok(MetaReply::Members(self.membership.change_members(&change).await?))
            }
            MetaRequest::Restore(step) => {
                Ok(MetaReply::Restore(self.restorer.take(step, self.peer_health.is_full()).await?))
            }
            MetaRequest::Backup(BackupRequest::Ended { dump, is_complete }) => {
                Box::pin(self.retention.dump_ended(dump, is_complete)).await.map(|()| MetaReply::Done)
            }
            MetaRequest::Sites(request) => Box::pin(self.lead_sites(leader, request)).await,
            MetaRequest::Machines(request) => Box::pin(self.machines(request)).await,
            MetaRequest::Configured { node, settings } => self.configured(node, settings).await,
            MetaRequest::Rights(request) => self.trustee.change(&request).await,
            MetaRequest::Limits(request) => Box::pin(self.lead_limits(request)).await,
            MetaRequest::Grace { node, kept } => self.data_servers.keeps(leader, node, kept),
            MetaRequest::Delegation(request) => {
                self.coherence.delegations.answer(request).await.map(MetaReply::Delegation)
            }
            MetaRequest::Findings { node, json } => {
                self.recovery()?.heard_from(node)?;
                self.data_servers.has_findings(leader, node, &json)
            }
            MetaRequest::History(Sign { node, from, to }) => self.sign(node, from, to).await,
            MetaRequest::Background(SetRateAuto) => self.set_rate_auto().await,
            MetaRequest::Background(SetPacking(after_ms)) => self.set_packing(after_ms).await,
            MetaRequest::MakeRoom => self.coordinator().make_room().await.map(MetaReply::MakingRoom),
            MetaRequest::NoteOrder(origin, order) => self.note_order(origin, order, None).await,
            MetaRequest::NoteOutcome(origin, order, end) => self.note_order(origin, order, Some(end)).await,
            MetaRequest::Abandon(blocks) => self.abandon(blocks).await,
            MetaRequest::Report(report) => self.recovery()?.report(report).map(MetaReply::Duties),
            MetaRequest::Order(order) => {
                Box::pin(self.recovery()?.take_order(order)).await.map(MetaReply::Ordered)
            }
            other => Err(RpcError::Refused { reason: format!("{other:?} is not for the leader") }),
        }
    }

    async fn register(
        &self,
        leader: &Leader,
        spec: crate::types::NodeSpec,
        cluster: Option<ClusterId>,
        tier: Tier,
    ) -> Result<MetaReply, RpcError> {
        Box::pin(self.admit_data_server(&spec, cluster)).await?;
        self.data_servers.register(leader, spec, cluster, tier).await
    }

    /// Recovery, if this server leads.
    fn recovery(&self) -> Result<Arc<Recovery>, RpcError> {
        self.recovery.read().clone().ok_or(RpcError::NoLeader)
    }
}

/// The reason that a wiped server gives when it refuses to say how far its log goes.
const FORGETFUL: &str = "it was removed, or it started with an empty disk and has not caught up yet";

/// True for errors after which another leader, or this one a moment later, may succeed.
fn worth_waiting(error: &RpcError) -> bool {
    // Do not retry during a restore. The restore takes longer than callers wait, and each retry of an update
    // would add an entry to the log, only to be refused.
    if error.is_restoring() {
        return false;
    }
    if error.is_unbalanced() || error.is_site_unavailable() {
        return false;
    }
    !matches!(
        error,
        RpcError::Refused { .. }
            | RpcError::LevelTooLow { .. }
            | RpcError::WrongCluster { .. }
            | RpcError::WrongVersion { .. }
            | RpcError::Stopping
            | RpcError::BadFrame { .. }
    )
}

fn encode<T: serde::Serialize>(value: &T) -> Result<Vec<u8>, RpcError> {
    codec::encode(value).map_err(|e| RpcError::Internal { reason: e.to_string() })
}

fn json<T: serde::Serialize>(value: &T) -> Result<String, RpcError> {
    serde_json::to_string(value).map_err(|e| RpcError::Internal { reason: e.to_string() })
}

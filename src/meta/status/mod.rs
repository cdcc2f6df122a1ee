//! The status of a metadata server, of the cluster and of a path, as HTTP and the command line show it.
//!
//! Holds: the status of the server never waits for another server; that of the cluster waits a bounded time
//! for silent servers, and names them; the lookup of a path is linearizable.

mod agreement;
mod audit_logs;
mod backups;
mod clients;
pub(crate) mod consumers;
mod dumps;
mod figures;
mod health;
mod history;
mod holdings;
mod hosts;
mod lags;
mod lookup;
mod members;
mod mirrors;
mod observed;
mod outliers;
mod packing;
mod path_walk;
mod peer_observations;
mod readiness;
mod redundancy;
mod reports;
mod risks;
mod sites;
mod slow_parts;
mod survey;
mod tiers;
mod usage;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use self::figures::{data_line, heard};
use self::members::{led_by, levels_of, meta_line, place};
pub(super) use self::observed::{Counts, Observed};
use self::peer_observations::{ForPeer, Observations};
use self::readiness::{Unreached, come_so_far, readiness};
use self::reports::Reports;
use super::operator_notes;
use super::peer_health::Elsewhere;
use super::raft::{RaftState, RaftStatus};
use crate::config::MetaConfig;
use crate::namespace::{self, ViewError};
use crate::net::Server;
use crate::runtime::{self, Instant};
use crate::survival::WritePath;
use crate::types::{ClusterMap, Cred, Layout, MetaNode, NodeId, NodeState, Query, QueryReply};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::message::Topic;
use crate::wire::status::{
    ClusterStatus, DataNodeStatus, ElsewhereStatus, GraceStatus, GroupTotals, HealthCheckStatus, HeardStatus,
    KeptStatus, MemberStatus, MetaNodeStatus, MetaStatus, PathStatus, ProgramStatus, ServerRole,
    ServerStatus, StatusError, StatusSource, Totals, WorkerStatus, cluster_word,
};
use crate::wire::{Program, RpcError};

/// Longest wait for the status of another metadata server.
const PEER_PATIENCE: Duration = Duration::from_millis(500);

/// Longest wait for another server's status of the cluster, which itself waits for silent servers.
const RELAY_PATIENCE: Duration = Duration::from_millis(1500);

/// Time between two looks at how far the servers have come.
const LAG_LOOK: Duration = Duration::from_secs(1);

/// The source of the status of one server.
pub struct MetaStatusSource {
    parts: Observed,
    name: String,
    address: String,
    http: String,
    /// The layout in the configuration, if it has one.
    layout: Option<Layout>,
    settings: crate::types::machines::Settings,
    /// The servers in the configuration.
    configured: Vec<MetaNode>,
    started: Instant,
    rate: Mutex<Rate>,
    listener: OnceLock<Server>,
    /// The HTTP address that each member told last.
    pages: Mutex<BTreeMap<NodeId, String>>,
    reports: Reports,
    commits: Mutex<agreement::Commits>,
    lags: Mutex<lags::Lags>,
    packing: packing::Advisor,
    backups: backups::BackupWatch,
    holdings: holdings::Cache,
    policies: risks::PolicyCache,
}

/// Requests per second, measured between two looks that are at least a second apart.
struct Rate {
    at: Instant,
    count: u64,
    rate: f64,
}

impl MetaStatusSource {
    /// The status source of one server.
    #[must_use]
    pub(super) fn new(parts: Observed, config: &MetaConfig) -> Self {
        let now = runtime::now();
        Self {
            parts,
            name: config.name.clone(),
            address: config.address().0,
            http: config.http_address().0,
            layout: config.founds_with(),
            settings: config.shared_settings(),
            configured: config.servers(),
            started: now,
            rate: Mutex::new(Rate { at: now, count: 0, rate: 0.0 }),
            listener: OnceLock::new(),
            pages: Mutex::default(),
            reports: Reports::default(),
            commits: Mutex::default(),
            lags: Mutex::default(),
            packing: packing::Advisor::default(),
            backups: backups::BackupWatch::default(),
            holdings: holdings::Cache::default(),
            policies: risks::PolicyCache::default(),
        }
    }

    /// Sets the listener whose traffic the status shows.
    pub fn set_listener(&self, listener: Server) {
        self.listener.get_or_init(|| listener);
    }

    /// Watches how far the servers have come, so that the first look at the status knows who is behind.
    pub(super) async fn watch_lags(&self) {
        loop {
            runtime::sleep(LAG_LOOK).await;
            self.behind(&self.parts.consensus.status());
        }
    }

    fn behind(&self, raft: &RaftStatus) -> BTreeMap<NodeId, Duration> {
        self.lags.lock().look(raft, runtime::now())
    }

    /// The status of this server with its observations, for another metadata server.
    pub(super) fn for_peer(&self) -> impl serde::Serialize + use<> {
        ForPeer { status: self.server_now(), observations: self.observations() }
    }

    fn observations(&self) -> Observations {
        let parts = &self.parts;
        let raft = self.raft_now();
        let behind = self.behind(&raft).into_iter().filter(|(node, _)| *node != parts.node);
        let millis = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let recovery = parts.recovery.read().clone();
        let leader = parts.leader.borrow().clone();
        let sites = leader.as_ref().and_then(|leader| leader.sites_view());
        Observations {
            sites: sites.as_deref().cloned(),
            is_cut_off: raft.failure.is_none()
                && self.unfit(&raft).is_none()
                && self.unreached() == Some(Unreached::CutOff),
            reported: leader.map(|leader| leader.troubles()).unwrap_or_default(),
            unreached: parts.peer_health.unreached(runtime::now()),
            behind: behind.map(|(node, age)| (node, age.as_secs())).collect(),
            called_ms_ago: parts
                .data_servers
                .programs()
                .iter()
                .map(|(node, (_, at))| (*node, millis(*at)))
                .collect(),
            unfetched: recovery.as_ref().map(|recovery| recovery.unfetched()).unwrap_or_default(),
            origins: recovery.as_ref().map(|recovery| recovery.origins()).unwrap_or_default(),
            unheard: recovery.map(|recovery| recovery.blocks_of_unheard()).unwrap_or_default(),
        }
    }

    /// Why this server could not do its part now, whatever its place in consensus is.
    fn unfit(&self, raft: &RaftStatus) -> Option<String> {
        if let Some(flaw) = self.parts.consensus.flaw_of_log() {
            return Some(format!("its raft log {flaw}"));
        }
        let behind = self.behind(raft).remove(&raft.node)?;
        raft.leader?;
        let is_member = matches!(raft.state, RaftState::Follower | RaftState::Leader | RaftState::Learner);
        let secs = behind.as_secs();
        is_member.then(|| format!("catching up: it has not stored or applied an entry that is {secs} s old"))
    }

    /// Asks the other servers. Returns their answers, and the observations of all that have answered.
    async fn ask_others(&self) -> (Vec<(NodeId, Result<ServerStatus, RpcError>)>, peer_observations::All) {
        let peers = &self.parts.peers;
        let ask = |id| async move { (id, peers.status(id, PEER_PATIENCE).await) };
        let texts = join_all(peers.ids().into_iter().map(ask)).await;
        let mut seen = peer_observations::All::from([(self.parts.node, self.observations())]);
        let mut read = |id, text: Result<String, RpcError>| {
            let told = ForPeer::parse(&text?).map_err(|e| RpcError::Internal { reason: e.to_string() })?;
            seen.insert(id, told.observations);
            Ok(told.status)
        };
        let answers = texts.into_iter().map(|(id, text)| (id, read(id, text))).collect();
        (answers, seen)
    }

    /// Fills in what is known of each member that does not answer: its name and address in the configuration,
    /// if the map has none yet, and its last HTTP address. Its page may still be open in a browser.
    fn remember_silent(&self, meta: &mut [MetaNodeStatus]) {
        for line in meta.iter_mut().filter(|line| line.name.is_empty()) {
            if let Some(known) = self.configured.iter().find(|known| known.node == line.node) {
                line.name = known.name.clone();
                line.address = known.address.0.clone();
            }
        }
        let mut pages = self.pages.lock();
        for line in meta.iter_mut().filter(|line| !line.reachable && line.http.is_empty()) {
            line.http = pages.remove(&line.node).unwrap_or_default();
        }
        *pages = meta.iter().map(|line| (line.node, line.http.clone())).collect();
    }

    fn request_rate(&self, count: u64) -> f64 {
        let mut rate = self.rate.lock();
        let passed = runtime::now().saturating_duration_since(rate.at);
        if passed >= Duration::from_secs(1) {
            #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
            let counted = count.saturating_sub(rate.count) as f64;
            *rate = Rate { at: runtime::now(), count, rate: counted / passed.as_secs_f64() };
        }
        rate.rate
    }

    fn raft_now(&self) -> RaftStatus {
        let consensus = &self.parts.consensus;
        let mut raft = consensus.status();
        // Raft remembers its last leader until it elects another one, which it cannot do without a majority.
        if consensus.leader().is_none() || !consensus.hears_leader() {
            raft.leader = None;
        }
        raft
    }

    /// The failed checks and notes of this server.
    fn own_findings(&self, map: &ClusterMap, is_founded: bool) -> Vec<Finding> {
        let parts = &self.parts;
        let mut findings = parts.consensus.troubles();
        findings.extend(parts.arrears.findings());
        // A conversion to sites changes the replicas, and needs no edit of the configuration.
        if is_founded && parts.consensus.sites().is_none() {
            findings.extend(self.layout.and_then(|layout| operator_notes::of_layout(layout, map.layout)));
        }
        findings.extend(self.settings_note());
        findings.extend(parts.consensus.notes());
        let recovery = parts.recovery.read().clone();
        findings.extend(recovery.iter().flat_map(|recovery| recovery.notes()));
        findings.extend(self.listener.get().into_iter().flat_map(Server::key_findings));
        findings
    }

    fn server_now(&self) -> ServerStatus {
        let parts = &self.parts;
        let raft = self.raft_now();
        let (hash_at, hash) = parts.state.hash();
        let state = parts.state.figures();
        let (superblock, sessions) = parts.state.read(|view| {
            (namespace::superblock(view).ok().flatten(), namespace::sessions(view).map_or(0, |s| s.len()))
        });
        let (level, label) = parts.state.read(|view| {
            (namespace::level(view).unwrap_or_default(), namespace::label(view).unwrap_or_default())
        });
        let counts = &parts.counts;
        let request_count = counts.updates.load(Ordering::Relaxed)
            + counts.queries.load(Ordering::Relaxed)
            + counts.forwarded.load(Ordering::Relaxed);
        let (ready, reason) =
            match self.unfit(&raft).or_else(|| Some(self.unreached()?.reason(&self.address))) {
                Some(reason) if raft.failure.is_none() => (false, reason),
                _ => readiness(&raft, superblock.as_ref(), &self.address),
            };
        let map = parts.reader.map().unwrap_or_default();
        let is_founded = superblock.as_ref().is_some_and(|s| s.restoring.is_none());
        let members = raft.members.iter().map(|(node, address)| MemberStatus {
            node: *node,
            name: map.meta.get(node).map(|m| m.name.clone()).unwrap_or_default(),
            address: address.0.clone(),
            voter: raft.voters.contains(node),
            matched: raft.matched.get(node).map(|index| index.0),
        });
        let room = parts.consensus.room().unwrap_or_default();
        let leader = parts.leader.borrow().clone();
        let meta = MetaStatus {
            raft_state: raft.state,
            term: raft.term,
            leader: raft.leader,
            last_log: raft.last_log.0,
            committed: raft.committed.0,
            applied: raft.applied.0,
            purged: raft.purged.0,
            snapshot: raft.snapshot.0,
            state_hash: hash.to_string(),
            state_hash_at: hash_at.0,
            overlay_bytes: state.overlay_bytes,
            cache_bytes: state.cache_bytes,
            sled_bytes: state.sled_disk_bytes,
            log_bytes: raft.log_bytes,
            disk_total: room.total,
            disk_free: room.free,
            disk_needed: room.needed,
            members: members.collect(),
            removed: parts.consensus.members().removed.iter().copied().collect(),
            session_count: sessions as u64,
            lease_fill: parts.leases.fill(),
            inode_count: superblock.as_ref().map_or(0, |s| s.inode_count),
            epoch: superblock.as_ref().map_or(0, |s| s.epoch.0),
            level: level.0.0,
            level_since: level.1.map(|at| at.to_string()),
            label,
            programs: programs(&parts.data_servers.programs()),
            request_count,
            request_rate: self.request_rate(request_count),
            heard: leader.as_ref().map_or_else(Vec::new, |l| heard(&l.reports(), &l.kept())),
            disk_reserve: room.reserve,
            elsewhere: parts.peer_health.elsewhere(runtime::now()).into_iter().map(Into::into).collect(),
            recovery: parts.recovery.read().clone().and_then(|recovery| recovery.status(&parts.board)),
            notes: Vec::new(),
            failed_checks: leader.as_ref().map_or_else(Vec::new, |leader| {
                leader
                    .troubles()
                    .into_iter()
                    .map(|(node, told)| HealthCheckStatus::new(node, &told))
                    .collect()
            }),
        };
        let proposed = parts.proposer.counts();
        let rounds = parts.linearizer.counts();
        let line = format!(
            "{} commands in {} entries, {} read rounds ({} by the leader) for {} queries",
            proposed.ops.load(Ordering::Relaxed),
            proposed.entries.load(Ordering::Relaxed),
            rounds.all.load(Ordering::Relaxed),
            rounds.by_leader.load(Ordering::Relaxed),
            counts.queries.load(Ordering::Relaxed),
        );
        let proposer = WorkerStatus { name: "proposer".into(), line, error_count: 0 };
        let status = ServerStatus {
            version: parts.program.version.clone(),
            levels: parts.program.levels.into(),
            role: ServerRole::Meta,
            node: parts.node,
            name: self.name.clone(),
            cluster: superblock.and_then(|s| cluster_word(s.cluster)),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            ready,
            reason,
            address: self.address.clone(),
            http: self.http.clone(),
            resident_bytes: runtime::resident_bytes(),
            workers: [proposer, counts.subleases()].into_iter().chain(parts.board.workers()).collect(),
            traffic: self.listener.get().map(Server::traffic),
            keys: self.listener.get().map(Server::keys_in_use).unwrap_or_default(),
            meta: Some(meta),
            links: self.listener.get().map(Server::links).unwrap_or_default(),
            ..ServerStatus::default()
        };
        status.with_findings(self.own_findings(&map, is_founded))
    }

    /// If this server is a member but the other servers do not reach it, returns the reason.
    fn unreached(&self) -> Option<Unreached> {
        let consensus = &self.parts.consensus;
        if self.parts.peer_health.is_double() {
            return Some(Unreached::Double);
        }
        let is_led = consensus.leader().is_some();
        let called = self.parts.peer_health.called(runtime::now());
        (is_led && !consensus.hears_leader()).then(|| Unreached::of(&called, &self.address))
    }

    async fn cluster_now(&self) -> ClusterStatus {
        let own = &self.server_now();
        let parts = &self.parts;
        let (others, seen) = self.ask_others().await;
        let answers = Vec::from_iter(others.iter().filter_map(|(_, told)| told.as_ref().ok()).chain([own]));
        if let Some(other) = agreement::better_informed(own, &answers)
            .or_else(|| agreement::better_connected(own, &answers, &seen))
            && let Some(status) = parts.peers.cluster_status(other, RELAY_PATIENCE).await
        {
            return status;
        }
        let map = parts.state.read(namespace::map).unwrap_or_default();
        // Only the leader has the newest figures of the data servers. The leader may be another server, so
        // search all answers, and take the figures of the newest term.
        let led =
            answers.iter().filter_map(|status| status.meta.as_ref().map(|meta| (meta.term, &meta.heard)));
        let heard = led.filter(|(_, heard)| !heard.is_empty()).max_by_key(|(term, _)| *term);
        let heard: BTreeMap<NodeId, HeardStatus> =
            heard.map_or_else(BTreeMap::new, |(_, heard)| heard.iter().map(|h| (h.node, *h)).collect());
        let programs = peer_observations::programs(&answers, &seen);
        let elsewhere = answers.iter().flat_map(|status| status.meta.iter().flat_map(|meta| &meta.elsewhere));
        let elsewhere: Vec<ElsewhereStatus> = elsewhere.cloned().collect();
        let mut notes = self.reports.notes(&answers);
        let (leading, leads) = led_by(&answers).unzip();
        let leader = agreement::leader(&answers);
        let mut of_servers = agreement::of_states(&answers);
        of_servers.extend(health::of_own_checks(&answers));
        let mut meta = vec![meta_line(&map, parts.node, Ok(own.clone()))];
        meta.extend(others.into_iter().map(|(id, told)| meta_line(&map, id, told)));
        meta.sort_by_key(|m| m.node);
        self.remember_silent(&mut meta);
        let members = parts.consensus.members();
        for line in &mut meta {
            place(line, &members, leads.as_ref());
        }
        let maintenance = self.maintenance();
        let warning = if members.voters.is_empty() { None } else { health::of_voters(&meta, &maintenance) };
        let data = map.data.values().map(|n| data_line(n, heard.get(&n.node), programs.get(&n.node)));
        let mut data: Vec<_> = data.collect();
        let of_leader = leader.and_then(|leader| seen.get(&leader));
        figures::count_missing(&mut data, &map, of_leader.map_or(&[][..], |seen| &seen.unheard));
        parts.reader.disks.learn(&map, &self.name, parts.peers.key()).await;
        notes.extend(parts.reader.disks.notes(&map));
        notes.extend(parts.state.read(clients::fence_notes).unwrap_or_default());
        let totals = parts.state.read(|view| {
            let answer = namespace::query(view, &Cred::root(), &Query::StatFs);
            let Ok(Ok(QueryReply::Totals(mut totals))) = answer else { return None };
            parts.reader.disks.count_once(view, map.layout, &mut totals).ok().map(|()| totals)
        });
        let totals = totals.unwrap_or_default();
        let in_use = redundancy::in_use(&map, leads.as_ref().and_then(|leader| leader.recovery.as_ref()));
        let mut groups = group_totals(&in_use);
        let own_meta = own.meta.clone().unwrap_or_default();
        let leader = if self.has_majority(&meta).await { leader } else { None };
        let view = leader.and(of_leader).and_then(|seen| seen.sites.as_ref());
        let applied = parts.consensus.sites();
        let sites = view.map(|view| &view.sites).or(applied.as_deref());
        let cut_off = Vec::from_iter(seen.iter().filter(|(_, seen)| seen.is_cut_off).map(|(node, _)| *node));
        let mut reasons = health::of_metadata_servers(&meta, leader, &cut_off, &maintenance);
        // Causes come first: a server whose directory has failed also lacks blocks and room.
        let reported = leading.and_then(|node| seen.get(&node)).map(|seen| &seen.reported[..]);
        reasons.extend(health::of_reported_checks(&map, reported.unwrap_or_default()));
        // A server without a state knows nothing of the data servers, and of the format level.
        let has_state = own.cluster.is_some();
        if has_state {
            // If the tiers cannot be read, `judge_policies` reports that.
            let fast = parts.state.read(namespace::tiers::fast_servers).unwrap_or_default();
            let path = WritePath { map: &map, sites, fast: &fast };
            reasons.extend(health::of_data(path, &meta, &data, groups, leader, &maintenance));
        } else if leader.is_some() {
            reasons.push(health::of_no_state(&self.name).on([parts.node]));
        }
        reasons
            .extend(of_leader.and_then(|seen| redundancy::count_lost(&in_use, &seen.unfetched, &mut groups)));
        reasons.extend(of_servers);
        reasons.extend(peer_observations::reasons(&meta, &seen));
        peer_observations::fold_links(&mut reasons, leader);
        let now = runtime::now();
        reasons.extend(self.commits.lock().look(leader.and(leads.as_ref()), now));
        reasons.extend(health::of_copies(&map, &meta, &elsewhere));
        reasons.extend(health::of_clocks(&meta, &parts.peer_health.odd_clocks(now)));
        reasons.extend(health::of_disks(
            &meta,
            &parts.peer_health.disks(&parts.consensus),
            parts.peer_health.is_full(),
        ));
        let recovery = leads.and_then(|leader| leader.recovery);
        reasons.extend(redundancy::reasons(&in_use, recovery.as_ref()));
        // Without a leader, no writer can report.
        if leader.is_some() {
            reasons.extend(audit_logs::findings(&parts.state));
        }
        notes.extend(self.packing.note(&parts.reader).unwrap_or_default());
        let mirrors = mirrors::all(&parts.state, runtime::wall_clock());
        notes.extend(Box::pin(self.notes_on_copies(!mirrors.is_empty())).await);
        notes.extend(mirrors.iter().filter_map(mirrors::note));
        let up = data.iter().filter(|server| server.state == NodeState::Up).count();
        if sites.is_none() {
            notes.extend(operator_notes::of_spares(map.layout, up));
        }
        let superblock = parts.state.read(namespace::superblock).ok().flatten();
        notes.extend(
            superblock.as_ref().and_then(|s| operator_notes::of_times(s.newest, runtime::wall_clock())),
        );
        reasons.extend(superblock.and_then(|s| s.restoring).map(|restoring| {
            Finding::new(
                HealthCode::RestoreRunning,
                come_so_far(&restoring),
                "wait until `pohmelfs restore` has ended, or resume it with the same file",
            )
        }));
        let (level_possible, level_note) = levels_of(own_meta.level, &meta);
        let grace = if superblock.is_some_and(|s| s.restoring.is_none()) { self.grace(&data) } else { None };
        if has_state {
            notes.splice(..0, level_note);
        }
        notes.extend(grace.map(|_| {
            Finding::new(
                HealthCode::RestoreGrace,
                "the cluster was restored from a dump, and still keeps older blocks that nothing refers to",
                "if the dump was too old, restore a newer one before the grace period ends",
            )
        }));
        let mut status = ClusterStatus {
            cluster: own.cluster.clone().unwrap_or_default(),
            label: own_meta.label,
            level: own_meta.level,
            level_possible,
            epoch: own_meta.epoch,
            leader,
            term: own_meta.term,
            answered_by: self.name.clone(),
            meta,
            is_changing: members.is_changing,
            removed: members.removed.iter().copied().collect(),
            warning,
            data,
            groups,
            totals: Totals {
                total: totals.total,
                free: totals.free,
                used: totals.used,
                inode_count: totals.inode_count,
                session_count: own_meta.session_count,
            },
            grace,
            recovery,
            mirrors,
            ..ClusterStatus::default()
        };
        let mut findings = [reasons, notes].concat();
        let risks = self.judge_policies(&mut findings, &mut status, &map, &seen);
        status.sites = sites.map(|sites| sites::add(&mut findings, &status, sites, view, risks.as_ref()));
        hosts::add(&mut findings, &status, &maintenance, runtime::wall_clock());
        if findings.iter().any(|finding| finding.code() == HealthCode::UpgradeNeeded) {
            // No background job runs during a migration, so advice to wait for one would mislead.
            findings.retain(|finding| {
                !matches!(finding.code(), HealthCode::DataServerCatchingUp | HealthCode::RedundancyExhausted)
            });
        }
        status.with_findings(findings)
    }

    /// The notes about dumps, backups and the trash. An empty cluster has nothing to lose, and a state that
    /// cannot be read has a finding of its own.
    async fn notes_on_copies(&self, has_mirror: bool) -> Vec<Finding> {
        let superblock = self.parts.state.read(namespace::superblock).unwrap_or_default();
        if !superblock.is_some_and(|all| all.inode_count > 1 && all.restoring.is_none()) {
            return Vec::new();
        }
        let mut notes = Vec::from_iter(self.parts.state.read(dumps::note).unwrap_or_default());
        notes.extend(self.backups.notes(&self.parts, has_mirror).await.unwrap_or_default());
        notes
    }

    /// True if a majority of the voters runs. Busy servers may be late with their status, so a read decides
    /// if too few have answered.
    async fn has_majority(&self, meta: &[MetaNodeStatus]) -> bool {
        health::is_majority(meta)
            || self.parts.linearizer.linearize(runtime::now() + PEER_PATIENCE).await.is_ok()
    }

    /// The status of the grace after a restore: when it ends, and how much the servers in `data` keep because
    /// of it. `None` if there is no grace now.
    fn grace(&self, data: &[DataNodeStatus]) -> Option<GraceStatus> {
        let told = self.parts.state.read(|view| {
            let newest = namespace::lineage(view)?.pop();
            Ok::<_, ViewError>(newest.zip(self.parts.data_servers.grace(view)?))
        });
        let (newest, grace) = told.ok()??;
        let kept = || data.iter().filter_map(|server| server.kept);
        Some(GraceStatus {
            restored: newest.at.secs(),
            until: grace.until.secs(),
            kept: KeptStatus {
                replicas: kept().map(|k| k.replicas).sum(),
                bytes: kept().map(|k| k.bytes).sum(),
            },
            looked: kept().count() as u64,
        })
    }
}

impl StatusSource for MetaStatusSource {
    fn counters(&self) -> Vec<(&'static str, u64)> {
        let reader = &self.parts.reader;
        let mut counters = vec![(crate::wire::metric::META_SCANNED, reader.scanned.load(Ordering::Relaxed))];
        counters.extend(audit_logs::gauges(&self.parts.state));
        // The figure is absent during a restore.
        if let Ok(len) = reader.read(|view, _| namespace::staged::total(view)) {
            counters.push((crate::wire::metric::META_STAGED, len));
        }
        counters
    }

    fn written(&self) -> Vec<(&'static str, u64)> {
        crate::disk_parts::written(self.parts.state.disk())
    }

    fn server(&self) -> BoxFuture<'_, ServerStatus> {
        Box::pin(async { self.server_now() })
    }

    fn cluster(&self) -> BoxFuture<'_, Result<ClusterStatus, StatusError>> {
        Box::pin(async { Ok(self.cluster_now().await) })
    }

    fn lookup(&self, path: Vec<u8>) -> BoxFuture<'_, Result<PathStatus, StatusError>> {
        Box::pin(lookup::lookup(&self.parts, path))
    }

    fn page(&self, topic: crate::wire::PageTopic) -> BoxFuture<'_, Result<String, StatusError>> {
        Box::pin(holdings::report(self, topic))
    }

    fn report(&self, topic: Topic) -> BoxFuture<'_, Result<String, StatusError>> {
        Box::pin(self.report_now(topic))
    }
}

fn programs(callers: &BTreeMap<NodeId, (Program, Instant)>) -> Vec<ProgramStatus> {
    let line = |(node, (program, _)): (&NodeId, &(Program, Instant))| ProgramStatus {
        node: *node,
        version: program.version.clone(),
        levels: program.levels.into(),
    };
    callers.iter().map(line).collect()
}

fn group_totals(map: &ClusterMap) -> GroupTotals {
    let mut totals = GroupTotals::default();
    for group in map.groups.values() {
        totals.count += 1;
        let answers = |id: &&NodeId| {
            map.data.get(id).is_some_and(|n| matches!(n.state, NodeState::Up | NodeState::Draining))
        };
        match group.members.iter().filter(answers).count() {
            0 => totals.lost += 1,
            n if n == group.members.len() => totals.whole += 1,
            n if n < group.group.class().needed()
                && group.members.len() >= map.width(group.group.class()) =>
            {
                totals.lost += 1
            }
            _ => totals.not_whole += 1,
        }
    }
    totals
}

impl From<Elsewhere> for ElsewhereStatus {
    fn from(Elsewhere { node, address, is_double }: Elsewhere) -> Self {
        Self { node, address: address.0, is_double }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{MetaNode, NodeAddress};

    /// The status shows the HTTP address of a server that answers, even if `peers` in the configuration lacks
    /// that address.
    #[test]
    fn a_server_that_answers_says_where_its_page_is() {
        let node = NodeId(1);
        let own = MetaNode {
            node,
            name: "meta-1".into(),
            address: NodeAddress("a:1".into()),
            http: NodeAddress::default(),
        };
        let map = ClusterMap { meta: [(node, own)].into(), ..ClusterMap::default() };
        let status = ServerStatus { http: "a:2".into(), ..ServerStatus::default() };
        assert_eq!(meta_line(&map, node, Ok(status)).http, "a:2");
    }

    #[test]
    fn a_server_that_runs_an_older_program_is_named() {
        let line = |node: u64, last: Option<u16>| MetaNodeStatus {
            node: NodeId(node),
            name: format!("meta-{node}"),
            levels: last.map(|last| crate::wire::status::LevelsStatus { first: 1, last }),
            ..MetaNodeStatus::default()
        };
        let (possible, note) = levels_of(8, &[line(1, Some(9)), line(2, Some(8)), line(3, Some(9))]);
        assert_eq!(possible, Some(8));
        assert_eq!(note.unwrap().nodes, [NodeId(2)]);
        let (possible, note) = levels_of(8, &[line(1, Some(9)), line(2, None)]);
        assert!(possible.is_none() && note.unwrap().nodes.is_empty());
        assert_eq!(levels_of(9, &[line(1, Some(9)), line(2, Some(9))]), (Some(9), None));
    }
}

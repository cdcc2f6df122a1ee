//! Metrics for Prometheus: the figures from the current status of a server.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::net::Exposition;
use crate::types::{NodeId, NodeState};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::measures::DiskLatency;
use crate::wire::metric::{self, Kind};
use crate::wire::status::holdings::Holdings;
use crate::wire::status::mirrors::MirrorStatus;
use crate::wire::status::sites::{SitesHealth, SitesStatus};
use crate::wire::status::states::{RaftState, WorkState};
use crate::wire::status::{
    ClusterStatus, DataStatus, Health, MetaStatus, RecoveryStatus, ServerRole, ServerStatus,
};
use crate::wire::traffic::{BUCKET_MICROS, RequestKind, Traffic};

/// The number of answered HTTP requests, by route and status code.
pub(super) type Answered = BTreeMap<(&'static str, u16), u64>;

/// All metrics of a server.
pub(super) fn render(answered: &Answered, server: &ServerStatus, cluster: Option<&ClusterStatus>) -> String {
    let mut out = Out::default();
    for ((path, status), count) in answered {
        out.value(metric::HTTP_REQUESTS, &[("path", path), ("status", &status.to_string())], count);
    }
    of_server(&mut out, server);
    of_findings(&mut out, metric::FINDINGS, &server.findings, &[]);
    if let Some(traffic) = &server.traffic {
        of_traffic(&mut out, server.role, traffic);
    }
    if let Some(meta) = &server.meta {
        of_meta(&mut out, meta);
    }
    if let Some(data) = &server.data {
        of_data(&mut out, data);
        of_disk_latency(&mut out, &server.disk_latency);
    }
    if let Some(status) = cluster {
        of_members(&mut out, status);
        of_cluster(&mut out, status);
        of_findings(&mut out, metric::CLUSTER_FINDINGS, &status.findings, HealthCode::ALL);
        if let Some(sites) = &status.sites {
            of_sites(&mut out, status, sites);
        }
        of_mirrors(&mut out, &status.mirrors);
    }
    out.text.into_text()
}

/// Metrics without labels, by their names.
pub(super) fn render_counters(counters: &[(&'static str, u64)]) -> String {
    let mut out = Out::default();
    for (name, value) in counters {
        out.value(name, &[], value);
    }
    out.text.into_text()
}

/// The bytes that each part of a server has written to disk.
pub(super) fn render_written(parts: &[(&'static str, u64)]) -> String {
    let mut out = Out::default();
    for &(part, len) in parts {
        out.value(metric::DISK_WRITTEN, &[("part", part)], len);
    }
    out.text.into_text()
}

/// The metrics of quotas, the trash, versions and snapshots. They name no path, because they need no login.
pub(super) fn render_holdings(holdings: &Holdings) -> String {
    let mut out = Out::default();
    for quota in &holdings.quotas {
        out.value(metric::QUOTA_FILL, &[("kind", &quota.kind), ("id", &quota.id.to_string())], quota.fill);
    }
    for quota in &holdings.quotas {
        out.value(metric::QUOTA_USED, &[("kind", &quota.kind), ("id", &quota.id.to_string())], quota.bytes);
    }
    out.value(metric::TRASH_BYTES, &[], holdings.trash_bytes);
    out.value(metric::TRASH_INODES, &[], holdings.trash_inodes);
    out.value(metric::TRASH_GIVEN_UP, &[], holdings.trash_given_up);
    out.value(metric::NONCURRENT_VERSIONS, &[], holdings.noncurrent_versions);
    out.value(metric::NONCURRENT_BYTES, &[], holdings.noncurrent_bytes);
    out.value(metric::DELETE_MARKERS, &[], holdings.delete_markers);
    out.value(metric::SNAPSHOTS, &[], holdings.snapshot_count);
    out.value(metric::SCHEDULE_LATE, &[], holdings.schedule_late);
    for (inode, at) in &holdings.backups {
        out.value(metric::BACKUP_TIME, &[("inode", &inode.to_string())], at);
    }
    for (inode, target, at) in &holdings.backup_targets {
        out.value(metric::BACKUP_TARGET_TIME, &[("inode", &inode.to_string()), ("target", target)], at);
    }
    out.text.into_text()
}

fn of_mirrors(out: &mut Out, ends: &[MirrorStatus]) {
    let mut gauge = |name: &'static str, value: fn(&MirrorStatus) -> u64| {
        for end in ends {
            out.value(name, &[("inode", &end.inode.to_string())], value(end));
        }
    };
    gauge(metric::MIRROR_LAG, |end| end.lag_secs);
    gauge(metric::MIRROR_LAG_LIMIT, |end| end.late_secs);
    gauge(metric::MIRROR_TROUBLE, |end| u64::from(end.has_trouble));
    gauge(metric::MIRROR_SUPERSEDED, |end| u64::from(end.is_superseded));
    for end in ends {
        out.value(metric::MIRROR_ROLE, &[("inode", &end.inode.to_string()), ("role", &end.role)], 1_u64);
    }
}

fn of_server(out: &mut Out, server: &ServerStatus) {
    let node = server.node.to_string();
    let info: &[(&str, &str)] = &[
        ("version", &server.version),
        ("role", &server.role.to_string()),
        ("node", &node),
        ("name", &server.name),
        ("cluster", server.cluster.as_deref().unwrap_or("")),
    ];
    out.value(metric::INFO, info, 1_u64);
    out.value(metric::READY, &[], u64::from(server.ready));
    out.value(metric::TROUBLES, &[], server.failed_checks.len());
    #[expect(
        clippy::cast_precision_loss,
        reason = "seconds for people: 285 years of milliseconds are exact"
    )]
    out.value(metric::UPTIME, &[], server.uptime_ms as f64 / 1000.0);
    out.value(metric::RESIDENT, &[], server.resident_bytes);
    for key in &server.keys {
        out.value(metric::KEY_EXPIRY, &[("key", &key.name), ("role", &key.role)], key.expires);
    }
    for worker in &server.workers {
        out.value(metric::WORKER_ERRORS, &[("worker", &worker.name)], worker.error_count);
    }
}

fn of_traffic(out: &mut Out, role: ServerRole, traffic: &Traffic) {
    let kinds = match role {
        ServerRole::Meta => [RequestKind::Query, RequestKind::Update],
        ServerRole::Data => [RequestKind::Read, RequestKind::Write],
    };
    let tallies = || kinds.iter().filter_map(|kind| Some((kind.word(), traffic.total.0.get(kind.word())?)));
    let seconds = |micros: u64| (micros as f64 / 1e6).to_string();
    for (kind, tally) in tallies() {
        let bounds = BUCKET_MICROS.into_iter().map(seconds).chain(["+Inf".to_owned()]);
        let mut below = 0;
        for (count, bound) in tally.buckets.iter().zip(bounds) {
            below += count;
            out.part(metric::REQUEST_SECONDS, "_bucket", &[("kind", kind), ("le", &bound)], below);
        }
        out.part(metric::REQUEST_SECONDS, "_sum", &[("kind", kind)], seconds(tally.micros));
        out.part(metric::REQUEST_SECONDS, "_count", &[("kind", kind)], below);
    }
    for (kind, tally) in tallies() {
        out.value(metric::REQUEST_ERRORS, &[("kind", kind)], tally.errors);
    }
    out.value(metric::CLIENTS, &[], traffic.client_count);
}

fn of_meta(out: &mut Out, meta: &MetaStatus) {
    out.value(metric::META_LEADER, &[], u64::from(meta.raft_state == RaftState::Leader));
    out.value(metric::META_REQUESTS, &[], meta.request_count);
    out.value(metric::META_TERM, &[], meta.term);
    out.value(metric::META_LAST_LOG, &[], meta.last_log);
    out.value(metric::META_COMMITTED, &[], meta.committed);
    out.value(metric::META_APPLIED, &[], meta.applied);
    out.value(metric::META_SNAPSHOT, &[], meta.snapshot);
    for member in &meta.members {
        if let Some(matched) = member.matched {
            out.value(metric::META_MATCHED, &[("member", &member.name)], matched);
        }
    }
    out.value(metric::META_OVERLAY, &[], meta.overlay_bytes);
    out.value(metric::META_CACHE, &[], meta.cache_bytes);
    out.value(metric::META_SLED, &[], meta.sled_bytes);
    out.value(metric::META_LOG, &[], meta.log_bytes);
    out.value(metric::META_DISK_FREE, &[], meta.disk_free);
    out.value(metric::META_DISK_NEEDED, &[], meta.disk_needed);
    out.value(metric::META_DISK_RESERVE, &[], meta.disk_reserve);
    out.value(metric::META_DISK_SIZE, &[], meta.disk_total);
    out.value(metric::META_SESSIONS, &[], meta.session_count);
    out.value(metric::META_LEASE_FILL, &[], meta.lease_fill);
    out.value(metric::META_INODES, &[], meta.inode_count);
    out.value(metric::META_EPOCH, &[], meta.epoch);
}

fn of_disk_latency(out: &mut Out, disks: &[DiskLatency]) {
    for DiskLatency { path, read, write, short_wait, bulk_wait, .. } in disks {
        for (kind, micros) in
            [("read", read), ("write", write), ("short_wait", short_wait), ("bulk_wait", bulk_wait)]
        {
            if let Some(micros) = *micros {
                let seconds = Duration::from_micros(micros).as_secs_f64();
                out.value(metric::DATA_LATENCY, &[("directory", path), ("kind", kind)], seconds);
            }
        }
    }
}

fn of_data(out: &mut Out, data: &DataStatus) {
    // A missing directory is listed last, under its former path, which another directory may have by now.
    let all = &data.directories;
    let directories = || {
        let mut paths = std::collections::BTreeSet::new();
        all.iter().filter(move |directory| paths.insert(directory.path.clone()))
    };
    for directory in directories() {
        out.value(metric::DATA_TOTAL, &[("directory", &directory.path)], directory.total);
    }
    for directory in directories() {
        out.value(metric::DATA_FREE, &[("directory", &directory.path)], directory.free);
    }
    for directory in directories() {
        let mut at_path = all.iter().filter(|other| other.path == directory.path);
        let ok = u64::from(at_path.all(|other| other.state.condition.is_ok()));
        out.value(metric::DATA_DIRECTORY_OK, &[("directory", &directory.path)], ok);
    }
    out.value(metric::DATA_BLOCKS, &[], data.block_count);
    out.value(metric::DATA_READS, &[], data.counters.reads);
    out.value(metric::DATA_READ_BYTES, &[], data.counters.read_bytes);
    out.value(metric::DATA_WRITES, &[], data.counters.writes);
    out.value(metric::DATA_WRITE_BYTES, &[], data.counters.write_bytes);
    out.value(metric::DATA_CORRUPT, &[], data.counters.corrupt);
    out.value(metric::DATA_MENDED, &[], data.counters.mended);
    out.value(metric::DATA_RECLAIMED, &[], data.counters.reclaimed);
    out.value(metric::DATA_IN_FLIGHT, &[], data.in_flight);
    out.value(metric::DATA_LACKING, &[], data.lacking);
    out.value(metric::DATA_COMPARED, &[], u64::from(data.compared));
}

fn of_members(out: &mut Out, cluster: &ClusterStatus) {
    let voters = cluster.meta.iter().filter(|server| server.is_voter()).count();
    let voting = cluster.meta.iter().filter(|server| server.may_vote()).count();
    out.value(metric::CLUSTER_HAS_LEADER, &[], u64::from(cluster.leader.is_some()));
    out.value(metric::CLUSTER_VOTERS, &[], voters);
    out.value(metric::CLUSTER_SPARE_VOTERS, &[], voting.cast_signed() - (voters / 2 + 1).cast_signed());
    out.value(metric::CLUSTER_CHANGING, &[], u64::from(cluster.is_changing));
    for server in &cluster.meta {
        if let Some(lag) = server.lag {
            out.value(
                metric::CLUSTER_LAG,
                &[("server", &server.name), ("node", &server.node.to_string())],
                lag,
            );
        }
    }
    for (role, name, node, is_up) in servers(cluster) {
        let labels = [("role", role), ("server", name), ("node", &node.to_string())];
        out.value(metric::CLUSTER_SERVER_UP, &labels, u64::from(is_up));
    }
    for state in [NodeState::Up, NodeState::Suspect, NodeState::Down, NodeState::Draining] {
        let count = cluster.data.iter().filter(|server| server.state == state).count();
        out.value(metric::CLUSTER_DATA_SERVERS, &[("state", state.word())], count);
    }
}

/// The role, name and id of each server, and whether it answers.
fn servers(cluster: &ClusterStatus) -> impl Iterator<Item = (&'static str, &str, NodeId, bool)> {
    let meta = cluster.meta.iter().map(|s| ("meta", s.name.as_str(), s.node, s.reachable));
    let data = cluster.data.iter().filter(|server| !server.is_removed());
    meta.chain(data.map(|s| ("data", s.name.as_str(), s.node, s.answers())))
}

fn of_sites(out: &mut Out, cluster: &ClusterStatus, sites: &SitesStatus) {
    for (state, word) in SitesHealth::WORDS {
        out.value(metric::SITES_STATE, &[("state", word)], u64::from(sites.state == state));
    }
    if let Some(since) = sites.one_copy_since {
        out.value(metric::SITES_ONE_COPY, &[], since);
    }
    if let Some(bytes) = sites.bytes_left {
        out.value(metric::SITES_BYTES_LEFT, &[], bytes);
    }
    if let Some(seconds) = sites.seconds_left {
        out.value(metric::SITES_SECONDS_LEFT, &[], seconds);
    }
    let places = sites.sites.iter().map(|site| (site.name.as_str(), &site.nodes));
    for (site, nodes) in places.chain([("", &sites.tie_breakers)]) {
        for (role, name, node, is_up) in servers(cluster).filter(|(_, _, node, _)| nodes.contains(node)) {
            let labels = [("site", site), ("role", role), ("server", name), ("node", &node.to_string())];
            out.value(metric::SITES_SERVER_UP, &labels, u64::from(is_up));
        }
    }
}

/// Counts the findings of each code. The codes in `always` have a series even without a finding.
fn of_findings(out: &mut Out, name: &'static str, findings: &[Finding], always: &[HealthCode]) {
    let mut counts = BTreeMap::from_iter(always.iter().map(|code| ((code.word(), code.severity()), 0_u64)));
    for finding in findings {
        *counts.entry((finding.code_word(), finding.severity)).or_default() += 1;
    }
    for ((code, severity), count) in counts {
        out.value(name, &[("code", code), ("severity", severity.word())], count);
    }
}

fn of_cluster(out: &mut Out, cluster: &ClusterStatus) {
    let ClusterStatus { groups, totals, .. } = cluster;
    out.value(metric::CLUSTER_HEALTH, &[], cluster.health as u8);
    for health in [Health::Ok, Health::Degraded, Health::Down] {
        let count = cluster.reasons.iter().filter(|reason| reason.health == health).count();
        out.value(metric::CLUSTER_REASONS, &[("health", &health.to_string())], count);
    }
    out.value(metric::CLUSTER_LEVEL, &[], cluster.level);
    for (state, count) in [("whole", groups.whole), ("not_whole", groups.not_whole), ("lost", groups.lost)] {
        out.value(metric::CLUSTER_GROUPS, &[("state", state)], count);
    }
    out.value(metric::CLUSTER_MISSING, &[], cluster.data.iter().map(|server| server.missing).sum::<u64>());
    out.value(metric::CLUSTER_SIZE, &[], totals.total);
    out.value(metric::CLUSTER_FREE, &[], totals.free);
    out.value(metric::CLUSTER_USED, &[], totals.used);
    out.value(metric::CLUSTER_KEPT, &[], cluster.grace.map_or(0, |grace| grace.kept.bytes));
    if let Some(recovery) = &cluster.recovery {
        of_recovery(out, recovery);
    }
}

fn of_recovery(out: &mut Out, recovery: &RecoveryStatus) {
    for work in &recovery.work {
        out.value(metric::CLUSTER_WORK_BLOCKS, &[("work", &work.name)], work.blocks_left);
    }
    for work in &recovery.work {
        out.value(metric::CLUSTER_WORK_BYTES, &[("work", &work.name)], work.bytes_left);
    }
    for work in &recovery.work {
        out.value(metric::CLUSTER_WORK_RATE, &[("work", &work.name)], work.rate);
    }
    for work in &recovery.work {
        for &state in WorkState::ALL {
            out.value(
                metric::CLUSTER_WORK_STATE,
                &[("work", &work.name), ("state", state.word())],
                u64::from(work.state == state),
            );
        }
    }
    out.value(metric::CLUSTER_REPLICAS, &[], recovery.replicas);
}

/// Writes the metrics that [`metric::ALL`] describes.
#[derive(Default)]
struct Out {
    text: Exposition,
    last: &'static str,
}

impl Out {
    fn value(&mut self, name: &'static str, labels: &[(&str, &str)], value: impl std::fmt::Display) {
        self.part(name, "", labels, value);
    }

    /// Writes a value of one series of a histogram. The name of the series is `name` followed by `suffix`.
    fn part(
        &mut self,
        name: &'static str,
        suffix: &str,
        labels: &[(&str, &str)],
        value: impl std::fmt::Display,
    ) {
        if self.last != name {
            self.last = name;
            if let Some(m) = metric::ALL.iter().find(|m| m.name == name) {
                let kind = match m.kind {
                    Kind::Counter => "counter",
                    Kind::Gauge => "gauge",
                    Kind::Histogram => "histogram",
                };
                self.text.family(name, kind, m.help);
            }
        }
        self.text.sample(suffix, labels, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::sites::SiteStatus;
    use crate::wire::status::states::DiskCondition;
    use crate::wire::status::{DirectoryStatus, MetaNodeStatus};

    #[test]
    fn two_directories_with_one_path_give_one_series() {
        let directory = |state: DiskCondition, total| DirectoryStatus {
            path: "/a".into(),
            state: state.into(),
            total,
            ..Default::default()
        };
        let data = DataStatus {
            directories: vec![directory(DiskCondition::Ok, 7), directory(DiskCondition::Missing, 0)],
            ..Default::default()
        };
        let text = render(&Answered::new(), &ServerStatus { data: Some(data), ..Default::default() }, None);
        let series = Vec::from_iter(text.lines().filter_map(|l| l.strip_prefix("pohmelfs_data_directory_")));
        let wanted = [("total_bytes", 7), ("free_bytes", 0), ("ok", 0)];
        assert_eq!(series, wanted.map(|(name, value)| format!("{name}{{directory=\"/a\"}} {value}")));
    }

    #[test]
    fn values_have_help_once_and_labels_are_escaped() {
        let directory = |path: &str| DirectoryStatus {
            path: path.into(),
            state: DiskCondition::Ok.into(),
            ..Default::default()
        };
        let data =
            DataStatus { directories: vec![directory("/a\"b"), directory("/c")], ..Default::default() };
        let text = render(
            &Answered::new(),
            &ServerStatus { data: Some(data), ready: true, ..Default::default() },
            None,
        );
        assert!(text.contains("pohmelfs_ready 1\n"), "{text}");
        assert!(text.contains("pohmelfs_data_directory_ok{directory=\"/a\\\"b\"} 1\n"), "{text}");
        let help =
            text.lines().filter(|l| l.starts_with("# HELP pohmelfs_data_directory_free_bytes")).count();
        assert_eq!(help, 1);
        for line in text.lines().filter(|l| !l.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap();
            assert!(metric::ALL.iter().any(|m| m.name == name), "{name} is not in the list");
        }
    }

    #[test]
    fn each_end_of_a_mirror_is_labelled_by_its_inode() {
        let end = MirrorStatus {
            inode: 7,
            role: "source".into(),
            lag_secs: 130,
            late_secs: 120,
            is_superseded: true,
            ..Default::default()
        };
        let report = ClusterStatus { mirrors: vec![end], ..Default::default() };
        let text = render(&Answered::new(), &ServerStatus::default(), Some(&report));
        let series = Vec::from_iter(text.lines().filter_map(|l| l.strip_prefix("pohmelfs_mirror_")));
        let wanted = [
            r#"lag_seconds{inode="7"} 130"#,
            r#"lag_limit_seconds{inode="7"} 120"#,
            r#"trouble{inode="7"} 0"#,
            r#"superseded{inode="7"} 1"#,
            r#"role{inode="7",role="source"} 1"#,
        ];
        assert_eq!(series, wanted);
    }

    #[test]
    fn sites_have_a_state_and_their_names_stay_text() {
        let sites = SitesStatus {
            state: SitesHealth::CatchingUp,
            one_copy_since: Some(7),
            bytes_left: Some(8),
            seconds_left: Some(9),
            sites: vec![SiteStatus { name: "a\"b".into(), nodes: vec![NodeId(1)] }],
            ..Default::default()
        };
        let meta = vec![MetaNodeStatus { node: NodeId(1), name: "m".into(), ..Default::default() }];
        let report = ClusterStatus { meta, sites: Some(sites), ..Default::default() };
        let text = render(&Answered::new(), &ServerStatus::default(), Some(&report));
        for line in [
            r#"state{state="in_step"} 0"#,
            r#"state{state="catching_up"} 1"#,
            "one_copy_timestamp_seconds 7",
            "left_bytes 8",
            "left_seconds 9",
            r#"server_up{site="a\"b",role="meta",server="m",node="1"} 0"#,
        ] {
            assert!(text.contains(&format!("\npohmelfs_cluster_sites_{line}\n")), "{line}: {text}");
        }
    }
}

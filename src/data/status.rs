//! Builds the status of a data server, and relays the cluster's status from a metadata server.
//!
//! `http` calls this module, and so does the handler of `DataRequest::Status`. Holds: the server builds its
//! own status without waiting for another server.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::BoxFuture;

use super::core::{DataCore, REMOVED, Rates, spread};
use super::health_checks;
use super::store::{DirectoryState, DirectoryUsage, Spread};
use crate::runtime;
use crate::types::{BLOCK_LEN_MAX, NodeLoad};
use crate::wire::message::{MetaReply, MetaRequest, Topic};
use crate::wire::status::states::{DiskCondition, DiskState};
use crate::wire::status::{
    ClusterStatus, DataCounters, DataStatus, DirectoryStatus, KeptStatus, PathStatus, ServerRole,
    ServerStatus, StatusError, StatusSource, report_in,
};

/// Shortest time over which rates are computed.
const RATE_SPAN: Duration = Duration::from_secs(2);
/// Timeout for fetching the status of the cluster. Before it answers, the metadata server waits for the
/// status of the other metadata servers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for fetching a report from a metadata server. To make the report, the metadata server may walk a
/// directory tree of the namespace for up to three seconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(6);

impl DataCore {
    /// Current load; the rates are those of the last seconds.
    pub(super) fn load(&self) -> NodeLoad {
        let counters = self.store.counters();
        let mut rates = self.rates.lock();
        let passed = rates.at.elapsed();
        if passed >= RATE_SPAN {
            let rate = |now: u64, then: u64| {
                let millis = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX).max(1);
                now.saturating_sub(then).saturating_mul(1000) / millis
            };
            *rates = Rates {
                at: runtime::now(),
                read_bytes: counters.get_bytes,
                write_bytes: counters.put_bytes,
                read: rate(counters.get_bytes, rates.read_bytes),
                write: rate(counters.put_bytes, rates.write_bytes),
            };
        }
        let in_flight = u32::try_from(self.server.in_flight()).unwrap_or(u32::MAX);
        let skipped = self.skipped.lock().len() as u64;
        let whole = self.whole.lock();
        NodeLoad {
            in_flight,
            read_rate: rates.read,
            write_rate: rates.write,
            compared: whole.compared,
            // A pass of `catch_up` counts the skipped blocks too.
            lacking: whole.lacking.max(skipped),
        }
    }

    /// Whether the server is ready; if not, why.
    fn readiness(&self, directories: &[DirectoryUsage]) -> (bool, String) {
        if self.is_removed() {
            return (false, REMOVED.into());
        }
        let standing = self.standing.lock().clone();
        if standing.registered_with.is_none() {
            let problem =
                standing.problem.clone().unwrap_or_else(|| "no metadata server has answered yet".into());
            return (false, format!("not registered: {problem}"));
        }
        if let Some(finding) = health_checks::of_contact(self) {
            return (false, finding.what);
        }
        let mut healthy = directories.iter().filter(|d| d.state == DirectoryState::Healthy);
        if healthy.all(|d| self.store.outcomes(&d.path).refusal.is_some()) {
            return (false, "no directory takes writes: see the state of each directory".into());
        }
        (true, String::new())
    }
}

fn directory(core: &DataCore, usage: &DirectoryUsage) -> DirectoryStatus {
    let leaving =
        core.store.directory_at(usage.path.as_ref()).ok().filter(|index| core.store.is_leaving(*index));
    let refusal = core.store.outcomes(&usage.path).refusal;
    let condition = match usage.state {
        DirectoryState::Healthy if refusal.is_some() => DiskCondition::Failed,
        DirectoryState::Healthy if leaving.is_some_and(|index| core.store.is_retired(index)) => {
            DiskCondition::Drained
        }
        DirectoryState::Healthy if leaving.is_some() => DiskCondition::Draining,
        DirectoryState::Healthy if usage.free < BLOCK_LEN_MAX.into() => DiskCondition::Full,
        DirectoryState::Healthy => DiskCondition::Ok,
        DirectoryState::ReadOnly => DiskCondition::ReadOnly,
        DirectoryState::Failed => DiskCondition::Failed,
        DirectoryState::Missing => DiskCondition::Missing,
        DirectoryState::Silent => DiskCondition::Silent,
    };
    let state = DiskState { condition, reason: usage.error.clone().or(refusal) };
    let DirectoryUsage { path, total, free, block_count, .. } = usage.clone();
    DirectoryStatus { path, state, total, free, block_count }
}

/// The JSON that other servers get: the status, and the disks beside its keys.
pub(super) async fn for_servers(core: &DataCore) -> serde_json::Result<String> {
    #[derive(serde::Serialize)]
    struct Both {
        #[serde(flatten)]
        status: ServerStatus,
        #[serde(flatten)]
        disks: crate::wire::status::Disks,
    }
    let disks = core.with_store("disks", |store| store.disks()).await;
    serde_json::to_string(&Both { status: server_now(core).await, disks })
}

/// The server's status now.
pub(super) async fn server_now(core: &DataCore) -> ServerStatus {
    let usage = core.with_store("usage", |store| store.usage()).await;
    let counters = core.store.counters();
    let (ready, reason) = core.readiness(&usage);
    let mut findings = health_checks::failing(core, &usage);
    findings.extend(health_checks::of_contact(core));
    findings.extend(core.server.key_findings());
    let load = core.load();
    let standing = core.standing.lock().clone();
    let data = DataStatus {
        directories: usage.iter().map(|usage| directory(core, usage)).collect(),
        mode: match spread(&core.config) {
            Spread::Spread => "spread".to_owned(),
            Spread::Copies(count) => format!("mirror {count}"),
        },
        block_count: core.store.block_count(),
        counters: DataCounters {
            reads: counters.get_count,
            read_bytes: counters.get_bytes,
            writes: counters.put_count,
            write_bytes: counters.put_bytes,
            corrupt: counters.bad_copy_count,
            mended: counters.mended_count + core.fetched.load(Relaxed),
            reclaimed: core.reclaimed.load(Relaxed),
        },
        registered_with: standing.registered_with.map(|address| address.0),
        state: standing.state.map(|state| state.word().to_owned()),
        in_flight: u64::from(load.in_flight),
        read_rate: load.read_rate,
        write_rate: load.write_rate,
        compared: load.compared,
        lacking: load.lacking,
        kept: core.kept.lock().map(KeptStatus::from),
    };
    let mut disk_latency = Vec::new();
    for (path, times) in core.store.disk_times() {
        disk_latency.push(times.latency(path.display().to_string(), runtime::now()));
    }
    let status = ServerStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        levels: crate::types::LevelRange::OURS.into(),
        role: ServerRole::Data,
        node: core.node,
        name: core.config.name.clone(),
        cluster: core.store.cluster().map(|cluster| cluster.to_string()),
        uptime_ms: u64::try_from(core.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        ready,
        reason,
        address: core.address.0.clone(),
        http: core.config.http_address().0,
        resident_bytes: runtime::resident_bytes(),
        workers: core.workers().map(super::worker::Worker::status).to_vec(),
        traffic: Some(core.server.traffic()),
        keys: core.server.keys_in_use(),
        data: Some(data),
        disk_latency,
        links: core.server.links(),
        ..ServerStatus::default()
    };
    status.with_findings(findings)
}

/// The status of a running server.
pub(super) struct DataStatusSource(pub(super) Arc<DataCore>);

impl StatusSource for DataStatusSource {
    fn counters(&self) -> Vec<(&'static str, u64)> {
        vec![(
            crate::wire::metric::DATA_LISTED,
            self.0.workers().iter().map(|worker| worker.listed_total()).sum(),
        )]
    }

    fn written(&self) -> Vec<(&'static str, u64)> {
        self.0.store.written()
    }

    fn server(&self) -> BoxFuture<'_, ServerStatus> {
        Box::pin(server_now(&self.0))
    }

    fn cluster(&self) -> BoxFuture<'_, Result<ClusterStatus, StatusError>> {
        Box::pin(async {
            let failed = |code, error: String| {
                StatusError::unavailable(code, error, "ask a metadata server, or see this server's /status")
            };
            match self.0.meta.ask_within(&MetaRequest::Status, CLUSTER_TIMEOUT).await {
                Ok((MetaReply::Status(json), _)) => {
                    serde_json::from_str(&json).map_err(|e| failed(2008, e.to_string()))
                }
                Ok((other, _)) => Err(failed(2008, format!("unexpected answer {other:?}"))),
                Err(error) => Err(failed(error.code(), error.to_string())),
            }
        })
    }

    fn page(&self, topic: crate::wire::PageTopic) -> BoxFuture<'_, Result<String, StatusError>> {
        Box::pin(async {
            let asked = self.0.meta.ask_within(&MetaRequest::Page(topic), REPORT_TIMEOUT).await;
            report_in(asked.map_err(|error| StatusError::no_report(&error))?.0)
        })
    }

    fn report(&self, topic: Topic) -> BoxFuture<'_, Result<String, StatusError>> {
        Box::pin(async {
            let asked = self.0.meta.ask_within(&MetaRequest::Show(topic), REPORT_TIMEOUT).await;
            report_in(asked.map_err(|error| StatusError::no_report(&error))?.0)
        })
    }

    fn lookup(&self, _path: Vec<u8>) -> BoxFuture<'_, Result<PathStatus, StatusError>> {
        let servers: Vec<String> =
            self.0.map().meta.values().map(|m| m.http.0.clone()).filter(|http| !http.is_empty()).collect();
        let hint = if servers.is_empty() {
            "ask a metadata server".into()
        } else {
            format!("ask {}", servers.join(" or "))
        };
        Box::pin(
            async move { Err(StatusError::bad_request(2008, "a data server knows blocks, not paths", hint)) },
        )
    }
}

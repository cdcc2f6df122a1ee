//! Health checks for what heartbeats do not show: a directory of this server that is not healthy, files that
//! cannot be deleted, blocks that cannot be fetched, metadata that went back, and a data server that does not
//! answer at its address.
//!
//! Each failed check is a `Finding`. It appears in this server's status, and is sent to the leader.
//! Holds: each failed check comes with advice; the leader hears of a change within seconds, and a new leader
//! hears of the current failed checks as quickly.
//! Not here: how failed checks affect the health of the cluster (`meta/status/health`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::core::{DataCore, Whole};
use super::meta_servers::MetaChannels;
use super::store::DirectoryUsage;
use super::{disk_checks, history_check};
use crate::runtime::{self, StopSignal};
use crate::types::{BlockId, ClusterMap, DataNode, NodeId, NodeState, SessionId, codec};
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};
use crate::wire::message::{DataRequest, MetaRequest, TROUBLES_MAX, kind};

/// Time between two checks of the directories.
const PERIOD: Duration = Duration::from_secs(2);
/// On every `AGAIN`th check of the directories, the server also calls the other data servers.
const AGAIN: u32 = 5;
/// Timeout for a call to another data server.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Calls to a server, or passes of catch-up, are reported after this many failures in a row. A server that
/// merely restarts is back before that.
const FAILURES_MIN: u32 = 2;
/// The default of `timers.down_ms`. An election takes far less.
const CUT_OFF_AFTER: Duration = Duration::from_secs(10);

/// Looks for failed checks and reports them to the leader, until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    let mut failures: BTreeMap<NodeId, u32> = BTreeMap::new();
    // The leader may still have the failed checks of an earlier process.
    let mut is_cleared = false;
    let mut looks = 0_u32;
    loop {
        tokio::select! {
            () = stop.stopped() => return,
            () = runtime::sleep(PERIOD) => {}
            () = core.health_checks_due.notified() => {}
        }
        if core.standing.lock().registered_with.is_none() {
            continue;
        }
        looks = looks.wrapping_add(1);
        let is_turn = looks.is_multiple_of(AGAIN);
        let work = async {
            if is_turn {
                *core.uncallable.lock() = call_others(&core, &mut failures).await;
            }
            let usage = core.with_store("usage", |store| store.usage()).await;
            let mut now = failing(&core, &usage);
            now.truncate(TROUBLES_MAX);
            // Failed checks are repeated, because a new leader would not know them.
            if !is_cleared || !now.is_empty() {
                is_cleared = false;
                match report(&core.meta, core.node, &now).await {
                    Ok(()) => is_cleared = now.is_empty(),
                    Err(error) => {
                        logs::debug!(%error, "cannot report this server's failed checks to the leader")
                    }
                }
            }
        };
        // A stop may interrupt `work` before the failed checks are sent. The server then reports them after
        // its next start.
        let Some(()) = stop.until(work).await else { return };
    }
}

/// Tells the leader the current failed checks of the server `node`.
async fn report(meta: &MetaChannels, node: NodeId, findings: &[Finding]) -> Result<(), RpcError> {
    let json = serde_json::to_string(findings).map_err(|e| RpcError::Internal { reason: e.to_string() })?;
    meta.ask(&MetaRequest::Findings { node, json }).await.map(drop)
}

/// What is wrong now, given the state of the directories.
pub(super) fn failing(core: &DataCore, usage: &[DirectoryUsage]) -> Vec<Finding> {
    // Only the first failed checks may fit into a report, and this one decides the health of the cluster.
    let mut findings = Vec::from_iter(history_check::check(core));
    findings.extend(disk_checks::of_store(core, usage));
    findings.extend(super::local_copies::check(core));
    findings.extend(super::scrub::check(core));
    let leftover_count = core.store.leftover_count();
    if leftover_count > 0 {
        findings.push(
            Finding::new(
                HealthCode::DeletionsFailing,
                format!("data server {} cannot delete {leftover_count} files", core.config.name),
                "look at its log, and free some space if its disk is full: the server keeps trying",
            )
            .on([core.node]),
        );
    }
    findings
        .extend(of_catch_up(&core.config.name, &core.whole.lock()).map(|finding| finding.on([core.node])));
    findings.extend(core.uncallable.lock().iter().cloned());
    findings
}

fn of_catch_up(server: &str, whole: &Whole) -> Option<Finding> {
    if whole.futile_count >= FAILURES_MIN && whole.lacks_room {
        return Some(Finding::new(
            HealthCode::FetchLacksRoom,
            format!("data server {server} has no room for {} blocks that it lacks", whole.lacking),
            "free some space, or add a disk with `pohmelfs disk add` on its host: the server then fetches \
             them",
        ));
    }
    (whole.futile_count >= FAILURES_MIN).then(|| {
        Finding::new(
            HealthCode::FetchFailing,
            format!(
                "data server {server} keeps failing to fetch {} blocks, which may be lost",
                whole.lacking
            ),
            "waiting does not help: mend the error that `pohmelfs workers` shows, bring back missing \
             servers and disks, or restore or remove the files that `pohmelfs check` names",
        )
    })
}

/// A failed check if the heartbeats of this server have had no answer for so long that the cluster counts it
/// as down, unless the metadata servers are down themselves.
pub(super) fn of_contact(core: &DataCore) -> Option<Finding> {
    let standing = core.standing.lock();
    let silence = standing.answered_at?.elapsed();
    (silence > CUT_OFF_AFTER + Duration::from_millis(core.config.timers.heartbeat_ms)).then(|| {
        Finding::new(
            HealthCode::DataServerCutOff,
            format!(
                "no metadata server has answered data server {} for {} s{}",
                core.config.name,
                silence.as_secs(),
                standing.problem.as_ref().map(|problem| format!(" ({problem})")).unwrap_or_default()
            ),
            "check the network of its machine, and that a majority of the metadata servers runs",
        )
        .on([core.node])
    })
}

/// Keeps telling the leader that this server is starting, so that it is not given up meanwhile.
pub(super) async fn announce_start(meta: &MetaChannels, node: NodeId, name: &str) -> Infallible {
    let what = format!("data server {name} is starting");
    let findings =
        [Finding::new(HealthCode::DataServerStarting, what, "wait: it reads its directories").on([node])];
    loop {
        runtime::sleep(PERIOD).await;
        if let Err(error) = report(meta, node, &findings).await {
            logs::debug!(%error, "cannot tell the leader that this server is starting");
        }
    }
}

/// The data servers that this server calls: those that are up and share a group with it. If there are none,
/// this server calls itself, to test its own advertised address.
fn others(map: &ClusterMap, own: NodeId) -> Vec<&DataNode> {
    let shares = |node: NodeId| {
        map.groups.values().any(|group| group.members.contains(&own) && group.members.contains(&node))
    };
    let up = || map.data.values().filter(|node| node.state == NodeState::Up);
    let others: Vec<_> = up().filter(|node| node.node != own && shares(node.node)).collect();
    if others.is_empty() { up().filter(|node| node.node == own).collect() } else { others }
}

/// Calls the other data servers. Returns a failed check for each server that has failed to answer several
/// times in a row.
pub(super) async fn call_others(core: &DataCore, failures: &mut BTreeMap<NodeId, u32>) -> Vec<Finding> {
    let map = core.map();
    let others = others(&map, core.node);
    let answers = join_all(others.iter().map(|node| is_called(core, node))).await;
    failures.retain(|node, _| others.iter().any(|other| other.node == *node));
    let mut findings = Vec::new();
    for (node, is_called) in others.into_iter().zip(answers) {
        let count = failures.entry(node.node).or_default();
        *count = if is_called { 0 } else { count.saturating_add(1) };
        if *count >= FAILURES_MIN {
            findings.push(
                Finding::new(
                    HealthCode::DataServerUnreachable,
                    format!(
                        "data server {} is up, but does not answer other data servers at its address {}",
                        node.name, node.address
                    ),
                    "check the routes and firewalls between the data servers, and `advertise` in its \
                     configuration",
                )
                .on([node.node])
                .causing("whoever cannot reach it neither sends it blocks nor fetches any from it"),
            );
        }
    }
    findings
}

/// True if `node` answers at its address, even with an error.
async fn is_called(core: &DataCore, node: &DataNode) -> bool {
    let nothing = BlockId { session: SessionId(0), index: 0 };
    let Ok(meta) = codec::encode(&DataRequest::Stat { id: nothing }) else { return true };
    let answer =
        core.peer(node).first().call_patiently(kind::DATA, meta, Bytes::new(), None, ANSWER_MAX).await;
    !matches!(
        answer,
        Err(RpcError::Unreachable { .. }
            | RpcError::TimedOut { .. }
            | RpcError::Disconnected { .. }
            | RpcError::WrongNode { .. }
            | RpcError::WrongCluster { .. })
    )
}

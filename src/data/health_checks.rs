//! Health checks for what heartbeats do not show: a directory of this server that is not healthy, files that
//! cannot be deleted, blocks that cannot be fetched, metadata that went back, and a data server that does not
//! answer at its address.
//!
//! Each failed check is a `Trouble`. It appears in this server's status, and is sent to the leader.
//! Holds: each trouble comes with advice; the leader hears of a change within seconds, and a new leader hears
//! of the current troubles as quickly.
//! Not here: how troubles affect the health of the cluster (`meta/status/health`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::core::{Core, Whole};
use super::history_check;
use super::store::{DirectoryState, DirectoryUsage};
use crate::runtime::{self, StopSignal};
use crate::types::{BlockId, ClusterMap, DataNode, NodeId, NodeState, SessionId, codec};
use crate::wire::RpcError;
use crate::wire::message::{DataRequest, MetaReply, MetaRequest, Trouble, kind};

/// Time between two checks of the directories.
const PERIOD: Duration = Duration::from_secs(2);
/// On every `AGAIN`th check of the directories, the server also calls the other data servers.
const AGAIN: u32 = 5;
/// Timeout for a call to another data server.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Calls to a server, or passes of catch-up, are reported after this many failures in a row. A server that
/// merely restarts is back before that.
const FAILURES_MIN: u32 = 2;

/// Looks for troubles and reports them to the leader, until the server stops.
pub(super) async fn run(core: Arc<Core>, stop: StopSignal) {
    let mut failures: BTreeMap<NodeId, u32> = BTreeMap::new();
    // The leader may still have the troubles of an earlier process.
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
            let now = failing(&core, &usage);
            // Troubles are repeated, because a new leader would not know them.
            if !is_cleared || !now.is_empty() {
                is_cleared = false;
                let troubles = MetaRequest::Troubles { node: core.node, troubles: now.clone() };
                match core.meta.ask(&troubles).await {
                    Ok((MetaReply::Done, _)) => is_cleared = now.is_empty(),
                    // Metadata servers of the previous release do not know this request, and refuse it. Treat
                    // the troubles as delivered then.
                    Ok(_) | Err(RpcError::Refused { .. }) => is_cleared = now.is_empty(),
                    Err(error) => {
                        logs::debug!(%error, "cannot report this server's troubles to the leader")
                    }
                }
            }
        };
        // A stop may interrupt `work` before the troubles are sent. The server then reports them after
        // its next start.
        let Some(()) = stop.until(work).await else { return };
    }
}

/// What is wrong now, given the state of the directories.
pub(super) fn failing(core: &Core, usage: &[DirectoryUsage]) -> Vec<Trouble> {
    let mut troubles: Vec<Trouble> =
        usage.iter().filter_map(|u| of_directory(&core.config.name, u)).collect();
    troubles.extend(history_check::trouble(core));
    let leftover_count = core.store.leftover_count();
    if leftover_count > 0 {
        troubles.push(Trouble {
            what: format!("data server {} cannot delete {leftover_count} files", core.config.name),
            hint: "look at its log, and free some space if its disk is full: the server keeps trying".into(),
        });
    }
    troubles.extend(of_catch_up(&core.config.name, &core.whole.lock()));
    troubles.extend(core.uncallable.lock().iter().cloned());
    troubles
}

fn of_catch_up(server: &str, whole: &Whole) -> Option<Trouble> {
    if whole.futile_count >= FAILURES_MIN && whole.lacks_room {
        return Some(Trouble {
            what: format!("data server {server} has no room for {} blocks that it lacks", whole.lacking),
            hint: "free some space, or add a disk: the server then fetches them".into(),
        });
    }
    (whole.futile_count >= FAILURES_MIN).then(|| Trouble {
        what: format!("data server {server} keeps failing to fetch {} blocks, which may be lost", whole.lacking),
        hint: "waiting does not help: `pohmelfs workers` shows the error. Bring back missing servers and disks, or make \
               room. `pohmelfs check` names the files whose blocks are lost: restore or remove these"
            .into(),
    })
}

fn of_directory(server: &str, usage: &DirectoryUsage) -> Option<Trouble> {
    const REPAIR: &str = "repair the disk or mount it again: the server then uses the directory again. If the disk is lost for good, put an empty \
                        directory in its place and start the server once with --set forget_missing=true";
    let (how, hint) = match usage.state {
        DirectoryState::Healthy => return None,
        DirectoryState::Silent => (
            "does not answer",
            "check its disk, or the program that serves its mount: its blocks are read from other servers, and it is used again as soon as \
             it answers",
        ),
        DirectoryState::ReadOnly => (
            "is read-only",
            "its blocks are still read. Repair the disk and mount it writable, or move the blocks away with \
             `pohmelfs cluster drain`",
        ),
        DirectoryState::Failed => ("has failed", REPAIR),
        DirectoryState::Missing => ("is missing", REPAIR),
    };
    let what = format!("directory {} of data server {server} {how}", usage.path);
    let reason = usage.error.as_ref().filter(|_| usage.state != DirectoryState::Silent);
    Some(Trouble {
        what: reason.map_or_else(|| what.clone(), |reason| format!("{what} ({reason})")),
        hint: hint.to_owned(),
    })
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

/// Calls the other data servers. Returns a trouble for each server that has failed to answer several times in
/// a row.
pub(super) async fn call_others(core: &Core, failures: &mut BTreeMap<NodeId, u32>) -> Vec<Trouble> {
    let map = core.map();
    let others = others(&map, core.node);
    let answers = join_all(others.iter().map(|node| is_called(core, node))).await;
    failures.retain(|node, _| others.iter().any(|other| other.node == *node));
    let mut troubles = Vec::new();
    for (node, is_called) in others.into_iter().zip(answers) {
        let count = failures.entry(node.node).or_default();
        *count = if is_called { 0 } else { count.saturating_add(1) };
        if *count >= FAILURES_MIN {
            troubles.push(Trouble {
                what: format!(
                    "data server {} is up, but does not answer other data servers at its address {}",
                    node.name, node.address
                ),
                hint: "correct `advertise` in its configuration, or repair the network between the data servers: blocks are \
                       neither written to it nor read from it"
                    .to_owned(),
            });
        }
    }
    troubles
}

/// True if `node` answers at its address, even with an error.
async fn is_called(core: &Core, node: &DataNode) -> bool {
    let nothing = BlockId { session: SessionId(0), index: 0 };
    let Ok(meta) = codec::encode(&DataRequest::Stat { id: nothing }) else { return true };
    let answer = core.peer(node).call_patiently(kind::DATA, meta, Bytes::new(), None, ANSWER_MAX).await;
    !matches!(
        answer,
        Err(RpcError::Unreachable { .. }
            | RpcError::TimedOut { .. }
            | RpcError::Disconnected { .. }
            | RpcError::WrongNode { .. }
            | RpcError::WrongCluster { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trouble_names_the_directory_and_its_state() {
        let usage = |state, error: Option<&str>| DirectoryUsage {
            path: "/disk2".into(),
            state,
            error: error.map(str::to_owned),
            total: 0,
            free: 0,
            block_count: 0,
            block_bytes: 0,
        };
        assert_eq!(of_directory("data-1", &usage(DirectoryState::Healthy, None)), None);
        let what = |state, error| of_directory("data-1", &usage(state, error)).unwrap().what;
        assert_eq!(
            what(DirectoryState::Failed, Some("write: no luck")),
            "directory /disk2 of data server data-1 has failed (write: no luck)"
        );
        assert!(what(DirectoryState::Silent, Some("quiet")).ends_with("data-1 does not answer"));
    }
}

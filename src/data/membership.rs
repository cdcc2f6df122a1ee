//! Keeps the server registered and sends its heartbeats, for as long as it runs.
//!
//! A single task does both. Holds: the server never stops trying, whichever servers are unreachable. It sends
//! no heartbeats while another server is registered under its id. It writes the id of its cluster into its
//! directories, durably, before it counts as registered; after that it switches to another cluster only if a
//! dump of its own cluster was restored there. After an absence it fetches the blocks that it has missed.
//! Not here: how the cluster reacts to a heartbeat.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::core::{DataCore, REMOVED, RegistrationState};
use super::disk_checks::Adviser;
use super::meta_servers::unexpected;
use super::store::StoreError;
use super::{history_check, new_store_check};
use crate::placement::domain_count;
use crate::runtime::{self, Backoff, Failures, StopSignal};
use crate::types::{
    Capacity, ClusterMap, Cred, Epoch, FsError, NodeAddress, NodeId, NodeReport, NodeSpec, NodeState, Query,
    QueryReply,
};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest, Reading};
use crate::wire::sites::{SitesReply, SitesRequest};

/// Longest pause between two attempts to register: when a cluster comes back, its data servers join within
/// this time. If another server has taken this server's id, `take_back` also checks at this interval whether
/// that server is down.
const REGISTER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Why a registration or a heartbeat failed.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("the cluster refuses this server: {0}")]
    Refused(FsError),
    #[error("the metadata servers have not founded the cluster yet")]
    Unfounded,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(
        "another data server has registered as {node}, at {address}: this one sends no heartbeats until that one is down. \
         Stop one of the two"
    )]
    Replaced { node: NodeId, address: NodeAddress },
    #[error(
        "the id {node} belongs to the data server at {address}: this one waits until that one is down, and not in maintenance"
    )]
    Held { node: NodeId, address: NodeAddress },
    #[error(
        "the id {node} belongs to the running data server at {address}. To add this machine, move its configuration away, and \
         use `pohmelfs init` with --join. To take the place of that server, stop it, and start this one again"
    )]
    Taken { node: NodeId, address: NodeAddress },
    #[error(
        "the directories of this server are empty, and no server that answers has any of the blocks that belong in them: most likely a disk is \
         not mounted. Mount it and start again; or start the other data servers; or, if the disk is lost for good and no server has its \
         blocks, {0}"
    )]
    Unmounted(String),
    #[error("{REMOVED}")]
    Removed,
}

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    let period = Duration::from_millis(core.config.timers.heartbeat_ms);
    let backoff = Backoff::new(period, REGISTER_PAUSE_MAX);
    let mut pause = period;
    let failures = Failures::new();
    loop {
        let registered = core.standing.lock().registered_with.is_some();
        let work = async { if registered { heartbeat(&core).await } else { register(&core).await } };
        // An interrupted heartbeat or registration is sent again at the next start.
        let Some(outcome) = stop.until(work).await else { return };
        pause = match outcome {
            Ok(()) => {
                if let Some((failures, lasted)) = failures.ended() {
                    logs::info!(failures, ?lasted, "metadata servers answer again");
                }
                period
            }
            Err(problem @ (Problem::Replaced { .. } | Problem::Taken { .. })) => {
                logs::error!(reason = %problem, "another data server has taken the id of this one");
                *core.standing.lock() =
                    RegistrationState { problem: Some(problem.to_string()), ..RegistrationState::default() };
                tokio::select! {
                    () = stop.stopped() => return,
                    // `take_back` ends with a registration. If that is interrupted, the server registers at
                    // its next start.
                    () = take_back(&core) => period,
                }
            }
            Err(problem) => {
                note(&core, &problem, &failures);
                // `WrongCluster` means that only servers of other clusters answer. This server's cluster may
                // have been restored into one of those clusters. Register again to find out.
                if registered && matches!(problem, Problem::Rpc(RpcError::WrongCluster { .. })) {
                    core.standing.lock().registered_with = None;
                }
                if registered { period } else { backoff.after(pause) }
            }
        };
        let Some(()) = stop.until(runtime::sleep(pause)).await else { return };
    }
}

/// Logs the problem, and keeps it for the status.
fn note(core: &DataCore, problem: &Problem, failures: &Failures) {
    if let Some(failures) = failures.failed(problem) {
        logs::warn!(reason = %problem, failures, "metadata servers cannot be reached, or refuse this server; trying again");
    }
    core.standing.lock().problem = Some(problem.to_string());
}

async fn register(core: &DataCore) -> Result<(), Problem> {
    let capacity = capacity(core).await;
    let spec = NodeSpec {
        node: core.node,
        name: core.config.name.clone(),
        address: core.address.clone(),
        http: core.config.http_address(),
        domain: core.config.domain_label(),
        capacity,
    };
    let cluster = core.store.cluster();
    if cluster.is_none() && !core.has_new_disks.load(Relaxed) {
        fetch_map(core, Epoch(0)).await?;
        if !new_store_check::is_new(core).await? {
            let first = core.store.configured().into_iter().next().unwrap_or_default();
            return Err(Problem::Unmounted(Adviser::of(core).run("replace", &first.to_string_lossy())));
        }
        // Close the connections to other data servers: on those connections, this server introduced itself as
        // belonging to no cluster.
        core.forget_peers();
    }
    match core.meta.register(&spec, core.config.tier, cluster, &core.store.formerly()).await? {
        (MetaReply::Registered { cluster: theirs, map }, with) => {
            if cluster.is_some_and(|ours| ours != theirs) {
                logs::warn!(from = ?cluster, to = %theirs, "this server's cluster was restored from a dump; switching to the restored cluster");
                core.with_store("move", move |store| store.move_to(theirs)).await?;
                core.forget_peers();
                *core.kept.lock() = None;
            } else {
                core.with_store("adopt", move |store| store.adopt(theirs)).await?;
            }
            let cluster = theirs;
            core.meta.set_cluster(cluster);
            core.server.set_cluster(cluster);
            // The pass of `catch_up` that follows covers the blocks that were published so far.
            let index = history_check::look(core).await?;
            *core.published_until.lock() = index;
            learn(core, *map).await?;
            logs::info!(%cluster, %with, "registered");
            note_absence(core);
            core.standing.lock().registered(with);
            core.blocks_changed.notify_one();
            core.health_checks_due.notify_one();
            for worker in core.workers() {
                worker.call();
            }
            Ok(())
        }
        (MetaReply::Refused(error), _) => {
            fetch_map(core, core.map().epoch).await?;
            Err(refusal(core, error))
        }
        (other, _) => Err(unexpected(&other).into()),
    }
}

/// What a refused registration means, by the newest map.
fn refusal(core: &DataCore, error: FsError) -> Problem {
    let map = core.map();
    let node = core.node;
    let holder =
        map.data.get(&node).filter(|own| own.address != core.address && own.name == core.config.name);
    match (holder.map(|holder| holder.address.clone()), error) {
        _ if core.is_removed() => Problem::Removed,
        (Some(address), FsError::Busy) => Problem::Held { node, address },
        (Some(address), FsError::NodeConflict) if core.store.cluster().is_none() => {
            Problem::Taken { node, address }
        }
        (Some(address), FsError::NodeConflict) => Problem::Replaced { node, address },
        (_, error) => Problem::Refused(error),
    }
}

/// Called after another data server has registered under this server's id. Waits until that server is down,
/// then registers again. Meanwhile, keeps telling the cluster that two servers have the same id.
async fn take_back(core: &DataCore) {
    let two = MetaRequest::Replaced { node: core.node, address: core.address.clone() };
    loop {
        if let Err(error) = core.meta.ask(&two).await {
            logs::debug!(%error, "cannot tell the cluster that two data servers have one id");
        }
        runtime::sleep(REGISTER_PAUSE_MAX).await;
        // The map's entry for this server's id now describes the other data server. Trust a `Down` in that
        // entry only if a metadata server has just answered. Otherwise the map may be out of date, so keep
        // waiting.
        let is_answered = fetch_map(core, core.map().epoch).await.is_ok();
        let is_down = core.map().data.get(&core.node).is_some_and(|own| own.state == NodeState::Down);
        // If the registration fails, check the other server again: it may be back by then.
        // A server that was never a member stays out: the other one may only be rebooting.
        if is_answered && is_down && core.store.cluster().is_some() && register(core).await.is_ok() {
            return;
        }
    }
}

/// Returns the capacity of the store. This call bypasses the queue of store calls: if it waited in a long
/// queue, the heartbeat would be late, and the cluster would consider this server silent.
async fn capacity(core: &DataCore) -> Capacity {
    let store = core.store.clone();
    let look = move || (store.capacity(), store.distrust_failed());
    let (capacity, has_failed) = runtime::blocking("capacity", look).await;
    if has_failed {
        // Treat the failure of a directory like an absence: this server now lacks the blocks of that
        // directory, until `catch_up` has fetched them from other servers.
        core.whole.lock().was_away();
        core.catch_up.call();
    }
    capacity
}

/// Notes that this server was out of touch with the cluster. It can no longer assume that it has all its
/// blocks, because clients may have stored some without it. Nor can it assume that its workers may run,
/// because an operator may have paused them. And metadata that went back may have reused the newest ids.
fn note_absence(core: &DataCore) {
    core.dispute_if_interrupted();
    core.dispute_newest(history_check::ABOVE_HIGH_WATER_MAX);
    core.whole.lock().was_away();
    core.workers().iter().for_each(|worker| worker.was_away());
}

async fn heartbeat(core: &DataCore) -> Result<(), Problem> {
    let capacity = capacity(core).await;
    let load = core.load();
    let report = NodeReport { node: core.node, capacity, load };
    let (reply, _) = core.meta.ask(&MetaRequest::Heartbeat(report)).await?;
    let (state, epoch, reclaimable) = match reply {
        MetaReply::Heartbeat { state, epoch, reclaimable } => (state, epoch, reclaimable),
        MetaReply::Refused(error) => return Err(Problem::Refused(error)),
        other => return Err(unexpected(&other).into()),
    };
    if state.is_none() {
        logs::warn!("the cluster does not know this server any more; registering again");
    }
    let before = core.standing.lock().heard(state);
    let was_away = |state| matches!(state, Some(NodeState::Suspect | NodeState::Down));
    if before != state {
        logs::info!(from = ?before, to = ?state, "the cluster changed the state of this server");
        // While this server was `Suspect` or `Down`, writers may have stored blocks without it.
        if was_away(before) || was_away(state) {
            note_absence(core);
            core.catch_up.call();
        }
    }
    if reclaimable {
        core.reclaim.call();
    }
    if epoch > core.map().epoch {
        fetch_map(core, core.map().epoch).await?;
    }
    // Check whether another server has registered under this server's id. A different address in the map
    // proves it, because the map is at least as new as this server's own registration.
    //
    // This server must then stop its heartbeats, because the leader cannot tell the two servers apart. If
    // this server reported that it has all its blocks, the leader would believe the same of the other server,
    // which may lack them.
    let own = core.map().data.get(&core.node).map(|own| own.address.clone());
    if let Some(address) = own.filter(|address| *address != core.address) {
        return Err(Problem::Replaced { node: core.node, address });
    }
    Ok(())
}

/// Takes a new map together with its sites. Only a map with two failure domains can have servers in both.
async fn learn(core: &DataCore, mut map: ClusterMap) -> Result<(), RpcError> {
    let count =
        domain_count(&map, map.data.values().filter(|s| s.state != NodeState::Removed).map(|s| &s.node));
    let mut sites = None;
    if count == 2 {
        match core.meta.ask(&MetaRequest::Sites(SitesRequest::Map { newer_than: Epoch(0) })).await?.0 {
            MetaReply::Sites(SitesReply::Map(Some(both))) => (map, sites) = *both,
            other => return Err(unexpected(&other)),
        }
    }
    core.learn_sites(sites);
    core.learn(map);
    Ok(())
}

async fn fetch_map(core: &DataCore, epoch: Epoch) -> Result<(), Problem> {
    let query = MetaRequest::Query {
        cred: Cred::root(),
        query: Query::Map { newer_than: epoch },
        epoch,
        reading: Reading::Exact,
    };
    match core.meta.ask(&query).await? {
        (MetaReply::Answered { result: Ok(QueryReply::Map(map)), .. }, _) => {
            if let Some(map) = map {
                learn(core, *map).await?;
            }
            Ok(())
        }
        (MetaReply::Answered { result: Err(FsError::Stale), .. }, _) => Err(Problem::Unfounded),
        (MetaReply::Answered { result: Err(error), .. }, _) => Err(Problem::Refused(error)),
        (other, _) => Err(unexpected(&other).into()),
    }
}

//! Starts the background tasks of every metadata server, whether it leads or not.
//!
//! Two of these tasks are here: one follows the membership, and one stores the cluster id and the format
//! level in the server's directory. Not here: what only the leader does (`leading`).

use std::sync::Arc;
use std::time::Duration;

use super::coherence::leases;
use super::dumps::dump;
use super::identity::Identity;
use super::jobs::rewrite;
use super::jobs::runner::{self, Worker};
use super::leading::{self, LeaderConfig};
use super::peers::Peers;
use super::raft::Consensus;
use super::reads::reader::StateReader;
use super::rights::revocation::{Revocations, Signer};
use super::service::Service;
use super::{operator_notes, peer_health};
use crate::net::Server;
use crate::runtime::{self, Failures, StopSignal, Tasks};
use crate::types::{Layout, Level, NodeId};

/// Time between two checks whether the cluster id is known.
const CLUSTER_LOOK: Duration = Duration::from_millis(150);
/// Time between two checks of the format level. The level rises rarely: about once in the life of a program.
const LEVEL_LOOK: Duration = Duration::from_millis(500);
/// Time between two verifications of the identity file.
const IDENTITY_LOOK: Duration = Duration::from_hours(1);

/// Starts the tasks.
pub(super) fn start_tasks(
    service: Arc<Service>,
    server: Server,
    identity: Identity,
    config: LeaderConfig,
    tasks: &Tasks,
) {
    let layout = config.founds.then_some(config.layout);
    let parts = Parts {
        server,
        reader: service.reader.clone(),
        peers: service.peers.clone(),
        consensus: service.consensus.clone(),
    };
    let last = service.program.levels.last;
    tasks.spawn("learn-cluster", learn_cluster(parts, identity, layout, last, tasks.stopping()));
    let peer_health = service.peer_health.clone();
    let consensus = service.consensus.clone();
    let peers = service.peers.clone();
    tasks.spawn_until_stop("seek-room", peer_health::seek_room(peer_health.clone(), consensus.clone()));
    tasks.spawn("peer-health", peer_health::run(peer_health, consensus, peers, tasks.stopping()));
    if let Some(key) = service.peers.key() {
        let trustee = service.trustee.clone();
        let consensus = service.consensus.clone();
        let revocations = Revocations::new(trustee.clone(), key.clone());
        tasks.spawn_until_stop(Revocations::NAME, job(revocations, service.clone()));
        let signing = job(Signer::new(trustee, consensus), service.clone());
        tasks.spawn_until_stop(Signer::NAME, once_serving(service.clone(), signing));
    }
    tasks.spawn("forget-dumps", dump::forget_idle(service.dumps.clone(), tasks.stopping()));
    tasks.spawn("forget-silent", leases::forget_silent(service.coherence.leases.clone(), tasks.stopping()));
    tasks.spawn("free-buffers", runtime::free_idle_buffers(tasks.stopping()));
    let consensus = service.consensus.clone();
    let peers = service.peers.clone();
    tasks.spawn("follow-members", follow_members(service.node, consensus, peers, tasks.stopping()));
    let tools = rewrite::Tools {
        state: service.state.clone(),
        reader: service.reader.clone(),
        data_servers: service.data_servers.clone(),
        coordinator: service.coordinator(),
        arrears: service.arrears.clone(),
    };
    let board = service.board.clone();
    let offering = rewrite::offer(tools, board, service.own.clone(), config.rewrite_after, tasks.stopping());
    let membership = service.membership.clone();
    let stop = tasks.stopping();
    // The offer ends its rewriter in order, so only the wait before it may be dropped.
    tasks.spawn("offer-rewrites", async move {
        if stop.until(membership.until_serving()).await.is_some() {
            offering.await;
        }
    });
    tasks.spawn_until_stop("offer-settings", once_serving(service.clone(), service.clone().offer_settings()));
    tasks.spawn_until_stop("site-fitness", service.clone().watch_site_fitness());
    tasks.spawn("leader-worker", leading::run(service, config, tasks.stopping()));
}

/// Runs a job until the future is dropped, which may interrupt a step at any await.
async fn job<W: Worker>(worker: W, service: Arc<Service>) {
    runner::run(worker, &service.board).await;
}

/// Holds `work` back while the cluster only migrates.
async fn once_serving(service: Arc<Service>, work: impl Future<Output = ()>) {
    service.membership.until_serving().await;
    work.await;
}

/// Keeps the channels to the other servers in step with the membership.
async fn follow_members(own: NodeId, consensus: Consensus, peers: Arc<Peers>, stop: StopSignal) {
    let mut changes = consensus.watch_members();
    loop {
        let members = changes.borrow_and_update().clone();
        // The membership does not list this server in two cases, and then the channels stay as they are.
        // Before the first log entry, only the configuration names the members. And a server that was removed
        // keeps its old channels.
        if members.addresses.contains_key(&own) {
            peers.follow(&members.addresses);
        }
        // Cancelling `changed` loses no change: each round of the loop reads the newest members.
        tokio::select! {
            () = stop.stopped() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// The parts of a server that have or need the cluster id.
struct Parts {
    server: Server,
    reader: Arc<StateReader>,
    peers: Arc<Peers>,
    consensus: Consensus,
}

/// Waits until the cluster id is known, and passes the id to the listener, the channels and the identity
/// file. Afterwards keeps the format level in that file up to date.
///
/// The task in `leading` cannot do this work: on the server that founds the cluster, that task leads from the
/// start. Meanwhile the listener already needs the id, to refuse servers of other clusters.
async fn learn_cluster(
    parts: Parts,
    mut identity: Identity,
    layout: Option<Layout>,
    last: Level,
    stop: StopSignal,
) {
    let Parts { server, reader, peers, consensus } = parts;
    let cluster = loop {
        if let Some(cluster) = reader.cluster() {
            break cluster;
        }
        let Some(()) = stop.until(runtime::sleep(CLUSTER_LOOK)).await else { return };
    };
    logs::info!(%cluster, "this server belongs to a cluster");
    server.set_cluster(cluster);
    peers.set_cluster(cluster);
    consensus.set_cluster(cluster);
    let has = reader.map().map(|map| map.layout);
    if let (Some(layout), Ok(has)) = (layout, has)
        && let Some(note) = operator_notes::of_layout(layout, has)
    {
        logs::warn!("{note}");
    }
    let keep = move || identity.adopt(cluster).map(|()| identity);
    match runtime::blocking("keep-cluster", keep).await {
        Ok(identity) => keep_level(&reader, identity, last, &stop).await,
        Err(error) => logs::error!(%error, "cannot store the cluster id in this server's directory"),
    }
}

/// Keeps the format level up to date in the directory's identity file. A program that does not know this
/// level then leaves the directory unchanged. `last` is the highest level that this program knows.
/// Also verifies that file, at first and then once an hour.
async fn keep_level(reader: &StateReader, mut identity: Identity, last: Level, stop: &StopSignal) {
    let failures = Failures::new();
    let mut due = runtime::now();
    loop {
        if runtime::now() >= due {
            due = runtime::now() + IDENTITY_LOOK;
            let identity = identity.clone();
            if let Err(error) = runtime::blocking("mend-identity", move || identity.mend()).await {
                logs::error!(%error, "cannot repair the identity of this server's directory");
            }
        }
        match reader.level() {
            Ok(level) if level > identity.level() => {
                logs::info!(%level, "the cluster works at a new format level");
                let keep = move || identity.keep_level(level).map(|()| identity);
                identity = match runtime::blocking("keep-level", keep).await {
                    Ok(identity) => identity,
                    Err(error) => {
                        return logs::error!(%error, "cannot store the format level in this server's directory");
                    }
                };
            }
            Ok(_) => {}
            Err(error) => {
                if let Some(failures) = failures.failed(&error) {
                    logs::warn!(%error, failures, "the format level cannot be read now");
                }
            }
        }
        let pause = if identity.level() < last { LEVEL_LOOK } else { IDENTITY_LOOK };
        let Some(()) = stop.until(runtime::sleep(pause)).await else { return };
    }
}

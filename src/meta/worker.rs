//! The task that takes over the leader's duties when consensus elects this server, and ticks while it leads.
//!
//! Holds: the leader's tables exist only after everything committed in earlier terms is applied here, and are
//! dropped with the term; so no decision rests on an old state. Proposals of a lost term fail, and the next
//! leader decides again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::backup::dump;
use super::identity::Identity;
use super::leader::{Leader, NodeTimes};
use super::raft::Members;
use super::rewrite::{Rewriter, Tools};
use super::service::Service;
use super::upkeep::{Patience, Upkeep};
use super::{notes, pulse, recalls};
use crate::namespace::rewrite::Changed;
use crate::namespace::{self, Op};
use crate::net::Server;
use crate::runtime::{self, Failures, StopSignal, Tasks};
use crate::types::{ClusterId, Layout, Level, MetaNode, NodeId, SessionId};
use crate::wire::RpcError;

/// Time between two ticks. This is a tenth of the shortest timeout that a tick checks: the default time after
/// which a silent data server becomes `Suspect`.
const TICK: Duration = Duration::from_millis(150);
/// If a tick is late by more than this, the process was suspended and has missed heartbeats and keep-alives.
const STOOD_STILL: Duration = Duration::from_secs(2);
/// Time between two checks of the format level. The level rises rarely: about once in the life of a program.
const LEVEL_LOOK: Duration = Duration::from_millis(500);
/// How long a new leader waits for its own first entry to be applied. If the wait times out, the leader tries
/// again to take over.
const TAKE_OVER: Duration = Duration::from_secs(5);

/// The settings that a leader takes from the configuration.
#[derive(Clone, Debug)]
pub struct LeaderConfig {
    /// How long data servers may be silent.
    pub times: NodeTimes,
    /// How long a data server may be silent before others take its place.
    pub repair_after: Duration,
    /// How long a file must be unchanged before it is rewritten.
    pub rewrite_after: Duration,
    /// The layout that the cluster gets if this server founds it.
    pub layout: Layout,
    /// True if this server founds a cluster when there is none.
    pub founds: bool,
    /// True if this server, when it leads, raises a new cluster from the first format level without an
    /// operator. The server decides this at its start: its directory must have the file `founding`, and must
    /// still be at the first level (see `identity`).
    pub is_founding: bool,
    /// The metadata servers in the configuration. Their addresses there may be newer than those in the log.
    pub configured: Vec<MetaNode>,
}

/// Starts the tasks.
pub(super) fn start(
    service: Arc<Service>,
    server: Server,
    identity: Identity,
    config: LeaderConfig,
    tasks: &Tasks,
) {
    let layout = config.founds.then_some(config.layout);
    tasks.spawn("learn-cluster", learn_cluster(service.clone(), server, identity, layout, tasks.stopping()));
    let (pulses, consensus, peers) =
        (service.pulses.clone(), service.consensus.clone(), service.peers.clone());
    tasks.spawn("pulse", pulse::run(pulses, consensus, peers, tasks.stopping()));
    if let Some(key) = service.peers.key() {
        let (trustee, consensus) = (service.trustee.clone(), service.consensus.clone());
        tasks.spawn("follow-revoked", trustee.clone().follow(key.clone(), tasks.stopping()));
        tasks.spawn("keep-signing", trustee.keep_signing(consensus, service.node, tasks.stopping()));
    }
    tasks.spawn("forget-dumps", dump::forget_idle(service.dumps.clone(), tasks.stopping()));
    tasks.spawn("forget-silent", recalls::forget_silent(service.recalls.clone(), tasks.stopping()));
    tasks.spawn("free-buffers", runtime::free_idle_buffers(tasks.stopping()));
    tasks.spawn("follow-members", follow_members(service.clone(), tasks.stopping()));
    tasks.spawn("leader-worker", run(service, config, tasks.stopping()));
}

/// Keeps the channels to the other servers in step with the membership.
async fn follow_members(service: Arc<Service>, stop: StopSignal) {
    let mut changes = service.consensus.watch_members();
    loop {
        let members = changes.borrow_and_update().clone();
        // The membership does not list this server in two cases, and then the channels stay as they are.
        // Before the first log entry, only the configuration names the members. And a server that was removed
        // keeps its old channels.
        if members.addresses.contains_key(&service.node) {
            service.peers.follow(&members.addresses);
        }
        // Cancelling `changed` loses no change: each round of the loop reads the newest members.
        tokio::select! {
            () = stop.stopped() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Waits until the cluster id is known, and passes the id to the listener, the channels and the identity
/// file. Afterwards keeps the format level in that file up to date.
///
/// The main task cannot do this work: on the server that founds the cluster, that task is busy leading from
/// the start. Meanwhile the listener already needs the id, to refuse servers of other clusters.
async fn learn_cluster(
    service: Arc<Service>,
    server: Server,
    mut identity: Identity,
    layout: Option<Layout>,
    stop: StopSignal,
) {
    let cluster = loop {
        if let Some(cluster) = service.cluster() {
            break cluster;
        }
        tokio::select! {
            () = stop.stopped() => return,
            () = runtime::sleep(TICK) => {}
        }
    };
    tracing::info!(%cluster, "this server belongs to a cluster");
    server.set_cluster(cluster);
    service.peers.set_cluster(cluster);
    service.consensus.set_cluster(cluster);
    let has = service.map().map(|map| map.layout);
    if let (Some(layout), Ok(has)) = (layout, has)
        && let Some(note) = notes::of_layout(layout, has)
    {
        tracing::warn!("{note}");
    }
    let keep = move || identity.adopt(cluster).map(|()| identity);
    match runtime::blocking("keep-cluster", keep).await {
        Ok(identity) => keep_level(&service, identity, &stop).await,
        Err(error) => tracing::error!(%error, "cannot store the cluster id in this server's directory"),
    }
}

/// Lets the raft log preallocate its files, if the format level in the identity file is high enough. Older
/// programs cannot read preallocated files, and that level keeps such programs out of the directory.
fn allow_preallocation(service: &Service, identity: &Identity) {
    if identity.level() >= Level::PACKED
        && let Err(error) = service.consensus.room_ahead()
    {
        tracing::warn!(%error, "the raft log cannot preallocate its files");
    }
}

/// Keeps the format level up to date in the directory's identity file. A program that does not know this
/// level then leaves the directory unchanged.
async fn keep_level(service: &Service, mut identity: Identity, stop: &StopSignal) {
    allow_preallocation(service, &identity);
    let failures = Failures::new();
    while identity.level() < service.program.levels.last {
        match service.level() {
            Ok(level) if level > identity.level() => {
                tracing::info!(%level, "the cluster works at a new format level");
                let keep = move || identity.keep_level(level).map(|()| identity);
                identity = match runtime::blocking("keep-level", keep).await {
                    Ok(identity) => identity,
                    Err(error) => {
                        return tracing::error!(%error, "cannot store the format level in this server's directory");
                    }
                };
                allow_preallocation(service, &identity);
            }
            Ok(_) => {}
            Err(error) => {
                if let Some(failures) = failures.failed(&error) {
                    tracing::warn!(%error, failures, "the format level cannot be read now");
                }
            }
        }
        tokio::select! {
            () = stop.stopped() => return,
            () = runtime::sleep(LEVEL_LOOK) => {}
        }
    }
}

async fn run(service: Arc<Service>, config: LeaderConfig, stop: StopSignal) {
    let mut changes = service.consensus.watch_leader();
    let failures = Failures::new();
    while !stop.is_stopping() {
        let leads = service.consensus.leader().filter(|l| l.node == service.node);
        if let Some(leads) = leads {
            lead(&service, &config, leads.term, &failures, &stop).await;
        }
        // Cancelling `changed` loses no change: each round of the loop asks again who leads.
        tokio::select! {
            () = stop.stopped() => return,
            changed = changes.changed() => if changed.is_err() { return },
            () = runtime::sleep(TICK) => {}
        }
    }
}

/// Leads until the term is over.
async fn lead(
    service: &Arc<Service>,
    config: &LeaderConfig,
    term: u64,
    failures: &Failures,
    stop: &StopSignal,
) {
    // The read index of a leader covers its own first entry, and so all entries of earlier terms.
    if let Err(error) = service.linearize(runtime::now() + TAKE_OVER).await {
        if let Some(failures) = failures.failed(&error) {
            tracing::warn!(term, %error, failures, "the new leader cannot take over yet");
        }
        return;
    }
    if !leads_in(service, term) {
        return;
    }
    if is_unused(service) {
        // The founder of the cluster may have failed before it raised the level.
        service.membership.begin_to_raise();
    }
    let leader = Arc::new(Leader::begin(runtime::now(), config.times));
    let patience = Patience { down_after: config.times.down_after, repair_after: config.repair_after };
    let upkeep = Arc::new(Upkeep::new(service.reader.clone(), service.proposer.clone(), patience));
    *service.upkeep.write() = Some(upkeep.clone());
    service.leader.send_replace(Some(leader.clone()));
    tracing::info!(term, node = %service.node, "this server is now the leader");
    let newest = service.state.read(namespace::superblock).ok().flatten().map(|s| s.newest);
    if let Some(note) = newest.and_then(|newest| notes::of_times(newest, runtime::wall_clock())) {
        tracing::warn!(term, "{note}");
    }
    *service.state.changed() = Some(Changed::default());
    let recalling = service.clone();
    let tools = Tools {
        state: service.state.clone(),
        reader: service.reader.clone(),
        proposer: service.proposer.clone(),
        recalls: service.recalls.clone(),
        peers: service.peers.clone(),
        recall_grant: Box::new(move |grant| recalling.claims.tell(grant)),
    };
    let rewriter = Rewriter::new(tools, service.own.clone(), upkeep.clone(), config.rewrite_after);
    let mut rewriter = runtime::spawn("rewriter", Box::pin(rewriter.run()));
    let raising = async {
        if config.is_founding {
            service.membership.raise_when_all_answer().await;
        }
    };
    // If a step of the upkeep is dropped here, the next leader decides that step again.
    tokio::select! {
        () = tick_through(term, service, config, &leader, failures, stop) => {}
        ((), ()) = futures::future::join(upkeep.run(), raising) => {}
    }
    *service.upkeep.write() = None;
    service.leader.send_replace(None);
    rewriter.cancel().await;
    *service.state.changed() = None;
    tracing::info!(term, node = %service.node, "this server is no longer the leader");
}

fn leads_in(service: &Service, term: u64) -> bool {
    service.consensus.leader().is_some_and(|l| l.node == service.node && l.term == term)
}

/// Ticks until the term is over.
async fn tick_through(
    term: u64,
    service: &Arc<Service>,
    config: &LeaderConfig,
    leader: &Leader,
    failures: &Failures,
    stop: &StopSignal,
) {
    let mut interval = runtime::interval(TICK);
    let mut changes = service.consensus.watch_leader();
    while leads_in(service, term) && !stop.is_stopping() {
        if let Err(error) = tick(service, config, leader).await
            && let Some(failures) = failures.failed(&error)
        {
            tracing::warn!(term, %error, failures, "a decision of the leader was not committed: taken again at the next tick");
        }
        let rests = runtime::now();
        // It is safe to cancel any of these branches. The loop also wakes up when the leader changes.
        // Otherwise this server could sleep past the end of its term, and would take over late if it is
        // elected again.
        tokio::select! {
            () = stop.stopped() => {}
            _ = interval.tick() => {}
            _ = changes.changed() => {}
        }
        // If the process was suspended, drop the leader's tables. If there are other voters, one of them
        // leads by now. If this server is the only voter, it goes on leading with new tables. The timeouts of
        // all sessions and data servers then start afresh, as after a crash.
        if runtime::now().saturating_duration_since(rests) > STOOD_STILL {
            tracing::warn!(term, node = %service.node, "this server was suspended: it drops the tables of the leader");
            break;
        }
    }
}

/// One tick: looks at everything, proposes what it decides, and waits for the outcome, so that nothing is
/// decided twice.
async fn tick(service: &Arc<Service>, config: &LeaderConfig, leader: &Leader) -> Result<(), RpcError> {
    let founded = service.cluster().is_some();
    if !founded {
        let cluster = ClusterId(runtime::random_u128());
        tracing::info!(%cluster, "this server founds the cluster");
        let op = Op::Found { cluster, hash_seed: runtime::random_u64(), layout: config.layout };
        match service.proposer.submit(op).await? {
            // Raise the format level now: the new cluster holds nothing yet that an older program would have
            // to read.
            Ok(_) => service.membership.begin_to_raise(),
            // Another leader has founded the cluster first.
            Err(refused) => tracing::debug!(%refused, "another leader has founded the cluster"),
        }
    }
    service.membership.finish_change().await;
    service.membership.raise_after_founding().await?;
    let members = service.consensus.members();
    let now = runtime::now();
    let known = known(&service.own, &config.configured, &service.membership.introduced(), &members);
    let mut nameless = Vec::new();
    let ops = service.state.read(|view| {
        let map = namespace::map(view)?;
        let (mut ops, unknown) = of_members(&map.meta, &members, &known);
        nameless = unknown;
        // During a restore, the leader decides nothing.
        if namespace::superblock(view)?.is_some_and(|s| s.restoring.is_none()) {
            let kept_below = service.data_servers.grace(view)?.map_or(SessionId(0), |grace| grace.below);
            ops.extend(leader.decide(view, &map, kept_below, now)?);
        }
        Ok(ops)
    });
    let ops = ops.map_err(|e: namespace::ViewError| RpcError::StoreFailed { reason: e.to_string() })?;
    if !nameless.is_empty() {
        service.membership.introduce(&nameless).await;
    }
    for outcome in futures::future::join_all(ops.into_iter().map(|op| service.proposer.submit(op))).await {
        if let Err(refused) = outcome? {
            tracing::warn!(%refused, "the namespace refused a decision of the leader");
        }
    }
    Ok(())
}

/// True if the cluster was founded and no client has come yet. Then the format level may be raised, because
/// the cluster holds nothing that an older program would have to read.
fn is_unused(service: &Service) -> bool {
    let superblock = service.state.read(namespace::superblock);
    matches!(superblock, Ok(Some(s)) if s.next_session == SessionId(1) && s.restoring.is_none())
}

/// Names and addresses of the metadata servers. They come from `configured`, if the server is listed there.
/// Otherwise they come from `introduced`, which holds what each server has said about itself; but the address
/// that the operator gave replaces the address that the server said. The leader does not ask itself, so `own`
/// stands in for its introduction.
fn known(
    own: &MetaNode,
    configured: &[MetaNode],
    introduced: &BTreeMap<NodeId, MetaNode>,
    members: &Members,
) -> BTreeMap<NodeId, MetaNode> {
    let mut known = introduced.clone();
    known.insert(own.node, own.clone());
    for (node, server) in &mut known {
        server.address = members.addresses.get(node).unwrap_or(&server.address).clone();
    }
    known.extend(configured.iter().map(|server| (server.node, server.clone())));
    known
}

/// The commands that make the map list exactly the voters. Also returns the voters that are neither in the
/// map nor in `known`. Removals come first, so that new servers may take the names of removed ones.
fn of_members(
    map: &BTreeMap<NodeId, MetaNode>,
    members: &Members,
    known: &BTreeMap<NodeId, MetaNode>,
) -> (Vec<Op>, Vec<NodeId>) {
    // While the members change, and before the first entry, nothing is certain, and the map stays as it is.
    if members.is_changing || members.voters.is_empty() {
        return (Vec::new(), Vec::new());
    }
    let gone = map.keys().filter(|node| !members.voters.contains(node));
    let mut ops: Vec<Op> = gone.map(|node| Op::RemoveMeta(*node)).collect();
    let mut nameless = Vec::new();
    for node in &members.voters {
        match known.get(node) {
            Some(server) if map.get(node) != Some(server) => ops.push(Op::PutMeta(server.clone())),
            None if !map.contains_key(node) => nameless.push(*node),
            _ => {}
        }
    }
    (ops, nameless)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeAddress;

    #[test]
    fn the_map_has_the_voters() {
        let server = |node: u64, at: &str| MetaNode {
            node: NodeId(node),
            name: format!("meta-{node}"),
            address: NodeAddress(at.into()),
            http: NodeAddress::default(),
        };
        let of = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        let map: BTreeMap<_, _> = [1, 2, 3].map(|id| (NodeId(id), server(id, "a:1"))).into();
        let given = NodeAddress("d:1".into());
        let addresses = [(NodeId(4), given)].into();
        let members = Members { voters: of(&[1, 2, 4, 5]), addresses, ..Members::default() };
        let moved = server(2, "b:1");
        let introduced = [(NodeId(4), server(4, "0.0.0.0:1"))].into();
        let configured = [moved.clone()];
        let known_to = |own: u64| known(&server(own, "a:1"), &configured, &introduced, &members);
        let known = known_to(1);
        let (ops, nameless) = of_members(&map, &members, &known);
        assert_eq!(ops, [Op::RemoveMeta(NodeId(3)), Op::PutMeta(moved), Op::PutMeta(server(4, "d:1"))]);
        assert_eq!(nameless, [NodeId(5)]);
        // If server 5 is the leader, it knows its own name without asking, so no voter is nameless.
        assert!(of_members(&map, &members, &known_to(5)).1.is_empty());
        let changing = Members { is_changing: true, ..members.clone() };
        assert_eq!(of_members(&map, &changing, &known), (Vec::new(), Vec::new()));
    }
}

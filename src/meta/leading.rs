//! The task that takes over the leader's duties when consensus elects this server, and ticks while it leads.
//!
//! Holds: the leader's tables exist only after everything committed in earlier terms is applied here, and are
//! dropped with the term; so no decision rests on an old state. Proposals of a lost term fail, and the next
//! leader decides again. While the cluster only migrates, the leader watches servers and sites and nothing
//! else, so no session, claim or retention ends.
//! Not here: the tables from which a tick decides (`leader`), the tasks of every server (`tasks`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, join_all};

use super::jobs::recovery::{Patience, Recovery};
use super::jobs::schedules::{self, Chores, Schedules};
use super::jobs::space::UsageCounter;
use super::jobs::status_board::JobLine;
use super::jobs::{rewrite, runner};
use super::leader::{Leader, NodeTimes};
use super::operator_notes;
use super::raft::{Consensus, Members};
use super::service::Service;
use crate::namespace::{self, Op};
use crate::runtime::{self, Failures, StopSignal};
use crate::types::machines::{MachineStep, Setting, Settings};
use crate::types::{Layout, MetaNode, NodeId, SessionId};
use crate::wire::RpcError;

/// Time between two ticks. This is a tenth of the shortest timeout that a tick checks: the default time after
/// which a silent data server becomes `Suspect`.
const TICK: Duration = Duration::from_millis(150);
/// A tick that leaves work is followed by a rest of this part of its time, and at least by the second
/// constant. Meanwhile the log belongs to clients.
const REST_PARTS: u32 = 4;
const REST_MIN: Duration = Duration::from_millis(1);
/// If a tick is late by more than this, the process was suspended and has missed heartbeats and keep-alives.
const STOOD_STILL: Duration = Duration::from_secs(2);
/// How long a new leader waits for its own first entry to be applied. If the wait times out, the leader tries
/// again to take over.
const TAKE_OVER: Duration = Duration::from_secs(5);

/// The settings that a leader takes from the configuration.
#[derive(Clone, Debug)]
pub struct LeaderConfig {
    /// How long a file must be unchanged before it is rewritten.
    pub rewrite_after: Duration,
    /// The layout that the cluster gets if this server founds it.
    pub layout: Layout,
    /// True if this server founds a cluster when there is none.
    pub founds: bool,
    /// The metadata servers in the configuration. Their addresses there may be newer than those in the log.
    pub configured: Vec<MetaNode>,
}

/// Takes over the duties whenever this server is elected, until the server stops.
pub(super) async fn run(service: Arc<Service>, config: LeaderConfig, stop: StopSignal) {
    let mut changes = service.consensus.watch_leader();
    let failures = Failures::new();
    while !stop.is_stopping() {
        let leads = service.consensus.leader().filter(|l| l.node == service.node);
        if let Some(leads) = leads
            && !service.consensus.is_passing_lead_on()
        {
            Box::pin(lead(&service, &config, leads.term, &failures, &stop)).await;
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
            logs::warn!(term, %error, failures, "the new leader cannot take over yet");
        }
        return;
    }
    if !leads_in(&service.consensus, service.node, term) {
        return;
    }
    let (times, patience) = match service.settings() {
        Ok(settings) => timers(settings),
        Err(error) => return logs::warn!(term, %error, "the new leader cannot read the settings"),
    };
    let leader = Arc::new(Leader::begin(runtime::now(), times));
    let recovery = Arc::new(Recovery::new(service.reader.clone(), service.proposer.clone(), patience));
    recovery.take_over();
    recovery.show_rewrite(rewrite::idle_line());
    *service.recovery.write() = Some(recovery.clone());
    service.leader.send_replace(Some(leader.clone()));
    logs::info!(term, node = %service.node, "this server is now the leader");
    let newest = service.state.read(namespace::superblock).ok().flatten().map(|s| s.newest);
    if let Some(note) = newest.and_then(|newest| operator_notes::of_times(newest, runtime::wall_clock())) {
        logs::warn!(term, "{note}");
    }
    // If a step of recovery is dropped here, the next leader decides that step again.
    tokio::select! {
        () = tick_through(term, service, config, &leader, (times, patience), stop) => {}
        ((), ()) = join(run_jobs(service, &recovery), service.watch_sites(&leader)) => {}
    }
    *service.recovery.write() = None;
    service.leader.send_replace(None);
    logs::info!(term, node = %service.node, "this server is no longer the leader");
}

fn timers(settings: Settings) -> (NodeTimes, Patience) {
    let [suspect_after, down_after, repair_after] = [Setting::SuspectMs, Setting::DownMs, Setting::RepairMs]
        .map(|key| Duration::from_millis(settings[key]));
    (NodeTimes { suspect_after, down_after }, Patience { down_after, repair_after })
}

/// Runs the leader's jobs, from when the cluster serves until the future is dropped.
async fn run_jobs(service: &Service, recovery: &Recovery) {
    service.membership.until_serving().await;
    let Service { reader, proposer, coherence, keeper, retention, board, .. } = service;
    let parts = schedules::Parts { reader, proposer, coherence };
    let jobs = [
        runner::run(recovery.job(), board).boxed(),
        runner::run(retention.job(), board).boxed(),
        runner::run(keeper.trash(), board).boxed(),
        runner::run(UsageCounter(keeper), board).boxed(),
        runner::run(Schedules::new(parts), board).boxed(),
        runner::run(Chores(parts), board).boxed(),
    ];
    join_all(jobs).await;
}

fn leads_in(consensus: &Consensus, node: NodeId, term: u64) -> bool {
    consensus.leader().is_some_and(|l| l.node == node && l.term == term)
}

/// Ticks until the term is over. This loop decides when all jobs end, so it cannot be left to their runner.
async fn tick_through(
    term: u64,
    service: &Arc<Service>,
    config: &LeaderConfig,
    leader: &Leader,
    first_timers: (NodeTimes, Patience),
    stop: &StopSignal,
) {
    let line = service.board.begin("leader");
    let mut interval = runtime::interval(TICK);
    let mut changes = service.consensus.watch_leader();
    while leads_in(&service.consensus, service.node, term) && !stop.is_stopping() {
        let began = runtime::now();
        let outcome = tick(service, config, leader, &line).await;
        let is_busy = outcome.is_ok() && leader.is_busy();
        if let Err(error) = outcome.map(|()| line.stepped(false))
            && let Some(failures) = line.step_failed(&error)
        {
            logs::warn!(term, %error, failures, "a decision of the leader was not committed: the leader decides again at the next tick");
        }
        if service.settings().is_ok_and(|settings| timers(settings) != first_timers) {
            logs::info!(term, "the timers of the cluster have changed: this server takes over anew");
            break;
        }
        let rests = runtime::now();
        // It is safe to cancel any of these branches. The loop also wakes up when the leader changes.
        // Otherwise this server could sleep past the end of its term, and would take over late if it is
        // elected again.
        tokio::select! {
            () = stop.stopped() => {}
            _ = interval.tick() => {}
            () = runtime::sleep(REST_MIN.max((rests - began) / REST_PARTS)), if is_busy => {}
            _ = changes.changed() => {}
        }
        // If the process was suspended, drop the leader's tables. If there are other voters, one of them
        // leads by now. If this server is the only voter, it goes on leading with new tables. The timeouts of
        // all sessions and data servers then start afresh, as after a crash.
        if runtime::now().saturating_duration_since(rests) > STOOD_STILL {
            logs::warn!(term, node = %service.node, "this server was suspended: it drops the tables of the leader");
            break;
        }
    }
}

/// One tick: looks at everything, proposes what it decides, and waits for the outcome, so that nothing is
/// decided twice.
async fn tick(
    service: &Arc<Service>,
    config: &LeaderConfig,
    leader: &Leader,
    line: &JobLine,
) -> Result<(), RpcError> {
    if service.cluster().is_none() {
        service.membership.found(config.layout).await?;
    }
    service.membership.finish_change().await;
    let serves = service.membership.serves()?;
    let members = service.consensus.members();
    let now = runtime::now();
    let known = known(&service.own, &config.configured, &service.membership.introduced(), &members);
    let mut nameless = Vec::new();
    let settings = service.settings()?;
    let ops = service.state.read(|view| {
        let map = leader.map(view)?;
        let (mut ops, unknown) = of_members(&map.meta, &members, &known);
        nameless = unknown;
        // During a restore, the leader decides nothing.
        if namespace::superblock(view)?.is_none_or(|s| s.restoring.is_some()) {
            return Ok(ops);
        }
        if !serves {
            ops.extend(leader.decide_nodes(&map, now));
            return Ok(ops);
        }
        if namespace::machines::settings(view)?.is_none() {
            ops.push(Op::Machines(MachineStep::Configure(settings)));
        }
        let kept_below = service.data_servers.grace(view)?.map_or(SessionId(0), |grace| grace.below);
        ops.extend(leader.decide(view, &map, kept_below, (now, runtime::wall_clock()))?);
        Ok(ops)
    });
    let ops = ops.map_err(|e: namespace::ViewError| RpcError::StoreFailed { reason: e.to_string() })?;
    if !nameless.is_empty() {
        service.membership.introduce(&nameless).await;
    }
    for outcome in join_all(ops.into_iter().map(|op| service.proposer.submit(op))).await {
        if let Err(refused) = outcome?
            && let Some(failures) = line.failed(&format!("the namespace refused a decision: {refused}"))
        {
            logs::warn!(%refused, failures, "the namespace refused a decision of the leader");
        }
    }
    Ok(())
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

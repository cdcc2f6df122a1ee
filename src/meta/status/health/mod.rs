//! Whether the cluster is healthy, and if not, why and what to do. For `status`, and for operators before
//! they stop a server.
//!
//! Not here: where the facts come from (`status/mod.rs`), and what a further failure would break (`risks`).

use std::collections::{BTreeMap, BTreeSet};

use crate::full_disks::VoterDisks;
use crate::peer_health::seconds;
use crate::placement::{Demand, choose};
use crate::raft::majority_of;
use crate::survival::{Nodes, WritePath};
use crate::types::sites::Sites;
use crate::types::{ClusterMap, DataNode, NodeAddress, NodeId, NodeState, StorageClass, Timestamp};
use crate::wire::health::{Finding, HealthCode, Severity};
use crate::wire::members::{PROMOTE_LAG_MAX, warning};
use crate::wire::status::states::{MemberRole, RaftState};
use crate::wire::status::{DataNodeStatus, ElsewhereStatus, GroupTotals, MetaNodeStatus, ServerStatus};

/// The status warns about the disk of a metadata server once the free space is below the reserve times this
/// factor.
const IN_GOOD_TIME: u64 = 2;

/// The advice for a server that is away for maintenance. If calls fail meanwhile, a reason of its own still
/// asks for servers to be started.
const PLANNED: &str =
    "this is expected during its maintenance: keep the other machines running until it is back";

/// The consequence of a voter that is behind.
pub(super) const WRITES_WAIT: &str = "if another voter stops, writes wait for this one";

/// What the cluster's own policy asks of a group.
const USUAL: Demand = Demand { class: StorageClass::DEFAULT, write_rule: None };

/// The servers in maintenance, each with the end of that maintenance.
pub(super) type Maintenance = BTreeMap<NodeId, Timestamp>;

/// The current problems of the metadata servers, each with advice. `leader` is `None` unless a majority runs.
/// `cut_off` has the servers that hear no leader.
pub(super) fn of_metadata_servers(
    meta: &[MetaNodeStatus],
    leader: Option<NodeId>,
    cut_off: &[NodeId],
    maintenance: &Maintenance,
) -> Vec<Finding> {
    let mut reasons = Vec::from_iter(leader.is_none().then(|| of_no_leader(meta)));
    for server in meta {
        let absence = of_metadata_server(server, meta, leader.is_some(), cut_off, maintenance);
        reasons.extend(
            absence.into_iter().chain(of_snapshot_room(server)).map(|reason| reason.on([server.node])),
        );
    }
    reasons
}

/// The reason of a server that has a leader, but no state from which to judge the rest.
pub(super) fn of_no_state(name: &str) -> Finding {
    Finding::new(
        HealthCode::MetaServerJoining,
        format!("metadata server {name} has no state of the cluster yet, and knows no data servers"),
        "wait, or ask another metadata server",
    )
}

/// The name of a server, or its id if it has never told its name.
pub(super) fn name_of(server: &MetaNodeStatus) -> String {
    if server.name.is_empty() { server.node.to_string() } else { server.name.clone() }
}

/// The current problems of the data servers and their groups.
pub(super) fn of_data(
    path: WritePath<'_>,
    meta: &[MetaNodeStatus],
    data: &[DataNodeStatus],
    groups: GroupTotals,
    leader: Option<NodeId>,
    maintenance: &Maintenance,
) -> Vec<Finding> {
    let mut reasons = of_data_states(path.map, meta, maintenance);
    reasons.extend(of_data_servers(path, data, groups, maintenance));
    // Writers wait for a silent site only until the other one goes on alone.
    reasons.extend(of_space(path.map, path.sites_without(&Nodes::new()).as_ref().or(path.sites)));
    // Only a leader hears data servers. Until it has heard one, nobody knows which blocks that server lacks.
    if meta.iter().any(|server| Some(server.node) == leader && server.reachable) {
        reasons.extend(data.iter().filter(|d| d.answers() && d.compared.is_none()).map(|server| {
            Finding::new(
                HealthCode::DataServerStarting,
                format!("data server {} has not reported to the leader yet", server.name),
                "wait a second",
            )
            .on([server.node])
        }));
    }
    reasons
}

/// True if more than half of the voters answer and may vote.
pub(super) fn is_majority(meta: &[MetaNodeStatus]) -> bool {
    meta.iter().filter(|server| server.may_vote()).count()
        >= majority_of(meta.iter().filter(|server| server.is_voter()).count())
}

/// The warning about the number of voters, or about those that cannot vote now.
pub(super) fn of_voters(meta: &[MetaNodeStatus], maintenance: &Maintenance) -> Option<String> {
    let voters = || meta.iter().filter(|server| server.role == MemberRole::Voter);
    let silent = || voters().filter(|server| !server.may_vote());
    let count = voters().count();
    let away = silent().count();
    if away > 0 && count == 2 * away + 1 && silent().all(|server| maintenance.contains_key(&server.node)) {
        return Some(format!("{away} of {count} voters are in maintenance: one more failure stops writes"));
    }
    warning(count, away)
}

fn of_no_leader(meta: &[MetaNodeStatus]) -> Finding {
    // A server with an empty disk knows no voters: it has only the servers of its configuration.
    let knows_voters = meta.iter().any(MetaNodeStatus::is_voter);
    let voters = || meta.iter().filter(move |server| server.is_voter() || !knows_voters);
    let is_in = |server: &MetaNodeStatus, states: &[RaftState]| states.contains(&server.raft_state);
    let names = |servers: &[&MetaNodeStatus]| Vec::from_iter(servers.iter().copied().map(name_of)).join(", ");
    let (answering, silent): (Vec<_>, Vec<_>) = voters().partition(|server| server.reachable);
    if !silent.is_empty() && answering.iter().all(|server| is_in(server, &[RaftState::Blank])) {
        return Finding::new(
            HealthCode::FoundersMissing,
            format!("the metadata servers that answer have empty disks, and wait for {}", names(&silent)),
            "start these servers, or repair the network to them: an empty server must hear from all in its \
             `peers`, and from the voters that it remembers. If they are lost for good, list only running \
             servers in `peers`, and run `pohmelfs restore FILE`",
        )
        .on(silent.iter().map(|server| server.node));
    }
    let (emptied, kept): (Vec<_>, Vec<_>) =
        voters().partition(|server| is_in(server, &[RaftState::Blank, RaftState::Joining]));
    // A leader that still runs gives them its log, and founders are blank for a moment.
    let is_lost = silent.is_empty()
        && emptied.iter().any(|server| is_in(server, &[RaftState::Joining]))
        && 2 * kept.len() <= voters().count()
        && !kept.iter().any(|server| is_in(server, &[RaftState::Leader]));
    if is_lost {
        let newest = kept.iter().max_by_key(|server| server.applied);
        let from = newest.map_or("SERVER", |server| server.address.as_str());
        return Finding::new(
            HealthCode::MajorityLost,
            format!("no leader can be elected: metadata servers {} have lost their disks", names(&emptied)),
            format!(
                "wipe no other server, and start these with their old disks; if those are gone, save \
                     the state with `pohmelfs dump --from {from} --as-it-is FILE`, move the directories of \
                     all metadata servers away, start them, and run `pohmelfs restore FILE`"
            ),
        )
        .on(emptied.iter().map(|server| server.node))
        .causing("waiting does not help");
    }
    let hint = if is_majority(meta) {
        "a majority runs, and should elect a leader within seconds; if not, look at the logs of these \
         servers, and at the network between them"
    } else if !emptied.is_empty() && !silent.is_empty() {
        "servers with empty disks do not count for a majority: start the silent voters with their disks, and \
         wipe no other. If those are gone, save a survivor's state with `pohmelfs dump --from SERVER \
         --as-it-is FILE`, and see `pohmelfs restore --help`"
    } else {
        "start metadata servers until a majority runs, or repair the network between them, but do not wipe \
         or remove a server: it may be the only one with the newest updates"
    };
    Finding::new(HealthCode::NoLeader, "no metadata leader is known", hint)
}

/// Names the failed checks that metadata servers report about themselves.
pub(super) fn of_own_checks(answers: &[&ServerStatus]) -> Vec<Finding> {
    once_each(
        answers
            .iter()
            .flat_map(|report| &report.findings)
            .filter(|finding| finding.severity != Severity::Note),
    )
}

/// Why a server could not stand in for another one.
fn of_metadata_server(
    server: &MetaNodeStatus,
    all: &[MetaNodeStatus],
    is_led: bool,
    cut_off: &[NodeId],
    maintenance: &Maintenance,
) -> Option<Finding> {
    let name = name_of(server);
    if !server.reachable {
        let what = format!("metadata server {name} does not answer");
        if is_led && maintenance.contains_key(&server.node) {
            return Some(Finding::new(HealthCode::MetaServerDown, what, PLANNED));
        }
        let what = format!("{what}: {}", server.reason);
        let hint = "look at its log (`journalctl -u pohmelfs`), and start it again";
        let down = Finding::new(HealthCode::MetaServerDown, what, hint);
        return Some(if is_led { down.causing("another loss may stop writes") } else { down });
    }
    if !server.is_voter() {
        return None;
    }
    if !server.may_vote() {
        let what = format!("metadata server {name} has no vote yet: {}", server.reason);
        let awaits_voter = server.raft_state == RaftState::Blank
            && all.iter().any(|other| other.is_voter() && !other.reachable);
        let hint = if is_led && awaits_voter {
            "it waits for the voters that do not answer: start them, or take those that are gone for good out \
             with `pohmelfs cluster remove NAME`"
        } else if is_led {
            "leave the other metadata servers running until it has caught up; it goes on by itself"
        } else {
            "it can catch up only from a leader, which the other voters must elect without it"
        };
        return Some(Finding::new(HealthCode::MetaServerJoining, what, hint));
    }
    if let Some(lag) = server.lag.filter(|lag| *lag > PROMOTE_LAG_MAX) {
        let what = format!("metadata server {name} lacks {lag} log entries");
        let hint = "keep the others running until this server has caught up";
        return Some(Finding::new(HealthCode::MetaServerBehind, what, hint).causing(WRITES_WAIT));
    }
    if !is_led || server.reason.is_empty() {
        return None;
    }
    let what = format!("metadata server {name} is not ready: {}", server.reason);
    let unready = if cut_off.contains(&server.node) {
        Finding::new(HealthCode::MetaServerCutOff, what, "keep the others running, and repair its network")
    } else {
        let hint = "keep the others running, and look at its log and its disk; if its files are damaged, \
                    make a dump before you restart it";
        Finding::new(HealthCode::MetaServerNotReady, what, hint)
    };
    Some(unready.causing("this server cannot take over"))
}

fn of_snapshot_room(server: &MetaNodeStatus) -> Option<Finding> {
    let free = server.disk_free?;
    let needed = server.disk_needed?;
    (free < needed).then(|| {
        let what = format!(
            "metadata server {} has {} MiB free, and cannot shorten its log before it has {} MiB",
            name_of(server),
            free >> 20,
            needed >> 20
        );
        Finding::new(HealthCode::MetaDiskLow, what, "free space on its disk, or use a larger disk")
            .causing("the log keeps growing until the disk is full")
    })
}

/// Names each server whose real address differs from the address that the cluster has for it. The text gives
/// both addresses.
pub(super) fn of_copies(
    map: &ClusterMap,
    meta: &[MetaNodeStatus],
    elsewhere: &[ElsewhereStatus],
) -> Vec<Finding> {
    let mut named = BTreeSet::new();
    let new = elsewhere.iter().filter(|e| named.insert((e.node, e.address.clone())));
    let reason = |e: &ElsewhereStatus| {
        let of_data = map.data.get(&e.node).map(|d| ("data", d.name.clone(), d.address.0.clone()));
        let of_meta = meta.iter().find(|m| m.node == e.node);
        let of_meta = of_meta.map(|m| ("metadata", m.name.clone(), m.address.clone()));
        let (kind, name, address) = of_data.or(of_meta)?;
        if !e.is_double && e.address == address {
            // The server reaches the others, but they do not reach it: another reason says already that it
            // does not answer.
            return None;
        }
        let reason = if e.is_double {
            Finding::new(
                HealthCode::ServerRunsTwice,
                format!(
                    "{kind} server {name} runs twice: at {address}, where the cluster calls it, and at {}",
                    e.address
                ),
                "stop one of the two; to keep both machines, move the configuration of the new one away, \
                 and use `pohmelfs init` with --join there",
            )
        } else {
            Finding::new(
                HealthCode::ServerMoved,
                format!(
                    "{kind} server {name} does not answer at {address}, where the cluster calls it; a \
                     server with its id runs at {}",
                    e.address
                ),
                "start it at the first address; or write the second into `peers` of the other metadata \
                 servers, and restart them one by one",
            )
        };
        Some(reason.on([e.node]).about(&e.address))
    };
    new.filter_map(reason).collect()
}

/// Names the servers whose clocks are wrong. `odd` lists these servers, each with the nanoseconds by which
/// its clock is ahead.
pub(super) fn of_clocks(meta: &[MetaNodeStatus], odd: &[(NodeId, i64)]) -> Vec<Finding> {
    let reason = |(node, ahead): &(NodeId, i64)| {
        let name = &meta.iter().find(|m| m.node == *node)?.name;
        let way = if *ahead > 0 { "ahead of" } else { "behind" };
        Some(
            Finding::new(
                HealthCode::ClockSkew,
                format!(
                    "the clock of metadata server {name} is {} {way} those of the others",
                    seconds(ahead.saturating_abs())
                ),
                "set the clock of its machine (NTP)",
            )
            .on([*node])
            .causing("while it leads, files get their times from it"),
        )
    };
    odd.iter().filter_map(reason).collect()
}

/// Names disks of metadata servers that are full, or will be soon.
pub(super) fn of_disks(meta: &[MetaNodeStatus], disks: &VoterDisks, are_full: bool) -> Vec<Finding> {
    let is_low = |(_, free, reserve): &(NodeId, u64, u64)| *free < reserve.saturating_mul(IN_GOOD_TIME);
    let low = disks.rooms().filter(is_low).map(|(node, free, reserve)| {
        let name = meta.iter().find(|m| m.node == node).map_or_else(|| node.to_string(), |m| m.name.clone());
        Finding::new(
            HealthCode::MetaDiskLow,
            format!("the disk of metadata server {name} has {} MiB free", free >> 20),
            format!(
                "remove other programs' files from that disk, give it a larger one, or remove files and \
                 snapshots in the cluster; if a data server shares the disk, raise its `reserve_bytes` above \
                 {} MiB",
                reserve.saturating_mul(IN_GOOD_TIME) >> 20
            ),
        )
        .on([node])
        .causing(format!(
            "when most of these disks have less than {} MiB, no files can be made or written",
            reserve >> 20
        ))
    });
    let full = are_full.then(|| {
        Finding::new(
            HealthCode::MetaDisksFull,
            "the disks of the metadata servers are full: files can be read and removed, but not made or \
             written (ENOSPC)",
            "remove files, or make room on the disks named here",
        )
    });
    full.into_iter().chain(low).collect()
}

/// Names the data servers that are neither up nor removed.
fn of_data_states(map: &ClusterMap, meta: &[MetaNodeStatus], maintenance: &Maintenance) -> Vec<Finding> {
    let members = map.grouped();
    let running = Vec::from_iter(meta.iter().filter(|m| m.reachable).map(|m| NodeAddress(m.address.clone())));
    let answering = map.data.values().filter(|n| n.state.answers()).map(|n| &n.address);
    let live_hosts: BTreeSet<&str> = answering.chain(&running).map(NodeAddress::host).collect();
    let reason = |node: &DataNode| {
        let host = node.address.host();
        let remove = format!("`pohmelfs cluster remove {}`", node.node);
        let is_draining = node.state == NodeState::Draining;
        let is_missed = !is_draining && (members.contains(&node.node) || members.is_empty());
        let hint = if is_draining {
            "the server is removed once it is empty: `pohmelfs workers` shows the progress".into()
        } else if maintenance.contains_key(&node.node) {
            PLANNED.into()
        } else if let Some(seed) = running.first()
            && !live_hosts.contains(host)
        {
            let replica_count = map.layout.replica_count;
            let up_count = map.data.values().filter(|other| other.state.takes_blocks()).count();
            let other_way = if up_count >= usize::from(replica_count) {
                format!("or do without it: `pohmelfs cluster retire {host}`")
            } else {
                format!("because the running data servers are too few for {replica_count} replicas")
            };
            format!(
                "start it again: no server on {host} answers; if that machine is gone for good, \
                 replace it with `pohmelfs init --join {seed} --replace {host} --key FILE --meta-dir \
                 DIR --data-dirs DIRS --start` on a new one, {other_way}"
            )
        } else if is_missed {
            format!(
                "start it again, or look at its log; once other servers can take its place, {remove} \
                     gives it up"
            )
        } else {
            format!("other servers have its blocks: start it again, or take it out with {remove}")
        };
        let what = format!("data server {} is {}", node.name, node.state.word());
        let reason = if is_draining {
            Finding::new(HealthCode::DataServerDraining, what, hint)
        } else if is_missed {
            Finding::new(HealthCode::DataServerDown, what, hint)
                .causing("its blocks are read from other replicas")
                .causing("if it stays away and a spare data server has room, that one takes its place")
        } else {
            Finding::new(HealthCode::DataServerReplaced, what, hint)
        };
        reason.on([node.node])
    };
    map.data.values().filter(|n| !matches!(n.state, NodeState::Up | NodeState::Removed)).map(reason).collect()
}

/// True if groups miss servers, and all of these are in maintenance.
fn are_absences_planned(map: &ClusterMap, maintenance: &Maintenance) -> bool {
    let members = map.grouped();
    let mut absent = map.data.values().filter(|n| !n.state.answers() && members.contains(&n.node)).peekable();
    absent.peek().is_some() && absent.all(|n| maintenance.contains_key(&n.node))
}

fn of_data_servers(
    path: WritePath<'_>,
    data: &[DataNodeStatus],
    groups: GroupTotals,
    maintenance: &Maintenance,
) -> Vec<Finding> {
    let map = path.map;
    let mut reasons = Vec::new();
    for server in data.iter().filter(|d| d.state == NodeState::Up) {
        let what = match server.compared {
            Some(false) if server.lacking == 0 => {
                format!("data server {} checks whether it lacks blocks", server.name)
            }
            Some(false) => format!(
                "data server {} fetches {} blocks that it lacks, and checks for more",
                server.name, server.lacking
            ),
            Some(true) if server.lacking > 0 => {
                format!("data server {} lacks {} blocks and fetches them", server.name, server.lacking)
            }
            _ => continue,
        };
        let hint = "wait, and resume `catch_up` if it is paused; if the number does not fall, `pohmelfs \
                    check` names the blocks that no server has, and what refers to them";
        let reason = Finding::new(HealthCode::DataServerCatchingUp, what, hint).on([server.node]);
        reasons.push(reason.causing("the blocks that it lacks have fewer replicas"));
    }
    if groups.count == 0 {
        let what = format!(
            "{} data servers are registered, {} are needed",
            map.data.len(),
            map.layout.replica_count
        );
        let reason = Finding::new(HealthCode::TooFewDataServers, what, "start more data servers");
        reasons.push(reason.causing("only small files can be written"));
    } else if groups.whole == 0 && !path.admits(USUAL, 0, &Nodes::new(), &Nodes::new()) {
        let what =
            format!("no group has the {} data servers that the write rule asks for", map.layout.durable_min);
        let reason = Finding::new(HealthCode::NoWriteQuorum, what, "start data servers");
        reasons.push(reason.causing("only small files can be written"));
    } else if groups.whole == 0 {
        let what = "no group has all of its data servers";
        let step = if are_absences_planned(map, maintenance) {
            "finish the maintenance"
        } else {
            "start the missing servers"
        };
        reasons.push(
            Finding::new(HealthCode::NoWholeGroup, what, step).causing("new blocks get fewer replicas"),
        );
    }
    if groups.lost > 0 {
        let what = format!("{} groups have too few running servers to be read", groups.lost);
        let reason = Finding::new(HealthCode::GroupsUnreadable, what, "start their servers");
        reasons.push(reason.causing("their blocks cannot be read"));
    }
    reasons
}

/// Names the failed checks that data servers report while they are up. A failed check that several report is
/// named once.
pub(super) fn of_reported_checks(map: &ClusterMap, reported: &[(NodeId, Finding)]) -> Vec<Finding> {
    let is_up = |sender: &NodeId| map.data.get(sender).is_some_and(|server| server.state.answers());
    once_each(reported.iter().filter(|(sender, _)| is_up(sender)).map(|(_, finding)| finding))
}

fn once_each<'t>(findings: impl Iterator<Item = &'t Finding>) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    findings.filter(|finding| seen.insert(*finding)).cloned().collect()
}

/// Names data servers without room for a block, and what this means for new blocks.
fn of_space(map: &ClusterMap, sites: Option<&Sites>) -> Option<Finding> {
    let len = u64::from(map.layout.block_len);
    let is_full = |node: &&DataNode| node.state.takes_blocks() && node.capacity.free < len;
    // Only directories that take writes count for the size of a server.
    let (diskless, full): (Vec<_>, Vec<_>) =
        map.data.values().filter(is_full).partition(|node| node.capacity.total == 0);
    let lack = |servers: &[&DataNode], what: &str| {
        let names = Vec::from_iter(servers.iter().map(|server| server.name.as_str())).join(", ");
        match servers.len() {
            0 => None,
            1 => Some(format!("data server {names} has no {what}")),
            _ => Some(format!("data servers {names} have no {what}")),
        }
    };
    let lacks = [lack(&full, "room for another block"), lack(&diskless, "disk that takes blocks")];
    let who = lacks.into_iter().flatten().reduce(|first, second| format!("{first}, and {second}"))?;
    let hint = if full.is_empty() {
        "this is not for lack of space: follow the other advice about these servers"
    } else {
        "add data servers, give these more space, or remove files"
    };
    let nodes = map.data.values().filter(is_full).map(|node| node.node);
    let reason = |code, what| Some(Finding::new(code, what, hint).on(nodes));
    match choose(map, sites, USUAL, len, 0, &[]) {
        Some(choice) if choice.whole => {
            reason(HealthCode::DataServerFull, format!("{who}: new blocks go to others"))
        }
        Some(_) => reason(HealthCode::SpaceShort, format!("{who}: new blocks get fewer replicas")),
        // Even an empty block would get no group, so lack of room is not the cause. `of_data_servers`
        // reports the real cause.
        None if choose(map, sites, USUAL, 0, 0, &[]).is_none() => None,
        None => reason(HealthCode::SpaceExhausted, format!("{who}: writing fails (ENOSPC)")),
    }
}

#[cfg(test)]
mod tests;

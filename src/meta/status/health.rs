//! Whether the cluster is healthy, and if not, why and what to do. For `status`, and for operators before
//! they stop a server.
//!
//! Not here: where the facts come from (`status/mod.rs`), and what a further failure would break (`risks`).

use std::collections::{BTreeMap, BTreeSet};

use super::sites::{NO_WHOLE_GROUP, absent_data, going_on, lagging_meta, silent_meta, unready_meta};
use super::word;
use crate::full_disks::Disks;
use crate::peer_health::seconds;
use crate::placement::{Demand, choose_in_sites};
use crate::types::sites::Sites;
use crate::types::{ClusterMap, DataNode, NodeAddress, NodeId, NodeState, StorageClass, Timestamp};
use crate::wire::members::{PROMOTE_LAG_MAX, warning};
use crate::wire::status::{
    DataNodeStatus, ElsewhereStatus, GroupTotals, Health, HealthReason, MetaNodeStatus, ServerStatus,
    TroubleStatus,
};

/// The status warns about the disk of a metadata server once the free space is below the reserve times this
/// factor.
const IN_GOOD_TIME: u64 = 2;

/// The advice for a server that is away for maintenance. If calls fail meanwhile, a reason of its own still
/// asks for servers to be started.
const PLANNED: &str =
    "this is expected during its maintenance: keep the other machines running until it is back";

/// What the cluster's own policy asks of a group.
const USUAL: Demand = Demand { class: StorageClass::DEFAULT, write_rule: None };

/// The servers in maintenance, each with the end of that maintenance.
pub(super) type Maintenance = BTreeMap<NodeId, Timestamp>;

/// The current problems of the metadata servers, each with advice. `leader` is `None` unless a majority runs.
pub(super) fn of_metadata_servers(
    meta: &[MetaNodeStatus],
    leader: Option<NodeId>,
    maintenance: &Maintenance,
) -> Vec<HealthReason> {
    let mut reasons = Vec::from_iter(leader.is_none().then(|| of_no_leader(meta)));
    reasons.extend(meta.iter().flat_map(|server| of_metadata_server(server, leader.is_some(), maintenance)));
    reasons
}

/// The reason of a server that has a leader, but no state from which to judge the rest.
pub(super) fn of_no_state(name: &str) -> HealthReason {
    HealthReason {
        health: Health::Degraded,
        what: format!("metadata server {name} has no state of the cluster yet, and knows no data servers"),
        hint: "wait, or ask another metadata server".into(),
    }
}

/// The name of a server, or its id if it has never told its name.
pub(super) fn name_of(server: &MetaNodeStatus) -> String {
    if server.name.is_empty() { server.node.to_string() } else { server.name.clone() }
}

/// The current problems of the data servers and their groups.
pub(super) fn of_data(
    map: &ClusterMap,
    sites: Option<&Sites>,
    meta: &[MetaNodeStatus],
    data: &[DataNodeStatus],
    groups: GroupTotals,
    leader: Option<NodeId>,
    maintenance: &Maintenance,
) -> Vec<HealthReason> {
    let mut reasons = of_data_states(map, meta, maintenance);
    // Writers wait for a silent site only until the other one goes on alone.
    let later = sites.and_then(|sites| {
        going_on(sites, |site| {
            map.data.values().any(|s| s.state.answers() && sites.site_of(s.node) == Some(site))
        })
    });
    reasons.extend(of_data_servers(map, later.as_ref().or(sites), data, groups, maintenance));
    // Only a leader hears data servers. Until it has heard one, nobody knows which blocks that server lacks.
    if meta.iter().any(|server| Some(server.node) == leader && server.reachable) {
        reasons.extend(data.iter().filter(|d| d.answers() && d.compared.is_none()).map(|server| {
            HealthReason {
                health: Health::Degraded,
                what: format!("data server {} has not reported to the leader yet", server.name),
                hint: "wait a second".into(),
            }
        }));
    }
    reasons
}

/// True if more than half of the voters answer and may vote.
pub(super) fn is_majority(meta: &[MetaNodeStatus]) -> bool {
    2 * meta.iter().filter(|server| server.may_vote()).count()
        > meta.iter().filter(|server| server.is_voter()).count()
}

/// The warning about the number of voters, or about those that cannot vote now.
pub(super) fn of_voters(meta: &[MetaNodeStatus], maintenance: &Maintenance) -> Option<String> {
    let voters = || meta.iter().filter(|server| server.role == "voter");
    let silent = || voters().filter(|server| !server.may_vote());
    let (count, away) = (voters().count(), silent().count());
    if away > 0 && count == 2 * away + 1 && silent().all(|server| maintenance.contains_key(&server.node)) {
        return Some(format!("{away} of {count} voters are in maintenance: one more failure stops writes"));
    }
    warning(count, away)
}

fn of_no_leader(meta: &[MetaNodeStatus]) -> HealthReason {
    let down = |what: String, hint: String| HealthReason { health: Health::Down, what, hint };
    // A server with an empty disk knows no voters: it has only the servers of its configuration.
    let knows_voters = meta.iter().any(MetaNodeStatus::is_voter);
    let voters = || meta.iter().filter(move |server| server.is_voter() || !knows_voters);
    let is_in = |server: &MetaNodeStatus, states: &[&str]| states.contains(&server.raft_state.as_str());
    let names = |servers: &[&MetaNodeStatus]| Vec::from_iter(servers.iter().copied().map(name_of)).join(", ");
    let (answering, silent): (Vec<_>, Vec<_>) = voters().partition(|server| server.reachable);
    if !silent.is_empty() && answering.iter().all(|server| is_in(server, &["blank"])) {
        return down(
            format!("the metadata servers that answer have empty disks, and wait for {}", names(&silent)),
            "start all servers in `peers`, or repair the network between them: the first start of a cluster needs \
             every one of them"
                .into(),
        );
    }
    let (emptied, kept): (Vec<_>, Vec<_>) = voters().partition(|server| is_in(server, &["blank", "joining"]));
    // A leader that still runs gives them its log, and founders are blank for a moment.
    let is_lost = silent.is_empty()
        && emptied.iter().any(|server| is_in(server, &["joining"]))
        && 2 * kept.len() <= voters().count()
        && !kept.iter().any(|server| is_in(server, &["leader"]));
    if is_lost {
        let newest = kept.iter().max_by_key(|server| server.applied);
        let from = newest.map_or("SERVER", |server| server.address.as_str());
        return down(
            format!("no leader can be elected: metadata servers {} have lost their disks", names(&emptied)),
            format!(
                "waiting does not help, and no other server may be wiped. If their old disks exist, start them with \
                 these. Otherwise save the state with `pohmelfs dump --from {from} --as-it-is FILE`, move the \
                 directories of all metadata servers away, start them, and run `pohmelfs restore FILE`"
            ),
        );
    }
    let hint = if is_majority(meta) {
        "a majority runs, and should elect a leader within seconds. If not, look at the logs of these servers, and at \
         the network between them"
    } else {
        "start metadata servers until a majority runs, or repair the network between them. Do not wipe or remove a \
         server: it may be the only one with the newest updates"
    };
    down("no metadata leader is known".into(), hint.into())
}

/// Names the troubles that metadata servers report about themselves.
pub(super) fn of_own_troubles(answers: &[&ServerStatus]) -> Vec<HealthReason> {
    once_each(answers.iter().flat_map(|status| &status.troubles))
}

fn of_metadata_server(server: &MetaNodeStatus, is_led: bool, maintenance: &Maintenance) -> Vec<HealthReason> {
    let name = name_of(server);
    let mut reasons = Vec::new();
    let mut add = |what, hint: &str| {
        reasons.push(HealthReason { health: Health::Degraded, what, hint: hint.to_owned() })
    };
    if !server.reachable && is_led && maintenance.contains_key(&server.node) {
        add(format!("metadata server {name} does not answer"), PLANNED);
    } else if !server.reachable {
        add(
            format!("{} {}", silent_meta(&name), server.reason),
            if is_led {
                "start it again, or look at its log; another loss may stop writes"
            } else {
                "start it again, or look at its log"
            },
        );
    } else if server.is_voter() && !server.may_vote() {
        add(
            format!("metadata server {name} has no vote yet: {}", server.reason),
            if is_led {
                "leave the other metadata servers running until it has caught up; it goes on by itself"
            } else {
                "it can catch up only from a leader, which the other voters must elect without it"
            },
        );
    } else if let Some(lag) = server.lag.filter(|lag| server.is_voter() && *lag > PROMOTE_LAG_MAX) {
        add(
            format!("{} {lag} log entries", lagging_meta(&name)),
            "keep the others running until this server has caught up: if one stops, writes wait for it",
        );
    } else if is_led && server.is_voter() && !server.reason.is_empty() {
        add(
            unready_meta(&name, &server.reason),
            "keep the others running: this server cannot take over. If that lasts, look at its log and its disk; if its \
             files are damaged, make a dump before you restart it",
        );
    }
    if let (Some(free), Some(needed)) = (server.disk_free, server.disk_needed)
        && free < needed
    {
        add(
            format!(
                "metadata server {name} has {} MiB free and builds no snapshot before it has {}",
                free >> 20,
                needed >> 20
            ),
            "free space on its disk, or use a larger disk: the log keeps growing until the disk is full",
        );
    }
    reasons
}

/// Names each server whose real address differs from the address that the cluster has for it. The text gives
/// both addresses.
pub(super) fn of_copies(
    map: &ClusterMap,
    meta: &[MetaNodeStatus],
    elsewhere: &[ElsewhereStatus],
) -> Vec<HealthReason> {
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
        let (what, hint) = if e.is_double {
            (
                format!(
                    "{kind} server {name} runs twice: at {address}, where the cluster calls it, and at {}",
                    e.address
                ),
                "stop one of the two. To keep both machines, move the configuration of the new one away, and use `pohmelfs init` with --join there",
            )
        } else {
            (
                format!(
                    "{kind} server {name} does not answer at {address}, where the cluster calls it; a server with its id runs at {}",
                    e.address
                ),
                "start it at the first address; or write the second into `peers` of the other metadata servers, and restart them one by one",
            )
        };
        Some(HealthReason { health: Health::Degraded, what, hint: hint.to_owned() })
    };
    new.filter_map(reason).collect()
}

/// Names the servers whose clocks are wrong. `odd` lists these servers, each with the nanoseconds by which
/// its clock is ahead.
pub(super) fn of_clocks(meta: &[MetaNodeStatus], odd: &[(NodeId, i64)]) -> Vec<HealthReason> {
    let reason = |(node, ahead): &(NodeId, i64)| {
        let name = &meta.iter().find(|m| m.node == *node)?.name;
        let way = if *ahead > 0 { "ahead of" } else { "behind" };
        Some(HealthReason {
            health: Health::Degraded,
            what: format!(
                "the clock of metadata server {name} is {} {way} those of the others",
                seconds(ahead.saturating_abs())
            ),
            hint: "set the clock of its machine (NTP): while it leads, files get their times from it".into(),
        })
    };
    odd.iter().filter_map(reason).collect()
}

/// Names disks of metadata servers that are full, or will be soon.
pub(super) fn of_disks(meta: &[MetaNodeStatus], disks: &Disks, are_full: bool) -> Vec<HealthReason> {
    let is_low = |(_, free, reserve): &(NodeId, u64, u64)| *free < reserve.saturating_mul(IN_GOOD_TIME);
    let low = disks.rooms().filter(is_low).map(|(node, free, reserve)| {
        let name = meta.iter().find(|m| m.node == node).map_or_else(|| node.to_string(), |m| m.name.clone());
        HealthReason {
            health: Health::Degraded,
            what: format!(
                "the disk of metadata server {name} has {} MiB free; when most of these disks have less than {} MiB, no files can be made or written",
                free >> 20,
                reserve >> 20
            ),
            hint: "free space on that disk, give it a larger one, or remove files and snapshots. If a data server shares \
                   the disk, raise its `reserve_bytes` above twice the second figure"
                .into(),
        }
    });
    let full = are_full.then(|| HealthReason {
        health: Health::Down,
        what: "the disks of the metadata servers are full: files can be read and removed, but not made or written (ENOSPC)".into(),
        hint: "remove files, or make room on the disks named here".into(),
    });
    full.into_iter().chain(low).collect()
}

/// Names the data servers that are neither up nor removed.
fn of_data_states(map: &ClusterMap, meta: &[MetaNodeStatus], maintenance: &Maintenance) -> Vec<HealthReason> {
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
        } else if let Some(seed) = running.first().filter(|_| !live_hosts.contains(host)) {
            format!(
                "start it again: no server on {host} answers. If that machine is gone for good, replace it with \
                 `pohmelfs init --join {seed} --replace {host} --start` on a new one, or do without it: \
                 `pohmelfs cluster retire {host}`"
            )
        } else if is_missed {
            format!(
                "start it again, or look at its log; its blocks are read from other replicas. If it stays away, other data \
                 servers with room take its place; once there are enough of them, {remove} gives it up"
            )
        } else {
            format!("other servers have its blocks: start it again, or take it out with {remove}")
        };
        let health = if is_missed { Health::Degraded } else { Health::Ok };
        HealthReason { health, what: absent_data(&node.name, &word(&node.state)), hint }
    };
    map.data.values().filter(|n| !matches!(n.state, NodeState::Up | NodeState::Removed)).map(reason).collect()
}

/// True if groups miss servers, and all of these are in maintenance.
fn are_absences_planned(map: &ClusterMap, maintenance: &Maintenance) -> bool {
    let members = map.grouped();
    let mut absent = map.data.values().filter(|n| !n.state.answers() && members.contains(&n.node)).peekable();
    absent.peek().is_some() && absent.all(|n| maintenance.contains_key(&n.node))
}

/// True if some group takes blocks, at the latest when writers no longer wait for a silent failure domain.
fn has_write_quorum(map: &ClusterMap, sites: Option<&Sites>) -> bool {
    let mut later = map.clone();
    for server in later.data.values_mut().filter(|server| server.state == NodeState::Suspect) {
        server.state = NodeState::Down;
    }
    choose_in_sites(&later, sites, USUAL, 0, 0, &[]).is_some()
}

fn of_data_servers(
    map: &ClusterMap,
    sites: Option<&Sites>,
    data: &[DataNodeStatus],
    groups: GroupTotals,
    maintenance: &Maintenance,
) -> Vec<HealthReason> {
    let mut reasons = Vec::new();
    let mut add =
        |health, what: String, hint: &str| reasons.push(HealthReason { health, what, hint: hint.to_owned() });
    for server in data.iter().filter(|d| d.state == "up") {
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
        add(
            Health::Degraded,
            what,
            "wait: the server fetches them unless `catch_up` is paused; until then these blocks have fewer replicas. If \
             the number does not fall, `pohmelfs check` names the blocks that no server has, and what refers to them",
        );
    }
    if groups.count == 0 {
        let what = format!(
            "{} data servers are registered, {} are needed",
            map.data.len(),
            map.layout.replica_count
        );
        add(Health::Degraded, what, "start more data servers: until then only small files can be written");
    } else if groups.whole == 0 && !has_write_quorum(map, sites) {
        let what =
            format!("no group has the {} data servers that the write rule asks for", map.layout.durable_min);
        add(Health::Down, what, "start data servers: until then only small files can be written");
    } else if groups.whole == 0 {
        let what = NO_WHOLE_GROUP.to_owned();
        let step = if are_absences_planned(map, maintenance) {
            "finish the maintenance"
        } else {
            "start the missing servers"
        };
        add(Health::Degraded, what, &format!("{step}: until then new blocks get fewer replicas"));
    }
    if groups.lost > 0 {
        let what = format!("{} groups have too few running servers to be read", groups.lost);
        add(Health::Down, what, "start their servers: until then their blocks cannot be read");
    }
    reasons.extend(of_space(map, sites));
    reasons
}

/// Names the troubles that data servers report while they are up. A trouble that several report is named
/// once.
pub(super) fn of_troubles(map: &ClusterMap, troubles: &[TroubleStatus]) -> Vec<HealthReason> {
    once_each(
        troubles
            .iter()
            .filter(|trouble| map.data.get(&trouble.node).is_some_and(|node| node.state.answers())),
    )
}

fn once_each<'t>(troubles: impl Iterator<Item = &'t TroubleStatus>) -> Vec<HealthReason> {
    let mut reasons: Vec<HealthReason> = Vec::new();
    for TroubleStatus { what, hint, .. } in troubles {
        if !reasons.iter().any(|reason| reason.what == *what) {
            let health =
                if what.starts_with(TroubleStatus::WENT_BACK) { Health::Down } else { Health::Degraded };
            reasons.push(HealthReason { health, what: what.clone(), hint: hint.clone() });
        }
    }
    reasons
}

/// Names data servers without room for a block, and what this means for new blocks.
fn of_space(map: &ClusterMap, sites: Option<&Sites>) -> Option<HealthReason> {
    let len = u64::from(map.layout.block_len);
    let is_full = |node: &&DataNode| node.state.takes_blocks() && node.capacity.free < len;
    let full: Vec<&str> = map.data.values().filter(is_full).map(|node| node.name.as_str()).collect();
    let who = match &full[..] {
        [name] => format!("data server {name} has no room for another block"),
        names => format!("data servers {} have no room for another block", names.join(", ")),
    };
    // Only directories that take writes count for the size of a server.
    let hint = if map.data.values().filter(is_full).all(|node| node.capacity.total == 0) {
        "no directory there takes blocks, but not for lack of space: follow the other advice about these servers"
    } else {
        "add data servers, give these more space, or remove files"
    };
    let reason = |health, what| Some(HealthReason { health, what, hint: hint.to_owned() });
    match choose_in_sites(map, sites, USUAL, len, 0, &[]) {
        _ if full.is_empty() => None,
        Some(choice) if choice.whole => reason(Health::Ok, format!("{who}: new blocks go to others")),
        Some(_) => reason(Health::Degraded, format!("{who}: new blocks get fewer replicas")),
        // Even an empty block would get no group, so lack of room is not the cause. `of_data_servers`
        // reports the real cause.
        None if choose_in_sites(map, sites, USUAL, 0, 0, &[]).is_none() => None,
        None => reason(Health::Down, format!("{who}: writing fails (ENOSPC)")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement;
    use crate::types::sites::{Place, Site, SitePlan, SiteState};
    use crate::types::{BLOCK_LEN_MAX, Capacity, DomainLabel};

    fn of_meta(server: MetaNodeStatus) -> Vec<String> {
        of_metadata_servers(&[server], Some(NodeId(1)), &Maintenance::new())
            .into_iter()
            .map(|r| r.what)
            .collect()
    }

    #[test]
    fn without_a_leader_the_advice_depends_on_who_has_a_disk() {
        let said = |role: &str, states: [&str; 3]| {
            let meta = (1..).zip(states).map(|(node, state)| MetaNodeStatus {
                node: NodeId(node),
                address: format!("host{node}:7000"),
                reachable: !state.is_empty(),
                role: role.into(),
                raft_state: state.into(),
                ..MetaNodeStatus::default()
            });
            let reasons = of_metadata_servers(&Vec::from_iter(meta), None, &Maintenance::new());
            assert_eq!(reasons[0].health, Health::Down);
            Vec::from_iter(reasons.iter().map(|reason| format!("{}: {}", reason.what, reason.hint)))
                .join("\n")
        };
        let first = said("", ["blank", "blank", ""]);
        assert!(
            first.contains("wait for 3:") && first.contains("server 3 does") && !first.contains("majority")
        );
        for role in ["voter", ""] {
            let lost = said(role, ["joining", "follower", "joining"]);
            assert!(lost.contains("--from host2:7000 --as-it-is") && !lost.contains("by itself"), "{lost}");
        }
        for states in
            [["joining", "follower", ""], ["joining", "leader", "joining"], ["blank", "candidate", "blank"]]
        {
            assert!(!said("voter", states).contains("restore"), "{states:?}");
        }
    }

    /// The health report names a voter that cannot vote yet. If an operator stopped another server now, there
    /// would be no majority.
    #[test]
    fn the_health_names_a_voter_that_cannot_vote_yet() {
        let server = |role: &str, state: &str| MetaNodeStatus {
            name: "meta-3".into(),
            reachable: true,
            role: role.into(),
            raft_state: state.into(),
            ..MetaNodeStatus::default()
        };
        for state in ["joining", "blank"] {
            let said = of_meta(server("voter", state));
            assert!(matches!(&said[..], [what] if what.contains("meta-3 has no vote")), "{said:?}");
        }
        assert!(of_meta(server("voter", "follower")).is_empty());
        let behind = of_meta(MetaNodeStatus { lag: Some(20_000), ..server("voter", "follower") });
        assert!(matches!(&behind[..], [what] if what.contains("lacks 20000")), "{behind:?}");
        assert!(of_meta(server("learner", "joining")).is_empty(), "it is not counted");
    }

    #[test]
    fn the_health_names_a_disk_without_room_for_a_snapshot() {
        let server = |free| MetaNodeStatus {
            name: "meta-3".into(),
            reachable: true,
            disk_free: Some(free),
            disk_needed: Some(500 << 20),
            ..MetaNodeStatus::default()
        };
        let said = of_meta(server(100 << 20));
        assert!(
            matches!(&said[..], [what] if what.contains("100 MiB free") && what.contains("500")),
            "{said:?}"
        );
        assert!(of_meta(server(500 << 20)).is_empty());
    }

    /// Data servers 1 to 4, each in its own failure domain and with room for the given number of blocks; and
    /// all groups that they form.
    fn map_with(free: [u64; 4]) -> ClusterMap {
        let mut map = ClusterMap::default();
        for (id, free) in (1..).zip(free) {
            let node = DataNode {
                node: NodeId(id),
                name: format!("data-{id}"),
                address: NodeAddress::default(),
                http: NodeAddress::default(),
                domain: DomainLabel(format!("host-{id}")),
                capacity: Capacity { total: 1 << 40, free: free * u64::from(BLOCK_LEN_MAX), block_count: 0 },
                state: NodeState::Up,
                since: Timestamp(0),
            };
            map.data.insert(node.node, node);
        }
        map.groups = placement::form_groups(&map).into_iter().map(|group| (group.group, group)).collect();
        map
    }

    #[test]
    fn a_server_in_maintenance_need_not_be_started_while_the_cluster_works() {
        let mut map = map_with([9; 4]);
        map.data.get_mut(&NodeId(1)).unwrap().state = NodeState::Down;
        let meta = [MetaNodeStatus { node: NodeId(7), ..Default::default() }];
        let starts = |planned: &[u64], leader, lost| {
            let maintenance: Maintenance = planned.iter().map(|id| (NodeId(*id), Timestamp(1))).collect();
            let groups = GroupTotals { count: 1, lost, ..GroupTotals::default() };
            let mut reasons = of_metadata_servers(&meta, leader, &maintenance);
            reasons.extend(of_data(&map, None, &meta, &[], groups, leader, &maintenance));
            assert!(reasons.iter().all(|reason| reason.health >= Health::Degraded), "{reasons:?}");
            reasons.iter().filter(|reason| reason.hint.starts_with("start")).count()
        };
        let leader = Some(NodeId(8));
        assert_eq!(starts(&[1, 7], leader, 0), 0);
        assert_eq!(starts(&[2], leader, 0), 3, "another machine is in maintenance");
        assert_eq!(starts(&[1, 7], leader, 1), 1, "blocks cannot be read");
        assert_eq!(starts(&[1, 7], None, 0), 2, "the majority is gone");
    }

    #[test]
    fn a_silent_machine_is_retired_or_replaced_as_a_whole() {
        let mut map = map_with([9; 4]);
        let dead = map.data.get_mut(&NodeId(1)).unwrap();
        (dead.state, dead.address) = (NodeState::Down, NodeAddress("one:2".into()));
        let hint = |address: &str| {
            let meta = [MetaNodeStatus { address: address.into(), reachable: true, ..Default::default() }];
            of_data_states(&map, &meta, &Maintenance::new()).remove(0).hint
        };
        assert!(hint("two:1").contains("--join two:1 --replace one") && hint("two:1").contains("retire one"));
        assert!(hint("one:1").contains("cluster remove 1"));
    }

    /// A full data server is named, together with what it means for new blocks.
    #[test]
    fn a_full_data_server_is_named_with_what_it_means() {
        let said = |free| of_space(&map_with(free), None).map(|reason| (reason.health, reason.what));
        assert_eq!(said([9, 9, 9, 9]), None);
        let (health, what) = said([0, 9, 9, 9]).unwrap();
        assert!(
            health == Health::Ok && what.contains("data-1 has") && what.contains("go to others"),
            "{what}"
        );
        let (health, what) = said([0, 0, 9, 9]).unwrap();
        assert!(health == Health::Degraded && what.contains("data-1, data-2 have"), "{what}");
        assert!(what.contains("fewer replicas"), "{what}");
        let (health, what) = said([0, 0, 0, 9]).unwrap();
        assert!(health == Health::Down && what.contains("ENOSPC"), "{what}");
    }

    #[test]
    fn a_trouble_that_several_data_servers_report_is_listed_once() {
        let say =
            |node, what: &str| TroubleStatus { node: NodeId(node), what: what.into(), hint: "mend".into() };
        let mut map = map_with([9; 4]);
        let troubles = [say(1, "a disk"), say(2, "nobody calls data-4"), say(3, "nobody calls data-4")];
        let said = |map: &ClusterMap| {
            of_troubles(map, &troubles).into_iter().map(|reason| reason.what).collect::<Vec<_>>()
        };
        assert_eq!(said(&map), ["a disk", "nobody calls data-4"]);
        map.data.get_mut(&NodeId(1)).unwrap().state = NodeState::Down;
        assert_eq!(said(&map), ["nobody calls data-4"], "what it said before it went is over");
    }

    /// A data server that lacks blocks is named, although all servers are up.
    #[test]
    fn the_health_names_a_data_server_that_lacks_blocks() {
        let said = |compared, lacking| {
            let data = DataNodeStatus {
                name: "data-2".into(),
                state: "up".into(),
                compared,
                lacking,
                ..DataNodeStatus::default()
            };
            let groups = GroupTotals { count: 1, whole: 1, ..GroupTotals::default() };
            let reasons = of_data(
                &ClusterMap::default(),
                None,
                &[],
                &[data],
                groups,
                Some(NodeId(1)),
                &Maintenance::new(),
            );
            reasons.into_iter().map(|r| (r.health, r.what)).next()
        };
        assert_eq!(said(Some(true), 0), None);
        for (compared, lacking, word) in [(false, 0, "checks"), (false, 7, "7 blocks"), (true, 3, "3 blocks")]
        {
            let (health, what) = said(Some(compared), lacking).unwrap();
            assert!(health == Health::Degraded && what.contains("data-2") && what.contains(word), "{what}");
        }
    }

    #[test]
    fn a_site_with_one_data_server_is_not_down_if_it_may_go_on_alone() {
        let mut map = placement::testing::map_of(&["a", "b"]);
        map.layout.replica_count = 2;
        map.groups = placement::form_groups(&map).into_iter().map(|group| (group.group, group)).collect();
        placement::testing::set_state(&mut map, NodeId(102), NodeState::Down);
        let places = (101..).map(NodeId).zip(Site::BOTH.map(Place::In)).collect();
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let mut sites = Sites::new(SitePlan { names, places, preferred: None });
        let groups = GroupTotals { count: 1, ..GroupTotals::default() };
        for (state, wanted) in [
            (SiteState::InStep, Health::Degraded),
            (SiteState::Only(Site::First), Health::Degraded),
            (SiteState::Only(Site::Second), Health::Down),
        ] {
            sites.state = state;
            let reasons = of_data(&map, Some(&sites), &[], &[], groups, None, &Maintenance::new());
            assert_eq!(reasons.iter().map(|reason| reason.health).max(), Some(wanted), "{reasons:?}");
        }
    }
}

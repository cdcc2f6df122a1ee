//! Judges the loss of each disk, machine, failure domain and site, and puts the results into words.
//!
//! Holds: each risk is told once, however many parts have it. Only the notes of this file begin with
//! [`BY_CHOICE`].

use std::collections::BTreeMap;

use super::judge::{Cause, Harm, Judge, Nodes};
use crate::placement::domain_count;
use crate::status::sites::{LOSS_OF, SiteRisks};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DataNode, NodeId, NodeState, StorageClass};
use crate::wire::status::{Health, HealthReason};

/// The first words of each note about a risk that an operator has chosen.
const BY_CHOICE: &str = "by choice, the loss of";
/// A sentence names at most this many parts of one kind.
const NAMED_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Domain,
    Machine,
    Server,
    SharedDisk,
}

/// Servers that one failure can take away. A disk of one server does no more harm than the whole server.
struct Part {
    kind: Kind,
    name: String,
    nodes: Nodes,
}

impl Part {
    fn has_all_data(&self, map: &ClusterMap) -> bool {
        map.data.values().all(|s| s.state == NodeState::Removed || self.nodes.contains(&s.node))
    }
}

/// The failure domain of a server. With sites, it is the one within its site, whose name the other site may
/// use too.
fn domain(sites: Option<&Sites>, server: &DataNode) -> String {
    let label = &server.domain.0;
    sites.map_or_else(|| label.clone(), |sites| format!("{} in site {label}", sites.machine(server)))
}

/// All domains, and the parts that lie in no larger one, whose loss would do at least as much harm. A part
/// with all data servers says nothing about those within it, so these are kept.
fn parts(map: &ClusterMap, sites: Option<&Sites>, shared_disks: Vec<Vec<NodeId>>) -> Vec<Part> {
    let (mut domains, mut machines) = (BTreeMap::<String, Nodes>::new(), BTreeMap::<String, Nodes>::new());
    for server in map.data.values().filter(|server| server.state != NodeState::Removed) {
        domains.entry(domain(sites, server)).or_default().insert(server.node);
        machines.entry(server.address.host().to_owned()).or_default().insert(server.node);
    }
    let domain_of = |nodes: &Nodes| {
        let mut all = nodes.iter().filter_map(|node| map.data.get(node)).map(|s| domain(sites, s));
        all.next().filter(|first| all.all(|other| other == *first))
    };
    // A metadata server has the domain of the data servers on its machine.
    for voter in map.meta.values() {
        let machine = machines.entry(voter.address.host().to_owned()).or_default();
        machine.insert(voter.node);
        if let Some(domain) = domain_of(machine) {
            domains.entry(domain).or_default().insert(voter.node);
        }
    }
    machines.retain(|_, nodes| domain_of(nodes).is_none() || domains.len() == 1);
    let mut parts = Vec::new();
    for (kind, all) in [(Kind::Domain, domains), (Kind::Machine, machines)] {
        parts.extend(all.into_iter().map(|(name, nodes)| Part { kind, name, nodes }));
    }
    let servers = map.data.values().filter(|server| server.state != NodeState::Removed);
    let disks = shared_disks.into_iter().map(|nodes| (Kind::SharedDisk, with_silent_neighbours(map, &nodes)));
    for (kind, nodes) in servers.map(|server| (Kind::Server, Nodes::from([server.node]))).chain(disks) {
        if !parts.iter().any(|part| nodes.is_subset(&part.nodes) && !part.has_all_data(map)) {
            let names = nodes.iter().filter_map(|node| map.data.get(node)).map(|s| s.name.as_str());
            let name = Vec::from_iter(names).join(" and ");
            parts.push(Part { kind, name, nodes });
        }
    }
    parts
}

/// A server that is down reports no disks, so it may share those of the other servers on its machine.
fn with_silent_neighbours(map: &ClusterMap, sharers: &[NodeId]) -> Nodes {
    let hosts =
        Vec::from_iter(sharers.iter().filter_map(|node| map.data.get(node)).map(|s| s.address.host()));
    let silent =
        map.data.values().filter(|s| s.state == NodeState::Down && hosts.contains(&s.address.host()));
    silent.map(|server| server.node).chain(sharers.iter().copied()).collect()
}

/// The risks that lower the health, and notes about the chosen ones.
pub(super) fn of_any_loss(
    judge: &Judge<'_>,
    shared_disks: Vec<Vec<NodeId>>,
) -> (Vec<HealthReason>, Vec<String>) {
    let (map, broken) = (judge.map, judge.harms(&Nodes::new()));
    let mut reasons = Vec::from_iter(broken.keys().filter_map(|harm| of_stopped_writes(map, *harm)));
    let sites = judge.facts.sites.as_ref();
    let parts = parts(map, sites, shared_disks);
    let (mut risks, mut sole) = (BTreeMap::<(Harm, Cause), Vec<&Part>>::new(), Vec::new());
    for part in &parts {
        if part.has_all_data(map) {
            sole.push(part);
            continue;
        }
        for (harm, cause) in judge.harms(&part.nodes) {
            // The warning about the voters covers those that are away, or too few.
            let is_told = harm == Harm::Majority && (cause == Cause::Absence || map.meta.len() < 3);
            if !is_told && !broken.contains_key(&harm) {
                risks.entry((harm, cause)).or_default().push(part);
            }
        }
    }
    let mut notes = Vec::new();
    // The last of these is the smallest.
    if let Some(part) = sole.pop() {
        notes.push(format!("{BY_CHOICE} {} would take all data servers with it", named(&[part])));
    }
    for ((harm, cause), parts) in risks {
        let (what, hint) =
            (format!("{} {}", named(&parts), effect(map, harm, cause)), advice(map, harm, cause, &parts));
        if sites.is_some() && cause == Cause::Choice && is_exception(harm) {
            notes.push(format!(
                "{BY_CHOICE} a site, or of one data server, would leave files unreadable: directories with \
                 `--one-site` are an exception, and keep one replica"
            ));
        } else if cause == Cause::Choice {
            notes.push(format!("{BY_CHOICE} {what}: {hint}"));
        } else {
            reasons.push(HealthReason {
                health: Health::Degraded,
                what: format!("{LOSS_OF}{what}"),
                hint: hint.into(),
            });
        }
    }
    let may_write_once = sites.is_none_or(|sites| sites.only().is_some());
    if may_write_once && judge.facts.rules.iter().any(|(class, rule)| *rule == 1 && map.width(*class) > 1) {
        notes.push(format!(
            "{BY_CHOICE} one data server may take the newest writes with it, because a policy has the write rule 1"
        ));
    }
    (reasons, notes)
}

/// True for the harm to files that an operator has chosen to keep in one site.
fn is_exception(harm: Harm) -> bool {
    matches!(harm, Harm::Blocks(class) if class.width() == Some(1))
}

/// What the loss of either site would break, if the cluster has sites.
pub(super) fn of_site_loss(judge: &Judge<'_>) -> Option<SiteRisks> {
    let (map, sites) = (judge.map, judge.facts.sites.as_ref()?);
    let mut risks = SiteRisks::default();
    for site in Site::BOTH {
        let gone: Nodes =
            sites.places.keys().copied().filter(|node| sites.site_of(*node) == Some(site)).collect();
        let mut effects = Vec::new();
        for (harm, cause) in judge.harms(&gone) {
            if is_exception(harm) {
                risks.has_one_site_files = true;
            } else {
                effects.push(effect(map, harm, cause));
            }
        }
        if !effects.is_empty() {
            risks.losses.push(format!("the loss of site {} {}", sites.name(site), effects.join(", and ")));
        }
    }
    Some(risks)
}

/// The reason for a policy whose writes fail already. Those of the cluster's policy have a reason of their
/// own, which makes the health `down`.
fn of_stopped_writes(map: &ClusterMap, harm: Harm) -> Option<HealthReason> {
    let Harm::Writes(class, rule) = harm else { return None };
    (rule > map.layout.durable_min).then(|| HealthReason {
        health: Health::Degraded,
        what: format!("{} fail: too few data servers are up and have room", writes(map, class, rule)),
        hint: "bring back or add data servers, or lower the rule with `pohmelfs policy set DIR --write-rule`"
            .into(),
    })
}

fn named(parts: &[&Part]) -> String {
    let of_kind = |same: &[&Part]| {
        let mut names = Vec::from_iter(same.iter().take(NAMED_MAX).map(|part| part.name.clone()));
        names.extend((same.len() > NAMED_MAX).then(|| format!("{} more", same.len() - NAMED_MAX)));
        let kind = match same[0].kind {
            Kind::Domain => "failure domain",
            Kind::Machine => "machine",
            Kind::Server => "data server",
            Kind::SharedDisk => "disk of",
        };
        format!("the {kind} {}", names.join(" or "))
    };
    Vec::from_iter(parts.chunk_by(|one, next| one.kind == next.kind).map(of_kind)).join(", or of ")
}

fn copies(map: &ClusterMap, class: StorageClass) -> String {
    match StorageClass::replicas(map.layout.replica_count) {
        Some(same) if class == StorageClass::DEFAULT => format!("the cluster's {same}"),
        _ if class.code().is_some() => format!("the code {class}"),
        _ => class.to_string(),
    }
}

fn writes(map: &ClusterMap, class: StorageClass, rule: u8) -> String {
    format!("writes with {} and the write rule {rule}", copies(map, class))
}

/// What a loss does, as the end of a sentence.
pub(super) fn effect(map: &ClusterMap, harm: Harm, cause: Cause) -> String {
    // Nobody knows whether servers lack the same blocks, or how far a move has come.
    let verb = if cause == Cause::Choice { "would" } else { "could" };
    match harm {
        Harm::Blocks(class) => format!("{verb} leave files with {} unreadable", copies(map, class)),
        Harm::NewestBlocks(class) => {
            format!("could leave the newest writes with {} unreadable", copies(map, class))
        }
        Harm::Writes(class, rule) => format!("would stop {}", writes(map, class, rule)),
        Harm::Majority => "would leave the metadata servers without a majority".into(),
    }
}

fn advice(map: &ClusterMap, harm: Harm, cause: Cause, parts: &[&Part]) -> &'static str {
    match (cause, harm) {
        (Cause::Absence, _) => {
            "keep these servers running until the others are up, have room, and have caught up. Replace or \
             remove those that are gone for good"
        }
        (Cause::Placement, _) => {
            "keep these servers running until the rebalance has spread the blocks, for which another domain \
             must be up and have room: see `pohmelfs workers`. Remove servers that are gone for good"
        }
        (Cause::Choice, Harm::Majority) => "run them in three places, with fewer than half of them in each",
        (Cause::Choice, _) if parts.iter().all(|part| domain_count(map, &part.nodes) > 1) => {
            "give data servers that fail together the same `domain`"
        }
        (Cause::Choice, Harm::Blocks(_) | Harm::NewestBlocks(_)) => {
            "choose more redundancy with `pohmelfs policy set`, or add data servers in other domains"
        }
        (Cause::Choice, Harm::Writes(..)) => {
            "add data servers in other domains, or lower the rule with `pohmelfs policy set --write-rule`"
        }
    }
}

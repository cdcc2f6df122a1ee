//! Judges the loss of each disk, machine, failure domain and site, and puts the results into words.
//!
//! Holds: each risk is told once, however many parts have it.

use std::collections::{BTreeMap, BTreeSet};

use crate::placement::domain_count;
use crate::status::sites::SiteRisks;
use crate::survival::{Harm, Judge, Nodes, Obstacle, RiskCause};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, DataNode, NodeId, NodeState, StorageClass};
use crate::wire::health::{Finding, HealthCode};

/// The first words of each note about a risk that an operator has chosen.
const BY_CHOICE: &str = "by choice, the loss of";
/// A sentence names at most this many parts of one kind.
const NAMED_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartKind {
    Domain,
    Machine,
    Server,
    SharedDisk,
}

/// Servers that one failure can take away. A disk of one server does no more harm than the whole server.
#[derive(Clone)]
pub(super) struct ClusterPart {
    pub(super) kind: PartKind,
    pub(super) name: String,
    nodes: Nodes,
}

impl ClusterPart {
    fn has_all_data(&self, map: &ClusterMap) -> bool {
        map.data.values().all(|s| s.state == NodeState::Removed || self.nodes.contains(&s.node))
    }
}

/// What one failure would break, or has broken.
pub(super) enum Risk {
    /// Writes with this class and write rule fail already.
    WritesFail(StorageClass, u8),
    /// This part has all data servers.
    AllData(ClusterPart),
    /// The loss of any of these parts would do the harm.
    Loss(Harm, RiskCause, Vec<ClusterPart>),
    /// Directories keep one replica in a cluster with sites.
    OneSite,
    /// A policy acknowledges a write with one replica.
    WriteRuleOne,
}

/// The failure domain of a server. With sites, it is the one within its site, whose name the other site may
/// use too.
fn domain(sites: Option<&Sites>, server: &DataNode) -> String {
    let label = &server.domain.0;
    sites.map_or_else(|| label.clone(), |sites| format!("{} in site {label}", sites.machine(server)))
}

/// All domains, and the parts that lie in no larger one, whose loss would do at least as much harm. A part
/// with all data servers says nothing about those within it, so these are kept.
fn parts(map: &ClusterMap, sites: Option<&Sites>, shared_disks: Vec<Vec<NodeId>>) -> Vec<ClusterPart> {
    let mut domains = BTreeMap::<String, Nodes>::new();
    let mut machines = BTreeMap::<String, Nodes>::new();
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
    for (kind, all) in [(PartKind::Domain, domains), (PartKind::Machine, machines)] {
        parts.extend(all.into_iter().map(|(name, nodes)| ClusterPart { kind, name, nodes }));
    }
    let servers = map.data.values().filter(|server| server.state != NodeState::Removed);
    let disks =
        shared_disks.into_iter().map(|nodes| (PartKind::SharedDisk, with_silent_neighbours(map, &nodes)));
    for (kind, nodes) in servers.map(|server| (PartKind::Server, Nodes::from([server.node]))).chain(disks) {
        if !parts.iter().any(|part| nodes.is_subset(&part.nodes) && !part.has_all_data(map)) {
            let names = nodes.iter().filter_map(|node| map.data.get(node)).map(|s| s.name.as_str());
            let name = Vec::from_iter(names).join(" and ");
            parts.push(ClusterPart { kind, name, nodes });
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

/// The risks of the cluster as it is now.
pub(super) fn of_any_loss(judge: &Judge<'_>, shared_disks: Vec<Vec<NodeId>>) -> Vec<Risk> {
    let map = judge.map;
    let broken = judge.harms(&Nodes::new());
    let mut all = Vec::from_iter(broken.keys().filter_map(|harm| of_stopped_writes(map, *harm)));
    let sites = judge.facts.sites.as_ref();
    let parts = parts(map, sites, shared_disks);
    let mut risks = BTreeMap::<(Harm, RiskCause), Vec<ClusterPart>>::new();
    let mut sole = Vec::new();
    for part in &parts {
        if part.has_all_data(map) {
            sole.push(part);
            continue;
        }
        for (harm, cause) in judge.further_harms(&part.nodes, &broken) {
            // Voters that are away, cut off, full or too few have reasons of their own.
            let is_told = matches!(harm, Harm::Majority | Harm::MetadataSpace)
                && (cause == RiskCause::Absence || map.meta.len() < 3);
            if !is_told {
                risks.entry((harm, cause)).or_default().push(part.clone());
            }
        }
    }
    // The last of these is the smallest.
    all.extend(sole.pop().cloned().map(Risk::AllData));
    for ((harm, cause), parts) in risks {
        let is_one_site = sites.is_some() && cause == RiskCause::Choice && harm.is_to_single_replicas();
        all.push(if is_one_site { Risk::OneSite } else { Risk::Loss(harm, cause, parts) });
    }
    let may_write_once = sites.is_none_or(|sites| sites.only().is_some());
    if may_write_once && judge.facts.rules.iter().any(|(class, rule)| *rule == 1 && map.width(*class) > 1) {
        all.push(Risk::WriteRuleOne);
    }
    all
}

impl Risk {
    /// The subject of the finding is what the risk endangers.
    pub(super) fn finding(&self, map: &ClusterMap) -> Finding {
        match self {
            Self::WritesFail(class, rule) => Finding::new(
                HealthCode::PolicyWritesFail,
                format!("{} fail: too few data servers are up and have room", writes(map, *class, *rule)),
                "bring back or add data servers, or lower the rule with `pohmelfs policy set DIR \
                 --write-rule`",
            ),
            Self::AllData(part) => Finding::new(
                HealthCode::ChosenRisk,
                format!(
                    "{BY_CHOICE} {} would take all data servers with it",
                    named(std::slice::from_ref(part))
                ),
                "add data servers elsewhere",
            )
            .on(part.nodes.iter().copied())
            .about("all-data"),
            Self::Loss(harm, cause, parts) => {
                let (code, loss) = match cause {
                    RiskCause::Choice => (HealthCode::ChosenRisk, BY_CHOICE),
                    RiskCause::Placement => (HealthCode::BlocksNotSpread, "the loss of"),
                    RiskCause::Absence => (HealthCode::RedundancyExhausted, "the loss of"),
                };
                let subject = match harm {
                    Harm::Blocks(_) => "files",
                    Harm::NewestBlocks(_) => "newest-writes",
                    Harm::Writes(..) | Harm::MetadataSpace => "writes",
                    Harm::Majority => "majority",
                };
                let what = format!("{loss} {} {}", named(parts), effect(map, *harm, *cause));
                let nodes = parts.iter().flat_map(|part| part.nodes.iter().copied());
                Finding::new(code, what, advice(map, *harm, *cause, parts)).on(nodes).about(subject)
            }
            Self::OneSite => Finding::new(
                HealthCode::ChosenRisk,
                format!("{BY_CHOICE} a site, or of one data server, would leave files unreadable"),
                "directories with `--one-site` are an exception, and keep one replica",
            )
            .about("files"),
            Self::WriteRuleOne => Finding::new(
                HealthCode::ChosenRisk,
                format!(
                    "{BY_CHOICE} one data server may take the newest writes with it, because a policy \
                         has the write rule 1"
                ),
                "raise it with `pohmelfs policy set --write-rule`",
            )
            .about("newest-writes"),
        }
    }
}

/// What the loss of either site would break, if the cluster has sites.
pub(super) fn of_site_loss(judge: &Judge<'_>) -> Option<SiteRisks> {
    let map = judge.map;
    let sites = judge.facts.sites.as_ref()?;
    let mut risks = SiteRisks::default();
    for site in Site::BOTH {
        let gone = judge.facts.nodes_in(site);
        let mut harms = judge.harms(&gone);
        risks.has_one_site_files |= harms.keys().any(|harm| harm.is_to_single_replicas());
        harms.retain(|harm, _| !harm.is_to_single_replicas());
        if !harms.is_empty() {
            risks.losses.push(format!(
                "the loss of site {} {}",
                sites.name(site),
                explain(judge, &gone, &harms)
            ));
        }
    }
    let tie_breakers = map.meta.keys().copied().filter(|node| sites.is_tie_breaker(*node)).collect();
    risks.needs_tie_breaker = judge.harms(&tie_breakers).contains_key(&Harm::Majority);
    Some(risks)
}

/// What stopping the servers `gone` would do, as ends of sentences.
pub(super) fn of_stop(judge: &Judge<'_>, gone: &Nodes) -> Vec<String> {
    judge.all_harms(gone).into_iter().map(|harm| explain(judge, gone, &[harm].into())).collect()
}

/// The effects of a loss and what stands in the way of the other servers, as the end of a sentence.
fn explain(judge: &Judge<'_>, gone: &Nodes, harms: &BTreeMap<Harm, RiskCause>) -> String {
    let effects = Vec::from_iter(harms.iter().map(|(harm, cause)| effect(judge.map, *harm, *cause)));
    let effects = effects.join(", and ");
    let avoidable = harms.iter().filter(|(_, cause)| **cause == RiskCause::Absence);
    let obstacles = BTreeSet::from_iter(avoidable.flat_map(|(harm, _)| judge.obstacles(gone, *harm)));
    if obstacles.is_empty() {
        return effects;
    }
    let first = obstacles.iter().take(NAMED_MAX);
    let mut clauses = Vec::from_iter(first.map(|(node, obstacle)| clause(judge.map, *node, *obstacle)));
    clauses
        .extend((obstacles.len() > NAMED_MAX).then(|| format!("and {} more", obstacles.len() - NAMED_MAX)));
    format!("{effects} ({})", clauses.join(", "))
}

fn clause(map: &ClusterMap, node: NodeId, obstacle: Obstacle) -> String {
    let name_of = |node: NodeId| {
        let name = map.data.get(&node).map(|s| &s.name).or(map.meta.get(&node).map(|s| &s.name));
        name.cloned().unwrap_or_else(|| node.to_string())
    };
    let name = name_of(node);
    match obstacle {
        Obstacle::Silent => format!("{name} does not answer"),
        Obstacle::CannotVote => format!("{name} is away or behind"),
        Obstacle::NoLinkTo(other) => format!("the link between {name} and {} is down", name_of(other)),
        Obstacle::NoDisk => format!("{name} has no disk that takes blocks"),
        Obstacle::Full => format!("{name} is full"),
        Obstacle::Behind => format!("{name} may lack blocks"),
    }
}

/// The reason for a policy whose writes fail already. Those of the cluster's policy have a reason of their
/// own, which makes the health `down`.
fn of_stopped_writes(map: &ClusterMap, harm: Harm) -> Option<Risk> {
    let Harm::Writes(class, rule) = harm else { return None };
    (rule > map.layout.durable_min).then_some(Risk::WritesFail(class, rule))
}

fn named(parts: &[ClusterPart]) -> String {
    let of_kind = |same: &[ClusterPart]| {
        let mut names = Vec::from_iter(same.iter().take(NAMED_MAX).map(|part| part.name.clone()));
        names.extend((same.len() > NAMED_MAX).then(|| format!("{} more", same.len() - NAMED_MAX)));
        let kind = match same[0].kind {
            PartKind::Domain => "failure domain",
            PartKind::Machine => "machine",
            PartKind::Server => "data server",
            PartKind::SharedDisk => "disk of",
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
fn effect(map: &ClusterMap, harm: Harm, cause: RiskCause) -> String {
    // Nobody knows whether servers lack the same blocks, or how far a move has come.
    let verb = if cause == RiskCause::Choice { "would" } else { "could" };
    match harm {
        Harm::Blocks(class) => format!("{verb} leave files with {} unreadable", copies(map, class)),
        Harm::NewestBlocks(class) => {
            format!("could leave the newest writes with {} unreadable", copies(map, class))
        }
        Harm::Writes(class, rule) => format!("would stop {}", writes(map, class, rule)),
        Harm::Majority => "would leave the metadata servers without a majority".into(),
        Harm::MetadataSpace => "would leave the metadata servers without room for changes".into(),
    }
}

fn advice(map: &ClusterMap, harm: Harm, cause: RiskCause, parts: &[ClusterPart]) -> &'static str {
    match (cause, harm) {
        (RiskCause::Absence, _) | (_, Harm::MetadataSpace) => {
            "keep these servers running until the others are up, have room, and have caught up; replace or \
             remove those that are gone for good"
        }
        (RiskCause::Placement, _) => {
            "keep these servers running until the rebalance has spread the blocks, for which another domain \
             must be up and have room (see `pohmelfs workers`); remove servers that are gone for good"
        }
        (RiskCause::Choice, Harm::Majority) => {
            "run them in three places, with fewer than half of them in each"
        }
        (RiskCause::Choice, _) if parts.iter().all(|part| domain_count(map, &part.nodes) > 1) => {
            "give data servers that fail together the same `domain`"
        }
        (RiskCause::Choice, Harm::Blocks(_) | Harm::NewestBlocks(_)) => {
            "choose more redundancy with `pohmelfs policy set`, or add data servers in other domains"
        }
        (RiskCause::Choice, Harm::Writes(..)) => {
            "add data servers in other domains, or lower the rule with `pohmelfs policy set --write-rule`"
        }
    }
}

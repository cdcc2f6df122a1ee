//! What the status says about two sites: their state, since when there is one copy, and the way out.
//!
//! Holds: "in step" needs the word of a leader with a majority, and that the loss of either site would break
//! nothing now. Every other state lowers the health. Not here: what a loss would break (`risks`).

use std::time::Duration;

use indicatif::{HumanBytes, HumanDuration};

use crate::calendar;
use crate::types::sites::{ServerPlace, Site, SiteState, Sites};
use crate::types::{Job, NodeId};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::sites::SitesView;
use crate::wire::status::sites::{SiteStatus, SitesHealth, SitesStatus};
use crate::wire::status::{ClusterStatus, DataNodeStatus};

/// What the loss of a whole site would do.
#[derive(Debug, Default)]
pub(super) struct SiteRisks {
    /// A sentence for each site whose loss would do harm, apart from the files with one replica.
    pub(super) losses: Vec<String>,
    pub(super) has_one_site_files: bool,
    pub(super) needs_tie_breaker: bool,
    /// The voters that run, because they answer this server or the tie-breaker.
    pub(super) running_voters: Vec<NodeId>,
}

/// Describes the sites, and adds their reason to `findings`. `view` is the leader's.
pub(super) fn add(
    findings: &mut Vec<Finding>,
    status: &ClusterStatus,
    sites: &Sites,
    view: Option<&SitesView>,
    risks: Option<&SiteRisks>,
) -> SitesStatus {
    let (state, reason) = view.zip(risks).map_or_else(unknown, |(view, risks)| describe(status, view, risks));
    let has_one_site_files = risks.is_some_and(|risks| risks.has_one_site_files);
    let summary = match &reason {
        Some(reason) => reason.what.clone(),
        None if has_one_site_files => {
            "in step: either site may be lost, except for files with one replica".into()
        }
        None => "in step: either site may be lost".into(),
    };
    if let Some(mut reason) = reason {
        if let Some((view, risks)) = view.zip(risks) {
            let folded = match (view.halted, sites.only()) {
                (Some(lost), _) if !sites.has_all(lost.other()) => fold_halt(findings, status, view, lost),
                (None, Some(alone)) => fold_absence(findings, status, sites, alone.other(), &view.silent),
                _ => Vec::new(),
            };
            if state == SitesHealth::Only && risks.needs_tie_breaker {
                reason =
                    reason.causing("the loss of the tie-breaker or of another voter would stop all calls");
            }
            reason.consequences.extend(folded);
        }
        // A lost site is the cause of many other reasons, so it comes before them.
        findings.insert(0, reason);
    }
    let nodes = |place: ServerPlace| {
        let meta = status.meta.iter().filter(|m| !m.is_removed()).map(|m| m.node);
        let data = status.data.iter().filter(|d| !d.is_removed()).map(|d| d.node);
        Vec::from_iter(meta.chain(data).filter(|node| sites.place(*node) == Some(place)))
    };
    let name = |site: Site| sites.name(site).to_owned();
    let progress = if state == SitesHealth::CatchingUp { view } else { None };
    SitesStatus {
        state,
        summary,
        one_copy_since: (sites.state != SiteState::InStep).then(|| sites.since.secs()),
        ahead: sites.ahead().map(name),
        preferred: sites.preferred.map(name),
        bytes_left: progress.and_then(|view| view.bytes_left),
        seconds_left: progress.and_then(|view| view.seconds_left),
        has_one_site_files,
        sites: Site::BOTH
            .map(|site| SiteStatus { name: name(site), nodes: nodes(ServerPlace::In(site)) })
            .into(),
        tie_breakers: nodes(ServerPlace::TieBreaker),
    }
}

/// If no server of the site `absent` answers the leader, takes out the reasons that only follow from that.
/// Returns the risks among them, as consequences of the absence. `silent` is the leader's list: while the
/// link is broken, the tie-breaker still reaches both sites.
fn fold_absence(
    findings: &mut Vec<Finding>,
    status: &ClusterStatus,
    sites: &Sites,
    absent: Site,
    silent: &[NodeId],
) -> Vec<String> {
    let is_there = |node: NodeId| sites.site_of(node) == Some(absent);
    let mut meta = status.meta.iter().filter(|m| is_there(m.node));
    let mut data = status.data.iter().filter(|d| is_there(d.node));
    if meta.any(|m| m.reachable && !silent.contains(&m.node)) || data.any(DataNodeStatus::answers) {
        return Vec::new();
    }
    let follows = |finding: &Finding| {
        let concerns = |site: Site| finding.nodes.iter().any(|node| sites.site_of(*node) == Some(site));
        match finding.code() {
            HealthCode::MetaServerDown
            | HealthCode::MetaServerBehind
            | HealthCode::MetaServerCutOff
            | HealthCode::DataServerDown
            | HealthCode::DataServerReplaced => concerns(absent),
            HealthCode::MetaLinkDown => Site::BOTH.into_iter().all(concerns),
            HealthCode::NoWholeGroup => true,
            // A rewrite needs both sites.
            HealthCode::JobWaiting => finding.subject == Job::Rewrite.name(),
            _ => false,
        }
    };
    findings.retain(|finding| !follows(finding));
    findings.extract_if(.., |finding| finding.code().is_risk()).map(|risk| risk.what).collect()
}

/// As [`fold_absence`], for a halt. No write works then, and the site that is left has nobody to fetch its
/// blocks from. What a further loss would stop is of no interest.
fn fold_halt(
    findings: &mut Vec<Finding>,
    status: &ClusterStatus,
    view: &SitesView,
    lost: Site,
) -> Vec<String> {
    fold_absence(findings, status, &view.sites, lost, &view.silent);
    findings.retain(|finding| {
        !matches!(finding.code(), HealthCode::NoWriteQuorum | HealthCode::PolicyWritesFail)
    });
    let is_lag = |finding: &mut Finding| {
        matches!(
            finding.code(),
            HealthCode::DataServerCatchingUp | HealthCode::FetchFailing | HealthCode::BlocksBelowPolicy
        )
    };
    findings.extract_if(.., is_lag).map(|lag| lag.what).collect()
}

/// A state, and its reason unless all is well.
type Verdict = (SitesHealth, Option<Finding>);

fn unknown() -> Verdict {
    let what = "this server cannot tell whether each site has all data";
    let hint = "if this lasts, ask a server in the other site, which may be going on alone";
    (SitesHealth::Unknown, Some(Finding::new(HealthCode::SitesUnknown, what, hint)))
}

fn describe(status: &ClusterStatus, view: &SitesView, risks: &SiteRisks) -> Verdict {
    let sites = &view.sites;
    let since = calendar::utc(sites.since).strftime("%F %T UTC").to_string();
    if let Some(lost) = view.halted {
        let reason = cut_off(status, view, risks, lost).unwrap_or_else(|| halted(sites, lost, &since));
        return (SitesHealth::Halted, Some(reason));
    }
    match sites.state {
        SiteState::InStep if risks.losses.is_empty() => (SitesHealth::InStep, None),
        SiteState::InStep => {
            let hint = "keep both sites running until all servers, also the tie-breaker, are up, reach each \
                        other, have room and have caught up; replace those that are gone for good";
            (SitesHealth::AtRisk, Some(Finding::new(HealthCode::SitesAtRisk, risks.losses.join("; "), hint)))
        }
        SiteState::Only(site) => {
            let name = sites.name(site);
            let absent = sites.name(site.other());
            let what =
                format!("site {name} goes on alone: it has the only copy of what was written since {since}");
            let mut there = status.data.iter().filter(|server| sites.is_absent(server.node));
            let hint = match there.find(|server| server.answers() && server.total == 0) {
                Some(server) => format!(
                    "mend or replace the disks of data server {}, and site {absent} catches up by itself",
                    server.name
                ),
                None => format!(
                    "bring back site {absent} or the link to it, and it catches up by itself; if it is \
                     gone for good, replace its machines, or see `pohmelfs cluster sites give-up {absent}`"
                ),
            };
            (SitesHealth::Only, Some(Finding::new(HealthCode::SiteAlone, what, hint).about(name)))
        }
        SiteState::CatchingUp { ahead } => {
            let what = match ahead {
                Some(site) => format!(
                    "site {} catches up: site {} has the only copy of some writes since {since}",
                    sites.name(site.other()),
                    sites.name(site)
                ),
                None => format!("the sites catch up: data from before {since} may be in one site only"),
            };
            let hint = "keep both sites running until `pohmelfs cluster sites wait` returns; if the \
                        copying stalls in `pohmelfs workers`, restore or remove the files whose blocks \
                        `pohmelfs check` finds on no server, and stop a client that stays \
                        awaited (see `pohmelfs clients`)";
            let what = format!("{what}; {}", rest(view));
            (SitesHealth::CatchingUp, Some(Finding::new(HealthCode::SitesCatchingUp, what, hint)))
        }
    }
}

/// The reason of a halt in which the site with all data still runs, but does not reach the leader.
fn cut_off(status: &ClusterStatus, view: &SitesView, risks: &SiteRisks, lost: Site) -> Option<Finding> {
    let sites = &view.sites;
    let voters = status.meta.iter().filter(|m| m.is_voter() && sites.site_of(m.node) == Some(lost));
    let (running, stopped): (Vec<_>, Vec<_>) = voters.partition(|m| risks.running_voters.contains(&m.node));
    let is_heard = running.iter().any(|voter| !view.silent.contains(&voter.node));
    if sites.ahead() != Some(lost) || running.is_empty() || is_heard {
        return None;
    }
    let name = sites.name(lost);
    let what =
        format!("changes are halted: site {name} has all data and runs, but is cut off from the leader");
    let mut steps = vec!["repair the link between the sites".to_owned()];
    if !stopped.is_empty() {
        let names = Vec::from_iter(stopped.iter().map(|voter| voter.name.as_str())).join(", ");
        steps.push(format!("start {names}, which site {name} needs for a majority"));
    }
    let hint = format!("{}; a take-over would give up data that still exists", steps.join(", or "));
    Some(Finding::new(HealthCode::SitesHalted, what, hint).on(stopped.iter().map(|m| m.node)).about(name))
}

fn halted(sites: &Sites, lost: Site, since: &str) -> Finding {
    let name = sites.name(lost);
    let other = sites.name(lost.other());
    if sites.has_all(lost.other()) {
        let hint = format!("start the data servers and the metadata servers of site {other}");
        return Finding::new(
            HealthCode::SitesHalted,
            "changes are halted: neither site can store them",
            hint,
        );
    }
    let what = format!(
        "changes are halted: site {name} does not answer, and site {other} has been behind \
                        since {since}"
    );
    let hint = format!(
        "bring back site {name}, and wipe none of its disks; if that is impossible, \
                        `pohmelfs cluster sites affected {other}` lists the files that would be unreadable, \
                        and `pohmelfs cluster sites take-over {other} --yes` goes on without them"
    );
    Finding::new(HealthCode::SitesHalted, what, hint).about(name)
}

/// What a catch-up still waits for.
fn rest(view: &SitesView) -> String {
    let time = |seconds: u64| HumanDuration(Duration::from_secs(seconds.min(u32::MAX.into())));
    let parts = [
        view.bytes_left.map(|bytes| format!("{} to copy", HumanBytes(bytes))),
        Some(view.seconds_left.map_or_else(
            || "the time left is not known yet".to_owned(),
            |seconds| format!("about {} left", time(seconds)),
        )),
        view.waivers.first().map(|session| format!("waiting for client {session}")),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::sites::SitePlan;
    use crate::types::{DomainLabel, NodeState, Timestamp};
    use crate::wire::status::MetaNodeStatus;
    use crate::wire::status::states::MemberRole;

    fn view(state: SiteState, halted: Option<Site>) -> SitesView {
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let plan = SitePlan { names, places: [(NodeId(3), ServerPlace::TieBreaker)].into(), preferred: None };
        let view = SitesView {
            sites: Sites { state, since: Timestamp::from_parts(1_800_000_000, 0), ..Sites::new(plan) },
            silent: Vec::new(),
            halted,
            waivers: Vec::new(),
            groups_left: [0, 1],
            bytes_left: Some(3 << 20),
            seconds_left: Some(300),
        };
        // A follower gets the view as JSON.
        serde_json::from_str(&serde_json::to_string(&view).unwrap()).unwrap()
    }

    fn finding(code: HealthCode, nodes: &[u64]) -> Finding {
        Finding::new(code, "what", "hint").on(nodes.iter().copied().map(NodeId))
    }

    #[test]
    fn in_step_needs_a_leader_and_two_sites_that_can_go_on() {
        let view = view(SiteState::InStep, None);
        let none = SiteRisks::default();
        let some = SiteRisks { losses: vec!["harm".into()], ..Default::default() };
        for (told, risks, wanted) in [
            (Some(&view), Some(&none), SitesHealth::InStep),
            (Some(&view), Some(&some), SitesHealth::AtRisk),
            (Some(&view), None, SitesHealth::Unknown),
            (None, Some(&none), SitesHealth::Unknown),
        ] {
            let mut findings = Vec::new();
            let sites = add(&mut findings, &ClusterStatus::default(), &view.sites, told, risks);
            assert_eq!((sites.state, sites.one_copy_since, sites.seconds_left), (wanted, None, None));
            assert_eq!(findings.is_empty(), wanted == SitesHealth::InStep);
        }
    }

    #[test]
    fn a_lost_site_hides_only_its_own_servers_and_only_while_all_are_silent() {
        let places = [(1, Site::First), (2, Site::Second), (3, Site::Second)];
        let places = places.map(|(node, site)| (NodeId(node), ServerPlace::In(site))).into();
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let sites = Sites::new(SitePlan { names, places, preferred: None });
        let reasons = [
            finding(HealthCode::DataServerDown, &[1]),
            finding(HealthCode::DataServerDown, &[2]),
            finding(HealthCode::RedundancyExhausted, &[4]),
        ];
        for (third, count, risk_count) in [(NodeState::Down, 1, 1), (NodeState::Up, 3, 0)] {
            let data = [(1, NodeState::Down), (2, NodeState::Down), (3, third)].map(|(node, state)| {
                DataNodeStatus {
                    node: NodeId(node),
                    name: format!("d{node}"),
                    state,
                    ..DataNodeStatus::default()
                }
            });
            let status = ClusterStatus { data: data.into(), ..ClusterStatus::default() };
            let mut findings = reasons.to_vec();
            assert_eq!(fold_absence(&mut findings, &status, &sites, Site::Second, &[]).len(), risk_count);
            assert_eq!(findings, reasons[..count]);
        }
    }

    #[test]
    fn a_site_that_answers_only_the_tie_breaker_is_one_reason() {
        let plan = SitePlan {
            names: ["a", "b"].map(|name| DomainLabel(name.into())),
            places: [(NodeId(1), ServerPlace::In(Site::First)), (NodeId(2), ServerPlace::In(Site::Second))]
                .into(),
            preferred: None,
        };
        let mut view = view(SiteState::InStep, None);
        view.sites = Sites { state: SiteState::Only(Site::First), ..Sites::new(plan) };
        let reasons = [
            finding(HealthCode::MetaServerNotReady, &[2]),
            finding(HealthCode::MetaLinkDown, &[3, 2]),
            finding(HealthCode::MetaServerCutOff, &[2]),
            finding(HealthCode::MetaServerBehind, &[2]),
            finding(HealthCode::MetaLinkDown, &[1, 2]),
            finding(HealthCode::JobWaiting, &[]).about(Job::Rewrite.name()),
        ];
        for (silent, count) in [(vec![NodeId(2)], 2), (Vec::new(), reasons.len())] {
            view.silent = silent;
            let server = |node| MetaNodeStatus { node, reachable: true, ..MetaNodeStatus::default() };
            let meta = Vec::from([1, 2, 3].map(NodeId).map(server));
            let status = ClusterStatus { meta, ..ClusterStatus::default() };
            let mut findings = reasons.to_vec();
            add(&mut findings, &status, &view.sites, Some(&view), Some(&SiteRisks::default()));
            assert_eq!(findings[1..], reasons[..count]);
        }
    }

    #[test]
    fn the_wording_of_a_halt_is_one_reason_and_advises_no_take_over_while_the_lost_site_runs() {
        let voters = [1, 2].map(NodeId);
        let mut view = view(SiteState::Only(Site::First), Some(Site::First));
        view.sites.places.extend(voters.map(|node| (node, ServerPlace::In(Site::First))));
        view.silent = voters.into();
        let meta = voters.map(|node| MetaNodeStatus {
            node,
            name: format!("meta-{node}"),
            role: MemberRole::Voter,
            ..MetaNodeStatus::default()
        });
        let status = ClusterStatus { meta: meta.into(), ..ClusterStatus::default() };
        for (running_voters, words) in [(vec![NodeId(1)], "start meta-2"), (Vec::new(), "take-over b --yes")]
        {
            let mut findings = vec![
                finding(HealthCode::MetaServerDown, &[2]),
                finding(HealthCode::NoWriteQuorum, &[]),
                finding(HealthCode::DataServerCatchingUp, &[103]),
            ];
            let risks = SiteRisks { running_voters, ..SiteRisks::default() };
            add(&mut findings, &status, &view.sites, Some(&view), Some(&risks));
            assert!(findings.len() == 1 && findings[0].hint.contains(words), "{findings:?}");
        }
    }

    #[test]
    fn the_wording_of_one_copy_has_its_beginning_and_the_way_out() {
        let only = SiteState::Only(Site::First);
        let behind = SiteState::CatchingUp { ahead: Some(Site::First) };
        for (state, halted, code, words) in [
            (only, None, HealthCode::SiteAlone, "give-up b"),
            (behind, None, HealthCode::SitesCatchingUp, "3.00 MiB to copy, about 5 minutes left"),
            (behind, Some(Site::First), HealthCode::SitesHalted, "take-over b --yes"),
        ] {
            let mut findings = Vec::new();
            let view = view(state, halted);
            let sites = add(
                &mut findings,
                &ClusterStatus::default(),
                &view.sites,
                Some(&view),
                Some(&SiteRisks::default()),
            );
            assert_eq!((findings[0].code(), sites.one_copy_since), (code, Some(1_800_000_000)));
            let said = findings[0].to_string();
            assert!(said.contains(words) && said.contains("since 2027-01-15 08:00:00 UTC"), "{said}");
        }
    }
}

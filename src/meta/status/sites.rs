//! What the status says about two sites: their state, since when there is one copy, and the way out.
//!
//! Holds: "in step" needs the word of a leader with a majority, and that the loss of either site would break
//! nothing now. Every other state lowers the health. Not here: what a loss would break (`risks`).

use std::time::Duration;

use chrono::DateTime;
use indicatif::{HumanBytes, HumanDuration};

use crate::jobs::rewrite::ABSENT_SITE;
use crate::types::NodeId;
use crate::types::sites::{Place, Site, SiteState, Sites};
use crate::wire::sites::SitesView;
use crate::wire::status::sites::{SiteStatus, SitesHealth, SitesStatus};
use crate::wire::status::{ClusterStatus, DataNodeStatus, Health, HealthReason, MetaNodeStatus};

// The released `HealthReason` has no field for its cause, so `fold_absence` knows a reason by its beginning.
// The code that words such a reason takes that beginning from here.
pub(super) const LOSS_OF: &str = "the loss of ";
pub(super) const NO_WHOLE_GROUP: &str = "no group has all of its data servers";
pub(super) const UNHEARD: &str = "no leader speaks to this server: check that";

pub(super) fn silent_meta(name: &str) -> String {
    format!("metadata server {name} does not answer:")
}

pub(super) fn lagging_meta(name: &str) -> String {
    format!("metadata server {name} lacks")
}

pub(super) fn meta_behind(name: &str) -> String {
    format!("metadata server {name} has been behind the leader")
}

pub(super) fn unreached_meta(seer: &str, name: &str) -> String {
    format!("metadata server {seer} gets no answer from {name}, which runs")
}

pub(super) fn unready_meta(name: &str, reason: &str) -> String {
    format!("metadata server {name} is not ready: {reason}")
}

pub(super) fn absent_data(name: &str, state: &str) -> String {
    format!("data server {name} is {state}")
}

/// What the loss of a whole site would do.
#[derive(Debug, Default)]
pub(super) struct SiteRisks {
    /// A sentence for each site whose loss would do harm, apart from the files with one replica.
    pub(super) losses: Vec<String>,
    pub(super) has_one_site_files: bool,
}

/// The sites once the leader has noticed which of them run. `None` if changes would halt.
pub(super) fn going_on(sites: &Sites, runs: impl Fn(Site) -> bool) -> Option<Sites> {
    if sites.required().iter().all(|site| runs(*site)) {
        return Some(sites.clone());
    }
    let alone = Site::BOTH.into_iter().find(|site| runs(*site) && sites.has_all(*site))?;
    Some(Sites { state: SiteState::Only(alone), ..sites.clone() })
}

/// Describes the sites, and adds their reason to a status whose reasons are sorted. `view` is the leader's.
pub(super) fn add(
    status: &mut ClusterStatus,
    sites: &Sites,
    view: Option<&SitesView>,
    risks: Option<&SiteRisks>,
) -> SitesStatus {
    let (state, summary, hint) = view.zip(risks).map_or_else(unknown, |(view, risks)| describe(view, risks));
    if let Some(mut hint) = hint {
        if let Some((alone, view)) = sites.only().zip(view).filter(|_| state == SitesHealth::Only) {
            hint += &fold_absence(status, sites, alone.other(), &view.silent);
        }
        let health = if state == SitesHealth::Halted { Health::Down } else { Health::Degraded };
        // A lost site is the cause of many other reasons, so it comes before them.
        let at = status.reasons.partition_point(|reason| reason.health > health);
        status.reasons.insert(at, HealthReason { health, what: summary.clone(), hint });
        status.health = status.health.max(health);
    }
    let nodes = |place: Place| {
        let meta = status.meta.iter().filter(|m| m.role != "removed").map(|m| m.node);
        let data = status.data.iter().filter(|d| d.state != "removed").map(|d| d.node);
        Vec::from_iter(meta.chain(data).filter(|node| sites.place(*node) == Some(place)))
    };
    let name = |site: Site| sites.name(site).to_owned();
    let progress = view.filter(|_| state == SitesHealth::CatchingUp);
    SitesStatus {
        state,
        summary,
        one_copy_since: (sites.state != SiteState::InStep).then(|| sites.since.secs()),
        ahead: sites.ahead().map(name),
        preferred: sites.preferred.map(name),
        bytes_left: progress.and_then(|view| view.bytes_left),
        seconds_left: progress.and_then(|view| view.seconds_left),
        has_one_site_files: risks.is_some_and(|risks| risks.has_one_site_files),
        sites: Site::BOTH.map(|site| SiteStatus { name: name(site), nodes: nodes(Place::In(site)) }).into(),
        tie_breakers: nodes(Place::TieBreaker),
    }
}

/// If no server of the site `absent` answers the leader, takes out the reasons that only follow from that.
/// Returns the risks among them, as sentences for the site's advice. `silent` is the leader's list: while the
/// link is broken, the tie-breaker still reaches both sites.
fn fold_absence(status: &mut ClusterStatus, sites: &Sites, absent: Site, silent: &[NodeId]) -> String {
    let is_there = |node: NodeId| sites.site_of(node) == Some(absent);
    let meta = status.meta.iter().filter(|m| is_there(m.node));
    let data = status.data.iter().filter(|d| is_there(d.node));
    if meta.clone().any(|m| m.reachable && !silent.contains(&m.node))
        || data.clone().any(DataNodeStatus::answers)
    {
        return String::new();
    }
    let name_of = |m: &MetaNodeStatus| if m.name.is_empty() { m.node.to_string() } else { m.name.clone() };
    let mut starts = vec![NO_WHOLE_GROUP.to_owned()];
    for name in meta.map(name_of) {
        starts.extend([
            silent_meta(&name),
            lagging_meta(&name),
            meta_behind(&name),
            unready_meta(&name, UNHEARD),
        ]);
        for other in status.meta.iter().filter(|m| sites.site_of(m.node) == Some(absent.other())).map(name_of)
        {
            starts.extend([unreached_meta(&name, &other), unreached_meta(&other, &name)]);
        }
    }
    starts.extend(data.map(|server| absent_data(&server.name, &server.state)));
    let mut risks = String::new();
    status.reasons.retain(|HealthReason { health, what, .. }| {
        if *health == Health::Down {
            return true;
        }
        if what.starts_with(LOSS_OF) {
            risks += &format!(". Meanwhile, {what}");
            return false;
        }
        !what.ends_with(ABSENT_SITE) && !starts.iter().any(|start| what.starts_with(start.as_str()))
    });
    risks
}

/// A state, its summary, and advice unless all is well.
type Verdict = (SitesHealth, String, Option<String>);

fn unknown() -> Verdict {
    let hint = "if this lasts, ask a server in the other site, which may be going on alone";
    (SitesHealth::Unknown, "this server cannot tell whether each site has all data".into(), Some(hint.into()))
}

fn describe(view: &SitesView, risks: &SiteRisks) -> Verdict {
    let sites = &view.sites;
    let since = DateTime::from_timestamp_nanos(sites.since.0).format("%F %T UTC").to_string();
    if let Some(lost) = view.halted {
        return halted(sites, lost, &since);
    }
    match sites.state {
        SiteState::InStep if risks.losses.is_empty() => {
            let but = if risks.has_one_site_files { ", except for files with one replica" } else { "" };
            (SitesHealth::InStep, format!("in step: either site may be lost{but}"), None)
        }
        SiteState::InStep => {
            let hint = "keep both sites running until all servers, also the tie-breaker, are up, have room and \
                        have caught up. Replace those that are gone for good";
            (SitesHealth::AtRisk, risks.losses.join("; "), Some(hint.into()))
        }
        SiteState::Only(site) => {
            let (name, absent) = (sites.name(site), sites.name(site.other()));
            let what =
                format!("site {name} goes on alone: it has the only copy of what was written since {since}");
            let hint = format!(
                "bring back site {absent} or the link to it, and it catches up by itself. If it is gone for good, \
                 replace its machines, or see `pohmelfs cluster sites give-up {absent}`"
            );
            (SitesHealth::Only, what, Some(hint))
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
            let hint = "keep both sites running until `pohmelfs cluster sites wait` returns. `pohmelfs workers` \
                        shows the copying. If it stalls, restore or remove the files whose blocks `pohmelfs check` \
                        finds on no server. Upgrade or stop a client that stays awaited: see `pohmelfs clients`";
            (SitesHealth::CatchingUp, format!("{what}; {}", rest(view)), Some(hint.into()))
        }
    }
}

fn halted(sites: &Sites, lost: Site, since: &str) -> Verdict {
    let (name, other) = (sites.name(lost), sites.name(lost.other()));
    if sites.has_all(lost.other()) {
        let hint = format!("start the data servers and the metadata servers of site {other}");
        return (SitesHealth::Halted, "changes are halted: neither site can store them".into(), Some(hint));
    }
    let what = format!(
        "changes are halted: site {name} does not answer, and site {other} has been behind since {since}"
    );
    let hint = format!(
        "bring back site {name}, and wipe none of its disks. If that is impossible, `pohmelfs cluster sites \
         affected {other}` lists the files that would be unreadable, and `pohmelfs cluster sites take-over \
         {other} --yes` goes on without them"
    );
    (SitesHealth::Halted, what, Some(hint))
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
    use crate::types::{DomainLabel, Timestamp};

    fn view(state: SiteState, halted: Option<Site>) -> SitesView {
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let plan = SitePlan { names, places: [(NodeId(3), Place::TieBreaker)].into(), preferred: None };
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

    fn sound() -> ClusterStatus {
        ClusterStatus { health: Health::Ok, ..ClusterStatus::default() }
    }

    #[test]
    fn in_step_needs_a_leader_and_two_sites_that_can_go_on() {
        let view = view(SiteState::InStep, None);
        let (none, some) =
            (SiteRisks::default(), SiteRisks { losses: vec!["harm".into()], ..Default::default() });
        for (told, risks, wanted) in [
            (Some(&view), Some(&none), SitesHealth::InStep),
            (Some(&view), Some(&some), SitesHealth::AtRisk),
            (Some(&view), None, SitesHealth::Unknown),
            (None, Some(&none), SitesHealth::Unknown),
        ] {
            let mut status = sound();
            let sites = add(&mut status, &view.sites, told, risks);
            assert_eq!((sites.state, sites.one_copy_since, sites.seconds_left), (wanted, None, None));
            let said =
                [status.health == Health::Ok, status.reasons.is_empty(), sites.summary.contains("in step")];
            assert_eq!(said, [wanted == SitesHealth::InStep; 3]);
        }
    }

    #[test]
    fn a_lost_site_hides_only_its_own_servers_and_only_while_all_are_silent() {
        let places = [(1, Site::First), (2, Site::Second), (3, Site::Second)];
        let places = places.map(|(node, site)| (NodeId(node), Place::In(site))).into();
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let sites = Sites::new(SitePlan { names, places, preferred: None });
        let said = ["data server d1 is down", "data server d2 is down", "the loss of d4 would harm"];
        for (third, count, risks) in [("down", 1, ". Meanwhile, the loss of d4 would harm"), ("up", 3, "")] {
            let data = [(1, "down"), (2, "down"), (3, third)].map(|(node, state)| DataNodeStatus {
                node: NodeId(node),
                name: format!("d{node}"),
                state: state.into(),
                ..DataNodeStatus::default()
            });
            let reasons = said.map(|what| HealthReason {
                health: Health::Degraded,
                what: what.into(),
                hint: String::new(),
            });
            let mut status = ClusterStatus { data: data.into(), reasons: reasons.to_vec(), ..sound() };
            assert_eq!(fold_absence(&mut status, &sites, Site::Second, &[]), risks);
            assert_eq!(status.reasons, reasons[..count]);
        }
    }

    #[test]
    fn a_site_that_answers_only_the_tie_breaker_is_one_reason() {
        let plan = SitePlan {
            names: ["a", "b"].map(|name| DomainLabel(name.into())),
            places: [(NodeId(1), Place::In(Site::First)), (NodeId(2), Place::In(Site::Second))].into(),
            preferred: None,
        };
        let mut view = view(SiteState::InStep, None);
        view.sites = Sites { state: SiteState::Only(Site::First), ..Sites::new(plan) };
        let said = [
            unready_meta("2", "its disk fails"),
            unreached_meta("3", "2"),
            unready_meta("2", UNHEARD),
            lagging_meta("2"),
            meta_behind("2"),
            unreached_meta("1", "2"),
            unreached_meta("2", "1"),
        ];
        let reasons = said.map(|what| HealthReason { health: Health::Degraded, what, hint: String::new() });
        for (silent, count) in [(vec![NodeId(2)], 2), (Vec::new(), reasons.len())] {
            view.silent = silent;
            let server = |node| MetaNodeStatus { node, reachable: true, ..MetaNodeStatus::default() };
            let meta = Vec::from([1, 2, 3].map(NodeId).map(server));
            let mut status = ClusterStatus { meta, reasons: reasons.to_vec(), ..sound() };
            add(&mut status, &view.sites, Some(&view), Some(&SiteRisks::default()));
            assert_eq!(status.reasons[1..], reasons[..count]);
        }
    }

    #[test]
    fn one_copy_is_told_with_its_beginning_and_the_way_out() {
        let (only, behind) =
            (SiteState::Only(Site::First), SiteState::CatchingUp { ahead: Some(Site::First) });
        for (state, halted, health, words) in [
            (only, None, Health::Degraded, "give-up b"),
            (behind, None, Health::Degraded, "3.00 MiB to copy, about 5 minutes left"),
            (behind, Some(Site::First), Health::Down, "take-over b --yes"),
        ] {
            let (mut status, view) = (sound(), view(state, halted));
            let sites = add(&mut status, &view.sites, Some(&view), Some(&SiteRisks::default()));
            assert_eq!((status.health, sites.one_copy_since), (health, Some(1_800_000_000)));
            let said = format!("{:?}", status.reasons);
            assert!(said.contains(words) && said.contains("since 2027-01-15 08:00:00 UTC"), "{said}");
        }
    }
}

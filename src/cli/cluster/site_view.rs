//! Prints the state of two sites, and waits until they are in step.
//!
//! Holds: the state comes from the leader, so a server that is cut off cannot report an old "in step".

use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use super::data_servers::{LOOK, SILENCE_MAX, TELL};
use super::operator::Operator;
use crate::cli::status::advice;
use crate::cli::{Failure, text};
use crate::runtime;
use crate::types::NodeId;
use crate::types::sites::{ServerPlace, Site, SiteState, Sites};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::sites::{SitesReply, SitesRequest, SitesView};
use crate::wire::status::ClusterStatus;
use crate::wire::status::sites::SitesHealth;

pub(in crate::cli) const NO_SITES: &str =
    "the cluster has no sites: `pohmelfs cluster sites set` gives it two";

pub(super) async fn show(operator: &mut Operator, json: bool) -> Result<ExitCode, Failure> {
    let (cluster, view) = ask(operator).await?;
    let report = match (view, json) {
        (Some(view), true) => to_json(&view, &cluster).to_string(),
        (Some(view), false) => render(&view, &cluster),
        (None, true) => json!({ "state": "off", "sites": [] }).to_string(),
        (None, false) => NO_SITES.to_owned(),
    };
    text::end(text::print(&(report + "\n")), ExitCode::SUCCESS)
}

pub(super) async fn wait(
    operator: &mut Operator,
    timeout: Option<Duration>,
    json: bool,
) -> Result<ExitCode, Failure> {
    let began = runtime::now();
    let mut answered = began;
    let mut told = (began, String::new());
    loop {
        let line = match ask(operator).await {
            Ok((cluster, Some(view))) if is_safe(&view, &cluster) => {
                let report =
                    if json { to_json(&view, &cluster).to_string() } else { headline(&view, &cluster) };
                return text::end(text::print(&(report + "\n")), ExitCode::SUCCESS);
            }
            Ok((cluster, Some(view))) => {
                answered = runtime::now();
                headline(&view, &cluster)
            }
            Ok((cluster, None)) if !cluster.data.is_empty() => return Err(Failure::new(NO_SITES)),
            // A new cluster may get its sites only with its first data server.
            Ok((_, None)) => "no data server has joined yet".to_owned(),
            Err(failure) if answered.elapsed() > SILENCE_MAX => return Err(failure),
            Err(failure) => failure.message,
        };
        if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            return Err(Failure::new(format!("the time is up: {line}")));
        }
        if line != told.1 && told.0.elapsed() >= TELL {
            text::note(&format!("{line}\n"));
            told = (runtime::now(), line);
        }
        runtime::sleep(LOOK).await;
    }
}

async fn ask(operator: &mut Operator) -> Result<(ClusterStatus, Option<Box<SitesView>>), Failure> {
    let cluster = operator.look().await?;
    match operator.send(&MetaRequest::Sites(SitesRequest::View)).await? {
        MetaReply::Sites(SitesReply::View(view)) => Ok((cluster, view)),
        other => Err(Failure::new(format!("unexpected answer {other:?}"))),
    }
}

/// The judgement of the status, which also knows who lacks blocks. The younger `view` may void an "in step".
fn verdict<'r>(view: &SitesView, told: &'r ClusterStatus) -> (SitesHealth, &'r str) {
    let is_in_step = view.sites.state == SiteState::InStep && view.halted.is_none();
    match &told.sites {
        Some(sites) if is_in_step || sites.state != SitesHealth::InStep => {
            (sites.state, sites.summary.as_str())
        }
        _ => (SitesHealth::Unknown, "the state of the sites has just changed: ask again"),
    }
}

fn is_safe(view: &SitesView, told: &ClusterStatus) -> bool {
    verdict(view, told).0 == SitesHealth::InStep
}

fn headline(view: &SitesView, told: &ClusterStatus) -> String {
    verdict(view, told).1.to_owned()
}

pub(in crate::cli) fn place_name(sites: &Sites, place: ServerPlace) -> String {
    place.site().map_or_else(|| "tie-breaker".to_owned(), |site| format!("site {}", sites.name(site)))
}

/// The id, name and address of each member in `place`.
fn members<'s>(
    sites: &Sites,
    status: &'s ClusterStatus,
    place: ServerPlace,
) -> Vec<(NodeId, &'s str, &'s str)> {
    let meta = status.meta.iter().filter(|m| !m.is_removed()).map(|m| (m.node, &*m.name, &*m.address));
    let data = status.data.iter().filter(|d| !d.is_removed()).map(|d| (d.node, &*d.name, &*d.address));
    meta.chain(data).filter(|(node, ..)| sites.place(*node) == Some(place)).collect()
}

fn render(view: &SitesView, told: &ClusterStatus) -> String {
    let sites = &view.sites;
    let mut lines = vec![headline(view, told)];
    if let Some(reason) = told.findings.iter().find(|finding| finding.code().is_about_sites()) {
        lines.extend(advice(reason).iter().map(|line| format!("  {line}")));
    }
    for place in [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker] {
        let mark = if sites.preferred.map(ServerPlace::In) == Some(place) { " (preferred)" } else { "" };
        lines.push(format!("\n{}{mark}", place_name(sites, place)));
        for (node, name, address) in members(sites, told, place) {
            let state = if view.silent.contains(&node) { "silent" } else { "answers" };
            lines.push(text::shown(format!("  {name:<12} {state:<8} {address}").as_bytes()));
        }
    }
    lines.join("\n")
}

fn to_json(view: &SitesView, told: &ClusterStatus) -> serde_json::Value {
    let sites = &view.sites;
    let servers = |place: ServerPlace| {
        Vec::from_iter(members(sites, told, place).into_iter().map(|(node, name, address)| {
            json!({ "node": node, "name": name, "address": address, "answers": !view.silent.contains(&node) })
        }))
    };
    let both = Site::BOTH.map(|site| {
        let groups_left = view.groups_left[site.index()];
        json!({ "name": sites.name(site), "servers": servers(ServerPlace::In(site)), "groups_left": groups_left })
    });
    let state = match sites.state {
        _ if view.halted.is_some() => "halted",
        SiteState::InStep if is_safe(view, told) => "in_step",
        SiteState::InStep => "at_risk",
        SiteState::Only(_) => "only",
        SiteState::CatchingUp { .. } => "catching_up",
    };
    let [ahead, preferred] = [sites.ahead(), sites.preferred].map(|site| site.map(|site| sites.name(site)));
    json!({
        "state": state,
        "survives_a_site": is_safe(view, told),
        "since": sites.since.secs(),
        "ahead": ahead,
        "preferred": preferred,
        "sites": both,
        "tie_breakers": servers(ServerPlace::TieBreaker),
        "bytes_left": view.bytes_left,
        "seconds_left": view.seconds_left,
    })
}

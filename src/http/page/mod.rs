//! The live page: this file makes the frame, and the scripts next to it fill in the answers of the servers.
//!
//! Holds: the page loads nothing from other machines, so it works in a closed network.

use maud::{DOCTYPE, Html, html};

use crate::wire::status::ServerStatus;

/// Styles of the live page and of the page that shows the OpenAPI document.
pub(super) const STYLE: &str = include_str!("style.css");
/// All scripts of the page, joined. Each script uses only the scripts before it.
const SCRIPT: &str = concat!(
    include_str!("elements.js"),
    include_str!("servers.js"),
    include_str!("feeds.js"),
    include_str!("login.js"),
    include_str!("charts.js"),
    include_str!("overview.js"),
    include_str!("machines.js"),
    include_str!("activity.js"),
    include_str!("files.js"),
    include_str!("mirrors.js"),
    include_str!("holdings.js"),
    include_str!("sessions.js"),
    include_str!("consumers.js"),
    include_str!("main.js")
);

/// The page of one server.
pub(super) fn render(server: &ServerStatus) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "POHMELFS" }
                link rel="icon" href="data:,";
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body data-server=(server.name) {
                header { div {
                    h1 { "POHMELFS" }
                    span #health .pill { "…" }
                    span #age {}
                    span #cluster .dim .mono { (server.cluster.as_deref().unwrap_or_default()) }
                    span .grow {}
                    span .dim { (server.role) " server " b { (server.name) } " · " (server.version) }
                } nav #tabs {
                    a href="#overview" { "Overview" } a href="#files" { "Files" }
                    a href="#snapshots" { "Snapshots" } a href="#trash" { "Trash" } a href="#quotas" { "Quotas" }
                    a href="#versions" { "Versions" } a href="#clients" { "Clients" } a href="#work" { "Work" }
                } }
                main {
                    div #stale .reason .bad role="alert" {}
                    div #moved {}
                    noscript { div .reason { "This page needs JavaScript. " a href="cluster" { "/cluster" } " has the same data as JSON." } }
                    div #reasons {}
                    (views())
                }
                footer {
                    "Answered by " span #by { (server.name) } ", updated each second. "
                    a href="cluster" { "cluster" } " · " a href="status" { "this server" } " · "
                    a href="metrics" { "metrics" } " · " a href="docs" { "API" }
                }
                script { (Html::from_already_escaped_const(SCRIPT)) }
            }
        }
    }
}

/// The sections of the page. The part of the URL after `#` chooses which one is shown.
fn views() -> Html {
    html! {
        section #view-overview {
            div .heading { h2 { "Machines" } span data-feed="activity" {} }
            div #machines {}
            div #cards .cards {}
            div .heading {
                h2 { "History" }
                span data-feed="history" {}
                span #ranges {
                    button value="hour" aria-pressed="true" { "hour" }
                    button value="day" aria-pressed="false" { "day" }
                }
            }
            div #charts .pair {}
            h2 { "Metadata servers" } div #meta {}
            h2 { "Data servers" } div #data {}
            div #mirrors {}
        }
        section #view-files hidden {
            p #path {}
            div #usage {}
            div #listing {}
        }
        section #view-snapshots hidden {}
        section #view-trash hidden {}
        section #view-quotas hidden {}
        section #view-versions hidden {}
        section #view-clients hidden {
            div .heading { h2 { "Clients" } span data-feed="activity" {} }
            div #client-table {}
            p .dim {
                "Written bytes count once for each replica. "
                "What a client answers from its own caches is not counted."
            }
            h2 { "Busiest users" } div #consumers {}
            div #sessions {}
        }
        section #view-work hidden {
            h2 { "Missing replicas" } div #missing {} div #lacking {}
            h2 { "Background work" } div #recovery {}
            div .heading { h2 { "Workers of each server" } span data-feed="activity" {} }
            div #workers {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_fetched_from_elsewhere_and_names_are_escaped() {
        let server = ServerStatus { name: "<b>x".into(), ..Default::default() };
        let page = render(&server).into_string();
        assert!(page.contains("&lt;b&gt;x") && !page.contains("<b>x"));
        assert!(!page.contains("https://") && !page.contains("src="));
        assert!(!page.contains("href=\"/"), "a proxy may serve the page below a path");
    }

    #[test]
    fn every_element_that_the_script_fills_is_on_the_page() {
        let page = render(&ServerStatus::default()).into_string();
        let ids: Vec<&str> = SCRIPT.split("$(\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(ids.len() > 5, "{ids:?}");
        for id in ids {
            assert!(page.contains(&format!("id=\"{id}\"")), "{id} is not on the page");
        }
    }
}

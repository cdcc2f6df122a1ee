//! Consensus with two sites: node 1 is in the first, node 2 in the second, and node 3 breaks ties.

use std::time::Duration;

use super::cluster::{Cluster, until};
use crate::raft::RaftState;
use crate::runtime;
use crate::types::sites::{ServerPlace, Site, SitePlan, SiteState, Sites};
use crate::types::{DomainLabel, NodeId};

async fn enter(cluster: &Cluster, state: SiteState) -> Sites {
    let places = [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker];
    let plan = SitePlan {
        names: ["a", "b"].map(|name| DomainLabel(name.into())),
        places: (1..).map(NodeId).zip(places).collect(),
        preferred: Some(Site::Second),
    };
    let sites = Sites { state, ..Sites::new(plan) };
    for id in cluster.ids() {
        cluster.with(id, |node| *node.machine.sites.lock() = Some(sites.clone()));
    }
    cluster.agreed().await;
    sites
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_preferred_site_leads_and_a_commit_waits_for_it_until_the_other_goes_on_alone() {
    let cluster = Cluster::running(|_| ()).await;
    let sites = enter(&cluster, SiteState::InStep).await;
    cluster.until_state(2, RaftState::Leader).await;
    cluster.agreed().await;
    cluster.kill(2);
    let survivor = cluster.consensus(1);
    until("the first site to keep the lead", || {
        let is_silent = survivor.site_silence(&sites, Site::Second) > Duration::from_millis(1500);
        (is_silent && survivor.may_go_on_alone(&sites, Site::First)).then_some(())
    })
    .await;
    assert!(!survivor.site_has_log(&sites, Site::Second));
    cluster.agreed().await;
    let waited = runtime::timeout(Duration::from_millis(200), survivor.wait_in_sites()).await;
    assert!(!matches!(waited, Ok(Ok(()))), "only one site has the entry");
    enter(&cluster, SiteState::Only(Site::First)).await;
    cluster.until_state(1, RaftState::Leader).await;
    survivor.wait_in_sites().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tie_breaker_that_alone_has_the_last_commit_passes_it_on_with_the_lead() {
    let cluster = Cluster::running(|_| ()).await;
    enter(&cluster, SiteState::InStep).await;
    cluster.kill(1);
    while !cluster.propose("last").await {}
    cluster.kill(2);
    cluster.start(1).await;
    cluster.until_state(1, RaftState::Leader).await;
    assert!(cluster.agreed().await.iter().any(|command| command.as_ref() == b"last"));
}

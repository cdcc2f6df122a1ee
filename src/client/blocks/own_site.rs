//! Finds out in which site a client stands: by a data server on its machine, or else by round-trip times.
//!
//! Holds: a client of a cluster without sites sends nothing, and neither does one that was told its site.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join;
use futures::stream::FuturesUnordered;

use super::data_servers::DataServer;
use super::nearby::Distance;
use super::transfers::Transfers;
use crate::runtime;
use crate::types::ClusterMap;
use crate::types::sites::{Site, Sites};
use crate::wire::message::DataRequest;

/// So many servers of each site get so many pings. The shortest time counts, because load only adds to it.
const SERVER_COUNT: usize = 2;
const PING_COUNT: usize = 5;
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a search with a result, and after one without.
const FOUND_PAUSE: Duration = Duration::from_mins(1);
const UNKNOWN_PAUSE: Duration = Duration::from_secs(2);
/// How long the first reads wait for the result, and the pause between their looks.
const PATIENCE: Duration = Duration::from_millis(200);
const LOOK_PAUSE: Duration = Duration::from_millis(2);

/// Searches again and again, until the client closes.
pub(crate) async fn follow(transfers: Arc<Transfers>) {
    let connection = &transfers.connection;
    let mut changes = connection.sites.subscribe();
    loop {
        let (map, sites) = connection.map_and_sites();
        let Some(sites) = sites.filter(|sites| connection.told_site_in(sites).is_none()) else {
            let Ok(()) = changes.changed().await else { return };
            continue;
        };
        let found = Box::pin(transfers.nearer_site(&map, &sites)).await;
        if let Some(site) = found
            && found != connection.own_site()
        {
            logs::debug!(site = sites.name(site), "this client has found its site");
            connection.set_nearer_site(site);
        }
        // Both a change and a timeout lead to a new search.
        let _ = runtime::timeout(found.map_or(UNKNOWN_PAUSE, |_| FOUND_PAUSE), changes.changed()).await;
    }
}

impl Transfers {
    /// Gives the first search a moment, so that even a short command reads in its own site.
    pub(super) async fn await_own_site(&self) {
        while self.connection.sites().is_some_and(|sites| sites.only().is_none())
            && self.connection.own_site().is_none()
            && self.site_awaited_since.get_or_init(runtime::now).elapsed() < PATIENCE
        {
            runtime::sleep(LOOK_PAUSE).await;
        }
    }

    async fn nearer_site(&self, map: &ClusterMap, sites: &Sites) -> Option<Site> {
        self.nearby.follow(map, &self.connection.home).await;
        let here: BTreeSet<Site> = map
            .data
            .values()
            .filter(|server| self.nearby.distance(map, server) == Distance::Machine)
            .filter_map(|server| sites.site_of(server.node))
            .collect();
        if here.len() == 1 {
            return here.first().copied();
        }
        if sites.only().is_some() {
            return None;
        }
        let [first, second] = Site::BOTH.map(|site| self.some_servers(map, sites, site));
        let (first, second) = join(round_trip(first), round_trip(second)).await;
        Some(if first? <= second? { Site::First } else { Site::Second })
    }

    fn some_servers(&self, map: &ClusterMap, sites: &Sites, site: Site) -> Vec<Arc<DataServer>> {
        let servers = map.data.values().filter(|n| n.state.answers() && sites.site_of(n.node) == Some(site));
        servers.take(SERVER_COUNT).map(|node| self.data.get(map, node)).collect()
    }
}

/// The round-trip time of the server that first answers all its pings.
async fn round_trip(servers: Vec<Arc<DataServer>>) -> Option<Duration> {
    let mut running: FuturesUnordered<_> = servers.into_iter().map(ping).collect();
    loop {
        if let Some(time) = running.next().await? {
            return Some(time);
        }
    }
}

async fn ping(server: Arc<DataServer>) -> Option<Duration> {
    let mut shortest = Duration::MAX;
    for _ in 0..PING_COUNT {
        let sent = runtime::now();
        // The transfers report a server that fails.
        server.call(&DataRequest::Ping, Bytes::new(), PING_TIMEOUT).await.ok()?;
        shortest = shortest.min(sent.elapsed());
    }
    Some(shortest)
}

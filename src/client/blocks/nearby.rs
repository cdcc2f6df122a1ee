//! Which data servers are near a client: those on its machine, and those in their failure domains.
//!
//! `download` asks them first, unless they are far slower than others.
//! Holds: a slow name service delays only the first reads, and only a moment.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::Shared;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;

use crate::net;
use crate::runtime::{self, Handle, Instant, Task};
use crate::types::{ClusterMap, DataNode, Epoch, NodeAddress, NodeId};

/// How long after the start of a search reads wait for its result.
const PATIENCE: Duration = Duration::from_millis(20);
/// Lookups at a time; each takes a thread.
const LOOKUPS_MAX: usize = 4;

/// How far a data server is from this client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Distance {
    Machine,
    Domain,
    Far,
}

/// The data servers on this machine.
#[derive(Default)]
pub(super) struct Nearby {
    own: Arc<Mutex<BTreeSet<NodeId>>>,
    search: Mutex<Option<Search>>,
}

struct Search {
    epoch: Epoch,
    servers: Vec<(NodeId, NodeAddress)>,
    awaited_until: Instant,
    task: Shared<Task<()>>,
}

impl Nearby {
    /// Searches `map` for this machine, unless its servers are those of the last search.
    pub(super) async fn follow(&self, map: &ClusterMap, home: &Handle) {
        if let Some((until, task)) = self.young_search(map, home) {
            // A late result serves later reads.
            let _ = runtime::timeout_at(until, task).await;
        }
    }

    fn young_search(&self, map: &ClusterMap, home: &Handle) -> Option<(Instant, Shared<Task<()>>)> {
        let mut search = self.search.lock();
        if search.as_ref().is_none_or(|search| search.epoch != map.epoch) {
            let servers = Vec::from_iter(map.data.values().map(|n| (n.node, n.address.clone())));
            let same = search.take().filter(|search| search.servers == servers);
            *search = Some(Search { epoch: map.epoch, ..same.unwrap_or_else(|| self.begin(servers, home)) });
        }
        let young = search.as_ref().filter(|search| runtime::now() < search.awaited_until)?;
        Some((young.awaited_until, young.task.clone()))
    }

    fn begin(&self, servers: Vec<(NodeId, NodeAddress)>, home: &Handle) -> Search {
        let own = self.own.clone();
        let lookups =
            stream::iter(servers.clone()).for_each_concurrent(LOOKUPS_MAX, move |(node, address)| {
                let own = own.clone();
                async move {
                    // A name that cannot be resolved counts as far. A connect to it reports the error.
                    if net::is_this_machine(&address).await.unwrap_or(false) {
                        own.lock().insert(node);
                    } else {
                        own.lock().remove(&node);
                    }
                }
            });
        let _home = home.enter();
        let task = runtime::spawn("client-nearby", lookups).shared();
        Search { epoch: Epoch(0), servers, awaited_until: runtime::now() + PATIENCE, task }
    }

    pub(super) fn distance(&self, map: &ClusterMap, server: &DataNode) -> Distance {
        let own = self.own.lock();
        if own.contains(&server.node) {
            Distance::Machine
        } else if own.iter().filter_map(|node| map.data.get(node)).any(|own| own.domain == server.domain) {
            Distance::Domain
        } else {
            Distance::Far
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fake;

    #[tokio::test]
    async fn a_client_has_the_domain_of_the_server_on_its_machine() {
        let fake = Fake::start(1, 3).await;
        let mut map = ClusterMap::clone(&fake.client().await.map());
        let domain = map.data[&NodeId(101)].domain.clone();
        map.data.values_mut().take(2).for_each(|server| server.domain = domain.clone());
        // An address without a port fails before any lookup.
        map.data.values_mut().skip(1).for_each(|server| server.address = NodeAddress("elsewhere".into()));
        let nearby = Nearby::default();
        nearby.follow(&map, &Handle::current()).await;
        let search = nearby.search.lock().take().unwrap();
        search.task.await;
        let distances = Vec::from_iter(map.data.values().map(|server| nearby.distance(&map, server)));
        assert_eq!(distances, [Distance::Machine, Distance::Domain, Distance::Far]);
    }
}

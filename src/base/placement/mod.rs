//! Replica placement by copysets: which data servers form a group, which group takes a new block, and which
//! group moves where.
//!
//! All replicas of a block lie on one *group* of servers, and there are few groups. So servers that fail
//! together seldom hold all replicas of a block, and a repair changes the members of a group instead of a
//! record for each block. `coding` computes the shards that the members of a coded group keep.
//!
//! `meta` forms groups when it commits them to the cluster map; `client` chooses among them without asking a
//! server. Holds: the same map and the same seed give the same choice; there is no clock, randomness or
//! socket in here.
//! Not here: copying blocks (`data`), and the order in which replicas are read (`client`).

mod choose;
pub mod coding;
mod exposure;
mod facts;
mod form;
mod jobs;
mod moves;
mod quorum;
mod returned_servers;
mod reuse;
mod tiers;
mod topology;

pub use choose::{Choice, Demand, choose, choose_by_load};
pub use exposure::{Exposure, exposure, lasting_exposure};
pub use facts::{Facts, Size, Space, domain_count};
pub use form::form_groups;
pub use moves::{Plan, call_back, newcomers, plan, thin_out};
pub use quorum::{Quorum, has_spread_groups, is_in_site, spans_domains, survives_a_domain};
pub use returned_servers::{Places, reinstate};
pub use reuse::{Shortage, forms_at_once, trim_lack};
pub use topology::{by_site, is_absent, places_by_site, site_of, survives_a_site};

#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#[cfg(any(test, feature = "testing"))]
pub mod testing {
    //! Small maps for tests: servers 101, 102, ... in given failure domains, all up.

    use crate::types::sites::{ServerPlace, SitePlan, Sites};
    use crate::types::{
        Capacity, ClusterMap, DataNode, DomainLabel, Group, NodeAddress, NodeId, NodeState, StorageClass,
        Timestamp,
    };

    pub fn map_of(domains: &[&str]) -> ClusterMap {
        let mut map = ClusterMap::default();
        for (domain, id) in domains.iter().zip(101..) {
            let node = NodeId(id);
            let data = DataNode {
                node,
                name: format!("data-{id}"),
                address: NodeAddress(format!("127.0.0.1:{id}")),
                http: NodeAddress(format!("127.0.0.1:1{id}")),
                domain: DomainLabel((*domain).to_owned()),
                capacity: Capacity { total: 1 << 40, free: 1 << 40, block_count: 0 },
                state: NodeState::Up,
                since: Timestamp(0),
            };
            map.data.insert(node, data);
        }
        map
    }

    /// The groups of the default class that `map` lacks, if all servers may join them.
    pub fn default_groups(map: &ClusterMap) -> Vec<Group> {
        super::form_groups(map, None, StorageClass::DEFAULT, |_| true)
    }

    /// The sites `a` and `b` with four replicas. Each word is a server's machine, such as `a1`.
    pub fn two_sites(machines: &str) -> (ClusterMap, Sites) {
        let mut map = map_of(&Vec::from_iter(machines.split(' ')));
        map.layout.replica_count = 4;
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let mut sites = Sites::new(SitePlan { names, places: [].into(), preferred: None });
        for server in map.data.values_mut() {
            sites.configured.insert(server.node, server.domain.clone());
            server.domain.0.truncate(1);
            sites.places.insert(server.node, ServerPlace::In(sites.named(&server.domain.0).unwrap()));
        }
        (map, sites)
    }

    pub fn set_state(map: &mut ClusterMap, node: NodeId, state: NodeState) {
        if let Some(data) = map.data.get_mut(&node) {
            data.state = state;
        }
    }
}

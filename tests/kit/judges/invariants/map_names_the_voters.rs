//! The cluster map, which clients and data servers follow, has all voters with their addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use pohmelfs_base::types::{NodeAddress, NodeId};
use pohmelfs_client::Client;

/// The map is fetched at most this many times. By the last time, the leader must have updated it.
const LOOKS_MAX: usize = 50;
const BETWEEN_LOOKS: Duration = Duration::from_millis(200);

/// Waits for the cluster map to list exactly `voters`. If it never does, returns the difference.
pub async fn broken(client: &Client, voters: &BTreeMap<NodeId, NodeAddress>) -> Vec<String> {
    let mut told = String::new();
    for _ in 0..LOOKS_MAX {
        match client.refresh_map().await {
            Ok(map) => {
                let named: BTreeMap<NodeId, NodeAddress> =
                    map.meta.values().map(|server| (server.node, server.address.clone())).collect();
                if named == *voters {
                    return Vec::new();
                }
                told = format!("the cluster map names {named:?}, the voters are {voters:?}");
            }
            Err(error) => told = format!("no cluster map: {error}"),
        }
        pohmelfs_transport::runtime::sleep(BETWEEN_LOOKS).await;
    }
    vec![told]
}

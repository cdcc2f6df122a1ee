//! Chooses the id of a data server whose configuration cannot be edited for it, as in a Kubernetes chart.
//!
//! The id of a removed server is never used again. Holds: a server keeps the id in its directories, also if
//! it was removed; with empty directories it takes the place of its predecessor, unless that one was removed.

use std::num::NonZeroU64;
use std::time::Duration;

use super::meta_servers::MetaChannels;
use super::store::{RealDisk, owner_of};
use crate::config::DataConfig;
use crate::net::Key;
use crate::runtime::{self, Failures};
use crate::types::{ClusterMap, Cred, Epoch, NodeAddress, NodeId, NodeState, Query, QueryReply};
use crate::wire::message::{MetaReply, MetaRequest, Reading};

/// Pause between two questions for the cluster map.
const PAUSE: Duration = Duration::from_millis(500);

/// One of the ids `config.node`, `config.node + step` and so on. With empty directories, the call waits for
/// the metadata servers.
#[macros::boxed]
pub async fn succeeding_id(config: &DataConfig, key: Option<Key>, step: NonZeroU64) -> NodeId {
    let first = config.node_id();
    let directories = config.directories.clone();
    match runtime::blocking("find owner", move || owner_of(&RealDisk, &directories)).await {
        Ok(None) => {}
        Ok(Some(own)) if own.0.checked_sub(first.0).is_some_and(|above| above % step == 0) => return own,
        // The directories belong to another server, or cannot be read. The start says which.
        _ => return first,
    }
    let given = config.meta_servers.iter().cloned().map(NodeAddress).collect();
    let meta = MetaChannels::new(given, first, &config.name, None, key);
    let failures = Failures::new();
    let query = Query::Map { newer_than: Epoch(0) };
    let epoch = Epoch(0);
    let request = MetaRequest::Query { cred: Cred::root(), query, epoch, reading: Reading::Exact };
    loop {
        let reason = match meta.ask(&request).await {
            Ok((MetaReply::Answered { result: Ok(QueryReply::Map(Some(map))), .. }, _)) => {
                return first_not_removed(&map, first, step);
            }
            Ok(_) => "the cluster is not founded yet".to_owned(),
            Err(error) => error.to_string(),
        };
        if failures.failed(&reason).is_some() {
            logs::warn!(%reason, "this server has empty directories, and waits for the cluster to learn its id");
        }
        runtime::sleep(PAUSE).await;
    }
}

fn first_not_removed(map: &ClusterMap, first: NodeId, step: NonZeroU64) -> NodeId {
    let mut ids = std::iter::successors(Some(first), |id| id.0.checked_add(step.get()).map(NodeId));
    ids.find(|id| map.data.get(id).is_none_or(|server| server.state != NodeState::Removed)).unwrap_or(first)
}

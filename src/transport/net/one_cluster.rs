//! Checks that the addresses which a caller was given lead to one cluster (decision 0101).
//!
//! Clients and commands check this at their start. Otherwise chance would decide which cluster gets their
//! writes. Holds: a server that is silent, or that knows no cluster yet, is no obstacle.

use std::time::Duration;

use futures::future::join_all;

use super::Channel;
use crate::runtime::timeout;
use crate::types::NodeAddress;
use crate::wire::RpcError;

/// Longest wait for an address that the answering cluster calls its own. It is short, because each start pays
/// it while a machine is dead, and a caller that misses an impostor there has reached the right cluster.
const MEMBER_PATIENCE: Duration = Duration::from_millis(100);
/// Longest wait for any other address, which may lead to the cluster that the caller really wants.
const OUTSIDER_PATIENCE: Duration = Duration::from_secs(1);

/// Connects `channels`, and compares the clusters of their peers. `members` are the addresses of the metadata
/// servers, as one of the peers has told them.
///
/// # Errors
/// If two peers belong to different clusters.
#[macros::boxed]
pub async fn require_one_cluster(channels: Vec<Channel>, members: Vec<NodeAddress>) -> Result<(), RpcError> {
    if channels.len() < 2 {
        return Ok(());
    }
    let mut asked = Vec::new();
    for channel in &channels {
        let patience = if members.contains(channel.address()) { MEMBER_PATIENCE } else { OUTSIDER_PATIENCE };
        asked.push(timeout(patience, channel.find_cluster()));
    }
    let answers = join_all(asked).await;
    let mut found =
        channels.iter().zip(answers).filter_map(|(channel, answer)| Some((channel.address(), answer.ok()??)));
    let Some((first, one)) = found.next() else { return Ok(()) };
    let Some((second, other)) = found.find(|(_, cluster)| *cluster != one) else { return Ok(()) };
    Err(RpcError::two_clusters(format!(
        "the addresses lead to two clusters: {first} belongs to cluster {one}, and {second} to cluster {other}. \
         Look at each with `pohmelfs status --cluster ADDRESS`, and stop the wrong server or leave its address out"
    )))
}

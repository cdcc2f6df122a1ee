//! Every block that an extent refers to has as many good replicas as the write rule asks for; every byte is
//! checked.

use std::collections::BTreeMap;
use std::time::Duration;

use pohmelfs_base::types::{BlockRef, NodeId};
use pohmelfs_base::wire::message::{DataReply, DataRequest, MetaReply, MetaRequest, ReplicaState};
use pohmelfs_client::Client;

const PATIENCE: Duration = Duration::from_secs(60);
/// Maximum number of blocks in one request.
const PAGE: u32 = 256;
/// The write rule (`durable_min`): at least this many replicas of a block were durable before its extent was
/// committed.
const DURABLE_MIN: usize = 2;

/// The blocks are checked at most this many times. The first check makes the data servers notice damaged
/// replicas. They then repair those from the good replicas, so a later check can pass.
const LOOKS_MAX: usize = 5;
const BETWEEN_LOOKS: Duration = Duration::from_secs(6);

/// Blocks without enough good replicas, after the servers have had time for repairs.
pub async fn broken(client: &Client) -> Vec<String> {
    let mut problems = Vec::new();
    for look in 0..LOOKS_MAX {
        if look > 0 {
            pohmelfs_transport::runtime::sleep(BETWEEN_LOOKS).await;
        }
        problems = look_at_all(client).await;
        if problems.is_empty() {
            break;
        }
    }
    problems
}

/// Lists all blocks, and asks every member of their groups to verify its replicas.
async fn look_at_all(client: &Client) -> Vec<String> {
    let mut problems = Vec::new();
    let mut after = None;
    loop {
        let request = MetaRequest::Blocks { node: None, after, limit: PAGE };
        let (blocks, next) = match client.request(&request, PATIENCE).await {
            Ok(MetaReply::Blocks { blocks, next }) => (blocks, next),
            other => return vec![format!("the list of blocks was answered {other:?}")],
        };
        problems.extend(broken_of(client, &blocks).await);
        match next {
            Some(next) => after = Some(next),
            None => return problems,
        }
    }
}

async fn broken_of(client: &Client, blocks: &[BlockRef]) -> Vec<String> {
    let map = match client.refresh_map().await {
        Ok(map) => map,
        Err(error) => return vec![format!("no cluster map: {error}")],
    };
    let mut of_node: BTreeMap<NodeId, Vec<BlockRef>> = BTreeMap::new();
    let mut problems = Vec::new();
    for block in blocks {
        match map.groups.get(&block.group) {
            Some(group) => group.members.iter().for_each(|m| of_node.entry(*m).or_default().push(*block)),
            None => problems.push(format!("block {}: its group {} is not in the map", block.id, block.group)),
        }
    }
    let mut good: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
    for (node, blocks) in of_node {
        let request = DataRequest::Verify { blocks: blocks.clone(), deep: true };
        match client.ask_data(node, &request, PATIENCE).await {
            Ok(DataReply::Verified(states)) if states.len() == blocks.len() => {
                for (block, state) in blocks.iter().zip(states) {
                    if state == ReplicaState::Good {
                        good.entry(block.id).or_default().push(node);
                    }
                }
            }
            other => problems.push(format!("{node} answered {other:?} to Verify")),
        }
    }
    for block in blocks {
        let replicas = good.get(&block.id).map_or(0, Vec::len);
        // A coded block must be able to lose one more shard, and a replicated block one more replica.
        if replicas + 1 < block.group.class().needed() + DURABLE_MIN {
            problems.push(format!(
                "block {} has {replicas} good replicas, at {:?}",
                block.id,
                good.get(&block.id)
            ));
        }
    }
    problems
}

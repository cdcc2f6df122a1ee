//! Judges a coded block by what the members of its group said about its shards.
//!
//! Holds: a shard counts once, whichever member of the group has it. So a shard that is being moved to
//! another member is not reported as a problem.

use crate::types::{BlockId, BlockRef, ClusterMap, NodeId};
use crate::wire::message::ReplicaState;

/// What a server said about a shard.
pub(super) struct ShardFinding {
    pub node: NodeId,
    pub shard: BlockId,
    pub state: ReplicaState,
    pub is_readable: bool,
}

/// The state of a coded block.
pub(super) struct ShardsVerdict {
    pub good_count: u64,
    /// The shards that are missing or damaged, each with a sentence about it.
    pub bad: Vec<(ReplicaState, String)>,
    pub is_readable: bool,
}

/// Lists which server to ask about which shard. Normally only the keeper of each shard is asked. During a
/// move, every member of the group is asked about every shard.
pub(super) fn questions(map: &ClusterMap, block: BlockRef) -> Vec<(NodeId, BlockRef)> {
    let members = || map.members(block.group).map(|member| member.node);
    if members().count() == block.shards().count() {
        return members().zip(block.shards()).collect();
    }
    members().flat_map(|node| block.shards().map(move |shard| (node, shard))).collect()
}

pub(super) fn judge(map: &ClusterMap, block: BlockRef, found: &[ShardFinding]) -> ShardsVerdict {
    let about = |shard: BlockRef| found.iter().filter(move |found| found.shard == shard.id);
    let is_good = |shard: &BlockRef| about(*shard).any(|found| found.state == ReplicaState::Good);
    let good_count = block.shards().filter(is_good).count();
    let needed = block.group.class().needed();
    let bad =
        block.shards().enumerate().filter(|(_, shard)| !is_good(shard)).filter_map(|(number, shard)| {
            let (state, what) = match map.keeper(&shard) {
                None => (ReplicaState::Missing, "has no server".to_owned()),
                Some(keeper) => {
                    // Skip the shard if its keeper did not answer. `check_coded` reports such shards as "not
                    // tested".
                    let state = about(shard).find(|found| found.node == keeper.node)?.state;
                    let word = if state == ReplicaState::Missing { "missing" } else { "corrupt" };
                    (state, format!("on node {} is {word}", keeper.node))
                }
            };
            let left = format!("{good_count} good shards are left, {needed} are needed");
            Some((state, format!("block {}: shard {number} {what}; {left}", block.id)))
        });
    let readable = block.shards().filter(|shard| about(*shard).any(|found| found.is_readable));
    ShardsVerdict {
        good_count: good_count as u64,
        bad: bad.collect(),
        is_readable: readable.count() >= needed,
    }
}

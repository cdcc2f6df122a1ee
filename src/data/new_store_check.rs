//! Decides whether a server with an empty store may join, although the cluster expects blocks on it.
//!
//! The store may be on a new disk, or may only look empty because its disk is not mounted; the server cannot
//! tell which. After a power cut, all members of a group may start without their disks. If they joined, new
//! blocks would be written below the mount points, and be hidden once the disks are mounted.
//!
//! So `membership` runs this check before it registers a store that belongs to no cluster yet. The check gets
//! a listing of the blocks that belong on this server from a metadata server, and asks the other data servers
//! for those blocks.
//! Holds: if one of the blocks is found, the server may join, because its store can be refilled. If blocks
//! are listed but none is found, the server is refused, because the disks are then probably not mounted.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::core::DataCore;
use super::meta_servers::unexpected;
use super::replica_check::replica_state;
use super::search;
use crate::types::{BlockId, BlockRef, ClusterMap, DataNode, Group, NodeId, codec};
use crate::wire::RpcError;
use crate::wire::message::{BLOCKS_MAX, DataReply, DataRequest, MetaReply, MetaRequest, ReplicaState, kind};

/// A metadata server scans this many blocks for one page of the listing of this server's blocks.
const PAGE: u32 = 1024;
/// One call of [`is_new`] checks at most this many non-empty pages of the listing. The next call continues
/// where this one stopped. Otherwise, lost blocks at the start of the listing could keep the server out
/// forever.
const PAGES: usize = 16;
/// The check looks for the shards of at most this many coded blocks from each page of the listing.
const CODED_MAX: usize = 8;
/// Timeout for fetching one page of the listing, and for the answer of another data server.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// True if the empty store may be treated as a new disk. The caller must have fetched the cluster map.
///
/// # Errors
/// If no metadata server answers.
pub(super) async fn is_new(core: &DataCore) -> Result<bool, RpcError> {
    let map = core.map();
    if !map.data.contains_key(&core.node) {
        return Ok(true);
    }
    let mut after = *core.looked_for.lock();
    let began = after;
    let mut belongs_here = false;
    let mut asked = 0;
    while asked < PAGES {
        let ask = MetaRequest::Blocks { node: Some(core.node), after, limit: PAGE };
        let (blocks, next) = match core.meta.ask_within(&ask, ANSWER_MAX).await?.0 {
            MetaReply::Blocks { blocks, next } => (blocks, next),
            other => return Err(unexpected(&other)),
        };
        if !blocks.is_empty() {
            belongs_here = true;
            asked += 1;
            if is_held(core, after, blocks).await {
                return Ok(true);
            }
        }
        after = next;
        *core.looked_for.lock() = after;
        if after.is_none() {
            break;
        }
    }
    Ok(began.is_none() && !belongs_here)
}

/// True if this server or another one has any of `blocks`. `blocks` is the page of the listing that starts
/// after the id `after`.
async fn is_held(core: &DataCore, after: Option<BlockId>, blocks: Vec<BlockRef>) -> bool {
    let map = core.map();
    let page: Vec<BlockRef> = blocks.iter().filter_map(|block| map.share(*block, core.node)).collect();
    // Check this server's own store too. It may hold blocks although it names no cluster: an earlier start
    // may have been interrupted between registering and writing the cluster id into the directories.
    let own = core.with_store("look", move |store| {
        page.iter().any(|block| replica_state(store, block, false) == ReplicaState::Good)
    });
    let coded = blocks.iter().filter(|block| block.code().is_some()).take(CODED_MAX);
    let coded = join_all(coded.map(|block| has_shards(core, &map, *block)));
    if own.await || coded.await.contains(&true) {
        return true;
    }
    let asked = map.data.values().filter(|server| server.node != core.node).map(|server| {
        let proves = |block: &&BlockRef| {
            map.groups.get(&block.group).is_some_and(|group| is_old_member(&map, group, server.node))
        };
        let blocks: Vec<BlockRef> = blocks.iter().filter(proves).copied().collect();
        async move { !blocks.is_empty() && has_any(core, server, after, &blocks).await }
    });
    join_all(asked).await.contains(&true)
}

/// True if the keepers have enough shards to rebuild a coded block.
async fn has_shards(core: &DataCore, map: &ClusterMap, block: BlockRef) -> bool {
    let asked = block
        .shards()
        .map(|shard| search::find(core, map.keeper(&shard).into_iter().cloned().collect(), shard, 0, 1));
    join_all(asked).await.iter().filter(|found| matches!(found, Ok(Some(_)))).count()
        >= block.group.class().needed()
}

/// True if `node` is a member of the group, and was not added by a move that is still under way. Only such a
/// member is asked for blocks. An added member takes new blocks at once, before it has any of the older ones.
/// So finding a block there would not show that the group's older blocks still exist.
fn is_old_member(map: &ClusterMap, group: &Group, node: NodeId) -> bool {
    let (stayers, leavers) = group.members.split_at(map.stayers(group).len());
    // Each move of a group turns one member into a leaver, and appends one new server to the stayers. So the
    // last `leavers.len()` stayers are new: skip them.
    leavers.contains(&node) || stayers.iter().rev().skip(leavers.len()).any(|stayer| *stayer == node)
}

/// True if `member` has any of `blocks`. False if the member does not answer. The function asks for a list of
/// the member's blocks instead of reading the blocks, because a read of a missing block would make the member
/// search all other servers.
async fn has_any(core: &DataCore, member: &DataNode, after: Option<BlockId>, blocks: &[BlockRef]) -> bool {
    let limit = u32::try_from(BLOCKS_MAX).unwrap_or(u32::MAX);
    let Ok(meta) = codec::encode(&DataRequest::List { after, limit }) else { return false };
    let channel = core.peer(member).first().clone();
    let Ok(reply) = channel.call_patiently(kind::DATA, meta, Bytes::new(), None, ANSWER_MAX).await else {
        return false;
    };
    let Ok(DataReply::List { blocks: held, .. }) = codec::decode(&reply.meta) else { return false };
    let is_it = |block: &BlockRef| held.contains(&(block.id, block.len, block.checksum));
    blocks.iter().any(is_it)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::GroupId;

    #[test]
    fn a_stayer_that_a_repair_has_added_is_not_an_old_member() {
        let old = |members: &[u64]| -> Vec<u64> {
            let group = Group { group: GroupId(1), members: members.iter().copied().map(NodeId).collect() };
            (1..=6).filter(|id| is_old_member(&ClusterMap::default(), &group, NodeId(*id))).collect()
        };
        for members in [&[1, 2, 3][..], &[2, 3, 4, 1], &[3, 4, 5, 1, 2], &[4, 5, 6, 1, 2, 3]] {
            assert_eq!(old(members), [1, 2, 3], "{members:?}");
        }
    }
}

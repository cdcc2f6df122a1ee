//! Brings a lacking block into this site so that its bytes cross the link once (decision 0090).
//!
//! For each replicated block, one stayer of the site is the *importer*. The others ask it to fetch the block,
//! and then read it from there. A shard that this site cannot compute is computed in the other one.
//! Holds: an importer asks no further importer. All this only saves traffic: after any failure, `fetch` goes
//! on as in a cluster without sites.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::core::DataCore;
use super::{search, shards};
use crate::runtime;
use crate::types::sites::Sites;
use crate::types::{BlockRef, Checksum, ClusterMap, DataNode, NodeId};
use crate::wire::RpcError;
use crate::wire::message::DataRequest;

/// The servers of a returning site come up one by one. A fetch waits this long for the others, so that all
/// choose the same importer.
const RETURN_TIME: Duration = Duration::from_secs(2);

/// The importer of a replicated block in the site of `node`. The stayers that are up share this work.
fn importer<'m>(map: &'m ClusterMap, sites: &Sites, node: NodeId, block: BlockRef) -> Option<&'m DataNode> {
    let stayers = map.stayers(map.groups.get(&block.group)?).iter();
    let near = stayers.filter(|stayer| sites.site_of(**stayer) == sites.site_of(node));
    let up =
        Vec::from_iter(near.filter_map(|stayer| map.data.get(stayer)).filter(|s| s.state.takes_blocks()));
    if block.code().is_some() {
        return None;
    }
    up.get((block.checksum.0 as usize).checked_rem(up.len())?).copied()
}

/// Returns the importer once it has the block. `None` if it has failed, or if it is this server.
pub(super) async fn ask_importer(core: &DataCore, sites: &Sites, block: BlockRef) -> Option<NodeId> {
    let is_away = |member: &DataNode| sites.is_absent(member.node) && !member.state.answers();
    if sites.is_absent(core.node) && core.map().members(block.group).any(is_away) {
        runtime::sleep(RETURN_TIME).await;
    }
    let map = core.map();
    let request = DataRequest::Import { block };
    let server = importer(&map, sites, core.node, block).filter(|s| s.node != core.node)?;
    let ask = || search::call(core, server, &request, Bytes::new(), core.timeout());
    if let Err(error) = search::until_admitted(ask).await {
        logs::debug!(block = %block.id, %error, "a neighbour has not imported a block");
        return None;
    }
    Some(server.node)
}

/// Computes `shard` in the other site if this one has too few shards of `block`, and otherwise here.
pub(super) async fn rebuild(core: &DataCore, block: BlockRef, shard: BlockRef) -> Result<Bytes, RpcError> {
    let map = core.map();
    let mut far =
        Vec::from_iter(map.members(block.group).filter(|m| m.state.answers() && core.is_far(m.node)));
    runtime::shuffle(&mut far);
    if let Some(server) = far.first()
        && !is_readable_near(core, &map, block).await
    {
        let request = DataRequest::RebuildShard { block, shard };
        match search::until_admitted(|| search::call(core, server, &request, Bytes::new(), core.timeout()))
            .await
        {
            Ok((_, bytes)) if bytes.len() == shard.len as usize && Checksum::of(&bytes) == shard.checksum => {
                return Ok(bytes);
            }
            failed => {
                let answer = failed.map(|(reply, _)| reply);
                logs::debug!(block = %shard.id, ?answer, "the other site has not computed a shard");
            }
        }
    }
    shards::rebuild(core, block, shard).await
}

/// True if the other keepers in this site have enough shards of `block`.
async fn is_readable_near(core: &DataCore, map: &ClusterMap, block: BlockRef) -> bool {
    let mut asked = Vec::new();
    for shard in block.shards() {
        let keeper =
            map.keeper(&shard).filter(|k| k.node != core.node && k.state.answers() && !core.is_far(k.node));
        asked.push(search::find(core, keeper.into_iter().cloned().collect(), shard, 0, 1));
    }
    let found = join_all(asked).await;
    found.iter().filter(|found| matches!(found, Ok(Some(_)))).count() >= block.group.class().needed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::{set_state, two_sites};
    use crate::testing::block;
    use crate::types::{Group, NodeState};

    #[test]
    fn the_stayers_of_a_site_agree_on_an_importer_that_is_up() {
        let (mut map, sites) = two_sites("a1 a2 b1 b2 b3");
        let block = block(1, 10).0;
        map.groups
            .insert(block.group, Group { group: block.group, members: (101..=105).map(NodeId).collect() });
        let importers = |map: &ClusterMap, node| {
            let blocks = [0, 1, 2].map(|sum| BlockRef { checksum: Checksum(sum), ..block });
            blocks.map(|block| importer(map, &sites, NodeId(node), block).unwrap().node.0)
        };
        assert_eq!([importers(&map, 103), importers(&map, 104)], [[103, 104, 103]; 2]);
        set_state(&mut map, NodeId(103), NodeState::Suspect);
        assert_eq!(importers(&map, 104), [104; 3]);
    }
}

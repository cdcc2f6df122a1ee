//! Answers a writer that sends a block which is already published (decision 0103).
//!
//! Holds: its bytes are dropped. The answer confirms only a replica that this server has had, or has fetched
//! from other servers.

use super::core::DataCore;
use super::fetch;
use super::replica_check::lacking_of;
use crate::types::{BlockId, Checksum, KeyInfo};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::rights::Denial;

/// The id and the checksum under which a writer's request stores bytes. Chunks stay in memory until their
/// `Assemble`.
fn stored_by(request: &DataRequest) -> Option<(BlockId, Checksum)> {
    match request {
        DataRequest::Put { id, checksum } => Some((*id, *checksum)),
        DataRequest::Assemble { block } => Some((block.id, block.checksum)),
        DataRequest::Relay(order) => Some((order.block.id, order.block.checksum)),
        _ => None,
    }
}

/// Answers a writer's request if it would store a published block.
pub(super) async fn intercept(
    core: &DataCore,
    key: &KeyInfo,
    request: &DataRequest,
) -> Result<Option<DataReply>, RpcError> {
    let Some((id, checksum)) = stored_by(request) else { return Ok(None) };
    let Some(block) = core.published.closed(&core.meta, id).await? else { return Ok(None) };
    core.chunks.release(id);
    let map = core.map();
    let is_relay = matches!(request, DataRequest::Relay(_));
    let expected = if is_relay { Some(block) } else { map.share(block, core.node) };
    if expected.is_none_or(|expected| expected.id != id || expected.checksum != checksum) {
        return Err(Denial::Forbidden.of(key, format!("may not store block {id}, which is published")));
    }
    // Honest writers come here too: they copy blocks to a site or a failure domain that has returned.
    if !Box::pin(lacking_of(core, map, vec![block])).await.is_empty() {
        Box::pin(fetch::serve_import(core, block)).await?;
    }
    Ok(Some(if is_relay { DataReply::Relayed(vec![core.node]) } else { DataReply::Stored }))
}

//! Conversations with metadata servers of older releases.
//!
//! A job comes here only if `Capabilities` finds that a server's program is older than the job's request.

use super::core::DataCore;
use super::meta_servers::{MetaChannels, unexpected};
use crate::net::Capabilities;
use crate::types::{Cred, Epoch, NodeId, Query};
use crate::wire::RpcError;
use crate::wire::health::Finding;
use crate::wire::history::Mark;
use crate::wire::message::{MetaReply, MetaRequest, Reading};

/// How far the metadata has come, from a server that knows no signatures. `seen` is the high-water mark.
/// Release 0.2 tells its log index with the answer to any query. Release 0.1 does not, and is believed.
pub(super) async fn history_mark(core: &DataCore, seen: Mark) -> Result<Mark, RpcError> {
    if seen.signature != 0 {
        let reason = "a metadata server runs a program that is too old for the newest state: upgrade it";
        return Err(RpcError::NotReady { reason: reason.into() });
    }
    let query = Query::Map { newer_than: Epoch(u64::MAX) };
    let request =
        MetaRequest::Query { cred: Cred::root(), query, epoch: core.map().epoch, reading: Reading::Exact };
    match core.meta.ask(&request).await?.0 {
        MetaReply::Answered { as_of, .. } => Ok(Mark { index: as_of.unwrap_or(seen.index), ..seen }),
        other => Err(unexpected(&other)),
    }
}

/// Reports troubles as sentences, to a leader that knows no codes. One that knows no troubles gets none.
pub(super) async fn report_troubles(
    meta: &MetaChannels,
    node: NodeId,
    troubles: &[Finding],
) -> Result<(), RpcError> {
    let troubles = troubles.iter().map(Finding::to_trouble).collect();
    match meta.ask(&MetaRequest::Troubles { node, troubles }).await {
        Err(error) if Capabilities::is_older_program(&error) => Ok(()),
        answer => answer.map(drop),
    }
}

//! Conversations with metadata servers of older releases, and the limits of their clients.
//!
//! A job comes here only if `Capabilities` finds that a server's program is older than the job's request.

use futures::future::BoxFuture;

use super::core::DataCore;
use super::meta_servers::{MetaChannels, unexpected};
use crate::net::{Capabilities, LeaderLink, Request};
use crate::runtime::Instant;
use crate::types::limits::Cost;
use crate::types::{Cred, Epoch, NodeId, Query};
use crate::wire::RpcError;
use crate::wire::health::Finding;
use crate::wire::history::Mark;
use crate::wire::message::{DataRequest, MetaReply, MetaRequest, Reading};
use crate::wire::rights::detach;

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

/// What a request counts against the limit of its key, if the client is too old to keep to that itself. A
/// client sends each chunk once, but a whole block once for each replica.
pub(super) fn cost(core: &DataCore, request: &Request) -> Option<Cost> {
    let (asked, _) = detach::<DataRequest>(&request.meta).ok()?;
    let sent_len = request.payload.len();
    match asked {
        DataRequest::Get { len, .. } => Some(Cost::of_read(len)),
        DataRequest::Put { .. } => {
            let replica_count = core.map().layout.replica_count.max(1);
            Some(Cost::of_bytes(sent_len / usize::from(replica_count)))
        }
        DataRequest::PutChunk { from: None, .. } | DataRequest::Relay(_) => Some(Cost::of_bytes(sent_len)),
        _ => None,
    }
}

/// The server draws the credit of such clients.
impl LeaderLink for DataCore {
    fn ask_leader(&self, request: MetaRequest, _: Instant) -> BoxFuture<'_, Result<MetaReply, String>> {
        Box::pin(async move {
            match self.meta.ask(&request).await {
                Ok((reply, _)) => Ok(reply),
                Err(error) => Err(error.to_string()),
            }
        })
    }
}

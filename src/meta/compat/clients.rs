//! Answers older clients in the terms that they know. A client's hello tells its format levels.

use std::sync::Arc;
use std::time::Duration;

use crate::coherence::Coherence;
use crate::namespace;
use crate::net::{PeerInfo, Proof, Request};
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::types::limits::Cost;
use crate::types::{FsError, Level, Query, QueryReply, UpdateReply};
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::message::{ChangeRequest, LeaseRequest, MetaReply, MetaRequest, kind};
use crate::wire::rights::detach;
use crate::{placement, runtime};

/// What a request counts against the limit of its key, if the client is too old to keep to that itself.
pub(crate) fn cost(request: &Request) -> Option<Cost> {
    if !matches!(request.kind, kind::META | kind::LEASED) {
        return None;
    }
    let (asked, _) = detach::<MetaRequest>(&request.meta).ok()?;
    match asked {
        MetaRequest::Update(sent) | MetaRequest::Change(ChangeRequest { update: sent, .. }) => {
            Cost::of_update(&sent.update)
        }
        // A client probes its servers with a query for the map.
        MetaRequest::Query { query: Query::Map { .. } | Query::LockWaits { .. }, .. } => None,
        MetaRequest::Query { .. }
        | MetaRequest::Records(_)
        | MetaRequest::Lease(_)
        | MetaRequest::Past { .. }
        | MetaRequest::Attributed(..) => Some(Cost::REQUEST),
        _ => None,
    }
}

/// Replaces the parts of a reply that the caller's program does not know.
pub(crate) fn as_known_to(caller: &PeerInfo, mut reply: MetaReply) -> MetaReply {
    let knows = |level| caller.program.levels.has(level);
    match &mut reply {
        // The client cannot wait for reserved room, so for that client the quota is full.
        MetaReply::Updated { result, .. } | MetaReply::Changed { result, .. }
            if matches!(result, Ok(UpdateReply::RoomIsReserved)) && !knows(Level::SAFEGUARDS) =>
        {
            *result = Err(FsError::Quota);
        }
        MetaReply::Answered { result: Ok(QueryReply::Map(Some(map))), .. } if !knows(Level::RECOVERY) => {
            placement::hide_classes(map);
        }
        _ => {}
    }
    reply
}

/// True if the caller itself recalls the delegation when one of its queries reads a delegated inode. A
/// possible holder must: the server would recall the caller's own delegation too.
pub(crate) fn recalls_by_itself(caller: &PeerInfo) -> bool {
    match &caller.proof {
        Proof::Key(key) if key.is_confined() => caller.program.levels.has(key.tenant_level()),
        _ => caller.program.levels.has(Level::DELEGATIONS),
    }
}

/// Answers a client that asks for a lease which cannot be recalled. It gets a lease of no length. If the
/// query touches inodes that have a holder, recalls the delegations on them first.
pub(crate) async fn answer_without_lease(
    request: LeaseRequest,
    reader: &StateReader,
    linearizer: &Arc<Linearizer>,
    coherence: &Coherence,
    wait_max: Duration,
) -> Result<MetaReply, RpcError> {
    let until = runtime::now() + ClaimsRequest::WAIT_MAX;
    loop {
        linearizer.linearize(runtime::now() + wait_max).await?;
        let (result, delegations) = reader.read(|view, _| {
            let finder = namespace::DelegationFinder::new(view);
            Ok((namespace::query(&finder, &request.cred, &request.query)?, finder.finish()))
        })?;
        if delegations.is_empty() {
            return Ok(MetaReply::Leased { result, span_ms: 0 });
        }
        coherence.claims.answer(coherence.delegations.recall_before(until, delegations)?).await?;
    }
}

//! Reads blocks from other data servers, and finds blocks that are not where the map says.
//!
//! A block may be elsewhere in three cases: it was uploaded under an older map, its reader has an older map,
//! or an older map was restored from a dump. `catch_up` searches in order to fetch a block. `service`
//! searches in order to answer a client. `hand_over` searches for other replicas of an unpublished block.
//! Holds: a search causes no further search, because a server that lacks a requested block searches for it
//! only if the request came from a client.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};

use super::core::DataCore;
use crate::runtime::{self, Backoff};
use crate::types::{BlockRef, ClusterMap, DataNode, NodeState, codec};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest, kind};

/// Longest wait for a server to say whether it has a block. It answers from memory.
const STAT_TIMEOUT: Duration = Duration::from_secs(1);
/// At most this many servers are asked at a time whether they have a block.
const STATS_MAX: usize = 64;
/// Pauses before background work asks a server again that has too many requests.
const BUSY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// Repeats a request for some seconds while its server is busy, as when all servers fetch from a few.
pub(super) async fn until_admitted<T, F: Future<Output = Result<T, RpcError>>>(
    ask: impl Fn() -> F,
) -> Result<T, RpcError> {
    let mut pause = BUSY.min;
    loop {
        match ask().await {
            Err(RpcError::Busy { .. }) if pause < BUSY.max => {}
            outcome => return outcome,
        }
        runtime::sleep(pause).await;
        pause = BUSY.after(pause);
    }
}

/// Sends a request to another data server. `timeout` counts from the last progress on the link.
pub(super) async fn call(
    core: &DataCore,
    server: &DataNode,
    request: &DataRequest,
    payload: Bytes,
    timeout: Duration,
) -> Result<(DataReply, Bytes), RpcError> {
    let meta = codec::encode(request).map_err(|e| RpcError::Refused { reason: e.to_string() })?;
    let len = if let DataRequest::Get { len, .. } = request { u64::from(*len) } else { payload.len() as u64 };
    let pool = core.peer(server);
    let channel = pool.pick(len);
    let reply = channel.call_patiently(kind::DATA, meta, payload, None, timeout).await?;
    channel.succeeded();
    Ok((codec::decode(&reply.meta).map_err(|e| bad_answer(server, &e))?, reply.payload))
}

/// The error for an answer that does not belong to the request.
pub(super) fn bad_answer(server: &DataNode, answer: &impl std::fmt::Debug) -> RpcError {
    RpcError::BadFrame { peer: server.address.clone(), reason: format!("unexpected answer {answer:?}") }
}

/// Reads `len` bytes of the block from `server`, starting at `offset`. That server verifies the bytes.
pub(super) async fn get(
    core: &DataCore,
    server: &DataNode,
    block: BlockRef,
    offset: u32,
    len: u32,
) -> Result<Bytes, RpcError> {
    match call(core, server, &DataRequest::Get { block, offset, len }, Bytes::new(), core.timeout()).await? {
        (DataReply::Bytes, bytes) if bytes.len() == len as usize => Ok(bytes),
        (reply, bytes) => {
            Err(bad_answer(server, &format_args!("{reply:?} with {} of {len} bytes", bytes.len())))
        }
    }
}

/// Returns the other data servers that are `Up`, `Draining` or `Suspect`, in two lists: the members of the
/// block's group, and the rest.
pub(super) fn others(core: &DataCore, map: &ClusterMap, block: BlockRef) -> (Vec<DataNode>, Vec<DataNode>) {
    let may_answer = |server: &&DataNode| server.state.answers() || server.state == NodeState::Suspect;
    let others = map.data.values().filter(may_answer).filter(|server| server.node != core.node);
    others.cloned().partition(|server| map.members(block.group).any(|member| member.node == server.node))
}

/// Asks `servers` whether they have the block. The answers come as they arrive.
pub(super) fn ask_around(
    core: &DataCore,
    servers: Vec<DataNode>,
    block: BlockRef,
) -> impl Stream<Item = (DataNode, Result<bool, RpcError>)> {
    let ask = move |server: DataNode| async move {
        let answer =
            call(core, &server, &DataRequest::Stat { id: block.id }, Bytes::new(), STAT_TIMEOUT).await;
        (server, answer.map(|(reply, _)| reply == DataReply::Stat(Some((block.len, block.checksum)))))
    };
    stream::iter(servers).map(ask).buffer_unordered(STATS_MAX)
}

/// Reads a range of the block from any of `servers` that has it. Returns `None` if none of these servers has
/// that range intact. The other site is asked only after this one.
///
/// # Errors
/// If no server supplied the bytes, and a server that might have the block did not answer.
pub(super) async fn find(
    core: &DataCore,
    servers: Vec<DataNode>,
    block: BlockRef,
    offset: u32,
    len: u32,
) -> Result<Option<Bytes>, RpcError> {
    let mut outcome = Ok(None);
    let (far, near): (Vec<_>, Vec<_>) = servers.into_iter().partition(|server| core.is_far(server.node));
    let mut answers = ask_around(core, near, block).chain(ask_around(core, far, block));
    while let Some((server, has_it)) = answers.next().await {
        match has_it {
            Ok(true) => match get(core, &server, block, offset, len).await {
                Ok(bytes) => return Ok(Some(bytes)),
                Err(RpcError::BlockNotFound { .. } | RpcError::BlockCorrupt { .. }) => {}
                Err(error) => outcome = Err(error),
            },
            Ok(false) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// Reads a range of a block from other servers. Used when a client asks for a block that this server lacks.
/// Returns `None` if no server has the block.
///
/// # Errors
/// If no server supplied the bytes, and a server that might have the block did not answer. The client should
/// then ask again.
pub(super) async fn relay(
    core: &DataCore,
    block: BlockRef,
    offset: u32,
    len: u32,
) -> Result<Option<Bytes>, RpcError> {
    let map = core.map();
    let (members, rest) = others(core, &map, block);
    let mut outcome = Ok(None);
    // Ask the members of the group, then the other servers, and then the members again: the block may have
    // moved to a member in the meantime.
    let again = if rest.is_empty() { Vec::new() } else { members.clone() };
    for (servers, is_astray) in [(members, false), (rest, true), (again, false)] {
        match find(core, servers, block, offset, len).await {
            Ok(None) => {}
            Ok(found) => {
                if is_astray {
                    core.catch_up.call();
                }
                return Ok(found);
            }
            Err(error) => {
                let reason =
                    format!("block {} is not here, and another server does not answer: {error}", block.id);
                outcome = Err(RpcError::TooMany { peer: core.address.clone(), reason });
            }
        }
    }
    outcome
}

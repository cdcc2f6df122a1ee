//! Server-side copy: composes a new block from ranges of stored blocks, and stores it on the servers that
//! will keep it (decision 0068).
//!
//! `service` calls this module for the rewriter, which has a server's key. The bytes move only between data
//! servers, so the rewriter's own link does not limit the rate.
//! Holds: each source is verified by the server that stores it. Success is reported only when every replica
//! or shard is durable.
//! Not here: retries, pacing, and giving up a failed block. The rewriter does those.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};

use super::core::DataCore;
use super::{search, shards};
use crate::placement::coding;
use crate::runtime::{self, Buffer};
use crate::types::{BlockRef, Checksum, NodeId};
use crate::wire::RpcError;
use crate::wire::compose::{Composed, Composition, Destination, Span, copy_pieces};
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::relay::{Keeper, Relay};

/// The maximum number of simultaneous reads for one block. Most are short if there are several.
const READS_IN_FLIGHT: usize = 4;
/// Clients keep a server busy if they move this many bytes a second for each of its disks: a spinning disk
/// then spends a third of its time on small reads.
const BUSY_RATE: f64 = 262_144.0;

/// Carries out `order`. `put_here` stores the share of this server.
pub(super) async fn compose<F: Future<Output = Result<(), RpcError>>>(
    core: &Arc<DataCore>,
    order: Composition,
    payload: Bytes,
    put_here: impl Fn(BlockRef, Bytes, bool) -> F,
) -> Result<Composed, RpcError> {
    if !order.is_valid(payload.len()) {
        return Err(RpcError::Refused {
            reason: format!("the ranges or keepers of block {} do not fit", order.id),
        });
    }
    let Composition { id, len, spans, inline, destination: Destination { group, keepers, may_borrow } } =
        order;
    let mut whole = Buffer::new(len as usize, 0, 0);
    // The buffer may have held another block.
    whole[..len as usize].fill(0);
    copy_pieces(&inline, &payload, &mut whole);
    let read = |Span { block, range, pieces }| async move { (read(core, block, range).await, pieces) };
    let mut reads = stream::iter(spans).map(read).buffer_unordered(READS_IN_FLIGHT);
    while let Some((bytes, pieces)) = reads.next().await {
        copy_pieces(&pieces, &bytes?, &mut whole);
    }
    let bytes = whole.freeze(len as usize);
    let count = keepers.len();
    let composed = bytes.clone();
    let (checksum, shares) = runtime::blocking("encode", move || {
        let block = BlockRef { id, group, len, checksum: Checksum::of(&bytes) };
        (block.checksum, shares(block, bytes, count))
    })
    .await;
    let shares = shares?;
    let relayed = &relay(core, BlockRef { id, group, len, checksum }, composed, &keepers, may_borrow).await;
    let put_here = &put_here;
    let put = |(keeper, (share, bytes))| async move {
        if keeper == core.node {
            put_here(share, bytes, may_borrow).await
        } else if relayed.contains(&keeper) {
            Ok(())
        } else {
            send(core, keeper, share, bytes, may_borrow).await
        }
    };
    // All puts end before the answer, so that none arrives after the rewriter has given the block up.
    join_all(keepers.into_iter().zip(shares).map(put)).await.into_iter().collect::<Result<(), _>>()?;
    Ok(answer(core, checksum))
}

/// Sends the block once to the other site, if several keepers are there. Returns those that have stored it.
async fn relay(
    core: &DataCore,
    block: BlockRef,
    bytes: Bytes,
    all: &[NodeId],
    may_borrow: bool,
) -> Vec<NodeId> {
    let mut keepers =
        Vec::from_iter(all.iter().zip(0..=u8::MAX).map(|(&node, position)| Keeper { node, position }));
    keepers.retain(|keeper| core.is_far(keeper.node));
    let map = core.map();
    let Some(server) = keepers.get(1).and_then(|keeper| map.data.get(&keeper.node)) else {
        return Vec::new();
    };
    let request = DataRequest::Relay(Box::new(Relay { block, keepers, may_borrow }));
    match search::call(core, server, &request, bytes, core.timeout()).await.map(|(reply, _)| reply) {
        Ok(DataReply::Relayed(stored)) => stored,
        answer => {
            logs::debug!(block = %block.id, ?answer, "a block was not relayed, and goes to each keeper");
            Vec::new()
        }
    }
}

async fn read(core: &DataCore, block: BlockRef, range: Range<u32>) -> Result<Bytes, RpcError> {
    let offset = range.start;
    let len = range.end - range.start;
    if block.code().is_some() {
        return shards::read(core, block, offset, len).await;
    }
    let bytes = match shards::read_here(core, block, range).await {
        Ok(bytes) => bytes,
        Err(error) => search::relay(core, block, offset, len).await?.ok_or(error)?,
    };
    if len == block.len { shards::verified(block, bytes) } else { Ok(bytes) }
}

/// What each of the `count` keepers stores.
pub(super) fn shares(
    block: BlockRef,
    bytes: Bytes,
    count: usize,
) -> Result<Vec<(BlockRef, Bytes)>, RpcError> {
    if block.code().is_none() {
        return Ok(vec![(block, bytes); count]);
    }
    Ok(block.shards().zip(coding::encode(&block, &bytes).map_err(shards::internal)?).collect())
}

/// Sends a replica or shard to another server, which must be in the cluster map.
pub(super) async fn send(
    core: &DataCore,
    to: NodeId,
    block: BlockRef,
    bytes: Bytes,
    may_borrow: bool,
) -> Result<(), RpcError> {
    let map = core.map();
    let keeper = map
        .data
        .get(&to)
        .ok_or_else(|| RpcError::NotReady { reason: format!("its map has no node {to}") })?;
    let request = DataRequest::PutComposed { block, may_borrow };
    match search::call(core, keeper, &request, bytes, core.timeout()).await {
        Ok((DataReply::Stored, _)) => Ok(()),
        Ok((other, _)) => Err(search::bad_answer(keeper, &other)),
        Err(RpcError::NoSpace) => Err(RpcError::NoSpace),
        // The caller must not take the other server's error for one about its own key or connection.
        Err(error) => {
            Err(RpcError::NotReady { reason: format!("node {to} does not store the block: {error}") })
        }
    }
}

fn answer(core: &DataCore, checksum: Checksum) -> Composed {
    let disks = u32::try_from(core.disk_count()).unwrap_or(u32::MAX);
    let clients = core.server.traffic().rates;
    Composed {
        checksum,
        // Each block occupies several disks, and as many of the requests that the servers take at a time.
        parallel_max: (disks / 2 + 2).min(core.config.limits.in_flight / 8).max(1),
        rate_max: core.rate_max.load(std::sync::atomic::Ordering::Relaxed),
        is_busy: f64::from(clients.read_bytes + clients.write_bytes) >= BUSY_RATE * f64::from(disks),
    }
}

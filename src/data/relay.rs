//! Stores a block that comes from the other site, and passes it on to its other keepers in this site.
//!
//! Holds: the answer names only servers that have said that their replica or shard is durable. A neighbour
//! passes nothing on, and a silent one delays the answer only briefly.
//! Not here: retries. The sender turns to each keeper that the answer does not name.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;

use super::compose;
use super::core::DataCore;
use crate::runtime;
use crate::types::{BlockRef, Checksum, NodeId};
use crate::wire::RpcError;
use crate::wire::relay::{Keeper, Relay};

/// How much longer than this server a neighbour may take. A writer waits at least twice as long.
const STRAGGLER_MAX: Duration = Duration::from_secs(1);

/// Carries out `order`, and returns the keepers that have the block. `put_here` stores this server's share.
pub(super) async fn store<F: Future<Output = Result<(), RpcError>>>(
    core: &DataCore,
    order: Relay,
    payload: Bytes,
    put_here: impl FnOnce(BlockRef, Bytes) -> F,
) -> Result<Vec<NodeId>, RpcError> {
    let mut shares = shares(&order, payload).await?;
    let own = shares.iter().position(|(node, ..)| *node == core.node).ok_or_else(|| misfit(&order))?;
    let (_, share, bytes) = shares.remove(own);
    let stored = &Mutex::new(vec![core.node]);
    let may_borrow = order.may_borrow;
    let pass_on = |(node, share, bytes): (NodeId, BlockRef, Bytes)| async move {
        match compose::send(core, node, share, bytes, may_borrow).await {
            Ok(()) => stored.lock().push(node),
            Err(error) => logs::debug!(block = %share.id, %error, "a block was not passed on"),
        }
    };
    let mut others = pin!(join_all(shares.into_iter().map(pass_on)));
    let mut here = pin!(put_here(share, bytes));
    // Each branch goes on with the future of the other one.
    tokio::select! {
        biased;
        _ = &mut others => here.await?,
        result = &mut here => {
            result?;
            if runtime::timeout(STRAGGLER_MAX, others).await.is_err() {
                logs::debug!(block = %order.block.id, "a neighbour has not stored a block in time");
            }
        }
    }
    let nodes = std::mem::take(&mut *stored.lock());
    Ok(nodes)
}

/// What each keeper stores.
async fn shares(order: &Relay, payload: Bytes) -> Result<Vec<(NodeId, BlockRef, Bytes)>, RpcError> {
    let block = order.block;
    if !order.is_valid(payload.len()) {
        return Err(misfit(order));
    }
    if block.code().is_none() {
        return Ok(order.keepers.iter().map(|keeper| (keeper.node, block, payload.clone())).collect());
    }
    // The stores verify replicas, but the shards of damaged bytes would look intact.
    let encode =
        move || (Checksum::of(&payload) == block.checksum).then(|| compose::shares(block, payload, 0));
    let shards = runtime::blocking("encode", encode).await.ok_or_else(|| misfit(order))??;
    let share = |keeper: &Keeper| {
        let (shard, bytes) = shards.get(usize::from(keeper.position))?;
        Some((keeper.node, *shard, bytes.clone()))
    };
    order.keepers.iter().map(share).collect::<Option<_>>().ok_or_else(|| misfit(order))
}

fn misfit(order: &Relay) -> RpcError {
    RpcError::Refused { reason: format!("the bytes or keepers of block {} do not fit", order.block.id) }
}

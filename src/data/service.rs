//! Answers requests: puts, reads, questions about blocks.
//!
//! `net` calls [`Entrance`] for each request.
//! Holds:
//! - Bytes are verified before they are sent to a reader.
//! - A read names the block's length and checksum, so it never gets a different block with the same id.
//! - A put is answered only when its block is durable. The store verifies the bytes of a put; `net` does not.
//! - Memory is bounded: a request holds at most one block (4 MiB), and `net` limits the bytes in flight.
//!
//! Not here: deleting. No request can delete a block; `reclaim` asks the metadata servers which ones may go.

use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::core::{DataCore, rpc_error};
use super::replica_check::{is_meant, replica_state};
use super::store::{BlockStore, CopyFault, DiskAccess, StoreError};
use super::{
    chunks, compose, directories, disk_balancer, disk_users, fetch, history_check, late_replicas, reclaim,
    relay, runner, search, shards,
};
use crate::net::{Handler, PeerInfo, Proof, Reply, Request};
use crate::types::{BLOCK_LEN_MAX, BlockId, BlockRef, Checksum, NodeId, SECTOR_LEN, codec};
use crate::wire::message::{BLOCKS_MAX, DataReply, DataRequest, ReplicaState, kind};
use crate::wire::relay::Relay;
use crate::wire::rights::detach;
use crate::wire::traffic::RequestKind;
use crate::wire::{Role, RpcError};

/// Maximum length of the encoded message of a request (the `meta` part of its frame), in bytes. The longest
/// request names [`BLOCKS_MAX`] blocks, and takes at most 40 bytes for each.
const REQUEST_META_MAX: u32 = 256 << 10;
/// Number of blocks that a deep verification reads in one store call. Other requests have their turn between
/// two calls.
const DEEP_BATCH: usize = 2;
/// The same for a verification that only looks whether the files exist.
const SHALLOW_BATCH: usize = 64;
/// A read may hold this many bytes beside those that it returns: the rest of its first and its last sector.
pub(super) const READ_MARGIN: u32 = 2 * SECTOR_LEN;

/// The bytes that a request may hold. A read of a coded block may have to gather all its shards.
fn held_len(request: &DataRequest) -> u32 {
    match request {
        DataRequest::Get { block, len, .. } if block.code().is_none() => {
            len.saturating_add(READ_MARGIN).min(BLOCK_LEN_MAX)
        }
        _ => BLOCK_LEN_MAX,
    }
}

/// Returns two limits for a request of this `kind`, in bytes: one for the encoded message, one for the
/// payload.
pub(super) fn frame_limit(kind: u16) -> (u32, u32) {
    match kind {
        kind::DATA => (REQUEST_META_MAX, BLOCK_LEN_MAX),
        _ => (0, 0),
    }
}

/// Answers requests.
pub(super) struct Entrance(pub(super) Arc<DataCore>);

impl Handler for Entrance {
    async fn handle(&self, from: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        if request.kind != kind::DATA {
            return Err(RpcError::Refused {
                reason: format!("a data server does not take requests of kind {:#x}", request.kind),
            });
        }
        let (asked, tokens) = detach(&request.meta)?;
        self.0.guard.admit(&self.0.meta, from, &asked, tokens.first()).await?;
        // If the reply carries a whole block, reuse the block's checksum as the checksum of the payload. That
        // is safe, because the read verifies the bytes.
        let payload_crc = match &asked {
            DataRequest::Get { block, offset: 0, len } if *len == block.len => Some(block.checksum.0),
            _ => None,
        };
        let (reply, payload) = if let Proof::Key(key) = &from.proof
            && self.0.guard.restricts(key)
            && let Some(reply) = late_replicas::intercept(&self.0, key, &asked).await?
        {
            (reply, Bytes::new())
        } else {
            let user = disk_users::user_of(from, &asked, || self.0.sites().is_some());
            let may_wait = disk_users::may_wait(user, &asked, request.payload.len());
            let answering = pin!(user.scope(answer(&self.0, from.role, asked, request.payload)));
            if may_wait {
                disk_users::with_notices(&self.0, user, answering).await?
            } else {
                answering.await?
            }
        };
        let meta = codec::encode(&reply).map_err(|e| RpcError::Internal { reason: e.to_string() })?;
        Ok(Reply { meta: meta.into(), payload, payload_crc })
    }
}

/// Stands in for [`Entrance`] while the server starts: the socket listens before the store is open.
pub(super) struct LateEntrance(pub(super) Arc<OnceLock<Entrance>>);

impl Handler for LateEntrance {
    async fn handle(&self, from: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        match self.0.get() {
            Some(entrance) => entrance.handle(from, request).await,
            None => Err(RpcError::NotReady { reason: "it is starting".into() }),
        }
    }

    /// The rate limit counts the first chunks of a block and its assembly, so that a block stays cheap.
    fn is_urgent(&self, request: &Request) -> bool {
        let Ok((DataRequest::PutChunk { block, index, .. }, _)) = detach(&request.meta) else { return false };
        self.0.get().is_some_and(|entrance| entrance.0.chunks.awaits(block, index))
    }

    fn brought_len(&self, request: &Request) -> usize {
        if RequestKind::of(request.kind, &request.meta) == Some(RequestKind::Write)
            && let Ok((DataRequest::Assemble { block }, _)) = detach(&request.meta)
        {
            return block.len as usize;
        }
        request.payload.len()
    }

    fn held_len(&self, request: &Request) -> usize {
        // Only a read is decoded here, and it must not bring a payload or a long message.
        let is_plain_read = RequestKind::of(request.kind, &request.meta) == Some(RequestKind::Read)
            && request.payload.is_empty()
            && request.meta.len() <= SECTOR_LEN as usize;
        if is_plain_read && let Ok((asked, _)) = detach::<DataRequest>(&request.meta) {
            return held_len(&asked) as usize;
        }
        BLOCK_LEN_MAX as usize
    }
}

async fn answer(
    core: &Arc<DataCore>,
    caller: Role,
    asked: DataRequest,
    payload: Bytes,
) -> Result<(DataReply, Bytes), RpcError> {
    if !payload.is_empty() && !carries_bytes(&asked) {
        return Err(RpcError::Refused { reason: "only a put carries bytes".into() });
    }
    let reply = match asked {
        DataRequest::Put { id, checksum } => {
            put(core, id, checksum, vec![payload], false).await.map(|()| DataReply::Stored)?
        }
        DataRequest::Relay(order) => Box::pin(put_in_site(core, caller, *order, payload)).await?,
        DataRequest::Import { block } => Box::pin(fetch::serve_import(core, block)).await?,
        DataRequest::RebuildShard { block, shard } => {
            return Ok((DataReply::Bytes, Box::pin(shards::rebuild(core, block, shard)).await?));
        }
        DataRequest::Ping => DataReply::Pong,
        DataRequest::Probe(asked) => Box::pin(probe(core, asked)).await?,
        DataRequest::PutChunk { block, index, from } => {
            let bytes = match from {
                Some(from) => Box::pin(fetch_chunk(core, from, block, index)).await?,
                None => payload,
            };
            core.chunks.put(block, index, bytes)?;
            DataReply::Held
        }
        DataRequest::GetChunk { block, index } => {
            let range = chunks::range(block, index)?;
            let bytes = match core.chunks.get(block, index) {
                Some(bytes) => bytes,
                None => get(core, Role::Data, block, range.start, range.end - range.start).await?,
            };
            return Ok((DataReply::Bytes, bytes));
        }
        DataRequest::Assemble { block } => {
            put(core, block.id, block.checksum, core.chunks.all(block)?, false).await?;
            DataReply::Stored
        }
        DataRequest::Compose(order) => {
            let put =
                |own: BlockRef, bytes, may_borrow| put(core, own.id, own.checksum, vec![bytes], may_borrow);
            DataReply::Composed(Box::pin(compose::compose(core, *order, payload, put)).await?)
        }
        DataRequest::PutComposed { block, may_borrow } => {
            put(core, block.id, block.checksum, vec![payload], may_borrow)
                .await
                .map(|()| DataReply::Stored)?
        }
        DataRequest::Get { block, offset, len } if block.code().is_some() && caller != Role::Data => {
            return Ok((DataReply::Bytes, Box::pin(shards::read(core, block, offset, len)).await?));
        }
        DataRequest::Get { block, offset, len } => {
            return Ok((DataReply::Bytes, get(core, caller, block, offset, len).await?));
        }
        DataRequest::Stat { id } => stat(core, caller, id),
        DataRequest::Verify { blocks, deep } => DataReply::Verified(verify(core, blocks, deep).await?),
        DataRequest::List { after, limit } => list(core, after, limit).await,
        DataRequest::Directory { path, order } => {
            DataReply::Directory(disk_balancer::order(core, path, order).await?)
        }
        DataRequest::Disk { path, order } => DataReply::Disk(directories::order(core, path, order).await?),
        DataRequest::AcceptState => DataReply::StateAccepted(Box::pin(history_check::accept(core)).await?),
        DataRequest::Status => {
            let json = super::status::for_servers(core).await;
            DataReply::Status(json.map_err(|e| RpcError::Internal { reason: e.to_string() })?)
        }
    };
    Ok((reply, Bytes::new()))
}

async fn probe(core: &DataCore, asked: crate::wire::probe::Probe) -> Result<DataReply, RpcError> {
    let map = core.map();
    let disks = core.with_store("time flushes", BlockStore::time_flushes);
    crate::net::probe::answer(asked, &map, core.server.key(), disks).await.map(DataReply::Probed)
}

fn stat(core: &DataCore, caller: Role, id: BlockId) -> DataReply {
    DataReply::Stat(match core.store.stat(id) {
        Ok(block) => Some((block.len, block.checksum)),
        // A data server that searches for the block reads it next, which brings it back.
        Err(_) if caller == Role::Data => {
            core.store.find_quarantined(id).map(|block| (block.len, block.checksum))
        }
        Err(_) => None,
    })
}

async fn list(core: &DataCore, after: Option<BlockId>, limit: u32) -> DataReply {
    let limit = usize::try_from(limit).unwrap_or(BLOCKS_MAX).clamp(1, BLOCKS_MAX);
    let (blocks, capacity) =
        core.with_store("list", move |store| (store.list(after, limit), store.capacity())).await;
    let blocks = blocks.into_iter().map(|b| (b.id, b.len, b.checksum)).collect();
    DataReply::List { blocks, capacity }
}

async fn put_in_site(
    core: &Arc<DataCore>,
    caller: Role,
    order: Relay,
    payload: Bytes,
) -> Result<DataReply, RpcError> {
    let may_borrow = order.may_borrow && caller == Role::Data;
    let put = |own: BlockRef, bytes| put(core, own.id, own.checksum, vec![bytes], may_borrow);
    relay::store(core, Relay { may_borrow, ..order }, payload, put).await.map(DataReply::Relayed)
}

const fn carries_bytes(request: &DataRequest) -> bool {
    use DataRequest::{Compose, Put, PutChunk, PutComposed, Relay};
    matches!(request, Put { .. } | PutChunk { from: None, .. } | Compose(_) | PutComposed { .. } | Relay(_))
}

async fn put(
    core: &Arc<DataCore>,
    id: BlockId,
    checksum: Checksum,
    parts: Vec<Bytes>,
    may_borrow: bool,
) -> Result<(), RpcError> {
    // Files that are written into an older state are lost when the newer state comes back.
    history_check::refuse_if_back(core)?;
    let len = u32::try_from(parts.iter().map(Bytes::len).sum::<usize>()).unwrap_or(BLOCK_LEN_MAX);
    core.store.simulate(DiskAccess::Write, len).await;
    let called = core.clone();
    let put = move |store: &BlockStore| {
        called.puts.fetch_add(1, SeqCst);
        let stored =
            (!called.is_closed(&called.map())).then(|| store.put_borrowing(id, checksum, &parts, may_borrow));
        called.puts.fetch_sub(1, SeqCst);
        called.chunks.release(id);
        match stored {
            Some(Ok(_)) => called.received(id),
            Some(Err(StoreError::Conflict { .. })) => called.disputed.lock().extend([id]),
            _ => {}
        }
        stored
    };
    let mut stored = core.with_store("put", put.clone()).await;
    if matches!(stored, Some(Err(StoreError::Conflict { .. })))
        && Box::pin(reclaim::free_id(core, id)).await?
    {
        stored = core.with_store("put", put).await;
    }
    // A server that is draining or removed refuses the put with `NoSpace`. That error makes the client fetch
    // the new cluster map.
    stored.ok_or(RpcError::NoSpace)?.map(drop).map_err(|error| rpc_error(error, &core.address))
}

/// Only servers of the map are asked, and only for a block that the caller may write.
async fn fetch_chunk(core: &DataCore, from: NodeId, block: BlockRef, index: u32) -> Result<Bytes, RpcError> {
    let source = core.map().data.get(&from).map(|source| core.forwarder(source));
    let source =
        source.ok_or_else(|| RpcError::NotReady { reason: format!("its map has no node {from}") })?;
    let request = codec::encode(&DataRequest::GetChunk { block, index });
    let request = request.map_err(|e| RpcError::Internal { reason: e.to_string() })?;
    let source = source.pick(chunks::range(block, index)?.len() as u64);
    let reply = source.call_patiently(kind::DATA, request, Bytes::new(), None, core.timeout()).await;
    // The caller must not take the other server's error for one about its own key or connection.
    let failed = |error| RpcError::NotReady { reason: format!("node {from} gives no chunk: {error}") };
    reply.inspect(|_| source.succeeded()).map(|reply| reply.payload).map_err(failed)
}

async fn get(
    core: &Arc<DataCore>,
    caller: Role,
    block: BlockRef,
    offset: u32,
    len: u32,
) -> Result<Bytes, RpcError> {
    let end = if len > 0 { offset.checked_add(len) } else { None };
    let Some(end) = end else {
        return Err(RpcError::Refused {
            reason: format!("{len} bytes at offset {offset} are not a valid range"),
        });
    };
    // Most reads take this fast path, which tries only one copy of the block. If it returns no bytes,
    // the code below reads the block in the ordinary way, and returns the error if that fails too.
    if core.store.stat(block.id).is_ok_and(|stored| is_meant(&stored, &block))
        && let Some(bytes) = core.store.get_first(block.id, offset..end).await
    {
        return Ok(bytes);
    }
    core.bring_back(block).await;
    let called = core.clone();
    let get = move |store: &BlockStore| {
        let was_known = store.is_corrupt(block.id);
        let bytes = read(store, block, offset, end);
        // If the read has found new damage, wake the catch-up worker. Do so here, in the store's
        // thread: if the disk is slow, the reader may cancel the request, and then the code after the
        // `await` never runs. For known damage, do not wake the worker: either it is already fetching
        // that block, or no server has the block.
        if !was_known && matches!(bytes, Err(StoreError::BlockCorrupt { .. })) {
            called.catch_up.call();
        }
        bytes
    };
    let mut bytes = core.with_store("get", get.clone()).await;
    if caller == Role::Client && matches!(bytes, Err(StoreError::NotFound(_))) {
        bytes = match Box::pin(search::relay(core, block, offset, len)).await? {
            Some(bytes) => Ok(bytes),
            // The block may have moved to this server meanwhile.
            None => core.with_store("get", get).await,
        };
    }
    bytes.map_err(|error| rpc_error(error, &core.address))
}

fn read(store: &BlockStore, wanted: BlockRef, start: u32, end: u32) -> Result<Bytes, StoreError> {
    let stored = store.stat(wanted.id)?;
    if !is_meant(&stored, &wanted) {
        logs::error!(block = %wanted.id, len = stored.len, checksum = %stored.checksum,
            wanted_len = wanted.len, wanted_checksum = %wanted.checksum, "the stored block has another length or checksum than requested");
        return Err(StoreError::BlockCorrupt { block: wanted.id, fault: CopyFault::Head });
    }
    store.get(wanted.id, start..end)
}

async fn verify(core: &DataCore, blocks: Vec<BlockRef>, deep: bool) -> Result<Vec<ReplicaState>, RpcError> {
    if blocks.len() > BLOCKS_MAX {
        return Err(RpcError::Refused { reason: format!("more than {BLOCKS_MAX} blocks in one request") });
    }
    // A caller that knows nothing of shards asks about a coded block as a whole, but this server keeps only
    // one shard of it. So check that shard instead.
    let map = core.map();
    let blocks: Vec<_> =
        blocks.into_iter().map(|block| map.share(block, core.node).unwrap_or(block)).collect();
    // A replica in `core.marked` is reported as missing, because `hand_over` may be about to delete it.
    // `hand_over` removes the mark after the deletion, so read the marks before looking at the replicas. In
    // the other order, this call could see a replica just before its deletion, find no mark afterwards, and
    // report a deleted replica as good.
    let marked = core.marked.lock().clone();
    let batch = ("verify", if deep { DEEP_BATCH } else { SHALLOW_BATCH });
    let at_one = move |store: &BlockStore, block| look(store, &[block], deep);
    let found = runner::on_each_disk(core, batch, &blocks, |block| block.id, at_one).await;
    if found.iter().any(|(_, to_fetch)| *to_fetch) {
        core.catch_up.call();
    }
    let states = found.into_iter().flat_map(|(states, _)| states);
    let told = |(block, state): (&BlockRef, _)| {
        if marked.contains(&block.id) { ReplicaState::Missing } else { state }
    };
    Ok(blocks.iter().zip(states).map(told).collect())
}

/// Returns the state of this server's replica of each of `blocks`. The second result is true if `catch_up`
/// may have blocks to fetch.
pub(super) fn look(store: &BlockStore, blocks: &[BlockRef], deep: bool) -> (Vec<ReplicaState>, bool) {
    // If a directory has newly failed, its blocks need new copies.
    let mut to_fetch = store.distrust_failed();
    let state = |block: &BlockRef| {
        let was_known = store.is_corrupt(block.id);
        if !deep {
            store.look_for_files(block.id);
        }
        let state = replica_state(store, block, deep);
        // A missing replica calls for a fetch, just as a damaged replica does. The block's writer may have
        // skipped this server, and nobody may have noticed until now.
        let lacks = replica_state(store, block, false) != ReplicaState::Good;
        // A missing or newly damaged replica always sets `to_fetch`. Known damage sets it only if this server
        // has room for the block: another try is worthwhile, since some server may have a good replica by
        // now.
        to_fetch = to_fetch || (lacks && (!was_known || store.has_place(block.id, block.len)));
        state
    };
    (blocks.iter().map(state).collect(), to_fetch)
}

//! Reads erasure-coded blocks from their shards, for clients and to rebuild a shard (decision 0032). If a
//! shard is missing or slow, a degraded read decodes its bytes from the others.
//!
//! ```text
//! 1. ask the keepers of the shards that contain the wanted bytes
//! 2. ask the keepers of other shards, and decode the wanted bytes from those shards
//! 3. search all servers for shards
//! ```
//!
//! A read tries these three steps in order. Each step begins when the previous one fails or takes long.
//! Holds: the bytes of each shard are verified by the server that stores it; a whole block is compared with
//! its checksum, so a shard is never rebuilt from wrong bytes.
//! Not here: storing, scrubbing and handing over shards: the rest of the server treats a shard as an ordinary
//! block.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::core::{DataCore, request_memory, rpc_error};
use super::search;
use super::store::StoreError;
use crate::placement::coding;
use crate::runtime;
use crate::types::{BLOCK_LEN_MAX, BlockRef, Checksum, Code, RUN_LEN, SECTOR_LEN};
use crate::wire::RpcError;

/// If no answer comes within this time, one more shard is requested. A disk normally reads a shard in a
/// fraction of this time.
const HEDGE: Duration = Duration::from_millis(250);

/// Reads `len` bytes of a coded block, starting at `offset`.
pub(super) async fn read(core: &DataCore, block: BlockRef, offset: u32, len: u32) -> Result<Bytes, RpcError> {
    let is_valid = len > 0 && block.len <= BLOCK_LEN_MAX && offset.saturating_add(len) <= block.len;
    let code = if is_valid { block.code() } else { None };
    let Some(code) = code else {
        let reason =
            format!("{len} bytes at offset {offset} are not within a coded block of {} bytes", block.len);
        return Err(RpcError::Refused { reason });
    };
    let piece_len = block.piece_len();
    let number_at = |offset: u32| (offset / piece_len) as usize;
    let mut parts = Vec::new();
    if len > piece_len {
        let wanted = number_at(offset)..number_at(offset + len - 1) + 1;
        let pieces = gather(core, block, code, wanted, 0..piece_len).await?;
        parts.extend(
            block.cut(offset, len).map(|(at, len)| slice(&pieces[&number_at(at)], at % piece_len, len)),
        );
    } else {
        for (at, len) in block.cut(offset, len) {
            let number = number_at(at);
            let start = at % piece_len;
            let runs = start / RUN_LEN * RUN_LEN..(start + len).next_multiple_of(RUN_LEN);
            let pieces = gather(core, block, code, number..number + 1, runs).await?;
            parts.push(slice(&pieces[&number], start % RUN_LEN, len));
        }
    }
    let bytes = if let [only] = &parts[..] { only.clone() } else { parts.concat().into() };
    if len == block.len { verified(block, bytes) } else { Ok(bytes) }
}

/// Computes the bytes of `shard` from the other shards of `block`.
pub(super) async fn rebuild(core: &DataCore, block: BlockRef, shard: BlockRef) -> Result<Bytes, RpcError> {
    let bytes = match read(core, block, 0, block.len).await {
        // Too many shards are damaged to read the block in one go. But shards are seldom damaged in the same
        // place, so try each sector by itself.
        Err(RpcError::BlockCorrupt { .. }) => {
            let mut sectors = Vec::new();
            for (start, len) in block.cut(0, block.len) {
                for offset in (0..len).step_by(SECTOR_LEN as usize) {
                    sectors.push(read(core, block, start + offset, SECTOR_LEN.min(len - offset)).await?);
                }
            }
            verified(block, sectors.concat().into())?
        }
        bytes => bytes?,
    };
    let all = runtime::blocking("encode", move || coding::encode(&block, &bytes)).await.map_err(internal)?;
    let wanted = block.shards().zip(all).find(|(named, _)| *named == shard);
    wanted.map(|(_, bytes)| bytes).ok_or(RpcError::BlockNotFound { block: shard.id })
}

fn slice(bytes: &Bytes, start: u32, len: u32) -> Bytes {
    bytes.slice(start as usize..(start + len) as usize)
}

pub(super) fn verified(block: BlockRef, bytes: Bytes) -> Result<Bytes, RpcError> {
    if Checksum::of(&bytes) == block.checksum {
        Ok(bytes)
    } else {
        Err(RpcError::BlockCorrupt { block: block.id })
    }
}

pub(super) fn internal(error: impl std::fmt::Display) -> RpcError {
    RpcError::Internal { reason: format!("erasure coding failed: {error}") }
}

/// Returns the bytes in `range` of each `wanted` data shard, keyed by shard number. The result may contain
/// other shards too.
async fn gather(
    core: &DataCore,
    block: BlockRef,
    code: Code,
    wanted: Range<usize>,
    range: Range<u32>,
) -> Result<BTreeMap<usize, Bytes>, RpcError> {
    let mut shards: Vec<(usize, BlockRef)> = block.shards().enumerate().collect();
    shards.sort_by_key(|(number, _)| !wanted.contains(number));
    if wanted.len() == 1
        && let Ok(bytes) = read_here(core, shards[0].1, range.clone()).await
    {
        return Ok([(wanted.start, bytes)].into());
    }
    // Keep room for requests from other servers, which need this server's shards. The memory of all requests
    // is limited, and reads that wait for a permit of `core.gathers` count too. So if more than half of it
    // is in use, refuse a read that would have to wait.
    if core.gathers.available_permits() == 0
        && core.server.in_flight_bytes() > request_memory(&core.config) / 2
    {
        return Err(RpcError::TooMany {
            peer: core.address.clone(),
            reason: "too many readers wait for shards".into(),
        });
    }
    let _permit = core.gathers.acquire().await.map_err(internal)?;
    let needed = usize::from(code.data_count);
    let mut known = BTreeMap::new();
    let mut running = FuturesUnordered::new();
    let mut attempts = 0..2 * shards.len();
    let mut at_once = if prefer_near(core, &mut shards, &wanted, needed) { needed } else { wanted.len() };
    let mut failure = RpcError::BlockNotFound { block: block.id };
    while !wanted.clone().all(|number| known.contains_key(&number)) {
        if known.len() >= needed {
            drop(running);
            return runtime::blocking("decode", move || coding::decode(code, known)).await.map_err(internal);
        }
        while known.len() + running.len() < at_once
            && let Some(attempt) = attempts.next()
        {
            let (number, shard) = shards[attempt % shards.len()];
            let searches = attempt >= shards.len();
            let range = range.clone();
            if !known.contains_key(&number) {
                running.push(async move { (number, read_shard(core, shard, range, searches).await) });
            }
        }
        match runtime::timeout(HEDGE, running.next()).await {
            Ok(None) => return Err(failure),
            Ok(Some((number, Ok(bytes)))) => drop(known.insert(number, bytes)),
            Ok(Some((_, Err(error)))) => {
                at_once = at_once.max(needed);
                failure = worse(core, block, failure, &error);
            }
            Err(_) => at_once = at_once.max(needed) + 1,
        }
    }
    Ok(known)
}

/// Puts the shards of this site first if they suffice. True if a `wanted` one then has to be decoded.
fn prefer_near(
    core: &DataCore,
    shards: &mut [(usize, BlockRef)],
    wanted: &Range<usize>,
    needed: usize,
) -> bool {
    if core.sites().is_none() {
        return false;
    }
    let map = core.map();
    let is_near =
        |shard: &BlockRef| map.keeper(shard).is_some_and(|k| k.state.answers() && !core.is_far(k.node));
    if shards.iter().filter(|(_, shard)| is_near(shard)).count() < needed {
        return false;
    }
    shards.sort_by_key(|(_, shard)| !is_near(shard));
    shards.iter().any(|(number, shard)| wanted.contains(number) && !is_near(shard))
}

/// Chooses the error for the reader when several shards fail: the worse of `so_far` and the new `error`.
/// From worst to mildest:
/// 1. A damaged shard gives `BlockCorrupt`, which makes the reader try smaller ranges.
/// 2. A shard that cannot be read, say from a silent server, gives `TooMany`: the reader asks again.
/// 3. A missing shard gives `BlockNotFound`.
fn worse(core: &DataCore, block: BlockRef, so_far: RpcError, error: &RpcError) -> RpcError {
    match (&so_far, error) {
        (RpcError::BlockCorrupt { .. }, _) | (_, RpcError::BlockNotFound { .. }) => so_far,
        (_, RpcError::BlockCorrupt { .. }) => RpcError::BlockCorrupt { block: block.id },
        _ => RpcError::TooMany {
            peer: core.address.clone(),
            reason: format!("too few shards of block {} can be read: {error}", block.id),
        },
    }
}

/// Reads a range of a shard from this server or from the shard's keeper. If `searches` is true, any other
/// server may supply it.
async fn read_shard(
    core: &DataCore,
    shard: BlockRef,
    range: Range<u32>,
    searches: bool,
) -> Result<Bytes, RpcError> {
    let offset = range.start;
    let len = range.end - range.start;
    if searches && let Some(bytes) = search::relay(core, shard, offset, len).await? {
        return Ok(bytes);
    }
    // Read from this server's own store, even after a search that found nothing: the shard may have moved
    // here during the search.
    let here = read_here(core, shard, range).await;
    let map = core.map();
    match map.keeper(&shard).filter(|keeper| keeper.node != core.node && keeper.state.answers()) {
        Some(keeper) if here.is_err() && !searches => search::get(core, keeper, shard, offset, len).await,
        _ => here,
    }
}

pub(super) async fn read_here(
    core: &DataCore,
    shard: BlockRef,
    range: Range<u32>,
) -> Result<Bytes, RpcError> {
    core.bring_back(shard).await;
    if !core
        .store
        .stat(shard.id)
        .is_ok_and(|stored| (stored.len, stored.checksum) == (shard.len, shard.checksum))
    {
        return Err(RpcError::BlockNotFound { block: shard.id });
    }
    let was_known = core.store.is_corrupt(shard.id);
    if let Some(bytes) = core.store.get_first(shard.id, range.clone()).await {
        return Ok(bytes);
    }
    let bytes = core.with_store("get", move |store| store.get(shard.id, range)).await;
    if !was_known && matches!(bytes, Err(StoreError::BlockCorrupt { .. })) {
        core.catch_up.call();
    }
    bytes.map_err(|error| rpc_error(error, &core.address))
}

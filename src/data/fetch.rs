//! Fetches one replica or shard from other servers, for `catch_up` and `skipped_replicas`.
//!
//! Holds: a block is stored only if it has the length and checksum that the namespace names; a damaged block
//! stays in place until good bytes are at hand. Fetches keep to the rate limit, and give way to clients while
//! the block has redundancy left.

use bytes::{Bytes, BytesMut};

use super::client_load::give_way;
use super::core::{DataCore, rpc_error};
use super::fetch_queue::{is_stayer, spare_count};
use super::import;
use super::replica_check::{lacking_of, replica_state};
use super::search::{self, get};
use super::store::{BlockStore, DiskAccess, StoreError};
use crate::runtime;
use crate::types::{BLOCK_LEN_MAX, BlockRef, Checksum, DataNode, NodeId, NodeState, SECTOR_LEN};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, ReplicaState};

/// Fetches one block from another member of its group, or else from any server, and stores it.
pub(super) async fn fetch(core: &DataCore, whole: BlockRef) -> Result<(), String> {
    let mut turn = None;
    let mut importer = None;
    if let Some(sites) = core.sites() {
        // The turn comes second: two servers whose maps differ may ask each other.
        importer = Box::pin(import::ask_importer(core, &sites, whole)).await;
        turn = Some(core.imports.take(whole.id).await);
    }
    let outcome = fetch_here(core, whole, importer).await;
    drop(turn);
    outcome
}

/// Answers `DataRequest::Import`.
pub(super) async fn serve_import(core: &DataCore, block: BlockRef) -> Result<DataReply, RpcError> {
    let map = core.map();
    let keeps = map.groups.contains_key(&block.group) && is_stayer(&map, core.node, block.group);
    if !keeps || core.is_closed(&map) || !(1..=BLOCK_LEN_MAX).contains(&block.len) {
        return Err(RpcError::Refused {
            reason: format!("block {} does not belong on this server", block.id),
        });
    }
    let _turn = core.imports.take(block.id).await;
    if !lacking_of(core, map, vec![block]).await.is_empty() {
        fetch_here(core, block, None).await.map_err(|reason| RpcError::NotReady { reason })?;
    }
    Ok(DataReply::Stored)
}

/// [`fetch`] without a request for an import. The members in this site are asked first. The `importer` has
/// just answered, although the map of a returning site may still show it as silent.
async fn fetch_here(core: &DataCore, whole: BlockRef, importer: Option<NodeId>) -> Result<(), String> {
    if core.went_back() {
        // A new replica could displace a block of the newer state.
        return Err(format!("block={} step=fetch reason=the metadata went back", whole.id));
    }
    let Some(block) = core.map().share(whole, core.node) else {
        return Err(format!("block={} step=fetch reason=its group has just changed", whole.id));
    };
    if core.store.is_quarantined(block.into()) {
        core.with_store("bring back", move |store| {
            displace(store, block).map(|()| store.bring_back(block.into()))
        })
        .await
        .map_err(|error| format!("block={} step=quarantine reason={error}", block.id))?;
    }
    // Skip the fetch in two cases: no directory has room for the block, or this server's replica turns out to
    // be good.
    let look = move |store: &BlockStore| {
        store.has_place(block.id, block.len).then(|| {
            store.verify(block.id).is_ok() && replica_state(store, &block, false) == ReplicaState::Good
        })
    };
    let is_good = core.with_store("verify", look).await;
    core.whole.lock().lacks_room = is_good.is_none();
    match is_good {
        None => return Err(format!("block={} step=fetch reason=no directory has room for it", block.id)),
        Some(true) => return Ok(()),
        Some(false) if block != whole => return fetch_shard(core, whole, block).await,
        Some(false) => {}
    }
    let map = core.map();
    let mut members: Vec<DataNode> =
        map.members(block.group).filter(|m| m.node != core.node).cloned().collect();
    runtime::shuffle(&mut members);
    members.sort_by_cached_key(|member| {
        let silence = match member.state {
            _ if importer == Some(member.node) => 0,
            NodeState::Up | NodeState::Draining => 0,
            NodeState::Suspect => 1,
            NodeState::Down | NodeState::Removed => 2,
        };
        (silence, core.is_far(member.node), core.sources.lock().get(&member.node).copied().unwrap_or(0))
    });
    let mut last =
        format!("block={} step=fetch reason=no other member of group {} is known", block.id, block.group);
    for member in &members {
        let source = Source::count(core, member.node);
        let from = (std::slice::from_ref(member), block.len);
        let fetched = give_way(core, can_wait(core, block), from, get_all(core, member, block)).await;
        drop(source);
        match fetched {
            Ok(data) => return store(core, block, data, &member.name).await,
            Err(error) => {
                last = format!("block={} replica={} step=fetch reason={error}", block.id, member.name);
            }
        }
    }
    match search::find(core, search::others(core, &map, block).1, block, 0, block.len).await {
        Ok(Some(data)) => return store(core, block, data, "outside its group").await,
        Ok(None) => {}
        Err(error) => last += &format!("; outside its group: {error}"),
    }
    match put_together(core, &members, block).await {
        Some(data) => store(core, block, data, "several").await,
        None => Err(last),
    }
}

/// Fetches a shard from a member of the group that still has it, such as its former keeper. If that fails,
/// computes the shard from the other shards. As a last resort, searches the servers outside the group.
async fn fetch_shard(core: &DataCore, block: BlockRef, shard: BlockRef) -> Result<(), String> {
    let (members, rest) = search::others(core, &core.map(), shard);
    let can_wait = can_wait(core, block);
    let finding =
        async { search::find(core, members.clone(), shard, 0, shard.len).await.ok().flatten().ok_or(()) };
    if let Ok(data) = give_way(core, can_wait, (&members, shard.len), finding).await {
        return store(core, shard, data, "a member").await;
    }
    match give_way(core, can_wait, (&members, block.len), Box::pin(import::rebuild(core, block, shard))).await
    {
        Ok(data) => {
            // To rebuild one shard, the whole block was read, so its full length counts towards the rate
            // limit. `store` charges only the length of the shard; charge the rest here.
            core.catch_up.book(core.time_for(block.len.saturating_sub(shard.len)));
            store(core, shard, data, "other shards").await
        }
        Err(error) => match search::find(core, rest, shard, 0, shard.len).await {
            Ok(Some(data)) => store(core, shard, data, "outside its group").await,
            _ => Err(format!("block={} step=rebuild reason={error}", block.id)),
        },
    }
}

/// False if the block has lost redundancy, and would not survive the loss of another server.
fn can_wait(core: &DataCore, block: BlockRef) -> bool {
    let map = core.map();
    let class = block.group.class();
    spare_count(&map, core.node, block.group)
        .is_some_and(|spare| spare > 0 || map.width(class) == class.needed())
}

/// Counts in [`DataCore::sources`] until it is dropped.
struct Source<'c>(&'c DataCore, NodeId);

impl<'c> Source<'c> {
    fn count(core: &'c DataCore, node: NodeId) -> Self {
        *core.sources.lock().entry(node).or_default() += 1;
        Self(core, node)
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        self.0.sources.lock().entry(self.1).and_modify(|count| *count -= 1);
    }
}

/// Quarantines other bytes that have the id of `block`, to which the namespace refers.
fn displace(store: &BlockStore, block: BlockRef) -> Result<(), StoreError> {
    if store.stat(block.id).is_ok_and(|stored| stored != block.into()) {
        store.quarantine(block.id)?;
    }
    Ok(())
}

/// Stores a block that was fetched.
async fn store(core: &DataCore, block: BlockRef, data: Bytes, from: &str) -> Result<(), String> {
    // Enforce the rate limit: store the block at once, but do not return before `due`. Until then, this fetch
    // counts as one of the running fetches, and so holds back later ones.
    let due = core.catch_up.book(core.time_for(block.len));
    core.store.simulate(DiskAccess::Write, block.len).await;
    let stored = core.with_store("catch-up", move |store| {
        displace(store, block)?;
        store.put(block.id, block.checksum, &data)
    });
    match futures::join!(stored, runtime::sleep_until(due)).0 {
        Ok(_) => {
            logs::info!(block = %block.id, replica = %from, step = "catch_up", "block fetched");
            Ok(())
        }
        Err(error) => Err(format!("block={} step=store reason={error}", block.id)),
    }
}

/// Assembles the block from its sectors. Each sector comes from any member that has it intact, this server
/// included: replicas are seldom damaged in the same place.
async fn put_together(core: &DataCore, members: &[DataNode], block: BlockRef) -> Option<Bytes> {
    let mut whole = BytesMut::with_capacity(block.len as usize);
    for offset in (0..block.len).step_by(SECTOR_LEN as usize) {
        let len = SECTOR_LEN.min(block.len - offset);
        let own = core.with_store("sector", move |store| store.get(block.id, offset..offset + len));
        let mut sector = own.await.ok();
        for member in members {
            if sector.is_none() {
                sector = get(core, member, block, offset, len).await.ok();
            }
        }
        whole.extend_from_slice(&sector?);
    }
    Some(whole.freeze()).filter(|data| Checksum::of(data) == block.checksum)
}

/// The whole block from `member`, verified.
async fn get_all(core: &DataCore, member: &DataNode, block: BlockRef) -> Result<Bytes, RpcError> {
    let data = search::until_admitted(|| get(core, member, block, 0, block.len)).await?;
    let found = Checksum::of(&data);
    if found != block.checksum {
        let wrong = StoreError::BadChecksum { block: block.id, sent: block.checksum, computed: found };
        return Err(rpc_error(wrong, &member.address));
    }
    Ok(data)
}

//! The worker that fetches the blocks which this server should hold but lacks, or holds damaged.
//!
//! ```text
//! one pass: ask a metadata server, page by page, which blocks this server should hold
//!   for each page: compare with the store -> fetch each missing block from another server -> verify -> put
//! ```
//!
//! A pass runs after registration, after the server was away, when one of its groups has changed, when the
//! leader asks, and when damage was found. A pass also runs every ten minutes, for metadata servers that
//! cannot tell `skipped_replicas` which blocks are new.
//! Holds: a block is stored only if it has the length and checksum that the namespace names; a damaged block
//! stays in place until good bytes are at hand; few fetches run at once, at a bounded rate, and give way
//! to clients. A paused worker still compares, so that the status names the missing replicas.
//! Not here: which servers form a group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;

use super::core::{Core, rpc_error};
use super::meta_servers::unexpected;
use super::search::{self, get};
use super::service::{is_meant, replica_state};
use super::shards;
use super::store::{BlockStore, StoreError};
use super::worker::Woken;
use crate::placement::newcomers;
use crate::runtime::{self, Backoff, StopSignal};
use crate::types::{BlockRef, Checksum, ClusterMap, DataNode, NodeId, NodeState, SECTOR_LEN};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest, MetaReply, MetaRequest, ReplicaState};
use crate::wire::recovery::Comparison;
use crate::wire::status::ServerStatus;

/// For one page of the listing, a metadata server scans this many blocks of the whole cluster. It returns
/// only those that belong to this server's groups.
const PAGE: u32 = 1024;
/// Timeout for one page of the listing: the metadata server has to scan [`PAGE`] blocks.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the status of another data server.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Parallel fetches: enough to hide the latency of the other server, and at most 16 MiB of memory.
pub(super) const FETCHES_MAX: usize = 4;
/// Time between two passes if nothing calls for one earlier.
const PERIOD: Duration = Duration::from_secs(600);
/// Pause after a pass that failed or left blocks missing. It grows after each pass in which every fetch has
/// failed: a block that no server has will fail again.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), PERIOD);
/// Maximum number of blocks that one pass logs as failed; the rest is only counted.
const FAILURES_TOLD: u64 = 10;
/// Delay before a pass, so that a burst of triggers starts only one pass. Bursts are common: when the scrub
/// or a reader finds one damaged block, it soon finds more.
const GATHER: Duration = Duration::from_millis(100);

/// How many blocks one pass has compared, has fetched, and has failed to fetch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pass {
    pub compared: u64,
    pub fetched: u64,
    pub failed: u64,
}

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<Core>, stop: StopSignal) {
    let worker = &core.catch_up;
    let mut pause = PERIOD;
    let mut retry = RETRY.min;
    loop {
        match worker.rest(pause, &stop).await {
            Woken::Stop => return,
            // The worker was woken because something has changed. Blocks that could not be fetched may be
            // available now, so go back to the shortest pause between retries.
            Woken::Called => retry = RETRY.min,
            Woken::Time => {}
        }
        if core.standing.lock().registered_with.is_none() {
            continue;
        }
        let work = async {
            runtime::sleep(GATHER).await;
            pass(&core).await
        };
        // An interrupted fetch has stored the whole block or nothing; the next pass sees which.
        let Some(outcome) = stop.until(work).await else { return };
        pause = match outcome {
            Ok(Pass { compared, fetched, failed }) => {
                if fetched + failed > 0 {
                    logs::info!(compared, fetched, failed, "catch-up pass ended");
                }
                worker.say(format!(
                    "waits; last pass compared {compared} blocks, fetched {fetched}, {failed} failed"
                ));
                retry = if failed == 0 || fetched > 0 { RETRY.min } else { RETRY.after(retry) };
                if failed > 0 { retry } else { PERIOD }
            }
            Err(error) => {
                worker.failed(&error);
                RETRY.min
            }
        };
    }
}

/// Compares the blocks that this server should hold with those it holds, and fetches the difference.
pub(super) async fn pass(core: &Core) -> Result<Pass, RpcError> {
    let mut total = Pass::default();
    let mut after = None;
    core.with_store("distrust", BlockStore::distrust_failed).await;
    let epoch = core.map().epoch;
    let absences = {
        let mut whole = core.whole.lock();
        whole.begun = epoch;
        whole.absences
    };
    let (mut lacking, mut incomplete) = (0, BTreeSet::new());
    // Number of missing blocks that this pass has not tried to fetch, because an operator paused catch-up.
    let mut left_out = 0;
    core.catch_up.begin();
    loop {
        let ask = MetaRequest::Blocks { node: Some(core.node), after, limit: PAGE };
        let (blocks, next) = match core.meta.ask_within(&ask, PAGE_TIMEOUT).await?.0 {
            MetaReply::Blocks { blocks, next } => (blocks, next),
            other => return Err(unexpected(&other)),
        };
        total.compared += blocks.len() as u64;
        core.catch_up.say(format!("compared {} blocks, fetched {}", total.compared, total.fetched));
        let map = core.map();
        let mut wanted = lacking_of(core, map.clone(), blocks).await;
        wanted.retain(|block| part(&map, core.node, block) != Part::Leaves);
        // If this server is still joining a group, it fetches the group's blocks, but does not count them in
        // `lacking`: the old members still hold the replicas.
        let counts = |block: &BlockRef| u64::from(part(&map, core.node, block) == Part::Keeps);
        lacking += wanted.iter().map(counts).sum::<u64>();
        core.catch_up.found(wanted.len() as u64);
        core.whole.lock().found(absences, lacking, false);
        left_out += wanted.len();
        let wanted = wanted.into_iter().take_while(|_| !core.catch_up.is_paused());
        let fetches =
            futures::stream::iter(wanted).map(|block| async move { (block, fetch(core, block).await) });
        let mut fetches = fetches.buffer_unordered(FETCHES_MAX);
        while let Some((block, result)) = fetches.next().await {
            left_out -= 1;
            match result {
                Ok(()) => {
                    lacking -= counts(&block);
                    core.catch_up.done(block.stored_len());
                    total.fetched += 1;
                    core.fetched.fetch_add(1, Relaxed);
                }
                Err(error) => {
                    incomplete.insert(block.group);
                    total.failed += 1;
                    // Log only the first failures, because thousands of blocks may fail for the same reason.
                    // Their number is logged at the end of the pass.
                    if total.failed <= FAILURES_TOLD {
                        core.catch_up.failed(error);
                    }
                }
            }
            core.whole.lock().found(absences, lacking, false);
        }
        match next {
            Some(block) => after = Some(block),
            None => {
                let mut whole = core.whole.lock();
                whole.found(absences, lacking, true);
                if whole.absences == absences {
                    let is_futile = lacking > 0 && total.failed > 0 && total.fetched == 0;
                    whole.futile_count = if is_futile { whole.futile_count.saturating_add(1) } else { 0 };
                    whole.comparison = (left_out == 0)
                        .then(|| Comparison { epoch, incomplete: incomplete.into_iter().collect() });
                }
                return Ok(total);
            }
        }
    }
}

/// Returns those of `blocks` for which this server lacks a good replica. For a coded block, it checks the
/// shard that this server should keep. Also notes which of the stored ones are disputed.
pub(super) async fn lacking_of(core: &Core, map: Arc<ClusterMap>, blocks: Vec<BlockRef>) -> Vec<BlockRef> {
    for share in blocks.iter().filter_map(|block| map.share(*block, core.node)) {
        let Ok(stored) = core.store.stat(share.id) else { continue };
        if is_meant(&stored, &share) {
            core.disputed.lock().remove(&share.id);
        } else {
            core.disputed.lock().insert(share.id);
        }
    }
    let compare = move |store: &BlockStore| {
        let is_good = |share: BlockRef| replica_state(store, &share, false) == ReplicaState::Good;
        blocks.into_iter().filter(|block| !map.share(*block, store.node()).is_some_and(is_good)).collect()
    };
    core.with_store("compare", compare).await
}

/// Whether a server simply keeps the blocks of a group, or is joining or leaving that group.
#[derive(PartialEq, Eq)]
enum Part {
    Keeps,
    Arrives,
    Leaves,
}

fn part(map: &ClusterMap, node: NodeId, block: &BlockRef) -> Part {
    let Some(group) = map.groups.get(&block.group) else { return Part::Keeps };
    match group.members.split_at(map.stayers(group).len()) {
        (_, leavers) if leavers.contains(&node) => Part::Leaves,
        (_, [_, ..]) if newcomers(map, group).contains(&node) => Part::Arrives,
        _ => Part::Keeps,
    }
}

/// True unless `map` shows that `node` need not keep the block.
pub(super) fn is_stayer(map: &ClusterMap, node: NodeId, block: &BlockRef) -> bool {
    map.groups.get(&block.group).is_none_or(|group| map.stayers(group).contains(&node))
}

/// Fetches one block from another member of its group, or else from any server, and stores it.
pub(super) async fn fetch(core: &Core, whole: BlockRef) -> Result<(), String> {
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
    members.sort_by_key(|m| match m.state {
        NodeState::Up | NodeState::Draining => 0,
        NodeState::Suspect => 1,
        NodeState::Down | NodeState::Removed => 2,
    });
    let mut last =
        format!("block={} step=fetch reason=no other member of group {} is known", block.id, block.group);
    for member in &members {
        let is_throttled = is_throttled(core, block, std::slice::from_ref(member)).await;
        match core.throttle.run(is_throttled, block.len, get_all(core, member, block)).await {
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
async fn fetch_shard(core: &Core, block: BlockRef, shard: BlockRef) -> Result<(), String> {
    let (members, rest) = search::others(core, &core.map(), shard);
    let is_throttled = is_throttled(core, block, &members).await;
    let finding = async { search::find(core, members, shard, 0, shard.len).await.ok().flatten().ok_or(()) };
    if let Ok(data) = core.throttle.run(is_throttled, shard.len, finding).await {
        return store(core, shard, data, "a member").await;
    }
    match core.throttle.run(is_throttled, block.len, shards::rebuild(core, block, shard)).await {
        Ok(data) => {
            // To rebuild one shard, the whole block was read, so its full length counts towards the rate
            // limit. `store` charges only the length of the shard; charge the rest here.
            book(core, block.len.saturating_sub(shard.len));
            store(core, shard, data, "other shards").await
        }
        Err(error) => match search::find(core, rest, shard, 0, shard.len).await {
            Ok(Some(data)) => store(core, shard, data, "outside its group").await,
            _ => Err(format!("block={} step=rebuild reason={error}", block.id)),
        },
    }
}

/// True if clients keep this server or one of the `sources` busy, and the block can wait. It cannot if its
/// group would not survive the loss of another member.
async fn is_throttled(core: &Core, block: BlockRef, sources: &[DataNode]) -> bool {
    let map = core.map();
    let others = map.members(block.group).filter(|m| m.node != core.node && m.state.answers()).count();
    let needed = block.code().map_or(1, |code| usize::from(code.data_count));
    if others <= needed && others < map.width(block.group.class()) {
        return false;
    }
    let servers = sources.iter().chain(map.data.get(&core.node)).filter(|server| server.state.answers());
    let asked =
        Vec::from_iter(servers.map(|server| core.throttle.is_busy(server.node, client_rate(core, server))));
    futures::future::join_all(asked).await.contains(&true)
}

/// The bytes a second that clients read and write on `server`; `None` if it does not tell.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
async fn client_rate(core: &Core, server: &DataNode) -> Option<u64> {
    let traffic = if server.node == core.node {
        core.server.traffic()
    } else {
        let answer = search::call(core, server, &DataRequest::Status, Bytes::new(), STATUS_TIMEOUT).await;
        let (DataReply::Status(json), _) = answer.ok()? else { return None };
        serde_json::from_str::<ServerStatus>(&json).ok()?.traffic?
    };
    Some((traffic.rates.read_bytes + traffic.rates.write_bytes) as u64)
}

/// Charges `len` fetched bytes to the rate limit. Returns the moment when these bytes and all earlier ones
/// would have arrived if they came exactly at that rate.
fn book(core: &Core, len: u32) -> runtime::Instant {
    let mut due = core.fetches_due.lock();
    *due = runtime::now().max(*due) + core.time_for(len);
    *due
}

/// Quarantines other bytes that have the id of `block`, to which the namespace refers.
fn displace(store: &BlockStore, block: BlockRef) -> Result<(), StoreError> {
    if store.stat(block.id).is_ok_and(|stored| stored != block.into()) {
        store.quarantine(block.id)?;
    }
    Ok(())
}

/// Stores a block that was fetched.
async fn store(core: &Core, block: BlockRef, data: Bytes, from: &str) -> Result<(), String> {
    // Enforce the rate limit: store the block at once, but do not return before `due`. Until then, this fetch
    // counts as one of the `FETCHES_MAX` running fetches, and so holds back later ones.
    let due = book(core, block.len);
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
async fn put_together(core: &Core, members: &[DataNode], block: BlockRef) -> Option<Bytes> {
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
async fn get_all(core: &Core, member: &DataNode, block: BlockRef) -> Result<Bytes, RpcError> {
    let data = get(core, member, block, 0, block.len).await?;
    let found = Checksum::of(&data);
    if found != block.checksum {
        let wrong = StoreError::BadChecksum { block: block.id, sent: block.checksum, computed: found };
        return Err(rpc_error(wrong, &member.address));
    }
    Ok(data)
}

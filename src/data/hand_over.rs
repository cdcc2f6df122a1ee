//! Handoff: the worker that deletes replicas which belong to other servers now, once those servers have them.
//!
//! ```text
//! compare summaries -> ask where blocks belong -> mark -> each stayer reads its replica -> delete
//! ```
//!
//! Holds: if a block is in use and should have N replicas, this server deletes its replica only after N other
//! servers have each read their own replica to the last byte. A shard is deleted only after its keeper has
//! read its own copy. While this site goes on alone, its half of the N servers suffices.
//!
//! Two servers whose maps differ in age may each believe that a block belongs on the other, and both could
//! delete it. To prevent that, a server marks its replica before it asks the stayers. While the mark is set,
//! it answers the same question from others with "missing" (decision 0027).
//!
//! An unpublished block has no group yet, and so no stayers; it normally stays here. A server that is being
//! drained copies such a block to other servers, and then treats those as the stayers.
//!
//! Not here: copying published blocks. A stayer that is asked about a replica that it lacks fetches the block
//! itself (`catch_up`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use parking_lot::Mutex;

use super::client_load::give_way;
use super::compare::{self, PAGE, PAGE_TIMEOUT, Wanted};
use super::core::DataCore;
use super::meta_servers::unexpected;
use super::runner::{self, DataJob};
use super::store::StoredBlock;
use super::worker::{Woken, Worker};
use super::{reclaim, search};
use crate::placement::{Quorum, domain_count, is_absent};
use crate::runtime::{self, StopSignal};
use crate::types::sites::Sites;
use crate::types::{BlockId, BlockRef, ClusterId, ClusterMap, DataNode, GroupId, NodeId, StorageClass};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest, MetaReply, MetaRequest, ReplicaState};
use crate::wire::recovery::Home;

/// One request asks a stayer to verify at most this many blocks. So the stayer reads at most 32 MiB for it.
const BATCH: usize = 8;
/// A batch counts as this many transfers, because a stayer reads it on several disks at once.
const BATCH_TRANSFERS: usize = 2;
/// Time between two passes after an error, or while stayers still lack blocks that this server wants to
/// delete.
const RETRY_PERIOD: Duration = Duration::from_secs(20);

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    runner::run(core, stop, HandOver).await;
}

struct HandOver;

impl DataJob for HandOver {
    const RETRY: Duration = RETRY_PERIOD;

    fn worker(core: &DataCore) -> &Worker {
        &core.hand_over
    }

    fn is_ready(core: &DataCore) -> bool {
        runner::may_delete(core, &core.hand_over)
    }

    /// An interrupted pass leaves blocks in `core.marked`. That is intended: their deletion may still be
    /// running, so no other server may rely on them.
    async fn pass(&mut self, core: &DataCore, _: Woken) -> Result<Duration, RpcError> {
        let worker = &core.hand_over;
        let left = pass(core).await?;
        worker.say(format!("waits; {left} blocks stay until their new servers have them"));
        Ok(if left > 0 { runner::retry(worker, RETRY_PERIOD) } else { runner::period(worker) })
    }
}

/// Hands over the stored blocks that belong elsewhere. Returns the number of blocks that this server should
/// delete but could not delete yet.
pub(super) async fn pass(core: &DataCore) -> Result<u64, RpcError> {
    let worker = &core.hand_over;
    let map = core.map();
    let mut pass = Pass {
        core,
        cluster: core.store.cluster(),
        is_leaving: core.is_closed(&map) && !map.grouped().contains(&core.node),
        has_read_queue: false,
        found: 0,
        by_stayers: BTreeMap::new(),
        silent: Mutex::default(),
    };
    worker.begin();
    let differences = compare::differences(core, worker, Wanted::Surplus).await?;
    let counted: u64 = differences.iter().map(|difference| difference.surplus_count).sum();
    let left_of = |all: u64| all.saturating_sub(worker.progress().done_count);
    for page in compare::pages(&core.store, differences) {
        if worker.is_paused() {
            break;
        }
        pass.sort(page).await?;
        if pass.found > 0 {
            worker.set_left(left_of(counted.max(pass.found)));
        }
        if pass.by_stayers.values().map(Vec::len).sum::<usize>() >= PAGE {
            pass.give_up_all().await?;
        }
    }
    pass.give_up_all().await?;
    if !worker.is_paused() {
        worker.set_left(left_of(pass.found));
    }
    Ok(left_of(pass.found))
}

struct Pass<'c> {
    core: &'c DataCore,
    /// This server's cluster when the pass began. If the server switches to a restored cluster, the pass
    /// deletes no more blocks.
    cluster: Option<ClusterId>,
    /// True if this server is being emptied, and is in no group any more.
    is_leaving: bool,
    has_read_queue: bool,
    /// The number of blocks so far that have to go.
    found: u64,
    /// The blocks that are next to go.
    by_stayers: BTreeMap<Vec<NodeId>, Vec<BlockRef>>,
    /// Servers that failed to answer during this pass. The pass does not ask them again to verify replicas.
    silent: Mutex<BTreeSet<NodeId>>,
}

impl Pass<'_> {
    /// Asks where the blocks of `page` belong. Notes those of other servers, and quarantines garbage.
    async fn sort(&mut self, page: Vec<StoredBlock>) -> Result<(), RpcError> {
        let Self { core, is_leaving, ref mut by_stayers, .. } = *self;
        core.hand_over.listed(page.len());
        let ask = MetaRequest::Homes { node: core.node, blocks: page.iter().map(|block| block.id).collect() };
        let homes = match core.meta.ask_within(&ask, PAGE_TIMEOUT).await?.0 {
            MetaReply::Homes(homes) if homes.len() == page.len() => homes,
            other => return Err(unexpected(&other)),
        };
        let mut unused = Vec::new();
        let mut displaced = Vec::new();
        for (StoredBlock { id, len, checksum }, home) in page.into_iter().zip(homes) {
            match home {
                // The stayers have other bytes under this id, so their replicas prove nothing.
                Home::Elsewhere { block, .. } if (block.len, block.checksum) != (len, checksum) => {
                    displaced.push(id)
                }
                Home::Elsewhere { block, stayers } => {
                    self.found += 1;
                    if !is_second_domain(&core.map(), core.node, block, &stayers) {
                        let stayers = witnesses(core.sites().as_deref(), core.node, stayers);
                        by_stayers.entry(stayers).or_default().push(block);
                    }
                }
                Home::Pending if is_leaving && !core.hand_over.is_paused() => {
                    self.found += 1;
                    // The group id is a placeholder: data servers do not need it to read and verify a block.
                    let block = BlockRef { id, group: GroupId::default(), len, checksum };
                    match lodge(core, block).await {
                        Ok(holders) => by_stayers.entry(holders).or_default().push(block),
                        Err(reason) => {
                            core.hand_over.failed(format_args!("block={id} step=copy reason={reason}"))
                        }
                    }
                }
                Home::Nowhere if core.reclaim.is_paused() => self.found += u64::from(is_leaving),
                Home::Nowhere => unused.push(id),
                Home::Here | Home::Pending => {}
            }
        }
        reclaim::quarantine(core, self.cluster, displaced).await?;
        if !unused.is_empty() && !std::mem::replace(&mut self.has_read_queue, true) {
            reclaim::queue(core).await?;
        }
        let (gone, _) = reclaim::remove_unused(core, self.cluster, &unused).await?;
        self.found += (unused.len() - gone.len()) as u64;
        Ok(())
    }

    /// Gives up the noted blocks, several batches at a time. The stayers take turns, so that all read.
    async fn give_up_all(&mut self) -> Result<(), RpcError> {
        let mut batches = Vec::new();
        for (stayers, blocks) in std::mem::take(&mut self.by_stayers) {
            batches.extend(
                blocks.chunks(BATCH).enumerate().map(|(turn, batch)| (turn, batch.to_vec(), stayers.clone())),
            );
        }
        batches.sort_by_key(|(turn, ..)| std::cmp::Reverse(*turn));
        let this = &*self;
        let outcome = &Mutex::new(Ok(()));
        let next = || {
            let (_, batch, stayers) = batches.pop()?;
            if outcome.lock().is_err() {
                return None;
            }
            Some(async move {
                if let Err(error) = this.give_up(&batch, &stayers).await {
                    *outcome.lock() = Err(error);
                }
            })
        };
        runner::each(&this.core.hand_over, || this.core.transfers_max() / BATCH_TRANSFERS, next).await;
        outcome.lock().clone()
    }

    /// Deletes those of `blocks` that are good on all `stayers`.
    async fn give_up(&self, blocks: &[BlockRef], stayers: &[NodeId]) -> Result<(), RpcError> {
        let core = self.core;
        let map = core.map();
        let answers =
            |server: &&DataNode| server.state.answers() && !self.silent.lock().contains(&server.node);
        let servers: Option<Vec<DataNode>> =
            stayers.iter().map(|node| map.data.get(node).filter(answers).cloned()).collect();
        let Some(servers) = servers.filter(|servers| !servers.is_empty()) else { return Ok(()) };
        core.hand_over.say("gives up blocks that belong elsewhere");
        core.marked.lock().extend(blocks.iter().map(|block| block.id));
        let mut proven = blocks.to_vec();
        // Ask each stayer three times whether its replicas are good:
        // 1. It answers from its index, which is cheap. If one stayer lacks a block, none reads it in step 2.
        // 2. It reads the replicas (`deep`). An intact replica passes, even if its directory has failed since
        //    step 1 and the replica may soon be lost.
        // 3. It answers from its index again, where a replica in a failed directory counts as damaged.
        for deep in [false, true, false] {
            if proven.is_empty() {
                break;
            }
            let asking = join_all(servers.iter().map(|server| good_on(core, server, &proven, deep)));
            let asking = async { Ok::<_, std::convert::Infallible>(asking.await) };
            let Ok(asked) = if deep {
                give_way(core, true, (&servers, proven[0].len), asking).await
            } else {
                asking.await
            };
            for (server, good) in servers.iter().zip(asked) {
                if let Err(error) = &good {
                    core.hand_over.failed(format_args!("replica={} step=verify reason={error}", server.name));
                    self.silent.lock().insert(server.node);
                }
                proven.retain(|block| good.as_ref().is_ok_and(|good| good.contains(&block.id)));
            }
        }
        let deleted =
            reclaim::delete(core, self.cluster, proven.iter().map(|block| block.id).collect()).await;
        core.marked.lock().retain(|id| blocks.iter().all(|block| block.id != *id));
        deleted?;
        for block in proven {
            core.hand_over.done(block.len);
            runtime::sleep_until(core.hand_over.book(core.time_for(block.len))).await;
        }
        Ok(())
    }
}

/// The ids of the `blocks` for which `server` has a good replica that it is not about to delete.
async fn good_on(
    core: &DataCore,
    server: &DataNode,
    blocks: &[BlockRef],
    deep: bool,
) -> Result<Vec<BlockId>, RpcError> {
    let request = DataRequest::Verify { blocks: blocks.to_vec(), deep };
    match search::until_admitted(|| search::call(core, server, &request, Bytes::new(), core.timeout()))
        .await?
        .0
    {
        DataReply::Verified(states) if states.len() == blocks.len() => {
            let good = blocks.iter().zip(states).filter(|(_, state)| *state == ReplicaState::Good);
            Ok(good.map(|(block, _)| block.id).collect())
        }
        other => Err(search::bad_answer(server, &other)),
    }
}

/// Copies an unpublished block to `replica_count` other servers, and returns these servers. Prefers servers
/// that already have the block. The block is sent even to such a server, because the put repairs that
/// server's replica if the replica is damaged.
async fn lodge(core: &DataCore, block: BlockRef) -> Result<Vec<NodeId>, String> {
    let map = core.map();
    // With sites, the copies stay in this one: the other site has its own.
    let all = usize::from(map.layout.replica_count);
    let has_sites = core.sites().is_some();
    let wanted = if has_sites { (all / 2).max(1) } else { all };
    let takers = map.data.values().filter(|server| server.state.takes_blocks() && server.node != core.node);
    let takers: Vec<DataNode> = takers.filter(|server| !core.is_far(server.node)).cloned().collect();
    let bytes = match core.with_store("get", move |store| store.get(block.id, 0..block.len)).await {
        Ok(bytes) => bytes,
        Err(error) => {
            let found = search::find(core, takers.clone(), block, 0, block.len).await;
            found.ok().flatten().ok_or_else(|| error.to_string())?
        }
    };
    let mut answers: Vec<_> = search::ask_around(core, takers, block).collect().await;
    answers.retain(|(_, has_it)| has_it.is_ok());
    answers.sort_by_key(|(server, has_it)| (matches!(has_it, Ok(true)), server.capacity.free));
    let put = DataRequest::Put { id: block.id, checksum: block.checksum };
    let mut holders: Vec<NodeId> = Vec::new();
    let mut reason = format!("fewer than {wanted} other data servers answer");
    while holders.len() < wanted {
        // The sort is stable, so among the servers of new domains the order above decides.
        answers.sort_by_key(|(server, _)| domain_count(&map, holders.iter().chain([&server.node])));
        let Some((server, _)) = answers.pop() else { return Err(reason) };
        match search::call(core, &server, &put, bytes.clone(), core.timeout()).await {
            Ok(_) => holders.push(server.node),
            Err(error) => reason = format!("{}: {error}", server.name),
        }
    }
    if !has_sites && !Quorum::of(&map, StorageClass::DEFAULT, wanted).is_met(&map, holders.iter().copied()) {
        return Err("no data server in a second failure domain takes the block".into());
    }
    Ok(holders)
}

/// The stayers that must have a block before `node` deletes it. Old `sites` do no harm: the site of `node`
/// keeps its share, and the other one loses nothing.
fn witnesses(sites: Option<&Sites>, node: NodeId, stayers: Vec<NodeId>) -> Vec<NodeId> {
    let present = Vec::from_iter(stayers.iter().copied().filter(|stayer| !is_absent(sites, *stayer)));
    if is_absent(sites, node) || present.len() < (stayers.len() / 2).max(1) { stayers } else { present }
}

/// True if all stayers lie in one failure domain, and `node` in another. It then keeps its replica until
/// the rebalance has spread the group, unless it is being emptied or the rebalance needs its room.
fn is_second_domain(map: &ClusterMap, node: NodeId, block: BlockRef, stayers: &[NodeId]) -> bool {
    let has_room = |own: &DataNode| own.state.takes_blocks() && own.capacity.free >= u64::from(block.len);
    domain_count(map, stayers) == 1
        && domain_count(map, stayers.iter().chain([&node])) > 1
        && map.data.get(&node).is_some_and(has_room)
        && Quorum::of(map, block.group.class(), stayers.len()).spans_domains
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataServer;
    use crate::placement::testing::{default_groups, map_of, set_state, two_sites};
    use crate::testing::{Caller, Fake, block, config};
    use crate::types::NodeState;
    use crate::types::sites::{Site, SiteState};

    #[test]
    fn only_a_site_that_is_alone_and_keeps_its_share_deletes_without_the_other() {
        let mut sites = two_sites("a1 a2 a3 b1 b2 b3").1;
        let mut count = |state, node, stayers: &[u64]| {
            sites.state = state;
            witnesses(Some(&sites), NodeId(node), stayers.iter().copied().map(NodeId).collect()).len()
        };
        let even = [101, 102, 104, 105];
        let alone = SiteState::Only(Site::First);
        assert_eq!(
            [count(alone, 103, &even), count(alone, 106, &even), count(SiteState::InStep, 103, &even)],
            [2, 4, 4]
        );
        assert_eq!([count(alone, 103, &[101, 104, 105, 106]), count(alone, 103, &[104])], [4, 1]);
    }

    #[test]
    fn the_only_replica_in_a_second_domain_stays_unless_its_server_must_get_rid_of_it() {
        let mut map = map_of(&["a", "a", "a", "a", "b", "b", "b"]);
        map.groups = default_groups(&map).into_iter().map(|group| (group.group, group)).collect();
        let keeps = |map: &ClusterMap, node, third| {
            is_second_domain(map, NodeId(node), block(1, 1000).0, &[101, 102, third].map(NodeId))
        };
        assert!(keeps(&map, 105, 103) && keeps(&map, 106, 103));
        assert!(!keeps(&map, 104, 103) && !keeps(&map, 105, 106));
        set_state(&mut map, NodeId(105), NodeState::Draining);
        map.data.get_mut(&NodeId(106)).unwrap().capacity.free = 0;
        assert!(!keeps(&map, 105, 103) && !keeps(&map, 106, 103));
    }

    /// Two servers each believe that the block belongs on the other one. That can happen after a group has
    /// moved to another server and back.
    #[tokio::test]
    async fn two_servers_never_both_hand_a_block_over_to_each_other() {
        let place = tempfile::tempdir().unwrap();
        let mut fake = Fake::start(0xc1).await;
        let one = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
        let other = DataServer::start_plain(config(102, place.path(), &[&fake.address])).await.unwrap();
        while [&one, &other].iter().any(|server| server.core().map().data.len() < 2) {
            fake.heartbeat().await;
        }
        let (block, bytes) = block(1, 1000);
        fake.refer(block);
        for server in [&one, &other] {
            Caller::new(server).put(block, &bytes).await.unwrap();
        }
        fake.namespace.lock().is_elsewhere = true;
        futures::try_join!(pass(one.core()), pass(other.core())).unwrap();
        while one.stored().len() + other.stored().len() > 1 {
            pass(one.core()).await.unwrap();
        }
        futures::try_join!(pass(one.core()), pass(other.core())).unwrap();
        assert_eq!([one.stored(), other.stored()].concat(), [block.id]);
        // Both servers still serve the block to a client: the one that deleted it reads it from the other.
        for server in [&one, &other] {
            assert_eq!(Caller::new(server).get(block, 10, 90).await.unwrap(), bytes[10..100]);
        }
        one.stop().await;
        other.stop().await;
        fake.tasks.stop().await;
    }
}

//! Answers the requests of data servers: registration, status reports, and questions about which blocks to
//! keep and which to delete.
//!
//! `service` passes these requests on. Holds: a server of another cluster is registered only if the state of
//! its cluster was restored into this one; a block is called garbage only when no extent refers to it and
//! none ever can again, not even after the restore of a newer dump (`dumps/grace`). Not here: how long a
//! data server may be silent (`leader`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::dumps::grace;
use super::leader::Leader;
use super::membership::execute::Membership;
use super::reads::reader::StateReader;
use super::updates::proposer::Proposer;
use crate::namespace::{self, BackupStep, BlockUse, Op, View, ViewError};
use crate::runtime::{self, Instant};
use crate::types::sites::SiteStep;
use crate::types::{
    BlockId, BlockRef, ClusterId, ClusterMap, DataNode, FsError, NodeId, NodeReport, NodeSpec, NodeState,
    Tier, TierStep, Unreferenced,
};
use crate::wire::health::Finding;
use crate::wire::message::{BLOCKS_MAX, BlockFate, Grace, Kept, MetaReply, TROUBLES_MAX};
use crate::wire::recovery::Home;
use crate::wire::{Program, RpcError};

/// Maximum number of entries of the reclaim queue that one request looks at. Scanning that many takes some
/// tenths of a second, which is less than the caller's timeout.
const SCANNED_MAX: usize = 64 << 10;

/// Maximum number of data servers for which this server remembers which program they run. No cluster is
/// expected to have more.
const CALLERS_MAX: usize = 4096;

/// Answers the requests of data servers.
pub(super) struct DataServers {
    reader: Arc<StateReader>,
    membership: Arc<Membership>,
    proposer: Proposer,
    /// How long older blocks are kept after a restore, in milliseconds.
    reclaim_grace_ms: u64,
    /// Programs of the data servers that called, with the time of the last call.
    callers: Mutex<BTreeMap<NodeId, (Program, Instant)>>,
}

impl DataServers {
    pub(super) fn new(
        reader: Arc<StateReader>,
        membership: Arc<Membership>,
        proposer: Proposer,
        reclaim_grace_ms: u64,
    ) -> Self {
        Self { reader, membership, proposer, reclaim_grace_ms, callers: Mutex::default() }
    }

    /// Remembers which program a data server runs.
    pub(super) fn note_caller(&self, node: NodeId, program: &Program) {
        let mut callers = self.callers.lock();
        if callers.len() < CALLERS_MAX || callers.contains_key(&node) {
            callers.insert(node, (program.clone(), runtime::now()));
        }
    }

    /// Programs of the data servers that called, with the time of the last call.
    pub(super) fn programs(&self) -> BTreeMap<NodeId, (Program, Instant)> {
        self.callers.lock().clone()
    }

    /// The current grace after a restore, if any, by the clock and the configuration of this server.
    pub(super) fn grace(&self, view: &dyn View) -> Result<Option<Grace>, ViewError> {
        grace::current(view, self.reclaim_grace_ms)
    }

    /// Notes how much the data server `node` keeps for the grace after a restore, if `kept` is given. Returns
    /// the current grace.
    pub(super) fn keeps(
        &self,
        leader: &Leader,
        node: NodeId,
        kept: Option<Kept>,
    ) -> Result<MetaReply, RpcError> {
        let (grace, is_known) = self.reader.read(|view, epoch| {
            Ok((self.grace(view)?, self.reader.map_of(view, epoch)?.data.contains_key(&node)))
        })?;
        if let (Some(kept), true) = (kept, is_known) {
            leader.keeps(node, kept);
        }
        Ok(MetaReply::Grace(grace))
    }

    pub(super) async fn register(
        &self,
        leader: &Leader,
        spec: NodeSpec,
        cluster: Option<ClusterId>,
        tier: Tier,
    ) -> Result<MetaReply, RpcError> {
        let map = self.reader.map()?;
        if let Some(theirs) = cluster
            && theirs != map.cluster
            && !self
                .reader
                .read(|view, _| namespace::lineage(view))?
                .iter()
                .any(|life| life.cluster == theirs)
        {
            return Err(RpcError::WrongCluster { caller: theirs, server: map.cluster });
        }
        let known = map.data.get(&spec.node);
        if known.is_none() && self.membership.has(&spec) {
            return Ok(MetaReply::Refused(FsError::NodeConflict));
        }
        let is_elsewhere = |k: &&DataNode| k.address != spec.address && k.name == spec.name;
        if let Some(holder) = known.filter(is_elsewhere).filter(|holder| holder.state != NodeState::Removed) {
            let is_vacant = self.is_vacant(holder, cluster.is_some())?;
            if let Err(refusal) = leader.may_take_over(&spec, is_vacant, runtime::now()) {
                return Ok(MetaReply::Refused(refusal));
            }
        }
        let sites = self.reader.sites()?;
        let unchanged = known.is_some_and(|k| {
            let domain = sites.as_ref().and_then(|sites| sites.configured.get(&k.node)).unwrap_or(&k.domain);
            (&k.name, &k.address, &k.http, domain) == (&spec.name, &spec.address, &spec.http, &spec.domain)
        });
        // A server that registers under another server's id is refused, so its registration must not count as
        // a heartbeat of the server that has the id.
        if known.is_none_or(|known| known.name == spec.name) {
            if cluster.is_none() && map.grouped().contains(&spec.node) {
                self.note_wiped(spec.node).await?;
            }
            leader.heartbeat(
                NodeReport {
                    node: spec.node,
                    capacity: spec.capacity,
                    load: crate::types::NodeLoad::default(),
                },
                runtime::now(),
            );
            let fast = self.reader.read(|view, _| namespace::tiers::fast_servers(view))?;
            if Tier::fast_if(fast.contains(&spec.node)) != tier
                && let Err(e) = self.proposer.submit(Op::Tiers(TierStep::Server(spec.node, tier))).await?
            {
                return Ok(MetaReply::Refused(e));
            }
        }
        if !(unchanged && known.is_some_and(|k| k.state.takes_blocks())) {
            logs::info!(node = %spec.name, id = %spec.node, address = %spec.address, "data server registers");
            // If the directories of an unknown server name this cluster, the state is older than the server.
            let rejoins = known.is_none() && cluster.is_some();
            let op = if rejoins { Op::Backup(BackupStep::Rejoin(spec)) } else { Op::RegisterData(spec) };
            if let Err(e) = self.proposer.submit(op).await? {
                return Ok(MetaReply::Refused(e));
            }
        }
        let map = self.reader.map()?;
        Ok(MetaReply::Registered { cluster: map.cluster, map: Box::new(ClusterMap::clone(&map)) })
    }

    /// Makes the site of a server that has lost its blocks catch up, before the server counts as answering.
    async fn note_wiped(&self, node: NodeId) -> Result<(), RpcError> {
        let Some(site) = self.reader.sites()?.and_then(|sites| sites.site_of(node)) else { return Ok(()) };
        // The step is refused while a site goes on alone, after which both compare their blocks anyway.
        if self.proposer.submit(Op::Sites(SiteStep::Wiped(site))).await?.is_ok() {
            logs::warn!(id = %node, "a data server returns with empty disks, so its site catches up");
        }
        Ok(())
    }

    /// True if `holder` has been silent long enough for a server at another address to take its id. A server
    /// that `brings_disks` of the cluster has most likely moved. An empty one waits longer.
    fn is_vacant(&self, holder: &DataNode, brings_disks: bool) -> Result<bool, RpcError> {
        if brings_disks {
            return Ok(!holder.state.answers());
        }
        let maintained =
            self.reader.read(|view, _| namespace::machines::maintenance(view, runtime::wall_clock()))?;
        Ok(holder.state == NodeState::Down && !maintained.contains_key(&holder.node))
    }

    pub(super) fn heartbeat(&self, leader: &Leader, mut report: NodeReport) -> Result<MetaReply, RpcError> {
        let map = self.reader.map()?;
        let state = map.data.get(&report.node).map(|n| n.state);
        if let Some(state) = state {
            // A server learns only from this answer that writers have gone on without it.
            report.load.compared &= state.answers();
            leader.heartbeat(report, runtime::now());
        }
        let reclaimable =
            self.reader.read(|view, _| Ok(!namespace::reclaim_queue(view, None, 1)?.is_empty()))?;
        Ok(MetaReply::Heartbeat { state, epoch: map.epoch, reclaimable })
    }

    /// A data server reports problems that do not stop it, as a list in JSON.
    pub(super) fn has_findings(
        &self,
        leader: &Leader,
        node: NodeId,
        json: &str,
    ) -> Result<MetaReply, RpcError> {
        let troubles: Vec<Finding> = serde_json::from_str(json)
            .map_err(|error| RpcError::Refused { reason: format!("malformed findings: {error}") })?;

        if troubles.len() > TROUBLES_MAX {
            return Err(RpcError::Refused { reason: format!("more than {TROUBLES_MAX} troubles") });
        }
        if self.reader.map()?.data.contains_key(&node) {
            leader.has_troubles(node, troubles);
        }
        Ok(MetaReply::Done)
    }

    /// A page of all blocks that extents refer to, or of those that `node` holds.
    pub(super) fn blocks(
        &self,
        node: Option<NodeId>,
        after: Option<BlockId>,
        limit: u32,
    ) -> Result<MetaReply, RpcError> {
        let limit = usize::try_from(limit).unwrap_or(BLOCKS_MAX).clamp(1, BLOCKS_MAX);
        let (map, mut blocks) = self.reader.read(|view, epoch| {
            Ok((self.reader.map_of(view, epoch)?, namespace::blocks(view, after, limit)?))
        })?;
        self.reader.scanned.fetch_add(blocks.len() as u64, std::sync::atomic::Ordering::Relaxed);
        let next = if blocks.len() < limit { None } else { blocks.last().map(|b| b.id) };
        if let Some(node) = node {
            blocks.retain(|b| map.groups.get(&b.group).is_some_and(|g| g.members.contains(&node)));
        }
        Ok(MetaReply::Blocks { blocks, next })
    }

    /// What should become of each block, in the order of `blocks`.
    pub(super) fn fates(&self, blocks: &[BlockId]) -> Result<MetaReply, RpcError> {
        let (grace, uses) = self.reader.read(|view, _| Ok((self.grace(view)?, uses(view, blocks)?)))?;
        let fates = blocks.iter().zip(uses).map(|(id, of)| fate(of, grace.is_some_and(|g| g.covers(*id))));
        Ok(MetaReply::Fates(fates.collect()))
    }

    /// Says where each of `blocks` belongs. The data server `node` has stored these blocks.
    pub(super) fn homes(&self, node: NodeId, blocks: &[BlockId]) -> Result<MetaReply, RpcError> {
        let (map, grace, uses) = self.reader.read(|view, epoch| {
            Ok((self.reader.map_of(view, epoch)?, self.grace(view)?, uses(view, blocks)?))
        })?;

        let home = |(id, of): (&BlockId, BlockUse)| match of {
            BlockUse::Referenced(block) => elsewhere(&map, node, *id, block).unwrap_or(Home::Here),
            _ if fate(of, grace.is_some_and(|g| g.covers(*id))) == BlockFate::Pending => Home::Pending,
            _ => Home::Nowhere,
        };
        Ok(MetaReply::Homes(blocks.iter().zip(uses).map(home).collect()))
    }

    /// The blocks in the reclaim queue that belong to the groups of `node`. While a data server is down, the
    /// queue may hold millions of blocks. So this scans at most [`SCANNED_MAX`] entries, and reads the state
    /// one page at a time.
    pub(super) async fn reclaim_list(
        &self,
        node: NodeId,
        after: Option<BlockId>,
        limit: u32,
    ) -> Result<MetaReply, RpcError> {
        let limit = usize::try_from(limit).unwrap_or(BLOCKS_MAX).clamp(1, BLOCKS_MAX);
        let mut after = after;
        let mut scanned = 0;
        loop {
            let (page, map) = self.reader.read(|view, epoch| {
                Ok((namespace::reclaim_queue(view, after, limit)?, self.reader.map_of(view, epoch)?))
            })?;
            scanned += page.len();
            let last = page.last().copied();
            let is_full = page.len() == limit;
            let is_ours = |entry: &Unreferenced| {
                map.groups.get(&entry.group).is_some_and(|g| g.members.contains(&node))
            };
            let mut ours: Vec<Unreferenced> = page.into_iter().filter(is_ours).collect();
            // The scan may reach its limit without finding a block of `node`. An empty answer would tell the
            // caller that nothing is left. So return the last entry scanned, and the caller continues from
            // there. That block is not the caller's, but this is safe: nothing refers to the block, and a
            // server without a replica just reports it as deleted.
            if ours.is_empty() && is_full && scanned >= SCANNED_MAX {
                ours.extend(last);
            }
            if !ours.is_empty() || !is_full {
                return Ok(MetaReply::ReclaimList(ours));
            }
            after = last.map(|entry| entry.block);
            runtime::yield_now().await;
        }
    }
}

/// What the namespace knows of stored blocks. For a shard, this looks up the block that the shard belongs to.
fn uses(view: &dyn View, stored: &[BlockId]) -> Result<Vec<BlockUse>, ViewError> {
    namespace::block_refs(view, &Vec::from_iter(stored.iter().map(|id| id.whole())))
}

/// `stored` is a replica or shard of `block`. Returns the servers that should keep it, or `None` if `node`
/// may not give it up.
fn elsewhere(map: &ClusterMap, node: NodeId, stored: BlockId, block: BlockRef) -> Option<Home> {
    let group = map.groups.get(&block.group)?;
    let width = map.width(block.group.class());
    let is_member = group.members.contains(&node);
    if block.code().is_none() {
        let may_go = stored == block.id && group.members.len() >= width && !is_member;
        return may_go.then(|| Home::Elsewhere { block, stayers: map.stayers(group).to_vec() });
    }
    let shard = block.shards().find(|shard| shard.id == stored)?;
    let keeper = map.keeper(&shard)?.node;
    // Even a member of the group may give up a shard whose keeper is another server. Such a shard is left
    // from the time when the member had another place in the group.
    let may_go = keeper != node && (!is_member || group.members.len() == width);
    may_go.then(|| Home::Elsewhere { block: shard, stayers: vec![keeper] })
}

pub(super) fn bounded(blocks: &[BlockId]) -> Result<(), RpcError> {
    if blocks.len() > BLOCKS_MAX {
        return Err(RpcError::Refused { reason: format!("more than {BLOCKS_MAX} blocks in one request") });
    }
    Ok(())
}

/// What should become of a block. During the grace after a restore, blocks that the namespace does not know
/// are kept; blocks that were freed after the restore are deleted as always.
fn fate(of: BlockUse, in_grace: bool) -> BlockFate {
    match of {
        BlockUse::Referenced(_) => BlockFate::Referenced,
        BlockUse::Queued => BlockFate::Queued,
        BlockUse::Unknown { session_alive } if session_alive || in_grace => BlockFate::Pending,
        BlockUse::Unknown { .. } | BlockUse::Reclaimed => BlockFate::Garbage,
    }
}

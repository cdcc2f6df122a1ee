//! Lets a block be published only if both sites have it, or the session holds a waiver (decision 0090).
//!
//! An upload follows the sites as the client knows them, and notes which of them lack the block. The publish
//! decides: it copies the block into each required site, and takes a waiver for a site that is absent. So an
//! outdated map costs a copy and never a promise, and an open file does not keep a waiver.
//! Holds: while an update that relies on a waiver may still commit, the waiver is not returned. A client that
//! knows of no sites relies on the waiver that a conversion gives to every session.
//! Not here: returning the waiver (`workers`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;

use super::attempt::{Shipment, UploadTarget};
use super::transfers::Transfers;
use crate::connection::limits::exempt;
use crate::connection::metadata::session::Session;
use crate::connection::unexpected;
use crate::error::ClientError;
use crate::placement::{Quorum, is_in_site};
use crate::runtime::{self, Instant};
use crate::types::sites::{Site, SiteState, Sites, Waiver};
use crate::types::{BlockRef, ClusterMap, DataNode, Epoch, Extent, ExtentSource, FsError, NodeId};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::sites::SitesRequest;

/// The pause after a failed attempt.
const PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of blocks that one publish copies at a time.
const COPIES_MAX: usize = 4;

/// The right to publish some blocks. Keep it until the update is answered, or has a request id.
#[derive(Debug, Default)]
pub struct Permit {
    _waiver: Option<Arc<()>>,
}

/// Notes that the servers `stored` have a new block.
pub(super) fn note_stored(session: &Session, sites: Option<&Sites>, block: BlockRef, stored: &[NodeId]) {
    if is_exempt(&block) {
        return;
    }
    let mut gaps = session.gaps.lock();
    let class = block.group.class();
    for site in Site::BOTH {
        let has_it = sites.is_some_and(|sites| is_in_site(sites, site, class, stored.iter().copied()));
        gaps[site.index()].note(block.id.index, has_it);
    }
}

/// A single replica is an exception that the operator has stated.
fn is_exempt(block: &BlockRef) -> bool {
    block.group.class().width() == Some(1)
}

/// Some of the `blocks` that `site` may lack. The blocks of other sessions are published already.
fn lacking(session: &Session, site: Site, blocks: &[BlockRef]) -> Vec<BlockRef> {
    let gaps = session.gaps.lock();
    let own = blocks.iter().filter(|block| block.id.session == session.id() && !is_exempt(block));
    own.filter(|block| gaps[site.index()].contains(block.id.index)).take(COPIES_MAX).copied().collect()
}

/// The distinct blocks that `extents` refer to.
pub(crate) fn blocks_in(extents: &[Extent]) -> Vec<BlockRef> {
    let mut blocks = Vec::from_iter(extents.iter().filter_map(|extent| match extent.source {
        ExtentSource::Block { block, .. } => Some(block),
        ExtentSource::Inline(_) | ExtentSource::Zero => None,
    }));
    blocks.sort_by_key(|block| block.id);
    blocks.dedup();
    blocks
}

impl Transfers {
    /// Call this before `blocks` are published. Without a `deadline`, it fails only if the session ends or a
    /// block is lost.
    pub(crate) async fn permit(
        &self,
        session: &Session,
        blocks: &[BlockRef],
        deadline: Option<Instant>,
    ) -> Result<Permit, ClientError> {
        if blocks.is_empty() {
            Ok(Permit::default())
        } else {
            self.await_permit(session, blocks, deadline).await
        }
    }

    #[macros::boxed]
    async fn await_permit(
        &self,
        session: &Session,
        blocks: &[BlockRef],
        deadline: Option<Instant>,
    ) -> Result<Permit, ClientError> {
        let mut failed_count = 0;
        let mut read_until = self.connection.deadline();
        loop {
            match self.try_permit(session, blocks, failed_count).await {
                Ok(Some(permit)) => return Ok(permit),
                Ok(None) => (failed_count, read_until) = (0, self.connection.deadline()),
                Err(error) => {
                    self.connection.check_open()?;
                    session.require_live()?;
                    let is_lost = matches!(error, ClientError::BlockLost { .. });
                    if deadline.or(is_lost.then_some(read_until)).is_some_and(|end| runtime::now() >= end) {
                        return Err(error);
                    }
                    failed_count += 1;
                    runtime::sleep(PAUSE).await;
                }
            }
        }
    }

    /// `None` if it has only come closer to a permit.
    async fn try_permit(
        &self,
        session: &Session,
        blocks: &[BlockRef],
        failed_count: u32,
    ) -> Result<Option<Permit>, ClientError> {
        if failed_count > 0 || self.connection.is_map_older_than_session() {
            self.connection.refresh_map(self.connection.deadline()).await?;
        }
        // The permit comes first. So either the worker that returns the waiver sees it, or this call sees the
        // state that the worker has seen.
        let permit = Permit { _waiver: Some(session.permits.clone()) };
        let (map, sites) = self.connection.map_and_sites();
        let Some(sites) = sites else { return Ok(Some(permit)) };
        for &site in sites.required() {
            let mut copies = Vec::new();
            for block in lacking(session, site, blocks) {
                let target =
                    UploadTarget { ran_out: failed_count, ..self.target_in(site, &map, &sites, block) };
                copies.push(self.copy_into(site, session, block, target));
            }
            if !copies.is_empty() {
                drop(permit);
                return try_join_all(copies).await.map(|_| None);
            }
        }
        if sites.only().is_none_or(|only| lacking(session, only.other(), blocks).is_empty()) {
            return Ok(Some(Permit::default()));
        }
        Ok(self.waive(session, sites.entered).await?.then_some(permit))
    }

    /// Takes the waiver for the outage that began at `entered`. False if that outage is over.
    async fn waive(&self, session: &Session, entered: Epoch) -> Result<bool, ClientError> {
        let deadline = self.connection.deadline();
        let mut waived = session.waived.lock().await;
        if *waived == Some(entered) {
            return Ok(true);
        }
        let request = MetaRequest::Sites(SitesRequest::Waive(Waiver { session: session.id(), entered }));
        match self.connection.request(&request, deadline).await? {
            MetaReply::Done => *waived = Some(entered),
            MetaReply::Refused(FsError::Stale) => drop(self.connection.refresh_map(deadline).await?),
            MetaReply::SessionGone => session.set_gone(),
            other => return Err(unexpected(&other)),
        }
        session.require_live()?;
        Ok(*waived == Some(entered))
    }

    /// The members of the block's group in `site`. If none takes a replica, another server there does.
    fn target_in(&self, site: Site, map: &Arc<ClusterMap>, sites: &Sites, block: BlockRef) -> UploadTarget {
        let group = block.group;
        let class = block.group.class();
        let is_usable = |node: &&DataNode| {
            sites.site_of(node.node) == Some(site)
                && node.state.takes_blocks()
                && node.capacity.free >= u64::from(block.len)
        };
        let server = |node: &DataNode| self.data.get(map, node);
        let mut servers =
            Vec::from_iter(map.members(group).take(map.width(class)).filter(is_usable).map(server));
        if servers.is_empty() && class.code().is_none() {
            let others = Quorum::candidates(map, class).filter(is_usable).map(server);
            servers.extend(others.min_by_key(|other| (other.is_full(), other.is_avoided())));
        }
        UploadTarget {
            map: map.clone(),
            // The copy needs this site and no other.
            sites: Some(Arc::new(Sites { state: SiteState::Only(site), ..sites.clone() })),
            own_site: self.connection.own_site(),
            quorum: Quorum { server_count: class.needed(), spans_domains: false },
            group,
            lag: servers.iter().map(|server| server.lag(&self.connection)).max().unwrap_or_default(),
            servers,
            spare: Vec::new(),
            ran_out: 0,
            may_chunk: false,
        }
    }

    async fn copy_into(
        &self,
        site: Site,
        session: &Session,
        block: BlockRef,
        target: UploadTarget,
    ) -> Result<(), ClientError> {
        let began = runtime::now();
        let deadline = self.connection.deadline();
        let mut last =
            format!("a site lacks block {}, and too few of its data servers are up and have room", block.id);
        if target.servers.len() >= target.quorum.server_count {
            self.connection.may_store(session, deadline).await?;
            let read = exempt(self.read_block(&block, 0, block.len, deadline)).await;
            let bytes =
                read.map_err(|unread| ClientError::BlockLost { block: block.id, tried: unread.tried })?;
            let shipment = Shipment::new(&target, block, bytes, &self.flows).await?;
            let attempt = self.store_while_required(&target, &shipment, deadline).await;
            if target.is_met(&attempt, &[]) {
                session.gaps.lock()[site.index()].fill(block.id.index);
                return Ok(());
            }
            last = attempt.last_error.unwrap_or(last);
        }
        Err(ClientError::NotDurable { after: began.elapsed(), last })
    }
}

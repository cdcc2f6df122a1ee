//! Gives a second failure domain the blocks that were stored while only one was up.
//!
//! A long write publishes its blocks late. A domain that has returned meanwhile knows nothing of them, so the
//! cluster is healthy, and the writer is about to be told that its bytes are durable.
//! So the client looks at the domains before and after the commit. A domain that returns even later compares
//! its blocks, and finds these.
//! Holds: an update costs nothing more unless this client has such unpublished blocks.
//! Not here: a cluster with sites (`waivers`).

use std::time::Duration;

use futures::future::BoxFuture;

use super::attempt::{Shipment, UploadTarget, store};
use super::transfers::Transfers;
use crate::connection::limits::exempt;
use crate::connection::metadata::session::Session;
use crate::error::ClientError;
use crate::placement::{Quorum, has_spread_groups, spans_domains};
use crate::runtime::{self, Instant};
use crate::types::{BlockRef, DomainLabel, Extent, ExtentSource, NodeId, NodeState};

/// The pause after a failed attempt.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the reply to a commit waits for copies. Data servers ask for new blocks every second, so by then
/// the health reports those that they lack.
const SETTLE_MAX: Duration = Duration::from_secs(3);

impl Transfers {
    /// How long an upload waits for the newest map. Uploads go on while the metadata servers are away.
    const REFRESH_MAX: Duration = Duration::from_secs(1);

    /// Looks at a block that has met the quorum of `target` on the servers `stored`. False if they lie in one
    /// domain only because the map was outdated.
    pub(super) async fn accept(&self, block: BlockRef, target: &UploadTarget, stored: &[NodeId]) -> bool {
        let UploadTarget { map, quorum, .. } = target;
        if target.sites.is_some()
            || quorum.spans_domains
            || quorum.server_count == 1
            || block.code().is_some()
        {
            return true;
        }
        let has_others = spans_domains(map.data.values().filter(|s| s.state != NodeState::Removed));
        let home = stored.first().and_then(|node| map.data.get(node));
        let Some(home) = home else { return true };
        if !has_others {
            return true;
        }
        if let Ok(newest) = self.connection.refresh_map(runtime::now() + Self::REFRESH_MAX).await
            && !Quorum::of(&newest, block.group.class(), quorum.server_count)
                .is_met(&newest, stored.iter().copied())
        {
            return false;
        }
        self.note_lone(block, &home.domain);
        true
    }

    /// Looks at a block that a data server has composed on `keepers`.
    pub(super) fn note_if_lone(&self, block: BlockRef, keepers: &[NodeId]) {
        let (map, sites) = self.connection.map_and_sites();
        let mut servers = keepers.iter().filter_map(|node| map.data.get(node));
        if sites.is_none()
            && block.code().is_none()
            && keepers.len() > 1
            && !spans_domains(servers.clone())
            && has_spread_groups(&map, block.group.class())
            && let Some(home) = servers.next()
        {
            self.note_lone(block, &home.domain);
        }
    }

    fn note_lone(&self, block: BlockRef, home: &DomainLabel) {
        let mut lone = self.lone.lock();
        // The unpublished blocks of a session end with it.
        while lone.first_key_value().is_some_and(|(first, _)| first.session < block.id.session) {
            lone.pop_first();
        }
        lone.insert(block.id, home.clone());
    }

    /// The lone blocks that `extents` refer to.
    pub(crate) fn lone_blocks_in(&self, extents: &[Extent]) -> Vec<BlockRef> {
        let blocks = extents.iter().filter_map(|extent| match extent.source {
            ExtentSource::Block { block, .. } => Some(block),
            ExtentSource::Inline(_) | ExtentSource::Zero => None,
        });
        blocks.filter(|block| self.lone.lock().contains_key(&block.id)).collect()
    }

    /// Copies lone blocks that are about to be published into another domain, if one is up now. Without a
    /// `deadline`, it fails only if the session ends or a block is lost.
    pub(crate) fn spread_lone_blocks<'a>(
        &'a self,
        session: &'a Session,
        blocks: &'a [BlockRef],
        deadline: Option<Instant>,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        self.spread_all(session, blocks, false, deadline)
    }

    /// The same for a block that a batch or a resend is about to publish. After an error, the block must not
    /// be published.
    pub(crate) async fn spread_packed_block(
        &self,
        session: &Session,
        block: BlockRef,
        patience: Duration,
    ) -> Result<BlockRef, ClientError> {
        let deadline = Some(runtime::now() + patience);
        // The permit need not be kept: a waiver is returned only when the steps in the log are durable.
        self.permit(session, &[block], deadline).await?;
        let spread = self.spread_lone_blocks(session, &[block], deadline).await;
        if spread.is_err() {
            self.lone.lock().remove(&block.id);
        }
        spread.map(|()| block)
    }

    /// Call this between the commit that publishes `blocks` and its acknowledgement. It copies the lone ones
    /// into a domain that has returned while the commit was on its way.
    pub(crate) async fn settle_lone_blocks(&self, session: &Session, blocks: &[BlockRef]) {
        if !blocks.iter().any(|block| self.lone.lock().contains_key(&block.id)) {
            return;
        }
        // The reply has shown the epoch of the commit.
        let is_map_new = self.connection.map().epoch >= self.connection.newest_epoch();
        let spread = runtime::timeout(SETTLE_MAX, self.spread_all(session, blocks, is_map_new, None)).await;
        if !matches!(spread, Ok(Ok(()))) {
            logs::warn!(
                ?spread,
                "new blocks stay in one failure domain until the data servers have copied them"
            );
        }
        for block in blocks {
            self.lone.lock().remove(&block.id);
        }
    }

    fn spread_all<'a>(
        &'a self,
        session: &'a Session,
        blocks: &'a [BlockRef],
        mut is_map_new: bool,
        deadline: Option<Instant>,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            for &block in blocks {
                let Some(domain) = self.lone.lock().get(&block.id).cloned() else { continue };
                let mut failed_count = 0;
                let read_until = self.connection.deadline();
                while let Err(error) = self.spread(session, block, &domain, is_map_new, failed_count).await {
                    self.connection.check_open()?;
                    session.require_live()?;
                    let is_lost = matches!(error, ClientError::BlockLost { .. });
                    if deadline.or(is_lost.then_some(read_until)).is_some_and(|end| runtime::now() >= end) {
                        return Err(error);
                    }
                    is_map_new = false;
                    failed_count += 1;
                    runtime::sleep(PAUSE).await;
                }
                is_map_new = true;
            }
            Ok(())
        })
    }

    /// One attempt to store `block` outside the domain `home`. If no other domain is up and has room, it
    /// succeeds and the block stays lone: the write was accepted already, and the health is not `ok`.
    async fn spread(
        &self,
        session: &Session,
        block: BlockRef,
        home: &DomainLabel,
        is_map_new: bool,
        ran_out: u32,
    ) -> Result<(), ClientError> {
        let began = runtime::now();
        let deadline = self.connection.deadline();
        let map =
            if is_map_new { self.connection.map() } else { self.connection.refresh_map(deadline).await? };
        let best = Quorum::candidates(&map, block.group.class())
            .filter(|node| node.domain != *home && node.capacity.free >= u64::from(block.len))
            .map(|node| self.data.get(&map, node))
            .filter(|server| !server.is_full())
            .min_by_key(|server| {
                (server.is_avoided(), map.members(block.group).all(|member| member.node != server.node))
            });
        let Some(server) = best else { return Ok(()) };
        self.connection.may_store(session, deadline).await?;
        let read = exempt(self.read_block(&block, 0, block.len, deadline)).await;
        let bytes = read.map_err(|unread| ClientError::BlockLost { block: block.id, tried: unread.tried })?;
        let target = UploadTarget {
            map,
            sites: None,
            own_site: None,
            quorum: Quorum { server_count: 1, spans_domains: false },
            group: block.group,
            lag: server.lag(&self.connection),
            servers: vec![server],
            spare: Vec::new(),
            ran_out,
            may_chunk: false,
        };
        let shipment = Shipment::new(&target, block, bytes, &self.flows).await?;
        let attempt = store(&target, &shipment, deadline).await;
        if let Some(last) = attempt.last_error {
            return Err(ClientError::NotDurable { after: began.elapsed(), last });
        }
        self.lone.lock().remove(&block.id);
        Ok(())
    }
}

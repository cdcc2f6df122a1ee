//! Gives a second failure domain the blocks that were stored while only one was up.
//!
//! A long write publishes its blocks late. A domain that has returned meanwhile knows nothing of them, so the
//! cluster is healthy, and the writer is about to be told that its bytes are durable.
//! Holds: an update costs nothing more unless this client has such unpublished blocks.
//! Not here: published blocks, which the data servers fetch themselves.

use std::time::Duration;

use futures::future::BoxFuture;

use super::attempt::{Shipment, Target, store};
use super::transfers::Transfers;
use crate::connection::metadata::session::Session;
use crate::error::ClientError;
use crate::placement::{Quorum, spans_domains};
use crate::runtime::{self, Instant};
use crate::types::{BlockRef, DomainLabel, ExtentSource, NodeId, NodeState, Update};

/// The pause after a failed attempt.
const PAUSE: Duration = Duration::from_millis(100);

impl Transfers {
    /// How long an upload waits for the newest map. Uploads go on while the metadata servers are away.
    const REFRESH_MAX: Duration = Duration::from_secs(1);

    /// Looks at a block that has met the quorum of `target` on the servers `stored`. False if they lie in one
    /// domain only because the map was outdated.
    pub(super) async fn accept(&self, block: BlockRef, target: &Target, stored: &[NodeId]) -> bool {
        let Target { map, quorum, .. } = target;
        if quorum.spans_domains || quorum.server_count == 1 || block.code().is_some() {
            return true;
        }
        let has_others = spans_domains(map.data.values().filter(|s| s.state != NodeState::Removed));
        let home = stored.first().and_then(|node| map.data.get(node));
        let Some(home) = home.filter(|_| has_others) else { return true };
        if let Ok(newest) = self.connection.refresh_map(runtime::now() + Self::REFRESH_MAX).await
            && !Quorum::of(&newest, block.group.class(), quorum.server_count)
                .is_met(&newest, stored.iter().copied())
        {
            return false;
        }
        let mut lone = self.lone.lock();
        // The unpublished blocks of a session end with it.
        while lone.first_key_value().is_some_and(|(first, _)| first.session < block.id.session) {
            lone.pop_first();
        }
        lone.insert(block.id, home.domain.clone());
        true
    }

    pub(crate) fn has_lone_blocks(&self) -> bool {
        !self.lone.lock().is_empty()
    }

    /// Copies the lone blocks that `update` publishes into another domain, if one is up now. Without a
    /// `deadline`, it fails only if the session ends or a block is lost.
    pub(crate) fn spread_lone_blocks<'a>(
        &'a self,
        session: &'a Session,
        update: &'a Update,
        deadline: Option<Instant>,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        let blocks = update.describe().payload.extents().iter().filter_map(|extent| match extent.source {
            ExtentSource::Block { block, .. } => Some(block),
            ExtentSource::Inline(_) | ExtentSource::Zero => None,
        });
        self.spread_all(session, blocks.collect(), deadline)
    }

    /// The same for a block that a batch or a resend is about to publish. After an error, the block must not
    /// be published.
    pub(crate) async fn spread_packed_block(
        &self,
        session: &Session,
        block: BlockRef,
        patience: Duration,
    ) -> Result<BlockRef, ClientError> {
        let spread = self.spread_all(session, vec![block], Some(runtime::now() + patience)).await;
        self.lone.lock().remove(&block.id);
        spread.map(|()| block)
    }

    fn spread_all<'a>(
        &'a self,
        session: &'a Session,
        blocks: Vec<BlockRef>,
        deadline: Option<Instant>,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            let mut is_map_new = false;
            for block in blocks {
                let Some(domain) = self.lone.lock().get(&block.id).cloned() else { continue };
                let (mut failed_count, read_until) = (0, self.connection.deadline());
                while let Err(error) = self.spread(session, block, &domain, is_map_new, failed_count).await {
                    self.connection.check_open()?;
                    session.require_live()?;
                    let is_lost = matches!(error, ClientError::BlockLost { .. });
                    if deadline.or(is_lost.then_some(read_until)).is_some_and(|end| runtime::now() >= end) {
                        return Err(error);
                    }
                    (is_map_new, failed_count) = (false, failed_count + 1);
                    runtime::sleep(PAUSE).await;
                }
                is_map_new = true;
                self.lone.lock().remove(&block.id);
            }
            Ok(())
        })
    }

    /// One attempt to store `block` outside the domain `home`. It succeeds without a copy if no other domain
    /// is up and has room: the write was accepted already, and the health reports the missing replicas.
    async fn spread(
        &self,
        session: &Session,
        block: BlockRef,
        home: &DomainLabel,
        is_map_new: bool,
        ran_out: u32,
    ) -> Result<(), ClientError> {
        let (began, deadline) = (runtime::now(), self.connection.deadline());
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
        let read = self.read_block(&block, 0, block.len, deadline).await;
        let bytes = read.map_err(|unread| ClientError::BlockLost { block: block.id, tried: unread.tried })?;
        let target = Target {
            map,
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
        attempt
            .last_error
            .map_or(Ok(()), |last| Err(ClientError::NotDurable { after: began.elapsed(), last }))
    }
}

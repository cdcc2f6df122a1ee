//! Answers data servers about the history of the state, and takes the blocks of failed uploads from clients.

use super::Service;
use crate::data_servers::{DataServers, bounded};
use crate::namespace::{self, Op};
use crate::runtime::Instant;
use crate::types::{BlockId, BlockRef, LogIndex, NodeId, Unreferenced};
use crate::wire::RpcError;
use crate::wire::history::{HistoryReply, Mark};
use crate::wire::message::{BLOCKS_MAX, MetaReply};

/// Maximum number of published blocks in one answer: more than a data server stores in a second.
const PUBLISHED_MAX: usize = 4 * BLOCKS_MAX;

impl Service {
    /// What answers a question about the blocks `named`, once this server has the newest state.
    pub(super) async fn newest_blocks(
        &self,
        named: &[BlockId],
        deadline: Instant,
    ) -> Result<&DataServers, RpcError> {
        bounded(named)?;
        self.linearize(deadline).await?;
        Ok(&self.data_servers)
    }

    pub(super) async fn mark(&self, node: NodeId, deadline: Instant) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        let cluster = self.cluster().ok_or(RpcError::NoLeader)?;
        self.reader.read_at(|index, view, _| {
            let signature = namespace::signature(view, node)?;
            Ok(MetaReply::History(HistoryReply::Mark(Mark { cluster, index, signature })))
        })
    }

    pub(super) fn tell_level(&self) -> Result<MetaReply, RpcError> {
        self.reader.read_at(|_, view, _| Ok(MetaReply::Level(namespace::level(view)?.0)))
    }

    pub(super) async fn published(
        &self,
        node: NodeId,
        after: LogIndex,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        let (blocks, until, map) = self.reader.read_at(|at, view, epoch| {
            let map = self.reader.map_of(view, epoch)?;
            Ok((self.state.published().since(after, at, view)?, at, map))
        })?;
        let is_its =
            |block: &BlockRef| map.groups.get(&block.group).is_some_and(|g| g.members.contains(&node));
        let blocks = blocks.map(|all| Vec::from_iter(all.into_iter().filter(is_its)));
        let blocks = blocks.filter(|blocks| blocks.len() <= PUBLISHED_MAX);
        Ok(MetaReply::History(HistoryReply::Published { blocks, until }))
    }

    pub(super) async fn abandon(&self, blocks: Vec<Unreferenced>) -> Result<MetaReply, RpcError> {
        if blocks.len() > BLOCKS_MAX {
            return Err(RpcError::Refused {
                reason: format!("more than {BLOCKS_MAX} blocks in one request"),
            });
        }
        self.commit_or_refuse(Op::Abandon(blocks)).await
    }

    pub(super) async fn sign(&self, node: NodeId, from: u64, to: u64) -> Result<MetaReply, RpcError> {
        self.commit_or_refuse(Op::Sign { node, from, to }).await
    }

    async fn commit_or_refuse(&self, op: Op) -> Result<MetaReply, RpcError> {
        Ok(self.proposer.submit(op).await?.map_or_else(MetaReply::Refused, |_| MetaReply::Done))
    }
}

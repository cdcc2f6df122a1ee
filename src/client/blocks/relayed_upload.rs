//! Brings a block to several members in another site, and sends it across the link only once.
//!
//! One member, the head, gets the bytes, passes them on, and answers for all (`data/relay`).
//! Not here: the members that its answer does not name. `attempt` sends them the block directly.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::data_servers::{DataServer, Leaving, MOVING_MAX};
use crate::runtime;
use crate::types::{BlockRef, NodeId};
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::relay::{Keeper, Relay};

/// One block on its way to the members in one site.
pub(super) struct RelayedUpload {
    head: Arc<DataServer>,
    order: Relay,
    /// For each keeper, the progress of the bytes towards the head.
    progress: Vec<Mutex<Leaving>>,
    stored: OnceCell<Vec<NodeId>>,
}

impl RelayedUpload {
    /// `None` if fewer than two of `servers` are `members` of the block's group.
    pub(super) fn new(block: BlockRef, members: &[NodeId], servers: &[Arc<DataServer>]) -> Option<Self> {
        let keeper = |server: &Arc<DataServer>| {
            let position = members.iter().position(|member| *member == server.node)?;
            Some(Keeper { node: server.node, position: u8::try_from(position).ok()? })
        };
        let keepers = servers.iter().map(keeper).collect::<Option<Vec<_>>>().filter(|all| all.len() > 1)?;
        let head = servers.iter().min_by_key(|server| (server.is_avoided(), runtime::random_u64()))?.clone();
        let progress = keepers.iter().map(|_| Mutex::new(Leaving::new(head.clone()))).collect();
        Some(Self {
            head,
            order: Relay { block, keepers, may_borrow: false },
            progress,
            stored: OnceCell::new(),
        })
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.order.keepers.iter().position(|keeper| keeper.node == node)
    }

    pub(super) fn serves(&self, node: NodeId) -> bool {
        self.index_of(node).is_some()
    }

    /// True once `node` has stored the block. The first call sends it.
    pub(super) async fn put(&self, node: NodeId, bytes: Bytes) -> bool {
        self.stored.get_or_init(|| self.send(bytes)).await.contains(&node)
    }

    async fn send(&self, bytes: Bytes) -> Vec<NodeId> {
        let request = DataRequest::Relay(Box::new(self.order.clone()));
        match self.head.call(&request, bytes, MOVING_MAX).await.map(|answer| answer.reply) {
            Ok(DataReply::Relayed(stored)) => stored,
            answer => {
                logs::debug!(block = %self.order.block.id, ?answer, "a relay failed: sending the block to each member");
                Vec::new()
            }
        }
    }

    /// See [`Leaving::is_coming`]. `None` unless `node` waits for this relay.
    pub(super) fn is_coming(&self, node: NodeId, pause: Duration) -> Option<bool> {
        let index = self.index_of(node)?;
        if self.stored.initialized() {
            return None;
        }
        Some(self.progress[index].lock().is_coming(pause))
    }
}

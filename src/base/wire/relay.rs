//! The order to a data server to store a block on several members in its site, so that the bytes cross the
//! link between the sites only once.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::types::{BlockRef, NodeId};

/// No group has more members in one site.
const KEEPERS_MAX: usize = 16;

/// A whole block, whose bytes are the payload, and the servers that shall keep a replica or shard of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    pub block: BlockRef,
    /// The server that gets the request is one of them.
    pub keepers: Vec<Keeper>,
    /// The keepers may use a part of their reserves. It counts only if a data server asks.
    pub may_borrow: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keeper {
    pub node: NodeId,
    /// Its position in the group, which is the number of its shard if the block is coded.
    pub position: u8,
}

impl Relay {
    /// True if the payload has the length of the block, and the keepers are few and distinct.
    #[must_use]
    pub fn is_valid(&self, payload_len: usize) -> bool {
        let count = self.keepers.len();
        payload_len > 0
            && payload_len == self.block.len as usize
            && self.block.id.shard_number().is_none()
            && count <= KEEPERS_MAX
            && BTreeSet::from_iter(self.keepers.iter().map(|keeper| keeper.node)).len() == count
    }
}

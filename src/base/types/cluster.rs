//! The cluster map: the nodes with their addresses and states, and the groups that they form.
//!
//! Replicated state, small enough for each client to hold: it grows with servers and groups, not with files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{BlockRef, ClusterId, Epoch, GroupId, NodeId, StorageClass, Timestamp};

/// Address of a node: `host:port`. A name is resolved at every connect, because a container may come back
/// with another address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeAddress(pub String);

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Failure domain: a label (a host, a rack). The replicas of a block are kept in different domains if the
/// cluster has enough of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DomainLabel(pub String);

/// Space of a data server, in bytes, over all its directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Total size of its directories; mirrored copies count once.
    pub total: u64,
    /// Room for new blocks.
    pub free: u64,
    /// Blocks stored.
    pub block_count: u64,
}

/// Load of a data server at its last heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// Requests in flight now.
    pub in_flight: u32,
    /// Bytes read per second.
    pub read_rate: u64,
    /// Bytes written per second.
    pub write_rate: u64,
    /// True if the server has compared its stored blocks with all those that it should hold. Only a
    /// comparison after the server's last absence counts.
    pub compared: bool,
    /// The number of blocks that the server lacks, among those that it has checked so far.
    pub lacking: u64,
}

/// State of a data server, as the cluster sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NodeState {
    /// Its heartbeats arrive.
    Up,
    /// Some heartbeats were missed: new blocks avoid its groups, and reads try it last.
    Suspect,
    /// Many heartbeats were missed: it is not used until it registers again.
    #[default]
    Down,
    /// An operator is emptying it; blocks are still read from it.
    Draining,
    /// Gone for good; its id is never used again.
    Removed,
}

impl NodeState {
    /// True if it may take new blocks.
    #[must_use]
    pub const fn takes_blocks(self) -> bool {
        matches!(self, Self::Up)
    }

    /// True if its heartbeats arrive.
    #[must_use]
    pub const fn answers(self) -> bool {
        matches!(self, Self::Up | Self::Draining)
    }
}

/// A data server in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataNode {
    /// Identity.
    pub node: NodeId,
    /// Name for people.
    pub name: String,
    /// Where it serves blocks.
    pub address: NodeAddress,
    /// Where it serves its status over HTTP.
    pub http: NodeAddress,
    /// Failure domain.
    pub domain: DomainLabel,
    /// Its space, as last committed: heartbeats are committed only when something has changed.
    pub capacity: Capacity,
    /// Its state, as the cluster sees it.
    pub state: NodeState,
    /// When `state` last changed.
    pub since: Timestamp,
}

/// A metadata server in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaNode {
    /// Identity: its raft id.
    pub node: NodeId,
    /// Name for people.
    pub name: String,
    /// Where it serves clients and data servers.
    pub address: NodeAddress,
    /// Where it serves its status over HTTP.
    pub http: NodeAddress,
}

/// A set of data servers that hold the replicas or shards of the same blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Identity.
    pub group: GroupId,
    /// Its members: as many stayers as its class asks for, and after them the leavers of a move. In a coded
    /// group, a stayer's index in this list is the number of the shard that the stayer keeps.
    pub members: Vec<NodeId>,
}

impl Group {
    /// Maximum number of members: enough for each stayer to be replaced twice before a move ends.
    pub const MEMBERS_MAX: usize = 16;
}

/// How the data of a file is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Replicas of each block.
    pub replica_count: u8,
    /// The write rule: if not all members of the group answer, this many replicas must be durable before a
    /// write is acknowledged. (If all answer, all replicas are durable.)
    pub durable_min: u8,
    /// Length of a full block, in bytes.
    pub block_len: u32,
}

impl Layout {
    /// Maximum number of replicas of a block.
    pub const REPLICAS_MAX: u8 = 5;
}

impl Default for Layout {
    fn default() -> Self {
        Self { replica_count: 3, durable_min: 2, block_len: super::BLOCK_LEN_MAX }
    }
}

/// The cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The cluster that the map describes.
    pub cluster: ClusterId,
    /// Grows by one with every change of the map, except a change of a server's space.
    pub epoch: Epoch,
    /// The layout of new files.
    pub layout: Layout,
    /// Metadata servers.
    pub meta: BTreeMap<NodeId, MetaNode>,
    /// Data servers.
    pub data: BTreeMap<NodeId, DataNode>,
    /// Groups.
    pub groups: BTreeMap<GroupId, Group>,
}

impl ClusterMap {
    /// The members of `group` that are in the map, in the group's order.
    pub fn members(&self, group: GroupId) -> impl Iterator<Item = &DataNode> {
        self.groups.get(&group).into_iter().flat_map(|g| &g.members).filter_map(|id| self.data.get(id))
    }

    /// The members of `group` that stay in it. The other members leave once the stayers have all its blocks.
    #[must_use]
    pub fn stayers<'g>(&self, group: &'g Group) -> &'g [NodeId] {
        &group.members[..group.members.len().min(self.width(group.group.class()))]
    }

    /// The number of servers that keep a block of `class`.
    #[must_use]
    pub fn width(&self, class: StorageClass) -> usize {
        class.width().unwrap_or(self.layout.replica_count).max(1).into()
    }

    /// The groups of one class.
    pub fn groups_of(&self, class: StorageClass) -> impl DoubleEndedIterator<Item = &Group> + Clone {
        self.groups.range(class.group_ids()).map(|(_, group)| group)
    }

    /// The default class, and the classes that have groups.
    #[must_use]
    pub fn classes(&self) -> BTreeSet<StorageClass> {
        let all = (0..=u8::MAX).filter_map(|byte| StorageClass::try_from(byte).ok());
        all.filter(|class| *class == StorageClass::DEFAULT || self.groups_of(*class).next().is_some())
            .collect()
    }

    /// True once a directory has been given the fast tier.
    #[must_use]
    pub fn has_fast_groups(&self) -> bool {
        (1..).map_while(StorageClass::fast).any(|class| self.groups_of(class).next().is_some())
    }

    /// The stayer that keeps a shard.
    #[must_use]
    pub fn keeper(&self, shard: &BlockRef) -> Option<&DataNode> {
        let stayers = self.stayers(self.groups.get(&shard.group)?);
        self.data.get(stayers.get(usize::from(shard.id.shard_number()?))?)
    }

    /// What `node` stores for a block: the block itself or, if the block is coded, one shard. `None` if the
    /// block is coded and `node` keeps none of its shards.
    #[must_use]
    pub fn share(&self, block: BlockRef, node: NodeId) -> Option<BlockRef> {
        if block.code().is_none() {
            return Some(block);
        }
        block.shards().nth(self.groups.get(&block.group)?.members.iter().position(|member| *member == node)?)
    }

    /// The data servers that are members of at least one group.
    #[must_use]
    pub fn grouped(&self) -> BTreeSet<NodeId> {
        self.groups.values().flat_map(|group| &group.members).copied().collect()
    }

    /// True if the map has a metadata server at `address`.
    pub fn has_meta_at(&self, address: &NodeAddress) -> bool {
        self.meta.values().any(|meta| meta.address == *address)
    }

    /// True if the metadata server `node` has left the cluster. Always false for a map without metadata
    /// servers, which is too old to tell.
    pub fn has_left(&self, node: NodeId) -> bool {
        !self.meta.is_empty() && !self.meta.contains_key(&node)
    }
}

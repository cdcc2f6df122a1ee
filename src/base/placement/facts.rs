//! To plan moves, the leader needs some facts that the cluster map lacks. These facts tell which servers must
//! leave a group, and how much the servers can hold.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{
    ClusterMap, DomainLabel, GroupId, Job, NodeId, Orders, Storage, StorageClass, Tier, fitting,
};

/// The fullness of a server without free space.
pub(super) const FULL: u64 = 1_000_000;
/// Servers whose fullness differs by more than this, 4 %, are rebalanced.
pub(super) const GAP_MAX: u64 = FULL / 25;

/// The space of a data server, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// All space.
    pub total: u64,
    /// Room for new blocks.
    pub free: u64,
    /// Bytes of the stored blocks.
    pub stored: u64,
}

impl Space {
    /// The space that blocks can use. It may be less than `total`, because other programs may use the same
    /// disks.
    #[must_use]
    pub fn usable(self) -> u64 {
        self.free.saturating_add(self.stored).min(self.total)
    }

    /// The fraction of the total space that `len` bytes take, in millionths.
    pub(super) fn share(self, len: u64) -> u64 {
        u64::try_from(u128::from(len) * u128::from(FULL) / u128::from(self.total.max(1))).unwrap_or(u64::MAX)
    }

    /// How full the server would be if it stored `len` bytes of blocks, in millionths. The space that other
    /// programs use counts as full.
    pub(super) fn fullness(self, len: u64) -> u64 {
        self.share((self.total - self.usable()).saturating_add(len))
    }
}

/// The size of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of blocks in the group.
    pub block_count: u64,
    /// The bytes that each stayer stores for the blocks of the group.
    pub len: u64,
}

/// The input of a plan, in addition to the cluster map.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// What operators have ordered.
    pub orders: Orders,
    /// The servers that can be given groups: they are up, and report their progress.
    pub takers: BTreeMap<NodeId, Space>,
    /// The servers of the fast tier.
    pub fast: BTreeSet<NodeId>,
    /// Servers that have been away for too long.
    pub lost: BTreeSet<NodeId>,
    /// Stayers that have lacked blocks of a group for too long, because they have no room.
    pub cramped: BTreeSet<(GroupId, NodeId)>,
    /// Groups in which a new stayer is still fetching the blocks.
    pub copying: BTreeSet<GroupId>,
    /// The sizes of the groups that have blocks.
    pub sizes: BTreeMap<GroupId, Size>,
}

impl Facts {
    /// The size of a group.
    #[must_use]
    pub fn size(&self, group: GroupId) -> Size {
        self.sizes.get(&group).copied().unwrap_or_default()
    }

    /// The job that takes `node` out of `group`; none if the server may stay.
    pub(super) fn evicts(&self, group: GroupId, node: NodeId) -> Option<Job> {
        if self.lost.contains(&node) || self.cramped.contains(&(group, node)) {
            return Some(Job::Repair);
        }
        (self.orders.drains.contains_key(&node) || !self.may_keep(group, node)).then_some(Job::Drain)
    }

    /// The total bytes of all blocks of `class`, counting one replica or one shard of each block.
    #[must_use]
    pub fn total_len(&self, class: StorageClass) -> u64 {
        self.sizes.range(class.group_ids()).map(|(_, size)| size.len).sum()
    }

    /// How many bytes of blocks of `tier` fit on the `takers` if each block has `replica_count` replicas.
    #[must_use]
    pub fn room(&self, tier: Tier, replica_count: u8) -> u64 {
        let takers = self.takers.iter().filter(|(node, _)| self.tier(**node) <= tier);
        let places = takers.map(|(_, space)| Storage { room: space.usable(), each_max: 1 });
        fitting(&places.collect::<Vec<_>>(), replica_count.into())
    }
}

/// How many of `nodes` each failure domain has.
pub(super) fn by_domain<'m, 'n>(
    map: &'m ClusterMap,
    nodes: impl IntoIterator<Item = &'n NodeId>,
) -> BTreeMap<&'m DomainLabel, usize> {
    let mut counts = BTreeMap::new();
    for server in nodes.into_iter().filter_map(|node| map.data.get(node)) {
        *counts.entry(&server.domain).or_default() += 1;
    }
    counts
}

/// The number of different failure domains of `nodes`.
pub fn domain_count<'n>(map: &ClusterMap, nodes: impl IntoIterator<Item = &'n NodeId>) -> usize {
    by_domain(map, nodes).len()
}

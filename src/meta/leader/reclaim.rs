//! A table that says, for each block in the reclaim queue, which members of its group have deleted their
//! replicas.
//!
//! A block leaves the queue when all members have deleted it. The table is volatile: under a new leader the
//! members find the block in the queue again, have nothing to delete, and report that.
//! Holds: only useful reports are remembered. A report is forgotten if its block has left the queue, or if a
//! member of the block's group is down; the other members report again when that member is back. If these
//! reports were kept, they would fill the table, and no other block could leave the queue.

use std::collections::{BTreeMap, BTreeSet};

use super::gone_since;
use crate::types::{BlockId, ClusterMap, NodeId, NodeState, Unreferenced};

/// Maximum number of blocks remembered. A report that does not fit is dropped; the block stays in the queue,
/// so its data servers report it again.
const BLOCKS_MAX: usize = 64 << 10;

#[derive(Default)]
pub(super) struct ReclaimTable {
    deleted: BTreeMap<BlockId, BTreeSet<NodeId>>,
    cursor: Option<BlockId>,
}

impl ReclaimTable {
    /// Where the next page of the queue begins.
    pub(super) fn cursor(&self) -> Option<BlockId> {
        self.cursor
    }

    /// Notes that a data server no longer has replicas of `blocks`.
    pub(super) fn deleted(&mut self, node: NodeId, blocks: &[BlockId]) {
        for block in blocks {
            if self.deleted.len() < BLOCKS_MAX || self.deleted.contains_key(block) {
                self.deleted.entry(*block).or_default().insert(node);
            }
        }
    }

    /// Takes in the next page of the reclaim queue. Returns the blocks that all members of their group have
    /// deleted.
    pub(super) fn observe(
        &mut self,
        page: &[Unreferenced],
        page_max: usize,
        map: &ClusterMap,
    ) -> Vec<BlockId> {
        let end = if page.len() >= page_max { page.last().map(|u| u.block) } else { None };
        let begin = std::mem::replace(&mut self.cursor, end);
        for block in gone_since(&self.deleted, (begin, end), page.iter().map(|entry| entry.block)) {
            self.deleted.remove(&block);
        }
        let mut done = Vec::new();
        for entry in page {
            let Some(deleted) = self.deleted.get(&entry.block) else { continue };
            let keepers = || map.members(entry.group).filter(|n| n.state != NodeState::Removed);
            if keepers().all(|n| deleted.contains(&n.node)) {
                self.deleted.remove(&entry.block);
                done.push(entry.block);
            } else if keepers().any(|n| n.state == NodeState::Down) {
                self.deleted.remove(&entry.block);
            }
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Capacity, DataNode, DomainLabel, Group, GroupId, NodeAddress, SessionId, Timestamp};

    fn map() -> ClusterMap {
        let mut map = ClusterMap::default();
        for id in [101, 102] {
            let data = DataNode {
                node: NodeId(id),
                name: format!("data-{id}"),
                address: NodeAddress::default(),
                http: NodeAddress::default(),
                domain: DomainLabel::default(),
                capacity: Capacity::default(),
                state: NodeState::Up,
                since: Timestamp(0),
            };
            map.data.insert(NodeId(id), data);
        }
        let group = Group { group: GroupId(1), members: vec![NodeId(101), NodeId(102)] };
        map.groups.insert(GroupId(1), group);
        map
    }

    #[test]
    fn a_block_leaves_the_queue_when_every_member_has_deleted_it() {
        let mut table = ReclaimTable::default();
        let block = BlockId { session: SessionId(4), index: 7 };
        let page = [Unreferenced { block, group: GroupId(1) }];
        assert!(table.observe(&page, 8, &map()).is_empty());
        table.deleted(NodeId(101), &[block]);
        assert!(table.observe(&page, 8, &map()).is_empty());
        table.deleted(NodeId(102), &[block]);
        assert_eq!(table.observe(&page, 8, &map()), [block]);
    }

    /// Useless reports are forgotten. Otherwise they fill the table, and no block leaves
    /// the queue under that leader.
    #[test]
    fn useless_reports_are_forgotten() {
        let mut table = ReclaimTable::default();
        let block = |index| BlockId { session: SessionId(4), index };
        let entry = |index| Unreferenced { block: block(index), group: GroupId(1) };
        // Blocks 1 and 9 have left the queue. The first page shows that for block 1,
        // the next one for block 9.
        table.deleted(NodeId(101), &[block(1), block(2), block(9)]);
        assert!(table.observe(&[entry(2), entry(3)], 2, &map()).is_empty());
        assert_eq!(table.deleted.keys().copied().collect::<Vec<_>>(), [block(2), block(9)]);
        assert!(table.observe(&[], 2, &map()).is_empty());
        assert_eq!(table.deleted.keys().copied().collect::<Vec<_>>(), [block(2)]);
        // A member is down, and will not report for a while.
        let mut map = map();
        map.data.get_mut(&NodeId(102)).unwrap().state = NodeState::Down;
        assert!(table.observe(&[entry(2)], 2, &map).is_empty());
        assert!(table.deleted.is_empty());
    }
}

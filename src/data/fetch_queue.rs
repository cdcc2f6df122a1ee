//! The blocks that `catch_up` has counted, in the order in which it fetches them.
//!
//! Holds: the groups that can lose the fewest servers come first. Groups in equal danger take turns, so that
//! all their members send. A full queue keeps the most urgent blocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::types::{BlockRef, ClusterMap, GroupId, NodeId};

/// How many more servers a block of `group` that `node` lacks can lose. `None` if it has lost too many.
pub(super) fn spare_count(map: &ClusterMap, node: NodeId, group: GroupId) -> Option<usize> {
    let others = map.members(group).filter(|member| member.node != node && member.state.answers()).count();
    // Each leaver stands for a new member that may have nothing yet, and `node` is most likely one of them.
    let new_count = map.members(group).count().saturating_sub(map.width(group.class()) + 1);
    Some(others.checked_sub(group.class().needed())?.saturating_sub(new_count))
}

/// True unless `map` shows that `node` need not keep the blocks of `group`.
pub(super) fn is_stayer(map: &ClusterMap, node: NodeId, group: GroupId) -> bool {
    map.groups.get(&group).is_none_or(|group| map.stayers(group).contains(&node))
}

/// Lower ranks come first.
type Rank = usize;

pub(super) struct FetchQueue {
    node: NodeId,
    /// The map that the ranks are from.
    map: Arc<ClusterMap>,
    groups: BTreeMap<(Rank, GroupId), VecDeque<BlockRef>>,
    /// The group of the last block.
    turn: (Rank, GroupId),
    room: usize,
    /// Groups that come last, because a full queue of their blocks could not be fetched.
    hopeless: BTreeSet<GroupId>,
    /// Groups with blocks that did not fit.
    pub overflowed: BTreeSet<GroupId>,
    /// True if blocks were dropped because the map has changed. The caller has to count again.
    pub is_outdated: bool,
}

impl FetchQueue {
    pub(super) fn new(node: NodeId, map: Arc<ClusterMap>, room: usize, hopeless: BTreeSet<GroupId>) -> Self {
        let (groups, turn, overflowed) = Default::default();
        Self { node, map, groups, turn, room, hopeless, overflowed, is_outdated: false }
    }

    fn rank(&self, group: GroupId) -> Rank {
        let spares =
            if self.hopeless.contains(&group) { None } else { spare_count(&self.map, self.node, group) };
        spares.unwrap_or(Rank::MAX)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn push(&mut self, block: BlockRef) {
        self.groups.entry((self.rank(block.group), block.group)).or_default().push_back(block);
        if self.room > 0 {
            self.room -= 1;
        } else if let Some(&(least_urgent, _)) = self.groups.keys().next_back() {
            // Among equals the new block goes, so that all their groups stay in the queue.
            let own = (least_urgent, block.group);
            let key =
                self.groups.get_key_value(&own).or(self.groups.last_key_value()).map_or(own, |(key, _)| *key);
            self.take(key, true);
            self.overflowed.insert(key.1);
        }
    }

    /// The most urgent block under `map`.
    pub(super) fn pop(&mut self, map: Arc<ClusterMap>) -> Option<BlockRef> {
        if map.epoch != self.map.epoch {
            self.follow(map);
        }
        let first = *self.groups.keys().next()?;
        let next = self.groups.range((Excluded(self.turn), Unbounded)).next().map(|(key, _)| *key);
        self.turn = next.filter(|(rank, _)| *rank == first.0).unwrap_or(first);
        // Two new members begin at opposite ends, so each block has a second copy in half the time.
        let place = self.map.members(self.turn.1).position(|member| member.node == self.node);
        self.take(self.turn, place.is_some_and(|place| place % 2 == 1))
    }

    fn take(&mut self, key: (Rank, GroupId), from_back: bool) -> Option<BlockRef> {
        let blocks = self.groups.get_mut(&key)?;
        let block = if from_back { blocks.pop_back() } else { blocks.pop_front() };
        if blocks.is_empty() {
            self.groups.remove(&key);
        }
        block
    }

    /// Ranks the groups anew. Drops those that this server has left, and those that are less urgent than a
    /// group that is not in the queue: one that it has just joined, or that did not fit.
    fn follow(&mut self, map: Arc<ClusterMap>) {
        let old = std::mem::replace(&mut self.map, map.clone());
        let has_joined = |group: &&GroupId| {
            // A group that the old map lacks is empty or a part of a counted one, unless it moves.
            let was_stayer = match old.groups.contains_key(group) {
                true => is_stayer(&old, self.node, **group),
                false => map.members(**group).count() <= map.width(group.class()),
            };
            !was_stayer && is_stayer(&map, self.node, **group)
        };
        let uncounted = map.groups.keys().filter(has_joined).chain(&self.overflowed);
        let rank_max = uncounted.map(|group| self.rank(*group)).min().unwrap_or(Rank::MAX);
        for ((_, group), blocks) in std::mem::take(&mut self.groups) {
            if is_stayer(&map, self.node, group) && self.rank(group) <= rank_max {
                self.groups.insert((self.rank(group), group), blocks);
            } else {
                self.is_outdated = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::block;
    use crate::types::{DataNode, Epoch, Group, NodeState};

    /// Groups from 1 on, with these members. Servers 8 and 9 are down.
    fn map(epoch: u64, groups: &[&[u64]]) -> Arc<ClusterMap> {
        let mut map = ClusterMap { epoch: Epoch(epoch), ..ClusterMap::default() };
        for node in (1..10).map(NodeId) {
            let state = if node.0 < 8 { NodeState::Up } else { NodeState::Down };
            let (name, address, http, domain, capacity, since) = Default::default();
            map.data.insert(node, DataNode { node, name, address, http, domain, capacity, state, since });
        }
        for (members, group) in groups.iter().zip((1..).map(GroupId)) {
            map.groups.insert(group, Group { group, members: members.iter().copied().map(NodeId).collect() });
        }
        Arc::new(map)
    }

    /// The queue of server 1 with two blocks of each of `groups`.
    fn queue(map: &Arc<ClusterMap>, room: usize, groups: &[u32]) -> FetchQueue {
        let mut queue = FetchQueue::new(NodeId(1), map.clone(), room, BTreeSet::new());
        for (group, index) in groups.repeat(2).into_iter().zip(0..) {
            queue.push(BlockRef { group: GroupId(group), ..block(index, 1).0 });
        }
        queue
    }

    fn order(queue: &mut FetchQueue, map: &Arc<ClusterMap>) -> Vec<u32> {
        std::iter::from_fn(|| queue.pop(map.clone())).map(|block| block.group.0).collect()
    }

    const DRAIN: &[u64] = &[2, 3, 1, 4];
    const REPAIR: &[u64] = &[2, 3, 1, 8];
    const LAST_COPY: &[u64] = &[2, 3, 1, 8, 9];
    const LOST: &[u64] = &[8, 9, 1];
    const OF_OTHERS: &[u64] = &[2, 3, 4];

    #[test]
    fn last_copies_come_first_and_equal_groups_take_turns() {
        let map = map(1, &[LOST, DRAIN, REPAIR, REPAIR, LAST_COPY]);
        assert_eq!(order(&mut queue(&map, 99, &[1, 2, 3, 4, 5]), &map), [5, 5, 3, 4, 3, 4, 2, 2, 1, 1]);
        let mut full = queue(&map, 2, &[1, 2, 3, 4, 5]);
        assert_eq!((order(&mut full, &map), full.overflowed.len()), (vec![5, 5], 4));
    }

    #[test]
    fn the_queue_follows_the_map() {
        let after = |groups: &[&[u64]]| {
            let mut queue = queue(&map(1, &[REPAIR, DRAIN, OF_OTHERS]), 99, &[1, 2]);
            (order(&mut queue, &map(2, groups)), queue.is_outdated)
        };
        assert_eq!(after(&[REPAIR, LAST_COPY, OF_OTHERS]), (vec![2, 2, 1, 1], false));
        assert_eq!(after(&[&[2, 3, 4, 1], DRAIN, OF_OTHERS]), (vec![2, 2], true), "a move is called off");
        assert_eq!(after(&[REPAIR, DRAIN, LAST_COPY]), (vec![], true), "a new group is more urgent");
    }
}

//! When each data server was last heard of, and its newest figures.
//!
//! A heartbeat is not a command. The leader commits only a new state of a server, and figures that changed
//! enough to matter to placement.

use std::collections::BTreeMap;
use std::time::Duration;

use super::NodeTimes;
use crate::namespace::Op;
use crate::runtime::Instant;
use crate::types::{BLOCK_LEN_MAX, Capacity, ClusterMap, DataNode, NodeId, NodeReport, NodeState};

pub(super) struct NodeTable {
    began: Instant,
    newest: BTreeMap<NodeId, (Instant, NodeReport)>,
}

impl NodeTable {
    pub(super) fn begin(now: Instant) -> Self {
        Self { began: now, newest: BTreeMap::new() }
    }

    pub(super) fn seen(&mut self, report: NodeReport, now: Instant) {
        self.newest.insert(report.node, (now, report));
    }

    pub(super) fn heard(&self, node: NodeId) -> Option<Instant> {
        self.newest.get(&node).map(|(seen, _)| *seen)
    }

    pub(super) fn silence(&self, node: NodeId, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard(node).unwrap_or(self.began).max(self.began))
    }

    pub(super) fn reports(&self) -> Vec<NodeReport> {
        self.newest.values().map(|(_, report)| *report).collect()
    }

    /// The commands that commit new states and figures.
    pub(super) fn decide(&mut self, map: &ClusterMap, times: NodeTimes, now: Instant) -> Vec<Op> {
        // Keep recent reports of unknown servers too: the leader hears of a new server before its
        // registration is in the map.
        self.newest.retain(|node, (seen, _)| map.data.contains_key(node) || now < *seen + times.down_after);
        let mut ops = Vec::new();
        let mut reports = Vec::new();
        for node in map.data.values() {
            let state = self.state_of(node, times, now);
            if state != node.state {
                logs::info!(node = %node.name, id = %node.node, from = ?node.state, to = ?state, "data server changes state");
                ops.push(Op::SetNodeState { node: node.node, state });
            }
            if let Some((_, report)) = self.newest.get(&node.node)
                && moved(node.capacity, report.capacity)
            {
                reports.push(*report);
            }
        }
        if !reports.is_empty() {
            ops.push(Op::Report(reports));
        }
        ops
    }

    fn state_of(&self, node: &DataNode, times: NodeTimes, now: Instant) -> NodeState {
        if node.state == NodeState::Removed {
            return node.state;
        }
        match (self.heard(node.node), self.silence(node.node, now)) {
            (_, silent) if silent > times.down_after => NodeState::Down,
            // This arm must not turn `Down` into `Suspect`. A new leader counts silence from its own start,
            // so a short silence does not prove that the server is back. Only a heartbeat proves that.
            (_, silent) if silent > times.suspect_after && node.state.answers() => NodeState::Suspect,
            // Propose `Up` even for a server that an operator drains: the namespace turns `Up` into
            // `Draining`.
            (Some(_), silent) if silent <= times.suspect_after && !node.state.answers() => NodeState::Up,
            _ => node.state,
        }
    }
}

/// True if the figures changed enough to commit them. That is so if the total space changed at all, if the
/// free space changed by 1 % of the total, or if the count of blocks changed by more than a tenth plus 100.
/// Placement compares servers with each other and needs no finer scale. Also true when the free space passes
/// one of two marks, in either direction: 1 % of the total, and the size of a full block; and for the first
/// block, so that a server with blocks is never shown as empty.
fn moved(committed: Capacity, reported: Capacity) -> bool {
    let step = (reported.total / 100).max(1);
    committed.total != reported.total
        || committed.free.abs_diff(reported.free) >= step
        || (reported.free < step) != (committed.free < step)
        || (reported.free < BLOCK_LEN_MAX.into()) != (committed.free < BLOCK_LEN_MAX.into())
        || (committed.block_count == 0 && reported.block_count > 0)
        || committed.block_count.abs_diff(reported.block_count) > committed.block_count / 10 + 100
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{DomainLabel, NodeAddress, NodeLoad, Timestamp};

    fn map() -> ClusterMap {
        let node = NodeId(101);
        let data = DataNode {
            node,
            name: "data-1".into(),
            address: NodeAddress::default(),
            http: NodeAddress::default(),
            domain: DomainLabel::default(),
            capacity: Capacity { total: 1000, free: 500, block_count: 0 },
            state: NodeState::Up,
            since: Timestamp(0),
        };
        ClusterMap { data: BTreeMap::from([(node, data)]), ..ClusterMap::default() }
    }

    fn report(free: u64) -> NodeReport {
        let capacity = Capacity { total: 1000, free, block_count: 0 };
        NodeReport { node: NodeId(101), capacity, load: NodeLoad::default() }
    }

    fn states(ops: &[Op]) -> Vec<NodeState> {
        let state = |op: &Op| if let Op::SetNodeState { state, .. } = op { Some(*state) } else { None };
        ops.iter().filter_map(state).collect()
    }

    #[test]
    fn silence_makes_suspect_then_down_and_a_heartbeat_makes_up() {
        let start = crate::runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = NodeTable::begin(start);
        let mut map = map();
        let times = NodeTimes::default();
        assert!(states(&table.decide(&map, times, at(2400))).is_empty());
        assert_eq!(states(&table.decide(&map, times, at(2600))), [NodeState::Suspect]);
        map.data.get_mut(&NodeId(101)).unwrap().state = NodeState::Suspect;
        assert!(states(&table.decide(&map, times, at(9000))).is_empty());
        assert_eq!(states(&table.decide(&map, times, at(10_001))), [NodeState::Down]);
        map.data.get_mut(&NodeId(101)).unwrap().state = NodeState::Down;
        table.seen(report(500), at(11_000));
        assert_eq!(states(&table.decide(&map, times, at(11_100))), [NodeState::Up]);
    }

    #[test]
    fn a_new_leader_does_not_call_a_dead_server_up() {
        let start = crate::runtime::now();
        let mut map = map();
        map.data.get_mut(&NodeId(101)).unwrap().state = NodeState::Down;
        assert!(states(&NodeTable::begin(start).decide(&map, NodeTimes::default(), start)).is_empty());
    }

    #[test]
    fn a_server_that_registers_during_a_tick_stays_up() {
        let start = crate::runtime::now();
        let mut table = NodeTable::begin(start);
        let now = start + Duration::from_mins(1);
        table.seen(report(500), now);
        for map in [ClusterMap::default(), map()] {
            assert!(states(&table.decide(&map, NodeTimes::default(), now)).is_empty());
        }
    }

    #[test]
    fn reported_space_is_committed_only_after_a_large_change() {
        let start = crate::runtime::now();
        let mut table = NodeTable::begin(start);
        let map = map();
        table.seen(report(495), start);
        assert!(table.decide(&map, NodeTimes::default(), start).is_empty());
        table.seen(report(480), start);
        assert_eq!(table.decide(&map, NodeTimes::default(), start).len(), 1);
    }
}

//! The figures of data servers in the status: the newest ones that the leader has heard.
//!
//! `status` calls this module. Holds: a silent server is shown without load, whatever it reported last.

use std::collections::BTreeMap;

use crate::types::{ClusterMap, DataNode, NodeId, NodeLoad, NodeReport, NodeState};
use crate::wire::message::Kept;
use crate::wire::status::{DataNodeStatus, HeardStatus, KeptStatus};

/// What the leader has heard of data servers, in the form in which the leader's own status shows it.
pub(super) fn heard(reports: &[NodeReport], kept: &BTreeMap<NodeId, Kept>) -> Vec<HeardStatus> {
    let line = |report: &NodeReport| {
        let NodeReport { node, capacity, load } = *report;
        let NodeLoad { in_flight, read_rate, write_rate, compared, lacking } = load;
        let kept = kept.get(&node).copied().map(KeptStatus::from);
        let space = capacity.into();
        HeardStatus { node, in_flight, read_rate, write_rate, compared, lacking, kept, space }
    };
    reports.iter().map(line).collect()
}

/// The line of a data server: from the map, and from what the leader has heard.
pub(super) fn data_line(
    server: &DataNode,
    heard: Option<&HeardStatus>,
    version: Option<&String>,
) -> DataNodeStatus {
    let space = heard.map_or_else(|| server.capacity.into(), |heard| heard.space);
    let load = heard.copied().unwrap_or_default();
    // A server that is not up does nothing now, whatever it reported last.
    let now =
        |figure: u64| if matches!(server.state, NodeState::Up | NodeState::Draining) { figure } else { 0 };
    DataNodeStatus {
        node: server.node,
        name: server.name.clone(),
        address: server.address.0.clone(),
        http: server.http.0.clone(),
        tier: crate::types::Tier::default(),
        domain: server.domain.0.clone(),
        state: server.state,
        since: server.since.0,
        total: space.total,
        free: space.free,
        block_count: space.block_count,
        in_flight: u32::try_from(now(load.in_flight.into())).unwrap_or(u32::MAX),
        read_rate: now(load.read_rate),
        write_rate: now(load.write_rate),
        compared: heard.map(|heard| heard.compared),
        lacking: load.lacking,
        missing: 0,
        version: version.cloned().unwrap_or_default(),
        kept: load.kept,
    }
}

/// Fills in, for each data server, the number of replicas that readers cannot get from it. The count in the
/// map may be long out of date, so `unheard` has the leader's count for the servers that it has never heard.
pub(super) fn count_missing(data: &mut [DataNodeStatus], map: &ClusterMap, unheard: &[(NodeId, u64)]) {
    for line in data.iter_mut().filter(|line| map.groups.values().any(|g| g.members.contains(&line.node))) {
        let counted = unheard.iter().find(|(node, _)| *node == line.node).map(|(_, count)| *count);
        line.missing = line.lacking + if line.answers() { 0 } else { counted.unwrap_or(line.block_count) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Capacity, Timestamp};

    /// The figures in the status come from the last heartbeat, because those in the map are rarely updated. A
    /// server that is down has no rates.
    #[test]
    fn figures_of_a_data_server_are_those_of_its_last_heartbeat_while_it_is_up() {
        let mut server = DataNode {
            node: NodeId(101),
            name: "data-1".into(),
            address: Default::default(),
            http: Default::default(),
            domain: Default::default(),
            capacity: Capacity { total: 1000, free: 900, block_count: 0 },
            state: NodeState::Up,
            since: Timestamp(0),
        };
        let capacity = Capacity { block_count: 7, free: 890, ..server.capacity };
        let load = NodeLoad { read_rate: 5, in_flight: 2, ..NodeLoad::default() };
        let told = heard(&[NodeReport { node: server.node, capacity, load }], &BTreeMap::new());
        let line = data_line(&server, told.first(), None);
        assert_eq!((line.block_count, line.free, line.read_rate, line.in_flight), (7, 890, 5, 2));
        server.state = NodeState::Down;
        let line = data_line(&server, told.first(), None);
        assert_eq!((line.block_count, line.read_rate, line.in_flight), (7, 0, 0));
        assert_eq!(data_line(&server, None, None).free, 900, "as the map has it");
    }
}

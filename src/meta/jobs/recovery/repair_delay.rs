//! Decides when other data servers take the place of a silent one.
//!
//! A repair copies all blocks of the server, and most silences are only restarts. So the server counts as
//! lost only after a delay, which is longer during an outage and while the server is starting.
//! Not here: the repairs that an operator puts off (`maintenance`).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::types::{ClusterMap, DataNode, NodeId, NodeState, Timestamp};

/// The wait before a repair is multiplied by this factor during an outage. An outage means that more than a
/// third of the data servers, and at least two, do not answer. Then the network has most likely failed, and
/// new copies would fill the remaining servers for nothing.
const OUTAGE_FACTOR: u32 = 6;

/// How long a data server may be silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Patience {
    /// After a silence of this length, the server counts as down.
    pub down_after: Duration,
    /// After a silence of this length, the server counts as lost: other servers take its place.
    pub repair_after: Duration,
}

impl Patience {
    /// The data servers that have been down for so long that others take their places. The wait is multiplied
    /// by [`OUTAGE_FACTOR`] while more than a third of the `members`, and at least two, do not answer.
    /// `in_state` tells for how long this leader has seen a server in its present state.
    pub(super) fn lost(
        &self,
        map: &ClusterMap,
        members: &BTreeSet<NodeId>,
        clock: Timestamp,
        in_state: impl Fn(&DataNode) -> Duration,
        is_starting: impl Fn(&DataNode) -> bool,
    ) -> BTreeSet<NodeId> {
        let away = map.data.values().filter(|server| !server.state.answers());
        let away_count = away.clone().filter(|server| members.contains(&server.node)).count();
        let is_outage = away_count > 1 && 3 * away_count > members.len();
        // How long a server has been down is measured in two ways, and the longer result counts. The time in
        // the map survives a change of leader; the leader's own count stays right if a clock was set back.
        let is_lost = |server: &&DataNode| {
            let by_map = u64::try_from(clock.0.saturating_sub(server.since.0)).unwrap_or(0);
            let down_for = Duration::from_nanos(by_map).max(in_state(server));
            // Even a starting server is given up in the end, because it may die at each start.
            let factor = if is_outage || is_starting(server) { OUTAGE_FACTOR } else { 1 };
            let limit = self.repair_after * factor;
            server.state == NodeState::Down && self.down_after + down_for >= limit
        };
        away.filter(is_lost).map(|server| server.node).collect()
    }
}

//! Memoizes the rounds of recovery: a round is skipped if its inputs equal those of the last one, and that
//! one had nothing to commit. So an idle cluster makes no passes over its groups.
//!
//! Holds: [`Inputs`] has all that a round reads besides the census. Gathering it takes a look at each data
//! server and each moving group, and none at the other groups.

use std::collections::BTreeSet;

use super::table::{MoveWait, RecoveryTable};
use crate::placement::{Facts, Space};
use crate::runtime::Instant;
use crate::types::{ClusterMap, Epoch, GroupId, LogIndex, NodeId, Orders};

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Inputs {
    epoch: Epoch,
    orders: Orders,
    takers: Vec<NodeId>,
    /// The space of each taker. It changes with every write, but matters only to a plan.
    spaces: Vec<Space>,
    is_uneven: bool,
    lost: BTreeSet<NodeId>,
    cramped: BTreeSet<(GroupId, NodeId)>,
    copies: bool,
    waits: Vec<Option<MoveWait>>,
    pub knows_all: bool,
    /// True if blocks are retained for dumps.
    pub retains: bool,
}

impl Inputs {
    pub(super) fn of(
        map: &ClusterMap,
        facts: &Facts,
        table: &RecoveryTable,
        retains: bool,
        now: Instant,
    ) -> Self {
        let Facts { orders, takers, lost, cramped, copying, sizes: _, fast: _ } = facts;
        Self {
            epoch: map.epoch,
            orders: orders.clone(),
            takers: takers.keys().copied().collect(),
            spaces: takers.values().copied().collect(),
            is_uneven: facts.is_uneven(table.sites.as_deref()),
            lost: lost.clone(),
            cramped: cramped.clone(),
            copies: !copying.is_empty(),
            waits: table.waits(map, facts),
            knows_all: table.knows_all(map, now),
            retains,
        }
    }
}

/// A round that had nothing to commit.
pub(super) struct Settled {
    pub inputs: Inputs,
    /// True if the round has looked for moves.
    pub has_work: bool,
    /// The index of the census, if the round needed one.
    pub census: Option<LogIndex>,
}

impl Settled {
    /// True if a round with `inputs` and the census of index `census` would end in the same way. While blocks
    /// are copied it does not, because the status shows the progress.
    pub(super) fn holds(&self, inputs: &Inputs, census: Option<LogIndex>) -> bool {
        let spaces = if self.has_work { &inputs.spaces } else { &self.inputs.spaces };
        self.inputs == Inputs { spaces: spaces.clone(), ..inputs.clone() }
            && !inputs.copies
            && (self.census.is_none() || self.census == census)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::jobs::recovery::Patience;
    use crate::placement::testing::map_of;
    use crate::runtime;

    #[test]
    fn writes_alone_cause_no_round_until_servers_fill_unevenly() {
        let map = map_of(&["a", "b"]);
        let now = runtime::now();
        let table =
            RecoveryTable::begin(now, Patience { down_after: Duration::ZERO, repair_after: Duration::ZERO });
        let inputs = |stored: [u64; 2]| {
            let spaces =
                stored.map(|gib| Space { total: 100 << 30, free: (100 - gib) << 30, stored: gib << 30 });
            let facts = Facts { takers: map.data.keys().copied().zip(spaces).collect(), ..Facts::default() };
            Inputs::of(&map, &facts, &table, false, now)
        };
        let idle = Settled { inputs: inputs([1, 1]), has_work: false, census: None };
        assert!(idle.holds(&inputs([50, 50]), None));
        assert!(!idle.holds(&inputs([1, 50]), None));
        assert!(!idle.holds(&Inputs { epoch: map.epoch.next(), ..inputs([1, 1]) }, None));
        let stuck = Settled { has_work: true, census: Some(LogIndex(7)), ..idle };
        assert!(stuck.holds(&inputs([1, 1]), stuck.census));
        assert!(!stuck.holds(&inputs([0, 0]), stuck.census), "there may be room now");
        assert!(!stuck.holds(&inputs([1, 1]), None), "the census is outdated");
    }
}

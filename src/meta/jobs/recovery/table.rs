//! What data servers have reported to this leader, and the reports that it waits for.
//!
//! Holds: a move ends only when each stayer is up and has compared all its blocks with the metadata. The
//! comparison must be made under a map in which the group already had its present members. A new leader knows
//! no earlier maps, so it asks for new comparisons. While one site goes on alone, its own stayers suffice to
//! release its own leavers.
//! Not here: timers; every method gets the time as an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::repair_delay::Patience;
use crate::placement::{Facts, Space, is_absent};
use crate::runtime::Instant;
use crate::types::sites::Sites;
use crate::types::{ClusterMap, DataNode, Epoch, Group, GroupId, NodeId, NodeState, Orders, Timestamp};
use crate::wire::recovery::{Comparison, Report};

/// How long decisions wait for the first report of a server that is up.
const FIRST_REPORT: Duration = Duration::from_secs(3);
/// The time that running data servers need to find a new or restored cluster, and to report.
const RETURN: Duration = Duration::from_secs(6);

/// A server counts as starting for this long after it last said so, which it does every few seconds.
const STARTING: Duration = Duration::from_secs(15);

/// What a move waits for; the more serious reasons come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MoveWait {
    /// A server is still comparing its blocks with the namespace, or fetching blocks.
    Working,
    /// This server sends no reports.
    Unreported(NodeId),
    /// This server does not answer.
    Away(NodeId),
    /// This server could not fetch some blocks.
    Lacks(NodeId),
}

/// A moving group: its members and its number of stayers. `since` is the epoch of the first map in which this
/// leader saw these values.
#[derive(Default)]
struct Move {
    members: Vec<NodeId>,
    stayer_count: usize,
    since: Epoch,
    /// The stayers before the move, if this leader has begun it.
    origin: Option<Vec<NodeId>>,
}

pub(super) struct RecoveryTable {
    began: Instant,
    patience: Patience,
    reports: BTreeMap<NodeId, Report>,
    /// The state of each server, and when this leader first saw the server in that state.
    states: BTreeMap<NodeId, (NodeState, Instant)>,
    /// The servers that lack blocks and have no room for them, each with the time when this began.
    cramped: BTreeMap<NodeId, Instant>,
    /// The servers that have called without sending heartbeats, each with the time of its last call.
    starting: BTreeMap<NodeId, Instant>,
    moves: BTreeMap<GroupId, Move>,
    /// Servers that are being drained and are no longer in any group. Each has the epoch of the first map in
    /// which this leader saw the server without a group.
    groupless: BTreeMap<NodeId, Epoch>,
    compare_at: BTreeMap<NodeId, Epoch>,
    /// The epoch of the last map, and the servers that are in a group of that map.
    epoch: Option<Epoch>,
    grouped: BTreeSet<NodeId>,
    /// The sites of the map that is observed next, or was observed last.
    pub sites: Option<Arc<Sites>>,
}

impl RecoveryTable {
    pub(super) fn begin(now: Instant, patience: Patience) -> Self {
        Self {
            began: now,
            patience,
            reports: BTreeMap::new(),
            states: BTreeMap::new(),
            cramped: BTreeMap::new(),
            starting: BTreeMap::new(),
            moves: BTreeMap::new(),
            groupless: BTreeMap::new(),
            compare_at: BTreeMap::new(),
            epoch: None,
            grouped: BTreeSet::new(),
            sites: None,
        }
    }

    pub(super) fn heard(&mut self, report: Report, now: Instant) {
        if report.capacity.free == 0 && report.compared.as_ref().is_some_and(|c| !c.incomplete.is_empty()) {
            self.cramped.entry(report.node).or_insert(now);
        } else {
            self.cramped.remove(&report.node);
        }
        self.starting.remove(&report.node);
        self.reports.insert(report.node, report);
    }

    pub(super) fn heard_starting(&mut self, node: NodeId, now: Instant) {
        self.starting.insert(node, now);
    }

    pub(super) fn is_starting(&self, server: &DataNode, now: Instant) -> bool {
        !server.state.answers() && self.starting.get(&server.node).is_some_and(|at| now < *at + STARTING)
    }

    /// The last report of each server that answers.
    pub(super) const fn reports(&self) -> &BTreeMap<NodeId, Report> {
        &self.reports
    }

    /// The lowest epoch under which `node` must compare its blocks with the namespace. The moves and drains
    /// that wait for `node` ignore a comparison that was made under an older map.
    pub(super) fn compare_at(&self, node: NodeId) -> Epoch {
        self.compare_at.get(&node).copied().unwrap_or_default()
    }

    /// True if every server that is up has reported, or has had the time for it.
    pub(super) fn knows_all(&self, map: &ClusterMap, now: Instant) -> bool {
        let mut up = map.data.values().filter(|server| server.state == NodeState::Up);
        up.all(|server| self.reports.contains_key(&server.node) || self.in_state(server, now) > FIRST_REPORT)
    }

    /// True if this leader has seen a server down for only a moment. After a restore all servers are down,
    /// and those that run are about to register.
    pub(super) fn awaits_servers(&self, map: &ClusterMap, now: Instant) -> bool {
        map.data.values().any(|server| server.state == NodeState::Down && self.in_state(server, now) < RETURN)
    }

    fn in_state(&self, server: &DataNode, now: Instant) -> Duration {
        now.saturating_duration_since(self.states.get(&server.node).map_or(self.began, |(_, since)| *since))
    }

    pub(super) fn has_moves(&self) -> bool {
        !self.moves.is_empty()
    }

    pub(super) fn moving<'m>(&self, map: &'m ClusterMap) -> Vec<&'m Group> {
        self.moves.keys().filter_map(|group| map.groups.get(group)).collect()
    }

    /// What each move and each drain waits for.
    pub(super) fn waits(&self, map: &ClusterMap, facts: &Facts) -> Vec<Option<MoveWait>> {
        let moves = self.moving(map).into_iter().map(|group| self.wait_of(map, group));
        moves.chain(self.groupless.keys().map(|node| self.wait_of_drain(map, facts, *node))).collect()
    }

    /// Notes that these groups are about to get a new member. The table cannot always learn this from the
    /// map, because the map shows a move only if some member leaves.
    pub(super) fn expect(&mut self, map: &ClusterMap, groups: &[Group]) {
        for Group { group, .. } in groups {
            let origin = map.groups.get(group).map(|old| map.stayers(old).to_vec());
            self.moves.entry(*group).or_insert(Move { origin, ..Move::default() });
        }
    }

    pub(super) fn origins(&self) -> Vec<(GroupId, Vec<NodeId>)> {
        self.moves.iter().filter_map(|(group, known)| Some((*group, known.origin.clone()?))).collect()
    }

    /// Updates the table from `map`, and returns the [`Facts`] for planning. The sizes of the groups are not
    /// filled in.
    pub(super) fn observe(
        &mut self,
        map: &ClusterMap,
        orders: Orders,
        now: Instant,
        clock: Timestamp,
    ) -> Facts {
        for server in map.data.values() {
            if self.states.get(&server.node).is_none_or(|(state, _)| *state != server.state) {
                self.states.insert(server.node, (server.state, now));
                self.groupless.remove(&server.node);
            }
            if !server.state.answers() {
                self.reports.remove(&server.node);
            }
        }
        // Only a new map needs a pass over all groups.
        if self.epoch.replace(map.epoch) != Some(map.epoch) {
            self.grouped = map.grouped();
            for group in map.groups.values().filter(|group| map.stayers(group).len() < group.members.len()) {
                self.moves.entry(group.group).or_default();
            }
        }
        let members = self.grouped.clone();
        self.groupless.retain(|node, _| orders.drains.contains_key(node) && !members.contains(node));
        for node in orders.drains.keys().filter(|node| !members.contains(node)) {
            self.groupless.entry(*node).or_insert(map.epoch);
        }
        self.follow_moves(map);
        let up = map.data.values().filter(|server| server.state.takes_blocks());
        let space = |r: &Report| Space { total: r.capacity.total, free: r.capacity.free, stored: r.stored };
        let cramped = self.cramped.iter().filter(|(_, since)| now >= **since + self.patience.repair_after);
        let cramped = cramped.filter_map(|(node, _)| Some((*node, self.compared(*node, Epoch(0))?)));
        let copying =
            self.moving(map).into_iter().filter(|group| self.wait_of(map, group) == Some(MoveWait::Working));
        Facts {
            lost: self.lost(map, &orders, now, clock),
            orders,
            takers: up
                .filter_map(|server| Some((server.node, space(self.reports.get(&server.node)?))))
                .collect(),
            cramped: cramped
                .flat_map(|(node, c)| c.incomplete.iter().map(move |group| (*group, node)))
                .collect(),
            copying: copying.map(|group| group.group).collect(),
            sizes: BTreeMap::new(),
            fast: BTreeSet::new(),
        }
    }

    fn is_absent(&self, node: NodeId) -> bool {
        is_absent(self.sites.as_deref(), node)
    }

    /// The servers of an absent site are not lost unless they are drained, and do not delay other repairs.
    fn lost(&self, map: &ClusterMap, orders: &Orders, now: Instant, clock: Timestamp) -> BTreeSet<NodeId> {
        let members = self.grouped.iter().copied().filter(|node| !self.is_absent(*node)).collect();
        let mut lost = self.patience.lost(
            map,
            &members,
            clock,
            |server| self.in_state(server, now),
            |server| self.is_starting(server, now),
        );
        lost.retain(|node| !self.is_absent(*node) || orders.drains.contains_key(node));
        lost
    }

    /// Updates `moves` and `compare_at` from the map.
    fn follow_moves(&mut self, map: &ClusterMap) {
        let is_down =
            |node: &NodeId| map.data.get(node).is_some_and(|server| server.state == NodeState::Down);
        let of_all = self.groupless.iter().filter(|(node, _)| is_down(node)).map(|(_, since)| *since).max();
        self.compare_at = map.data.keys().map(|node| (*node, of_all.unwrap_or_default())).collect();
        for group in self.moving(map) {
            let stayers = map.stayers(group);
            let has_leavers = stayers.len() < group.members.len();
            let known = self.moves.entry(group.group).or_default();
            if !has_leavers && known.members.len() > stayers.len() {
                // The leavers are gone.
                self.moves.remove(&group.group);
                continue;
            }
            if known.members != group.members || known.stayer_count != stayers.len() {
                known.members.clone_from(&group.members);
                known.stayer_count = stayers.len();
                known.since = map.epoch;
            }
            for node in stayers {
                let at = self.compare_at.entry(*node).or_default();
                *at = known.since.max(*at);
            }
            if !has_leavers && self.wait_of(map, group).is_none() {
                self.moves.remove(&group.group);
            }
        }
    }

    /// The last comparison that `node` has reported, unless `node` began it under a map older than epoch
    /// `since`.
    fn compared(&self, node: NodeId, since: Epoch) -> Option<&Comparison> {
        self.reports.get(&node)?.compared.as_ref().filter(|compared| compared.epoch >= since)
    }

    /// The reason to wait for `server`, if there is one. The wait is over when the server answers and has
    /// reported a comparison of its blocks with the namespace. The comparison must have begun under epoch
    /// `since` or later, and `is_good` must accept it.
    fn wait_for(
        &self,
        server: &DataNode,
        since: Epoch,
        is_good: impl Fn(&Comparison) -> bool,
    ) -> Option<MoveWait> {
        match self.compared(server.node, since) {
            _ if !server.state.answers() => Some(MoveWait::Away(server.node)),
            Some(compared) => (!is_good(compared)).then_some(MoveWait::Lacks(server.node)),
            None if self.reports.contains_key(&server.node) => Some(MoveWait::Working),
            None => Some(MoveWait::Unreported(server.node)),
        }
    }

    /// True if `server` answers, and has found all blocks of `group` under the epoch `since` or a later one.
    pub(super) fn has_all(&self, server: &DataNode, group: GroupId, since: Epoch) -> bool {
        self.wait_for(server, since, |c| !c.incomplete.contains(&group)).is_none()
    }

    /// What the move of a group waits for; none if it is complete, or the group does not move.
    pub(super) fn wait_of(&self, map: &ClusterMap, group: &Group) -> Option<MoveWait> {
        let since = self.moves.get(&group.group)?.since;
        let (stayers, leavers) = group.members.split_at(map.stayers(group).len());
        let present = |nodes: &[NodeId]| nodes.iter().filter(|node| !self.is_absent(**node)).count();
        let share = group.group.class().needed().max(stayers.len() / 2);
        let is_local = present(leavers) > 0 && present(stayers) >= share;
        let awaited = stayers.iter().filter(|node| !(is_local && self.is_absent(**node)));
        awaited
            .filter_map(|node| {
                self.wait_for(map.data.get(node)?, since, |c| !c.incomplete.contains(&group.group))
            })
            .max()
    }

    /// The groups whose moves are complete, without their leavers. Those of an absent site go last, in a step
    /// of their own, which waits for all stayers.
    pub(super) fn ended(&self, map: &ClusterMap) -> Vec<Group> {
        let moving = self.moving(map).into_iter();
        let ended =
            moving.filter(|g| map.stayers(g).len() < g.members.len() && self.wait_of(map, g).is_none());
        let without_leavers = |group: &Group| {
            let (stayers, leavers) = group.members.split_at(map.stayers(group).len());
            let is_last = leavers.iter().all(|node| self.is_absent(*node));
            let kept = leavers.iter().filter(|node| !is_last && self.is_absent(**node));
            Group { group: group.group, members: stayers.iter().chain(kept).copied().collect() }
        };
        ended.map(without_leavers).collect()
    }

    /// Why the server `node`, which is being drained, cannot be removed yet. `None` if it may be removed.
    pub(super) fn wait_of_drain(&self, map: &ClusterMap, facts: &Facts, node: NodeId) -> Option<MoveWait> {
        let (Some(&since), Some(server)) = (self.groupless.get(&node), map.data.get(&node)) else {
            return Some(MoveWait::Working);
        };
        if server.state.answers() {
            let Some(report) = self.reports.get(&node) else { return Some(MoveWait::Unreported(node)) };
            return (report.empty_at < Some(since)).then_some(MoveWait::Working);
        }
        let gives_up = facts.orders.drains.get(&node).is_some_and(|drain| drain.gives_up);
        if !(facts.lost.contains(&node) || (gives_up && server.state == NodeState::Down)) {
            return Some(MoveWait::Away(node));
        }
        // A block that was published after its group had moved may be on this server alone. So wait until the
        // other servers have compared their blocks and lack none.
        let others = self.grouped.iter().filter_map(|other| map.data.get(other));
        let others = others.filter(|other| self.is_absent(node) || !self.is_absent(other.node));
        others.filter_map(|other| self.wait_for(other, since, |c| c.incomplete.is_empty())).max()
    }

    /// A server that may be removed now.
    pub(super) fn drained(&self, map: &ClusterMap, facts: &Facts) -> Option<NodeId> {
        self.groupless.keys().copied().find(|node| self.wait_of_drain(map, facts, *node).is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::{map_of, set_state, two_sites};
    use crate::runtime;
    use crate::types::sites::{Site, SiteState};

    const MINUTE: Duration = Duration::from_mins(1);

    /// A table, and a map of epoch 7 in which a group moves from server 101 to 104.
    fn moving() -> (RecoveryTable, ClusterMap) {
        let mut map = ClusterMap { epoch: Epoch(7), ..map_of(&["a", "b", "c", "d"]) };
        map.groups.insert(
            GroupId(1),
            Group { group: GroupId(1), members: [102, 103, 104, 101].map(NodeId).into() },
        );
        (
            RecoveryTable::begin(runtime::now(), Patience { down_after: MINUTE, repair_after: 10 * MINUTE }),
            map,
        )
    }

    #[test]
    fn a_move_ends_when_all_stayers_are_up_and_complete_under_its_map() {
        let (mut table, mut map) = moving();
        let mut ends = |map: &ClusterMap, id, epoch, incomplete: &[GroupId]| {
            let compared = Some(Comparison { epoch: Epoch(epoch), incomplete: incomplete.into() });
            table.heard(Report { node: NodeId(id), compared, ..Report::default() }, table.began);
            table.observe(map, Orders::default(), table.began, Timestamp(0));
            !table.ended(map).is_empty()
        };
        assert!(!ends(&map, 102, 7, &[]) && !ends(&map, 103, 7, &[]));
        assert!(!ends(&map, 104, 6, &[]), "the comparison began before the move");
        assert!(!ends(&map, 104, 7, &[GroupId(1)]));
        assert!(ends(&map, 104, 7, &[GroupId(2)]));
        set_state(&mut map, NodeId(102), NodeState::Suspect);
        assert!(!ends(&map, 104, 7, &[]));
    }

    #[test]
    fn a_site_that_is_alone_ends_its_own_repairs_and_leaves_the_absent_one_as_it_is() {
        let (mut table, _) = moving();
        let (mut map, mut sites) = two_sites("a1 a2 a3 b1 b2 b3");
        let group =
            |ids: &[u64]| Group { group: GroupId(1), members: ids.iter().copied().map(NodeId).collect() };
        (103..=106).for_each(|id| set_state(&mut map, NodeId(id), NodeState::Down));
        for node in [101, 102].map(NodeId) {
            let compared = Some(Comparison { epoch: map.epoch, incomplete: Vec::new() });
            table.heard(Report { node, compared, ..Report::default() }, table.began);
        }
        let mut observe = |state, members: &[u64]| {
            sites.state = state;
            table.sites = Some(Arc::new(sites.clone()));
            map.groups.insert(GroupId(1), group(members));
            let facts =
                table.observe(&map, Orders::default(), table.began, Timestamp(0).plus_millis(600_000));
            (table.ended(&map), Vec::from_iter(facts.lost))
        };
        let members = [101, 102, 104, 105, 106, 103];
        let alone = SiteState::Only(Site::First);
        assert_eq!(observe(SiteState::InStep, &members), (vec![], vec![]));
        assert_eq!(observe(alone, &members), (vec![group(&members[..5])], vec![NodeId(103)]));
        assert!(observe(alone, &members[..5]).0.is_empty(), "106 may have the only replicas of its site");
    }

    #[test]
    fn a_starting_server_is_not_lost_unless_it_falls_silent_or_never_gets_ready() {
        let (mut table, mut map) = moving();
        set_state(&mut map, NodeId(101), NodeState::Down);
        table.heard_starting(NodeId(101), table.began);
        let mut lost = |silence, minutes: u64| {
            let clock = Timestamp(0).plus_millis(minutes * 60_000);
            table.observe(&map, Orders::default(), table.began + silence, clock).lost.len()
        };
        assert_eq!([lost(Duration::ZERO, 30), lost(Duration::ZERO, 60), lost(STARTING, 30)], [0, 1, 1]);
    }

    #[test]
    fn servers_count_as_lost_later_when_many_are_down_at_once() {
        let (mut table, mut map) = moving();
        let mut lost = |map: &ClusterMap, minutes: u64| {
            table
                .observe(map, Orders::default(), table.began, Timestamp(0).plus_millis(minutes * 60_000))
                .lost
                .len()
        };
        set_state(&mut map, NodeId(101), NodeState::Down);
        assert_eq!((lost(&map, 8), lost(&map, 9)), (0, 1));
        set_state(&mut map, NodeId(102), NodeState::Down);
        assert_eq!((lost(&map, 58), lost(&map, 59)), (0, 2));
    }
}

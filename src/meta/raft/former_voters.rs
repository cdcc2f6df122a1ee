//! What a server with an empty disk knows of a cluster beyond its configuration (decision 0101).
//!
//! A cluster outgrows the `peers` of its founders. So `join` also asks the voters that this server remembers,
//! and the members that call it. Holds: while one of them is silent, this server founds no cluster, unless an
//! operator is restoring a dump. Not here: the file that remembers the voters (`cli/voter_file`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Consensus;
use crate::runtime::{self, Instant};
use crate::types::{NodeAddress, NodeId};
use crate::wire::health::{Finding, HealthCode};

/// How long a single founder listens for an existing cluster. A member that could not reach this machine
/// begins a new attempt to connect every second.
const LISTENING: Duration = Duration::from_secs(2);
/// How long the request of a restore counts: several rounds of questions. It must end, or a restore that has
/// failed would let this server found a cluster during a later outage.
const RESTORE_TTL: Duration = Duration::from_secs(10);

/// The servers that may have formed a cluster with this one.
#[derive(Debug, Default)]
pub(crate) struct FormerVoters {
    addresses: BTreeMap<NodeId, NodeAddress>,
    /// The members of a cluster that have called. A caller tells its address only with a pulse.
    callers: BTreeSet<NodeId>,
    /// How long to wait for callers, if the configuration names no other server.
    listening: Duration,
    restore_until: Option<Instant>,
    /// True if the configuration names this server as the only founder.
    pub(super) founds_alone: bool,
}

impl FormerVoters {
    /// For the server at `own`. Nobody can know of a server that takes any free port.
    pub(crate) fn new(remembered: BTreeMap<NodeId, NodeAddress>, own: &NodeAddress) -> Self {
        let listening = if own.0.ends_with(":0") { Duration::ZERO } else { LISTENING };
        Self { addresses: remembered, listening, ..Self::default() }
    }

    /// Adds the former voters to `servers`. An address that is there already stays.
    pub(crate) fn add_to(&self, servers: &mut BTreeMap<NodeId, NodeAddress>) {
        for (node, address) in &self.addresses {
            servers.entry(*node).or_insert_with(|| address.clone());
        }
    }

    /// True if a server that has listened `since` then may found a cluster, of which no answer has told.
    pub(super) fn allow_founding(
        &self,
        has_answered: impl Fn(NodeId) -> bool,
        since: Instant,
        now: Instant,
    ) -> bool {
        if self.founds_alone && now < since + self.listening {
            return false;
        }
        if self.restore_until.is_some_and(|until| now < until) {
            return true;
        }
        self.addresses.keys().chain(&self.callers).copied().all(has_answered)
    }
}

impl Consensus {
    /// Notes that `node`, which belongs to a cluster, has called this server as a member.
    pub(crate) fn note_caller(&self, node: NodeId, address: Option<&NodeAddress>) {
        if !self.is_empty() {
            return;
        }
        let mut former = self.shared.former_voters.lock();
        former.callers.insert(node);
        if let Some(address) = address {
            former.addresses.insert(node, address.clone());
        }
    }

    /// An operator restores a dump, and thereby declares that the silent former voters are lost.
    pub(crate) fn expect_restore(&self) {
        self.shared.former_voters.lock().restore_until = Some(runtime::now() + RESTORE_TTL);
    }

    /// A note if the configuration would let this server found a second cluster by itself.
    pub(super) fn lone_founder_note(&self) -> Option<Finding> {
        if !self.shared.former_voters.lock().founds_alone {
            return None;
        }
        let members = self.members();
        let other = members.voters.iter().find(|voter| **voter != self.node())?;
        let seed = self.address(*other)?;
        let what = "`peers` lists no other voter, so this server could found a second, empty cluster if its \
                    machine loses all disks and starts while it is cut off";
        let hint = format!(
            "run `pohmelfs init --join {seed} --start` on its machine, or write the voters into `peers` and \
             restart it"
        );
        Some(Finding::new(HealthCode::FoundsAlone, what, hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remembering(nodes: &[u64]) -> FormerVoters {
        let address = NodeAddress("host:7000".into());
        let remembered = nodes.iter().map(|node| (NodeId(*node), address.clone())).collect();
        FormerVoters::new(remembered, &address)
    }

    #[test]
    fn a_single_founder_listens_first_and_then_waits_for_its_callers() {
        let began = runtime::now();
        let mut former = remembering(&[]);
        assert!(former.allow_founding(|_| false, began, began), "several founders have asked each other");
        former.founds_alone = true;
        assert!(!former.allow_founding(|_| false, began, began));
        assert!(former.allow_founding(|_| false, began, began + LISTENING));
        former.callers.insert(NodeId(2));
        assert!(!former.allow_founding(|_| false, began, began + LISTENING));
    }

    #[test]
    fn only_a_running_restore_passes_over_a_silent_voter() {
        let began = runtime::now();
        let mut former = remembering(&[2, 3]);
        assert!(former.allow_founding(|_| true, began, began));
        assert!(!former.allow_founding(|node| node == NodeId(2), began, began));
        former.restore_until = Some(began + RESTORE_TTL);
        assert!(former.allow_founding(|_| false, began, began));
        assert!(!former.allow_founding(|_| false, began, began + RESTORE_TTL));
    }
}

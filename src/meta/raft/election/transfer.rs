//! Leadership transfer: the leader names its successor, which campaigns at once.
//!
//! Holds: a transfer begins only when this node's lease has ended (`leader_lease`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use super::site_lead::lead_rank;
use crate::raft::{Consensus, ConsensusError, stopped};
use crate::runtime;
use crate::types::NodeId;
use crate::wire::Applied;

impl Consensus {
    /// On the leader: hands leadership over to `to`, a voter that answers. Returns true when another node
    /// leads; false if none took over in time. This node takes no more proposals in its term; if `to` has not
    /// taken over within an election timeout, it campaigns again.
    ///
    /// # Errors
    /// Consensus has not started or has stopped.
    pub async fn transfer_leader_to(&self, to: NodeId) -> Result<bool, ConsensusError> {
        let me = self.shared.config.node;
        let raft = self.raft()?;
        let _hand_over = self.shared.network.leader_lease.over().await;
        let term = raft.metrics().borrow_watched().current_term;
        self.shared.network.leader_lease.give_up(term);
        let mut leader = self.watch_leader();
        // Allow time for an immediate election, which takes a few fsyncs, and for another one after the
        // election timeout, in case `to` has just died. The other disks are probably as slow as this one.
        let timers = &self.shared.config.timers;
        let syncs = (self.shared.network.vote_sync.latest() * 4).min(timers.append);
        let until = runtime::now() + timers.election_max * 3 + syncs;
        loop {
            // Repeat the request: `to` refuses while its disk lags behind, and openraft asks only once. A
            // repeated request causes no second campaign.
            raft.trigger().transfer_leader(to.0).await.map_err(|e| stopped(&e, Applied::No))?;
            // If `to` has died, this node may be elected again, in a higher term. That also ends the wait,
            // and this node goes on leading.
            let over = leader.wait_for(|l| l.is_some_and(|l| l.node != me || l.term > term));
            if let Ok(over) = runtime::timeout(self.shared.config.timers.election_min / 4, over).await {
                return Ok(over.is_ok_and(|leader| leader.is_some_and(|l| l.node != me)));
            }
            if runtime::now() >= until {
                return Ok(false);
            }
        }
    }

    /// If this node leads, hands over to the voter with the longest log, and waits a
    /// moment for that voter to lead.
    pub async fn transfer_leader(&self) {
        let Ok(raft) = self.raft() else { return };
        let me = self.shared.config.node;
        let sites = self.sites();
        let target = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
            let matched =
                if metrics.state == ServerState::Leader { metrics.replication.as_ref() } else { None };
            matched.and_then(|matched| {
                let others = matched.iter().filter(|(node, _)| **node != me.0 && voters.contains(*node));
                let rank = |node: u64| Reverse(lead_rank(sites.as_deref(), NodeId(node)));
                others.max_by_key(|(node, matched)| (**matched, rank(**node))).map(|(node, _)| NodeId(*node))
            })
        };
        if let Some(target) = target {
            self.hand_over_to(target).await;
        }
    }

    /// As [`Consensus::transfer_leader_to`], and logs a failure.
    pub(super) async fn hand_over_to(&self, target: NodeId) {
        match self.transfer_leader_to(target).await {
            Ok(true) => {}
            Ok(false) => logs::warn!(to = %target, "no other server took over leadership in time"),
            Err(e) => logs::warn!(error = %e, to = %target, "cannot hand over leadership"),
        }
    }
}

//! A leader that has no majority with room on its disks hands over to a voter that has one.
//!
//! The two differ only where a route is missing: the leader cannot count on a voter that it does not reach.
//!
//! Holds: the lead moves only by an ordinary transfer, and never to a worse place (`site_lead`).
//! Not here: when the disks count as full (`full_disks`), and who asks for a hand-over (`peer_health`).

use std::collections::BTreeSet;

use super::site_lead::lead_rank;
use crate::raft::Consensus;
use crate::types::NodeId;

impl Consensus {
    /// Notes which voters, this one included, would refuse updates for lack of room if they led.
    pub(crate) fn set_refusing_voters(&self, voters: BTreeSet<NodeId>) {
        *self.shared.refusing_voters.lock() = voters;
    }

    pub(super) fn would_refuse_updates(&self, node: NodeId) -> bool {
        self.shared.refusing_voters.lock().contains(&node)
    }

    /// On the leader: hands over to the best voter that finds a majority among those `with_room`. Returns
    /// true if it has tried that.
    pub(crate) async fn pass_lead_towards_room(&self, with_room: &BTreeSet<NodeId>) -> bool {
        let leader = self.leader();
        let own = self.node();
        let sites = self.sites_by_fitness();
        let rank = |node: &NodeId| lead_rank(sites.as_deref(), *node);
        let mut fit = Vec::from_iter(with_room.iter().copied().filter(|node| *node != own));
        fit.retain(|node| rank(node) <= rank(&own) && self.has_all_applied(*node));
        fit.retain(|node| !self.would_refuse_updates(*node));
        fit.sort_by_key(rank);
        for to in fit {
            if self.finds_majority(to, with_room).await && self.leader() == leader {
                logs::warn!(%to, "another server reaches a majority with room on its disks: this one hands over");
                self.hand_over_to(to).await;
                return true;
            }
        }
        false
    }
}

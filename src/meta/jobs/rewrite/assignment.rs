//! Which server has the job of the rewriter: a follower if one offers, otherwise the leader.
//!
//! Holds: one server has the job at a time. That only saves work: `apply` checks each step, whoever planned
//! it. Not here: messages (`coordinator`), and clocks; methods take `now`.

use std::time::Duration;

use crate::runtime::Instant;
use crate::types::NodeId;

/// A server loses the job if it has not repeated its offer for this long. An election is shorter.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The leader's note of who rewrites.
#[derive(Debug, Default)]
pub(crate) struct Assignment {
    pub(super) holder: Option<NodeId>,
    /// The leader's term, and the holder's last offer in it; without a holder, the first offer.
    heard: Option<(u64, Instant)>,
}

impl Assignment {
    /// Notes an offer of `node`. `is_alone` is true if no follower can offer.
    pub(super) fn offer(&mut self, node: NodeId, leader: NodeId, term: u64, is_alone: bool, now: Instant) {
        if self.heard.is_none_or(|(known, _)| known != term) {
            *self = Self { holder: None, heard: Some((term, now)) };
        }
        let silence = self.heard.map_or(Duration::ZERO, |(_, at)| now.saturating_duration_since(at));
        let is_free = if node == leader {
            is_alone || silence > 2 * SILENCE_MAX
        } else {
            self.holder.is_none_or(|holder| holder == leader) || silence > SILENCE_MAX
        };
        if is_free || self.holder == Some(node) {
            *self = Self { holder: Some(node), heard: Some((term, now)) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_rewrites_only_while_no_follower_offers() {
        let mut assignment = Assignment::default();
        let start = crate::runtime::now();
        let offers = [(0, 1), (0, 2), (2, 2), (4, 3), (6, 1), (6, 3), (13, 1), (13, 2)];
        let holders = offers.map(|(second, node)| {
            assignment.offer(NodeId(node), NodeId(1), 1, false, start + Duration::from_secs(second));
            assignment.holder.map_or(0, |holder| holder.0)
        });
        assert_eq!(holders, [0, 2, 2, 2, 2, 3, 1, 2]);
    }
}

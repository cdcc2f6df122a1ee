//! Followers campaign early when their leader's process is gone.
//!
//! openraft waits for the leader's lease and then for an election timeout, because a silent leader may only
//! be busy. A leader whose connection has broken too is not worth the second wait. Its followers campaign as
//! soon as the lease is over, in the order of their ids, so that they do not split the vote.
//!
//! Started by `take_part`. Holds: no lease is cut short. The campaign begins with a pre-vote, which openraft
//! neither asks for nor gives while the lease lasts. If it fails, the election timeouts apply.

use std::time::Duration;

use crate::net::Channel;
use crate::raft::{Consensus, Leader};
use crate::runtime;

impl Consensus {
    /// Runs as long as this node takes part in consensus.
    pub(crate) async fn campaign_early(self) {
        let (Ok(raft), timers) = (self.raft(), self.timers()) else { return };
        // The leader when it last spoke, and the number of the connection to it.
        let mut spoke = None;
        loop {
            let mut pause = timers.election_min;
            if let Some((leader, channel, turn)) = self.followed() {
                let (silence, now) = (self.leader_silence(), (leader, channel.connection_count()));
                if silence < timers.heartbeat * 2 {
                    spoke = Some(now);
                }
                if silence < turn {
                    pause = turn - silence;
                } else if spoke.take().is_some_and(|then| then != now || !channel.is_connected())
                    && self.may_elect()
                {
                    logs::info!(leader = %leader.node, "the connection to the silent leader has broken: this server campaigns");
                    if raft.trigger().elect(true).await.is_err() {
                        // Consensus has stopped, which `watch` reports.
                        return;
                    }
                }
            }
            runtime::sleep(pause).await;
        }
    }

    /// On a voter that follows: its leader, a channel to it, and the silence after which it is this node's
    /// turn.
    fn followed(&self) -> Option<(Leader, Channel, Duration)> {
        let (leader, voters, timers) = (self.leader()?, self.voters()?, self.timers());
        let others = voters.iter().filter(|node| **node != leader.node);
        let (rank, _) = (0_u32..).zip(others).find(|(_, node)| **node == self.node())?;
        let channel = self.shared.network.control_channel(leader.node, &self.address(leader.node)?);
        // The others may have heard the leader a moment later. A pre-vote and a vote take two round trips.
        let first = timers.election_max + timers.heartbeat / 2;
        let turn = first + (timers.heartbeat + channel.round_trip() * 2) * rank;
        Some((leader, channel, turn))
    }
}

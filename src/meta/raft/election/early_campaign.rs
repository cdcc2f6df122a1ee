//! Followers campaign as soon as the lease of a silent leader is over.
//!
//! openraft waits for the leader's lease and then for an election timeout, which only serves to keep the
//! followers from splitting the vote. Here they take turns instead, by `lead_rank` and id. After
//! needless elections they first wait for their `tolerance`, unless the connection has broken too.
//!
//! Started by `take_part`. Holds: no lease is cut short. The campaign begins with a pre-vote, which openraft
//! neither asks for nor gives while the lease lasts. If it fails, the election timeouts apply.

use std::time::Duration;

use super::site_lead::lead_rank;
use crate::net::Channel;
use crate::raft::{Consensus, Leader};
use crate::runtime;

impl Consensus {
    /// Runs as long as this node takes part in consensus.
    pub(crate) async fn campaign_early(self) {
        let Ok(raft) = self.raft() else { return };
        let timers = self.timers();
        let tolerance = &self.shared.network.tolerance;
        let mut has_campaigned = false;
        let mut has_overslept = false;
        // The leader, and the number of the connection to it when it last spoke.
        let mut spoke = None;
        loop {
            let mut pause = timers.election_min;
            if let Some((leader, channel, delay)) = self.followed() {
                let silence = self.leader_silence();
                let now = Some((leader, channel.connection_count()));
                if silence < timers.heartbeat * 2 || spoke.is_none_or(|(then, _)| then != leader) {
                    spoke = now;
                }
                tolerance
                    .set_gone(silence >= timers.election_max && (spoke != now || !channel.is_connected()));
                let turn = tolerance.get() + delay;
                if silence < turn {
                    // From the end of the lease on, look at the connection with every heartbeat.
                    let look = timers.election_max.checked_sub(silence).filter(|left| !left.is_zero());
                    pause = look.unwrap_or(timers.heartbeat).min(turn - silence);
                    has_campaigned = false;
                } else if has_overslept {
                    // This node has stood still, so the leader's messages may be waiting in a socket.
                    pause = timers.heartbeat * 2;
                } else if !std::mem::replace(&mut has_campaigned, true) && self.may_elect() {
                    logs::info!(leader = %leader.node, ?silence, "the leader is silent: this server campaigns");
                    if raft.trigger().elect(true).await.is_err() {
                        // Consensus has stopped, which `watch` reports.
                        return;
                    }
                }
            }
            let began = runtime::now();
            runtime::sleep(pause).await;
            has_overslept = began.elapsed() > pause + timers.heartbeat * 2;
        }
    }

    /// On a voter that follows: its leader, a channel to it, and how long this node lets others go first.
    fn followed(&self) -> Option<(Leader, Channel, Duration)> {
        let leader = self.leader()?;
        let voters = self.voters()?;
        let timers = self.timers();
        let sites = self.sites();
        let mut others: Vec<_> = voters.iter().filter(|node| **node != leader.node).collect();
        others.sort_by_key(|node| lead_rank(sites.as_deref(), **node));
        let (rank, _) = (0_u32..).zip(others).find(|(_, node)| **node == self.node())?;
        let channel = self.shared.network.control_channel(leader.node, &self.address(leader.node)?);
        // The others may have heard the leader a moment later. A pre-vote and a vote take two round trips.
        let delay = timers.heartbeat / 2 + (timers.heartbeat + channel.round_trip() * 2) * rank;
        Some((leader, channel, delay))
    }
}

//! A leader that cannot commit makes way for another.
//!
//! Heartbeats are small and have a connection of their own. So a leader keeps its role on a path that drops
//! large packets, although no entry arrives. It cannot hand over, because no follower has its whole log.
//! Instead it falls silent (`check_quorum`), and the others elect one of themselves.
//!
//! After a cut between sites, the leader's majority may need a voter whose disk hangs, or the leader itself
//! may be that voter. The lead then passes through the tie-breaker to the other site (`site_lead`).
//!
//! Started by `take_part`. Holds: a leader stays while entries move towards its followers, however slowly,
//! and if the others are no majority without it.
//! Not here: a leader whose own disk hangs while the others commit (`disk_stall`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};

use super::tolerance::EXTRA_MAX;
use crate::raft::{Consensus, Metrics};
use crate::runtime::{self, AdaptiveTimeout, Instant};

/// Time between two checks.
const LOOK: Duration = Duration::from_millis(250);
/// How long the log may stand still: twice what an entry needs with syncs of 2 s. The time grows up to
/// [`STALL_MAX`], because another leader would not help if the followers' disks are slower still.
const STALL_MIN: Duration = Duration::from_secs(8);
const STALL_MAX: Duration = Duration::from_mins(2);
/// Fewer bytes are no progress: hellos and appends without entries pass where entries do not.
const PROGRESS_LEN: u64 = 64 << 10;
/// A follower counts as answering, and a backlog as moving, for this long after the last sign.
const LATELY: Duration = Duration::from_secs(2);

/// The last progress of a log whose next entry waits for the followers.
struct Stall {
    committed: Option<u64>,
    delivered: u64,
    since: Instant,
}

/// True on a leader that has an entry which is not committed, while the voters that answer it are a majority
/// by themselves. If the leader's links are known to be bad, silent voters count too: the others may reach
/// them. The leader must have stored the entry, except after a cut, where its own disk may be the obstacle.
fn waits_for_others(metrics: &Metrics, drops_entries: bool, is_cut: bool) -> bool {
    let (Some(matched), Some(answers)) = (&metrics.replication, &metrics.heartbeat) else { return false };
    let stored = matched.get(&metrics.id).copied().flatten().map(|id| id.index);
    let newest = if is_cut { metrics.last_log_index } else { stored };
    let has_bad_link = drops_entries || is_cut;
    let answers = |node: &&u64| {
        let has_answered = answers.get(*node).copied().flatten().is_some_and(|at| at.elapsed() < LATELY);
        **node != metrics.id && (has_answered || has_bad_link)
    };
    let is_majority = |voters: &BTreeSet<u64>| voters.iter().filter(answers).count() > voters.len() / 2;
    metrics.state == ServerState::Leader
        && newest > metrics.cluster_committed.map(|id| id.index)
        && metrics.membership_config.membership().get_joint_config().iter().all(is_majority)
}

impl Consensus {
    /// Resigns whenever this node leads and its log stands still. Runs as long as this node takes part in
    /// consensus.
    pub(crate) async fn watch_commit_stall(self) {
        let network = &self.shared.network;
        let patience = AdaptiveTimeout::new(STALL_MIN, STALL_MAX);
        let mut stall: Option<Stall> = None;
        loop {
            runtime::sleep(LOOK).await;
            let Ok(raft) = self.raft() else { return };
            let drops_entries = network.links.any_drops_entries();
            let beyond_cut = self.site_beyond_cut();
            let (term, committed, waits) = {
                let metrics = raft.metrics();
                let now = metrics.borrow_watched();
                let waits = waits_for_others(&now, drops_entries, beyond_cut.is_some());
                (now.current_term, now.cluster_committed.map(|id| id.index), waits)
            };
            let delivered = self.look_at_links();
            if let Some(over) = stall.take_if(|stall| stall.committed != committed) {
                patience.answered(over.since.elapsed());
            }
            stall = stall.filter(|stall| waits && delivered.abs_diff(stall.delivered) < PROGRESS_LEN);
            if !waits {
                continue;
            }
            let lasted =
                stall.get_or_insert(Stall { committed, delivered, since: runtime::now() }).since.elapsed();
            if lasted < patience.get() {
                continue;
            }
            if let Some(site) = beyond_cut {
                self.yield_to(site).await;
            }
            if drops_entries || beyond_cut.is_none() {
                logs::warn!(
                    node = %self.node(), term, committed, ?lasted,
                    "the followers answer this leader, but store nothing: it falls silent, so that they elect another"
                );
                let timers = &self.shared.config.timers;
                network.check_quorum.resign(term, timers.append.max(timers.election_max * 6 + EXTRA_MAX));
            }
            patience.ran_out();
            stall = None;
        }
    }

    /// Notes the backlogs, and returns the bytes of entries that all followers have received.
    fn look_at_links(&self) -> u64 {
        let mut backlogs = BTreeMap::new();
        let mut delivered = 0;
        for (node, channel) in self.shared.network.append_channels() {
            let (pushed, taken) = channel.sending_progress();
            if pushed > taken && channel.is_delivering(LATELY) {
                backlogs.insert(node, channel.delivered_len());
            }
            delivered += channel.delivered_len();
        }
        self.shared.network.links.look(&backlogs);
        delivered
    }
}

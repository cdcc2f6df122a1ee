//! A leader whose disk does not answer hands over to another server.
//!
//! A disk that hangs causes no error: the others commit entries on their disks, and the leader applies them
//! from memory. That works only until the leader needs a record from its disk, or until unwritten data fills
//! its memory: then every caller waits for as long as the disk hangs. So the leader checks whether the others
//! keep committing entries that its own disk does not take.
//!
//! Started by `take_part`. Holds: if all disks are slow, or if the others cannot commit without this server,
//! the leader stays. Not here: which server takes over (`transfer`).

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::raft::Consensus;
use crate::raft::types::TypeConfig;
use crate::runtime::{self, Instant};

/// Time between two checks.
const LOOK: Duration = Duration::from_millis(250);
/// How long the leader's disk may lag behind. A busy disk delays a write by tenths of a second,
/// which callers hardly notice.
const LATE_MAX: Duration = Duration::from_secs(2);
/// This disk counts as late only if it has written no entry while the commit index advanced at least this
/// many times. Fewer would prove nothing: even a disk that is as fast as the others may be behind by a write
/// or two.
const ADVANCES_MIN: u32 = 3;

/// How far the disk of this node lags behind the others.
#[derive(Debug)]
struct Lag {
    /// The index of the last entry on this disk. `since` is the moment when the disk got stuck there: after
    /// that moment, the disk has written no further entry, and has been behind the commit index.
    own: Option<u64>,
    since: Instant,
    /// The last committed entry. `advances` counts how often it has advanced after the moment `since`.
    committed: Option<u64>,
    advances: u32,
}

impl Lag {
    fn new(own: Option<u64>, committed: Option<u64>, now: Instant) -> Self {
        Self { own, since: now, committed, advances: 0 }
    }

    /// True if this disk takes nothing while the others commit one entry after another.
    fn is_late(&mut self, own: Option<u64>, committed: Option<u64>, now: Instant) -> bool {
        if own != self.own || committed <= own {
            *self = Self::new(own, committed, now);
        }
        self.advances += u32::from(committed > self.committed);
        self.committed = committed;
        self.advances >= ADVANCES_MIN && now.saturating_duration_since(self.since) >= LATE_MAX
    }
}

/// On a leader: the last entry on its disk, and the last committed entry.
fn progress(metrics: &openraft::RaftMetrics<TypeConfig>) -> Option<(Option<u64>, Option<u64>)> {
    let matched = metrics.replication.as_ref()?;
    if metrics.state != ServerState::Leader {
        return None;
    }
    // A leader that is being removed has no progress of its own.
    let own = matched.get(&metrics.id)?;
    Some((own.map(|id| id.index), metrics.cluster_committed.map(|id| id.index)))
}

impl Consensus {
    /// Hands over the lead whenever this node leads and its disk is late. Runs as long as this node takes
    /// part in consensus.
    pub(crate) async fn watch_disk_stall(self) {
        let stopping = self.shared.tasks.stopping();
        let mut lag = Lag::new(None, None, runtime::now());
        loop {
            tokio::select! {
                () = runtime::sleep(LOOK) => {}
                () = stopping.stopped() => return,
            }
            let Ok(raft) = self.raft() else { return };
            let now = progress(&raft.metrics().borrow_watched());
            let Some((own, committed)) = now else {
                lag = Lag::new(None, None, runtime::now());
                continue;
            };
            if !lag.is_late(own, committed, runtime::now()) {
                continue;
            }
            logs::warn!(
                node = %self.shared.config.node, on_disk = own, committed,
                "the disk of this leader does not answer: the leader hands over to another server"
            );
            tokio::select! {
                () = self.transfer_leader() => {}
                () = stopping.stopped() => return,
            }
            // Consensus on this node may now block until the disk has stored the vote for the next leader.
            // Callers do not keep waiting for this node: it gets no more acknowledgements, so it soon stops
            // saying that it leads.
            lag = Lag::new(own, committed, runtime::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_writes_nothing_while_others_commit_is_late() {
        let began = runtime::now();
        let after = |tenths: u64| began + Duration::from_millis(100 * tenths);
        let mut lag = Lag::new(None, None, began);
        assert!(!lag.is_late(Some(5), Some(5), after(100)), "nothing to take");
        assert!(!lag.is_late(Some(5), Some(9), after(200)));
        assert!(!lag.is_late(Some(8), Some(30), after(300)), "slow, but not hanging");
        assert!(!lag.is_late(Some(8), Some(31), after(310)));
        assert!(!lag.is_late(Some(8), Some(31), after(400)), "the others stand still too");
        assert!(!lag.is_late(Some(8), Some(32), after(401)));
        assert!(lag.is_late(Some(8), Some(33), after(402)));
        assert!(!lag.is_late(Some(33), Some(34), after(403)), "it answers again");
    }
}

//! Collects subleases: the leader takes over the leases that followers have given (decision 0043).
//!
//! Holds: a collection ends with the follower's leases in the leader's table, or with a new lease epoch. It
//! goes on if its update is cancelled, because a follower hands its leases over only once.
//! Not here: what is subleased (`subleases`), the follower's side (`sublessee`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::subleases::Due;
use super::table::LeaseTable;
use crate::peers::Peers;
use crate::runtime::{self, Instant};
use crate::types::{InodeId, NodeId};
use crate::work_division::{Division, LeaseEpoch, Leases, RANGES_MAX, Range, Sublessee};

/// Longest time of a collection for which no update waits.
const COLLECTION_MAX: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Collector {
    table: Arc<Mutex<LeaseTable>>,
    peers: Arc<Peers>,
    /// Notified when subleases have ended.
    ended: Arc<Notify>,
}

impl Collector {
    pub(super) fn new(table: Arc<Mutex<LeaseTable>>, peers: Arc<Peers>) -> Self {
        Self { table, peers, ended: Arc::default() }
    }

    /// Returns when none of `inodes` is subleased, at `deadline` at the latest. The inodes must be marked.
    pub(super) async fn collect(&self, inodes: &[InodeId], term: u64, deadline: Instant) {
        self.begin(term, |table, now| table.subleases.mark_due(inodes, now));
        loop {
            let ended = self.ended.notified();
            tokio::pin!(ended);
            ended.as_mut().enable();
            {
                let mut table = self.table.lock();
                let sublessees = table.subleases.sublessees(inodes);
                if sublessees.is_empty() {
                    return;
                }
                if runtime::now() >= deadline {
                    return self.give_up_on(&mut table, sublessees, "no answer in time");
                }
            }
            // After a timeout, the loop looks once more.
            let _ = runtime::timeout_at(deadline, ended).await;
        }
    }

    /// Begins to collect the subleases that are too old.
    pub(super) fn collect_old(&self, term: u64) {
        self.begin(term, |table, now| table.subleases.mark_old_due(now));
    }

    fn begin(&self, term: u64, mark_due: impl FnOnce(&mut LeaseTable, Instant) -> Due) {
        let mut table = self.table.lock();
        let now = runtime::now();
        let lease_epoch = table.lease_epoch(term, now);
        let due = mark_due(&mut table, now);
        drop(table);
        for (sublessee, ranges) in due {
            for ranges in ranges.chunks(RANGES_MAX) {
                // The task ends within `COLLECTION_MAX`.
                runtime::spawn("collector", self.clone().ask(sublessee, lease_epoch, ranges.to_vec()))
                    .detach();
            }
        }
    }

    async fn ask(self, sublessee: Sublessee, lease_epoch: LeaseEpoch, ranges: Vec<Range>) {
        let request = Division::Collect { table_id: sublessee.table_id, ranges: ranges.clone() };
        let answer = self.peers.divide::<Vec<Leases>>(sublessee.node, &request, COLLECTION_MAX).await;
        let mut table = self.table.lock();
        match answer {
            _ if !table.is_in(lease_epoch) => {}
            Ok(leases) => {
                table.take_over(&leases);
                table.subleases.returned(sublessee, &ranges);
            }
            Err(error) => self.give_up_on(&mut table, [sublessee.node], &error.to_string()),
        }
        self.ended.notify_waiters();
    }

    /// Gives up on the leases of `followers`. Any client may have one of them, so all leases must end.
    fn give_up_on(&self, table: &mut LeaseTable, followers: impl IntoIterator<Item = NodeId>, reason: &str) {
        let now = runtime::now();
        for node in followers {
            logs::warn!(%node, reason, "a follower does not hand over its leases: clients fetch their records anew");
            table.subleases.bar(node, now);
        }
        table.begin_lease_epoch(now);
        self.ended.notify_waiters();
    }
}

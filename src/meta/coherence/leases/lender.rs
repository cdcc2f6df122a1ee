//! Collects loans: the leader takes over the leases that followers have given (decision 0043).
//!
//! Holds: a collection ends with the follower's leases in the leader's table, or with a new lease epoch. It
//! goes on if its update is cancelled, because a follower hands its leases over only once.
//! Not here: what is lent (`loans`), the follower's side (`borrower`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::loans::Due;
use super::table::Table;
use crate::peers::Peers;
use crate::runtime::{self, Instant};
use crate::types::{InodeId, NodeId};
use crate::work_division::{Borrower, Division, LeaseEpoch, Leases, RANGES_MAX, Range};

/// Longest time of a collection for which no update waits.
const COLLECTION_MAX: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Lender {
    table: Arc<Mutex<Table>>,
    peers: Arc<Peers>,
    /// Notified when loans have ended.
    ended: Arc<Notify>,
}

impl Lender {
    pub(super) fn new(table: Arc<Mutex<Table>>, peers: Arc<Peers>) -> Self {
        Self { table, peers, ended: Arc::default() }
    }

    /// Returns when none of `inodes` is lent, at `deadline` at the latest. The inodes must be marked.
    pub(super) async fn collect(&self, inodes: &[InodeId], term: u64, deadline: Instant) {
        self.begin(term, |table, now| table.loans.call_in(inodes, now));
        loop {
            let ended = self.ended.notified();
            tokio::pin!(ended);
            ended.as_mut().enable();
            {
                let mut table = self.table.lock();
                let borrowers = table.loans.borrowers(inodes);
                if borrowers.is_empty() {
                    return;
                }
                if runtime::now() >= deadline {
                    return self.write_off(&mut table, borrowers, "no answer in time");
                }
            }
            // After a timeout, the loop looks once more.
            let _ = runtime::timeout_at(deadline, ended).await;
        }
    }

    /// Begins to collect the loans that are too old.
    pub(super) fn collect_old(&self, term: u64) {
        self.begin(term, |table, now| table.loans.call_in_old(now));
    }

    fn begin(&self, term: u64, call_in: impl FnOnce(&mut Table, Instant) -> Due) {
        let (mut table, now) = (self.table.lock(), runtime::now());
        let (lease_epoch, due) = (table.lease_epoch(term, now), call_in(&mut table, now));
        drop(table);
        for (borrower, ranges) in due {
            for ranges in ranges.chunks(RANGES_MAX) {
                // The task ends within `COLLECTION_MAX`.
                runtime::spawn("collect-loans", self.clone().ask(borrower, lease_epoch, ranges.to_vec()))
                    .detach();
            }
        }
    }

    async fn ask(self, borrower: Borrower, lease_epoch: LeaseEpoch, ranges: Vec<Range>) {
        let request = Division::Collect { book: borrower.book, ranges: ranges.clone() };
        let answer = self.peers.divide::<Vec<Leases>>(borrower.node, &request, COLLECTION_MAX).await;
        let mut table = self.table.lock();
        match answer {
            _ if !table.is_in(lease_epoch) => {}
            Ok(leases) => {
                table.take_over(&leases);
                table.loans.returned(borrower, &ranges);
            }
            Err(error) => self.write_off(&mut table, [borrower.node], &error.to_string()),
        }
        self.ended.notify_waiters();
    }

    /// Gives up on the leases of `followers`. Any client may have one of them, so all leases must end.
    fn write_off(&self, table: &mut Table, followers: impl IntoIterator<Item = NodeId>, reason: &str) {
        let now = runtime::now();
        for node in followers {
            logs::warn!(%node, reason, "a follower does not hand over its leases: clients fetch their records anew");
            table.loans.bar(node, now);
        }
        table.begin_lease_epoch(now);
        self.ended.notify_waiters();
    }
}

//! Keeps a client to the limit that an admin has set on its key (decision 0107).
//!
//! A call pays before it takes a file's lock or memory for blocks, or begins its deadline. So what the client
//! has accepted is stored at full speed, and a recall finds nothing that waits for the limit.
//! Not here: the limit that a command sets on itself (`throttle`).

use std::time::Duration;

use futures::future::BoxFuture;

use super::Connection;
use crate::Consumer;
use crate::net::{Bill, Lane, LeaderLink};
use crate::runtime::{self, Instant};
use crate::types::Update;
use crate::types::limits::{Cost, RateUnit};
use crate::wire::message::{MetaReply, MetaRequest};

runtime::task_local! {
    static IS_EXEMPT: ();
    static IS_PREPAID: ();
}

/// Runs `work`, which others may be waiting for. Its cost counts, but it waits for no limit.
pub fn exempt<F: Future>(work: F) -> impl Future<Output = F::Output> {
    IS_EXEMPT.scope((), work)
}

/// Runs a read whose bytes were paid for before it took its memory. Only its requests count, and it waits for
/// no limit.
pub(crate) fn prepaid<F: Future>(read: F) -> impl Future<Output = F::Output> {
    IS_PREPAID.scope((), read)
}

impl Connection {
    /// Announces new work, which may begin when the bill is ready.
    pub(crate) fn bill(&self, cost: Cost, lane: Lane) -> Bill {
        let Some(allowance) = self.allowance.as_ref().filter(|allowance| allowance.is_limited()) else {
            return Bill::default();
        };
        if IS_PREPAID.try_with(|_| ()).is_ok() {
            allowance.charge(Cost { bytes: 0, ..cost });
            return Bill::default();
        }
        if IS_EXEMPT.try_with(|_| ()).is_ok() {
            allowance.charge(cost);
            return Bill::default();
        }
        allowance.bill_user(Consumer::current().user, cost, lane)
    }

    /// The bill of a write of `len` bytes. It also waits for the requests of earlier flushes.
    pub(crate) fn bill_write(&self, len: usize) -> Bill {
        self.bill(Cost::of_bytes(len), Lane::Now)
    }

    pub(crate) fn bill_update(&self, update: &Update) -> Bill {
        Cost::of_update(update).map(|cost| self.bill(cost, Lane::Now)).unwrap_or_default()
    }

    /// Waits for the bill of work whose deadline has begun. After a wait, the work gets its time anew.
    pub(crate) async fn pay(&self, cost: Cost, lane: Lane, deadline: Instant) -> Instant {
        let bill = self.bill(cost, lane);
        if bill.is_paid() {
            return deadline;
        }
        bill.await;
        deadline.max(self.deadline())
    }

    /// `deadline`, or a later time if calls have lately waited for the limit. That wait is no failure.
    pub(crate) fn prolong(&self, deadline: Instant) -> Instant {
        let delayed_at = self.allowances.delayed_at();
        delayed_at.map_or(deadline, |at| deadline.max(at + self.options.call_timeout))
    }

    /// True if work has waited for the limit within the last `span`.
    pub(crate) fn is_delayed(&self, span: Duration) -> bool {
        self.allowances.delayed_at().is_some_and(|at| at.elapsed() < span)
    }

    pub(crate) fn own_rate(&self, unit: RateUnit) -> Option<u64> {
        self.allowance.as_ref()?.rate(unit)
    }

    /// Counts work that must not wait.
    pub(crate) fn charge(&self, cost: Cost) {
        if let Some(allowance) = &self.allowance {
            allowance.charge(cost);
        }
    }
}

impl LeaderLink for Connection {
    fn ask_leader(
        &self,
        request: MetaRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MetaReply, String>> {
        Box::pin(async move { self.request(&request, deadline).await.map_err(|error| error.to_string()) })
    }
}

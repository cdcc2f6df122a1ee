//! Lets calls wait for a renewal of the leases that is late, instead of sending a request each.
//!
//! Holds: only speed depends on this file. After its wait, a call checks the leases as any other does.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Instant};

#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// When the leader answers the open watch request, if that request prolongs the leases.
    due: Mutex<Option<Instant>>,
    ended: Notify,
}

impl Renewal {
    pub(super) fn begin(&self, due: Instant) {
        *self.due.lock() = Some(due);
    }

    pub(super) fn end(&self) {
        *self.due.lock() = None;
        self.ended.notify_waiters();
    }

    /// Waits for a renewal that is late by less than `patience`. True if it has ended.
    pub(super) async fn wait(&self, patience: Duration) -> bool {
        let mut ended = pin!(self.ended.notified());
        ended.as_mut().enable();
        let due = self.due.lock().filter(|due| (*due..*due + patience).contains(&runtime::now()));
        let Some(due) = due else { return false };
        runtime::timeout_at(due + patience, ended).await.is_ok()
    }
}

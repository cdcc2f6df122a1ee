//! Lets a lock request wait for the closes of its file that are still releasing locks.
//!
//! Without that wait, a program that closes a file and locks it again could find its own old lock in the way.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Instant};

/// Longest wait for closes that are giving locks back.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// If a close was the last one of its open file, the kernel reports that within this time.
const RELEASE_DELAY: Duration = Duration::from_millis(20);

/// Tracks the closes of one file that are still giving locks back. The kernel tells the mount of the last
/// close only after `close(2)` has returned. So a program may already request a lock while the mount is still
/// giving that lock back for the close.
#[derive(Debug, Default)]
pub(in crate::fs) struct PendingCloses {
    running: Mutex<Running>,
    ended: Notify,
}

/// The closes that have begun and not ended, by number.
#[derive(Debug, Default)]
struct Running {
    begun: u64,
    numbers: BTreeSet<u64>,
    /// The last close of a descriptor, after which the end of its open file may be reported.
    closed: Option<Instant>,
}

/// A guard for a close that is giving locks back. The close counts as running until the guard is dropped.
pub(in crate::fs) struct CloseGuard {
    closes: Arc<PendingCloses>,
    number: u64,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.closes.running.lock().numbers.remove(&self.number);
        self.closes.ended.notify_waiters();
    }
}

impl PendingCloses {
    /// Begins a close. This function never waits, so that the close cannot be cancelled here. The close makes
    /// the mount forget the lock owners, so no other request would give their locks back.
    pub(in crate::fs) fn begin(self: &Arc<Self>) -> CloseGuard {
        let mut running = self.running.lock();
        running.begun += 1;
        let number = running.begun;
        running.numbers.insert(number);
        CloseGuard { closes: self.clone(), number }
    }

    /// Notes the close of a descriptor whose open file may have locks.
    pub(in crate::fs) fn expect(&self) {
        self.running.lock().closed = Some(runtime::now());
    }

    /// True if no close is giving locks back.
    pub(in crate::fs) fn are_over(&self) -> bool {
        self.running.lock().numbers.is_empty()
    }

    /// Number of closes that have ended.
    pub(super) fn count(&self) -> u64 {
        let running = self.running.lock();
        running.begun - running.numbers.len() as u64
    }

    /// The number that identifies the close that began last.
    pub(super) fn last(&self) -> u64 {
        self.running.lock().begun
    }

    /// Waits until all closes up to number `last` have ended.
    pub(super) async fn until(&self, last: u64) {
        loop {
            // Register for the notification before the check, so that a close cannot end unnoticed in
            // between.
            let ended = self.ended.notified();
            if self.running.lock().numbers.first().is_none_or(|oldest| *oldest > last) {
                return;
            }
            ended.await;
        }
    }

    /// Waits for all closes that have begun. True if any has ended since `count` was read.
    pub(super) async fn any_since(&self, count: u64) -> bool {
        let (ended, closed) = (self.ended.notified(), self.running.lock().closed);
        if let Some(closed) = closed.filter(|_| self.count() == count) {
            let _ = runtime::timeout_at(closed + RELEASE_DELAY, ended).await;
        }
        // A close that takes longer than `CLOSE_WAIT_MAX` is waiting for the data servers. The locks of such
        // a close stay until its bytes are stored, so there is no point in waiting longer.
        let _ = runtime::timeout(CLOSE_WAIT_MAX, self.until(self.last())).await;
        self.count() != count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request for a busy lock waits only for the closes that have already begun, not for later ones. The
    /// closes do not wait for each other.
    #[tokio::test(start_paused = true)]
    async fn a_wait_for_closes_covers_only_those_that_began_before_it() {
        let (closes, began) = (Arc::<PendingCloses>::default(), runtime::now());
        assert!(!closes.any_since(0).await, "no close has begun");
        let first = closes.begin();
        let closing = async {
            let later = closes.begin();
            drop(first);
            later
        };
        let (any, later) = tokio::join!(closes.any_since(0), closing);
        assert!(any);
        assert_eq!((closes.count(), runtime::now()), (1, began), "the later one is not waited for");
        drop(later);
        assert_eq!(closes.count(), 2);
    }
}

//! Lets a lock request wait for the closes of its file that are still releasing locks.
//!
//! Without that wait, a program that closes a file and locks it again could find its own old lock in the way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Instant};

/// Longest wait for closes that are giving locks back.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a refused request waits for the kernel's report that a close was the last one of its open file.
/// The report is on its way by then, but another thread may get it. Nothing reports any other close as such.
const RELEASE_DELAY: Duration = Duration::from_millis(100);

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
    /// The open files with locks whose end may be reported, by handle, each with the time of its last close.
    expected: BTreeMap<u64, Instant>,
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

    /// Notes a close that may be the last one of an open file with locks.
    pub(in crate::fs) fn expect_release(&self, handle: u64) {
        self.running.lock().expected.insert(handle, runtime::now());
    }

    /// As [`Self::begin`], for the end of an open file.
    pub(in crate::fs) fn begin_release(self: &Arc<Self>, handle: u64) -> CloseGuard {
        let guard = self.begin();
        self.running.lock().expected.remove(&handle);
        guard
    }

    /// Waits for the ends of the open files that were closed by now. Those that live on delay nobody again.
    async fn until_released(&self) {
        let began = runtime::now();
        loop {
            let ended = self.ended.notified();
            if self.running.lock().expected.values().all(|closed| *closed > began) {
                return;
            }
            if runtime::timeout_at(began + RELEASE_DELAY, ended).await.is_err() {
                self.running.lock().expected.retain(|_, closed| *closed > began);
            }
        }
    }

    /// True if no close is giving locks back.
    pub(in crate::fs) fn are_over(&self) -> bool {
        self.running.lock().numbers.is_empty()
    }

    /// Number of closes that have ended.
    pub(in crate::fs) fn count(&self) -> u64 {
        let running = self.running.lock();
        running.begun - running.numbers.len() as u64
    }

    /// The number that identifies the close that began last.
    pub(in crate::fs) fn last(&self) -> u64 {
        self.running.lock().begun
    }

    /// Waits until all closes up to number `last` have ended.
    pub(in crate::fs) async fn until(&self, last: u64) {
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
    pub(in crate::fs) async fn any_since(&self, count: u64) -> bool {
        self.until_released().await;
        // A close that takes longer than `CLOSE_WAIT_MAX` is waiting for the data servers. The locks of such
        // a close stay until its bytes are stored, so there is no point in waiting longer.
        let _ = runtime::timeout(CLOSE_WAIT_MAX, self.until(self.last())).await;
        self.count() != count
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// A request for a busy lock waits only for the closes that have already begun, not for later ones. The
    /// closes do not wait for each other.
    #[tokio::test(start_paused = true)]
    async fn a_wait_for_closes_covers_only_those_that_began_before_it() {
        let closes = Arc::<PendingCloses>::default();
        let began = runtime::now();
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

    #[tokio::test(start_paused = true)]
    async fn neither_the_age_of_a_close_nor_another_close_ends_the_wait_for_its_release() {
        let closes = Arc::<PendingCloses>::default();
        closes.expect_release(1);
        runtime::sleep(RELEASE_DELAY * 2).await;
        let mut waiting = Box::pin(closes.any_since(0));
        for handle in [2, 1] {
            assert_eq!(waiting.as_mut().now_or_never(), None);
            drop(closes.begin_release(handle));
        }
        assert_eq!(waiting.now_or_never(), Some(true));
        closes.expect_release(3);
        assert!(!closes.any_since(2).await, "the open file has another descriptor");
        assert_eq!(closes.any_since(2).now_or_never(), Some(false));
    }
}

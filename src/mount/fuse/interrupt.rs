//! Interrupts: the caller of a request has received a signal.
//!
//! The kernel sends the number of the request, always through `/dev/fuse`, and perhaps before the request
//! itself arrives here. [`Interrupts`] keeps a list of waiting handlers and of interrupted requests.
//! Holds: a request costs nothing if its handler never checks for an interrupt; the lists are bounded.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of interrupted requests that are remembered: more than are ever in flight. The number of
/// each such request takes 8 bytes, and is removed when the request is answered. If the interrupt arrives
/// after the answer, the number stays until newer numbers replace it.
const EARLY_MAX: usize = 16 << 10;

/// Tells a handler whether the caller of its request has received a signal.
#[derive(Clone, Debug)]
pub struct Interrupt {
    unique: u64,
    table: Arc<Interrupts>,
}

impl Interrupt {
    /// Returns when the caller receives a signal, or at once if that has happened already. Without a signal
    /// this call never returns, so use it in a select together with the actual work. Dropping the call loses
    /// nothing.
    pub async fn interrupted(&self) {
        let _listed = Listed { unique: self.unique, table: &self.table };
        if let Some(interrupt) = self.table.wait(self.unique) {
            interrupt.await;
        }
    }

    /// True once the mount is gone, so that the answer reaches no caller.
    #[must_use]
    pub fn is_unmounted(&self) -> bool {
        self.table.all.load(Ordering::SeqCst)
    }

    /// True if the caller has received a signal.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        self.table.is_interrupted(self.unique)
    }
}

/// Removes a waiting handler from the list when dropped.
struct Listed<'a> {
    unique: u64,
    table: &'a Interrupts,
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.table.leave(self.unique);
    }
}

/// The interrupts of one mount.
#[derive(Debug, Default)]
pub struct Interrupts {
    state: Mutex<State>,
    /// The number of interrupted requests. If it is 0, the end of a request needs no lock.
    early_count: AtomicUsize,
    all: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    waiting: HashMap<u64, (Arc<Notify>, usize)>,
    /// The numbers of the interrupted requests. The kernel counts upwards, so the first request is the
    /// oldest.
    early: BTreeSet<u64>,
}

impl Interrupts {
    /// The interrupt of request `unique`, for its handler.
    #[must_use]
    pub fn of(self: &Arc<Self>, unique: u64) -> Interrupt {
        Interrupt { unique, table: self.clone() }
    }

    /// Called when the kernel reports that the caller of `unique` has received a signal.
    pub fn interrupt(&self, unique: u64) {
        let mut state = self.state.lock();
        if let Some((notify, _)) = state.waiting.get(&unique) {
            notify.notify_waiters();
        }
        state.early.insert(unique);
        if state.early.len() > EARLY_MAX {
            state.early.pop_first();
        }
        self.early_count.store(state.early.len(), Ordering::Release);
    }

    /// Called when the mount is gone: interrupts all waiting handlers.
    pub fn interrupt_all(&self) {
        self.all.store(true, Ordering::SeqCst);
        for (interrupt, _) in self.state.lock().waiting.values() {
            interrupt.notify_waiters();
        }
    }

    /// Called when request `unique` is answered.
    pub fn answered(&self, unique: u64) {
        if self.early_count.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut state = self.state.lock();
        state.early.remove(&unique);
        self.early_count.store(state.early.len(), Ordering::Release);
    }

    fn is_interrupted(&self, unique: u64) -> bool {
        self.all.load(Ordering::SeqCst)
            || self.early_count.load(Ordering::Acquire) != 0 && self.state.lock().early.contains(&unique)
    }

    /// Lists a handler as waiting, and returns a future that ends when request `unique` is interrupted.
    /// `None` if the request is already interrupted.
    fn wait(&self, unique: u64) -> Option<tokio::sync::futures::OwnedNotified> {
        let mut state = self.state.lock();
        let interrupted = state.early.contains(&unique) || self.all.load(Ordering::SeqCst);
        let (notify, count) = state.waiting.entry(unique).or_default();
        *count += 1;
        // Created under the lock, so it receives every later `notify_waiters`, even before it is polled.
        (!interrupted).then(|| notify.clone().notified_owned())
    }

    fn leave(&self, unique: u64) {
        let mut state = self.state.lock();
        if let Some((_, count)) = state.waiting.get_mut(&unique) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                state.waiting.remove(&unique);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn an_interrupt_is_noticed_before_and_during_the_wait() {
        let table = Arc::new(Interrupts::default());
        let early = table.of(2);
        let late = table.of(4);
        let never = table.of(6);
        table.interrupt(2);
        assert!(early.is_interrupted() && !late.is_interrupted());
        assert!(early.interrupted().now_or_never().is_some());
        let mut waits = Box::pin(late.interrupted());
        assert!((&mut waits).now_or_never().is_none());
        assert!(never.interrupted().now_or_never().is_none());
        table.interrupt(4);
        assert!(waits.now_or_never().is_some());
        assert_eq!(table.state.lock().waiting.len(), 0);
        assert!(!never.is_unmounted());
        table.interrupt_all();
        assert!(
            never.is_unmounted() && never.is_interrupted() && never.interrupted().now_or_never().is_some()
        );
        for unique in [2, 4] {
            table.answered(unique);
        }
        assert_eq!(table.early_count.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn interrupts_of_answered_requests_are_bounded() {
        let table = Arc::new(Interrupts::default());
        (0..3 * EARLY_MAX as u64).for_each(|unique| table.interrupt(unique));
        assert_eq!(table.state.lock().early.len(), EARLY_MAX);
    }
}

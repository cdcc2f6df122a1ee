//! [`FairSemaphore`]: a weighted semaphore whose waiters are served by user, and then by file.
//!
//! `budget` hands out memory with it, and `link_share` room on the link.
//! Holds: a request of any size is served once nothing else is held, and no later one passes it for being
//! smaller. A waiter that is dropped frees its place.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::consumer::Consumer;
use crate::runtime::{FairQueue, QueueTicket};

/// A capacity in any unit, such as bytes.
#[derive(Debug)]
pub struct FairSemaphore(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    capacity: u64,
    used: u64,
    waiting: FairQueue<u64, u64, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    len: u64,
    grant: oneshot::Sender<()>,
}

/// A part of the capacity, which is free again when this value is dropped.
#[derive(Debug)]
pub struct FairPermit {
    state: Arc<Mutex<State>>,
    len: u64,
    /// The place in the queue, if the permit had to be awaited.
    ticket: Option<QueueTicket<u64, u64>>,
}

impl FairSemaphore {
    /// A semaphore of which nothing is held.
    #[must_use]
    pub fn new(capacity: u64) -> Self {
        Self(Arc::new(Mutex::new(State { capacity, ..State::default() })))
    }

    /// Waits until it is the turn of `consumer`, and `len` units are free.
    #[macros::boxed]
    pub async fn take(&self, consumer: Consumer, len: u64) -> FairPermit {
        let (grant, granted) = oneshot::channel();
        let permit = self.enqueue(consumer, Waiter { len, grant });
        granted.await.expect("only a grant or the drop of its permit takes a waiter out of the queue");
        permit
    }

    fn enqueue(&self, consumer: Consumer, waiter: Waiter) -> FairPermit {
        let len = waiter.len;
        let mut state = self.0.lock();
        let ticket = state.waiting.push(consumer.user, consumer.file, len, waiter);
        state.serve();
        FairPermit { state: self.0.clone(), len, ticket: Some(ticket) }
    }

    /// Takes `len` units if that needs no wait.
    pub(crate) fn try_take(&self, len: u64) -> Option<FairPermit> {
        let mut state = self.0.lock();
        if !state.waiting.is_empty() || !state.fits(len) {
            return None;
        }
        state.used += len;
        Some(FairPermit { state: self.0.clone(), len, ticket: None })
    }

    /// Permits that exceed a lower capacity stay valid.
    pub(crate) fn set_capacity(&self, capacity: u64) {
        let mut state = self.0.lock();
        state.capacity = capacity;
        state.serve();
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.0.lock().used
    }
}

impl State {
    const fn fits(&self, len: u64) -> bool {
        self.used == 0 || self.used.saturating_add(len) <= self.capacity
    }

    fn serve(&mut self) {
        while self.waiting.peek().is_some_and(|next| self.fits(next.len))
            && let Some(waiter) = self.waiting.pop()
        {
            self.used += waiter.len;
            // If the waiter is being dropped, its permit gives the units back.
            let _ = waiter.grant.send(());
        }
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let was_waiting = self.ticket.is_some_and(|ticket| state.waiting.cancel(&ticket).is_some());
        if !was_waiting {
            state.used -= self.len;
        }
        state.serve();
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt, poll};

    use super::*;

    #[tokio::test]
    async fn a_user_who_comes_last_waits_for_one_turn_of_a_crowd() {
        let semaphore = &FairSemaphore::new(10);
        let held = semaphore.try_take(10);
        let take = |user, file| semaphore.take(Consumer::new(user, file), 10).map(move |_permit| user);
        let mut waiters = FuturesUnordered::from_iter((0..8).map(|file| take(1, file)));
        waiters.push(take(2, 0));
        assert!(poll!(waiters.next()).is_pending());
        drop(held);
        assert_eq!(waiters.collect::<Vec<_>>().await, [1, 2, 1, 1, 1, 1, 1, 1, 1]);
    }

    #[tokio::test]
    async fn a_dropped_waiter_frees_its_place_before_and_after_its_grant() {
        let semaphore = FairSemaphore::new(10);
        let held = semaphore.try_take(5);
        let mut long = Box::pin(semaphore.take(Consumer::default(), 100));
        let mut short = Box::pin(semaphore.take(Consumer::default(), 5));
        assert!(poll!(&mut long).is_pending());
        assert!(poll!(&mut short).is_pending() && semaphore.try_take(1).is_none(), "nothing passes");
        drop(long);
        assert_eq!(semaphore.used(), 10);
        drop(short);
        drop(held);
        assert_eq!(semaphore.used(), 0);
    }

    #[tokio::test]
    async fn a_request_beyond_the_capacity_is_served_alone_and_a_higher_capacity_serves_waiters() {
        let semaphore = FairSemaphore::new(10);
        let _long = semaphore.take(Consumer::default(), 100).await;
        let mut next = Box::pin(semaphore.take(Consumer::default(), 1));
        assert!(poll!(&mut next).is_pending());
        semaphore.set_capacity(101);
        assert!(poll!(&mut next).is_ready());
    }
}

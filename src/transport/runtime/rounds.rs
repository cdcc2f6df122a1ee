//! One answer for all callers that ask at about the same time.
//!
//! Some facts (how far a log goes, which server leads) can be fetched once and given to many callers. One
//! such fetch is a *round*.
//!
//! Holds: a caller gets the answer of a round that began *after* its own call. The answer of an earlier round
//! could miss something that happened before the call (the read-index method, Ongaro's thesis, 6.4). If a
//! caller goes away, the others need at most one new round.
//!
//! Not here: what is asked.

use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{spawn, yield_now};

/// Lets concurrent callers share rounds: a round asks one question once, and gives the answer to all of its
/// callers. All clones of a `Rounds` share the same rounds.
///
/// A caller that is alone runs the round itself. When there are several callers, spawned tasks run the rounds
/// for them. So no caller has to wait because another caller is dropped, or is not polled for a while.
pub struct Rounds<T> {
    state: Arc<Mutex<RoundState<T>>>,
    max: usize,
}

struct RoundState<T> {
    /// True while a caller runs a round alone in its own task, or is about to.
    alone: bool,
    /// Number of tasks that run shared rounds.
    running: usize,
    /// Callers that the next round will answer.
    next: Vec<oneshot::Sender<T>>,
}

impl<T> Clone for Rounds<T> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone(), max: self.max }
    }
}

impl<T: Clone + Send + 'static> Rounds<T> {
    /// Allows at most `max` shared rounds at a time. The choice is a trade-off. If `max` is 1, a caller must
    /// first wait for the running round to end, on average for half a round. If `max` is large, callers wait
    /// less, but each round serves only a few of them.
    #[must_use]
    pub fn new(max: usize) -> Self {
        let state = RoundState { alone: false, running: 0, next: Vec::new() };
        Self { state: Arc::new(Mutex::new(state)), max }
    }

    /// The answer of a round that begins after this call. `ask` runs one round. The callers of a shared round
    /// get the answer of a single `ask`, so all of them must ask the same thing.
    pub async fn join<F, R>(&self, ask: F) -> T
    where
        F: Fn() -> R + Clone + Send + 'static,
        R: Future<Output = T> + Send + 'static,
    {
        if let Some(turn) = self.begin_alone() {
            // Yield so that concurrent callers can arrive: if there are any, a shared round is cheaper.
            yield_now().await;
            if !self.has_company() {
                return ask().await;
            }
            drop(turn);
        }
        let answer = self.wait(&ask);
        match answer.await {
            Ok(answer) => answer,
            // The task that asked has panicked, or the runtime is stopping.
            Err(_) => ask().await,
        }
    }

    fn begin_alone(&self) -> Option<Alone<'_, T>> {
        let mut state = self.state.lock();
        if state.alone || state.running > 0 {
            return None;
        }
        state.alone = true;
        Some(Alone(self))
    }

    fn has_company(&self) -> bool {
        let state = self.state.lock();
        state.running > 0 || !state.next.is_empty()
    }

    fn wait<F, R>(&self, ask: &F) -> oneshot::Receiver<T>
    where
        F: Fn() -> R + Clone + Send + 'static,
        R: Future<Output = T> + Send + 'static,
    {
        let (waiter, answer) = oneshot::channel();
        let mut state = self.state.lock();
        state.next.push(waiter);
        let begin = state.running < self.max;
        state.running += usize::from(begin);
        drop(state);
        if begin {
            spawn("rounds", run(self.clone(), ask.clone())).detach();
        }
        answer
    }
}

struct Alone<'r, T>(&'r Rounds<T>);

impl<T> Drop for Alone<'_, T> {
    fn drop(&mut self) {
        self.0.state.lock().alone = false;
    }
}

/// Runs rounds until no caller waits.
async fn run<T: Clone, F: Fn() -> R, R: Future<Output = T>>(rounds: Rounds<T>, ask: F) {
    // If a round panics, each of its callers falls back to running `ask` itself. The callers that wait for
    // the next round do the same, unless another task still runs rounds and can answer them.
    let mut running = Running { rounds: &rounds, armed: true };
    loop {
        // Yield so that concurrent callers can join this round.
        yield_now().await;
        let waiting = {
            let mut state = rounds.state.lock();
            if state.next.is_empty() {
                state.running -= 1;
                running.armed = false;
                return;
            }
            std::mem::take(&mut state.next)
        };
        let answer = ask().await;
        for waiter in waiting {
            // A caller that has gone away needs no answer.
            let _ = waiter.send(answer.clone());
        }
    }
}

struct Running<'r, T> {
    rounds: &'r Rounds<T>,
    armed: bool,
}

impl<T> Drop for Running<'_, T> {
    fn drop(&mut self) {
        if self.armed {
            let mut state = self.rounds.state.lock();
            state.running -= 1;
            if state.running == 0 {
                state.next.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A caller that arrives in the middle of a round must not get the answer of that round: it could miss a
    /// write that was acknowledged after the round began and before the caller arrived.
    #[tokio::test]
    async fn a_caller_never_joins_a_round_that_began_before_it() {
        let rounds = Rounds::new(1);
        let gate = Arc::new(tokio::sync::Semaphore::new(0));
        let begun = Arc::new(AtomicU64::new(0));
        let ask = {
            let gate = gate.clone();
            let begun = begun.clone();
            move || {
                let gate = gate.clone();
                let number = begun.fetch_add(1, Ordering::SeqCst) + 1;
                async move {
                    gate.acquire().await.unwrap().forget();
                    number
                }
            }
        };
        let call = || {
            let rounds = rounds.clone();
            let ask = ask.clone();
            tokio::spawn(async move { rounds.join(ask).await })
        };
        let first = call();
        while begun.load(Ordering::SeqCst) == 0 {
            yield_now().await;
        }
        let late: Vec<_> = (0..100).map(|_| call()).collect();
        while rounds.state.lock().next.len() < 100 {
            yield_now().await;
        }
        gate.add_permits(2);
        assert_eq!(first.await.unwrap(), 1);
        for caller in late {
            assert_eq!(caller.await.unwrap(), 2, "one round for all who waited");
        }
        assert_eq!(begun.load(Ordering::SeqCst), 2);
        assert_eq!(rounds.state.lock().running, 0);
    }

    /// A caller that is dropped, or whose future is not polled, must not keep others waiting.
    #[tokio::test]
    async fn callers_do_not_depend_on_each_other() {
        let rounds = Rounds::new(1);
        let begun = Arc::new(AtomicU64::new(0));
        let ask = {
            let begun = begun.clone();
            move || {
                let number = begun.fetch_add(1, Ordering::SeqCst) + 1;
                async move { number }
            }
        };
        let mut alone = Box::pin(rounds.join(ask.clone()));
        assert!(futures::poll!(alone.as_mut()).is_pending());
        let mut waiting = Box::pin(rounds.join(ask.clone()));
        assert!(futures::poll!(waiting.as_mut()).is_pending());
        // From here on, the two earlier callers are no longer polled.
        assert!(rounds.join(ask.clone()).await >= 1);
        drop(alone);
        assert!(rounds.join(ask.clone()).await >= 2);
        drop(waiting);
        assert!(rounds.join(ask.clone()).await >= 3);
        while rounds.state.lock().running > 0 {
            yield_now().await;
        }
        assert!(!rounds.state.lock().alone);
    }

    #[tokio::test]
    async fn every_caller_gets_an_answer_even_if_a_round_panics() {
        let rounds = Rounds::new(1);
        let begun = Arc::new(AtomicU64::new(0));
        let ask = {
            let begun = begun.clone();
            move || {
                let number = begun.fetch_add(1, Ordering::SeqCst);
                async move {
                    assert!(number > 0, "the first round fails");
                    number
                }
            }
        };
        let callers = (0..3).map(|_| rounds.join(ask.clone()));
        let answers = futures::future::join_all(callers).await;
        assert!(answers.iter().all(|answer| *answer > 0), "{answers:?}");
        assert_eq!(rounds.state.lock().running, 0);
    }
}

//! [`Allowances`]: the limits that a process enforces, with credit that it draws from the leader.
//!
//! A client enforces the limit of its own key, and a gateway those of the access keys. All draw from one
//! token bucket for each rate, so they share it (decision 0107).
//!
//! Holds: without limits, work costs one atomic load. Work that waits holds no lock, and only the task of
//! [`Allowances::refill`] talks to the leader, so a caller that is not polled stops no other one. Work waits
//! neither for a leader that is away, nor after that task has ended.
//! Not here: which work waits, and for how long at most.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::credit::{Credit, Lane};
use crate::runtime::{self, Instant};
use crate::types::limits::{Cost, KeyLimit, LimitedKey, RateUnit};
use crate::wire::limits::{Draw, Drawn, LimitsRequest};
use crate::wire::message::{MetaReply, MetaRequest};

/// Longest wait for the leader's answer to a draw. It outlasts an election, and a far link with a full queue.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// During a long wait for credit, the leader is asked this often whether the wait still applies.
const LOOK_PERIOD: Duration = Duration::from_millis(250);

/// The way of a process to the leader.
pub trait LeaderLink: Send + Sync {
    /// Sends a request that may be repeated. The text of an error is only logged.
    fn ask_leader(&self, request: MetaRequest, deadline: Instant)
    -> BoxFuture<'_, Result<MetaReply, String>>;
}

/// The limits of some keys. The default has none.
#[derive(Debug, Default)]
pub struct Allowances {
    has_limits: AtomicBool,
    table: Mutex<Table>,
    /// Notified when a draw may be due.
    wanted: Notify,
}

#[derive(Debug, Default)]
struct Table {
    keys: BTreeMap<LimitedKey, BTreeMap<RateUnit, Credit>>,
    /// True once nobody draws any more.
    is_closed: bool,
    /// See [`Allowances::delayed_at`].
    delayed_at: Option<Instant>,
}

impl Allowances {
    /// From now on enforces these limits, and no others.
    pub fn follow(&self, limits: &[KeyLimit]) {
        let mut table = self.table.lock();
        if table.is_closed {
            return;
        }
        let mut old = std::mem::take(&mut table.keys);
        for limit in limits {
            let mut credits = old.remove(&limit.key).unwrap_or_default();
            for unit in RateUnit::ALL {
                if let Some(rate) = limit.rate(unit) {
                    credits.entry(unit).or_default().set_rate(rate);
                } else {
                    credits.remove(&unit);
                }
            }
            table.keys.insert(limit.key.clone(), credits);
        }
        self.has_limits.store(!table.keys.is_empty(), Relaxed);
    }

    /// The allowance of one key, whether it has a limit now or gets one later.
    #[must_use]
    pub fn of(self: &Arc<Self>, key: LimitedKey) -> Allowance {
        Allowance { all: self.clone(), key }
    }

    /// When the leader last said that work has to wait for a limit. It repeats that during a long wait.
    #[must_use]
    pub fn delayed_at(&self) -> Option<Instant> {
        self.table.lock().delayed_at
    }

    /// The task that draws credit for the work that waits. When it is dropped, all limits end for good.
    pub fn refill(self: &Arc<Self>, leader: Arc<dyn LeaderLink>) -> BoxFuture<'static, ()> {
        Box::pin(Refill { allowances: self.clone(), leader }.run())
    }

    /// Lets the work pass that is paid for, and returns the draws to begin.
    fn due(&self) -> Vec<Draw> {
        let mut table = self.table.lock();
        let mut due = Vec::new();
        for (key, credits) in &mut table.keys {
            for (unit, credit) in credits {
                if let Some(wish) = credit.pay_out()
                    && !credit.is_drawing
                {
                    credit.is_drawing = true;
                    due.push(Draw { key: key.clone(), unit: *unit, wish, is_for_older: false });
                }
            }
        }
        due
    }

    /// Takes the outcome of a draw whose wait is over.
    fn settle(&self, draw: &Draw, drawn: Drawn) {
        let mut table = self.table.lock();
        let Some(credits) = table.keys.get_mut(&draw.key) else { return };
        let Some(credit) = credits.get_mut(&draw.unit) else { return };
        credit.is_drawing = false;
        match drawn {
            Drawn::After { amount, .. } => credit.add(amount),
            Drawn::Waived => credit.waive(),
            Drawn::Unlimited => {
                credits.remove(&draw.unit);
            }
        }
        if credits.is_empty() {
            table.keys.remove(&draw.key);
            self.has_limits.store(!table.keys.is_empty(), Relaxed);
        }
    }
}

/// What one key may use in this process.
#[derive(Clone, Debug)]
pub struct Allowance {
    all: Arc<Allowances>,
    key: LimitedKey,
}

impl Allowance {
    /// True if the key has a limit.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.all.has_limits.load(Relaxed) && self.all.table.lock().keys.contains_key(&self.key)
    }

    /// The key's rate in `unit`, if it is limited.
    #[must_use]
    pub fn rate(&self, unit: RateUnit) -> Option<u64> {
        self.all.table.lock().keys.get(&self.key)?.get(&unit).map(Credit::rate)
    }

    /// Announces work. It may begin when the bill is ready.
    pub fn bill(&self, cost: Cost, lane: Lane) -> Bill {
        self.bill_user(0, cost, lane)
    }

    /// As [`Allowance::bill`], for one of several users of the key, who take turns.
    pub fn bill_user(&self, user: u64, cost: Cost, lane: Lane) -> Bill {
        let mut bill = Bill::default();
        self.with_credits(|unit, credit| {
            let place = bill.part(unit);
            *place = credit.take(cost.amount(unit), user, lane);
            place.is_some()
        });
        bill
    }

    /// Counts work that must not wait. Later work waits for it.
    pub fn charge(&self, cost: Cost) {
        self.with_credits(|unit, credit| {
            credit.charge(cost.amount(unit));
            cost.amount(unit) > 0
        });
    }

    /// Calls `change` for each rate of the key. It returns true if credit may be lacking.
    fn with_credits(&self, mut change: impl FnMut(RateUnit, &mut Credit) -> bool) {
        if !self.all.has_limits.load(Relaxed) {
            return;
        }
        let mut table = self.all.table.lock();
        let Some(credits) = table.keys.get_mut(&self.key) else { return };
        for (unit, credit) in credits {
            if change(*unit, credit) && !credit.is_drawing {
                self.all.wanted.notify_one();
            }
        }
    }
}

/// A future that is ready once its work is paid for, and stays ready. The work keeps its place in the queue
/// until the bill is dropped. The default is paid.
#[derive(Debug, Default)]
#[must_use = "work that does not await its bill is not limited"]
pub struct Bill {
    bytes: Option<oneshot::Receiver<()>>,
    requests: Option<oneshot::Receiver<()>>,
}

impl Bill {
    /// True if the work need not wait.
    #[must_use]
    pub const fn is_paid(&self) -> bool {
        self.bytes.is_none() && self.requests.is_none()
    }

    const fn part(&mut self, unit: RateUnit) -> &mut Option<oneshot::Receiver<()>> {
        match unit {
            RateUnit::Bytes => &mut self.bytes,
            RateUnit::Requests => &mut self.requests,
        }
    }
}

impl Future for Bill {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { bytes, requests } = self.get_mut();
        for part in [bytes, requests] {
            if let Some(receiver) = part.as_mut() {
                // The channel only ever closes.
                let _ = ready!(receiver.poll_unpin(cx));
                *part = None;
            }
        }
        Poll::Ready(())
    }
}

struct Refill {
    allowances: Arc<Allowances>,
    leader: Arc<dyn LeaderLink>,
}

impl Refill {
    async fn run(self) {
        let mut running = FuturesUnordered::new();
        loop {
            for draw in self.allowances.due() {
                running.push(self.fill(draw));
            }
            // A dropped branch loses nothing: the draws stay in `running`, and each round looks at all keys.
            tokio::select! {
                biased;
                Some(()) = running.next() => {}
                () = self.allowances.wanted.notified() => {}
            }
        }
    }

    async fn fill(&self, draw: Draw) {
        let drawn = self.draw_and_wait(&draw).await;
        self.allowances.settle(&draw, drawn);
    }

    async fn draw_and_wait(&self, draw: &Draw) -> Drawn {
        let drawn = self.ask(draw.clone()).await;
        let Drawn::After { wait_ms, .. } = drawn else { return drawn };
        let began = runtime::now();
        let wait = Duration::from_millis(wait_ms);
        if !wait.is_zero() {
            self.note_delay();
        }
        while began.elapsed() + LOOK_PERIOD < wait {
            runtime::sleep(LOOK_PERIOD).await;
            let news = self.ask(Draw { wish: 0, ..draw.clone() }).await;
            if !matches!(news, Drawn::After { .. }) {
                return news;
            }
            self.note_delay();
        }
        let left = wait.saturating_sub(began.elapsed());
        if !left.is_zero() {
            runtime::sleep(left).await;
        }
        drawn
    }

    fn note_delay(&self) {
        self.allowances.table.lock().delayed_at = Some(runtime::now());
    }

    /// Without an answer, the work goes on. If it needs the leader too, it reports the failure itself.
    async fn ask(&self, draw: Draw) -> Drawn {
        let deadline = runtime::now() + ANSWER_MAX;
        let asking = self.leader.ask_leader(MetaRequest::Limits(LimitsRequest::Draw(draw)), deadline);
        let error = match runtime::timeout_at(deadline, asking).await {
            Ok(Ok(MetaReply::Drawn(drawn))) => return drawn,
            Ok(Ok(other)) => format!("the answer is {other:?}"),
            Ok(Err(error)) => error,
            Err(late) => late.to_string(),
        };
        logs::debug!(%error, "cannot draw credit for a limited key: its work goes on");
        Drawn::Waived
    }
}

impl Drop for Refill {
    fn drop(&mut self) {
        let mut table = self.allowances.table.lock();
        *table = Table { is_closed: true, ..Table::default() };
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;
    use crate::types::KeySerial;

    const KEY: LimitedKey = LimitedKey::Key(KeySerial(7));
    const SECOND: Duration = Duration::from_secs(1);

    /// A leader that gives this answer to every draw, or else none.
    struct Leader(Mutex<Option<Drawn>>);

    impl LeaderLink for Leader {
        fn ask_leader(&self, _: MetaRequest, _: Instant) -> BoxFuture<'_, Result<MetaReply, String>> {
            let answer = *self.0.lock();
            match answer {
                Some(drawn) => Box::pin(std::future::ready(Ok(MetaReply::Drawn(drawn)))),
                None => Box::pin(std::future::pending()),
            }
        }
    }

    fn limited(answer: Option<Drawn>) -> (Arc<Allowances>, Arc<Leader>, runtime::Task<()>) {
        let allowances = Arc::new(Allowances::default());
        allowances.follow(&[KeyLimit { key: KEY, bytes: NonZeroU64::new(10), requests: None }]);
        let leader = Arc::new(Leader(Mutex::new(answer)));
        let task = runtime::spawn("refill", allowances.refill(leader.clone()));
        (allowances, leader, task)
    }

    fn bill(allowances: &Arc<Allowances>, len: usize) -> Bill {
        allowances.of(KEY).bill(Cost::of_bytes(len), Lane::Now)
    }

    #[tokio::test(start_paused = true)]
    async fn work_waits_for_its_credit_and_other_keys_and_rates_do_not() {
        let (allowances, _, _task) = limited(Some(Drawn::After { amount: 10, wait_ms: 1000 }));
        let began = runtime::now();
        let unpolled = bill(&allowances, 20);
        let other = allowances.of(LimitedKey::AccessKey("other".into()));
        assert!(other.bill(Cost::of_bytes(20), Lane::Now).is_paid());
        assert!(allowances.of(KEY).bill(Cost::REQUEST, Lane::Now).is_paid());
        bill(&allowances, 10).await;
        assert_eq!(began.elapsed().as_secs(), 3);
        unpolled.await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_ends_soon_after_the_limit_is_lifted() {
        let (allowances, leader, _task) = limited(Some(Drawn::After { amount: 1, wait_ms: u64::MAX }));
        let mut waiting = bill(&allowances, 1);
        assert!(runtime::timeout(60 * SECOND, &mut waiting).await.is_err());
        assert!(allowances.delayed_at().is_some_and(|at| at.elapsed() < SECOND));
        *leader.0.lock() = Some(Drawn::Unlimited);
        runtime::timeout(SECOND, waiting).await.unwrap();
        assert!(!allowances.of(KEY).is_limited());
    }

    #[tokio::test(start_paused = true)]
    async fn work_waits_neither_for_a_silent_leader_nor_for_a_task_that_has_ended() {
        let (allowances, _, task) = limited(None);
        runtime::timeout(ANSWER_MAX + SECOND, bill(&allowances, 1)).await.unwrap();
        assert_eq!(allowances.delayed_at(), None, "an outage prolongs no call");
        let waiting = bill(&allowances, 1);
        assert!(!waiting.is_paid(), "the limit stays");
        drop(task);
        runtime::timeout(SECOND, waiting).await.unwrap();
        allowances.follow(&[KeyLimit { key: KEY, bytes: NonZeroU64::new(10), requests: None }]);
        assert!(bill(&allowances, 1).is_paid());
    }
}

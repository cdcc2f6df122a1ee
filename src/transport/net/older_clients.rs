//! Holds back the requests of clients that are too old to keep to the limit of their key.
//!
//! Such a client takes a long silence for a failure of the server. Holds: a request is held only for a time
//! that its client tolerates, and then passes on credit. So the client gets no error, and its later requests
//! wait for the debt. It exceeds only a rate that is too low for what it keeps in flight (decision 0107).
//! Not here: permits, and whether the request or its answer is held (`serve`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::allowances::{Allowance, Allowances, Bill};
use super::callers::{PeerInfo, Proof};
use super::credit::Lane;
use crate::runtime::{Instant, now, timeout_at};
use crate::types::limits::{Cost, LimitedKey};
use crate::types::{KeyRole, Level};
use crate::wire::Role;

/// The longest hold: half of the silence after which a reader gives up.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// A writer gives a replica up that is later than the others by 250 ms, and by four times the average time of
/// a put. So the answer to a put is held for this long, or for twice the average of the earlier holds.
const PUT_HOLD_FIRST: Duration = Duration::from_millis(150);
/// The weight of a new hold in that average is one in so many, as in the writer's.
const AVERAGE_PARTS: u32 = 8;

/// One connection of such a client.
#[derive(Debug)]
pub(super) struct OlderClient {
    allowance: Allowance,
    average_put_hold: Mutex<Duration>,
}

impl OlderClient {
    /// `None` if `peer` keeps to its limit itself, or can have none.
    pub(super) fn of(peer: &PeerInfo, allowances: &Arc<Allowances>) -> Option<Arc<Self>> {
        let Proof::Key(key) = &peer.proof else { return None };
        let is_older = peer.role == Role::Client && peer.program.levels.last < Level::KEY_LIMITS;
        if !is_older || key.role == KeyRole::Server {
            return None;
        }
        let allowance = allowances.of(LimitedKey::Key(key.serial));
        Some(Arc::new(Self { allowance, average_put_hold: Mutex::default() }))
    }

    /// Counts a request whose client waits until `deadline`. `None` if it need not be held.
    pub(super) fn hold(
        self: &Arc<Self>,
        cost: impl FnOnce() -> Option<Cost>,
        is_put: bool,
        deadline: Instant,
    ) -> Option<Hold> {
        let cost = if self.allowance.is_limited() { cost() } else { None };
        let bill = cost.map(|cost| self.allowance.bill(cost, Lane::Now)).unwrap_or_default();
        if bill.is_paid() {
            if is_put {
                self.note_put(Duration::ZERO);
            }
            return None;
        }
        let began = now();
        let mut hold_max = HOLD_MAX.min(deadline.saturating_duration_since(began) / 2);
        if is_put {
            let average = *self.average_put_hold.lock();
            hold_max = hold_max.min(PUT_HOLD_FIRST.max(2 * average));
        }
        Some(Hold { client: self.clone(), cost: cost?, bill, began, until: began + hold_max, is_put })
    }

    fn note_put(&self, held: Duration) {
        let mut average = self.average_put_hold.lock();
        *average = (*average * (AVERAGE_PARTS - 1) + held) / AVERAGE_PARTS;
    }
}

/// The wait of one request for its credit.
pub(super) struct Hold {
    client: Arc<OlderClient>,
    cost: Cost,
    bill: Bill,
    began: Instant,
    until: Instant,
    is_put: bool,
}

impl Hold {
    pub(super) async fn pass(mut self) {
        if timeout_at(self.until, &mut self.bill).await.is_err() {
            self.client.allowance.overdraw(self.bill, self.cost);
        }
        if self.is_put {
            self.client.note_put(self.began.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use futures::future::{BoxFuture, join_all};

    use super::super::allowances::LeaderLink;
    use super::*;
    use crate::types::KeySerial;
    use crate::types::limits::KeyLimit;
    use crate::wire::limits::Drawn;
    use crate::wire::message::{MetaReply, MetaRequest};

    /// A client whose key gets no credit.
    fn starved() -> Arc<OlderClient> {
        let key = LimitedKey::Key(KeySerial(7));
        let allowances = Arc::new(Allowances::for_older_clients());
        allowances.follow(&[KeyLimit { key: key.clone(), bytes: NonZeroU64::new(1), requests: None }]);
        Arc::new(OlderClient { allowance: allowances.of(key), average_put_hold: Mutex::default() })
    }

    async fn held(client: &Arc<OlderClient>, is_put: bool, patience_secs: u64) -> Duration {
        let began = now();
        let deadline = began + Duration::from_secs(patience_secs);
        client.hold(|| Some(Cost::of_bytes(9)), is_put, deadline).unwrap().pass().await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_passes_long_before_its_client_gives_up() {
        let client = starved();
        assert!((500..510).contains(&held(&client, false, 1).await.as_millis()));
        assert_eq!(held(&client, false, 3600).await.as_secs(), HOLD_MAX.as_secs());
        assert!(client.hold(|| None, false, now() + HOLD_MAX).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_hold_of_puts_grows_no_faster_than_the_patience_of_their_writer() {
        let client = starved();
        let mut usual = Duration::ZERO;
        let mut last = Duration::ZERO;
        for _ in 0..50 {
            last = held(&client, true, 10).await;
            assert!(last < Duration::from_millis(250).max(4 * usual), "{last:?} after {usual:?}");
            usual = (usual * 7 + last) / 8;
        }
        assert_eq!(last.as_secs(), HOLD_MAX.as_secs());
    }

    /// A leader that gives 1000 bytes a second.
    struct Leader;

    impl LeaderLink for Leader {
        fn ask_leader(&self, _: MetaRequest, _: Instant) -> BoxFuture<'_, Result<MetaReply, String>> {
            Box::pin(std::future::ready(Ok(MetaReply::Drawn(Drawn::After { amount: 200, wait_ms: 200 }))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_writer_pays_later_for_the_puts_that_could_not_be_held() {
        let key = LimitedKey::Key(KeySerial(7));
        let allowances = Arc::new(Allowances::for_older_clients());
        allowances.follow(&[KeyLimit { key: key.clone(), bytes: NonZeroU64::new(1000), requests: None }]);
        let _refill = crate::runtime::spawn("refill", allowances.refill(Arc::new(Leader)));
        let client =
            Arc::new(OlderClient { allowance: allowances.of(key), average_put_hold: Mutex::default() });
        let began = now();
        for _ in 0..100 {
            let put = |_| client.hold(|| Some(Cost::of_bytes(1000)), true, now() + 4 * HOLD_MAX);
            join_all((0..2).filter_map(put).map(Hold::pass)).await;
        }
        assert!((195..210).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    }
}

//! The leader's side of the limits of keys: it changes them, and keeps a token bucket for each rate.
//!
//! Holds: the buckets are soft state, so a new leader begins with full ones. A draw never waits here: the
//! answer says how long its caller has to wait. (Decision 0107.)
//! Not here: the work that waits (`net/allowances`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::namespace::{Op, key_limits};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant, Pace};
use crate::types::limits::{KeyLimit, LimitedKey, RateUnit};
use crate::types::{FsError, KeySerial};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::wire::limits::{Draw, Drawn};
use crate::wire::recovery::Ordered;

/// One draw gets at most the credit of a quarter second. So callers take turns, and one that is up to that
/// far away still gets its whole rate.
const DRAWS_PER_SECOND: u64 = 4;
/// After a pause, as much passes at once as a rate allows in this time.
const BURST: Duration = Duration::from_millis(250);

const WITHOUT_KEYS: &str = "this cluster has no keys, so it cannot tell its clients apart: see \
    `pohmelfs keys --help`, or set `limits.requests_per_second` for each address";
const OF_SERVER: &str = "this is a server's key, and a limit on it would slow the cluster's own work: limit \
    repairs with `pohmelfs workers limit`, and give each client a key of its own";

/// Answers the orders and the draws, while this server leads.
pub(crate) struct Limiter {
    reader: Arc<StateReader>,
    proposer: Proposer,
    buckets: Mutex<Buckets>,
}

impl Limiter {
    pub(crate) fn new(reader: Arc<StateReader>, proposer: Proposer) -> Self {
        Self { reader, proposer, buckets: Mutex::default() }
    }

    /// Replaces or lifts a limit. `own` is the key of this server.
    pub(crate) async fn set(&self, limit: KeyLimit, own: Option<KeySerial>) -> Result<Ordered, RpcError> {
        let old = self.reader.read(|view, _| key_limits::of(view, &limit.key))?;
        if old.map_or(limit.is_lifted(), |old| old == limit) {
            return Ok(Ordered::Already);
        }
        if let LimitedKey::Key(serial) = &limit.key
            && !limit.is_lifted()
        {
            match own {
                None => return Ok(Ordered::Refused(WITHOUT_KEYS.into())),
                Some(own) if own == *serial => return Ok(Ordered::Refused(OF_SERVER.into())),
                Some(_) => {}
            }
        }
        match self.proposer.submit(Op::LimitKey(limit)).await? {
            Ok(_) => Ok(Ordered::Done),
            Err(FsError::NotFound) => Ok(Ordered::Refused("the key is revoked: it needs no limit".into())),
            Err(FsError::Quota) => {
                Ok(Ordered::Refused(format!("{} keys have limits: lift one", KeyLimit::COUNT_MAX)))
            }
            Err(error) => Err(RpcError::NotReady { reason: error.to_string() }),
        }
    }

    pub(crate) fn draw(&self, draw: &Draw) -> Result<Drawn, RpcError> {
        let limit = self.reader.read(|view, _| key_limits::of(view, &draw.key))?;
        let Some(rate) = limit.and_then(|limit| limit.rate(draw.unit)) else { return Ok(Drawn::Unlimited) };
        Ok(self.buckets.lock().draw(draw, rate, runtime::now()))
    }
}

#[derive(Default)]
struct Buckets {
    /// The buckets that are not full.
    paces: BTreeMap<(LimitedKey, RateUnit), Pace>,
}

impl Buckets {
    fn draw(&mut self, draw: &Draw, rate: u64, now: Instant) -> Drawn {
        self.paces.retain(|_, pace| !pace.is_full(now));
        let new = Pace::new(rate, BURST, now);
        let pace = self.paces.entry((draw.key.clone(), draw.unit)).or_insert(new);
        if pace.rate() != rate {
            pace.set_rate(rate, now);
        }
        let amount = draw.wish.min(rate.div_ceil(DRAWS_PER_SECOND));
        let wait = pace.take(amount, now);
        Drawn::After { amount, wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(serial: u64) -> Draw {
        Draw {
            key: LimitedKey::Key(KeySerial(serial)),
            unit: RateUnit::Bytes,
            wish: u64::MAX,
            is_for_older: false,
        }
    }

    #[test]
    fn all_who_draw_for_a_key_share_its_rate_and_other_keys_have_their_own() {
        let mut buckets = Buckets::default();
        let now = runtime::now();
        for wait_ms in [0, 0, 250, 500] {
            assert_eq!(buckets.draw(&draw(1), 100, now), Drawn::After { amount: 25, wait_ms });
        }
        assert_eq!(buckets.draw(&draw(2), 1, now), Drawn::After { amount: 1, wait_ms: 0 });
        buckets.draw(&draw(2), 1, now + Duration::from_secs(9));
        assert_eq!(buckets.paces.len(), 1, "a full bucket is forgotten");
    }
}

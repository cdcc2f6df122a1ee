//! Throttles the fetches of repair, drain and rebalance in favour of clients.
//!
//! While clients keep this server or a source busy, `catch_up` fetches one block at a time, and rests after
//! each. Holds: fetches keep a third of the time, and none waits for more than twice [`WAIT_MAX`].
//! Not here: the operator's limit of the rate (`catch_up`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};
use crate::types::NodeId;

/// The rest after a fetch, as a multiple of its time.
const REST: u32 = 2;
/// The longest rest, and the longest wait for another fetch, whose source may hang.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A server is busy if its clients move this many bytes a second, and a tenth of what a fetch reaches.
const BUSY_MIN: u64 = 256 << 10;
/// How often a server is asked for the rate of its clients. It measures over a second.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// What the fetches of one server share.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// When each server was last asked, and the bytes a second of its clients.
    rates: Mutex<BTreeMap<NodeId, (Instant, u64)>>,
    /// The bytes a second of the last fetch.
    speed: AtomicU64,
    /// Held during a fetch that gives way. It has the end of the last rest.
    turn: tokio::sync::Mutex<Option<Instant>>,
}

impl Throttle {
    /// True if clients keep `node` busy. `ask` gives their bytes a second, and is awaited only if it is due.
    pub(super) async fn is_busy(&self, node: NodeId, ask: impl Future<Output = Option<u64>>) -> bool {
        let known = self.rates.lock().get(&node).copied();
        let mut rate = known.map_or(0, |(_, rate)| rate);
        if known.is_none_or(|(at, _)| at.elapsed() >= ASK_EVERY) {
            self.rates.lock().insert(node, (runtime::now(), rate));
            rate = ask.await.unwrap_or(0);
            self.rates.lock().insert(node, (runtime::now(), rate));
        }
        rate >= BUSY_MIN.max(self.speed.load(Relaxed) / 10)
    }

    /// Runs a `fetch` of `len` bytes: at once, or in its turn if it `is_throttled`.
    pub(super) async fn run<T, E>(
        &self,
        is_throttled: bool,
        len: u32,
        fetch: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut turn =
            if is_throttled { runtime::timeout(WAIT_MAX, self.turn.lock()).await.ok() } else { None };
        if let Some(rested) = turn.as_deref().copied().flatten() {
            runtime::sleep_until(rested).await;
        }
        let began = runtime::now();
        let fetched = fetch.await?;
        let took = began.elapsed();
        let speed = u128::from(len) * 1_000_000 / took.as_micros().max(1);
        self.speed.store(u64::try_from(speed).unwrap_or(u64::MAX), Relaxed);
        if let Some(rested) = turn.as_deref_mut() {
            *rested = Some(runtime::now() + (took * REST).min(WAIT_MAX));
        }
        Ok(fetched)
    }
}

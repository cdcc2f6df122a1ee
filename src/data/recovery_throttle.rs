//! Throttles background work in favour of clients.
//!
//! While clients keep this server or a source busy, work goes in bursts of one block for each disk, with a
//! rest after each burst. All disks rest together, because they share the link.
//! Holds: the work keeps a third of the time, and none waits for more than three times [`WAIT_MAX`].
//! Not here: the limit of the rate (`worker`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};
use crate::types::NodeId;

/// The rest after a burst, as a multiple of its time.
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
    /// Held by the fetch that is next to join a burst. It has the start of the burst, and its fetches so far.
    turn: tokio::sync::Mutex<Option<(Instant, usize)>>,
    /// Each running fetch of a burst holds a read lock.
    running: tokio::sync::RwLock<()>,
    /// When a fetch of a burst has last succeeded.
    ended: Mutex<Option<Instant>>,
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

    /// Runs a `fetch` of `len` bytes: at once, or in a burst of at most `burst_len` fetches.
    pub(super) async fn run<T, E>(
        &self,
        burst_len: Option<usize>,
        len: u32,
        fetch: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let place = match burst_len {
            Some(burst_len) => self.join(burst_len).await,
            None => None,
        };
        let began = runtime::now();
        let fetched = fetch.await?;
        let speed = u128::from(len) * 1_000_000 / began.elapsed().as_micros().max(1);
        self.speed.store(u64::try_from(speed).unwrap_or(u64::MAX), Relaxed);
        if place.is_some() {
            *self.ended.lock() = Some(runtime::now());
        }
        Ok(fetched)
    }

    /// Waits for a place in a burst.
    async fn join(&self, burst_len: usize) -> Option<tokio::sync::RwLockReadGuard<'_, ()>> {
        let mut turn = runtime::timeout(WAIT_MAX, self.turn.lock()).await.ok()?;
        let is_over = self.running.try_write().is_ok();
        if let Some((began, _)) = turn.take_if(|(_, count)| is_over || *count >= burst_len) {
            drop(runtime::timeout(WAIT_MAX, self.running.write()).await);
            let ended = self.ended.lock().unwrap_or(began).max(began);
            runtime::sleep_until(ended + ((ended - began) * REST).min(WAIT_MAX)).await;
        }
        turn.get_or_insert((runtime::now(), 0)).1 += 1;
        Some(self.running.read().await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_disks_work_together_for_a_third_of_the_time() {
        let throttle = Throttle::default();
        let began = runtime::now();
        let fetch = async || {
            let second = began.elapsed().as_secs();
            runtime::sleep(Duration::from_secs(1)).await;
            Ok::<_, ()>(second)
        };
        let seconds = futures::future::try_join_all((0..7).map(|_| throttle.run(Some(3), 1, fetch()))).await;
        assert_eq!(seconds.unwrap(), [0, 0, 0, 3, 3, 3, 6]);
    }
}

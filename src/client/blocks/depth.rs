//! [`Depth`]: how many blocks of one file are in flight, in one direction.
//!
//! Holds: the depth grows only while blocks take less than a twentieth of a second. So a slow link or disk
//! gets no longer queue, and a flush no longer wait.
//! Not here: the memory, which each block takes from a `budget`.

use std::sync::OnceLock;

use parking_lot::RwLock;

use crate::runtime::{self, Throughput};
use crate::types::BLOCK_LEN_MAX;

/// One block is in flight for each so many bytes a second.
const RATE_EACH: u64 = 20 * BLOCK_LEN_MAX as u64;
/// Most blocks for every three data servers: half of those whose chunks a server holds.
const GROWN_MAX: usize = 32;
/// Most blocks for each thread. Once all processors are busy, more blocks only take memory.
const OF_THREAD_MAX: usize = 2;

/// Once it may grow: the rate, and the most blocks that the threads can use.
#[derive(Debug, Default)]
pub(super) struct Depth(OnceLock<(RwLock<Throughput>, usize)>);

impl Depth {
    pub(super) fn allow_growth(&self, thread_count: usize) {
        self.0.get_or_init(|| (RwLock::default(), OF_THREAD_MAX * thread_count));
    }

    /// Notes that `len` bytes have arrived.
    pub(super) fn moved(&self, len: u32) {
        if let Some((throughput, _)) = self.0.get() {
            throughput.write().note(len.into(), runtime::now());
        }
    }

    /// At least `usual`. It grows up to half of `memory`, so that other files find room.
    pub(super) fn get(&self, usual: usize, memory: usize, triples: impl FnOnce() -> usize) -> usize {
        let Some((throughput, usable)) = self.0.get() else { return usual };
        let rate = throughput.read().rate(runtime::now());
        let wanted = usize::try_from(rate / RATE_EACH).unwrap_or(usize::MAX).min(*usable);
        if wanted <= usual {
            return usual;
        }
        wanted.min(memory / 2 / BLOCK_LEN_MAX as usize).min(GROWN_MAX * triples()).max(usual)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The depth at which a stream settles, if a block takes 10 ms and the link carries `link` in that time.
    async fn settled(depth: &Depth, link: usize, memory: usize) -> usize {
        for _ in 0..50 {
            let blocks = depth.get(8, memory, || 1).min(link);
            runtime::sleep(Duration::from_millis(10)).await;
            (0..blocks).for_each(|_| depth.moved(BLOCK_LEN_MAX));
        }
        depth.get(8, memory, || 1)
    }

    #[tokio::test(start_paused = true)]
    async fn blocks_in_flight_follow_the_link_within_the_memory() {
        let depth = Depth::default();
        assert_eq!(settled(&depth, 100, 1 << 30).await, 8, "the option of the library is a limit");
        depth.allow_growth(5);
        assert_eq!(settled(&depth, 100, 1 << 30).await, 10);
        let depth = Depth::default();
        depth.allow_growth(64);
        assert_eq!(settled(&depth, 100, 1 << 30).await, GROWN_MAX);
        assert_eq!(settled(&depth, 100, 128 << 20).await, 16);
        assert_eq!(settled(&depth, 1, 1 << 30).await, 8);
    }
}

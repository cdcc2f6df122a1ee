//! The worker that re-reads every stored block within the configured time and compares checksums.
//!
//! Holds: the worker reads one block at a time, and spreads the reads evenly over that time. It repairs bad
//! copies from mirrors. For each block without a good copy, it wakes `catch_up` once. When the server starts,
//! a new pass begins.

use std::sync::Arc;
use std::time::Duration;

use super::core::Core;
use super::store::{BlockStore, StoreError};
use super::worker::Woken;
use crate::runtime::StopSignal;

/// The worker lists this many stored blocks at a time.
const PAGE: usize = 256;
/// Longest pause between two blocks. The pauses normally stretch a pass over the time `timers.scrub_ms`. If
/// the store has only a few blocks, this limit makes the pass end sooner.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Shortest pause between two blocks. Without it, a scrub of many tiny blocks would keep a thread busy all
/// the time.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The pause before each block, so that `count` blocks take `period`.
fn pace(period: Duration, count: u64) -> Duration {
    let count = u32::try_from(count.max(1)).unwrap_or(u32::MAX);
    (period / count).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<Core>, stop: StopSignal) {
    let worker = &core.scrub;
    let period = Duration::from_millis(core.config.timers.scrub_ms);
    if period.is_zero() {
        worker.say("switched off");
        return stop.stopped().await;
    }
    loop {
        let (mut after, mut seen, mut bad) = (None, 0_u64, 0_u64);
        worker.begin();
        worker.found(core.store.block_count());
        loop {
            let page = core.store.list(after, PAGE);
            let Some(last) = page.last() else { break };
            after = Some(last.id);
            let count = core.store.block_count();
            for block in page {
                if worker.rest(pace(period, count), &stop).await == Woken::Stop {
                    return;
                }
                while worker.is_paused() {
                    if worker.rest(PAUSE_MAX, &stop).await == Woken::Stop {
                        return;
                    }
                }
                let id = block.id;
                let verify = move |store: &BlockStore| (store.is_corrupt(id), store.verify(id));
                match core.with_store("scrub", verify).await {
                    // The block was deleted meanwhile, or its directory does not answer. In the second case,
                    // the next pass verifies the block.
                    (_, Ok(_) | Err(StoreError::NotFound(_) | StoreError::Silent { .. })) => {}
                    (was_known, Err(error)) => {
                        bad += 1;
                        worker.failed(&error);
                        // Wake `catch_up` only for new damage. For known damage that would not help: either
                        // `catch_up` is already fetching the block, or no server has it.
                        if !was_known {
                            core.catch_up.call();
                        }
                    }
                }
                worker.done(block.len);
                seen += 1;
                worker.say(format!("verified {seen} of about {count} blocks, {bad} damaged"));
            }
        }
        // Reset the progress, so that blocks deleted during the pass do not count as work that is left.
        worker.begin();
        if seen == 0 {
            worker.say("waits for blocks");
        }
        if worker.rest(PAUSE_MAX, &stop).await == Woken::Stop {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_spreads_the_blocks_over_the_period_within_limits() {
        let week = Duration::from_secs(7 * 24 * 3600);
        assert_eq!(pace(week, 1_000_000), week / 1_000_000);
        assert_eq!(pace(week, 10), PAUSE_MAX);
        assert_eq!(pace(week, 0), PAUSE_MAX);
        assert_eq!(pace(Duration::from_secs(1), u64::MAX), PAUSE_MIN);
    }
}

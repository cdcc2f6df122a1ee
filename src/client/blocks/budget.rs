//! The memory budget for blocks in flight. Waiters get it by user, and then by file.
//!
//! Each upload and download holds a permit for the bytes of its block. Holds: there is no deadlock, for two
//! reasons. A task takes its permit before the first byte of the block arrives. And a task never waits for a
//! permit while it holds a block that no other task could finish. Long transfers cannot take the reserve of
//! the short ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::fair_semaphore::{FairPermit, FairSemaphore};
use crate::consumer::Consumer;
use crate::types::BLOCK_LEN_MAX;

const BLOCK_LEN: usize = BLOCK_LEN_MAX as usize;
/// Memory is counted in pages, because even the shortest transfer has its bookkeeping.
const UNIT: usize = 4096;
/// A transfer of up to this many bytes is short, and may use the reserve.
pub(crate) const SHORT_TRANSFER_LEN: usize = 1 << 20;
/// The reserve has one of so many blocks of the budget.
const RESERVE_PARTS: usize = 16;

/// The memory for one kind of transfer. It always has room for one block, and for one short transfer.
#[derive(Debug)]
pub(crate) struct Budget {
    shared: FairSemaphore,
    reserve: FairSemaphore,
}

impl Budget {
    /// A budget that long transfers may fill.
    pub(crate) fn new(len: usize) -> Self {
        Self { shared: FairSemaphore::new(len.max(BLOCK_LEN) as u64), reserve: FairSemaphore::new(0) }
    }

    /// A budget of which a part is reserved for short transfers.
    pub(crate) fn with_reserve(len: usize) -> Self {
        let reserve_len = len / BLOCK_LEN / RESERVE_PARTS * BLOCK_LEN;
        Self { reserve: FairSemaphore::new(reserve_len as u64), ..Self::new(len - reserve_len) }
    }

    /// Waits until the budget has room for `len` bytes (at most a block).
    pub(crate) async fn take(&self, consumer: Consumer, len: usize) -> FairPermit {
        self.take_charging(consumer, len, len).await
    }

    /// As [`Budget::take`], but outside the reserve the bytes count as `charged_len`.
    pub(crate) async fn take_charging(
        &self,
        consumer: Consumer,
        len: usize,
        charged_len: usize,
    ) -> FairPermit {
        if let Some(permit) = self.try_take(charged_len) {
            return permit;
        }
        if len <= SHORT_TRANSFER_LEN
            && let Some(permit) = self.reserve.try_take(SHORT_TRANSFER_LEN as u64)
        {
            return permit;
        }
        self.shared.take(consumer, charge(charged_len)).await
    }

    /// Takes room for `len` bytes (at most a block), if it is free now and nobody waits.
    pub(crate) fn try_take(&self, len: usize) -> Option<FairPermit> {
        self.shared.try_take(charge(len))
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.shared.used() + self.reserve.used()
    }
}

fn charge(len: usize) -> u64 {
    len.clamp(1, BLOCK_LEN).next_multiple_of(UNIT) as u64
}

/// Room for `len` bytes, but at least for a block, for which nobody ever waits.
pub(crate) fn spare_room(len: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(len.max(BLOCK_LEN).div_ceil(UNIT).min(Semaphore::MAX_PERMITS)))
}

/// Takes `len` bytes (at most a block) of a [`spare_room`], if they are free.
pub(crate) fn try_take(room: &Arc<Semaphore>, len: usize) -> Option<OwnedSemaphorePermit> {
    let units = u32::try_from(len.clamp(1, BLOCK_LEN).div_ceil(UNIT)).unwrap_or(1);
    room.clone().try_acquire_many_owned(units).ok()
}

/// A total of bytes that a client holds outside any budget.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally(Arc<AtomicUsize>);

impl Tally {
    /// The total in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// The bytes of a block. They count in a [`Tally`] until this value is dropped.
#[derive(Debug)]
pub(crate) struct CountedBytes {
    bytes: Bytes,
    tally: Tally,
}

impl CountedBytes {
    pub(crate) fn new(bytes: Bytes, tally: &Tally) -> Self {
        tally.0.fetch_add(bytes.len(), Ordering::Relaxed);
        Self { bytes, tally: tally.clone() }
    }

    pub(crate) const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.tally.0.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn short_transfers_pass_a_full_budget_as_far_as_the_reserve_goes() {
        for (block_count, long_count, short_count) in [(16, 15, 4), (3, 3, 1), (0, 1, 1)] {
            let budget = Budget::with_reserve(block_count * BLOCK_LEN);
            let take = |len| budget.take(Consumer::default(), len).now_or_never();
            let long = Vec::from_iter(std::iter::from_fn(|| take(BLOCK_LEN)));
            let short = Vec::from_iter(std::iter::from_fn(|| take(100)));
            assert_eq!((long.len(), short.len()), (long_count, short_count));
        }
    }
}

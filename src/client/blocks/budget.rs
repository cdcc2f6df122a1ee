//! The memory budget for blocks in flight. It is a semaphore that counts units of 4 KiB instead of bytes, so
//! that a large budget stays within the semaphore's limit.
//!
//! Each upload and download holds a permit for the bytes of its block. Holds: there is no deadlock, for two
//! reasons. A task takes its permit before the first byte of the block arrives. And a task never waits for a
//! permit while it holds a block that no other task could finish.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::types::BLOCK_LEN_MAX;

const UNIT: usize = 4096;

/// Returns the number of units in a budget of `bytes`. The budget has room for at least one block, because a
/// smaller budget could never transfer a block.
pub(crate) fn units(bytes: usize) -> usize {
    bytes.max(BLOCK_LEN_MAX as usize).div_ceil(UNIT).min(Semaphore::MAX_PERMITS)
}

/// A share of the budget for the bytes of one block. Dropping the permit frees that share. `None` would mean
/// that the semaphore is closed, which never happens.
pub(crate) type Permit = Option<OwnedSemaphorePermit>;

/// Waits until the budget has room for `len` bytes (at most a block).
pub(crate) async fn take(budget: &Arc<Semaphore>, len: usize) -> Permit {
    let units = u32::try_from(len.clamp(1, BLOCK_LEN_MAX as usize).div_ceil(UNIT)).unwrap_or(1);
    budget.clone().acquire_many_owned(units).await.ok()
}

/// Takes budget for `len` bytes (at most a block), if it is free now.
pub(crate) fn try_take(budget: &Arc<Semaphore>, len: usize) -> Option<OwnedSemaphorePermit> {
    let units = u32::try_from(len.clamp(1, BLOCK_LEN_MAX as usize).div_ceil(UNIT)).unwrap_or(1);
    budget.clone().try_acquire_many_owned(units).ok()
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

//! The ranges of blocks that are on their way to a client, or that wait for the reader who asked ahead.
//!
//! `cached` looks here before it requests anything.
//! Holds: the table owns nothing. A fetch ends, and frees its memory, when its last reader drops it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::{BoxFuture, Shared};

use super::fair_semaphore::FairPermit;
use crate::runtime::{RuntimeId, current_runtime};
use crate::types::{BlockId, BlockRef, NodeAddress, NodeId};

/// Ended fetches leave the table when it has doubled, and has grown by this many.
const SWEEP_MIN: usize = 64;

/// No replica could be read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unread {
    /// Each server that was asked, and its answer.
    pub(crate) tried: Vec<(NodeId, NodeAddress, String)>,
    /// True if another attempt may succeed, because some server did not answer at all.
    pub(crate) transient: bool,
    /// True if the attempt took longer than usual because it kept waiting while bytes were arriving.
    pub(crate) is_slow: bool,
    /// True if some server had no room for the request.
    pub(crate) is_busy: bool,
    /// At least one replica exists but is damaged.
    pub(super) is_damaged: bool,
}

/// One request for a range of a block.
pub(crate) struct Fetch {
    pub(super) range: Range<u32>,
    pub(super) bytes: Shared<BoxFuture<'static, Result<Bytes, Unread>>>,
    pub(super) driver: Driver,
}

/// What makes a fetch advance.
pub(super) enum Driver {
    /// A task of read-ahead, which has a share of the budget.
    Task { _room: FairPermit },
    /// The readers that poll it. Its timers end with their runtime, so other runtimes do not share it.
    Readers(RuntimeId),
}

/// The fetches of one client.
#[derive(Default)]
pub(super) struct Fetches {
    /// By block, checksum and end. A cluster that went back to an older state uses ids again.
    by_end: BTreeMap<(BlockId, u32, u32), Weak<Fetch>>,
    swept_len: usize,
}

impl Fetches {
    /// The first fetch of `block` that has bytes from the offset `from` on.
    pub(super) fn next(&self, block: &BlockRef, from: u32) -> Option<Arc<Fetch>> {
        let key = |end| (block.id, block.checksum.0, end);
        let mut later = self.by_end.range(key(from + 1)..=key(u32::MAX)).filter_map(|(_, f)| f.upgrade());
        let is_foreign =
            |fetch: &Fetch| matches!(fetch.driver, Driver::Readers(of) if of != current_runtime());
        later.find(|fetch| !is_foreign(fetch) && !matches!(fetch.bytes.peek(), Some(Err(_))))
    }

    pub(super) fn add(&mut self, block: &BlockRef, fetch: Fetch) -> Arc<Fetch> {
        if self.by_end.len() >= 2 * self.swept_len + SWEEP_MIN {
            self.by_end.retain(|_, fetch| fetch.strong_count() > 0);
            self.swept_len = self.by_end.len();
        }
        let fetch = Arc::new(fetch);
        self.by_end.insert((block.id, block.checksum.0, fetch.range.end), Arc::downgrade(&fetch));
        fetch
    }
}

//! Lets a caller reuse what it has computed from the cached records of a file, until they change.
//!
//! Holds: while a stamp holds, so does each answer about its file that the cache has given since the stamp.

use std::sync::atomic::Ordering;

use super::{Asked, RecordCache};
use crate::runtime;
use crate::types::{InodeId, SessionId};

/// A moment in the life of the cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheStamp {
    asked: Asked,
    session: SessionId,
}

impl RecordCache {
    pub(crate) fn stamp(&self) -> CacheStamp {
        let state = self.state.read();
        CacheStamp { asked: state.asked(), session: state.session }
    }

    /// True if the leases hold, and `file` neither has changed since `stamp` nor is changing.
    pub(crate) fn holds(&self, stamp: &CacheStamp, file: InodeId) -> bool {
        let state = self.state.read();
        (state.epoch, state.session) == (stamp.asked.epoch, stamp.session)
            && !state.has_changed(file, &stamp.asked)
            && !state.own.touch(file)
            && !state.publishes.touch_since(file, stamp.asked.clock)
            && state.until.is_some_and(|until| runtime::now() < until)
    }

    /// Counts a reused answer, so that the leases are prolonged.
    pub(crate) fn count_reuse(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }
}

//! How the bytes of the log are spread over its entries. `log_compaction` decides by that where to cut.

use std::sync::atomic::Ordering;

use super::Log;

impl Log {
    /// Bytes of the log after entry `index`.
    pub(in super::super) fn len_after(&self, index: u64) -> u64 {
        let state = self.shared().state.lock();
        let at = usize::try_from((index + 1).saturating_sub(state.first)).unwrap_or(usize::MAX);
        let Some(slot) = state.slots.get(at) else { return 0 };
        let later = state.segments.iter().filter(|segment| segment.number >= slot.segment);
        let len: u64 = later.map(|segment| u64::from(segment.len.load(Ordering::Relaxed))).sum();
        len.saturating_sub(slot.offset.into())
    }

    /// The last entry before the newest segments that have `len` bytes together.
    pub(in super::super) fn last_before(&self, len: u64) -> Option<u64> {
        let state = self.shared().state.lock();
        let mut sum = 0;
        let oldest = state.segments.iter().rev().find(|segment| {
            sum += u64::from(segment.len.load(Ordering::Relaxed));
            sum >= len
        })?;
        let count = state.slots.partition_point(|slot| slot.segment < oldest.number);
        Some(state.first + count.checked_sub(1)? as u64)
    }
}

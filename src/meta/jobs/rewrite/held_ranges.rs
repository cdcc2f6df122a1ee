//! Lets packs wait for files that a mount holds, instead of recalling them at once.
//!
//! One pack may recall a thousand files. The holder takes that for another client's walk, and sends its
//! changes one by one for seconds. Most such files are soon removed or released anyway.
//! Holds: a file that stays delegated is recalled after [`PATIENCE`], so it cannot keep its range unpacked.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::Instant;
use crate::types::InodeId;
use crate::types::pending::Queue;

/// Twice the time after which an idle delegation ends.
const PATIENCE: Duration = Duration::from_secs(10);

/// For each range of inodes whose packs have waited: one of its delegated files, and the end of the wait.
#[derive(Default)]
pub(super) struct HeldRanges(Mutex<BTreeMap<u64, (InodeId, Instant)>>);

impl HeldRanges {
    /// True if a pack with these delegated files should wait. It waits again if the holder has moved on to
    /// other files of the range.
    pub(super) fn defers(&self, delegated: &[InodeId], now: Instant) -> bool {
        let Some(&file) = delegated.first() else { return false };
        let mut ranges = self.0.lock();
        let new = (file, now + PATIENCE);
        let wait = ranges.entry(Queue::Packs.range_of(file)).or_insert(new);
        if now >= wait.1 && !delegated.contains(&wait.0) {
            *wait = new;
        }
        now < wait.1
    }

    pub(super) fn is_waiting(&self, range: u64, now: Instant) -> bool {
        self.0.lock().get(&range).is_some_and(|(_, until)| now < *until)
    }

    /// Notes that a range has nothing left to pack.
    pub(super) fn forget(&self, range: u64) {
        self.0.lock().remove(&range);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_stays_delegated_is_recalled() {
        let held = HeldRanges::default();
        let start = crate::runtime::now();
        assert!(!held.defers(&[], start));
        for (turn, files, waits) in
            [(0, [2, 3], true), (0, [2, 3], true), (1, [4, 5], true), (2, [3, 4], false)]
        {
            let now = start + PATIENCE * turn;
            assert_eq!(held.defers(&files.map(InodeId), now), waits);
            assert_eq!(held.is_waiting(0, now), waits);
        }
    }
}

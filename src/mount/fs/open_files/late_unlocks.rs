//! The unlocks of one file that wait until its bytes are stored.
//!
//! Not here: why they wait, and the task that does them (`locks/late_unlocks`).

use std::time::Duration;

use tokio::sync::{RwLock, RwLockReadGuard};

use crate::runtime;
use crate::types::{LockOwner, LockRange, Unlock};

/// Pause between two attempts to store the bytes.
pub(in crate::fs) const TRY_AGAIN: Duration = Duration::from_secs(1);
/// The id of the owner of the mount's retained locks. Handles and the ids of other owners begin at 1.
pub(in crate::fs) const KEEPER: u64 = 0;
/// How long a refused request waits for late unlocks. The cluster answers, so they need one more attempt.
const PATIENCE: Duration = Duration::from_secs(5);
const LOOK_PERIOD: Duration = Duration::from_millis(5);

/// The late unlocks of one file, for all its openers on this mount. A task holds the write guard of this
/// `RwLock` while it does a late unlock. So the lock owner cannot lock the same bytes again at that moment.
#[derive(Debug, Default)]
pub(in crate::fs) struct LateUnlocks(pub(in crate::fs) RwLock<Pending>);

/// Late unlocks that are still to be done.
#[derive(Debug, Default)]
pub(in crate::fs) struct Pending {
    pub(in crate::fs) unlocks: Vec<Unlock>,
    /// Number of late unlocks done so far. If this number grew while a request for a lock was in progress, a
    /// late unlock may have removed the new lock.
    pub(in crate::fs) late_count: u64,
    /// How often locks were retained. A flush that began at a lower number may not cover their bytes.
    pub(in crate::fs) retained_count: u64,
    /// True while a task is working on these unlocks.
    pub(in crate::fs) is_watched: bool,
}

impl Pending {
    pub(in crate::fs) fn add(&mut self, unlock: Unlock) {
        if !self.unlocks.contains(&unlock) {
            self.unlocks.push(unlock);
        }
    }
}

/// While this guard lives, no late unlock is done.
pub(in crate::fs) type Suspended<'a> = RwLockReadGuard<'a, Pending>;

impl LateUnlocks {
    /// Number of late unlocks done so far.
    pub(in crate::fs) async fn late_count(&self) -> u64 {
        self.0.read().await.late_count
    }

    /// The late unlocks with which other programs than `owner` have given up the whole file, as a close does.
    pub(in crate::fs) async fn of_leavers(&self, owner: LockOwner) -> Vec<Unlock> {
        let has_left = |unlock: &Unlock| {
            unlock.range == LockRange::WHOLE && unlock.owner != owner && unlock.owner.id != KEEPER
        };
        self.0.read().await.unlocks.iter().copied().filter(has_left).collect()
    }

    /// Waits a while for `unlocks`. True if there were any, and all are done.
    pub(in crate::fs) async fn outwait(&self, unlocks: &[Unlock]) -> bool {
        let all_done = async {
            while self.0.read().await.unlocks.iter().any(|unlock| unlocks.contains(unlock)) {
                runtime::sleep(LOOK_PERIOD).await;
            }
        };
        !unlocks.is_empty() && runtime::timeout(PATIENCE, Box::pin(all_done)).await.is_ok()
    }

    /// Cancels late unlocks of bytes that `owner` has just locked again or unlocked. No late unlock is done
    /// until the guard is dropped.
    pub(in crate::fs) async fn cancel(&self, owner: LockOwner, range: LockRange) -> Suspended<'_> {
        let is_meant = |unlock: &Unlock| unlock.owner == owner && unlock.range.overlaps(range);
        loop {
            let pending = self.0.read().await;
            if !pending.unlocks.iter().any(is_meant) {
                return pending;
            }
            drop(pending);
            let mut pending = self.0.write().await;
            let (meant, mut rest): (Vec<Unlock>, Vec<Unlock>) =
                std::mem::take(&mut pending.unlocks).into_iter().partition(is_meant);
            for unlock in meant {
                rest.extend(unlock.range.without(range).map(|range| Unlock { range, ..unlock }));
            }
            pending.unlocks = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{InodeId, LockKind};

    /// Locking some of the bytes again cancels the late unlock of these bytes only.
    #[tokio::test]
    async fn locking_some_bytes_again_cancels_their_late_unlock_only() {
        let range = |first, last| LockRange { first, last };
        let owner = |id| LockOwner { kind: LockKind::Posix, id };
        let unlock = |id, range| Unlock { inode: InodeId(5), owner: owner(id), range };
        let pending = LateUnlocks::default();
        pending.0.write().await.unlocks = vec![unlock(1, range(10, 29)), unlock(2, range(10, 29))];
        let left = async |id, range| pending.cancel(owner(id), range).await.unlocks.clone();
        assert_eq!(left(1, range(30, u64::MAX)).await.len(), 2);
        assert_eq!(
            left(1, range(15, 19)).await,
            [unlock(2, range(10, 29)), unlock(1, range(10, 14)), unlock(1, range(20, 29))]
        );
        assert_eq!(left(1, LockRange::WHOLE).await, [unlock(2, range(10, 29))]);
        assert!(left(2, range(0, 29)).await.is_empty());
    }
}

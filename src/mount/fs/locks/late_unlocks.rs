//! Locks that are given back late, once the bytes written under them are stored.
//!
//! A program may unlock or close a file while the data servers are full or away. The call fails, but the
//! mount keeps the bytes and stores them later. If the lock were released at once, these bytes could
//! overwrite what the next lock holder has written. So the lock stays until they are stored. `Locks`
//! hands such locks over to this module.
//!
//! Holds:
//! - If an owner locks the same bytes again before the late unlock, through any of its descriptors, the owner
//!   keeps the lock.
//! - An owner whose lock request has succeeded really has the lock, even if a late unlock ran during its
//!   request.
//! - A late unlock happens even if the request that caused it is given up.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, RwLockReadGuard};

use super::owners::Owners;
use crate::client::Client;
use crate::fs::Common;
use crate::fs::kernel::Mappings;
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::runtime::{self, Handle};
use crate::types::{LockOwner, LockRange, Unlock};

/// Pause between two attempts to store the bytes.
pub(in crate::fs) const TRY_AGAIN: Duration = Duration::from_secs(1);

/// The late unlocks of one file, for all its openers on this mount. A task holds the write guard of this
/// `RwLock` while it does a late unlock. So the lock owner cannot lock the same bytes again at that moment.
#[derive(Debug, Default)]
pub(in crate::fs) struct LateUnlocks(RwLock<Pending>);

/// Late unlocks that are still to be done.
#[derive(Debug, Default)]
pub(super) struct Pending {
    unlocks: Vec<Unlock>,
    /// Number of late unlocks done so far. If this number grew while a request for a lock was in progress, a
    /// late unlock may have removed the new lock.
    pub(super) late_count: u64,
    /// True while a task is working on these unlocks.
    is_watched: bool,
}

/// While this guard lives, no late unlock is done.
pub(super) type Suspended<'a> = RwLockReadGuard<'a, Pending>;

impl LateUnlocks {
    /// Number of late unlocks done so far.
    pub(super) async fn late_count(&self) -> u64 {
        self.0.read().await.late_count
    }

    /// Cancels late unlocks of bytes that `owner` has just locked again or unlocked. No late unlock is done
    /// until the guard is dropped.
    pub(super) async fn cancel(&self, owner: LockOwner, range: LockRange) -> Suspended<'_> {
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

/// Runs the late unlocks, with one task for each file that has any.
#[derive(Debug)]
pub(super) struct LateUnlocker {
    client: Client,
    home: Handle,
    inodes: Arc<OpenInodes>,
    owners: Arc<Owners>,
    mappings: Arc<Mappings>,
}

impl LateUnlocker {
    pub(super) fn new(common: &Common, owners: &Arc<Owners>, mappings: &Arc<Mappings>) -> Self {
        Self {
            client: common.client.clone(),
            home: common.home.clone(),
            inodes: common.inodes.clone(),
            owners: owners.clone(),
            mappings: mappings.clone(),
        }
    }

    /// Gives a lock back as soon as its file has no bytes left to store: either the bytes are stored, or the
    /// file is closed and the cluster refuses them. Until then old and new openers share one `File`, so that
    /// late bytes cannot overwrite newer ones. `closed_by` is the kernel's number of an owner that has closed
    /// the file.
    pub(super) async fn unlock_later(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        unlock: Unlock,
        closed_by: Option<u64>,
    ) {
        let inode = unlock.inode;
        {
            let mut pending = open.late_unlocks.0.write().await;
            if !pending.unlocks.contains(&unlock) {
                pending.unlocks.push(unlock);
            }
            // Keep the owner in `owners`, under the same guard as the push above. A request that locks again
            // as this owner then finds the late unlock, and cancels it before the new lock is confirmed.
            if let Some(number) = closed_by {
                self.owners.stay(number, unlock.owner, inode);
            }
            if std::mem::replace(&mut pending.is_watched, true) {
                return;
            }
        }
        let is_kept = self.inodes.keep(inode);
        let unlocker = self.clone();
        let _home = self.home.enter();
        // This task ends when no late unlock is left.
        runtime::spawn("mount-unlock", async move {
            while unlocker.give_back_late(&open).await {}
            if is_kept {
                unlocker.inodes.finish_close(inode).await;
            }
        })
        .detach();
    }

    /// Tries once to give back the locks of a file. False once none is left.
    async fn give_back_late(&self, open: &OpenFile) -> bool {
        runtime::sleep(TRY_AGAIN).await;
        let inode = open.file.inode();
        let due = open.late_unlocks.0.read().await.unlocks.clone();
        let is_written = due.iter().any(|unlock| open.kernel.may_be_written_by(unlock.owner));
        if is_written && self.mappings.fetch_mapped_writes(open).await.is_err() {
            return true;
        }
        // While the file is open, the bytes are never given up: they may belong to another opener.
        let is_closed = || !self.inodes.is_open(inode);
        if !due.is_empty()
            && open.file.flush().await.is_err()
            && !(is_closed() && open.file.store_closed(is_closed).await && is_closed())
        {
            return true;
        }
        let mut pending = open.late_unlocks.0.write().await;
        for unlock in due {
            // The unlock may have been cancelled meanwhile.
            let Some(at) = pending.unlocks.iter().position(|other| *other == unlock) else { continue };
            pending.unlocks.remove(at);
            pending.late_count += 1;
            if let Err(error) = self.client.unlock(unlock).await {
                logs::warn!(inode = inode.0, %error, "cannot release a lock: it is held until the session ends");
            }
        }
        pending.is_watched = !pending.unlocks.is_empty();
        if !pending.is_watched {
            self.owners.late_unlocks_done(inode);
        }
        pending.is_watched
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

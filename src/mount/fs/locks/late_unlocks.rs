//! Locks that are given back late, once the bytes written under them are stored.
//!
//! A program may unlock or close a file while the data servers are full or away. The mount keeps the bytes
//! and stores them later. If the lock were released at once, these bytes could overwrite what the next holder
//! on another mount has written. So the lock stays until they are stored.
//!
//! The programs on this mount share the bytes, and need not wait. So the mount *retains* a copy of the lock,
//! which keeps out only other clients, and releases the program's own. (Decision 0097.)
//!
//! Holds:
//! - If an owner locks the same bytes again before the late unlock, through any of its descriptors, the owner
//!   keeps the lock.
//! - An owner whose lock request has succeeded really has the lock, even if a late unlock ran during its
//!   request.
//! - A late unlock happens even if the request that caused it is given up.

use std::sync::Arc;

use super::owners::Owners;
use crate::client::{Client, ClientError};
use crate::fs::Common;
use crate::fs::kernel::Mappings;
use crate::fs::open_files::late_unlocks::{KEEPER, Pending, TRY_AGAIN};
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::runtime::{self, Handle};
use crate::types::{LockOwner, LockRange, Unlock};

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
        let mut pending = open.late_unlocks.0.write().await;
        pending.add(unlock);
        // Keep the owner in `owners`, under the same guard. A request that locks again as this owner then
        // finds the late unlock, and cancels it before the new lock is confirmed.
        if let Some(number) = closed_by {
            self.owners.stay(number, unlock.owner, unlock.inode);
        }
        self.watch(open.clone(), &mut pending);
    }

    /// If the file's bytes lack room, retains the locks that `unlock` names. True if their owner may now give
    /// them up. The kernel must have written back the pages that were changed under them.
    pub(super) async fn retain_if_full(self: &Arc<Self>, open: &Arc<OpenFile>, unlock: Unlock) -> bool {
        if !open.file.overlay().lacks_room() {
            return false;
        }
        let mut pending = open.late_unlocks.0.write().await;
        self.watch(open.clone(), &mut pending);
        self.retain(&mut pending, unlock).await
    }

    async fn retain(&self, pending: &mut Pending, unlock: Unlock) -> bool {
        let keeper = LockOwner { id: KEEPER, ..unlock.owner };
        pending.add(Unlock { inode: unlock.inode, owner: keeper, range: LockRange::WHOLE });
        pending.retained_count += 1;
        let retained = self.client.retain_locks(unlock, KEEPER).await;
        if let Err(error) = &retained {
            logs::debug!(inode = unlock.inode.0, %error, "cannot retain a lock: it stays with its owner");
        }
        retained.is_ok()
    }

    /// Starts the file's task, unless it runs.
    fn watch(self: &Arc<Self>, open: Arc<OpenFile>, pending: &mut Pending) {
        if std::mem::replace(&mut pending.is_watched, true) {
            return;
        }
        let inode = open.file.inode();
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
        let retained_count = open.late_unlocks.0.read().await.retained_count;
        let due = open.late_unlocks.0.read().await.unlocks.clone();
        let is_written = due.iter().any(|unlock| open.kernel.may_be_written_by(unlock.owner));
        if is_written && self.mappings.fetch_mapped_writes(open).await.is_err() {
            return true;
        }
        // While the file is open, the bytes are never given up: they may belong to another opener.
        let is_closed = || !self.inodes.is_open(inode);
        let mut has_bytes_left = false;
        if !due.is_empty()
            && let Err(error) = open.file.flush().await
            && !(is_closed() && open.file.store_closed(is_closed).await && is_closed())
        {
            // Without the metadata servers, no lock can be retained either.
            if !error.is_lack_of_room() && !matches!(error, ClientError::NotDurable { .. }) {
                return true;
            }
            has_bytes_left = true;
        }
        let mut pending = open.late_unlocks.0.write().await;
        for unlock in due {
            // The unlock may have been cancelled meanwhile.
            let Some(at) = pending.unlocks.iter().position(|other| *other == unlock) else { continue };
            let may_go = if unlock.owner.id == KEEPER {
                !has_bytes_left && pending.retained_count == retained_count
            } else {
                !has_bytes_left || self.retain(&mut pending, unlock).await
            };
            if !may_go {
                continue;
            }
            pending.late_count += 1;
            let unlocked = self.client.unlock(unlock).await;
            if unlocked.as_ref().is_err_and(ClientError::is_outage) {
                break;
            }
            pending.unlocks.remove(at);
            if let Err(error) = unlocked {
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

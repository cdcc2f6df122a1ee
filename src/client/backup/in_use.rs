//! Keeps a schedule or a mirror from removing a snapshot that somebody reads.
//!
//! The reader holds a shared lock on the snapshot's directory, at the offset of the snapshot's number. So the
//! use ends with the reader's session at the latest. Schedules heed such locks.

use std::time::Duration;

use crate::runtime::{self, Task};
use crate::types::mirrors::MirrorEnd;
use crate::types::snapshots::Snapshot;
use crate::types::{InodeId, Lock, LockKind, LockOwner, LockRange};
use crate::{Client, ClientError};

/// Pause between two looks whether the lock has ended with a session.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// While it lives, no schedule removes the snapshot.
#[derive(Debug)]
pub struct InUse {
    client: Client,
    lock: Lock,
    _renewal: Task<()>,
}

#[macros::internal]
impl Client {
    /// Begins to use the snapshot `number` of `dir`. A failure only leaves the snapshot unprotected: whoever
    /// reads it gets an error if it is removed.
    pub async fn use_snapshot(&self, dir: InodeId, number: u32) -> InUse {
        self.use_snapshot_as(runtime::random_u64(), dir, number).await
    }

    /// As [`Client::use_snapshot`]. A client that has inherited the session continues a use under its `id`.
    #[macros::boxed]
    pub async fn use_snapshot_as(&self, id: u64, dir: InodeId, number: u32) -> InUse {
        let owner = LockOwner { kind: LockKind::Posix, id };
        let range = LockRange { first: number.into(), last: number.into() };
        let lock = Lock { inode: dir, owner, pid: std::process::id(), range, write: false, wait: false };
        let client = self.clone();
        let mut is_possible = take(self, lock).await;
        let renewal = runtime::spawn("snapshot-in-use", async move {
            while is_possible {
                runtime::sleep(LOOK_PAUSE).await;
                is_possible = client.has_locked(dir, owner) || take(&client, lock).await;
            }
        });
        InUse { client: self.clone(), lock, _renewal: renewal }
    }

    /// Begins to use those of `snapshots` that a schedule has taken, or that are a mirror's latest.
    pub(super) async fn use_scheduled(&self, snapshots: [Option<&Snapshot>; 2]) -> Vec<InUse> {
        let mut all = Vec::new();
        for snapshot in snapshots {
            if let Some(one) =
                snapshot.filter(|one| one.period_secs.is_some() || one.name == MirrorEnd::LATEST)
            {
                all.push(self.use_snapshot(one.dir, one.number).await);
            }
        }
        all
    }
}

/// Takes the lock. False if no later attempt could succeed either.
async fn take(client: &Client, lock: Lock) -> bool {
    let Err(error) = Box::pin(client.lock(lock)).await else { return true };
    logs::debug!(%error, dir = %lock.inode, "cannot tell schedules that a snapshot is in use");
    matches!(error, ClientError::Rpc { .. }) && !error.is_about_key()
}

impl Drop for InUse {
    fn drop(&mut self) {
        let client = self.client.clone();
        let Lock { inode, owner, .. } = self.lock;
        if client.has_locked(inode, owner) {
            self.client.core.connection.tasks.spawn("snapshot-unused", async move {
                if let Err(error) = client.release_owner(inode, owner).await {
                    logs::debug!(%error, "a snapshot stays in use until the session ends");
                }
            });
        }
    }
}

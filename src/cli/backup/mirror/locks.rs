//! The locks by which the commands of a source take turns.
//!
//! Holds: a lock that is lost costs only work, because the target admits one round at a time.

use std::time::Duration;

use tokio::sync::OnceCell;

use crate::cli::connect::connect_as;
use crate::cli::{Failure, Global};
use crate::client::{Client, ClientError, ClientOptions};
use crate::types::{FsError, InodeId, Lock, LockKind, LockOwner, LockRange};

/// The locks of a killed command last this long.
const TTL: Duration = Duration::from_secs(4);
/// Lower offsets stand for snapshots that are in use, and for backups.
const FIRST_OFFSET: u64 = 1 << 33;

#[derive(Clone, Copy)]
pub(super) enum MirrorTurn {
    /// Of several `mirror run`, the holder works.
    Worker = 0,
    /// The holder sends a round, or switches.
    Round = 1,
}

/// The session of the locks. It begins at its first use, and outlives work that a signal interrupts, so that
/// it is closed then too.
pub(super) struct LockSession<'a> {
    global: &'a Global,
    client: OnceCell<Client>,
}

impl<'a> LockSession<'a> {
    pub(super) fn new(global: &'a Global) -> Self {
        Self { global, client: OnceCell::new() }
    }

    pub(super) async fn locks_of(&self, dir: InodeId) -> Result<Locks<'_>, Failure> {
        let options = ClientOptions { session_ttl: TTL, ..ClientOptions::default() };
        let connect = || connect_as(self.global, "mirror", options);
        Ok(Locks { client: self.client.get_or_try_init(connect).await?, dir })
    }

    pub(super) async fn close(self) {
        if let Some(client) = self.client.into_inner() {
            client.close().await;
        }
    }
}

pub(super) struct Locks<'a> {
    client: &'a Client,
    dir: InodeId,
}

impl Locks<'_> {
    fn lock(&self, turn: MirrorTurn, wait: bool) -> Lock {
        let at = FIRST_OFFSET + turn as u64;
        let owner = LockOwner { kind: LockKind::Posix, id: turn as u64 };
        let range = LockRange { first: at, last: at };
        Lock { inode: self.dir, owner, pid: std::process::id(), range, write: true, wait }
    }

    /// False if another command has the turn.
    pub(super) async fn try_take(&self, turn: MirrorTurn) -> Result<bool, ClientError> {
        match Box::pin(self.client.lock(self.lock(turn, false))).await {
            Err(error) if error.fs() == Some(FsError::WouldBlock) => Ok(false),
            taken => taken.map(|()| true),
        }
    }

    pub(super) async fn take(&self, turn: MirrorTurn) -> Result<(), ClientError> {
        Box::pin(self.client.lock(self.lock(turn, true))).await
    }

    pub(super) async fn give_up(&self, turn: MirrorTurn) -> Result<(), ClientError> {
        let owner = self.lock(turn, false).owner;
        if self.client.has_locked(self.dir, owner) {
            Box::pin(self.client.release_owner(self.dir, owner)).await?;
        }
        Ok(())
    }
}

//! [`DiskDemand`]: what a call asks of a disk, and for whom. It decides where the call waits.
//!
//! `service` names the [`DiskUser`] of each request. The name follows the request through its task, and into
//! the thread that calls the store.
//! Holds: work for which nobody is named is background work.

use crate::runtime;
use crate::runtime::disk::Way;

/// A call that moves at most this many bytes is short. It is as long as a block of the journal, and as a
/// request that passes the others in a client.
pub(crate) const SHORT_LEN: usize = 128 << 10;
/// A call costs at least as much as this many bytes, because it needs a seek or a flush.
const COST_MIN: usize = 64 << 10;

runtime::task_local! {
    static USER: DiskUser;
}

/// Those who take turns at a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskUser {
    /// A mount, a gateway or another program, by a hash of its address and its name.
    Client(u64),
    /// Data servers that work for a client, and the maintenance of the directory.
    Servers,
    /// Repairs, moves, the scrub, rewrites, deletions and checkpoints.
    Background,
}

impl DiskUser {
    /// The user of the running task or thread.
    pub(crate) fn current() -> Self {
        USER.try_with(|user| *user).unwrap_or(Self::Background)
    }

    /// Awaits `work` for this user.
    pub(crate) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        USER.scope(self, work)
    }

    /// Calls `work` for this user.
    pub(crate) fn during<T>(self, work: impl FnOnce() -> T) -> T {
        USER.sync_scope(self, work)
    }
}

/// The kinds of calls. A disk and its caches have another speed for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskAccess {
    DirectRead,
    CachedRead,
    Write,
    /// Writes the files of the journal's blocks out of the page cache.
    WriteBack,
    /// Moves no bytes of blocks.
    Other,
}

impl DiskAccess {
    pub(super) const COUNT: usize = Self::Other as usize + 1;

    pub(super) const fn read(way: Way) -> Self {
        match way {
            Way::Direct => Self::DirectRead,
            Way::Cached => Self::CachedRead,
        }
    }

    pub(super) const fn is_read(self) -> bool {
        matches!(self, Self::DirectRead | Self::CachedRead)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct DiskDemand {
    pub user: DiskUser,
    pub access: DiskAccess,
    pub len: usize,
}

impl DiskDemand {
    /// A call that opens, checks or tends a directory.
    pub(super) const RECOVERY: Self = Self { user: DiskUser::Servers, access: DiskAccess::Other, len: 0 };

    /// A call of the current user.
    pub(super) fn new(access: DiskAccess, len: u32) -> Self {
        Self { user: DiskUser::current(), access, len: len as usize }
    }

    pub(super) const fn is_short(&self) -> bool {
        self.len <= SHORT_LEN
    }

    /// True if the call does not wait for bulk work.
    pub(super) fn passes(&self) -> bool {
        self.is_short() && self.user != DiskUser::Background
    }

    /// What the call costs its user in a fair queue.
    pub(super) fn cost(&self) -> u64 {
        self.len.max(COST_MIN) as u64
    }
}

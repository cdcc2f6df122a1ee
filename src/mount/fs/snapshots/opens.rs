//! What open files and directories of snapshots have: positions in listings, and locks.
//!
//! Holds: locks conflict as on a local disk, among the programs of this machine. The cluster does not know
//! them, because it would take them for locks on the live file.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::uses::Uses;
use crate::fs::dir_cookies::{DirCookies, NextName};
use crate::fuse::{Lock, LockCall, LockKind};
use crate::types::LockRange;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct Opens {
    last_handle: u64,
    /// The positions in open directories, by handle. A directory that is not here gives out the cookies
    /// themselves.
    #[serde(rename = "places")]
    cookies: BTreeMap<u64, DirCookies>,
    /// The locks on each node.
    locks: BTreeMap<u64, Vec<LocalLock>>,
    #[serde(default, skip_serializing_if = "Uses::is_empty")]
    pub(super) uses: Uses,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LocalLock {
    handle: u64,
    owner: u64,
    pid: u32,
    is_flock: bool,
    is_exclusive: bool,
    range: LockRange,
}

fn range(call: &LockCall) -> LockRange {
    LockRange { first: call.lock.start, last: call.lock.end }
}

impl Opens {
    /// The handle of a new opener. `has_short_cookies` is for a directory.
    pub(super) fn open(&mut self, has_short_cookies: bool) -> u64 {
        self.last_handle += 1;
        if has_short_cookies {
            self.cookies.insert(self.last_handle, DirCookies::default());
        }
        self.last_handle
    }

    /// Ends an opener of `node`, with its locks.
    pub(super) fn release(&mut self, node: u64, handle: u64) {
        self.cookies.remove(&handle);
        self.uses.release(handle);
        self.change(node, |held| held.retain(|lock| lock.handle != handle));
    }

    /// Ends the record locks of a process that closes `node`.
    pub(super) fn close(&mut self, node: u64, owner: u64) {
        self.change(node, |held| held.retain(|lock| lock.is_flock || lock.owner != owner));
    }

    /// See [`DirCookies::cookie`].
    pub(super) fn cookie(&self, handle: u64, position: u64) -> Option<u64> {
        self.cookies.get(&handle).map_or(Some(position), |cookies| cookies.cookie(position))
    }

    /// See [`DirCookies::number`].
    pub(super) fn position(&mut self, handle: u64, cookie: u64, next: NextName) -> u64 {
        self.cookies.get_mut(&handle).map_or(cookie, |cookies| cookies.number(cookie, next))
    }

    /// A lock on `node` that conflicts with the call.
    pub(super) fn conflict(&self, node: u64, call: &LockCall) -> Option<Lock> {
        let wanted = range(call);
        let is_exclusive = call.lock.kind == LockKind::Exclusive;
        let LocalLock { range, is_exclusive, pid, .. } = *self.locks.get(&node)?.iter().find(|lock| {
            let is_other = lock.is_flock == call.flock && lock.owner != call.owner;
            is_other && lock.range.overlaps(wanted) && (is_exclusive || lock.is_exclusive)
        })?;
        let kind = if is_exclusive { LockKind::Exclusive } else { LockKind::Shared };
        Some(Lock { start: range.first, end: range.last, kind, pid })
    }

    /// Takes, changes or releases a lock. False if another lock conflicts. As on a local disk, the owner's
    /// earlier `flock` ends in either case, so that two owners who change theirs do not wait for each other.
    pub(super) fn lock(&mut self, node: u64, call: &LockCall) -> bool {
        let LockCall { handle, owner, flock: is_flock, lock: Lock { kind, pid, .. } } = *call;
        let is_free = kind == LockKind::Unlock || self.conflict(node, call).is_none();
        let new = LocalLock {
            handle,
            owner,
            pid,
            is_flock,
            is_exclusive: kind == LockKind::Exclusive,
            range: range(call),
        };
        if is_free || is_flock {
            self.change(node, |held| {
                let own: Vec<_> =
                    held.extract_if(.., |old| (old.owner, old.is_flock) == (owner, is_flock)).collect();
                for old in own {
                    held.extend(old.range.without(new.range).map(|range| LocalLock { range, ..old }));
                }
                held.extend((is_free && kind != LockKind::Unlock).then_some(new));
            });
        }
        is_free
    }

    fn change(&mut self, node: u64, change: impl FnOnce(&mut Vec<LocalLock>)) {
        let mut held = self.locks.remove(&node).unwrap_or_default();
        change(&mut held);
        if !held.is_empty() {
            self.locks.insert(node, held);
        }
    }
}

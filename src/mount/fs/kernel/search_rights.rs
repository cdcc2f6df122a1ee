//! With a key that is bound to users, keeps root from passing a directory by a name that the kernel caches.
//!
//! The kernel lets root search every directory. So the client gives a time to live only to the names in a
//! directory that is *open*: everybody may search it. Another machine's change waits until they have expired.
//! Holds: so does a call on this mount that closes a directory, or moves a name into a closed one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::RenameFlags;

use super::KernelCache;
use crate::client::{Client, SLACK};
use crate::fs::convert::ACCESS_LIST;
use crate::fs::{Common, TTL};
use crate::fuse::{Op, Request};
use crate::runtime::{self, Instant};
use crate::types::FileKind;

/// After such a call, no name gets a time to live for this long, so that `chmod -R` waits only once.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
struct Names {
    cached_until: Option<Instant>,
    paused_until: Option<Instant>,
}

const fn lets_all_search(mode: u32) -> bool {
    mode & 0o111 == 0o111
}

/// Tracks how long the kernel may cache names, so that a call can wait until they have expired.
#[derive(Debug)]
pub(in crate::fs) struct SearchRights {
    names: Mutex<Names>,
    maps_users: bool,
    client: Client,
    kernel: Arc<KernelCache>,
}

impl SearchRights {
    pub(in crate::fs) fn new(common: &Common) -> Self {
        Self {
            names: Mutex::default(),
            maps_users: common.maps_users,
            client: common.client.clone(),
            kernel: common.kernel.clone(),
        }
    }

    /// The time to live for a name to which the client has given `ttl`.
    pub(in crate::fs) fn name_ttl(&self, ttl: Duration) -> Duration {
        if self.maps_users && !ttl.is_zero() {
            let mut names = self.names.lock();
            let now = runtime::now();
            if names.paused_until > Some(now) {
                return TTL;
            }
            names.cached_until = names.cached_until.max(Some(now + ttl + SLACK));
        }
        ttl
    }

    /// The directories that may have cached names after a request, although they are closed.
    pub(super) fn closing_dirs(&self, request: &Request) -> Vec<u64> {
        let here = request.inode;
        let moves = match &request.op {
            _ if !self.maps_users => return Vec::new(),
            Op::Setattr(set) if set.mode.is_some_and(|mode| !lets_all_search(mode)) => {
                [Some((here, here)), None]
            }
            Op::SetXattr { name, .. } if name == ACCESS_LIST => [Some((here, here)), None],
            Op::Rename { new_parent, flags, .. } if *new_parent != here => {
                let exchanges = flags & RenameFlags::EXCHANGE.bits() != 0;
                [Some((here, *new_parent)), exchanges.then_some((*new_parent, here))]
            }
            _ => return Vec::new(),
        };
        let may_be_open = |node| {
            self.kernel
                .last_attr(node)
                .is_none_or(|attr| attr.kind == FileKind::Dir && lets_all_search(attr.mode))
        };
        moves.into_iter().flatten().filter(|(from, _)| may_be_open(*from)).map(|(_, to)| to).collect()
    }

    /// Returns when `dir` is known to be open, or the kernel has no name with a time to live.
    pub(super) async fn await_closed(&self, dir: u64) {
        let asking = self.client.here_at(self.kernel.inode(dir), Vec::new());
        if let Ok(Ok((seen, _))) = runtime::timeout(PAUSE, asking).await
            && seen.first().is_some_and(|dir| dir.bare && lets_all_search(dir.attr.mode))
        {
            return;
        }
        let cached_until = {
            let mut names = self.names.lock();
            names.paused_until = Some(runtime::now() + PAUSE);
            names.cached_until
        };
        if let Some(until) = cached_until.filter(|until| runtime::now() < *until) {
            runtime::sleep_until(until).await;
        }
    }
}

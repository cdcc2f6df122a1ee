//! The policies that a client has asked for lately.
//!
//! Holds: a policy is forgotten as soon as any answer shows a newer epoch of the map.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};
use crate::types::{Epoch, InodeId, StoragePolicy, StoragePolicyOf};

/// How long the policy of one inode is valid. The time is short because a file may be moved to another
/// directory while it is written.
const TTL: Duration = Duration::from_secs(5);
/// Maximum number of inodes whose policy the client remembers.
const KEPT_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct PolicyCache {
    known: Mutex<Policies>,
}

#[derive(Default)]
struct Policies {
    /// The policy of all files, if they all have the same policy.
    uniform: Option<(Epoch, StoragePolicy)>,
    single: BTreeMap<InodeId, (Epoch, Instant, StoragePolicy)>,
}

impl PolicyCache {
    /// The last known policy of `inode`, and whether it still holds under `epoch`.
    pub(super) fn get(&self, inode: InodeId, epoch: Epoch) -> Option<(StoragePolicy, bool)> {
        let known = self.known.lock();
        let single =
            || known.single.get(&inode).map(|(of, at, policy)| (*policy, *of == epoch && at.elapsed() < TTL));
        known.uniform.map(|(of, policy)| (policy, of == epoch)).or_else(single)
    }

    /// Stores the answer `policy` for `inode`. `epoch` is the newest epoch that the client knew before it
    /// asked.
    pub(super) fn learn(&self, inode: InodeId, epoch: Epoch, policy: StoragePolicyOf) {
        let mut known = self.known.lock();
        known.uniform = policy.is_uniform.then_some((epoch, policy.effective()));
        runtime::cache::evict_half(&mut known.single, KEPT_MAX, |(_, at, _)| *at);
        known.single.insert(inode, (epoch, runtime::now(), policy.effective()));
    }
}

//! Tells what the owner's log has not stored yet, for a mount that is asked to end.
//!
//! Holds: the answers need no server.

use std::collections::BTreeSet;

use super::super::Client;
use crate::types::{InodeId, ROOT_INODE};

/// Maximum number of names in a reported path. Names from different moments may form a circle.
pub(super) const DEPTH_MAX: usize = 64;

/// The changes of the write-back mode that are not durable yet.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unstored {
    pub changes: u64,
    /// Their bytes, with the file contents that they carry.
    pub len: u64,
    /// Grows whenever the log advances.
    pub progress: u64,
}

/// The path that leads from `top` along `below`, which is empty or begins with a slash.
pub(super) fn path_from(top: InodeId, below: &str) -> String {
    if top == ROOT_INODE { below.to_owned() } else { format!("<inode {top}>{below}") }
}

impl Client {
    /// How much the log has to store.
    #[doc(hidden)]
    #[must_use]
    pub fn unstored(&self) -> Unstored {
        let usage = self.write_back_use();
        Unstored { changes: usage.unsent, len: usage.unsent_len, progress: usage.batches }
    }

    /// Up to `max` files and directories with changes in the log. If the client does not remember the name of
    /// a directory, a path begins with `<inode N>`.
    #[doc(hidden)]
    #[must_use]
    pub fn unstored_paths(&self, max: usize) -> Vec<String> {
        let cached = self.core.records.names();
        let state = self.core.owner.state.read();
        let Some(grant) = &state.grant else { return Vec::new() };
        let path = |mut inode| {
            let mut below = String::new();
            for _ in 0..DEPTH_MAX {
                let Some((dir, name)) = grant.names.get(&inode).or_else(|| cached.get(&inode)) else { break };
                (inode, below) = (*dir, format!("/{name}{below}"));
            }
            path_from(inode, &below)
        };
        let changed = state.log.entries().filter_map(|entry| {
            let named = entry.basis.inodes().filter(|inode| grant.names.contains_key(inode)).last();
            entry.basis.expected.subject.map(|(inode, _)| inode).or(named).or(entry.basis.inodes().next())
        });
        BTreeSet::from_iter(changed).into_iter().take(max).map(path).collect()
    }

    /// Returns when all changes that are in the log now are durable, or counted as lost. Has no deadline.
    #[doc(hidden)]
    pub async fn store_changes(&self) {
        while self.core.flush_log(Some(self.core.deadline())).await.is_err() {}
    }
}

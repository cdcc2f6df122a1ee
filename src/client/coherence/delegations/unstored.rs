//! Tells what the holder's log has not stored yet, for a mount that is asked to end.
//!
//! Holds: the answers need no server.

use std::collections::BTreeSet;

use super::Delegations;
use crate::coherence::leases::RecordCache;
use crate::types::{InodeId, Name, ROOT_INODE};

/// Maximum number of names in a reported path. Names from different moments may form a circle.
pub(crate) const DEPTH_MAX: usize = 64;

/// The changes of the write-back mode that are not durable yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unstored {
    /// How many there are.
    pub changes: u64,
    /// Their bytes, with the file contents that they carry.
    pub len: u64,
    /// Grows whenever the log advances.
    pub progress: u64,
}

/// The path that leads from `top` along `below`, which is empty or begins with a slash.
pub(crate) fn path_from(top: InodeId, below: &str) -> String {
    if top == ROOT_INODE { below.to_owned() } else { format!("<inode {top}>{below}") }
}

/// The directory and the name of `inode`, and then of each directory above it, as far as a kernel knows them.
pub(crate) fn places(records: &RecordCache, inode: InodeId) -> Vec<(InodeId, Name)> {
    let place = |inode| records.kernel_place(inode);
    std::iter::successors(place(inode), |(dir, _)| place(*dir)).take(DEPTH_MAX).collect()
}

impl Delegations {
    /// The known directories above the changes in the log.
    pub(super) fn unstored_dirs(&self, records: &RecordCache) -> Vec<InodeId> {
        let homes = BTreeSet::from_iter(self.state.read().log.entries().map(|entry| entry.basis.home));
        let above = homes.iter().flat_map(|home| places(records, *home)).map(|(dir, _)| dir);
        above.chain(homes.iter().copied()).collect()
    }

    /// See [`Client::unstored_paths`](crate::Client::unstored_paths).
    pub(crate) fn unstored_paths(&self, records: &RecordCache, max: usize) -> Vec<String> {
        let cached = records.names();
        let state = self.state.read();
        let Some(delegation) = &state.delegation else { return Vec::new() };
        let path = |mut inode| {
            let mut below = String::new();
            for _ in 0..DEPTH_MAX {
                let Some((dir, name)) = delegation.names.get(&inode).or_else(|| cached.get(&inode)) else {
                    break;
                };
                inode = *dir;
                below = format!("/{name}{below}");
            }
            path_from(inode, &below)
        };
        let changed = state.log.entries().filter_map(|entry| {
            let named = entry.basis.inodes().filter(|inode| delegation.names.contains_key(inode)).last();
            entry.basis.expected.subject.map(|(inode, _)| inode).or(named).or(entry.basis.inodes().next())
        });
        BTreeSet::from_iter(changed).into_iter().take(max).map(path).collect()
    }
}

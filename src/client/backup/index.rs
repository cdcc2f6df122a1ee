//! All names of a tree that the caller can reach, in memory.
//!
//! The cluster refuses to compare snapshots if a change lies in a directory that the caller may not read. A
//! backup then compares two indexes.

use std::collections::{BTreeMap, BTreeSet};

use super::step::Names;
use crate::types::{InodeId, Name, NamedInode};

#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) inodes: BTreeMap<InodeId, (NamedInode, Vec<Names>)>,
    /// Each name with its directory and its inode.
    pub(super) names: BTreeSet<(InodeId, Name, InodeId)>,
    /// The directories that the caller may not read.
    pub(super) closed: BTreeMap<InodeId, Names>,
}

impl Index {
    pub(super) fn paths(&self, inode: InodeId) -> Vec<Names> {
        self.inodes.get(&inode).map(|(_, paths)| paths.clone()).unwrap_or_default()
    }

    /// The inodes and the names that may differ in `other`. New tags of S3 do not raise a version.
    pub(super) fn touched_until(&self, other: &Self) -> (BTreeSet<InodeId>, BTreeSet<(InodeId, Name)>) {
        let mut inodes = BTreeSet::new();
        let mut names = BTreeSet::new();
        for (id, (was, _)) in &self.inodes {
            let differs = |is: &NamedInode| was.attr.version != is.attr.version || !was.bare || !is.bare;
            inodes.extend(other.inodes.get(id).is_some_and(|(is, _)| differs(is)).then_some(*id));
        }
        for (dir, name, inode) in self.names.symmetric_difference(&other.names) {
            inodes.extend([*dir, *inode]);
            names.insert((*dir, name.clone()));
        }
        (inodes, names)
    }
}

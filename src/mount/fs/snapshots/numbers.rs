//! The numbers by which the kernel knows the inodes of snapshots.
//!
//! ```text
//! | 1 | tag, 31 bits | lower half of the inode id |
//! ```
//!
//! A tag stands for the upper half of the id, and for one entry of one `.snapshot`: the kernel keeps a
//! directory in one place only.
//! Holds: a tag lives while the kernel has one of its inodes, which bounds the table. It is a hash, so it is
//! nearly always the same on the next visit.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use serde::{Deserialize, Serialize};

use crate::fuse::{Errno, Request};
use crate::types::InodeId;

const PAST: u64 = 1 << 63;
const LOWER: u64 = u32::MAX as u64;
/// The number of tags among which a node may choose.
const CHOICES: u8 = 4;

/// A directory, as one snapshot shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct SnapshotTree {
    pub(super) snapshot: u32,
    pub(super) top: InodeId,
}

/// An inode of a tree. Without a tree: the `.snapshot` of that live directory.
pub(super) type SnapshotNode = (Option<SnapshotTree>, InodeId);

/// The tags in use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Numbers {
    /// The tree of `mount --snapshot`. Its inodes keep their own numbers.
    pub(super) mounted: Option<SnapshotTree>,
    /// By the first number of each tag: its first node, and how many references the kernel has to its nodes.
    tags: BTreeMap<u64, (SnapshotNode, u64)>,
}

pub(super) const fn is_tagged(number: u64) -> bool {
    number & PAST != 0
}

impl Numbers {
    pub(super) fn node(&self, number: u64) -> Result<SnapshotNode, Errno> {
        if let Some(tree) = self.mounted {
            return Ok((Some(tree), if number == Request::ROOT { tree.top } else { InodeId(number) }));
        }
        let ((tree, first), _) = self.tags.get(&(number & !LOWER)).ok_or(Errno::STALE)?;
        Ok((*tree, InodeId(first.0 | (number & LOWER))))
    }

    /// The `st_ino` of a node.
    pub(super) fn shown(&self, (tree, inode): SnapshotNode) -> Result<u64, Errno> {
        if self.mounted.is_some() {
            return Ok(inode.0);
        }
        let first = (tree, InodeId(inode.0 & !LOWER));
        let hash = |choice| BuildHasherDefault::<DefaultHasher>::default().hash_one((first, choice));
        let choices = || (0..CHOICES).map(|choice| PAST | (hash(choice) & !LOWER));
        let used = choices().find(|tag| self.tags.get(tag).is_some_and(|(node, _)| *node == first));
        let tag = used.or_else(|| choices().find(|tag| !self.tags.contains_key(tag)));
        Ok(tag.ok_or(Errno::NFILE)? | (inode.0 & LOWER))
    }

    /// The number of a node to which the kernel gets one more reference.
    pub(super) fn give(&mut self, (tree, inode): SnapshotNode) -> Result<u64, Errno> {
        let number = self.shown((tree, inode))?;
        match self.mounted {
            Some(tree) if tree.top == inode => return Ok(Request::ROOT),
            Some(_) => {}
            None => self.tags.entry(number & !LOWER).or_insert(((tree, InodeId(inode.0 & !LOWER)), 0)).1 += 1,
        }
        Ok(number)
    }

    /// True if the kernel has a node with the tag of this one.
    pub(super) fn is_given(&self, node: SnapshotNode) -> bool {
        self.shown(node).is_ok_and(|number| self.tags.contains_key(&(number & !LOWER)))
    }

    pub(super) fn forget(&mut self, number: u64, count: u64) {
        let Some((_, left)) = self.tags.get_mut(&(number & !LOWER)) else { return };
        *left = left.saturating_sub(count);
        if *left == 0 {
            self.tags.remove(&(number & !LOWER));
        }
    }
}

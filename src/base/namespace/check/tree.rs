//! Checks that every directory is below the root, by pointer doubling.
//!
//! Each directory knows one ancestor, at first its parent. A round replaces that ancestor by the ancestor's
//! own, and drops the directories that have reached the root. So a tree of depth d takes log2(d) rounds, and
//! each round is a sort and a merge.

use serde::{Deserialize, Serialize};

use crate::namespace::ViewError;
use crate::namespace::bounded_check::{Checker, hold};
use crate::types::sorter::Sorter;
use crate::types::{InodeId, ROOT_INODE};

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Ancestor {
    /// The way up goes on there.
    Next(InodeId),
    /// The way up ends at this inode, which is not a directory.
    DeadEnd(InodeId),
}

/// The directories of one round.
pub(super) struct CheckedTree {
    by_dir: Sorter<InodeId, Ancestor>,
    /// The directories whose way goes on, each with whether it must reach the root.
    by_ancestor: Sorter<InodeId, (InodeId, bool)>,
    open_count: u64,
}

impl CheckedTree {
    pub(super) fn new(check: &Checker<'_>) -> Self {
        Self { by_dir: check.sorter(), by_ancestor: check.sorter(), open_count: 0 }
    }

    /// A removed directory is not `live`: its way may end anywhere.
    pub(super) fn add(&mut self, dir: InodeId, ancestor: InodeId, is_live: bool) -> Result<(), ViewError> {
        self.by_dir.push(dir, Ancestor::Next(ancestor))?;
        if dir != ROOT_INODE && ancestor != ROOT_INODE {
            self.by_ancestor.push(ancestor, (dir, is_live))?;
            self.open_count += 1;
        }
        Ok(())
    }

    pub(super) fn verify(mut self, check: &Checker<'_>) -> Result<(), ViewError> {
        self = self.round(check, true)?;
        let mut before = u64::MAX;
        // Each round ends the shortest way that has an end. So if it ends none, only cycles are left.
        while (1..before).contains(&self.open_count) {
            before = self.open_count;
            self = self.round(check, false)?;
        }
        let mut left = self.by_ancestor.finish()?;
        while let Some((_, (dir, is_live))) = left.pop()? {
            hold!(check, !is_live, "directory {dir} is in a cycle");
        }
        Ok(())
    }

    fn round(self, check: &Checker<'_>, is_first: bool) -> Result<Self, ViewError> {
        let mut dirs = self.by_dir.finish()?;
        let mut open = self.by_ancestor.finish()?;
        let mut next = Self::new(check);
        while let Some(id) = dirs.peek().into_iter().chain(open.peek()).min().copied() {
            let known = dirs.pop_if(|dir| *dir == id)?.map(|(_, ancestor)| ancestor);
            if let Some(end @ Ancestor::DeadEnd(_)) = known {
                next.by_dir.push(id, end)?;
            }
            // The first round has all directories, and only finds the parents that are none. So in later
            // rounds, an ancestor that is absent has reached the root.
            let above = match known {
                None if is_first => Some(Ancestor::DeadEnd(id)),
                Some(_) if is_first => Some(Ancestor::Next(id)),
                known => known,
            };
            while let Some((_, (dir, is_live))) = open.pop_if(|ancestor| *ancestor == id)? {
                match above {
                    None => {}
                    Some(Ancestor::Next(ancestor)) => next.add(dir, ancestor, is_live)?,
                    Some(Ancestor::DeadEnd(end)) => {
                        hold!(check, !is_live, "directory {dir} is below {end}, which is not a directory");
                        next.by_dir.push(dir, Ancestor::DeadEnd(end))?;
                    }
                }
            }
        }
        Ok(next)
    }
}

//! Finds out, from the steps of a stream, where an inode lay before the first step.
//!
//! Holds for the order of `arrange`: nothing moves or goes after it has got a name below it.

use super::path_map::PathMap;
use super::step::{Action, Names, TreeStep};
use crate::types::Name;

/// The old path of each name that steps have made, at the edge of the old tree. `None` for a new inode.
#[derive(Default)]
pub(super) struct OldPaths(PathMap<Option<Option<Names>>>);

impl OldPaths {
    /// Notes the next step. If it changes an inode of the old tree, returns it with that inode's old path.
    pub(super) fn follow(&mut self, TreeStep { path, action }: TreeStep) -> Option<TreeStep> {
        let origin = match &action {
            Action::Make { .. } if self.of(&path).is_none() => return None,
            Action::Make { .. } => None,
            Action::MoveFrom(from) | Action::LinkFrom(from) => self.of(from),
            Action::Remove => return None,
            _ => return Some(TreeStep { path: self.of(&path)?, action }),
        };
        *self.0.entry(&path) = Some(origin);
        None
    }

    /// What the steps have noted for the top, and for each name of `path`.
    pub(super) fn along(&self, path: &[Name]) -> Vec<Option<Option<Names>>> {
        self.0.along(path).cloned().chain(std::iter::repeat(None)).take(path.len() + 1).collect()
    }

    pub(super) fn of(&self, path: &[Name]) -> Option<Names> {
        match self.0.nearest(path) {
            Some((origin, len)) => Some([origin.as_deref()?, &path[len..]].concat()),
            None => Some(path.to_vec()),
        }
    }
}

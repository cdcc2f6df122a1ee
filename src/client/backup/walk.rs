//! Walks a tree of a snapshot, depth first, with one page in memory for each level.

use std::collections::VecDeque;

use super::frozen::Frozen;
use super::step::{Names, child, relative};
use crate::ClientError;
use crate::error::At;
use crate::types::{Cookie, Listed, Seen};

pub(super) struct Walk<'a> {
    tree: &'a Frozen,
    first: Option<Visit>,
    open: Vec<OpenDir>,
}

pub(super) enum Visit {
    /// A name. The walk goes into a directory only after [`Walk::enter`].
    Entry(Names, Seen),
    /// A directory after all its entries.
    Left(Names, Seen),
}

struct OpenDir {
    path: Names,
    dir: Seen,
    page: VecDeque<Listed>,
    /// Where the next page begins, if there is one.
    after: Option<Cookie>,
}

impl<'a> Walk<'a> {
    pub(super) const fn new(tree: &'a Frozen, path: Names, seen: Seen) -> Self {
        Self { tree, first: Some(Visit::Entry(path, seen)), open: Vec::new() }
    }

    pub(super) async fn enter(&mut self, path: Names, dir: Seen) -> Result<(), ClientError> {
        self.tree.may_read(&dir.attr).await.at(relative(&path))?;
        let after = (dir.attr.size > 0).then_some(Cookie(0));
        self.open.push(OpenDir { path, dir, page: VecDeque::new(), after });
        Ok(())
    }

    pub(super) async fn next(&mut self) -> Result<Option<Visit>, ClientError> {
        while let Some(open) = self.open.last_mut() {
            if let Some(entry) = open.page.pop_front() {
                let path = child(&open.path, &entry.name);
                if !self.tree.hides(&path) {
                    return Ok(Some(Visit::Entry(path, entry.seen)));
                }
            } else if let Some(after) = open.after {
                let (page, end) =
                    self.tree.list(open.dir.attr.inode, after, 1000).await.at(relative(&open.path))?;
                open.after = page.last().filter(|_| !end).map(|last| last.cookie);
                open.page = page.into();
            } else {
                return Ok(self.open.pop().map(|open| Visit::Left(open.path, open.dir)));
            }
        }
        Ok(self.first.take())
    }
}

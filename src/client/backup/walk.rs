//! Walks a tree of a snapshot, depth first, with one page in memory for each level.

use std::collections::VecDeque;

use super::frozen::FrozenTree;
use super::step::{Names, child, relative};
use crate::ClientError;
use crate::error::At;
use crate::types::{Cookie, Name, NamedInode};

pub(super) struct Walk<'a> {
    tree: &'a FrozenTree,
    first: Option<TreeVisit>,
    open: Vec<OpenDir>,
}

pub(super) enum TreeVisit {
    /// A name. The walk goes into a directory only after [`Walk::enter`].
    Entry(Names, NamedInode),
    /// A directory after all its entries.
    Left(Names, NamedInode),
}

struct OpenDir {
    path: Names,
    dir: NamedInode,
    page: VecDeque<(Name, NamedInode)>,
    /// Where the next page begins, if there is one.
    after: Option<Cookie>,
}

impl<'a> Walk<'a> {
    pub(super) const fn new(tree: &'a FrozenTree, path: Names, seen: NamedInode) -> Self {
        Self { tree, first: Some(TreeVisit::Entry(path, seen)), open: Vec::new() }
    }

    /// True while the walk is in no directory.
    pub(super) const fn is_at_start(&self) -> bool {
        self.open.is_empty()
    }

    #[macros::boxed]
    pub(super) async fn enter(&mut self, path: Names, dir: NamedInode) -> Result<(), ClientError> {
        if let Some((name, entry)) = self.tree.only()
            && path.is_empty()
        {
            let page = entry.iter().map(|seen| (name.clone(), seen.clone())).collect();
            self.open.push(OpenDir { path, dir, page, after: None });
            return Ok(());
        }
        self.tree.may_read(&dir.attr).await.at(relative(&path))?;
        let after = (dir.attr.size > 0).then_some(Cookie(0));
        self.open.push(OpenDir { path, dir, page: VecDeque::new(), after });
        Ok(())
    }

    #[macros::boxed]
    pub(super) async fn next(&mut self) -> Result<Option<TreeVisit>, ClientError> {
        while let Some(open) = self.open.last_mut() {
            if let Some((name, seen)) = open.page.pop_front() {
                let path = child(&open.path, &name);
                if !self.tree.hides(&path) {
                    return Ok(Some(TreeVisit::Entry(path, seen)));
                }
            } else if let Some(after) = open.after {
                let (page, end) =
                    self.tree.list(open.dir.attr.inode, after, 1000).await.at(relative(&open.path))?;
                open.after = if end { None } else { page.last().map(|last| last.cookie) };
                open.page = page.into_iter().map(|entry| (entry.name, entry.seen)).collect();
            } else {
                return Ok(self.open.pop().map(|open| TreeVisit::Left(open.path, open.dir)));
            }
        }
        Ok(self.first.take())
    }
}

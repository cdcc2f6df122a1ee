//! Walks a tree of a snapshot, depth first, with one page in memory for each level.

use std::collections::VecDeque;

use super::frozen::{FrozenTree, PageStart};
use super::step::{Names, child, relative};
use crate::ClientError;
use crate::error::At;
use crate::types::{Name, NamedInode};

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
    after: Option<PageStart>,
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
        let after = self.tree.first_page(&dir.attr);
        let page = self.tree.shelf_in(dir.attr.inode).into_iter().collect();
        self.open.push(OpenDir { path, dir, page, after });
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
            } else if let Some(after) = open.after.take() {
                let (page, next) =
                    self.tree.entries_from(open.dir.attr.inode, after).await.at(relative(&open.path))?;
                open.after = next;
                open.page = page.into();
            } else {
                return Ok(self.open.pop().map(|open| TreeVisit::Left(open.path, open.dir)));
            }
        }
        Ok(self.first.take())
    }
}

//! Which names and inodes differ between two snapshots of a directory, in either direction.
//!
//! The cluster names the records that may have changed; this module looks each of them up in both snapshots.
//! Holds: time and memory grow with the change, not with the tree. A tree that was moved in or out counts as
//! one name.

use std::collections::BTreeMap;

use futures::future::{try_join, try_join_all};

use super::frozen::{FrozenTree, QUERIES_IN_FLIGHT};
use super::step::{Names, child};
use super::walk::{TreeVisit, Walk};
use crate::ClientError;
use crate::types::{FileKind, FsError, InodeId, Name, NamedInode};

/// The differences between an old and a new tree.
#[derive(Debug, Default)]
pub(super) struct TreeChanges {
    /// Names that only the old tree has, by their old paths.
    pub(super) lost: BTreeMap<Names, NamedInode>,
    /// Names that directories of both trees have only in the new tree, by their new paths.
    pub(super) gained: BTreeMap<Names, NamedInode>,
    /// Inodes of both trees that have changed or lost a name. The top is always among them.
    pub(super) kept: BTreeMap<InodeId, CommonInode>,
}

/// An inode that both trees have.
#[derive(Clone, Debug)]
pub(super) struct CommonInode {
    /// One of its new paths.
    pub(super) path: Names,
    pub(super) old: NamedInode,
    pub(super) new: NamedInode,
}

/// One old and one new path of inodes that both trees have.
type Places = BTreeMap<InodeId, (Names, Names)>;

impl TreeChanges {
    pub(super) async fn between(old: &FrozenTree, new: &FrozenTree) -> Result<Self, ClientError> {
        if let Some(((name, was), (other, is))) = old.only().zip(new.only())
            && name == other
        {
            return Self::of_entry(old, new, vec![name.clone()], [was.clone(), is.clone()]).await;
        }
        // Every change of a name also changes its directory and its inode.
        let (mut inodes, names) = old.touched_until(new).await?;
        inodes.insert(new.top());
        let inodes = Vec::from_iter(inodes);
        let (was, is) = try_join(old.paths(&inodes), new.paths(&inodes)).await?;
        let first = was.into_iter().zip(is).map(|(was, is)| was.into_iter().min().zip(is.into_iter().min()));
        let places: Places =
            inodes.into_iter().zip(first).filter_map(|(id, paths)| Some((id, paths?))).collect();
        let mut changes = Self::default();
        let names: Vec<_> = names.into_iter().filter(|(dir, _)| places.contains_key(dir)).collect();
        for names in names.chunks(QUERIES_IN_FLIGHT) {
            let found = try_join_all(
                names.iter().map(|(dir, name)| try_join(old.child(*dir, name), new.child(*dir, name))),
            )
            .await?;
            for ((dir, name), (was, is)) in names.iter().zip(found) {
                let old_path = child(&places[dir].0, name);
                let new_path = child(&places[dir].1, name);
                let inode = |seen: &Option<NamedInode>| seen.as_ref().map(|seen| seen.attr.inode);
                let was = if old.hides(&old_path) { None } else { was };
                let is = if new.hides(&new_path) { None } else { is };
                if inode(&was) != inode(&is) {
                    changes.lost.extend(was.map(|was| (old_path, was)));
                    changes.gained.extend(is.map(|is| (new_path, is)));
                }
            }
        }
        let mut parents_first = Vec::from_iter(places);
        parents_first.sort_unstable_by(|a, b| a.1.cmp(&b.1));
        for inodes in parents_first.chunks(QUERIES_IN_FLIGHT) {
            let found = try_join_all(inodes.iter().map(|(id, _)| compare(old, new, *id))).await?;
            for ((_, (old_path, path)), (old, new, has_changed)) in inodes.iter().zip(found) {
                changes.keep(old_path, CommonInode { path: path.clone(), old, new }, has_changed);
            }
        }
        Ok(changes)
    }

    /// The next unchanged inode in a walk from a kept directory of the new tree, entries before their
    /// directory. The walk leaves out other kept directories, and those that the caller may not read.
    pub(super) async fn next_unchanged(
        &self,
        walk: &mut Walk<'_>,
    ) -> Result<Option<(Names, NamedInode)>, ClientError> {
        while let Some(visit) = walk.next().await? {
            let (TreeVisit::Entry(path, seen) | TreeVisit::Left(path, seen)) = &visit;
            let has_changed = self.kept.contains_key(&seen.attr.inode) || self.gained.contains_key(path);
            match visit {
                TreeVisit::Entry(path, dir)
                    if dir.attr.kind == FileKind::Dir && (!has_changed || walk.is_at_start()) =>
                {
                    match walk.enter(path, dir).await {
                        Err(error) if error.fs() == Some(FsError::Denied) => {}
                        entered => entered?,
                    }
                }
                _ if has_changed => {}
                TreeVisit::Entry(path, seen) | TreeVisit::Left(path, seen) => return Ok(Some((path, seen))),
            }
        }
        Ok(None)
    }

    pub(super) fn kept_dirs(&self) -> impl Iterator<Item = &CommonInode> {
        self.kept.values().filter(|kept| kept.new.attr.kind == FileKind::Dir)
    }

    /// Compares two trees of one entry. Their tops may be different directories.
    async fn of_entry(
        old: &FrozenTree,
        new: &FrozenTree,
        path: Names,
        [was, is]: [Option<NamedInode>; 2],
    ) -> Result<Self, ClientError> {
        let mut changes = Self::default();
        let tops = try_join(old.seen(old.top()), new.seen(new.top())).await?;
        changes.keep(&[], CommonInode { path: Names::new(), old: tops.0, new: tops.1 }, true);
        let was = if old.hides(&path) { None } else { was };
        let is = if new.hides(&path) { None } else { is };
        match (was, is) {
            (Some(was), Some(is)) if was.attr.inode == is.attr.inode && is.attr.kind != FileKind::Dir => {
                let (old, new, has_changed) = compare(old, new, is.attr.inode).await?;
                changes.keep(&path, CommonInode { path: path.clone(), old, new }, has_changed);
            }
            (was, is) => {
                changes.lost.extend(was.map(|was| (path.clone(), was)));
                changes.gained.extend(is.map(|is| (path, is)));
            }
        }
        Ok(changes)
    }

    /// Notes an inode of both trees, after those above it in the old tree.
    fn keep(&mut self, old_path: &[Name], kept: CommonInode, has_changed: bool) {
        let nearest = (1..=old_path.len()).rev().find_map(|len| self.lost.get(&old_path[..len]));
        if nearest.is_some_and(|lost| !self.kept.contains_key(&lost.attr.inode)) {
            // The name is lost, by itself or with a directory that only the old tree has.
            self.lost.insert(old_path.to_vec(), kept.old.clone());
        } else if !has_changed && !old_path.is_empty() {
            // The file was only rewritten.
            return;
        }
        self.kept.insert(kept.old.attr.inode, kept);
    }
}

/// An inode in both trees, and whether it has changed. New tags and locks of S3 do not raise the version.
async fn compare(
    old: &FrozenTree,
    new: &FrozenTree,
    id: InodeId,
) -> Result<(NamedInode, NamedInode, bool), ClientError> {
    let (was, is) = try_join(old.seen(id), new.seen(id)).await?;
    let has_changed = was.attr.version != is.attr.version
        || old.has_gaps_in(id)
        || old.shelf_in(id).is_some() != new.shelf_in(id).is_some()
        || old.label(id).await? != new.label(id).await?
        || old.notes(&was).await? != new.notes(&is).await?;
    Ok((was, is, has_changed))
}

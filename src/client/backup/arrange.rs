//! Orders the changes of names so that every step is possible, however directories were moved.
//!
//! 1. Lost names go, the deepest first. An inode that the new tree has too waits in a temporary directory.
//! 2. Gained names come, parents first: from that directory, as a link, or as a new inode.
//! 3. Inodes of both trees get their new contents and attributes.
//!
//! Holds: the same two snapshots give the same order.
//! Not here: contents and attributes (`plan`).

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::SinkExt;
use futures::channel::mpsc::Sender;

use super::changes::{CommonInode, TreeChanges};
use super::frozen::FrozenTree;
use super::step::{Action, Names, TreeStep, temporary_dir};
use super::walk::{TreeVisit, Walk};
use crate::ClientError;
use crate::types::{FileKind, InodeId, Name, NamedInode};

/// One step, or an inode whose steps need more queries.
pub(super) enum ArrangeJob {
    Step(TreeStep),
    /// An inode that only the new tree has. A directory was made already.
    New(Names, NamedInode),
    CommonInode(CommonInode),
    /// An inode that only gets its attributes again.
    Unchanged(Names, NamedInode),
}

struct Arranger<'a> {
    old: Option<&'a FrozenTree>,
    jobs: Sender<ArrangeJob>,
    /// Where each lost name is now; `None` if it was removed.
    moved: HashMap<Names, Option<Names>>,
    /// The inodes in the temporary directory, with their old and their present path.
    waiting: HashMap<InodeId, (Names, Names)>,
    /// A new path of each inode with several names.
    linked: HashMap<InodeId, Names>,
}

/// Sends the jobs that turn `old`, or an empty directory, into `new`. `all_attributes` adds the
/// unchanged inodes.
pub(super) async fn arrange(
    old: Option<&FrozenTree>,
    new: &FrozenTree,
    all_attributes: bool,
    jobs: Sender<ArrangeJob>,
) -> Result<(), ClientError> {
    let (moved, waiting, linked) = Default::default();
    let mut arranger = Arranger { old, jobs, moved, waiting, linked };
    let Some(old) = old else {
        return arranger.attach(Walk::new(new, Names::new(), new.seen(new.top()).await?)).await;
    };
    let mut changes = TreeChanges::between(old, new).await?;
    let lost = std::mem::take(&mut changes.lost);
    let kept = &changes.kept;
    let temporary = temporary_dir(old.origin().id, new.origin().id)?;
    let has_moves = lost.values().any(|seen| kept.contains_key(&seen.attr.inode));
    if has_moves {
        arranger.step(vec![temporary.clone()], make_dir()).await?;
    }
    for (path, seen) in lost.into_iter().rev() {
        let inode = seen.attr.inode;
        if kept.contains_key(&inode) && !arranger.waiting.contains_key(&inode) {
            let place = vec![temporary.clone(), Name::new(inode.0.to_string())?];
            arranger.moved.insert(path.clone(), Some(place.clone()));
            arranger.waiting.insert(inode, (path.clone(), place.clone()));
            arranger.step(place, Action::MoveFrom(path)).await?;
        } else {
            arranger.moved.insert(path.clone(), None);
            arranger.step(path, Action::Remove).await?;
        }
    }
    for (path, seen) in &changes.gained {
        arranger.attach(Walk::new(new, path.clone(), seen.clone())).await?;
    }
    if has_moves {
        arranger.step(vec![temporary], Action::Remove).await?;
    }
    if all_attributes {
        arranger.add_unchanged(new, &changes).await?;
    }
    let mut kept = Vec::from_iter(changes.kept.into_values());
    kept.sort_unstable_by(|a, b| b.path.cmp(&a.path));
    for kept in kept {
        arranger.send(ArrangeJob::CommonInode(kept)).await?;
    }
    Ok(())
}

/// Sends the jobs for the inodes of both trees, with their paths in `old`.
pub(super) async fn kept_in_place(
    old: &FrozenTree,
    new: &FrozenTree,
    mut jobs: Sender<ArrangeJob>,
) -> Result<(), ClientError> {
    let kept = TreeChanges::between(old, new).await?.kept;
    let old_paths = old.paths(&Vec::from_iter(kept.keys().copied())).await?;
    for (kept, mut paths) in kept.into_values().zip(old_paths) {
        if let Some(path) = paths.pop() {
            jobs.send(ArrangeJob::CommonInode(CommonInode { path, ..kept }))
                .await
                .map_err(|_| ClientError::Closed)?;
        }
    }
    Ok(())
}

impl Arranger<'_> {
    async fn attach(&mut self, mut walk: Walk<'_>) -> Result<(), ClientError> {
        while let Some(visit) = walk.next().await? {
            match visit {
                TreeVisit::Left(path, dir) => self.send(ArrangeJob::New(path, dir)).await?,
                TreeVisit::Entry(path, seen) => match self.reuse(&path, &seen).await? {
                    Some(action) => self.step(path, action).await?,
                    None if seen.attr.kind == FileKind::Dir => {
                        if !path.is_empty() {
                            self.step(path.clone(), make_dir()).await?;
                        }
                        walk.enter(path, seen).await?;
                    }
                    None => self.send(ArrangeJob::New(path, seen)).await?,
                },
            }
        }
        Ok(())
    }

    async fn add_unchanged(&mut self, new: &FrozenTree, changes: &TreeChanges) -> Result<(), ClientError> {
        // Steps at two names of one inode could run at the same time.
        let mut linked = HashSet::new();
        for dir in Vec::from_iter(changes.kept_dirs()) {
            let mut walk = Walk::new(new, dir.path.clone(), dir.new.clone());
            while let Some((path, seen)) = changes.next_unchanged(&mut walk).await? {
                if seen.attr.kind == FileKind::Dir || seen.attr.nlink == 1 || linked.insert(seen.attr.inode) {
                    self.send(ArrangeJob::Unchanged(path, seen)).await?;
                }
            }
        }
        Ok(())
    }

    /// How an inode gets the name `path`, if the target has the inode already.
    async fn reuse(&mut self, path: &Names, seen: &NamedInode) -> Result<Option<Action>, ClientError> {
        let inode = seen.attr.inode;
        let has_links = seen.attr.kind != FileKind::Dir && seen.attr.nlink > 1;
        if let Some(first) = self.linked.get(&inode) {
            return Ok(Some(Action::LinkFrom(first.clone())));
        }
        if has_links {
            self.linked.insert(inode, path.clone());
        }
        if let Some((old_path, place)) = self.waiting.remove(&inode) {
            self.moved.insert(old_path, Some(path.clone()));
            return Ok(Some(Action::MoveFrom(place)));
        }
        let Some(old) = self.old else { return Ok(None) };
        if !has_links {
            return Ok(None);
        }
        let old_paths = old.paths(&[inode]).await?;
        Ok(old_paths.iter().flatten().filter_map(|path| self.follow(path)).min().map(Action::LinkFrom))
    }

    /// Where an old path is now.
    fn follow(&self, path: &[Name]) -> Option<Names> {
        match (1..=path.len()).rev().find_map(|len| Some((self.moved.get(&path[..len])?, len))) {
            Some((place, len)) => Some([place.as_deref()?, &path[len..]].concat()),
            None => Some(path.to_vec()),
        }
    }

    async fn step(&mut self, path: Names, action: Action) -> Result<(), ClientError> {
        self.send(ArrangeJob::Step(TreeStep { path, action })).await
    }

    async fn send(&mut self, job: ArrangeJob) -> Result<(), ClientError> {
        self.jobs.send(job).await.map_err(|_| ClientError::Closed)
    }
}

const fn make_dir() -> Action {
    Action::Make { kind: FileKind::Dir, rdev: 0, content: Bytes::new() }
}

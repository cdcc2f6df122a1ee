//! Whole directories: listing them page by page, and removing a tree.
//!
//! Holds: a listing contains every entry that existed from its start to its end, even if other entries are
//! created and removed meanwhile (cookies ensure that); removing a tree keeps a bounded number of requests in
//! flight, however wide or deep the tree is.

use std::collections::VecDeque;
use std::path::Path;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use tokio::sync::Semaphore;

use crate::types::{Attr, Cookie, DirEntry, FileKind, FsError, InodeId, Name, Unlink, Update, UpdateReply};

use crate::error::At;
use crate::{Client, ClientError};

/// The number of entries in a page. With the attributes of its entries, a page takes a few hundred KiB.
const PAGE: u32 = 1024;
/// Directories that [`Client::remove_tree`] empties at the same time.
const DIRS_IN_FLIGHT: usize = 16;
/// A directory is emptied in steps, each of which removes many names in one update. This many steps are in
/// flight for each directory.
const STEPS_IN_FLIGHT: usize = 4;
/// The names in all steps in flight. An update of another client may have to wait for them.
const NAMES_IN_FLIGHT: usize = STEPS_IN_FLIGHT * Update::UNLINKS_MAX;
/// If the update of a step leaves some names, each of them is removed by an update of its own. This many of
/// those updates are in flight for each step.
const REMOVALS_IN_FLIGHT: usize = 16;

/// The entries of a directory, fetched page by page.
#[derive(Debug)]
pub struct DirStream {
    client: Client,
    pub(crate) inode: InodeId,
    with_attrs: bool,
    after: Cookie,
    page: VecDeque<DirEntry>,
    end: bool,
}

impl DirStream {
    /// The next entry; `None` after the last.
    ///
    /// # Errors
    /// Those of [`Client::readdir_page`]. After an error, the next call asks for the same page again.
    pub async fn next(&mut self) -> Result<Option<DirEntry>, ClientError> {
        while self.page.is_empty() && !self.end {
            let (entries, end) =
                self.client.readdir_page(self.inode, self.after, PAGE, self.with_attrs).await?;
            self.end = end || entries.is_empty();
            self.after = entries.last().map_or(self.after, |e| e.cookie);
            self.page = entries.into();
        }
        Ok(self.page.pop_front())
    }

    /// The next name with its attributes. Skips an entry that is removed before its attributes are known.
    ///
    /// # Errors
    /// Those of [`DirStream::next`] and [`Client::getattr`].
    pub async fn next_with_attr(&mut self) -> Result<Option<(Name, Attr)>, ClientError> {
        while let Some(entry) = self.next().await? {
            let attr = match entry.found {
                Some(found) => Ok(found.attr),
                None => self.client.getattr(entry.inode).await,
            };
            match attr {
                Err(e) if matches!(e.fs(), Some(FsError::NotFound | FsError::Stale)) => {}
                attr => return Ok(Some((entry.name, attr?))),
            }
        }
        Ok(None)
    }

    /// All remaining entries. For directories that are known to be small.
    ///
    /// # Errors
    /// Those of [`DirStream::next`].
    #[macros::boxed]
    pub async fn all(mut self) -> Result<Vec<DirEntry>, ClientError> {
        let mut all = Vec::new();
        while let Some(entry) = self.next().await? {
            all.push(entry);
        }
        Ok(all)
    }
}

/// What [`Client::remove_tree`] removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemovedTree {
    /// Removed files, symlinks and special files.
    pub file_count: u64,
    /// Removed directories, including the root of the tree.
    pub dir_count: u64,
}

/// A directory that is to be removed.
#[derive(Debug)]
struct Doomed {
    inode: InodeId,
    parent: InodeId,
    name: Name,
    depth: usize,
}

/// The shared state of one [`Client::remove_tree`].
struct Removal<F> {
    on_removed: F,
    /// Has [`NAMES_IN_FLIGHT`] permits, and is never closed.
    room: Semaphore,
}

/// The result of removing some names: how many were removed, and the first name that failed.
#[derive(Default)]
struct Outcome {
    count: u64,
    failed: Option<(Name, ClientError)>,
}

impl Client {
    /// The entries of a directory in cookie order, with attributes if asked for.
    #[must_use]
    pub fn readdir_at(&self, inode: InodeId, with_attrs: bool) -> DirStream {
        DirStream {
            client: self.clone(),
            inode,
            with_attrs,
            after: Cookie(0),
            page: VecDeque::new(),
            end: false,
        }
    }

    /// The entries of the directory at `path`.
    ///
    /// # Errors
    /// Those of [`Client::resolve`]; ENOTDIR when `path` is not a directory.
    #[macros::boxed]
    pub async fn readdir(&self, path: impl AsRef<Path>, with_attrs: bool) -> Result<DirStream, ClientError> {
        let path = path.as_ref();
        let attr = self.stat(path).await?;
        if attr.kind != FileKind::Dir {
            return Err(ClientError::from(FsError::NotDir).at(path));
        }
        Ok(self.readdir_at(attr.inode, with_attrs))
    }

    /// Removes `path`; if it is a directory, also everything in it. Symlinks are removed, not followed. If
    /// something cannot be removed, it stays and the rest is removed. One update removes up to 256 names.
    ///
    /// # Errors
    /// If anything could not be removed. The first of the errors is returned.
    pub async fn remove_tree(&self, path: impl AsRef<Path>) -> Result<RemovedTree, ClientError> {
        self.remove_tree_with(path, || {}).await
    }

    /// Like [`Client::remove_tree`], but calls `on_removed` each time it has removed a name of the tree.
    ///
    /// # Errors
    /// If anything could not be removed. The first of the errors is returned.
    pub async fn remove_tree_with(
        &self,
        path: impl AsRef<Path>,
        on_removed: impl Fn(),
    ) -> Result<RemovedTree, ClientError> {
        let path = path.as_ref();
        self.remove_tree_at(self.spot(path).await?, path, on_removed).await
    }

    /// Like [`Client::remove_tree_with`], by directory and name. Errors show `path`.
    pub(crate) async fn remove_tree_at(
        &self,
        spot: crate::ParentAndName,
        path: &Path,
        on_removed: impl Fn(),
    ) -> Result<RemovedTree, ClientError> {
        let found = self.lookup(spot.parent, &spot.name).await.at(path)?;
        let mut removed = RemovedTree::default();
        if found.attr.kind != FileKind::Dir {
            if spot.must_be_dir {
                return Err(ClientError::from(FsError::NotDir).at(path));
            }
            self.unlink_at(spot.parent, spot.name).await.at(path)?;
            on_removed();
            removed.file_count = 1;
            return Ok(removed);
        }
        let removal = Removal { on_removed, room: Semaphore::new(NAMES_IN_FLIGHT) };
        let mut first_error = None;
        // First remove everything except directories, from the top down, then the directories, the deepest
        // first.
        let root = Doomed { inode: found.attr.inode, parent: spot.parent, name: spot.name, depth: 0 };
        let mut queue = VecDeque::from([root]);
        let mut running = FuturesUnordered::new();
        let mut by_depth: Vec<Vec<Doomed>> = Vec::new();
        loop {
            while running.len() < DIRS_IN_FLIGHT
                && let Some(dir) = queue.pop_front()
            {
                running.push(self.empty_of_files(dir, &removal));
            }
            let Some((dir, subdirs, file_count, error)) = running.next().await else { break };
            removed.file_count += file_count;
            first_error = first_error.or(error);
            queue.extend(subdirs);
            if by_depth.len() <= dir.depth {
                by_depth.resize_with(dir.depth + 1, Vec::new);
            }
            by_depth[dir.depth].push(dir);
        }
        drop(running);
        for (depth, dirs) in by_depth.into_iter().enumerate().rev() {
            let dirs = dirs.into_iter().map(|dir| Unlink { parent: dir.parent, name: dir.name, dir: true });
            let Outcome { count, failed } = self.remove_names(dirs.collect(), &removal).await;
            removed.dir_count += count;
            let shown = |name: String| if depth == 0 { path.to_path_buf() } else { path.join(name) };
            first_error = first_error.or(failed.map(|(name, e)| e.at(shown(name.to_string()))));
        }
        match first_error {
            Some(e) => Err(e.at(path)),
            None => Ok(removed),
        }
    }

    /// Removes all entries of `dir` except its subdirectories. Returns `dir` itself, its subdirectories, the
    /// number of removed entries, and the first error.
    async fn empty_of_files(
        &self,
        dir: Doomed,
        removal: &Removal<impl Fn()>,
    ) -> (Doomed, Vec<Doomed>, u64, Option<ClientError>) {
        let mut subdirs = Vec::new();
        let mut file_count = 0;
        let mut error = None;
        let mut after = Cookie(0);
        loop {
            let (entries, end) = match self.readdir_page(dir.inode, after, PAGE, false).await {
                Ok(page) => page,
                Err(e) => return (dir, subdirs, file_count, error.or(Some(e))),
            };
            after = entries.last().map_or(after, |e| e.cookie);
            let end = end || entries.is_empty();
            let (dirs, files): (Vec<_>, Vec<_>) = entries.into_iter().partition(|e| e.kind == FileKind::Dir);
            subdirs.extend(dirs.into_iter().map(|e| Doomed {
                inode: e.inode,
                parent: dir.inode,
                name: e.name,
                depth: dir.depth + 1,
            }));
            let files = files.into_iter().map(|e| Unlink { parent: dir.inode, name: e.name, dir: false });
            let Outcome { count, failed } = self.remove_names(files.collect(), removal).await;
            file_count += count;
            error = error.or(failed.map(|(name, e)| e.at(name.to_string())));
            if end {
                return (dir, subdirs, file_count, error);
            }
        }
    }

    /// Removes any number of names, in steps of up to [`Update::UNLINKS_MAX`] names.
    async fn remove_names(&self, unlinks: Vec<Unlink>, removal: &Removal<impl Fn()>) -> Outcome {
        let mut steps = stream::iter(unlinks)
            .chunks(Update::UNLINKS_MAX)
            .map(|step| self.remove_step(step, removal))
            .buffer_unordered(STEPS_IN_FLIGHT);
        let mut all = Outcome::default();
        while let Some(step) = steps.next().await {
            all = Outcome { count: all.count + step.count, failed: all.failed.or(step.failed) };
        }
        all
    }

    /// Removes the names in one update. Names that this update does not remove are then sent one by one, so
    /// that each gets its own error.
    async fn remove_step(&self, mut step: Vec<Unlink>, removal: &Removal<impl Fn()>) -> Outcome {
        let _room = removal.room.acquire_many(u32::try_from(step.len()).expect("a step is short")).await;
        let done = match self.unlink_many(&step).await {
            Ok(done) => done.min(step.len()),
            Err(e) => return Outcome { count: 0, failed: Some((step.swap_remove(0).name, e)) },
        };
        step.drain(..done).for_each(|_| (removal.on_removed)());
        let mut outcome = Outcome { count: done as u64, failed: None };
        let mut singles = stream::iter(step)
            .map(|unlink| async move {
                (self.core.update(&self.cred, Update::Unlink(unlink.clone())).await, unlink)
            })
            .buffer_unordered(REMOVALS_IN_FLIGHT);
        while let Some((result, unlink)) = singles.next().await {
            match result.inspect(|_| (removal.on_removed)()) {
                Ok(_) => outcome.count += 1,
                // Another client removed it first.
                Err(e) if e.is_not_found() => {}
                Err(e) => outcome.failed = outcome.failed.or(Some((unlink.name, e))),
            }
        }
        outcome
    }

    /// Tries to remove the names of `step` in one update. Returns the number of removed names; they are the
    /// first names of `step`.
    #[macros::boxed]
    async fn unlink_many(&self, step: &[Unlink]) -> Result<usize, ClientError> {
        if step.len() == 1 {
            return Ok(0);
        }
        match self.core.update(&self.cred, Update::UnlinkMany(step.to_vec())).await {
            Ok(UpdateReply::Unlinked(inodes)) => Ok(inodes.len()),
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to UnlinkMany"))),
            // The names may be in several directories, and the refusal may concern only one directory. So let
            // the caller try each name by itself.
            Err(e) if e.fs().is_some() || e.is_about_key() => Ok(0),
            Err(e) => Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::runtime;
    use crate::testing::Fake;
    use crate::types::Cred;

    #[tokio::test]
    async fn a_tree_is_removed_in_few_updates_and_what_may_not_be_removed_stays() {
        let fake = Fake::start(1, 0).await;
        let root = fake.client().await;
        root.mkdir("/tmp", 0o777).await.unwrap();
        let user = root.with_cred(Cred { uid: 7, gid: 7, groups: Vec::new() });
        let tree = "/tmp/tree";
        let shared = "/tmp/tree/shared";
        user.mkdir(tree, 0o755).await.unwrap();
        root.mkdir(shared, 0o1777).await.unwrap();
        root.write(format!("{shared}/roots"), "").await.unwrap();
        for n in 0..300 {
            user.write(format!("{tree}/file-{n}"), "").await.unwrap();
        }
        for n in 0..8 {
            user.mkdir(format!("{tree}/dir-{n}"), 0o755).await.unwrap();
            user.write(format!("{shared}/file-{n}"), "").await.unwrap();
        }
        let before = fake.world.update_count.load(Ordering::Relaxed);
        let removing = runtime::spawn("remove", async move { user.remove_tree(tree).await });
        let error = removing.await.unwrap().unwrap_err();
        assert_eq!(error.fs(), Some(FsError::NotOwner), "{error}");
        assert!(fake.world.update_count.load(Ordering::Relaxed) - before < 30);
        assert_eq!(root.remove_tree(tree).await.unwrap(), RemovedTree { file_count: 1, dir_count: 2 });
        assert_eq!(fake.violations(), Vec::<String>::new());
    }

    #[tokio::test]
    async fn each_removed_name_is_reported_once_even_if_the_tree_is_one_file() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        client.mkdir("/dir", 0o755).await.unwrap();
        for path in ["/file", "/dir/a", "/dir/b"] {
            client.write(path, "").await.unwrap();
        }
        for (path, name_count) in [("/file", 1), ("/dir", 3)] {
            let calls = std::cell::Cell::new(0);
            client.remove_tree_with(path, || calls.set(calls.get() + 1)).await.unwrap();
            assert_eq!(calls.get(), name_count, "{path}");
        }
    }
}

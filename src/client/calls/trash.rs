//! The calls for the trash.
//!
//! Holds: a restore overwrites nothing. Each item comes back in one step, so a restore that was interrupted
//! can be repeated.

use std::collections::BTreeMap;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;

use crate::connection::unexpected;
use crate::error::At;
use crate::types::space::{ItemId, SpaceAnswer, SpaceQuery, SpaceUpdate, TrashTotals, Trashed};
use crate::types::{FileKind, FsError, InodeId, Name, Timestamp};
use crate::{Client, ClientError};

/// Removals that follow each other within this time count as one, such as one `rm -rf`.
const GAP_MS: u64 = 60_000;
/// How many items are restored at a time. They share commits.
const AT_A_TIME: usize = 128;

/// What [`Client::restore_trash`] brings back, and where.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Everything that was removed since then. By default the last removal: all items back to the last pause
    /// of a minute.
    pub since: Option<Timestamp>,
    /// Only this inode, which may be an older one of its path.
    pub inode: Option<InodeId>,
    /// A path to use in place of the old one.
    pub to: Option<PathBuf>,
}

/// The outcome of [`Client::restore_trash`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RestoredTrash {
    /// Files and directories that are back.
    pub restored: u64,
    /// Items of the path that the options have left out, and older items of the same name.
    pub left_out: u64,
    /// Why other items stay in the trash: the name is taken, a quota is full, or a permission is missing.
    pub refused: Vec<ClientError>,
}

impl Client {
    /// Keeps what is removed below a directory for the time `keep`; zero keeps nothing. With `None`, the
    /// directory follows those above it. Items that are in the trash keep their time. Needs an admin's key.
    ///
    /// # Errors
    /// If `dir` is no directory.
    pub async fn set_trash(&self, dir: impl AsRef<Path>, keep: Option<Duration>) -> Result<(), ClientError> {
        let (path, keep_ms) =
            (dir.as_ref(), keep.map(|keep| u64::try_from(keep.as_millis()).unwrap_or(u64::MAX)));
        let dir = self.stat(path).await?.inode;
        self.update_space(SpaceUpdate::SetTrash { dir, keep_ms }).await.map(drop).at(path)
    }

    /// For how long the trash keeps what is removed at `path`, and the totals of the cluster's trash.
    ///
    /// # Errors
    /// Those of [`Client::trash`].
    pub async fn trash_rule(&self, path: impl AsRef<Path>) -> Result<(Duration, TrashTotals), ClientError> {
        match self.ask_space(SpaceQuery::Keep(self.living_dir(path.as_ref()).await?.1)).await? {
            SpaceAnswer::Keep { keep_ms, totals } => Ok((Duration::from_millis(keep_ms), totals)),
            other => Err(unexpected(&other)),
        }
    }

    /// What was removed at `path` or below it, the oldest first. Users see what they own or have removed.
    ///
    /// # Errors
    /// If the caller may not search the directories of the path.
    pub async fn trash(&self, path: impl AsRef<Path>) -> Result<Vec<Trashed>, ClientError> {
        Ok(self.trash_at(&Path::new("/").join(path)).await?.1)
    }

    /// Frees for good what [`Client::trash`] has listed. Needs an admin's key.
    ///
    /// # Errors
    /// If no server answers.
    pub async fn empty_trash(&self, items: &[Trashed]) -> Result<(), ClientError> {
        for items in items.chunks(SpaceUpdate::LIST_MAX) {
            self.update_space(SpaceUpdate::Empty(items.iter().map(|item| item.id).collect())).await?;
        }
        Ok(())
    }

    /// Brings back what was removed at `path` or below it, with the directories that lead to it.
    ///
    /// # Errors
    /// Those of [`Client::trash`].
    pub async fn restore_trash(
        &self,
        path: impl AsRef<Path>,
        options: &RestoreOptions,
    ) -> Result<RestoredTrash, ClientError> {
        let path = Path::new("/").join(path);
        let (below, items, above) = self.trash_at(&path).await?;
        let target = options.to.as_ref().map_or_else(|| path.clone(), |to| Path::new("/").join(to));
        let mut plan = plan(&items, &path, &target, options);
        let mut outcome =
            RestoredTrash { left_out: (items.len() - plan.len()) as u64, ..RestoredTrash::default() };
        let (living, start) = self.living_dir(&target).await?;
        if !plan.is_empty() && options.to.is_none() {
            plan.extend(
                above
                    .iter()
                    .filter(|dir| !living.starts_with(dir.path()))
                    .map(|dir| (dir.path().to_owned(), dir)),
            );
        }
        let mut by_dir = BTreeMap::<&Path, Vec<_>>::new();
        for (to, item) in &plan {
            by_dir.entry(to.parent().unwrap_or(to)).or_default().push((to.as_path(), *item));
        }
        // A directory sorts before those in it, so it is back when its turn comes.
        for (dir, items) in by_dir {
            let entered = match dir.strip_prefix(living) {
                Ok(rest) => Box::pin(self.enter(start, rest)).await.at(dir),
                Err(_) => Box::pin(self.stat(dir)).await.map(|attr| attr.inode),
            };
            let parent = match entered {
                Ok(parent) => parent,
                Err(error) => {
                    outcome.note(Err(error))?;
                    continue;
                }
            };
            for items in items.chunks(AT_A_TIME) {
                let calls =
                    Vec::from_iter(items.iter().map(|(to, item)| self.restore_item(below, item, parent, to)));
                join_all(calls).await.into_iter().try_for_each(|result| outcome.note(result))?;
            }
        }
        Ok(outcome)
    }

    /// Walks down from `dir`. It follows no symlink: a user could lead root's restore anywhere with one. A
    /// missing directory is made anew, and closed to others as it may have been.
    async fn enter(&self, mut dir: InodeId, rest: &Path) -> Result<InodeId, ClientError> {
        for name in rest {
            let name = Name::new(name.as_bytes())?;
            dir = match self.lookup(dir, &name).await {
                Err(error) if error.is_not_found() => self.mkdir_at(dir, name, 0o700).await?.inode,
                found => found?.attr.inode,
            };
        }
        Ok(dir)
    }

    /// False if the item is a directory that was made again, and so need not come back.
    async fn restore_item(
        &self,
        below: InodeId,
        item: &Trashed,
        parent: InodeId,
        to: &Path,
    ) -> Result<bool, ClientError> {
        let name = Name::new(to.file_name().unwrap_or_default().as_bytes())?;
        let restore = SpaceUpdate::Restore { below, item: item.id, inode: item.inode, parent, name };
        match self.update_space(restore).await {
            Err(error) if error.is_exists() && item.kind == FileKind::Dir => Ok(false),
            other => other.map(|_| true).at(to),
        }
    }

    /// The last directory of a path that exists.
    async fn living_dir<'p>(&self, path: &'p Path) -> Result<(&'p Path, InodeId), ClientError> {
        for dir in path.ancestors() {
            match Box::pin(self.stat(Path::new("/").join(dir))).await {
                Ok(attr) if attr.kind == FileKind::Dir => return Ok((dir, attr.inode)),
                Err(error) if !matches!(error.fs(), Some(FsError::NotFound | FsError::NotDir)) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
        Err(ClientError::from(FsError::NotFound).at(path))
    }

    /// The directory that was searched, the items at `path` or below it, and the removed directories above.
    async fn trash_at(&self, path: &Path) -> Result<(InodeId, Vec<Trashed>, Vec<Trashed>), ClientError> {
        // The search begins as high as the key allows: a directory of the path may have been removed and made
        // again, and its items belong to the old one.
        let top = Path::new(self.core.connection.tokens.path().unwrap_or("/"));
        let (mut dir, mut below) = self.living_dir(path).await?;
        while let Some(parent) =
            dir.parent().filter(|parent| parent.starts_with(top) && dir.file_name().is_some())
            && Box::pin(self.lstat(dir)).await?.kind == FileKind::Dir
        {
            (dir, below) = self.living_dir(parent).await?;
        }
        let (mut all, mut cursor) = (Vec::new(), Some(ItemId::default()));
        let rest = PathBuf::from_iter(path.iter().skip(dir.iter().count())).into_os_string().into_vec();
        while let Some(after) = cursor {
            let answer =
                self.ask_space(SpaceQuery::Trash { below, path: rest.clone(), after }).await.at(path)?;
            let SpaceAnswer::Trash { items, next } = answer else { return Err(unexpected(&answer)) };
            for mut item in items {
                item.path = dir.join(item.path()).into_os_string().into_vec();
                let is_above = item.kind == FileKind::Dir && path.starts_with(item.path());
                all.extend((is_above || item.path().starts_with(path)).then_some(item));
            }
            cursor = next;
        }
        all.sort_by_key(|item| item.id.number);
        let (items, above) = all.into_iter().partition(|item| item.path().starts_with(path));
        Ok((below, items, above))
    }
}

/// The newest of the chosen items for each new path. `items` come in the order of their removal.
fn plan<'i>(
    items: &'i [Trashed],
    path: &Path,
    target: &Path,
    options: &RestoreOptions,
) -> BTreeMap<PathBuf, &'i Trashed> {
    let mut removals = items.chunk_by(|earlier, later| later.removed <= earlier.removed.plus_millis(GAP_MS));
    let last = removals.next_back().unwrap_or_default();
    let is_chosen = options.since.is_some() || options.inode.is_some();
    let mut plan = BTreeMap::new();
    for item in if is_chosen { items } else { last } {
        if options.inode.map_or(Some(item.removed) >= options.since, |inode| inode == item.inode) {
            plan.insert(target.iter().chain(item.path().iter().skip(path.iter().count())).collect(), item);
        }
    }
    plan
}

impl RestoredTrash {
    /// Returns an error that is not about one item, because it would repeat for all others.
    fn note(&mut self, result: Result<bool, ClientError>) -> Result<(), ClientError> {
        match result {
            Ok(is_back) => self.restored += u64::from(is_back),
            Err(error) if error.fs().is_some() => self.refused.push(error),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

//! The calls for the trash.
//!
//! Holds: a restore overwrites nothing. Each item comes back in one step, so a restore that was interrupted
//! can be repeated.

mod choice;
mod companions;
mod restore;

use std::cmp::Reverse;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use self::choice::Filter;
use self::companions::Companions;
use crate::connection::unexpected;
use crate::error::At;
use crate::runtime::{self, scratch};
use crate::types::sorter::Sorter;
use crate::types::space::{
    Cause, ItemId, Origin, Removals, Remover, SpaceAnswer, SpaceQuery, SpaceUpdate, TrashTotals, Trashed,
};
use crate::types::{
    FileKind, FsError, InodeId, Lock, LockKind, LockOwner, LockRange, Name, Timestamp, Unlink, Update,
    UpdateReply,
};
use crate::{Client, ClientError};

/// Most bytes of a listing [beneath](Client::beneath) a directory: about 100,000 items. A mount makes such
/// listings for any user, in its own memory.
const FOR_OTHERS_LEN_MAX: usize = 16 << 20;

/// What [`Client::restore_trash`] brings back, and where.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Everything that was removed since then. By default the last removal: the items back to the last pause
    /// of a minute, without those that programs have removed during other work.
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
    /// Why other items stay in the trash: the name is taken, a quota is full, a permission is missing, or
    /// their directory was made again and is open to more users.
    pub refused: Vec<ClientError>,
    left: Vec<PathBuf>,
    of_others: u64,
    unprotected: Vec<(PathBuf, &'static str)>,
}

impl RestoredTrash {
    /// The paths of the items that were left out, the newest first.
    #[must_use]
    pub fn left_out_paths(&self) -> &[PathBuf] {
        &self.left
    }

    /// The directories that were made again, each with a setting that only the removed one had.
    #[must_use]
    #[macros::internal]
    pub fn lost_settings(&self) -> &[(PathBuf, &'static str)] {
        &self.unprotected
    }

    /// How many items of the same removal stay in the trash because the caller neither owns them nor has
    /// removed them.
    #[must_use]
    pub const fn of_others(&self) -> u64 {
        self.of_others
    }
}

/// An item, and how it came into the trash.
struct Removed {
    item: Trashed,
    origin: Option<Origin>,
}

impl Removed {
    fn is_marker(&self) -> bool {
        self.origin.is_some_and(|origin| origin.is_marker)
    }
}

/// What the trash has for a path.
#[derive(Default)]
struct Listing {
    /// The directory that was searched.
    below: InodeId,
    /// The items at the path or below it, the oldest first.
    items: Vec<Removed>,
    /// The removed directories above the path, the oldest first.
    above: Vec<Trashed>,
    /// The removed directories of other users that lead to the items.
    ways: Vec<Trashed>,
    /// Who has removed the items that the caller may not see, and when.
    hidden: Vec<(u32, Timestamp)>,
    /// How many items a filter has kept out of `items`, with the companions.
    dropped_count: u64,
}

/// Items by their numbers and their arrival.
type NewestFirst = Sorter<Reverse<(u64, u64)>, (Trashed, Option<Origin>)>;

/// A search for the items of `path`, which begins at the directory `dir` with the inode `below`.
struct Search<'p> {
    path: &'p Path,
    dir: &'p Path,
    below: InodeId,
    cursor: Option<ItemId>,
}

impl Search<'_> {
    /// The next page, with absolute paths.
    async fn page(&mut self, client: &Client) -> Result<Option<Removals>, ClientError> {
        let Self { path, dir, below, cursor: Some(after) } = *self else { return Ok(None) };
        let rest = PathBuf::from_iter(path.iter().skip(dir.iter().count())).into_os_string().into_vec();
        let mut page = client.removals(below, rest, after).await.at(path)?;
        for item in page.items.iter_mut().map(|(item, _)| item).chain(&mut page.ways) {
            item.path = PathBuf::from_iter(dir.iter().chain(item.path())).into_os_string().into_vec();
        }
        self.cursor = page.next;
        Ok(Some(page))
    }
}

/// The database of which `name` may be a journal. A process that removes the journal under its lock on the
/// database ends a commit, whatever else a mount has seen of that process.
fn database_of(name: &Name) -> Option<Name> {
    let stem =
        ["-journal", "-wal", "-shm"].iter().find_map(|end| name.as_bytes().strip_suffix(end.as_bytes()))?;
    Name::new(stem).ok()
}

impl Client {
    /// Keeps what is removed below a directory for the time `keep`; zero keeps nothing. With `None`, the
    /// directory follows those above it. Items that are in the trash keep their time. Needs an admin's key.
    ///
    /// # Errors
    /// If `dir` is no directory.
    #[macros::boxed]
    pub async fn set_trash(&self, dir: impl AsRef<Path>, keep: Option<Duration>) -> Result<(), ClientError> {
        let path = dir.as_ref();
        let keep_ms = keep.map(|keep| u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
        let dir = self.stat(path).await?.inode;
        self.update_space(SpaceUpdate::SetTrash { dir, keep_ms }).await.map(drop).at(path)
    }

    /// For how long the trash keeps what is removed at `path`, and the totals of the cluster's trash.
    ///
    /// # Errors
    /// Those of [`Client::trash`].
    #[macros::boxed]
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
    #[macros::boxed]
    pub async fn trash(&self, path: impl AsRef<Path>) -> Result<Vec<Trashed>, ClientError> {
        let (listing, _) = Box::pin(self.trash_at(&Path::new("/").join(path), None)).await?;
        Ok(listing.items.into_iter().map(|one| one.item).collect())
    }

    /// As [`Client::trash`], in bounded memory: it sorts a long listing in temporary files. Calls `found` for
    /// each item as it arrives.
    #[macros::internal]
    pub async fn sorted_trash<F: Fn()>(
        &self,
        path: &Path,
        found: F,
    ) -> Result<impl Iterator<Item = std::io::Result<Trashed>> + use<F>, ClientError> {
        let path = Path::new("/").join(path);
        let mut search = self.search_trash(&path).await?;
        let mut items = scratch::sorter();
        while let Some(page) = search.page(self).await? {
            for (item, _) in page.items {
                if item.path().starts_with(&path) {
                    scratch::push(&mut items, item.id.number, item).await?;
                    found();
                }
            }
        }
        let mut items = items.finish().map_err(std::io::Error::from)?;
        Ok(std::iter::from_fn(move || items.pop().transpose()).map(|entry| Ok(entry?.1)))
    }

    /// Frees for good what [`Client::trash`] has listed. Needs an admin's key.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn empty_trash(&self, items: &[Trashed]) -> Result<(), ClientError> {
        for items in items.chunks(SpaceUpdate::LIST_MAX) {
            self.update_space(SpaceUpdate::Empty(items.iter().map(|item| item.id).collect())).await?;
        }
        Ok(())
    }

    /// Removes a name as [`Client::unlink_at`] or [`Client::rmdir_at`] do, and tells the trash who does so.
    ///
    /// # Errors
    /// Those of these calls.
    #[macros::boxed]
    #[macros::internal]
    pub async fn unlink_by(&self, unlink: Unlink, mut remover: Remover) -> Result<(), ClientError> {
        if remover.cause != Cause::Scratch
            && let Some(database) = database_of(&unlink.name)
        {
            match Box::pin(self.is_locked_by(unlink.parent, &database, remover.process)).await {
                Ok(true) => remover.cause = Cause::Scratch,
                Err(error) if error.fs().is_none() => return Err(error),
                Ok(false) | Err(_) => {}
            }
        }
        let reply = self.core.update(&self.cred, Update::UnlinkBy(unlink.clone(), remover)).await?;
        if let UpdateReply::Removed(Some(attr)) = &reply {
            self.core.inline_writes.note_unlinked(unlink.parent, unlink.name, attr);
        }
        Ok(())
    }

    /// True if a process of this client has an exclusive record lock on a file.
    async fn is_locked_by(&self, dir: InodeId, name: &Name, pid: u32) -> Result<bool, ClientError> {
        let inode = self.lookup(dir, name).await?.attr.inode;
        let owner = LockOwner { kind: LockKind::Posix, id: 0 };
        let held = self
            .test_lock(Lock { inode, owner, pid, range: LockRange::WHOLE, write: false, wait: false })
            .await?;
        Ok(held.is_some_and(|held| held.pid == pid && Some(held.session) == self.session_id()))
    }

    /// The last directory of a path that exists.
    #[macros::boxed]
    #[macros::internal]
    pub async fn living_dir<'p>(&self, path: &'p Path) -> Result<(&'p Path, InodeId), ClientError> {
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

    #[macros::boxed]
    async fn search_trash<'p>(&self, path: &'p Path) -> Result<Search<'p>, ClientError> {
        // The search begins as high as the key allows: a directory of the path may have been removed and made
        // again, and its items belong to the old one.
        let of_key = Path::new(self.core.connection.tokens.path().unwrap_or("/"));
        let top = self.top.as_ref().map_or(of_key, |top| &top.path);
        let (mut dir, mut below) = self.living_dir(path).await?;
        while let Some(parent) =
            dir.parent().filter(|parent| parent.starts_with(top) && dir.file_name().is_some())
            && Box::pin(self.lstat(dir)).await?.kind == FileKind::Dir
        {
            (dir, below) = self.living_dir(parent).await?;
        }
        Ok(Search { path, dir, below, cursor: Some(ItemId::default()) })
    }

    async fn trash_at(
        &self,
        path: &Path,
        mut filter: Option<Filter>,
    ) -> Result<(Listing, Option<Companions>), ClientError> {
        let mut search = self.search_trash(path).await?;
        let mut listing = Listing { below: search.below, ..Listing::default() };
        let mut unfiltered = scratch::sorter();
        let mut count = 0;
        let mut room = if self.top.is_some() { FOR_OTHERS_LEN_MAX } else { usize::MAX };
        while let Some(page) = search.page(self).await? {
            let items = page.items.iter().map(|(item, _)| item).chain(&page.ways);
            let len: usize = items.map(|item| size_of_val(item) + item.path.len()).sum();
            room = room.checked_sub(len + size_of_val(&page.hidden[..])).ok_or_else(|| {
                std::io::Error::other(
                    "the trash has too many items here for a mount: name a subdirectory, or use a key",
                )
            })?;
            for (item, origin) in page.items {
                let one = Removed { item, origin };
                if one.item.path().starts_with(path) {
                    let Some(filter) = &mut filter else {
                        listing.items.push(one);
                        continue;
                    };
                    filter.note(&one);
                    count += 1;
                    scratch::push(&mut unfiltered, Reverse((one.item.id.number, count)), (one.item, origin))
                        .await?;
                } else if one.item.kind == FileKind::Dir
                    && !one.is_marker()
                    && path.starts_with(one.item.path())
                {
                    listing.above.push(one.item);
                }
            }
            listing.ways.extend(page.ways);
            listing.hidden.extend(page.hidden);
        }
        let mut companions = None;
        if let Some(filter) = filter {
            let split = runtime::blocking("sort", move || companions::split(unfiltered, filter)).await;
            let (kept, others) = split.map_err(std::io::Error::from)?;
            listing.items = kept;
            companions = Some(others);
            listing.dropped_count = count - listing.items.len() as u64;
        }
        listing.items.sort_by_key(|one| one.item.id.number);
        listing.above.sort_by_key(|item| item.id.number);
        Ok((listing, companions))
    }

    async fn removals(&self, below: InodeId, path: Vec<u8>, after: ItemId) -> Result<Removals, ClientError> {
        match self.ask_space(SpaceQuery::Removals { below, path, after }).await? {
            SpaceAnswer::Removals(page) => Ok(page),
            other => Err(unexpected(&other)),
        }
    }
}

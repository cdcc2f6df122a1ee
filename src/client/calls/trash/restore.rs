//! Brings items back, each directory before its contents.
//!
//! Holds: the directories that led to an item come back with it. No item enters a directory that was made
//! again and is open to more users than the removed one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::future::join_all;

use super::choice::{Filter, GAP_MS, chosen};
use super::companions::Companions;
use super::{Listing, Removed, RestoreOptions, RestoredTrash};
use crate::connection::unexpected;
use crate::error::At;
use crate::types::space::{Account, ItemId, Limit, SpaceAnswer, SpaceQuery, SpaceUpdate, Trashed};
use crate::types::{Attr, FileKind, FsError, InodeId, Name, SetAttr, StoragePolicy, UpdateReply};
use crate::{Client, ClientError};

/// How many items are restored at a time. They share commits.
const AT_A_TIME: usize = 128;

/// What comes back where.
#[derive(Default)]
struct Plan<'l> {
    /// The newest item for each new path.
    names: BTreeMap<PathBuf, &'l Trashed>,
    /// The removed directories whose items come back below a path. A path may have had several.
    former: BTreeMap<PathBuf, BTreeSet<InodeId>>,
    markers: BTreeMap<PathBuf, &'l Trashed>,
    /// All removed directories.
    dirs: BTreeMap<InodeId, &'l Trashed>,
}

impl<'l> Plan<'l> {
    fn new(listing: &'l Listing, chosen: &[&'l Removed], path: &Path, target: Option<&Path>) -> Self {
        let place = |item: &Trashed| match (target, item.path().strip_prefix(path)) {
            (None, _) => Some(item.path().to_owned()),
            (Some(target), rest) => rest.ok().map(|rest| target.iter().chain(rest).collect()),
        };
        let own = listing.items.iter().filter(|one| !one.is_marker()).map(|one| &one.item);
        let dirs = own.chain(&listing.above).chain(&listing.ways).filter(|item| item.kind == FileKind::Dir);
        let mut plan = Self { dirs: dirs.map(|dir| (dir.inode, dir)).collect(), ..Self::default() };
        for one in chosen {
            let list = if one.is_marker() { &mut plan.markers } else { &mut plan.names };
            list.extend(place(&one.item).map(|to| (to, &one.item)));
        }
        let mut holders =
            Vec::from_iter(plan.names.values().chain(plan.markers.values()).map(|item| item.id));
        // The newest first: of two directories with one path, that one comes back.
        holders.sort_by_key(|id| std::cmp::Reverse(id.number));
        for mut id in holders {
            while let Some(&dir) = plan.dirs.get(&id.dir)
                && let Some(to) = place(dir)
                && plan.former.entry(to.clone()).or_default().insert(dir.inode)
            {
                plan.names.entry(to).or_insert(dir);
                id = dir.id;
            }
        }
        // The directory of an item may have left the trash before those above it.
        if !chosen.is_empty() && target.is_none() {
            for dir in listing.above.iter().rev() {
                plan.names.entry(dir.path().to_owned()).or_insert(dir);
            }
        }
        plan
    }

    /// True if the item lay below one of these directories.
    fn is_below(&self, item: &Trashed, dirs: &BTreeSet<InodeId>) -> bool {
        let way = std::iter::successors(Some(item.id.dir), |dir| self.dirs.get(dir).map(|dir| dir.id.dir));
        !dirs.is_empty() && way.take(self.dirs.len() + 1).any(|dir| dirs.contains(&dir))
    }
}

/// A restore that runs.
struct Restore<'r> {
    client: &'r Client,
    listing: &'r Listing,
    plan: Plan<'r>,
    /// The last directory of the target that exists.
    living: (&'r Path, InodeId),
    /// The removed directories whose items stay in the trash.
    barred: BTreeSet<InodeId>,
    /// For each planned item, the directory that it has gone to, and its new path.
    places: BTreeMap<ItemId, Option<(InodeId, PathBuf)>>,
    outcome: RestoredTrash,
}

impl Client {
    /// Brings back what was removed at `path` or below it, with the directories that lead to it.
    ///
    /// # Errors
    /// Those of [`Client::trash`].
    #[macros::boxed]
    pub async fn restore_trash(
        &self,
        path: impl AsRef<Path>,
        options: &RestoreOptions,
    ) -> Result<RestoredTrash, ClientError> {
        self.restore_filtered(path.as_ref(), options, None).await
    }

    /// As [`Client::restore_trash`], but most files take no memory. So
    /// [`RestoredTrash::left_out_paths`] has the newest path, and may lack others.
    #[macros::boxed]
    #[macros::internal]
    pub async fn restore_from_large_trash(
        &self,
        path: &Path,
        options: &RestoreOptions,
    ) -> Result<RestoredTrash, ClientError> {
        // A mount bounds its listings, and writes no temporary files for its users.
        self.restore_filtered(path, options, self.top.is_none().then(|| Filter::new(options))).await
    }

    async fn restore_filtered(
        &self,
        path: &Path,
        options: &RestoreOptions,
        filter: Option<Filter>,
    ) -> Result<RestoredTrash, ClientError> {
        let path = Path::new("/").join(path);
        let target = options.to.as_ref().map(|to| Path::new("/").join(to));
        let (listing, companions) = Box::pin(self.trash_at(&path, filter)).await?;
        let listing = &listing;
        let chosen = chosen(&listing.items, &path, options);
        let plan = Plan::new(listing, &chosen, &path, target.as_deref());
        let places =
            BTreeMap::from_iter(plan.names.values().chain(plan.markers.values()).map(|item| (item.id, None)));
        let left = listing.items.iter().rev().filter(|one| !places.contains_key(&one.item.id));
        let left = Vec::from_iter(left.map(|one| one.item.path().to_owned()));
        let of_others = if options.inode.is_some() { 0 } else { of_others(listing, &chosen) };
        let left_out = left.len() as u64 + listing.dropped_count;
        let outcome = RestoredTrash { left_out, left, of_others, ..RestoredTrash::default() };
        let living = self.living_dir(target.as_ref().unwrap_or(&path)).await?;
        let mut restore =
            Restore { client: self, listing, plan, living, barred: BTreeSet::new(), places, outcome };
        Box::pin(restore.run()).await?;
        if let Some(companions) = companions {
            Box::pin(restore.bring(companions)).await?;
        }
        Ok(restore.outcome)
    }

    /// Walks down from `dir`. It follows no symlink: a user could lead root's restore anywhere with one. A
    /// missing directory is made anew, and closed to others as it may have been.
    async fn enter(&self, mut dir: InodeId, rest: &Path) -> Result<InodeId, ClientError> {
        for name in rest {
            let name = Name::new(name.as_bytes())?;
            dir = match self.child(dir, &name).await? {
                Some(found) => found.inode,
                None => self.mkdir_at(dir, name, 0o700).await?.inode,
            };
        }
        Ok(dir)
    }

    async fn rights(&self, inode: InodeId) -> Result<Rights, ClientError> {
        let list = self.access_list(inode).await?;
        let Attr { uid, gid, mode, .. } = self.getattr(inode).await?;
        Ok(Rights { uid, gid, mode, list })
    }

    /// The settings that the removed directory `old` had, and that `new` lacks.
    async fn lost_settings(&self, new: InodeId, old: InodeId) -> Result<Vec<&'static str>, ClientError> {
        // Nothing lies above a removed directory, so these answers show its own settings.
        let room = self.ask_space(SpaceQuery::Room(old)).await?;
        let had_quota = matches!(room, SpaceAnswer::Room(room) if room.bytes.or(room.inodes).is_some());
        let schedules = self.snapshot_schedules().await?;
        let mut found = Vec::new();
        for dir in [old, new] {
            let policy = self.core.transfers.ask_tiered_policy(dir, self.core.deadline()).await?.own;
            let keep = self.ask_space(SpaceQuery::Keep(dir)).await?;
            let keep_ms = if let SpaceAnswer::Keep { keep_ms, .. } = keep { keep_ms } else { 0 };
            found.push((
                policy != StoragePolicy::default(),
                schedules.iter().any(|one| one.dir == dir),
                keep_ms,
            ));
        }
        let lacks_quota = had_quota && self.quota(Account::Dir(new)).await?.limit == Limit::default();
        let had = found[0];
        let has = found[1];
        let all = [
            ("quota", lacks_quota),
            ("policy", had.0 && !has.0),
            ("schedule", had.1 && !has.1),
            ("rule of the trash", had.2 > has.2),
        ];
        Ok(all.into_iter().filter_map(|(setting, is_lost)| is_lost.then_some(setting)).collect())
    }

    /// Makes sure that the directory `new` may take the items of the removed directory `old`. An empty one
    /// gets the old rights for that.
    async fn require_closed(&self, new: &Attr, old: InodeId) -> Result<(), ClientError> {
        let now = self.rights(new.inode).await?;
        let old = self.rights(old).await?;
        if !now.exceed(&old, self.cred.uid) {
            return Ok(());
        }
        let Rights { uid, gid, mode, list } = old;
        if new.size == 0 && now.list.is_none() && list.is_none() {
            let set = SetAttr { mode: Some(mode), uid: Some(uid), gid: Some(gid), ..SetAttr::default() };
            match self.setattr_at(new.inode, set, false).await {
                Err(error) if error.fs() == Some(FsError::NotOwner) => {}
                other => return other.map(drop),
            }
        }
        let list = if list.is_some() { " and an access list" } else { "" };
        let reason = format!(
            "the directory is open to more users than the removed one, which had the mode {mode:o}, the owner \
             {uid}:{gid}{list}; give it those rights, or restore to another path"
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, reason).into())
    }
}

/// How many items that the caller may not see have gone in one removal with the chosen ones.
fn of_others(listing: &Listing, chosen: &[&Removed]) -> u64 {
    let (Some(first), Some(last)) = (chosen.first(), chosen.last()) else { return 0 };
    let removers = BTreeSet::from_iter(chosen.iter().map(|one| one.item.by));
    let together = listing.hidden.iter().filter(|(by, at)| {
        removers.contains(by)
            && at.plus_millis(GAP_MS) >= first.item.removed
            && *at <= last.item.removed.plus_millis(GAP_MS)
    });
    together.count() as u64
}

impl Restore<'_> {
    async fn run(&mut self) -> Result<(), ClientError> {
        let mut by_dir = BTreeMap::<PathBuf, Vec<_>>::new();
        for (to, item) in std::mem::take(&mut self.plan.names) {
            by_dir.entry(to.parent().unwrap_or(&to).to_owned()).or_default().push((to, item));
        }
        // A directory sorts before those in it, so it is back when its turn comes.
        for (dir, mut items) in by_dir {
            items.retain(|(_, item)| !self.plan.is_below(item, &self.barred));
            if items.is_empty() {
                continue;
            }
            let Some(parent) = self.dir(&dir).await? else { continue };
            for items in items.chunks(AT_A_TIME) {
                let calls = Vec::from_iter(items.iter().map(|(to, item)| self.name(item, parent, to)));
                let results = join_all(calls).await;
                for ((to, item), (result, barred)) in items.iter().zip(results) {
                    if matches!(result, Ok(false)) {
                        Box::pin(self.note_settings(to, item.inode)).await?;
                    }
                    self.places.insert(item.id, Some((parent, to.clone())));
                    self.barred.extend(barred);
                    self.outcome.note(result)?;
                }
            }
        }
        for (to, item) in std::mem::take(&mut self.plan.markers) {
            if !self.plan.is_below(item, &self.barred)
                && let Some(dir) = self.dir(&to).await?
            {
                let restore = SpaceUpdate::RestoreMarker { below: self.listing.below, item: item.id, dir };
                self.outcome.note(self.client.update_space(restore).await.map(|_| true).at(&to))?;
            }
        }
        Ok(())
    }

    /// Brings each companion to the directory of its item.
    async fn bring(&mut self, mut companions: Companions) -> Result<(), ClientError> {
        while companions.peek().is_some() {
            let mut files = Vec::new();
            while files.len() < AT_A_TIME
                && let Some((id, file)) = companions.pop().map_err(io::Error::from)?
            {
                let Some(place) = self.places.get(&id) else { continue };
                self.outcome.left_out -= 1;
                if let Some((parent, beside)) = place {
                    files.push((
                        beside.with_file_name(file.path().file_name().unwrap_or_default()),
                        *parent,
                        file,
                    ));
                }
            }
            let calls = Vec::from_iter(files.iter().map(|(to, parent, file)| self.name(file, *parent, to)));
            let results = join_all(calls).await;
            results.into_iter().try_for_each(|(result, _)| self.outcome.note(result))?;
        }
        Ok(())
    }

    /// Notes what the directory at `path` lacks of the removed one, as far as the caller may see that.
    async fn note_settings(&mut self, path: &Path, old: InodeId) -> Result<(), ClientError> {
        let client = self.client;
        let lost = async { client.lost_settings(client.lstat(path).await?.inode, old).await };
        match lost.await {
            Ok(lost) => self.outcome.unprotected.extend(lost.into_iter().map(|one| (path.to_owned(), one))),
            Err(error) if error.fs().is_some() || error.is_about_key() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The directory at a path of the plan. `None` after a refusal.
    async fn dir(&mut self, path: &Path) -> Result<Option<InodeId>, ClientError> {
        let entered = match path.strip_prefix(self.living.0) {
            Ok(rest) => Box::pin(self.client.enter(self.living.1, rest)).await.at(path),
            Err(_) => Box::pin(self.client.stat(path)).await.map(|attr| attr.inode),
        };
        match entered {
            Ok(dir) => Ok(Some(dir)),
            Err(error) => self.outcome.note(Err(error)).map(|()| None),
        }
    }

    /// Whether the item has come back, and the removed directories at `to` whose items must stay.
    async fn name(
        &self,
        item: &Trashed,
        parent: InodeId,
        to: &Path,
    ) -> (Result<bool, ClientError>, Vec<InodeId>) {
        let former = Vec::from_iter(self.plan.former.get(to).into_iter().flatten().copied());
        let (is_back, there) = match self.place(item, parent, to).await {
            Ok(placed) => placed,
            Err(error) => return (Err(error.at(to)), former),
        };
        let mut result = Ok(is_back);
        let mut barred = Vec::new();
        for old in former {
            if let Some(there) =
                there.as_ref().filter(|there| there.kind == FileKind::Dir && there.inode != old)
                && let Err(error) = Box::pin(self.client.require_closed(there, old)).await
            {
                result = Err(error.at(to));
                barred.push(old);
            }
        }
        (result, barred)
    }

    /// Whether the item has come back, and what has its name now. A directory that was made again need not
    /// come back.
    async fn place(
        &self,
        item: &Trashed,
        parent: InodeId,
        to: &Path,
    ) -> Result<(bool, Option<Attr>), ClientError> {
        let name = Name::new(to.file_name().unwrap_or_default().as_bytes())?;
        let is_dir = item.kind == FileKind::Dir;
        if is_dir && let Some(there) = self.client.child(parent, &name).await? {
            return Ok((false, Some(there)));
        }
        let below = self.listing.below;
        let inode = item.inode;
        let restore = SpaceUpdate::Restore { below, item: item.id, inode, parent, name: name.clone() };
        match self.client.update_space(restore).await {
            Ok(UpdateReply::Attr(attr)) => Ok((true, Some(attr))),
            Ok(other) => Err(unexpected(&other)),
            // Another user's directory comes back only in its old place. Elsewhere it is made anew.
            Err(error) if is_dir && (error.is_exists() || error.is_not_found()) => {
                Ok((false, self.client.child(parent, &name).await?))
            }
            Err(error) => Err(error),
        }
    }
}

/// Who may use a directory.
struct Rights {
    uid: u32,
    gid: u32,
    mode: u32,
    list: Option<Bytes>,
}

impl Rights {
    /// True if these rights may allow somebody what `old` denied. Root and the caller have the items anyway.
    fn exceed(&self, old: &Self, caller: u32) -> bool {
        const STICKY: u32 = 0o1000;
        let classes = |rights: &Self| [rights.mode >> 3 & 7, rights.mode & 7];
        let [group, other] = classes(self);
        let [old_group, old_other] = classes(old);
        let everybody = if old.list.is_some() { 0 } else { old_group & old_other };
        let is_alike = (self.gid, &self.list) == (old.gid, &old.list);
        let [group_max, other_max] = if is_alike { [old_group, old_other] } else { [everybody; 2] };
        let is_stranger = ![0, caller, old.uid].contains(&self.uid) && everybody & 5 != 5;
        let may_remove_more = old.mode & !self.mode & STICKY != 0 && (group | other) & 2 != 0;
        is_stranger || may_remove_more || group & !group_max != 0 || other & !other_max != 0
    }
}

impl RestoredTrash {
    /// Returns an error that is not about one item, because it would repeat for all others.
    fn note(&mut self, result: Result<bool, ClientError>) -> Result<(), ClientError> {
        match result {
            Ok(is_back) => self.restored += u64::from(is_back),
            Err(error)
                if error.fs().is_some()
                    || matches!(&error, ClientError::At { source, .. } if matches!(**source, ClientError::Io(_))) =>
            {
                self.refused.push(error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_was_made_again_is_compared_with_the_removed_one() {
        let rights = |(uid, gid, mode, has_list): (u32, u32, u32, bool)| Rights {
            uid,
            gid,
            mode,
            list: has_list.then(Bytes::new),
        };
        for (old, new, exceeds) in [
            ((5, 5, 0o700, false), (5, 5, 0o755, false), true),
            ((5, 5, 0o755, false), (0, 0, 0o755, false), false),
            ((5, 5, 0o750, false), (5, 6, 0o750, false), true),
            ((5, 5, 0o705, false), (5, 6, 0o705, false), true),
            ((5, 5, 0o700, false), (6, 5, 0o700, false), true),
            ((5, 5, 0o700, false), (9, 9, 0o700, false), false),
            ((5, 5, 0o755, true), (5, 5, 0o755, false), true),
            ((5, 5, 0o750, false), (5, 5, 0o750, true), true),
            ((5, 5, 0o770, true), (5, 5, 0o750, true), false),
            ((0, 0, 0o1777, false), (0, 0, 0o777, false), true),
        ] {
            assert_eq!(rights(new).exceed(&rights(old), 9), exceeds, "{old:?} {new:?}");
        }
    }
}

//! The calls that compare and copy trees within one cluster: diff, clone and rollback.

use std::path::Path;

use futures::FutureExt;

use super::diff::{Difference, diff};
use super::frozen::FrozenTree;
use super::plan::BackupPlan;
use super::progress::Progress;
use super::rebuild::{Rebuilder, free_names, partial, run};
use super::snapshot_path::SnapshotPart;
use super::target::{self, TargetTree};
use crate::error::At;
use crate::types::snapshots::Snapshot;
use crate::types::{Access, FsError, InodeId, Name, Rename, RenameMode};
use crate::{Client, ClientError, runtime};

impl Client {
    /// The differences between two snapshots of one directory, sorted by path. Without `second`, a temporary
    /// snapshot of the present takes its place.
    ///
    /// # Errors
    /// If the caller may not read what has changed; those of [`Client::create_snapshot`].
    pub async fn diff_snapshots(
        &self,
        first: &Snapshot,
        second: Option<&Snapshot>,
    ) -> Result<Vec<Difference>, ClientError> {
        self.diff_parts(&first.into(), second.map(SnapshotPart::from).as_ref()).await
    }

    /// As [`Client::diff_snapshots`], for one directory or file. If it is a file, or was removed or replaced,
    /// the paths begin with its name.
    ///
    /// # Errors
    /// Those of [`Client::diff_snapshots`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn diff_parts(
        &self,
        first: &SnapshotPart,
        second: Option<&SnapshotPart>,
    ) -> Result<Vec<Difference>, ClientError> {
        let _in_use = self.use_scheduled([Some(&first.snapshot), second.map(SnapshotPart::snapshot)]).await;
        if let Some(second) = second {
            if first.top == second.top || first.path != second.path {
                return self.compare_parts(first, second).boxed().await;
            }
            let first = self.as_entry(first).await?;
            let second = self.as_entry(second).await?;
            return self.compare_parts(&first, &second).boxed().await;
        }
        let (dir, first) = self.place_of(first).boxed().await?;
        let present = self.temporary_snapshot(dir).await?;
        let found = self.compare_parts(&first, &first.counterpart(&present)).boxed().await;
        self.remove_snapshot(&present).await.and(found)
    }

    async fn compare_parts(
        &self,
        old: &SnapshotPart,
        new: &SnapshotPart,
    ) -> Result<Vec<Difference>, ClientError> {
        let mut all = diff(&FrozenTree::of(self, old).await?, &FrozenTree::of(self, new).await?).await?;
        all.retain(|one| old.only.is_none() || one.path.file_name().is_some());
        Ok(all)
    }

    /// Makes the directory `to` as a writable copy of a snapshot, which shares all blocks with it. The copy
    /// gets its name when it is whole. It has no old S3 versions: see [`Progress::lacks_versions`].
    ///
    /// # Errors
    /// [`FsError::Exists`] if `to` exists; if the caller may not read everything, or a quota is too small.
    pub async fn clone_snapshot(
        &self,
        from: &Snapshot,
        to: impl AsRef<Path>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        self.clone_part(&from.into(), to, progress).await
    }

    /// As [`Client::clone_snapshot`], for one directory or file.
    ///
    /// # Errors
    /// Those of [`Client::clone_snapshot`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn clone_part(
        &self,
        from: &SnapshotPart,
        to: impl AsRef<Path>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        self.clone_to(from, to.as_ref(), progress).boxed().await
    }

    /// Like [`Client::clone_snapshot`], with a temporary snapshot of the directory `from`.
    ///
    /// # Errors
    /// Those of [`Client::create_snapshot`] and [`Client::clone_snapshot`].
    #[macros::boxed]
    pub async fn clone_tree(
        &self,
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        let from = from.as_ref();
        let present = self.temporary_snapshot(self.stat(from).await?.inode).await.at(from)?;
        let cloned = self.clone_snapshot(&present, to, progress).await;
        cloned.and(self.remove_snapshot(&present).await)
    }

    async fn clone_to(&self, from: &SnapshotPart, to: &Path, progress: &Progress) -> Result<(), ClientError> {
        let _in_use = self.use_scheduled([Some(&from.snapshot), None]).await;
        let spot = self.spot(to).await?;
        if self.child(spot.parent, &spot.name).await.at(to)?.is_some() {
            return Err(ClientError::from(FsError::Exists).at(to));
        }
        if spot.must_be_dir && !from.is_dir() {
            return Err(ClientError::from(FsError::NotDir).at(to));
        }
        let histories = self.uncopied_histories(from.inode()).await?;
        if histories.is_inside || !histories.buckets.is_empty() {
            progress.note_lack_of_versions();
        }
        let hidden = Name::new(format!(".pohmelfs-clone-{:016x}", runtime::random_u64()))?;
        let top = self.mkdir_at(spot.parent, hidden.clone(), 0o700).await.at(to)?.inode;
        let cloned = async {
            let plan = BackupPlan::new(None, FrozenTree::of(self, from).await?);
            run(&plan, &TargetTree::new(self, top, progress), progress).boxed().await?;
            let (from_parent, from_name) =
                from.only.clone().map_or((spot.parent, hidden.clone()), |file| (top, file));
            let mode = RenameMode::NoReplace;
            let rename =
                Rename { from_parent, from_name, to_parent: spot.parent, to_name: spot.name.clone(), mode };
            self.rename_at(rename).await.at(to)
        };
        let Err(error) = cloned.await else {
            return if from.is_dir() {
                Ok(())
            } else {
                target::remove_temporary(self, spot.parent, hidden, top).await
            };
        };
        Err(match target::remove(self, spot.parent, hidden.clone()).await {
            Ok(()) => error,
            Err(_) => partial(error, format!("remove the partial clone {hidden} next to the target")),
        })
    }

    /// Makes a directory equal to one of its snapshots. First takes a snapshot of the present, which it
    /// returns; it removes none. The changes are made one by one, so nobody should write meanwhile.
    /// An object of S3 that is private now stays so.
    ///
    /// # Errors
    /// Those of [`Client::create_snapshot`]. [`ClientError::Partial`] says in which state the directory is.
    pub async fn roll_back(&self, to: &Snapshot, progress: &Progress) -> Result<Snapshot, ClientError> {
        self.roll_back_part(&to.into(), progress).await
    }

    /// As [`Client::roll_back`], for one directory or file; nothing beside it changes. The snapshot of the
    /// present is of that directory. For a file, and for a directory that was removed or replaced, it is of
    /// the directory above.
    ///
    /// # Errors
    /// Those of [`Client::roll_back`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn roll_back_part(
        &self,
        to: &SnapshotPart,
        progress: &Progress,
    ) -> Result<Snapshot, ClientError> {
        let (dir, to) = self.place_of(to).boxed().await?;
        if to.only.is_some() {
            // The steps would make the directory writable, and none would set its mode again.
            self.access(dir, Access::WRITE).await.at(&to.path)?;
        }
        let rebuilder = Rebuilder::connect(self).await?;
        let before = rebuilder.roll_back_in(dir, &to, true, progress).boxed().await;
        rebuilder.client.close().await;
        before
    }

    pub(super) async fn temporary_snapshot(&self, dir: InodeId) -> Result<Snapshot, ClientError> {
        for name in free_names(self, dir, "temporary").await? {
            match self.create_snapshot_of(dir, &name, None).boxed().await {
                Err(error) if error.is_exists() => {}
                taken => return taken,
            }
        }
        Err(FsError::Busy.into())
    }
}

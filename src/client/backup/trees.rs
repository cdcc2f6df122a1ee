//! The calls that compare and copy trees within one cluster: diff, clone and rollback.

use std::path::Path;

use futures::FutureExt;

use super::diff::{Difference, diff};
use super::frozen::Frozen;
use super::plan::Plan;
use super::progress::Progress;
use super::rebuild::{Rebuilder, free_names, partial, run};
use super::target::{self, Target};
use crate::error::At;
use crate::types::snapshots::Snapshot;
use crate::types::{FsError, InodeId, Name, Rename, RenameMode};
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
        let _in_use = self.use_scheduled([Some(first), second]).await;
        let first = Frozen::open(self, first).await?;
        if let Some(second) = second {
            return diff(&first, &Frozen::open(self, second).await?).boxed().await;
        }
        let present = self.temporary_snapshot(first.top()).await?;
        let found = async { diff(&first, &Frozen::open(self, &present).await?).await }.boxed().await;
        self.remove_snapshot(&present).await.and(found)
    }

    /// Makes the directory `to` as a writable copy of a snapshot, which shares all blocks with it. The copy
    /// gets its name when it is whole.
    ///
    /// # Errors
    /// [`FsError::Exists`] if `to` exists; if the caller may not read everything, or a quota is too small.
    pub async fn clone_snapshot(
        &self,
        from: &Snapshot,
        to: impl AsRef<Path>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        self.clone_to(from, to.as_ref(), progress).boxed().await
    }

    /// Like [`Client::clone_snapshot`], with a temporary snapshot of the directory `from`.
    ///
    /// # Errors
    /// Those of [`Client::create_snapshot`] and [`Client::clone_snapshot`].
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

    async fn clone_to(&self, from: &Snapshot, to: &Path, progress: &Progress) -> Result<(), ClientError> {
        let _in_use = self.use_scheduled([Some(from), None]).await;
        let spot = self.spot(to).await?;
        if self.child(spot.parent, &spot.name).await.at(to)?.is_some() {
            return Err(ClientError::from(FsError::Exists).at(to));
        }
        let hidden = Name::new(format!(".pohmelfs-clone-{:016x}", runtime::random_u64()))?;
        let top = self.mkdir_at(spot.parent, hidden.clone(), 0o700).await.at(to)?.inode;
        let cloned = async {
            let plan = Plan::new(None, Frozen::open(self, from).await?);
            run(&plan, &Target::new(self, top, progress), progress).boxed().await?;
            let (from_parent, from_name, mode) = (spot.parent, hidden.clone(), RenameMode::NoReplace);
            let rename =
                Rename { from_parent, from_name, to_parent: from_parent, to_name: spot.name.clone(), mode };
            self.rename_at(rename).await.at(to)
        };
        let Err(error) = cloned.await else { return Ok(()) };
        Err(match target::remove(self, spot.parent, hidden.clone()).await {
            Ok(()) => error,
            Err(_) => partial(error, format!("remove the partial clone {hidden} next to the target")),
        })
    }

    /// Makes a directory equal to one of its snapshots. First takes a snapshot of the present, which it
    /// returns; it removes none. The changes are made one by one, so nobody should write meanwhile.
    ///
    /// # Errors
    /// Those of [`Client::create_snapshot`]. [`ClientError::Partial`] says in which state the directory is.
    pub async fn roll_back(&self, to: &Snapshot, progress: &Progress) -> Result<Snapshot, ClientError> {
        let rebuilder = Rebuilder::connect(self).await?;
        let before = rebuilder.roll_back(to, progress).boxed().await;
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

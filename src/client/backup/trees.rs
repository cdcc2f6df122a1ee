//! The calls that compare and copy trees within one cluster: diff, clone and rollback.

use std::path::Path;

use futures::{FutureExt, StreamExt};

use super::diff::{Difference, diff};
use super::frozen::Frozen;
use super::plan::{Plan, STEPS_AHEAD};
use super::progress::Progress;
use super::target::{self, Source, Target};
use crate::error::At;
use crate::types::snapshots::{Snapshot, Which};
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
        let first = Frozen::new(self, first);
        if let Some(second) = second {
            return diff(&first, &Frozen::new(self, second)).boxed().await;
        }
        let present = self.numbered_snapshot(first.top(), "temporary").await?;
        let found = diff(&first, &Frozen::new(self, &present)).boxed().await;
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
        let present = self.numbered_snapshot(self.stat(from).await?.inode, "temporary").await.at(from)?;
        let cloned = self.clone_snapshot(&present, to, progress).await;
        cloned.and(self.remove_snapshot(&present).await)
    }

    async fn clone_to(&self, from: &Snapshot, to: &Path, progress: &Progress) -> Result<(), ClientError> {
        let spot = self.spot(to).await?;
        if self.child(spot.parent, &spot.name).await.at(to)?.is_some() {
            return Err(ClientError::from(FsError::Exists).at(to));
        }
        let hidden = Name::new(format!(".pohmelfs-clone-{:016x}", runtime::random_u64()))?;
        let top = self.mkdir_at(spot.parent, hidden.clone(), 0o700).await.at(to)?.inode;
        let cloned = async {
            self.copy_changes(None, from, top, progress).boxed().await?;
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
    /// Those of [`Client::create_snapshot`]. After [`ClientError::Partial`], another call completes the work.
    pub async fn roll_back(&self, to: &Snapshot, progress: &Progress) -> Result<Snapshot, ClientError> {
        let present = self.numbered_snapshot(to.dir, "before-rollback").await?;
        match self.copy_changes(Some(&present), to, to.dir, progress).boxed().await {
            Ok(()) => Ok(present),
            Err(error) => Err(partial(
                error,
                format!("the rollback is incomplete: repeat it, or roll back to {}", present.name),
            )),
        }
    }

    /// Turns the directory `top`, which is equal to `old` or empty, into `new`.
    async fn copy_changes(
        &self,
        old: Option<&Snapshot>,
        new: &Snapshot,
        top: InodeId,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        let old = old.map(|old| Frozen::new(self, old));
        let plan = Plan { old, new: Frozen::new(self, new), write_len_max: u64::MAX };
        let (target, mut batches) = (Target::new(self, top, progress), plan.steps().chunks(STEPS_AHEAD));
        let mut next = batches.next().await;
        while let Some(batch) = next {
            let mut steps = Vec::new();
            for planned in batch {
                let (step, written) = planned?;
                progress.count_bytes(&step);
                steps.push((
                    step,
                    written.map_or(Source::None, |(file, all)| Source::Snapshot(&plan.new, file, all)),
                ));
            }
            let (done, planned) = futures::future::join(target.run(steps), batches.next()).await;
            done?;
            next = planned;
        }
        Ok(())
    }

    /// Takes a snapshot whose name is `stem` and a number above those in use.
    async fn numbered_snapshot(&self, dir: InodeId, stem: &str) -> Result<Snapshot, ClientError> {
        let (all, stem) = (self.list_snapshots(Which::Of(dir), None).boxed().await?, format!("{stem}-"));
        let used = all.iter().filter_map(|one| one.name.strip_prefix(&stem)?.parse::<u32>().ok()).max();
        for number in (u64::from(used.unwrap_or(0)) + 1..).take(Snapshot::OF_DIR_MAX) {
            match self.create_snapshot_of(dir, &format!("{stem}{number}"), None).boxed().await {
                Err(error) if error.is_exists() => {}
                taken => return taken,
            }
        }
        Err(FsError::Busy.into())
    }
}

pub(super) fn partial(error: ClientError, left: String) -> ClientError {
    ClientError::Partial { left, source: Box::new(error) }
}

//! Turns a live directory into another state: what a receive and a rollback have in common.
//!
//! Holds: a rebuild has a session of its own, and never opens another. So its updates end with its locks, and
//! the cluster tells them from those of all others (`namespace/snapshots/rebuilds`).

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};

use super::bucket_policies::BucketPolicies;
use super::forecast::Forecast;
use super::frozen::FrozenTree;
use super::marks::{self, HEIR};
use super::plan::{BackupPlan, STEPS_AHEAD};
use super::privacy::Privacy;
use super::progress::Progress;
use super::room::is_refusal;
use super::snapshot_path::SnapshotPart;
use super::step::relative;
use super::stream::Origin;
use super::target::{TargetTree, WriteSource};
use crate::connection::unexpected;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{NewSnapshot, Snapshot, SnapshotUpdate, Which};
use crate::types::{FsError, InodeId, Lock, LockKind, LockOwner, LockRange, Name, Timestamp};
use crate::{Client, ClientError, runtime};

/// Pause between two attempts to begin while another rebuild runs.
const BUSY_PAUSE: Duration = Duration::from_millis(500);
/// A rollback asks so many earlier ones what was private. Each costs queries for every file that returns.
const EARLIER_MAX: usize = 3;

/// One receive or rollback.
pub(super) struct Rebuilder {
    pub(super) client: Client,
    /// The name of the snapshots that its rollbacks take, without their number.
    stem: &'static str,
    /// The directory is a sealed end of a mirror, so no change in it is somebody else's.
    pub(super) is_sealed: bool,
}

impl Rebuilder {
    pub(super) async fn connect(like: &Client) -> Result<Self, ClientError> {
        let client = like.as_key_user().with_only_session().boxed().await?;
        Ok(Self { client, stem: "before-rollback", is_sealed: false })
    }

    /// A rebuilder that the end of a mirror has yet to admit.
    pub(super) async fn for_mirror(like: &Client) -> Result<Self, ClientError> {
        Ok(Self { stem: "mirror-undone", is_sealed: true, ..Self::connect(like).await? })
    }

    /// The same session, with another name for the snapshots of its rollbacks.
    pub(super) fn with_stem(&self, stem: &'static str) -> Self {
        Self { client: self.client.clone(), stem, is_sealed: self.is_sealed }
    }

    pub(super) fn target<'a>(&'a self, top: InodeId, progress: &'a Progress) -> TargetTree<'a> {
        TargetTree::new(&self.client, top, progress).of_mirror(self.is_sealed)
    }

    /// Takes the snapshot from which a rebuild begins.
    pub(super) async fn begin(&self, dir: InodeId, name: &str) -> Result<Snapshot, ClientError> {
        // The rebuild of a command that was killed ends with its session.
        let until = runtime::now() + self.client.core.connection.options.session_ttl * 2;
        loop {
            match self.snapshot(SnapshotUpdate::BeginRebuild, dir, name, None).await {
                Err(error) if error.fs() == Some(FsError::WouldBlock) && runtime::now() < until => {
                    runtime::sleep(BUSY_PAUSE).await;
                }
                Err(error) if error.fs() == Some(FsError::WouldBlock) => return Err(busy().into()),
                begun => return begun,
            }
        }
    }

    /// No mount has anything to flush in a sealed tree.
    async fn snapshot(
        &self,
        update: fn(NewSnapshot) -> SnapshotUpdate,
        dir: InodeId,
        name: &str,
        received: Option<(u128, Timestamp)>,
    ) -> Result<Snapshot, ClientError> {
        self.client.create_snapshot_by(update, dir, name, received, !self.is_sealed).boxed().await
    }

    /// Takes the received snapshot. `None` if the cluster has seen somebody else change the directory.
    pub(super) async fn finish(&self, dir: InodeId, of: &Origin) -> Result<Option<Snapshot>, ClientError> {
        match self.snapshot(SnapshotUpdate::FinishRebuild, dir, &of.name, Some((of.id, of.at))).await {
            Err(error) if error.fs() == Some(FsError::WouldBlock) => Ok(None),
            made => made.map(Some),
        }
    }

    /// Makes the target of a receive equal to `to`, also in the ACLs of its objects. Returns the snapshot of
    /// the state before. In a sealed tree that state is worth nothing, so its snapshot is removed at once.
    pub(super) async fn roll_back(
        &self,
        to: &Snapshot,
        progress: &Progress,
    ) -> Result<Snapshot, ClientError> {
        let before = self.roll_back_in(to.dir, &to.into(), false, progress).await;
        if self.is_sealed {
            for one in self.client.list_snapshots(Which::Of(to.dir), None).await? {
                if one.name.starts_with(self.stem) && one.uid == 0 && !one.is_held {
                    self.client.remove_snapshot(&one).await?;
                }
            }
        }
        before
    }

    /// Rolls back the live directory `dir`, which stands for the top of `to`.
    pub(super) async fn roll_back_in(
        &self,
        dir: InodeId,
        to: &SnapshotPart,
        heeds_privacy: bool,
        progress: &Progress,
    ) -> Result<Snapshot, ClientError> {
        let _in_use = self.client.use_scheduled([Some(&to.snapshot), None]).await;
        let present = self.begin_rollback(dir).await?;
        let from = to.counterpart(&present);
        if let Err(error) = self.foresee(&from, to).boxed().await {
            self.client.remove_snapshot(&present).await?;
            let advice =
                if self.is_sealed && error.fs() == Some(FsError::Quota) { ": raise the quota" } else { "" };
            return Err(partial(error, format!("the rollback has not begun{advice}")));
        }
        let privacy = if heeds_privacy { Some(self.privacy(&from, to).boxed().await?) } else { None };
        let Err(error) = self.turn_part(&from, to, privacy.as_ref(), progress).boxed().await else {
            return Ok(present);
        };
        // The next round or promotion goes on from here.
        if self.is_sealed {
            let is_full = error.fs() == Some(FsError::Quota);
            return Err(if is_full {
                partial(error, "raise the quota, and try again".into())
            } else {
                error
            });
        }
        // Another attempt would meet the quota again, and what moves would stay in its temporary directory.
        if error.fs() == Some(FsError::Quota) {
            let undo = async {
                self.turn_part(
                    &to.counterpart(&self.begin_rollback(dir).await?),
                    &from,
                    None,
                    &Progress::default(),
                )
                .await
            };
            match undo.boxed().await {
                Ok(()) => {
                    return Err(partial(
                        error,
                        "the rollback is undone, partly with new inodes: raise the quota".into(),
                    ));
                }
                Err(error) => logs::warn!(%error, "cannot take back a rollback that has met a quota"),
            }
        }
        let first = match error.fs() {
            _ if error.is_sealed_by_mirror() => "remove this hard link to a file of the mirror, and ",
            Some(FsError::Quota) => "raise the quota, and ",
            Some(FsError::Denied | FsError::NotOwner) => "as root, ",
            _ => "",
        };
        Err(partial(
            error,
            format!("the rollback is incomplete: {first}repeat it, or roll back to {}", present.name),
        ))
    }

    async fn privacy(&self, present: &SnapshotPart, to: &SnapshotPart) -> Result<Privacy, ClientError> {
        let mut all = self.client.list_snapshots(Which::Of(present.top), None).await?;
        let between = to.snapshot.number + 1..present.snapshot.number;
        all.retain(|one| between.contains(&one.number) && one.name.starts_with(self.stem));
        let mut earlier = Vec::new();
        for one in all.iter().rev().take(EARLIER_MAX) {
            earlier.push(FrozenTree::open(&self.client, one).await?);
        }
        let policies = BucketPolicies::around(&self.client, present.snapshot.path.as_ref()).await?;
        let present = FrozenTree::of(&self.client, present).await?;
        let restored = FrozenTree::of(&self.client, to).await?;
        Ok(Privacy { present, earlier, restored, policies })
    }

    async fn foresee(&self, old: &SnapshotPart, new: &SnapshotPart) -> Result<(), ClientError> {
        let client = &self.client;
        let Some(mut forecast) = Forecast::begin(client, &old.snapshot).await? else { return Ok(()) };
        let mut steps =
            BackupPlan::new(Some(FrozenTree::of(client, old).await?), FrozenTree::of(client, new).await?)
                .steps();
        while let Some(planned) = steps.next().await {
            if !forecast.follow(planned?.0).await? {
                return Ok(());
            }
        }
        forecast.judge().await
    }

    async fn begin_rollback(&self, dir: InodeId) -> Result<Snapshot, ClientError> {
        for name in free_names(&self.client, dir, self.stem).await? {
            match self.begin(dir, &name).await {
                Err(error) if error.is_exists() => {}
                begun => return begun,
            }
        }
        Err(FsError::Busy.into())
    }

    /// Turns the directory of two snapshots, which is equal to `old`, into `new`.
    pub(super) async fn turn(
        &self,
        old: &Snapshot,
        new: &Snapshot,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        self.turn_part(&old.into(), &new.into(), None, progress).await
    }

    async fn turn_part(
        &self,
        old: &SnapshotPart,
        new: &SnapshotPart,
        privacy: Option<&Privacy>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        let client = &self.client;
        let mut plan =
            BackupPlan::new(Some(FrozenTree::of(client, old).await?), FrozenTree::of(client, new).await?);
        if let Some(privacy) = privacy {
            privacy.guard_unchanged(progress).boxed().await?;
        }
        plan.only_kept = true;
        let unseen = Progress::default();
        if self.is_sealed {
            let survey = self.target(old.top, progress).surveying();
            run(&plan, &survey, &unseen).boxed().await?;
            self.separate(old, survey.into_linked()).boxed().await?;
        }
        run(&plan, &self.target(old.top, progress).preparing(), &unseen).boxed().await?;
        plan.only_kept = false;
        let target = self.target(old.top, progress).between(old.id(), new.id()).boxed().await?;
        run(&plan, &target.heeding(privacy), progress).boxed().await?;
        self.pass_settings_of(old, None).boxed().await?;
        self.pass_settings_of(new, plan.old.as_ref()).boxed().await
    }

    /// `present` is the state before a rollback to `part`.
    async fn pass_settings_of(
        &self,
        part: &SnapshotPart,
        present: Option<&FrozenTree>,
    ) -> Result<(), ClientError> {
        if part.is_whole() {
            return self.pass_settings_below(&part.snapshot, &[], present).await;
        }
        let mut way = match self.client.paths_at(part.snapshot.number, &[part.top]).await {
            // A key that does not reach the snapshot's directory cannot see these settings.
            Err(error) if error.fs() == Some(FsError::Denied) => return Ok(()),
            paths => paths?.concat().pop().ok_or(FsError::Stale)?,
        };
        way.extend(part.only.clone());
        self.pass_settings_below(&part.snapshot, &way, present).await
    }

    /// Gives the settings of the removed directories of a snapshot to those that have their paths now.
    pub(super) async fn pass_settings_on(&self, of: &Snapshot) -> Result<(), ClientError> {
        self.pass_settings_below(of, &[], None).await
    }

    async fn pass_settings_below(
        &self,
        of: &Snapshot,
        way: &[Name],
        present: Option<&FrozenTree>,
    ) -> Result<(), ClientError> {
        let dir = of.dir;
        let number = of.number;
        let mut next = Some(InodeId(0));
        while let Some(after) = next {
            let answer = self.client.ask_past(PastQuery::Removed { number, after }).boxed().await?;
            let PastAnswer::Removed(page, rest) = answer else { return Err(unexpected(&answer)) };
            for (removed, path) in page {
                if !path.starts_with(way) {
                    continue;
                }
                let inherit = SnapshotUpdate::Inherit { dir, number, removed };
                let passed = match present {
                    Some(present) => {
                        let below = &path[way.len().saturating_sub(present.only().is_some().into())..];
                        self.inherit_once(inherit, present, below).boxed().await
                    }
                    None => self.client.update_snapshots(inherit).await.map(drop),
                };
                match passed {
                    Err(error) if error.is_not_found() => logs::warn!(
                        directory = ?relative(&path),
                        snapshot = %of.name,
                        "a directory with a quota, policy, trash rule or schedule is removed; \
                         a rollback to the snapshot brings it back with them"
                    ),
                    Err(error) if !way.is_empty() && is_refusal(&error) => logs::warn!(
                        directory = ?relative(&path),
                        %error,
                        "a directory is back without its quota, policy, trash rule or schedule: an admin must set them"
                    ),
                    passed => passed?,
                }
            }
            next = rest;
        }
        Ok(())
    }

    /// If an earlier rollback has brought the settings back to `path`, an admin has unset those that its
    /// directory lacks in `present`.
    async fn inherit_once(
        &self,
        inherit: SnapshotUpdate,
        present: &FrozenTree,
        path: &[Name],
    ) -> Result<(), ClientError> {
        let before = match present.trail(present.top(), path).await {
            Err(error) if is_refusal(&error) => None,
            trail => trail?.pop(),
        };
        let was_heir = match before {
            Some(dir) => marks::read(present, dir.attr.inode, HEIR).await?.is_some(),
            None => false,
        };
        if !was_heir {
            self.client.update_snapshots(inherit).await?;
        }
        let mut heir = present.top();
        for name in path {
            heir = match self.client.lookup(heir, name).await {
                // A caller that may not search the way could not read the mark either.
                Err(error) if error.fs() == Some(FsError::Denied) => return Ok(()),
                found => found?.attr.inode,
            };
        }
        self.client.set_mark(heir, HEIR, Bytes::new()).await
    }
}

/// Does the steps of a plan, and counts their bytes in `progress`. A plan for one entry leaves the
/// attributes of the top alone.
pub(super) async fn run(
    plan: &BackupPlan,
    target: &TargetTree<'_>,
    progress: &Progress,
) -> Result<(), ClientError> {
    let mut batches = plan.steps().chunks(STEPS_AHEAD);
    let mut next = batches.next().await;
    while let Some(batch) = next {
        let mut steps = Vec::new();
        for planned in batch {
            let (step, written) = planned?;
            if step.path.is_empty() && plan.new.only().is_some() {
                continue;
            }
            progress.count_bytes(&step);
            steps.push((
                step,
                written.map_or(WriteSource::None, |(file, all)| WriteSource::Snapshot(&plan.new, file, all)),
            ));
        }
        let (done, planned) = futures::future::join(target.run(steps), batches.next()).await;
        done?;
        next = planned;
    }
    Ok(())
}

/// Names for a snapshot: `stem` and a number above those in use.
pub(super) async fn free_names(
    client: &Client,
    dir: InodeId,
    stem: &str,
) -> Result<Vec<String>, ClientError> {
    let all = client.list_snapshots(Which::Of(dir), None).boxed().await?;
    let stem = format!("{stem}-");
    let used = all.iter().filter_map(|one| one.name.strip_prefix(&stem)?.parse::<u32>().ok()).max();
    let numbers = (u64::from(used.unwrap_or(0)) + 1..).take(Snapshot::OF_DIR_MAX);
    Ok(numbers.map(|number| format!("{stem}{number}")).collect())
}

/// Takes a lock for the rest of a rebuild's session.
pub(super) async fn lock(
    client: &Client,
    inode: InodeId,
    kind: LockKind,
    range: LockRange,
) -> Result<(), ClientError> {
    let owner = LockOwner { kind, id: 0 };
    let lock = Lock { inode, owner, pid: std::process::id(), range, write: true, wait: true };
    // The lock of a receiver that was killed ends with its session.
    let patience = runtime::sleep(client.core.connection.options.session_ttl * 2);
    match Box::pin(client.lock_unless(lock, patience)).await {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Err(busy().into()),
        locked => locked,
    }
}

pub(super) fn busy() -> io::Error {
    let text = "another receive or rollback uses this target: try again after its end";
    io::Error::new(io::ErrorKind::ResourceBusy, text)
}

pub(super) fn partial(error: ClientError, left: String) -> ClientError {
    ClientError::Partial { left, source: Box::new(error) }
}

//! Knows where no seal is, so that a mount refuses an open for writing, and explains a seal's refusals.
//!
//! Holds: each sealing raises the epoch, and nothing moves into a sealed tree. So what is free stays free
//! for an epoch. No open asks until the client has heard of a seal, for which a mount looks in a task.
//! Not here: enforcement (`namespace/versions/seal`).

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Core;
use crate::ClientError;
use crate::connection::Observer;
use crate::namespace::Touched;
use crate::runtime;
use crate::types::mirrors::MirrorRole;
use crate::types::object_versions::VersionsUpdate;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::seals::{SealInfo, SealUpdate};
use crate::types::snapshots::SnapshotUpdate;
use crate::types::{ClusterMap, Cred, Epoch, FileKind, FsError, InodeId, Query, Update};
use crate::wire::message::{MetaReply, MetaRequest};

/// Most directories that are remembered as free: about a megabyte.
const FREE_MAX: usize = 65_536;
/// Longest wait, beyond the round trips, for an answer that only makes an error earlier or clearer.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct SealCache {
    known: Mutex<Known>,
    /// Wakes the task with which a mount answers sealings.
    pub(crate) has_new_map: Notify,
}

#[derive(Default)]
struct Known {
    epoch: Option<Epoch>,
    has_seals: bool,
    sealing: Option<Epoch>,
    free_dirs: BTreeSet<InodeId>,
}

impl Observer for SealCache {
    fn follow_map(&self, _: &ClusterMap) {
        self.has_new_map.notify_one();
    }
}

impl SealCache {
    /// The epoch at which the sealing began that ran at the last answer.
    pub(crate) fn sealing(&self) -> Option<Epoch> {
        self.known.lock().sealing
    }

    /// True if `dir`, or with `None` every directory, is known to be free.
    fn is_free(&self, epoch: Epoch, dir: Option<InodeId>) -> bool {
        let known = self.known.lock();
        known.epoch >= Some(epoch)
            && (!known.has_seals || dir.is_some_and(|dir| known.free_dirs.contains(&dir)))
    }

    fn learn(&self, epoch: Epoch, info: &SealInfo) {
        let known = &mut *self.known.lock();
        if known.epoch > Some(epoch) {
            return;
        }
        if known.epoch < Some(epoch) || known.free_dirs.len() >= FREE_MAX {
            known.free_dirs.clear();
        }
        known.epoch = Some(epoch);
        known.has_seals = info.has_seals;
        known.sealing = info.sealing;
        known.free_dirs.extend(info.free_dir);
    }
}

impl Core {
    /// See `Client::refuse_sealed`.
    pub(crate) async fn refuse_sealed(&self, inode: InodeId) -> Result<(), ClientError> {
        if !self.seals.known.lock().has_seals {
            return Ok(());
        }
        let check = Box::pin(self.require_unsealed(inode));
        // The cluster still takes writes during a sealing, so it relies on this check.
        if self.seals.sealing().is_some() { check.await } else { self.unless_unanswered(check).await }
    }

    /// Fails only if `check` finds a seal in time.
    async fn unless_unanswered(
        &self,
        check: impl Future<Output = Result<(), ClientError>>,
    ) -> Result<(), ClientError> {
        match runtime::timeout(PATIENCE + 4 * self.connection.servers.lag(), check).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.is_sealed() => return Err(error),
            Ok(Err(error)) => logs::debug!(%error, "cannot ask for seals"),
            Err(_) => logs::debug!("no server has answered the question for seals"),
        }
        Ok(())
    }

    /// Fails with EROFS if a seal covers the inode.
    pub(crate) async fn require_unsealed(&self, inode: InodeId) -> Result<(), ClientError> {
        let epoch = self.connection.newest_epoch();
        if self.seals.is_free(epoch, None) || (self.seals.sealing().is_none() && self.delegations.has(inode))
        {
            return Ok(());
        }
        // The cluster may not know a delegated inode yet.
        let inode = self.delegations.policy_source(inode);
        let dir = self.placed(inode).filter(|(attr, _)| attr.kind != FileKind::Dir).and_then(|(_, dir)| dir);
        if self.seals.is_free(epoch, Some(dir.unwrap_or(inode))) {
            return Ok(());
        }
        self.ask_seal(inode, false).await
    }

    /// True if a seal covers the inode. None covers an inode that is gone.
    #[macros::boxed]
    pub(crate) async fn is_sealed(&self, inode: InodeId) -> Result<bool, ClientError> {
        match self.require_unsealed(inode).await {
            Ok(()) | Err(ClientError::Fs(_)) => Ok(false),
            Err(error) if error.is_sealed() => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// As [`Core::require_unsealed`], without the cache. With `or_below`, a seal below the inode counts too.
    #[macros::boxed]
    pub(crate) async fn ask_seal(&self, inode: InodeId, or_below: bool) -> Result<(), ClientError> {
        // No delegation on the way is recalled: a holder can neither make nor lift a seal.
        let query = Query::Seal { inode, or_below };
        let answer = match self.connection.query(&Cred::root(), &query, None, self.deadline()).await {
            // A key that cannot reach the inode cannot change it either.
            Err(error) if self.connection.is_out_of_bounds(&error) => return Ok(()),
            other => other?,
        };
        let info: SealInfo = answer.result?.objects().map_err(ClientError::Protocol)?;
        self.seals.learn(answer.epoch, &info);
        if (info.bucket.is_some() || info.has_below)
            && let Some(error) = self.explain_mirror(inode, info.bucket.is_none()).await
        {
            return Err(error);
        }
        match info.bucket {
            Some(name) => Err(ClientError::sealed(format!(
                "the bucket {:?} keeps versions, so only S3 may change it",
                name.to_string()
            ))),
            None if info.has_below => Err(ClientError::sealed(
                "a bucket in this directory keeps versions: choose a directory without one".into(),
            )),
            None => Ok(()),
        }
    }

    /// The error for a seal at or above an inode, or else below it, if that may be the seal of a mirror.
    async fn explain_mirror(&self, inode: InodeId, is_below: bool) -> Option<ClientError> {
        let query = PastQuery::Mirrors((!is_below).then_some(inode));
        let request = MetaRequest::Past { cred: Cred::root(), query };
        // Without an answer, the seal is still refused as that of a bucket.
        let reply = self.connection.request(&request, self.deadline()).await.ok()?;
        let MetaReply::Past { result: Ok(PastAnswer::Mirrors(ends)), .. } = reply else { return None };
        let end = ends.into_iter().find(|end| end.role != MirrorRole::Source)?;
        Some(ClientError::sealed_by_mirror(if is_below {
            "it contains a read-only side of a mirror, or a bucket with versions: choose another directory"
                .into()
        } else {
            format!("{:?} is the read-only side of a mirror", end.path)
        }))
    }

    /// The error for an update that the cluster has answered with EPERM.
    #[macros::boxed]
    pub(super) async fn explain_refusal(&self, cred: &Cred, update: &Update) -> ClientError {
        let found = self.unless_unanswered(Box::pin(self.find_seal(cred, update))).await;
        found.err().unwrap_or(ClientError::Fs(FsError::NotOwner))
    }

    async fn find_seal(&self, cred: &Cred, update: &Update) -> Result<(), ClientError> {
        let has_none = || self.seals.is_free(self.connection.newest_epoch(), None);
        if has_none() {
            return Ok(());
        }
        if let Update::Versions(change) = update {
            // These pass the seal of a bucket, but no bucket begins to keep versions in a mirror's.
            let VersionsUpdate::Seal(SealUpdate::Step { dir, .. }) = **change else { return Ok(()) };
            return self
                .ask_seal(dir, true)
                .await
                .err()
                .filter(ClientError::is_sealed_by_mirror)
                .map_or(Ok(()), Err);
        }
        if let Update::Snapshot(update) = update
            && let SnapshotUpdate::BeginRebuild(new) = &**update
        {
            return self.ask_seal(new.dir, true).await;
        }
        let Touched { inodes, names, targets } = Touched::by(update);
        for inode in BTreeSet::from_iter(inodes.into_iter().chain(names.iter().map(|(dir, _)| *dir))) {
            self.require_unsealed(inode).await?;
        }
        for (dir, name) in names {
            if targets
                && !has_none()
                && let Some(inode) = Box::pin(self.inode_behind(cred, dir, name)).await?
            {
                self.require_unsealed(inode).await?;
            }
        }
        Ok(())
    }
}

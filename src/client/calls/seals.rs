//! The calls that seal a bucket and lift its seal, and a mount's part in a sealing.
//!
//! Not here: the steps themselves (`namespace/versions/sealing`).

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::coherence::claims::exchange;
use crate::coherence::updates::pending::on_same_behalf;
use crate::connection::{put_off, unexpected};
use crate::core::Core;
use crate::file::objects::ruling_of;
use crate::runtime;
use crate::types::object_versions::{Outcome, VersionsQuery, VersionsUpdate};
use crate::types::seals::{Obstacle, SealProgress, SealUpdate};
use crate::types::{Cred, Epoch, InodeId, ROOT_INODE, Update};
use crate::wire::Applied;
use crate::{Client, ClientError};

/// A mount hears of a sealing with its next keep-alive. One that misses two is cut off.
const MOUNTS_PATIENCE: Duration = Duration::from_secs(10);
/// Pause between two steps that only wait.
const PAUSE: Duration = Duration::from_millis(100);

/// The inner error tells people why the bucket stays as it is.
type Ordered = Result<Result<(), String>, ClientError>;

#[macros::internal]
impl Client {
    /// Says whether versioning may be enabled at and below `dir`. Buckets that have it keep it.
    #[macros::boxed]
    pub async fn allow_versioning(&self, dir: InodeId, is_allowed: bool) -> Ordered {
        concluded(send(&self.core, &self.cred, SealUpdate::Allow(dir, is_allowed)).await?)
    }

    /// The paths at and below which versioning may be enabled.
    #[macros::boxed]
    pub async fn versioning_allowances(&self) -> Result<Vec<String>, ClientError> {
        self.ask_versions(ROOT_INODE, VersionsQuery::Allowances).await
    }

    /// Enables versioning, and for a new bucket perhaps object lock.
    #[macros::boxed]
    pub async fn seal_bucket(&self, dir: InodeId, with_lock: bool) -> Ordered {
        let sealed = self.set_versioning(dir, false).await?;
        if sealed.is_err() || !with_lock {
            return Ok(sealed);
        }
        let ruling = self.change_versions(VersionsUpdate::ConfigureLock(dir, None)).await?;
        Ok(ruling.map(drop).map_err(|refusal| refusal.to_string()))
    }

    /// Suspends versioning. An ordinary bucket is sealed by this too.
    #[macros::boxed]
    pub async fn suspend_versioning(&self, dir: InodeId) -> Ordered {
        self.set_versioning(dir, true).await
    }

    /// The steps run in a task, so that a caller who gives up leaves no bucket half sealed.
    async fn set_versioning(&self, dir: InodeId, is_suspended: bool) -> Ordered {
        let core = self.core.clone();
        let cred = Cred::clone(&self.cred);
        let (tell, told) = oneshot::channel();
        let sealing = on_same_behalf(async move {
            let sealed = Box::pin(seal(&core, &cred, dir, is_suspended)).await;
            if sealed.is_err()
                && let Err(error) = send(&core, &cred, SealUpdate::Abort(dir)).await
            {
                logs::debug!(%error, "cannot give up a sealing: it will expire");
            }
            // The caller may have stopped waiting.
            drop(tell.send(sealed));
        });
        self.core.connection.tasks.spawn_until_stop("client-sealing", sealing);
        told.await.map_err(|_| ClientError::Closed)?
    }

    /// Makes a bucket without history and locks ordinary again.
    #[macros::boxed]
    pub async fn end_versioning(&self, dir: InodeId) -> Ordered {
        let mut from = Bytes::new();
        let mut is_trial = true;
        loop {
            let end = SealUpdate::End { dir, from, is_trial, now: runtime::wall_clock() };
            match send(&self.core, &self.cred, end).await? {
                SealProgress::From(next) => from = next,
                SealProgress::Done if is_trial => (from, is_trial) = (Bytes::new(), false),
                other => return concluded(other),
            }
        }
    }

    /// Fails with EROFS if the inode belongs to a bucket with versions. It succeeds in an outage, and until
    /// [`Client::next_sealing`] has found a seal: the cluster then refuses the change itself.
    #[macros::boxed]
    pub async fn refuse_sealed(&self, inode: InodeId) -> Result<(), ClientError> {
        self.core.refuse_sealed(inode).await
    }

    /// True if this client has heard of a running sealing.
    #[must_use]
    pub fn knows_sealing(&self) -> bool {
        self.core.seals.sealing().is_some()
    }

    /// Waits for a sealing other than the one that was `answered`. Only one task may call this.
    #[macros::boxed]
    pub async fn next_sealing(&self, answered: Option<Epoch>) -> Result<Epoch, ClientError> {
        loop {
            // The answer brings the cache up to the newest epoch.
            self.core.is_sealed(ROOT_INODE).await?;
            match self.core.seals.sealing() {
                Some(epoch) if Some(epoch) != answered => return Ok(epoch),
                _ => self.core.seals.has_new_map.notified().await,
            }
        }
    }

    /// Stops a sealing whose bucket has a file that is `open` for writing. It may go on if these `are_all`.
    #[macros::boxed]
    pub async fn answer_sealing(
        &self,
        epoch: Epoch,
        open: Vec<InodeId>,
        are_all: bool,
    ) -> Result<(), ClientError> {
        for file in open {
            if self.core.is_sealed(file).await? {
                send(&self.core, &self.cred, SealUpdate::Heard { epoch, open: Some(file) }).await?;
            }
        }
        if are_all {
            send(&self.core, &self.cred, SealUpdate::Heard { epoch, open: None }).await?;
        }
        Ok(())
    }
}

async fn seal(core: &Core, cred: &Cred, dir: InodeId, is_suspended: bool) -> Ordered {
    let began = runtime::now();
    let deadline = core.deadline();
    let mut asked = None::<runtime::Instant>;
    loop {
        let waits_for_mounts = asked.is_none_or(|at| runtime::now() < at + MOUNTS_PATIENCE);
        match send(core, cred, SealUpdate::Step { dir, is_suspended, waits_for_mounts }).await? {
            SealProgress::Queued if runtime::now() >= deadline => {
                return Err(put_off(
                    "another bucket is being checked for versioning".into(),
                    began,
                    Applied::No,
                ));
            }
            SealProgress::Queued => runtime::sleep(PAUSE).await,
            SealProgress::Asking => {
                asked.get_or_insert_with(runtime::now);
                runtime::sleep(PAUSE).await;
            }
            SealProgress::Walking(claims) => {
                // If the sealing expires, it begins anew with the mounts.
                asked = None;
                exchange::recall(&core.connection, claims, core.deadline()).await?;
            }
            other => return concluded(other),
        }
    }
}

async fn send(core: &Core, cred: &Cred, update: SealUpdate) -> Result<SealProgress, ClientError> {
    match ruling_of(core.update(cred, Update::Versions(Box::new(VersionsUpdate::Seal(update)))).await?)? {
        Ok(Outcome::Seal(progress)) => Ok(progress),
        other => Err(unexpected(&other)),
    }
}

fn concluded(progress: SealProgress) -> Ordered {
    let sentence = |(path, obstacle): (Bytes, Obstacle)| {
        if path.is_empty() {
            format!("the directory {obstacle}")
        } else {
            format!("{:?} {obstacle}", String::from_utf8_lossy(&path))
        }
    };
    match progress {
        SealProgress::Done => Ok(Ok(())),
        SealProgress::Hindered(all) => Ok(Err(Vec::from_iter(all.into_iter().map(sentence)).join("; "))),
        other => Err(unexpected(&other)),
    }
}

#[cfg(test)]
mod tests {
    use crate::OpenOptions;
    use crate::testing::{Fake, Fault};

    #[tokio::test]
    async fn a_seal_gives_erofs_with_its_reason_until_versioning_ends() {
        let fake = Fake::start(1, 0).await;
        let admin = fake.client().await;
        let user = fake.client().await;
        let dir = admin.mkdir("/b", 0o755).await.unwrap().inode;
        for path in ["/b/f", "/free"] {
            user.open(path, OpenOptions::writing()).await.unwrap().close().await.unwrap();
        }
        assert!(admin.seal_bucket(dir, false).await.unwrap().unwrap_err().contains("versioning allow"));
        admin.allow_versioning(dir, true).await.unwrap().unwrap();
        assert_eq!(admin.versioning_allowances().await.unwrap(), ["/b"]);
        admin.seal_bucket(dir, false).await.unwrap().unwrap();
        // No open asks before the client has heard of a seal.
        user.refuse_sealed(dir).await.unwrap();
        let file = user.open("/b/f", OpenOptions::writing()).await.unwrap();
        let written = file.write_at(0, "late".into()).await.and(file.close().await);
        let truncating = OpenOptions { truncate: true, ..OpenOptions::writing() };
        let errors = [
            written.unwrap_err(),
            user.mkdir("/b/d", 0o755).await.unwrap_err(),
            user.rmdir("/b").await.unwrap_err(),
            user.open("/b/f", truncating).await.unwrap_err(),
            user.refuse_sealed(dir).await.unwrap_err(),
        ];
        for error in errors {
            assert!(error.errno() == 30 && error.to_string().contains("\"b\" keeps versions"), "{error}");
        }
        user.open("/free", truncating).await.unwrap();
        admin.end_versioning(dir).await.unwrap().unwrap();
        user.open("/b/f", truncating).await.unwrap();
    }

    #[tokio::test]
    async fn writes_that_meet_a_seal_after_an_outage_are_a_conflict() {
        let fake = Fake::start(1, 1).await;
        let user = fake.client().await;
        let dir = user.mkdir("/b", 0o755).await.unwrap().inode;
        let inode = user.open("/b/f", OpenOptions::writing()).await.unwrap().inode();
        let file = user.share(inode).await.unwrap();
        file.write_at(0, "late".into()).await.unwrap();
        fake.expire_sessions();
        let admin = fake.client().await;
        admin.allow_versioning(dir, true).await.unwrap().unwrap();
        admin.seal_bucket(dir, false).await.unwrap().unwrap();
        let flushed = file.flush().await;
        assert!(user.lost_count() > 0 && file.overlay().is_empty(), "{flushed:?}");
    }

    #[tokio::test]
    async fn a_clone_tells_that_it_lacks_old_versions() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        for path in ["/top/b/d", "/plain"] {
            client.mkdir_all(path, 0o755).await.unwrap();
        }
        let bucket = client.stat("/top/b").await.unwrap().inode;
        client.allow_versioning(bucket, true).await.unwrap().unwrap();
        client.seal_bucket(bucket, false).await.unwrap().unwrap();
        for (from, to, lacks) in [("/top", "/1", true), ("/top/b/d", "/2", true), ("/plain", "/3", false)] {
            let progress = crate::backup::Progress::default();
            client.clone_tree(from, to, &progress).await.unwrap();
            assert_eq!(progress.lacks_versions(), lacks, "{from}");
        }
    }

    #[tokio::test]
    async fn an_outage_fails_no_open_beside_a_seal() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let bucket = client.mkdir("/b", 0o755).await.unwrap().inode;
        let beside = client.mkdir("/beside", 0o755).await.unwrap().inode;
        client.allow_versioning(bucket, true).await.unwrap().unwrap();
        client.seal_bucket(bucket, false).await.unwrap().unwrap();
        assert!(client.rmdir("/b").await.unwrap_err().is_sealed());
        fake.meta[0].set(Fault::Silent);
        client.refuse_sealed(beside).await.unwrap();
    }
}

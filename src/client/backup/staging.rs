//! A hidden directory of the receiving cluster, in which a stream waits until it is whole.
//!
//! The file `steps` has batches of steps, each behind its length. The file `bytes` has the bytes of all
//! writes; the received files later share its blocks, so small files cost no block each.
//! Holds: the checkpoint, an attribute of `steps`, covers only what is durable. A lock on `steps` keeps
//! a second receiver out.

use std::io;
use std::path::Path;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::frozen::STAGING;
use super::progress::Progress;
use super::step::Step;
use super::stream::{Position, Reader, bad, encode};
use super::target::{self, Source, Target};
use crate::types::{
    Access, FsError, InodeId, KeyUsers, Lock, LockKind, LockOwner, LockRange, Name, XattrMode, codec,
};
use crate::{Client, ClientError, File, OpenOptions, runtime};

const CHECKPOINT: &str = "user.checkpoint";
/// A receiver that is killed loses at most this many bytes of the stream.
const CHECKPOINT_DISTANCE: u64 = 128 << 20;
/// A batch of steps ends at about this many bytes.
const BATCH_LEN: u64 = 512 << 10;
/// Less than this is not kept after a failure: sending it again takes no time.
const KEPT_LEN_MIN: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Checkpoint {
    position: Position,
    steps_len: u64,
    bytes_len: u64,
}

/// The locked directory of one target.
pub(super) struct Staging<'a> {
    client: &'a Client,
    /// The directory that contains it: the parent of the target, or the target itself.
    pub(super) parent: InodeId,
    name: Name,
    steps: File,
    bytes: File,
    owner: LockOwner,
    stored: Checkpoint,
    is_removed: bool,
}

/// The directory lies next to the target, so that the target stays untouched. Only if the caller cannot
/// write there, as for `/`, does it lie inside.
async fn place(client: &Client, target: &Path) -> Result<(InodeId, Name), ClientError> {
    let beside = async {
        let spot = client.spot(target).await?;
        client.access(spot.parent, Access::WRITE).await?;
        let name = Name::new(format!("{STAGING}-{:016x}", xxh3_64(spot.name.as_bytes())))?;
        // A bound key may see its parent directory, but no other name there.
        client.child(spot.parent, &name).await?;
        Ok::<_, ClientError>((spot.parent, name))
    };
    match beside.await {
        Err(error) if error.fs().is_some() || error.is_about_key() => {
            Ok((client.stat(target).await.map_err(|_| error)?.inode, Name::new(STAGING)?))
        }
        place => place,
    }
}

/// How far a stream for `target` has arrived.
pub(super) async fn position(client: &Client, target: &Path) -> Result<Position, ClientError> {
    let (parent, name) = place(client, target).await?;
    let Some(dir) = client.child(parent, &name).await? else { return Ok(Position::default()) };
    let Some(steps) = client.child(dir.inode, &Name::new("steps")?).await? else {
        return Ok(Position::default());
    };
    Ok(checkpoint(client, steps.inode).await?.position)
}

async fn checkpoint(client: &Client, steps: InodeId) -> Result<Checkpoint, ClientError> {
    match client.getxattr_at(steps, CHECKPOINT).await {
        Err(error) if error.fs() == Some(FsError::NoXattr) => Ok(Checkpoint::default()),
        value => Ok(codec::decode(&value?).map_err(|e| bad(e.to_string()))?),
    }
}

impl<'a> Staging<'a> {
    pub(super) async fn lock(client: &'a Client, target: &Path) -> Result<Self, ClientError> {
        let (parent, name) = place(client, target).await?;
        let dir = match client.mkdir_at(parent, name.clone(), 0o700).await {
            Err(error) if error.is_exists() => client.lookup(parent, &name).await?.attr,
            made => made?,
        };
        // Otherwise another user could slip steps in.
        let caller = client.key().map_or(KeyUsers::Any, |key| key.info().users).map(client.cred());
        if dir.uid != caller.uid || dir.mode & 0o077 != 0 {
            let text =
                format!("other users may change the directory {name} of an earlier receive: remove it");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text).into());
        }
        let steps =
            Box::pin(client.open_at(dir.inode, &Name::new("steps")?, OpenOptions::writing())).await?.file;
        let bytes =
            Box::pin(client.open_at(dir.inode, &Name::new("bytes")?, OpenOptions::writing())).await?.file;
        let (inode, owner) = (steps.inode(), LockOwner { kind: LockKind::Flock, id: runtime::random_u64() });
        let lock =
            Lock { inode, owner, pid: std::process::id(), range: LockRange::WHOLE, write: true, wait: true };
        let busy = || {
            io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another receive uses this target: try again after its end",
            )
        };
        // The lock of a receiver that was killed ends with its session.
        let patience = runtime::sleep(client.core.connection.options.session_ttl * 2);
        match Box::pin(client.lock_unless(lock, patience)).await {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(busy().into()),
            locked => locked?,
        }
        let mut staging = Self {
            client,
            parent,
            name,
            steps,
            bytes,
            owner,
            stored: Checkpoint::default(),
            is_removed: false,
        };
        if client.getattr(inode).await?.nlink == 0 {
            return Err(busy().into());
        }
        staging.stored = checkpoint(client, inode).await?;
        Ok(staging)
    }

    /// Stores the stream up to its end, or up to its first bad frame.
    pub(super) async fn fill(
        &mut self,
        reader: &mut Reader<'_>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        if reader.position.step_count == 0 {
            self.store(Checkpoint::default()).await?;
        } else if reader.position != self.stored.position {
            return Err(bad(
                "the stream resumes at another place than this target has reached: get a new token",
            )
            .into());
        }
        let (mut now, mut stored_at) = (self.stored, 0);
        self.steps.truncate(now.steps_len).await?;
        self.bytes.truncate(now.bytes_len).await?;
        loop {
            let (mut batch, mut batch_len, mut end) = (Vec::new(), 0, None);
            while end.is_none() && batch_len < BATCH_LEN && reader.offset < stored_at + CHECKPOINT_DISTANCE {
                let before = reader.offset;
                match reader.next().await {
                    Ok(Some((step, data))) => {
                        if !data.is_empty() {
                            Box::pin(self.bytes.write_at(now.bytes_len, data)).await?;
                        }
                        now.bytes_len += step.data_len();
                        batch_len += reader.offset - before - step.data_len();
                        progress.count_bytes(&step);
                        batch.push(step);
                    }
                    other => end = Some(other.map(drop)),
                }
            }
            let batch = encode(&batch)?;
            let record = Bytes::from([&(batch.len() as u64).to_le_bytes()[..], &batch].concat());
            Box::pin(self.steps.write_at(now.steps_len, record.clone())).await?;
            (now.position, now.steps_len) = (reader.position, now.steps_len + record.len() as u64);
            if end.is_some() || reader.offset >= stored_at + CHECKPOINT_DISTANCE {
                self.store(now).await?;
                stored_at = reader.offset;
            }
            if let Some(end) = end {
                return Ok(end?);
            }
        }
    }

    async fn store(&mut self, now: Checkpoint) -> Result<(), ClientError> {
        Box::pin(self.bytes.sync()).await?;
        Box::pin(self.steps.sync()).await?;
        self.client.setxattr_at(self.steps.inode(), CHECKPOINT, encode(&now)?, XattrMode::Any).await?;
        self.stored = now;
        Ok(())
    }

    /// Does all stored steps.
    pub(super) async fn play(&self, target: &Target<'_>) -> Result<(), ClientError> {
        let (mut steps_at, mut bytes_at) = (0, 0);
        let changed =
            || bad(format!("somebody has changed the directory {}: send the stream again", self.name));
        while steps_at < self.stored.steps_len {
            let len = self.steps.read_at(steps_at, 8).await?.try_get_u64_le().map_err(|_| changed())?;
            let len = usize::try_from(len.min(codec::ENCODED_LEN_MAX)).map_err(|_| changed())?;
            let batch = self.steps.read_at(steps_at + 8, len).await?;
            steps_at += 8 + len as u64;
            let mut steps = Vec::new();
            for step in codec::decode::<Vec<Step>>(&batch).map_err(|_| changed())? {
                if !step.is_valid() || step.paths().any(|path| super::frozen::is_staging(path)) {
                    return Err(bad(format!("the stream uses the reserved name {STAGING}")).into());
                }
                let source = Source::File(self.bytes.inode(), bytes_at);
                bytes_at += step.data_len();
                steps.push((step, source));
            }
            target.run(steps).await?;
        }
        Ok(())
    }

    /// True if enough has arrived for a later resumption.
    pub(super) const fn is_worth_keeping(&self) -> bool {
        self.stored.steps_len + self.stored.bytes_len >= KEPT_LEN_MIN
    }

    /// Removes the directory. Its files are emptied first, so that no trash keeps their bytes.
    pub(super) async fn remove(&mut self) -> Result<(), ClientError> {
        if std::mem::replace(&mut self.is_removed, true) {
            return Ok(());
        }
        let empty = encode(&Checkpoint::default())?;
        self.client.setxattr_at(self.steps.inode(), CHECKPOINT, empty, XattrMode::Any).await?;
        self.stored = Checkpoint::default();
        self.steps.truncate(0).await?;
        self.bytes.truncate(0).await?;
        target::remove(self.client, self.parent, self.name.clone()).await
    }
}

impl Drop for Staging<'_> {
    /// Gives up the lock, also if the receive was cancelled.
    fn drop(&mut self) {
        let (client, inode, owner) = (self.client.clone(), self.steps.inode(), self.owner);
        if client.has_locked(inode, owner) {
            self.client.core.connection.tasks.spawn("backup-unlock", async move {
                if let Err(error) = client.release_owner(inode, owner).await {
                    logs::debug!(%error, "the lock of a receive stays until the session ends");
                }
            });
        }
    }
}

//! A hidden directory of the receiving cluster, in which a stream waits until it is whole.
//!
//! The file `steps` has batches of steps, each behind its length. The file `bytes` has the bytes of all
//! writes; the received files later share its blocks, so small files cost no block each.
//! Holds: the checkpoint, an attribute of `steps`, covers only what is durable. A lock on `steps` keeps
//! a second receiver out, unless the sender is silent. No quota refuses a stream whose files fit (`spool`).

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::select;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::forecast::Forecast;
use super::frozen::{CHECKPOINT, STAGING, staging_inside};
use super::origins::OldPaths;
use super::progress::Progress;
use super::rebuild::{self, busy};
use super::room::{TargetRoom, is_refusal};
use super::spool::Spool;
use super::step::{Action, TreeStep, relative};
use super::stream::{Header, Position, Reader, Resumption, bad, encode};
use super::target::{self, TargetTree, WriteSource};
use crate::runtime::{self, Instant};
use crate::types::snapshots::Snapshot;
use crate::types::{
    Access, Attr, FsError, InodeId, Lock, LockKind, LockOwner, LockRange, Name, ROOT_INODE, Unlock,
    XattrMode, codec,
};
use crate::{Client, ClientError, OpenOptions};

/// A receiver that is killed loses at most this many bytes of the stream.
const CHECKPOINT_DISTANCE: u64 = 128 << 20;
/// On a slow line, it loses at most what has arrived in this time.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(10);
/// A batch of steps ends at about this many bytes.
const BATCH_LEN: u64 = 512 << 10;
/// Less than this is not kept after a failure: sending it again takes no time.
const KEPT_LEN_MIN: u64 = 1 << 20;
/// The attribute of `steps` with the gaps of a [`Resumption`].
const GAPS: &str = "user.gaps";

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Checkpoint {
    position: Position,
    steps_len: u64,
    bytes_len: u64,
}

/// The locked directory of one target. The lock ends with the session of its client.
pub(super) struct Staging<'a> {
    client: &'a Client,
    /// The directory that contains it: the target itself, or one above it.
    pub(super) parent: InodeId,
    pub(super) name: Name,
    /// `None` once it is removed, or if a quota has no inodes for it.
    dir: Option<InodeId>,
    is_inside: bool,
    steps: Spool,
    bytes: Spool,
    stored: Checkpoint,
}

/// The directory lies outside the target, so that the target stays untouched. Only if the caller cannot
/// write next to the target, as for `/`, does it lie inside. Returns its parent, its name, and if so.
async fn place(client: &Client, target: &Path) -> Result<(InodeId, Name, bool), ClientError> {
    let error = match place_outside(client, target).await {
        Err(error) if is_refusal(&error) => error,
        place => return place.map(|(parent, name)| (parent, name, false)),
    };
    let top = client.stat(target).await.map_err(|_| error)?.inode;
    let older = Name::new(STAGING)?;
    // A stored stream may wait under this name (see `STAGING`), or a user has chosen it.
    let proof = async {
        let steps = client.lookup(client.lookup(top, &older).await?.attr.inode, &Name::new("steps")?).await?;
        client.getxattr_at(steps.attr.inode, CHECKPOINT).await
    };
    match proof.await {
        Ok(_) => Ok((top, older, true)),
        Err(error) if is_refusal(&error) => Ok((top, staging_inside(top)?, true)),
        Err(error) => Err(error),
    }
}

/// Where an earlier receive has left the directory. Otherwise the nearest directory above the target that no
/// quota covers, and failing that the target's parent.
async fn place_outside(client: &Client, target: &Path) -> Result<(InodeId, Name), ClientError> {
    let named = |of: &[u8]| Name::new(format!("{STAGING}-{:016x}", xxh3_64(of)));
    let spot = client.spot(target).await?;
    client.access(spot.parent, Access::WRITE).await?;
    let beside = (spot.parent, named(spot.name.as_bytes())?);
    // A bound key may see its parent directory, but no other name there.
    if client.child(beside.0, &beside.1).await?.is_some() {
        return Ok(beside);
    }
    let name = named(&[&spot.parent.0.to_le_bytes()[..], b"/", spot.name.as_bytes()].concat())?;
    let mut dir = spot.parent;
    let mut free = None;
    let climb = async {
        loop {
            if client.child(dir, &name).await?.is_some() {
                free = Some(dir);
            } else if free.is_none() && TargetRoom::below(client, dir).await?.is_unlimited() {
                free = client.access(dir, Access::WRITE).await.is_ok().then_some(dir);
            }
            if dir == ROOT_INODE {
                return Ok::<(), ClientError>(());
            }
            dir = client.parent_of(dir).await?.attr.inode;
        }
    };
    match Box::pin(climb).await {
        Err(error) if !is_refusal(&error) => Err(error),
        _ => Ok(free.filter(|free| *free != spot.parent).map_or(beside, |free| (free, name))),
    }
}

/// Waits for the end of an earlier receive into `target`, and removes a stream that the caller cannot trust.
pub(super) async fn vacate(client: &Client, target: &Path) -> Result<(), ClientError> {
    let client = &client.as_key_user();
    let (parent, name, _) = place(client, target).await?;
    vacate_at(client, parent, &name).await
}

async fn vacate_at(client: &Client, parent: InodeId, name: &Name) -> Result<(), ClientError> {
    let Some(dir) = client.child(parent, name).await? else { return Ok(()) };
    let work = async {
        if let Some(Attr { inode, .. }) = client.child(dir.inode, &Name::new("steps")?).await? {
            let Lock { owner, range, .. } = knock(dir.inode);
            Box::pin(client.lock(knock(dir.inode))).await?;
            let locked = rebuild::lock(client, inode, LockKind::Flock, range).await;
            client.unlock(Unlock { inode: dir.inode, owner, range }).await.and(locked)?;
            client
                .unlock(Unlock { inode, owner: LockOwner { kind: LockKind::Flock, ..owner }, range })
                .await?;
        }
        if !is_own(client, &dir) {
            remove_at(client, parent, name, dir.inode).await?;
        }
        Ok::<(), ClientError>(())
    };
    match work.boxed().await {
        // The receive has removed the directory, or `Staging::open` names what is in the way.
        Err(error) if error.fs().is_some() => Ok(()),
        done => done,
    }
}

/// Removes the stream that waits for `target`, even if a receive still has it. No such receive may succeed.
pub(super) async fn discard(client: &Client, target: &Path) -> Result<(), ClientError> {
    let (parent, name, _) = place(client, target).await?;
    let Some(dir) = client.child(parent, &name).await? else { return Ok(()) };
    match remove_at(client, parent, &name, dir.inode).await {
        Err(error) if error.fs().is_some() => logs::warn!(%error, %name, "the directory of a stream stays"),
        removed => removed?,
    }
    Ok(())
}

/// Only the names of a stream go: somebody may have renamed another directory to this one.
async fn remove_at(client: &Client, parent: InodeId, name: &Name, dir: InodeId) -> Result<(), ClientError> {
    for file in [Name::new("steps")?, Name::new("bytes")?] {
        if client.child(dir, &file).await?.is_some() {
            client.unlink_at(dir, file).await?;
        }
    }
    client.rmdir_at(parent, name.clone()).await.map(drop)
}

/// The lock by which a receiver shows that it waits for the directory.
fn knock(dir: InodeId) -> Lock {
    let owner = LockOwner { kind: LockKind::Posix, id: 0 };
    Lock { inode: dir, owner, pid: std::process::id(), range: LockRange::WHOLE, write: false, wait: false }
}

/// False if another user could slip steps in.
fn is_own(client: &Client, dir: &Attr) -> bool {
    dir.uid == client.cred().uid && dir.mode & 0o077 == 0
}

/// How far a stream for `target` has arrived.
pub(super) async fn resumption(client: &Client, target: &Path) -> Result<Resumption, ClientError> {
    let (parent, name, _) = place(client, target).await?;
    let Some(dir) = client.child(parent, &name).await? else { return Ok(Resumption::default()) };
    let Some(steps) = client.child(dir.inode, &Name::new("steps")?).await? else {
        return Ok(Resumption::default());
    };
    let Checkpoint { position, .. } = attribute(client, steps.inode, CHECKPOINT).await?;
    Ok(Resumption { position, gaps: attribute(client, steps.inode, GAPS).await? })
}

async fn attribute<T: Default + DeserializeOwned>(
    client: &Client,
    steps: InodeId,
    name: &'static str,
) -> Result<T, ClientError> {
    match client.getxattr_at(steps, name).await {
        Err(error) if error.fs() == Some(FsError::NoXattr) => Ok(T::default()),
        value => Ok(codec::decode(&value?).map_err(|e| bad(e.to_string()))?),
    }
}

impl<'a> Staging<'a> {
    pub(super) async fn lock(client: &'a Client, target: &Path) -> Result<Self, ClientError> {
        let (parent, name, is_inside) = place(client, target).await?;
        vacate_at(client, parent, &name).await?;
        let [steps, bytes] = [(); 2].map(|()| Spool::new(client, parent, None));
        let stored = Checkpoint::default();
        let mut staging = Self { client, parent, name, dir: None, is_inside, steps, bytes, stored };
        match Box::pin(staging.open()).await {
            Err(error) if error.fs() == Some(FsError::Quota) => staging.remove_names().await?,
            opened => opened?,
        }
        Ok(staging)
    }

    async fn open(&mut self) -> Result<(), ClientError> {
        let client = self.client;
        let parent = self.parent;
        let name = self.name.clone();
        let dir = match client.mkdir_at(parent, name.clone(), 0o700).await {
            Err(error) if error.is_exists() => client.lookup(parent, &name).await?.attr,
            made => made?,
        };
        if !is_own(client, &dir) {
            let text =
                format!("other users may change the directory {name} of an earlier receive: remove it");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text).into());
        }
        self.dir = Some(dir.inode);
        let steps = client.open_at(dir.inode, &Name::new("steps")?, OpenOptions::writing()).await?.file;
        let bytes = client.open_at(dir.inode, &Name::new("bytes")?, OpenOptions::writing()).await?.file;
        rebuild::lock(client, steps.inode(), LockKind::Flock, LockRange::WHOLE).await?;
        if client.getattr(steps.inode()).await?.nlink == 0 {
            return Err(busy().into());
        }
        self.stored = attribute(client, steps.inode(), CHECKPOINT).await?;
        [self.steps, self.bytes] = [steps, bytes].map(|file| Spool::new(client, dir.inode, Some(file)));
        Ok(())
    }

    /// Stores the stream up to its end, or up to its first bad frame.
    pub(super) async fn fill(
        &mut self,
        reader: &mut Reader<'_>,
        progress: &Progress,
    ) -> Result<(), ClientError> {
        if reader.position.step_count == 0 {
            self.set_checkpoint(Checkpoint::default()).await?;
        } else if reader.position != self.stored.position {
            return Err(bad(
                "the stream resumes at another place than this target has reached: get a new token",
            )
            .into());
        } else if let Some(steps) = &self.steps.file {
            reader.gaps = attribute(self.client, steps.inode(), GAPS).await?;
            reader.gaps.retain(|number| *number < self.stored.position.step_count);
        }
        let mut stored_at = (0, runtime::now());
        let is_due = |offset, (stored, time): (u64, Instant)| {
            offset >= stored + CHECKPOINT_DISTANCE || (offset > stored && time.elapsed() >= CHECKPOINT_PERIOD)
        };
        self.steps.cut(self.stored.steps_len).await?;
        self.bytes.cut(self.stored.bytes_len).await?;
        loop {
            let mut batch = Vec::new();
            let mut batch_len = 0;
            let mut end = None;
            while end.is_none() && batch_len < BATCH_LEN && !is_due(reader.offset, stored_at) {
                let before = reader.offset;
                match self.next(reader).await {
                    Ok(Some((step, data))) => {
                        self.check(&step)?;
                        self.bytes.append(&data).await?;
                        batch_len += reader.offset - before - step.data_len();
                        progress.count_bytes(&step);
                        batch.push(step);
                    }
                    other => end = Some(other.map(drop)),
                }
            }
            let batch = encode(&batch)?;
            self.steps.append(&[&(batch.len() as u64).to_le_bytes()[..], &batch].concat()).await?;
            if end.is_some() || is_due(reader.offset, stored_at) {
                Box::pin(self.store(reader.position, &reader.gaps)).await?;
                stored_at = (reader.offset, runtime::now());
            }
            if let Some(end) = end {
                return Ok(end?);
            }
        }
    }

    /// The next step. Fails if the sender is silent while another receiver waits: nothing else tells a dead
    /// line from a sender that plans for long.
    pub(super) async fn next(&self, reader: &mut Reader<'_>) -> io::Result<Option<(TreeStep, Bytes)>> {
        let Some(dir) = self.dir else { return reader.next().await };
        let client = self.client;
        let has_heard = Arc::clone(&reader.has_heard);
        let displaced = async {
            loop {
                // The other receiver waits four times as long.
                runtime::sleep(client.core.connection.options.session_ttl / 2).await;
                if !has_heard.swap(false, Ordering::Relaxed) {
                    match client.test_lock(Lock { write: true, ..knock(dir) }).boxed().await {
                        Ok(Some(_)) => {
                            return Err(bad("the sender is silent, and another receive takes over"));
                        }
                        Ok(None) => {}
                        Err(error) => logs::debug!(%error, "cannot look for another receiver"),
                    }
                }
            }
        };
        // A dropped read loses only a part of a frame.
        select(pin!(reader.next()), pin!(displaced)).await.factor_first().0
    }

    async fn store(&mut self, position: Position, gaps: &[u64]) -> Result<(), ClientError> {
        let steps_len = self.steps.len;
        let bytes_len = self.bytes.len;
        if [self.bytes.store().await?, self.steps.store().await?] == [true; 2] {
            if let Some(steps) = &self.steps.file {
                self.client.setxattr_at(steps.inode(), GAPS, encode(&gaps)?, XattrMode::Any).await?;
            }
            self.set_checkpoint(Checkpoint { position, steps_len, bytes_len }).await
        } else if bytes_len > TargetRoom::of_caller(self.client, self.parent).await?.capacity {
            Err(FsError::Quota.into())
        } else {
            Ok(())
        }
    }

    async fn set_checkpoint(&mut self, now: Checkpoint) -> Result<(), ClientError> {
        if let Some(steps) = &self.steps.file {
            self.client.setxattr_at(steps.inode(), CHECKPOINT, encode(&now)?, XattrMode::Any).await?;
        }
        self.stored = now;
        Ok(())
    }

    fn check(&self, step: &TreeStep) -> io::Result<()> {
        if !step.is_valid() || (self.is_inside && step.paths().any(|path| path.first() == Some(&self.name))) {
            return Err(bad(format!("the stream uses the name {}: run `receive --abort` first", self.name)));
        }
        Ok(())
    }

    /// Removes the directory if a quota may lack the room for both the stream and its files. Its own files
    /// stay open, and no longer count. The stream cannot be resumed then.
    pub(super) async fn make_room(&mut self) -> Result<(), ClientError> {
        let room = TargetRoom::of_caller(self.client, self.parent).await?;
        let mut bytes = self.steps.len + self.bytes.len;
        let mut inodes = 1;
        let mut at = 0;
        while !room.is_unlimited()
            && let Some(batch) = self.batch(&mut at).await?
        {
            for step in batch {
                match step.action {
                    Action::Make { .. } => inodes += 1,
                    Action::Reserve(range) => bytes = bytes.saturating_add(range.end - range.start),
                    _ => {}
                }
            }
        }
        if room.bytes < bytes || room.inodes < inodes { self.remove_names().await } else { Ok(()) }
    }

    /// Fails if the key cannot store the notes of S3 objects, and the stream has one.
    pub(super) async fn require_key_for_notes(&self) -> Result<(), ClientError> {
        let mut at = 0;
        while !target::may_store_notes(self.client)
            && let Some(batch) = self.batch(&mut at).await?
        {
            if let Some(step) = batch.iter().find(|step| matches!(step.action, Action::Note(..))) {
                return Err(target::notes_need_another_key().at(relative(&step.path)));
            }
        }
        Ok(())
    }

    /// Fails if a quota will refuse the steps in a target that is equal to `old`.
    pub(super) async fn foresee(&self, old: &Snapshot) -> Result<(), ClientError> {
        let Some(mut forecast) = Forecast::begin(self.client, old).await? else { return Ok(()) };
        let mut at = 0;
        while let Some(batch) = self.batch(&mut at).await? {
            for step in batch {
                if !forecast.follow(step).await? {
                    return Ok(());
                }
            }
        }
        forecast.judge().await
    }

    /// Gives a [preparing](TargetTree::preparing) or a surveying target its steps.
    pub(super) async fn prepare(&self, target: &TargetTree<'_>) -> Result<(), ClientError> {
        let mut origins = OldPaths::default();
        let mut at = 0;
        while let Some(batch) = self.batch(&mut at).await? {
            let kept = batch.into_iter().filter_map(|step| Some((origins.follow(step)?, WriteSource::None)));
            let kept = Vec::from_iter(kept);
            target.run(kept).await?;
        }
        Ok(())
    }

    /// Does all stored steps, and lets `header` follow them.
    pub(super) async fn play(&self, target: &TargetTree<'_>, header: &mut Header) -> Result<(), ClientError> {
        let mut steps_at = 0;
        let mut bytes_at = 0;
        while let Some(batch) = self.batch(&mut steps_at).await? {
            let mut steps = Vec::new();
            for step in batch {
                let source = WriteSource::Stream(&self.bytes, bytes_at);
                bytes_at += step.data_len();
                header.follow(&step);
                steps.push((step, source));
            }
            target.run(steps).await?;
        }
        Ok(())
    }

    /// The batch of steps at the offset `at`, which moves behind it.
    async fn batch(&self, at: &mut u64) -> Result<Option<Vec<TreeStep>>, ClientError> {
        if *at >= self.steps.len {
            return Ok(None);
        }
        let changed =
            || bad(format!("somebody has changed the directory {}: send the stream again", self.name));
        let len = self.steps.read(*at, 8).await?.as_slice().try_get_u64_le().map_err(|_| changed())?;
        let len = u32::try_from(len.min(codec::ENCODED_LEN_MAX)).map_err(|_| changed())?;
        let steps: Vec<TreeStep> =
            codec::decode(&self.steps.read(*at + 8, len).await?).map_err(|_| changed())?;
        steps.iter().try_for_each(|step| self.check(step))?;
        *at += 8 + u64::from(len);
        Ok(Some(steps))
    }

    /// True if enough has arrived for a later resumption.
    pub(super) const fn is_worth_keeping(&self) -> bool {
        self.dir.is_some() && self.stored.steps_len + self.stored.bytes_len >= KEPT_LEN_MIN
    }

    /// Removes the directory. Its files are emptied first, so that no trash keeps their bytes.
    pub(super) async fn remove(&mut self) -> Result<(), ClientError> {
        if self.dir.is_none() && self.steps.len == 0 {
            return Ok(());
        }
        self.stored = Checkpoint::default();
        self.set_checkpoint(self.stored).await?;
        self.steps.cut(0).await?;
        self.bytes.cut(0).await?;
        self.remove_names().await
    }

    async fn remove_names(&mut self) -> Result<(), ClientError> {
        let Some(dir) = self.dir.take() else { return Ok(()) };
        Box::pin(target::remove_temporary(self.client, self.parent, self.name.clone(), dir)).await
    }
}

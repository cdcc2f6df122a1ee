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

use super::frozen::{CHECKPOINT, Frozen, STAGING, staging_inside};
use super::origins::Origins;
use super::progress::Progress;
use super::rebuild::busy;
use super::step::Step;
use super::stream::{Position, Reader, bad, encode};
use super::target::{self, Source, Target};
use crate::connection::unexpected;
use crate::types::snapshots::Which;
use crate::types::space::{Account, SpaceAnswer, SpaceQuery};
use crate::types::{
    Access, FsError, InodeId, Lock, LockKind, LockOwner, LockRange, Name, ROOT_INODE, XattrMode, codec,
};
use crate::{Client, ClientError, File, OpenOptions, runtime};

/// The name of the snapshot of [`Staging::make_room`].
const SEAL: &str = "received-stream";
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

/// The locked directory of one target. The lock ends with the session of its client.
pub(super) struct Staging<'a> {
    client: &'a Client,
    /// The directory that contains it: the target itself, or one above it.
    pub(super) parent: InodeId,
    pub(super) name: Name,
    dir: InodeId,
    is_inside: bool,
    steps: File,
    bytes: File,
    stored: Checkpoint,
    /// The snapshot that has the stream in place of the live files: see [`Staging::make_room`].
    sealed: Option<Frozen>,
    is_removed: bool,
}

/// The directory lies outside the target, so that the target stays untouched. Only if the caller cannot
/// write next to the target, as for `/`, does it lie inside. Returns its parent, its name, and if so.
async fn place(client: &Client, target: &Path) -> Result<(InodeId, Name, bool), ClientError> {
    let error = match place_outside(client, target).await {
        Err(error) if is_refusal(&error) => error,
        place => return place.map(|(parent, name)| (parent, name, false)),
    };
    let (top, older) = (client.stat(target).await.map_err(|_| error)?.inode, Name::new(STAGING)?);
    // Release 0.3 has left a stream under this name, or a user has chosen it.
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

fn is_refusal(error: &ClientError) -> bool {
    error.fs().is_some() || error.is_about_key() || error.is_unknown_to_servers()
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
    let (mut dir, mut free) = (spot.parent, None);
    let climb = async {
        loop {
            if client.child(dir, &name).await?.is_some() {
                free = Some(dir);
            } else if free.is_none() && room_below(client, dir).await?.is_none() {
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

/// The bytes that the quotas of `dir` and of the directories above it leave; `None` without such a quota.
async fn room_below(client: &Client, dir: InodeId) -> Result<Option<u64>, ClientError> {
    match client.ask_space(SpaceQuery::Room(dir)).await? {
        SpaceAnswer::Room(room) => Ok(room.bytes.map(|(_, free)| free).or(room.inodes.map(|_| u64::MAX))),
        other => Err(unexpected(&other)),
    }
}

/// How far a stream for `target` has arrived.
pub(super) async fn position(client: &Client, target: &Path) -> Result<Position, ClientError> {
    let (parent, name, _) = place(client, target).await?;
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
        let (parent, name, is_inside) = place(client, target).await?;
        let dir = match client.mkdir_at(parent, name.clone(), 0o700).await {
            Err(error) if error.is_exists() => client.lookup(parent, &name).await?.attr,
            made => made?,
        };
        // Otherwise another user could slip steps in.
        if dir.uid != client.cred().uid || dir.mode & 0o077 != 0 {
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
            dir: dir.inode,
            is_inside,
            steps,
            bytes,
            stored: Checkpoint::default(),
            sealed: None,
            is_removed: false,
        };
        if client.getattr(inode).await?.nlink == 0 {
            return Err(busy().into());
        }
        staging.stored = checkpoint(client, inode).await?;
        staging.remove_seal().await?;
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
                        self.check(&step)?;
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

    fn check(&self, step: &Step) -> io::Result<()> {
        if !step.is_valid() || (self.is_inside && step.paths().any(|path| path.first() == Some(&self.name))) {
            return Err(bad(format!("the stream uses the name {}: run `receive --abort` first", self.name)));
        }
        Ok(())
    }

    /// If a quota has no room for both the stream and its files, leaves the stream to a snapshot, which no
    /// quota counts. It cannot be resumed then.
    pub(super) async fn make_room(&mut self) -> Result<(), ClientError> {
        let (client, attr) = (self.client, self.client.getattr(self.dir).await?);
        let mut room = room_below(client, self.dir).await?.unwrap_or(u64::MAX);
        for account in [Account::User(attr.uid), Account::Group(attr.gid)] {
            let quota = match client.quota(account).await {
                Err(error) if is_refusal(&error) => continue,
                quota => quota?,
            };
            let free = quota.limit.bytes.zip(quota.usage).map(|(max, usage)| max.saturating_sub(usage.used));
            room = room.min(free.unwrap_or(u64::MAX));
        }
        if room < self.stored.steps_len + self.stored.bytes_len {
            let snapshot = Box::pin(client.create_snapshot_of(self.dir, SEAL, None)).await?;
            self.sealed = Some(Frozen::open(client, &snapshot).await?);
            self.empty().await?;
        }
        Ok(())
    }

    /// Gives a [preparing](Target::preparing) target its steps.
    pub(super) async fn prepare(&self, target: &Target<'_>) -> Result<(), ClientError> {
        let (mut origins, mut at) = (Origins::default(), 0);
        while let Some(batch) = self.batch(&mut at).await? {
            let kept = batch.into_iter().filter_map(|step| Some((origins.follow(step)?, Source::None)));
            let kept = Vec::from_iter(kept);
            target.run(kept).await?;
        }
        Ok(())
    }

    /// Does all stored steps.
    pub(super) async fn play(&self, target: &Target<'_>) -> Result<(), ClientError> {
        let (file, mut steps_at, mut bytes_at) = (self.bytes.inode(), 0, 0);
        while let Some(batch) = self.batch(&mut steps_at).await? {
            let mut steps = Vec::new();
            for step in batch {
                let source = match &self.sealed {
                    Some(tree) => Source::OldFile(tree, file, bytes_at),
                    None => Source::File(file, bytes_at),
                };
                bytes_at += step.data_len();
                steps.push((step, source));
            }
            target.run(steps).await?;
        }
        Ok(())
    }

    /// The batch of steps at the offset `at`, which moves behind it.
    async fn batch(&self, at: &mut u64) -> Result<Option<Vec<Step>>, ClientError> {
        if *at >= self.stored.steps_len {
            return Ok(None);
        }
        let changed =
            || bad(format!("somebody has changed the directory {}: send the stream again", self.name));
        let len = self.read_steps(*at, 8).await?.try_get_u64_le().map_err(|_| changed())?;
        let len = u32::try_from(len.min(codec::ENCODED_LEN_MAX)).map_err(|_| changed())?;
        let steps: Vec<Step> = codec::decode(&self.read_steps(*at + 8, len).await?).map_err(|_| changed())?;
        steps.iter().try_for_each(|step| self.check(step))?;
        *at += 8 + u64::from(len);
        Ok(Some(steps))
    }

    async fn read_steps(&self, at: u64, len: u32) -> Result<Bytes, ClientError> {
        match &self.sealed {
            Some(tree) => Ok(Box::pin(tree.read(self.steps.inode(), at, len)).await?.concat().into()),
            None => Box::pin(self.steps.read_at(at, len as usize)).await,
        }
    }

    /// True if enough has arrived for a later resumption.
    pub(super) const fn is_worth_keeping(&self) -> bool {
        self.sealed.is_none() && self.stored.steps_len + self.stored.bytes_len >= KEPT_LEN_MIN
    }

    /// Removes the directory. Its files are emptied first, so that no trash keeps their bytes.
    pub(super) async fn remove(&mut self) -> Result<(), ClientError> {
        if std::mem::replace(&mut self.is_removed, true) {
            return Ok(());
        }
        self.stored = Checkpoint::default();
        self.empty().await?;
        self.remove_seal().await?;
        target::remove(self.client, self.parent, self.name.clone()).await
    }

    async fn empty(&self) -> Result<(), ClientError> {
        let empty = encode(&Checkpoint::default())?;
        self.client.setxattr_at(self.steps.inode(), CHECKPOINT, empty, XattrMode::Any).await?;
        Box::pin(self.steps.truncate(0)).await?;
        Box::pin(self.bytes.truncate(0)).await?;
        Ok(())
    }

    async fn remove_seal(&self) -> Result<(), ClientError> {
        for seal in self.client.list_snapshots(Which::Of(self.dir), Some(SEAL)).await? {
            self.client.remove_snapshot(&seal).await?;
        }
        Ok(())
    }
}

//! Sends a snapshot file from the leader to a follower, in parts with checksums. A transfer that broke off
//! continues where it stopped. For a checkpoint, the two states exchange messages of their own instead.
//!
//! `network` sends, `peer` receives. Holds: a part is written in its place or not at all; the state gets a
//! file only when all its bytes are there and synced; the state verifies the whole file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::config::Timers;
use super::machine::{Snapshot, SnapshotFileRef};
use super::messages::{
    PART_LEN, SnapshotBegin, SnapshotEnd, SnapshotPart, SnapshotStep, SnapshotTurn, kind, pack, unpack,
};
use super::types::{TypeConfig, Vote};
use crate::machine::Difference;
use crate::net::Channel;
use crate::runtime::disk::{Disk, DiskFile};
use crate::runtime::{self, Failures, Instant};
use crate::types::NodeId;
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};
use crate::{Machine, StoreError};

type Response = openraft::raft::SnapshotResponse<TypeConfig>;

/// A follower loads a snapshot of one file without a sign of progress. It gets a second for so many bytes.
const INSTALL_PACE: u64 = 1 << 20;
/// A snapshot that cannot be stored is a trouble for this long. The leader tries again within a second.
const TOLD_FOR: Duration = Duration::from_secs(10);

fn store_failed(reason: impl ToString) -> RpcError {
    RpcError::StoreFailed { reason: reason.to_string() }
}

/// Sends `snapshot`, a file of `disk`, over `channel`. Returns when the peer has installed it or has seen a
/// higher vote. If the snapshot is damaged, a new one is built, and the next attempt sends the new one. The
/// previous snapshot is no substitute, because the log may not reach back to it.
pub(super) async fn send(
    machine: &Arc<dyn Machine>,
    disk: Arc<dyn Disk>,
    channel: &Channel,
    timers: &Timers,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<Response, RpcError> {
    let Snapshot { meta, snapshot: file } = snapshot;
    let end = pack(&SnapshotEnd { vote, id: file.id.clone(), meta })?;
    let deadline = timers.snapshot + Duration::from_secs(file.len / INSTALL_PACE);
    let state = machine.clone();
    let named = file.clone();
    let higher =
        match runtime::blocking("open snapshot", move || state.difference(&named.id, &named.path)).await? {
            Some(difference) => {
                send_difference(channel, timers, SnapshotStep { vote, id: file.id }, difference).await?
            }
            None => send_file(machine, disk, channel, timers, vote, file).await?,
        };
    match higher {
        Some(vote) => Ok(Response::new(vote)),
        None => unpack(&channel.call(kind::SNAPSHOT_END, end, Bytes::new(), deadline).await?.meta),
    }
}

/// Returns the peer's vote if that is higher.
async fn send_difference(
    channel: &Channel,
    timers: &Timers,
    step: SnapshotStep,
    mut difference: Box<dyn Difference>,
) -> Result<Option<Vote>, RpcError> {
    // A peer that is away must not hold up new snapshots, so its first answer is due soon.
    let mut answer = Bytes::new();
    let mut deadline = timers.append;
    loop {
        let message;
        (message, difference) =
            runtime::blocking("read snapshot", move || (difference.next(&answer), difference)).await;
        let Some(message) = message? else { return Ok(None) };
        let reply = channel.call(kind::SNAPSHOT_STEP, pack(&step)?, message, deadline).await?;
        if let Some(higher) = unpack(&reply.meta)? {
            return Ok(Some(higher));
        }
        answer = reply.payload;
        deadline = timers.snapshot;
    }
}

/// Returns the peer's vote if that is higher.
async fn send_file(
    machine: &Arc<dyn Machine>,
    disk: Arc<dyn Disk>,
    channel: &Channel,
    timers: &Timers,
    vote: Vote,
    SnapshotFileRef { id, path, len }: SnapshotFileRef,
) -> Result<Option<Vote>, RpcError> {
    let begin = pack(&SnapshotBegin { vote, id: id.clone(), len })?;
    let mut turn = ask(channel, kind::SNAPSHOT_BEGIN, begin, Bytes::new(), timers.append).await?;
    if matches!(turn, SnapshotTurn::From(_)) {
        // Verifying reads the whole file, so do it only when a peer is there to take the snapshot.
        let machine = machine.clone();
        let path = path.clone();
        let replaced = runtime::blocking("verify snapshot", move || {
            if machine.is_whole(&path)? { Ok(false) } else { machine.build_snapshot().map(|_| true) }
        });
        if replaced.await.map_err(|e: StoreError| store_failed(e))? {
            return Err(store_failed(format!("snapshot {id} is damaged: a new one takes its place")));
        }
    }
    // The file stays open from the first part to the last, because a newer snapshot may replace it meanwhile.
    let file = runtime::blocking("open snapshot", move || disk.open(&path)).await.map_err(store_failed)?;
    let file: Arc<dyn DiskFile> = file.into();
    loop {
        let offset = match turn {
            SnapshotTurn::Outvoted(vote) => return Ok(Some(vote)),
            SnapshotTurn::From(offset) if offset >= len => return Ok(None),
            SnapshotTurn::From(offset) => offset,
        };
        let part_len = usize::try_from(len - offset).unwrap_or(PART_LEN).min(PART_LEN);
        let file = file.clone();
        let part = runtime::blocking("read snapshot", move || {
            let mut part = vec![0; part_len];
            file.read_exact_at(&mut part, offset).map(|()| Bytes::from(part))
        })
        .await
        .map_err(store_failed)?;
        let head = pack(&SnapshotPart { id: id.clone(), offset, crc: crc32c::crc32c(&part) })?;
        turn = ask(channel, kind::SNAPSHOT_PART, head, part, timers.snapshot).await?;
    }
}

async fn ask(
    channel: &Channel,
    kind: u16,
    meta: Vec<u8>,
    payload: Bytes,
    deadline: Duration,
) -> Result<SnapshotTurn, RpcError> {
    unpack(&channel.call(kind, meta, payload, deadline).await?.meta)
}

/// The snapshot that is being received; there is at most one. Clones share it.
#[derive(Clone)]
pub(super) struct Receiver {
    machine: Arc<dyn Machine>,
    disk: Arc<dyn Disk>,
    /// Locked only on threads for blocking work, and only for one write at a time.
    incoming: Arc<Mutex<Option<Incoming>>>,
    /// When and why a snapshot last could not be stored.
    failure: Arc<Mutex<Option<(Instant, String)>>>,
    failures: Arc<Failures>,
}

struct Incoming {
    id: String,
    len: u64,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    /// Bytes received so far.
    have: u64,
}

impl Receiver {
    pub(super) fn new(machine: Arc<dyn Machine>, disk: Arc<dyn Disk>) -> Self {
        Self { machine, disk, incoming: Arc::default(), failure: Arc::default(), failures: Arc::default() }
    }

    /// Notes that a message of a transfer has failed.
    pub(super) fn failed(&self, error: &RpcError) {
        let RpcError::StoreFailed { reason } = error else { return };
        if let Some(failures) = self.failures.failed(reason) {
            logs::warn!(%reason, failures, "this server stays behind, because it cannot store the leader's snapshot");
        }
        *self.failure.lock() = Some((runtime::now(), reason.clone()));
    }

    pub(super) fn trouble(&self, own: NodeId) -> Option<Finding> {
        let (_, reason) = self.failure.lock().clone().filter(|(at, _)| at.elapsed() < TOLD_FOR)?;
        Some(
            Finding::new(
                HealthCode::MetaSnapshotFailed,
                format!("metadata server {own} cannot store the leader's snapshot: {reason}"),
                "make room on its disk, or repair that disk: the server then catches up by itself",
            )
            .on([own]),
        )
    }

    /// Tells the sender where to continue with the snapshot that `begin` names. If a different snapshot was
    /// partly received, its file is removed.
    pub(super) async fn begin(&self, begin: SnapshotBegin) -> Result<SnapshotTurn, RpcError> {
        let machine = self.machine.clone();
        let disk = self.disk.clone();
        let incoming = self.incoming.clone();
        runtime::blocking("begin snapshot", move || {
            let mut incoming = incoming.lock();
            if let Some(half) = incoming.as_ref().filter(|half| half.id == begin.id && half.len == begin.len) {
                return Ok(SnapshotTurn::From(half.have));
            }
            if let Some(old) = incoming.take()
                && let Err(e) = disk.unlink(&old.path)
            {
                logs::warn!(path = %old.path.display(), error = %e, "cannot remove a partly received snapshot");
            }
            let path = machine.incoming_path(&begin.id).map_err(store_failed)?;
            let file = disk.create(&path).map_err(store_failed)?;
            logs::info!(snapshot = %begin.id, bytes = begin.len, "receiving a snapshot");
            *incoming = Some(Incoming { id: begin.id, len: begin.len, path, file, have: 0 });
            Ok(SnapshotTurn::From(0))
        })
        .await
    }

    /// Takes one part, and says where the next one begins.
    pub(super) async fn part(&self, part: SnapshotPart, bytes: Bytes) -> Result<SnapshotTurn, RpcError> {
        if crc32c::crc32c(&bytes) != part.crc {
            return Err(RpcError::Refused { reason: "a part of a snapshot fails its checksum".into() });
        }
        let incoming = self.incoming.clone();
        runtime::blocking("write snapshot", move || {
            let mut incoming = incoming.lock();
            let half = incoming.as_mut().filter(|half| half.id == part.id).ok_or_else(unknown)?;
            if part.offset == half.have && bytes.len() as u64 <= half.len - half.have {
                half.file.write_at(&bytes, part.offset).map_err(store_failed)?;
                half.have += bytes.len() as u64;
            }
            Ok(SnapshotTurn::From(half.have))
        })
        .await
    }

    /// Ends the transfer: returns the complete and synced file, to be installed.
    pub(super) async fn end(&self, id: String) -> Result<SnapshotFileRef, RpcError> {
        let machine = self.machine.clone();
        let disk = self.disk.clone();
        let incoming = self.incoming.clone();
        runtime::blocking("sync snapshot", move || {
            let mut incoming = incoming.lock();
            let Some(whole) = incoming.take_if(|half| half.id == id && half.have == half.len) else {
                let path = machine.received(&id)?.ok_or_else(unknown)?;
                let len = disk.open(&path).and_then(|file| file.length()).map_err(store_failed)?;
                return Ok(SnapshotFileRef { id, path, len });
            };
            whole.file.sync().map_err(store_failed)?;
            Ok(SnapshotFileRef { id: whole.id, path: whole.path, len: whole.len })
        })
        .await
        .inspect(|_| *self.failure.lock() = None)
    }

    /// Removes a file that [`Receiver::end`] returned and that was not installed.
    pub(super) async fn dispose(&self, path: PathBuf) {
        let disk = self.disk.clone();
        let removed = runtime::blocking("remove snapshot", move || disk.unlink(&path).map_err(|e| (path, e)));
        if let Err((path, error)) = removed.await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            logs::warn!(path = %path.display(), %error, "cannot remove a snapshot that was not installed");
        }
    }
}

fn unknown() -> RpcError {
    RpcError::Refused { reason: "no such snapshot is being received: begin again".into() }
}

/// A [`StoreError`] is an error of this node's own files.
impl From<StoreError> for RpcError {
    fn from(error: StoreError) -> Self {
        Self::StoreFailed { reason: error.to_string() }
    }
}

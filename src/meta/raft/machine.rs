//! Adapts [`Machine`] to openraft's trait for state machines. It applies entries in batches, answers their
//! proposers, and builds and installs snapshots.
//!
//! Holds: every waiting proposer is answered; an index is announced as applied only after the state shows it;
//! slow disk work runs on threads for blocking work, so snapshots are built while entries are applied. An
//! error stops openraft on this node.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::log::Log;
use super::snapshot_repair::{choose_duplicates, current_or_new};
use super::snapshot_sends::SnapshotSends;
use super::state_hashes::{STEP, StateHashes};
use super::store::entry_id;
use super::types::{
    Commands, LogId, MembersCell, PositionWriter, Replies, SnapshotMeta, StoredMembership, TypeConfig,
    log_index, log_index_of, read_position,
};
use crate::runtime;
use crate::types::LogIndex;
use crate::{Entry, Machine, Room, SnapshotFile, StoreError};

/// Pause before another attempt to build a snapshot for which the disk had no room. Another server on the
/// same disk may be using the room to build its own snapshot.
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// Longest delay of a snapshot for the destager, whose passes are at most five seconds apart under load, and
/// the time between two looks at its progress.
const DESTAGING_PATIENCE: Duration = Duration::from_secs(6);
const DESTAGING_LOOK: Duration = Duration::from_millis(10);
/// Maximum number of bytes of commands applied in one call.
const BATCH_LEN_MAX: usize = 4 << 20;
/// A batch with this many entries or bytes may take milliseconds, far longer than a change of threads.
const LONG_BATCH_COUNT: usize = 64;
const LONG_BATCH_LEN: usize = 128 << 10;

pub(super) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFileRef>;

/// A snapshot file on this node.
#[derive(Clone, Debug)]
pub(super) struct SnapshotFileRef {
    pub(super) id: String,
    pub(super) path: PathBuf,
    pub(super) len: u64,
}

/// Implements openraft's trait for state machines on top of [`Machine`].
pub(super) struct StateMachine {
    machine: Arc<dyn Machine>,
    log: Log,
    writer: PositionWriter,
    applied: watch::Sender<LogIndex>,
    members: MembersCell,
    snapshot_sends: SnapshotSends,
    room: watch::Receiver<Option<Room>>,
    state_hashes: StateHashes,
}

fn stop(error: StoreError) -> io::Error {
    io::Error::other(error.to_string())
}

impl StateMachine {
    /// Whenever the state reaches a new index, the members as of that index go to `members`, and then the
    /// index goes to `applied`. A new snapshot is built only when `snapshot_sends` have ended and `room`
    /// shows enough space.
    pub(super) fn new(
        machine: Arc<dyn Machine>,
        log: Log,
        applied: watch::Sender<LogIndex>,
        members: MembersCell,
        snapshot_sends: SnapshotSends,
        room: watch::Receiver<Option<Room>>,
        state_hashes: StateHashes,
    ) -> Result<Self, StoreError> {
        let position = machine.position();
        let writer = PositionWriter::new(&position, members.clone())?;
        let this = Self { machine, log, writer, applied, members, snapshot_sends, room, state_hashes };
        this.announce(position.index);
        Ok(this)
    }

    /// Announces that the state has reached `index`, the last entry that `writer` has seen.
    fn announce(&self, index: LogIndex) {
        if let Some(last) = self.writer.last() {
            self.state_hashes.note(entry_id(last), self.machine.state_hash());
        }
        self.members.sites().refresh(&*self.machine);
        self.applied.send_replace(index);
        self.log.set_applied(index);
    }

    fn apply_batch(&mut self, batch: &mut Batch) -> Result<(), StoreError> {
        let Batch { entries, responders, len } = std::mem::take(batch);
        let Some(index) = entries.last().map(|entry| entry.position.index) else { return Ok(()) };
        // Apply in this task, not on a thread for blocking work: applying works in memory, and only rarely
        // reads a record from disk. For a lone caller, two switches between threads would cost more than the
        // apply itself. During a long batch, another thread takes over the heartbeats.
        let count = entries.len();
        let apply = || self.machine.apply(&entries);
        let is_long = count >= LONG_BATCH_COUNT || len >= LONG_BATCH_LEN;
        let replies = if is_long { runtime::block_in_place(apply)? } else { apply()? };
        if replies.len() != count {
            return Err(StoreError::new(
                format!("applying {count} entries up to {index}"),
                format!("the state returned {} replies", replies.len()),
            ));
        }
        self.announce(index);
        for (responder, replies) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(Replies(replies));
            }
        }
        Ok(())
    }
}

/// Entries gathered for one call.
#[derive(Default)]
struct Batch {
    entries: Vec<Entry>,
    responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    len: usize,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.entries.last().is_some_and(|last| last.position.index.0.is_multiple_of(STEP))
            || self.len >= BATCH_LEN_MAX
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFileRef;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok(self.writer.current())
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Batch::default();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let position = self.writer.step(&entry).map_err(stop)?;
            let commands = match entry.payload {
                EntryPayload::Normal(Commands::Loaded(commands)) => Some(commands),
                EntryPayload::Normal(Commands::InLog) => {
                    let stored = self.log.read(entry.log_id.index, entry.log_id.index + 1, 0).await?.pop();
                    Some(stored.ok_or_else(|| io::Error::other("a committed entry has left the log"))?.data)
                }
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            };
            batch.len += commands.as_ref().map_or(0, bytes::Bytes::len);
            batch.entries.push(Entry { position, commands });
            batch.responders.push(responder);
            if batch.is_full() {
                self.apply_batch(&mut batch).map_err(stop)?;
            }
        }
        self.apply_batch(&mut batch).map_err(stop)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let machine = self.machine.clone();
        let snapshot_sends = self.snapshot_sends.clone();
        let room = self.room.clone();
        Builder { machine, snapshot_sends, room }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        file: SnapshotFileRef,
    ) -> Result<(), io::Error> {
        let machine = self.machine.clone();
        let path = file.path.clone();
        let install = move || machine.quarantine().and_then(|()| machine.install_snapshot(&path));
        let installed = runtime::blocking("install snapshot", install).await.map_err(stop)?;
        let writer = PositionWriter::new(&installed.position, self.members.clone()).map_err(stop)?;
        let (last, _) = writer.current();
        if last != meta.last_log_id {
            return Err(io::Error::other(format!(
                "snapshot {} ends at entry {}, but entry {} was announced",
                file.path.display(),
                log_index_of(last.as_ref()),
                log_index_of(meta.last_log_id.as_ref())
            )));
        }
        self.writer = writer;
        self.announce(installed.position.index);
        logs::info!(snapshot = %installed.id, index = %installed.position.index, "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let machine = self.machine.clone();
        let purged = self.log.hard().purged.map_or(LogIndex(0), |id| log_index(id.index));
        let find = move || current_or_new(&*machine, purged);
        let file = runtime::blocking("find snapshot", find).await.map_err(stop)?;
        file.map(snapshot).transpose().map_err(stop)
    }
}

fn snapshot(file: SnapshotFile) -> Result<Snapshot, StoreError> {
    let (last_log_id, last_membership) = read_position(&file.position)?;
    Ok(Snapshot {
        meta: SnapshotMeta { last_log_id, last_membership },
        snapshot: SnapshotFileRef { id: file.id, path: file.path, len: file.len },
    })
}

/// Builds one snapshot while entries are applied.
pub(super) struct Builder {
    machine: Arc<dyn Machine>,
    snapshot_sends: SnapshotSends,
    room: watch::Receiver<Option<Room>>,
}

impl Builder {
    /// Waits for the moment at which the state has the fewest bytes of inline writes (decision 0111). On a
    /// nearly full disk it does not wait, because the log grows meanwhile.
    async fn await_destaging(&self) {
        let deadline = runtime::now() + DESTAGING_PATIENCE;
        while runtime::now() < deadline && self.machine.awaits_destaging() && !self.is_disk_low() {
            runtime::sleep(DESTAGING_LOOK).await;
        }
    }

    fn is_disk_low(&self) -> bool {
        let room = *self.room.borrow();
        room.is_some_and(|room| room.is_low(room.reserve))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFileRef;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        self.await_destaging().await;
        self.snapshot_sends.over().await;
        let mut began;
        let file = loop {
            // A snapshot that does not fit would fill the disk and fail, so it waits until there is room.
            let has_room = self.room.wait_for(|room| !room.is_some_and(Room::is_short));
            drop(has_room.await.map_err(|_| io::Error::other("this server stops"))?);
            began = runtime::now();
            let machine = self.machine.clone();
            let build = move || choose_duplicates(&*machine).and_then(|()| machine.build_snapshot());
            match runtime::blocking("build snapshot", build).await {
                Err(error) if error.is_full => {
                    logs::warn!(%error, "the disk has filled up meanwhile: the snapshot is built again when there is room");
                    runtime::sleep(FULL_PAUSE).await;
                }
                built => break built.map_err(stop)?,
            }
        };
        let took_ms = (runtime::now() - began).as_millis();
        logs::info!(snapshot = %file.id, index = %file.position.index, bytes = file.len, took_ms, "snapshot built");
        snapshot(file).map_err(stop)
    }
}

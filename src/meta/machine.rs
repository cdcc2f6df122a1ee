//! The interface between consensus and state: what raft needs of a state machine. It names neither openraft
//! nor sled.
//!
//! `raft` calls `apply` and `install_snapshot` from one task at a time. It may call the other methods from
//! other tasks too. `state` implements the interface.

use std::path::PathBuf;

use bytes::Bytes;

use crate::namespace::Reply;
use crate::runtime::disk;
pub use crate::types::StateHash;
use crate::types::sites::Sites;
use crate::types::{Epoch, LogIndex};

/// The disk or the database of this node failed or is corrupt. If this happens in `apply`, the node stops.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{context}: {reason}")]
pub struct StoreError {
    /// What was being done, and to which file.
    pub context: String,
    /// What happened, and what to do about it.
    pub reason: String,
    /// True if the disk is full: the operation may succeed once there is room.
    pub is_full: bool,
}

impl StoreError {
    /// An error from its context and its reason.
    pub fn new(context: impl Into<String>, reason: impl ToString) -> Self {
        Self { context: context.into(), reason: reason.to_string(), is_full: false }
    }

    /// An error that the disk reported.
    pub fn of_disk(context: impl Into<String>, error: &std::io::Error) -> Self {
        Self { is_full: disk::is_full(error), ..Self::new(context, error) }
    }
}

/// The position of the state in the log. It is stored in the same batch as the records of that index.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// Last log index applied; 0: none yet.
    pub index: LogIndex,
    /// Log id and membership in the encoding of `raft`. The state only stores them. At most 64 KiB.
    pub raft: Bytes,
}

/// A committed log entry on its way into the state.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The position of the state once the entry is applied.
    pub position: Position,
    /// Encoded commands (`Vec<Command>`), or none if the entry only moves the position (blank, membership).
    pub commands: Option<Bytes>,
}

/// A complete, checksummed, durable snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SnapshotFile {
    /// Name unique among the snapshots of this cluster: index and hash.
    pub id: String,
    /// The position of the state in the snapshot.
    pub position: Position,
    /// State hash at that position.
    pub hash: StateHash,
    /// Bytes of the file.
    pub len: u64,
    /// The path of the file on this node.
    pub path: PathBuf,
}

/// Room on the disk of a metadata server, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Size of the filesystem.
    pub total: u64,
    /// Free now.
    pub free: u64,
    /// Space for the next snapshot, and for the growth of the log while it is built.
    pub needed: u64,
    /// The space that is kept free for removing files. A removal uses up space before it frees any, and the
    /// reserve is large enough to remove all files, one after the other. With less free space than this, no
    /// files are made.
    pub reserve: u64,
    /// A number for the disk, the same on all servers that share it; 0 if it is not known.
    pub disk: u64,
}

impl Room {
    /// True if a copy of the state might not fit.
    #[must_use]
    pub const fn is_short(self) -> bool {
        self.free < self.needed
    }

    /// True if the disk is so full that the log should soon be cut. Cutting the log frees the space that
    /// removed files still take up. `reserve` is the sum for all servers that share the disk.
    #[must_use]
    pub const fn is_low(self, reserve: u64) -> bool {
        self.free < reserve.saturating_mul(2)
    }
}

/// The messages that bring a follower to a checkpoint. They depend on what the follower has.
pub trait Difference: Send {
    /// The next message, given the answer to the last one. `None` once the follower has everything.
    fn next(&mut self, answer: &[u8]) -> Result<Option<Bytes>, StoreError>;
}

/// The replicated state machine as consensus sees it. All methods may block on the disk: `raft` calls the
/// slow ones (`build_snapshot`, `install_snapshot`) from a blocking thread.
pub trait Machine: Send + Sync + 'static {
    /// Position of the state in memory.
    fn position(&self) -> Position;

    /// Hash of the state in memory. Servers compare their hashes at equal positions.
    fn state_hash(&self) -> StateHash {
        StateHash::default()
    }

    /// The epoch of the map. `None` while the sites may change without it.
    fn epoch(&self) -> Result<Option<Epoch>, StoreError> {
        Ok(None)
    }

    /// The sites of the cluster, if it has any.
    fn sites(&self) -> Result<Option<Sites>, StoreError> {
        Ok(None)
    }

    /// True if a snapshot was found damaged, and none has been built or installed since.
    fn has_lost_snapshot(&self) -> bool {
        false
    }

    /// Applies entries in order and returns one list of replies for each (empty for entries without
    /// commands). When the call returns, every query sees the changes. The call reads from the disk only
    /// those records that are not in memory. It waits if too many changes have yet to be written to the
    /// database.
    ///
    /// # Errors
    /// When the state can no longer follow the log: the node must stop.
    fn apply(&self, entries: &[Entry]) -> Result<Vec<Vec<Reply>>, StoreError>;

    /// The room on the disk that holds the snapshots.
    ///
    /// # Errors
    /// When the disk does not report it.
    fn room(&self) -> Result<Room, StoreError>;

    /// Deletes files that are kept only for safety. Called while the disk is nearly full.
    fn delete_spare_files(&self) {}

    /// True if a snapshot would now store many bytes of inline writes that are about to leave the state.
    fn awaits_destaging(&self) -> bool {
        false
    }

    /// Builds a snapshot of the state at one log index, while further entries are applied. The snapshot is
    /// durable when this returns. The older snapshots are removed.
    ///
    /// # Errors
    /// When the disk is full or fails: the previous snapshot stays.
    fn build_snapshot(&self) -> Result<SnapshotFile, StoreError>;

    /// The newest durable snapshot. If this process has made or read the file before, the call trusts the
    /// file. Otherwise it reads and verifies the whole file, which takes long. Verifying each time would cost
    /// too much: consensus calls this again and again while a server that needs a snapshot is away.
    ///
    /// # Errors
    /// When the directory cannot be read.
    fn current_snapshot(&self) -> Result<Option<SnapshotFile>, StoreError>;

    /// Reads a whole snapshot and returns whether it is good. A damaged one is quarantined.
    ///
    /// # Errors
    /// When it cannot be read now.
    fn is_whole(&self, snapshot: &std::path::Path) -> Result<bool, StoreError>;

    /// Path of a new file in the snapshot directory, for the parts that arrive from a leader. Files of
    /// earlier transfers are removed when the state is opened.
    ///
    /// # Errors
    /// When the directory cannot be written.
    fn incoming_path(&self, id: &str) -> Result<PathBuf, StoreError>;

    /// Says whether the files of checkpoints must be stored twice, because no leader could replace them.
    fn set_duplicated(&self, _is_duplicated: bool) {}

    /// Verifies files after a failed read, and frees the space of outdated records. Called every few seconds.
    fn tend(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// The messages for sending snapshot `id`. `None` if the file at `path` is to be sent as it is.
    fn difference(
        &self,
        _id: &str,
        _path: &std::path::Path,
    ) -> Result<Option<Box<dyn Difference>>, StoreError> {
        Ok(None)
    }

    /// Answers a message of the leader's [`Difference`]. The state does not change.
    fn receive(&self, id: &str, _message: Bytes) -> Result<Vec<u8>, StoreError> {
        Err(StoreError::new(format!("receiving snapshot {id:?}"), "this state has no checkpoints"))
    }

    /// The file to install, if snapshot `id` has come through [`Machine::receive`].
    fn received(&self, _id: &str) -> Result<Option<PathBuf>, StoreError> {
        Ok(None)
    }

    /// Keeps a copy of the state for an operator, because a leader's snapshot is about to replace it.
    ///
    /// # Errors
    /// When the disk fails, or the state is damaged.
    fn quarantine(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Verifies the received file and replaces the whole state with it, durably. Afterwards,
    /// [`Machine::position`] returns the position of the snapshot.
    ///
    /// # Errors
    /// When the file is damaged (the state stays as it was) or the disk fails.
    fn install_snapshot(&self, received: &std::path::Path) -> Result<SnapshotFile, StoreError>;
}

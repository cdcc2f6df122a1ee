//! Messages of a dump, which is fetched block by block, and the answers to a restore.
//!
//! Carried by `MetaRequest::Dump` and `MetaReply::Dump`, `MetaRequest::Restore` and `MetaReply::Restore`. The
//! steps of a restore are in `types/dump.rs`; `cli/dump` reads and writes the dump file. Holds: new variants
//! go to the end, because their position is their encoding; each refusal says what to do.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{DumpStamp, Timestamp};

/// A request for a dump. All requests for one dump must go to the same server, because only that server has
/// the copy of the state. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DumpRequest {
    /// Make a copy of the whole current state.
    Begin,
    /// Give one block of a copy.
    Block {
        /// Number of the copy.
        dump: u64,
        /// Number of the block, from 0.
        number: u32,
    },
    /// The copy is no longer needed.
    End {
        /// Number of the copy.
        dump: u64,
    },
    /// Like `Begin`, but copies what this server has applied, without asking other servers. It is meant for a
    /// cluster that has lost its majority for good. The most recent changes may be missing.
    BeginAsIs,
}

/// Tells the cluster that a dump was written. The answer is an error unless the cluster retains the blocks of
/// that dump. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// To the server that has the copy `dump`, before [`DumpRequest::End`]. Only a durable dump takes the
    /// place of older ones.
    Written { dump: u64, is_durable: bool },
    /// From that server to the leader; `dump` is the time of the newest command in the dump.
    Ended { dump: Timestamp, is_complete: bool },
}

/// The answers. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DumpReply {
    /// To `Begin`: the copy is made. The server drops the copy after [`DUMP_IDLE_SECS`] without a request for
    /// it.
    Begun {
        /// Number of the copy on this server.
        dump: u64,
        /// Identifies the copied state. If the request was `Begin`, that state has every update that was
        /// acknowledged before the request.
        stamp: DumpStamp,
        /// Number of its blocks.
        block_count: u32,
    },
    /// To `Block`: packed records.
    Block(Bytes),
    /// To `End`.
    Ended,
    /// To `Block`: there is no such copy or block. Begin again.
    Unknown,
    /// To `Begin`: the server has reached its limit of copies that are being read.
    TooMany,
}

/// For a dump, a server makes a copy of its state, and keeps the copy for this many seconds after the last
/// request for it. The time is long, because the dump may go through standard output to a slow reader, and
/// the copy costs only disk space.
pub const DUMP_IDLE_SECS: u64 = 300;

/// Progress of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// The lowest number for new ids after the restore. It is set when the restore is begun for the first
    /// time.
    pub floor: u64,
    /// Number of blocks of the dump that have arrived.
    pub next: u32,
    /// True once the restore has ended.
    pub is_done: bool,
}

/// Why a step of a restore was refused. A refused step changes nothing. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RestoreRefusal {
    /// The cluster is not empty.
    #[error(
        "the cluster is not empty ({what}), and a dump can only be restored into a newly founded cluster; nothing was changed. To replace its \
         contents: stop the metadata servers, move their directories away, start them with empty ones, and restore again"
    )]
    NotEmpty {
        /// A description of the contents of the cluster.
        what: String,
    },
    /// The cluster is being restored from another dump.
    #[error(
        "the cluster is already being restored from another dump (of cluster {}, log index {}, {} records): run `pohmelfs restore` with that \
         file to continue; or stop the metadata servers, and start them with empty directories for this dump",
        .dump.cluster, .dump.index, .dump.tally.records
    )]
    OtherDump {
        /// The dump that is being restored.
        dump: DumpStamp,
    },
    /// No restore is running.
    #[error("the cluster is not being restored, or the restore has ended: see `pohmelfs status`")]
    NotRestoring,
    /// A part that does not follow the previous one, or has an invalid record.
    #[error(
        "part {number} does not follow the {next} parts that have arrived, or has a record that this cluster does not know: run \
         `pohmelfs dump --verify FILE` with the program of the metadata servers, and restore with that program"
    )]
    BadPart {
        /// Number of the part.
        number: u32,
        /// Number of parts that have arrived.
        next: u32,
    },
    /// The final step came before all parts had arrived, or the records are not those of the dump.
    #[error(
        "the {records} records that arrived differ from the {wanted} records of the dump: run `pohmelfs \
         restore` again with the same file; if that does not help, stop the metadata servers, and start \
         them with empty directories"
    )]
    Incomplete {
        /// Number of records that have arrived.
        records: u64,
        /// Number of records in the dump.
        wanted: u64,
    },
    /// A data server in the dump has the id or name of a metadata server.
    #[error(
        "a data server of the dump has the id or the name of a metadata server of this cluster: stop the metadata servers, give them other \
         ids and names and empty directories, and restore again"
    )]
    NodeConflict,
}

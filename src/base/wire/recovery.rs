//! Messages of recovery: reports of data servers, their questions about stored blocks, and orders of
//! operators (decision 0027).
//!
//! `MetaRequest` and `MetaReply` carry these types. Holds: new variants go to the end; every request may be
//! sent twice.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::types::{BlockRef, Capacity, Drain, Epoch, FilesOrder, GroupId, Job, NodeId, StorageClass};

/// What a data server tells the leader about its background work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The data server.
    pub node: NodeId,
    /// Its space.
    pub capacity: Capacity,
    /// Bytes of its blocks; mirrored copies count once.
    pub stored: u64,
    /// The server's newest finished comparison. `None` if it has finished none since it was last away.
    pub compared: Option<Comparison>,
    /// Set only if the server is empty and accepts no new blocks. The value is the epoch of the server's
    /// cluster map.
    pub empty_at: Option<Epoch>,
    /// Its workers.
    pub workers: Vec<Progress>,
}

/// A data server has compared its blocks with the namespace, and has fetched what it could.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The epoch of the server's map when the comparison began.
    pub epoch: Epoch,
    /// The groups that have blocks which this server still lacks.
    pub incomplete: Vec<GroupId>,
}

/// How far a worker of a data server has come in its pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The worker.
    pub name: String,
    /// Number of blocks that the worker still has to handle, as far as it knows.
    pub left_count: u64,
    /// Blocks that are done.
    pub done_count: u64,
    /// Their bytes.
    pub done_len: u64,
    /// Time since the pass began, in milliseconds.
    pub elapsed_ms: u64,
    /// Errors since the server started.
    pub error_count: u64,
    /// The text of the last error; empty if there was none.
    pub last_error: String,
}

/// The leader's answer to a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duties {
    /// The leader waits until the data server has compared its blocks with the namespace. A comparison counts
    /// only if it began with a cluster map of this epoch or a newer one.
    pub compare_at: Epoch,
    /// Maximum number of bytes per second to fetch.
    pub rate_max: u64,
    /// The jobs that are paused.
    pub paused: BTreeSet<Job>,
}

/// Says where a block belongs. The data server that asks has the block in one of its directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Home {
    /// The asking server keeps the block: the server is a member of the block's group, or that group has too
    /// few members.
    Here,
    /// The block belongs on other servers.
    Elsewhere {
        /// The block.
        block: BlockRef,
        /// The stayers of the block's group; for a shard, only the shard's keeper.
        stayers: Vec<NodeId>,
    },
    /// The block has no group yet, and may still be published.
    Pending,
    /// Nothing refers to the block, and nothing ever will.
    Nowhere,
}

/// What an operator wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Move all blocks away from a data server, and then remove it.
    Drain(NodeId, Drain),
    /// Call off the drain of a data server.
    Keep(NodeId),
    /// Change the policy of the cluster. A value that is not given stays unchanged, except that the write
    /// rule is lowered if it exceeds the number of replicas.
    Policy {
        /// Replicas of each block.
        replica_count: Option<u8>,
        /// The write rule.
        durable_min: Option<u8>,
    },
    /// Pause a job: it begins no new work.
    Pause(Job),
    /// Resume a paused job.
    Resume(Job),
    /// Each data server fetches at most this many bytes per second.
    Limit(u64),
    /// Form groups of this storage class, so that the cluster can store blocks in that class.
    Class(StorageClass),
    /// Change how files are stored.
    Files(FilesOrder),
}

/// The leader's answer to an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ordered {
    /// The order is committed; the work goes on in the background.
    Done,
    /// There was nothing to change.
    Already,
    /// The leader still gathers the figures that it needs, or could not commit the order just now. Send the
    /// order again in a moment.
    Later,
    /// Nothing was changed. The text says why, and what to do.
    Refused(String),
}

/// What an operator wants for one directory of a data server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryOrder {
    /// Only report the progress of the drain.
    Look,
    /// Move the directory's blocks to the other directories of the server.
    Drain,
    /// Call off the drain of the directory.
    Keep,
    /// As `Drain`, but the blocks go to the directory at this path, as long as that directory can take them.
    Replace(String),
}

/// How far the drain of a directory is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryDrain {
    /// A drain had been ordered before this request.
    pub was_leaving: bool,
    /// The directory is empty, and the server can start without it.
    pub is_retired: bool,
    /// Number of blocks that are left in the directory.
    pub left_count: u64,
    /// Their bytes.
    pub left_len: u64,
    /// The worker that moves them.
    pub progress: Progress,
}

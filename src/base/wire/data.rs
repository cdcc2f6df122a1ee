//! The requests to data servers, and their answers. `message` exports them.
//!
//! Holds: the position of a variant is its encoding, so new variants go to the end.

use serde::{Deserialize, Serialize};

use super::compose::{Composed, Composition};
use super::disks::{DiskAnswer, DiskOrder};
use super::recovery::{DirectoryDrain, DirectoryOrder};
use super::relay::Relay;
use crate::types::{BlockId, BlockRef, Capacity, Checksum, NodeId};

/// Requests to a data server. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataRequest {
    /// Store the payload as this block. Answered by [`DataReply::Stored`] once the block is durable.
    Put {
        /// The block's id.
        id: BlockId,
        /// Checksum of the payload.
        checksum: Checksum,
    },
    /// Read bytes of a block and verify them. Answered by [`DataReply::Bytes`] with the payload.
    Get {
        /// The block, with its expected length and checksum.
        block: BlockRef,
        /// First byte to read.
        offset: u32,
        /// Number of bytes to read, at least 1, within the block.
        len: u32,
    },
    /// Length and checksum of a block, as its header says. Answered by [`DataReply::Stat`].
    Stat {
        /// The block's id.
        id: BlockId,
    },
    /// Verify whole blocks. Answered by [`DataReply::Verified`].
    Verify {
        /// The blocks with their expected lengths and checksums, at most `BLOCKS_MAX`.
        blocks: Vec<BlockRef>,
        /// True: read every byte, whichever directory has it. False: only check that the block is there with
        /// the right length and checksum. A block fails that check too if it has known damage or is in a
        /// failed directory.
        deep: bool,
    },
    /// The blocks stored on this server, in order. Answered by [`DataReply::List`].
    List {
        /// Only blocks after this one.
        after: Option<BlockId>,
        /// Maximum number of blocks in the answer.
        limit: u32,
    },
    /// Status of this server as JSON, as its HTTP endpoint gives it. Answered by [`DataReply::Status`].
    Status,
    /// Start, call off or look at the drain of one directory. Answered by [`DataReply::Directory`].
    Directory {
        /// Its path on the server.
        path: String,
        /// What to do.
        order: DirectoryOrder,
    },
    /// Go on with metadata that went back. Answered by [`DataReply::StateAccepted`].
    AcceptState,
    /// Hold a chunk of a block in memory: the payload, or else what the data server `from` gives. Answered by
    /// [`DataReply::Held`].
    PutChunk { block: BlockRef, index: u32, from: Option<NodeId> },
    /// Pass a chunk on to another data server. Answered by [`DataReply::Bytes`] with the payload.
    GetChunk { block: BlockRef, index: u32 },
    /// Like `Put`, with the chunks that the server holds in place of a payload.
    Assemble { block: BlockRef },
    /// Make a new block from ranges of others, and store it on its keepers. Answered by
    /// [`DataReply::Composed`].
    Compose(Box<Composition>),
    /// Like `Put`, for a replica or shard that another data server has composed.
    PutComposed { block: BlockRef, may_borrow: bool },
    /// Change the directories of the running server. Answered by [`DataReply::Disk`].
    Disk { path: String, order: DiskOrder },
    /// Like `Put`, on several servers of one site. Answered by [`DataReply::Relayed`].
    Relay(Box<Relay>),
    /// Answered at once by [`DataReply::Pong`], which shows how far away the server is.
    Ping,
    /// Fetch this published block unless it is here, for a neighbour in the same site. Answered by `Stored`.
    Import { block: BlockRef },
    /// Compute a shard of a coded block, for its keeper in the other site. Answered by `Bytes`.
    RebuildShard { block: BlockRef, shard: BlockRef },
    /// Measure something on the server that is asked.
    Probe(super::probe::Probe),
}

/// State of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// The replica has the expected length and checksum.
    Good,
    /// The replica is not there.
    Missing,
    /// The replica is damaged, or differs from what was expected.
    Corrupt,
}

/// Answers of a data server. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataReply {
    /// To `Put`: the block is durable.
    Stored,
    /// To `Get`: the payload holds the bytes.
    Bytes,
    /// To `Stat`: length and checksum; none if the block is not there.
    Stat(Option<(u32, Checksum)>),
    /// To `Verify`, in the order of the request.
    Verified(Vec<ReplicaState>),
    /// To `List`.
    List {
        /// Ids, lengths and checksums, in order of the ids.
        blocks: Vec<(BlockId, u32, Checksum)>,
        /// Current space.
        capacity: Capacity,
    },
    /// To `Status`.
    Status(String),
    /// To `Directory`.
    Directory(DirectoryDrain),
    /// To `AcceptState`: false if the server had seen no newer state.
    StateAccepted(bool),
    /// To `PutChunk`: the chunk is in memory, which promises nothing.
    Held,
    /// To `Compose`.
    Composed(Composed),
    /// To `Disk`.
    Disk(DiskAnswer),
    /// To `Relay`: the keepers on which the block is durable.
    Relayed(Vec<NodeId>),
    /// To `Ping`.
    Pong,
    /// To `Probe`.
    Probed(super::probe::Probed),
}

//! What a data server asks about the history of the metadata (decision 0038).
//!
//! Holds: new variants go to the end; every request may be sent twice.

use serde::{Deserialize, Serialize};

use crate::types::{BlockRef, ClusterId, LogIndex, NodeId};

/// A request of a data server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryRequest {
    /// How far has the state come? Answered by [`HistoryReply::Mark`], after a linearizable read.
    Look(NodeId),
    /// Raises the signature of a data server. Answered by
    /// `MetaReply::Done`, from the leader.
    Sign {
        /// The data server.
        node: NodeId,
        /// A state with a lower signature than this stays unchanged.
        from: u64,
        /// The new signature.
        to: u64,
    },
    /// Which blocks were published lately? Answered by [`HistoryReply::Published`].
    Published {
        /// Only blocks in the groups of this data server.
        node: NodeId,
        /// Only blocks that were published after this log index.
        after: LogIndex,
    },
}

/// The answer to a [`HistoryRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryReply {
    /// To `Look`.
    Mark(Mark),
    /// To `Published`.
    Published {
        /// The blocks. `None` if they are too many, or the server does not remember them all.
        blocks: Option<Vec<BlockRef>>,
        /// The value of `after` for the next request.
        until: LogIndex,
    },
}

/// How far a state has come. Within one cluster, neither number ever falls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The cluster of the state.
    pub cluster: ClusterId,
    /// Its log index.
    pub index: LogIndex,
    /// A number in the state that only the asking data server raises; 0 if that server never has.
    pub signature: u64,
}

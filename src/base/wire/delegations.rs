//! Questions of holders, and the answer to a query that meets delegated inodes (decision 0031).

use serde::{Deserialize, Serialize};

use crate::types::{Claim, Epoch, FsResult, InodeId, LogIndex, QueryReply, Records, SessionId};

/// A question to the leader, which may be repeated. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelegationRequest {
    /// Do mounts write back unless their options say otherwise?
    WritesBack,
    /// Asks for all records of each inode in `inodes` that the session holds. Very large inodes are left out.
    Records {
        /// The holder.
        session: SessionId,
        /// The inodes, at most [`DelegationUpdate::TAKE_MAX`](crate::types::DelegationUpdate::TAKE_MAX).
        inodes: Vec<InodeId>,
        /// If true, the answer also has the cluster-wide records that updates and queries read.
        with_cluster: bool,
    },
}

/// An answer about delegations. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelegationReply {
    /// To `WritesBack`.
    WritesBack(bool),
    /// To `Records`, with the epoch of the cluster map.
    Records(Records, Epoch),
    /// To a query, in place of `Answered`, if it has read delegated inodes and the caller can recall them.
    Met {
        /// The answer. It lacks the changes that the holders have not written back.
        result: FsResult<QueryReply>,
        /// The delegations on the inodes that the query has read, and the claims on the files in the answer.
        claims: Vec<Claim>,
        /// Current epoch of the cluster map.
        epoch: Epoch,
        /// Has the same meaning as `as_of` in `MetaReply::Answered`.
        as_of: Option<LogIndex>,
    },
}

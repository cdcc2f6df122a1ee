//! A claim: the cluster knows that one session may have unpublished writes to a file.
//!
//! Every other session has these writes published before it reads or changes the file (decision 0028).

use serde::{Deserialize, Serialize};

use super::{InodeId, SessionId};

/// One claim. Claims are ordered by their session first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// The session that writes.
    pub session: SessionId,
    /// The client counts its claims, so that a late end of one claim cannot end the next one.
    pub number: u64,
    /// The file.
    pub inode: InodeId,
}

impl Claim {
    /// Most claims in one message or command: one for each entry in a page of a directory.
    pub const BATCH_MAX: usize = 4096;
}

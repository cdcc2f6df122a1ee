//! Keep-alives. With a [`Renewal`], the leader asks about whole ranges of orphans (decision 0073).

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, InodeId, SessionId};

/// Keeps a session alive. If the answer asks whether the session has certain orphans open, the client replies
/// at once with a new keep-alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAlive {
    /// The session to keep.
    pub session: SessionId,
    /// The orphans that the previous answer asked about. The `bool` is true if this session has a handle on
    /// the orphan.
    pub handles: Vec<(InodeId, bool)>,
}

/// A question about many orphans, or its answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanSurvey {
    /// Drawn by each leader, so that it takes no answer to a question of another one.
    pub leader: u64,
    /// The question covers the orphans that the leader has found up to this round.
    pub round: u64,
    /// The first and the last id of each range. The answer has those in which the client may hold an inode.
    pub ranges: Vec<(InodeId, InodeId)>,
}

impl OrphanSurvey {
    /// Most ranges of a survey. They take about as many bytes as the rest of a keep-alive.
    pub const RANGES_MAX: usize = 32;
}

/// A keep-alive of a client that answers surveys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    pub keep_alive: KeepAlive,
    /// The answer to the survey of an earlier reply.
    pub answer: Option<OrphanSurvey>,
    /// An orphan that the client has opened, perhaps after it has denied its range.
    pub opened: Option<InodeId>,
}

/// The reply to a [`Renewal`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// Orphans that the client answers for at once, one by one.
    pub ask: Vec<InodeId>,
    /// The client answers this with its next keep-alive, whenever that is due.
    pub survey: Option<OrphanSurvey>,
    /// True if the orphan in `opened` is being freed.
    pub is_too_late: bool,
    pub epoch: Epoch,
}

//! What a session says about itself, takes over from earlier ones, and suffers from an operator.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{HeldLock, InodeId, Lock, LockKind, LockRange, RequestId, SessionId, Unlock};

/// An update that concerns sessions. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionUpdate {
    /// Introduces the client, and takes over what its earlier sessions have left.
    Resume(Resume),
    /// The client has the answer to its `Resume`, so these lapsed sessions can go.
    Forget(Vec<SessionId>),
    /// Ends a session for good. Its client gets no new one for `barred_ms`.
    Evict { session: SessionId, barred_ms: u64 },
    /// Replaces the list of the fences that stand on the client. Only reports to operators use it.
    Fences(Vec<FencedLock>),
    /// Claims the locks of a file on which the session holds some. Fails if others are in the way.
    ClaimLocks(InodeId),
    /// Ends that claim, and enters the locks that are `held` now. `None`: those from its beginning.
    ReturnLocks { file: InodeId, held: Option<Vec<HeldLock>> },
    /// Says what kind of client has the session. Until then its label decides.
    DeclareKind(SessionKind),
    /// Copies the locks that `unlock` would release to the owner of the same kind with the id `keeper`. The
    /// copies keep out only other sessions, until that owner unlocks them.
    RetainLocks { unlock: Unlock, keeper: u64 },
}

/// What the cluster may expect of the client of a session. Nobody verifies it. New variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionKind {
    /// A command, a gateway, or another program that uses the library.
    Program,
    /// A mount. The sealing of a bucket waits for its report of open files.
    Mount,
    /// A mount whose stored label is that of release 0.1 or 0.2. No program declares this kind.
    MountWithoutFlush,
}

/// A lost lock that programs on a mount have not given up yet. Nobody verifies it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencedLock {
    pub inode: InodeId,
    pub kind: LockKind,
    pub exclusive: bool,
    /// Covers all lost ranges.
    pub range: LockRange,
    /// The holders. Those that keep the fence standing come first.
    pub processes: Vec<u32>,
    /// The user whose processes count as holders, if the mount cannot know them all.
    pub uid: Option<u32>,
}

impl FencedLock {
    /// Maximum number of fences that a client reports. They share one record.
    pub const COUNT_MAX: usize = 64;
    /// Maximum number of processes that a fence names.
    pub const PROCESSES_MAX: usize = 32;

    /// Names the holders for an operator.
    #[must_use]
    pub fn holders(&self) -> String {
        let ids = Vec::from_iter(self.processes.iter().map(u32::to_string)).join(", ");
        let known = match self.processes.len() {
            0 => "the processes that have the file open".to_owned(),
            1 => format!("process {ids}"),
            _ => format!("processes {ids}"),
        };
        match self.uid {
            Some(uid) => format!("{known} (until then, all processes of user {uid} count as holders)"),
            None => known,
        }
    }
}

/// May be sent again, also in a later session: the answer is the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    pub client: ClientInfo,
    /// The last session that the client has used, and then those in which it has tried to resume that one.
    pub earlier: Vec<SessionId>,
    /// The requests of the first earlier session whose replies the client lacks.
    pub unanswered: Vec<RequestId>,
    /// The open files. They count if an earlier session has not lapsed yet.
    pub open: Vec<InodeId>,
}

impl Resume {
    /// Maximum number of earlier sessions.
    pub const EARLIER_MAX: usize = 16;
    /// Maximum number of unanswered requests, whose replies must fit into one record.
    pub const UNANSWERED_MAX: usize = 256;
}

/// What a client says about itself. Nobody verifies it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInfo {
    pub host: String,
    pub pid: u32,
    /// The version of its program.
    pub version: String,
    /// The name in its key; empty without a key.
    pub key_name: String,
    /// True if its open files outlive their session, as those of a mount do.
    pub keeps_files: bool,
}

impl ClientInfo {
    /// Longest text in a field, in bytes.
    pub const TEXT_LEN_MAX: usize = 128;
    /// Maximum number of open files that a keep-alive names, and that a lapsed session keeps.
    pub const FILES_MAX: usize = 1024;
}

/// What a session has taken over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumed {
    /// The files whose locks were taken away. The new session has all other locks.
    pub lost: Vec<InodeId>,
    /// The encoded replies to those unanswered requests that have taken effect. The others never will.
    pub replies: Vec<(RequestId, Bytes)>,
    /// True if an operator has evicted the client.
    pub is_evicted: bool,
}

/// A decision of the leader about sessions. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionStep {
    /// A silent session ends, but keeps its locks, its replies and the open `files` for its client.
    Lapse { session: SessionId, files: Vec<InodeId> },
    /// A client has tested or requested this lock, so the lapsed locks in its way are taken away.
    Tested(Lock),
    /// Lapsed sessions and evictions whose time is over.
    Forget(Vec<SessionId>),
}

impl SessionUpdate {
    /// Maximum number of locks under one claim: enough for some dozen connections to an SQLite database.
    pub const CLAIMED_LOCKS_MAX: usize = 128;

    /// True if no list and no text is too long.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        match self {
            Self::Resume(Resume { client, earlier, unanswered, open }) => {
                let texts = [&client.host, &client.version, &client.key_name];
                texts.iter().all(|text| text.len() <= ClientInfo::TEXT_LEN_MAX)
                    && earlier.len() <= Resume::EARLIER_MAX
                    && unanswered.len() <= Resume::UNANSWERED_MAX
                    && open.len() <= ClientInfo::FILES_MAX
            }
            Self::Forget(sessions) => sessions.len() <= Resume::EARLIER_MAX,
            Self::Evict { .. } | Self::ClaimLocks(_) | Self::RetainLocks { .. } | Self::DeclareKind(_) => {
                true
            }
            Self::ReturnLocks { held, .. } => {
                held.as_ref().is_none_or(|held| held.len() <= Self::CLAIMED_LOCKS_MAX)
            }
            Self::Fences(fences) => {
                fences.len() <= FencedLock::COUNT_MAX
                    && fences.iter().all(|fence| fence.processes.len() <= FencedLock::PROCESSES_MAX)
            }
        }
    }
}

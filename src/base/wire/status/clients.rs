//! Reports on clients and their locks. Paths are percent-encoded; times are seconds since 1970.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::states::{ListedLockState, SessionState};

/// The sessions of all clients: `GET /clients`, `pohmelfs clients`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Clients {
    /// The clock of the server.
    pub at: i64,
    /// The oldest first.
    pub clients: Vec<SessionStatus>,
}

/// One client. The cluster verifies its `key_serial`; the client states its name, host, process and version.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SessionStatus {
    /// The number of its session.
    pub id: u64,
    /// `active`, `lapsed`, `evicting` while an evicted session is still open, or `evicted`.
    #[schema(value_type = String)]
    pub state: SessionState,
    /// Its label, such as the mount point and the host.
    pub name: String,
    /// Its machine.
    pub host: String,
    /// Its process. Absent in the first seconds of a command.
    pub pid: Option<u32>,
    /// The version of its program; empty if `pid` is absent.
    pub version: String,
    /// The name in its key; empty if `pid` is absent.
    pub key: String,
    /// The serial of its key; empty without a key.
    pub key_serial: String,
    /// When the session was opened.
    pub opened: Option<i64>,
    /// After how many milliseconds of silence it lapses.
    pub ttl_ms: u32,
    /// When it has lapsed.
    pub lapsed: Option<i64>,
    /// Until when an evicted client gets no session.
    pub barred_until: Option<i64>,
    /// The files on which it has locks or waits for one.
    pub locked_count: u64,
    /// The removed files that are kept for a lapsed client.
    pub removed_count: u64,
    /// The lost locks whose holders it fences.
    pub fence_count: u64,
    /// The processes to end, so that these fences are lifted.
    pub fenced_pids: Vec<u32>,
}

/// The locks at or below a path: `GET /locks?path=`, `pohmelfs locks`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Locks {
    /// By file; for each file the held locks, the waiting requests in their order, and the lapsed locks.
    /// Fences come before all files.
    pub locks: Vec<LockStatus>,
    /// False if there are too many locks for one answer.
    pub complete: bool,
}

/// One lock, or a request that waits for one.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LockStatus {
    /// A path of the file; absent if it has no name.
    pub path: Option<String>,
    /// Its inode.
    pub inode: u64,
    /// `held`, `waiting`, `lapsed`, or `fenced` for a lost lock that its holders have not given up.
    #[schema(value_type = String)]
    pub state: ListedLockState,
    /// `flock` or `fcntl`.
    pub kind: String,
    /// False for a shared lock.
    pub exclusive: bool,
    /// The first locked byte.
    pub first: u64,
    /// The last locked byte; absent for the end of the file.
    pub last: Option<u64>,
    /// The `id` of its client.
    pub client: u64,
    /// The machine of that client.
    pub host: String,
    /// The name in its key, or else the serial.
    pub key: String,
    /// The process that has asked for the lock, on that machine.
    pub pid: u32,
    /// The processes to end, so that the fence is lifted. `pid` is then the first of them.
    pub fenced_pids: Vec<u32>,
    /// The user whose processes all count as holders of a fenced lock, if the mount cannot know the holders.
    pub fenced_uid: Option<u32>,
}

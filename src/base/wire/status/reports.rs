//! Reports that a metadata server makes on demand, as JSON: activity, history, files, use of space.
//!
//! The page and `pohmelfs top` ask for them by their `Topic`. In names and paths, everything but plain
//! UTF-8 text is percent-encoded.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{AttrStatus, DirectoryStatus, PathStatus, ServerRole, ServerStatus, WorkerStatus};
use crate::types::NodeId;
use crate::wire::measures::DiskLatency;
use crate::wire::traffic::{ClientStatus, Latency, Rates};

/// The current activity of clients and servers: `GET /activity`, `pohmelfs top`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Activity {
    /// When the servers were asked, in seconds since 1970.
    pub at: i64,
    /// The rates of all clients together.
    pub rates: Rates,
    /// The latency over the last few seconds.
    pub latency: Latency,
    /// The clients, the busiest first.
    pub clients: Vec<ClientStatus>,
    /// True if some server has more clients than it lists.
    pub more: bool,
    /// Metadata servers, then data servers.
    pub servers: Vec<ServerActivity>,
    /// The latency of each server that has answered, and of its disks.
    pub latencies: Vec<ServerLatency>,
}

/// What one server does now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ServerActivity {
    /// Its name for people.
    pub name: String,
    /// Its role.
    pub role: ServerRole,
    /// The rates of client requests; absent if the server is silent or starts.
    pub rates: Option<Rates>,
    /// Why there are no rates; else empty.
    pub reason: String,
    /// Its background tasks.
    pub workers: Vec<WorkerStatus>,
    /// Its id; absent if it did not answer.
    #[schema(value_type = Option<u64>)]
    pub node: Option<NodeId>,
    /// The directories of a data server, or the disk of a metadata server, which has an empty path.
    pub disks: Vec<DirectoryStatus>,
}

impl Activity {
    /// The latency of one of the servers, if it has answered.
    #[must_use]
    pub fn latency_of(&self, server: &ServerActivity) -> Option<&ServerLatency> {
        self.latencies.iter().find(|latency| Some(latency.node) == server.node)
    }
}

/// How fast one server and its disks answer now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerLatency {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The latency of its requests over the last few seconds.
    pub requests: Latency,
    /// The directories of a data server.
    pub disks: Vec<DiskLatency>,
}

impl From<&ServerStatus> for ServerLatency {
    fn from(status: &ServerStatus) -> Self {
        let requests = status.traffic.as_ref().map(|traffic| traffic.recent.latency());
        Self { node: status.node, requests: requests.unwrap_or_default(), disks: status.disk_latency.clone() }
    }
}

/// Load and space of the cluster over time: `GET /history`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct History {
    /// The clock of the server, in seconds since 1970.
    pub at: i64,
    /// The last hour, the oldest point first.
    pub hour: Vec<HistoryPoint>,
    /// The last day, in longer steps.
    pub day: Vec<HistoryPoint>,
}

/// One step of the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct HistoryPoint {
    /// The end of the step, in seconds since 1970.
    pub at: i64,
    /// Averages over the step.
    pub rates: Rates,
    /// The latency over all requests of the step.
    pub latency: Latency,
    /// Bytes that extents cover.
    pub used: u64,
    /// Bytes that are still free. A byte counts once, however many replicas it has.
    pub free: u64,
}

/// A file with its blocks, or a page of a directory: `GET /files?path=`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Files {
    /// What the path leads to.
    pub found: PathStatus,
    /// Entries of a directory, in cookie order.
    pub entries: Vec<EntryStatus>,
    /// The value of `after` for the next page; absent on the last page.
    pub next: Option<String>,
}

/// One entry of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EntryStatus {
    /// Its name, percent-encoded where it is not plain text.
    pub name: String,
    /// `file`, `dir`, `symlink`, `fifo`, `socket`, `chardev`, `blockdev`.
    pub kind: String,
    /// Size in bytes.
    pub size: u64,
    /// What `stat` shows.
    pub attr: AttrStatus,
}

/// The use of space below a directory, and the files there that lack replicas: `GET /usage?path=`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Usage {
    /// Everything below the directory. A file with several names counts once.
    pub total: Share,
    /// The largest entries of the directory, each with all that is below it.
    pub entries: Vec<Share>,
    /// The owners with the most bytes, by user id.
    pub owners: Vec<Share>,
    /// Number of files with replicas on data servers that do not answer.
    pub lacking_count: u64,
    /// Some of these files, those with the fewest replicas first.
    pub lacking: Vec<LackingFile>,
    /// False: the tree is too large for one request, and all figures are lower bounds.
    pub complete: bool,
}

/// A part of the used space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Share {
    /// The name of an entry, or a user id.
    pub name: String,
    /// Bytes that extents cover.
    pub used: u64,
    /// Inodes.
    pub inode_count: u64,
}

/// A file with replicas on data servers that do not answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LackingFile {
    /// The lowest number of replicas left among the file's blocks. New replicas count only after their
    /// move has ended.
    pub replica_count: u64,
    /// Its path, percent-encoded where it is not plain text.
    pub path: String,
}

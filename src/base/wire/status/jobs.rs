//! The status of background work: of one server, and of the whole cluster as the leader sees it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::states::WorkState;

/// A background task with its status line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct WorkerStatus {
    /// Its name, unique in its server.
    pub name: String,
    /// What it is doing now, for people.
    pub line: String,
    /// Errors since the start.
    pub error_count: u64,
}

/// The policy of the cluster, and the work that carries it out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RecoveryStatus {
    /// Replicas of each block.
    pub replicas: u8,
    /// Replicas that must be durable before a write is acknowledged.
    pub write_rule: u8,
    /// Maximum number of bytes per second that one data server fetches.
    pub rate_max: u64,
    /// True if no operator has set that limit, so that servers with more than two disks may exceed it.
    #[serde(default)]
    pub rate_is_auto: bool,
    /// Ids of the data servers that are being taken out.
    pub draining: Vec<u64>,
    /// Storage classes that no file uses. The leader looks for them only if it counts blocks anyway, such as
    /// while blocks move or a data server is away.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unused_classes: Vec<String>,
    /// One line for each kind of work.
    pub work: Vec<WorkStatus>,
}

/// One kind of background work: a job of the metadata servers, or the sum over all data servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct WorkStatus {
    /// `repair`, `drain`, `rebalance`, `rewrite`, `catch_up`, `hand_over`, `reclaim`, `scrub` or `shift`;
    /// or a job that cannot be paused, such as `trash`, `schedules` or `retention`.
    pub name: String,
    /// `idle`, `running`, `waiting` or `paused`.
    #[schema(value_type = String)]
    pub state: WorkState,
    /// Blocks that are known to be left.
    pub blocks_left: u64,
    /// Estimate of the bytes that are left.
    pub bytes_left: u64,
    /// Bytes per second.
    pub rate: u64,
    /// Estimate of the time that is left; absent without a rate.
    pub seconds_left: Option<u64>,
    /// What some of the work waits for; empty: nothing.
    pub waits_for: String,
    /// Errors since the servers that do the work started.
    pub error_count: u64,
    /// The last error of the server with the most errors; empty: none.
    pub last_error: String,
}

impl RecoveryStatus {
    /// The line with this name.
    #[must_use]
    pub fn of(&self, name: &str) -> Option<&WorkStatus> {
        self.work.iter().find(|work| work.name == name)
    }
}

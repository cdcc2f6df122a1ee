//! Status: what a server knows about itself and the cluster, as JSON, for people and programs.
//!
//! `meta` and `data` fill in these types and implement [`StatusSource`]; `http` serves them, `cli` prints
//! them, and `MetaRequest::Status` and `DataRequest::Status` carry them as JSON. Holds: old and new programs
//! can read each other's answers (unknown keys are ignored, missing ones have defaults). Not here: gathering
//! and showing the values.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use self::mirrors::MirrorStatus;
use self::sites::SitesStatus;
use self::states::{DiskState, MemberRole, RaftState};
use super::health::Finding;
use super::measures::{DiskLatency, LinkLoss};
use super::message::Kept;
use super::traffic::Traffic;
use crate::types::{ClusterId, LevelRange, NodeId, NodeState};

pub mod clients;
pub mod consumers;
mod findings;
pub mod holdings;
mod jobs;
mod key;
pub mod mirrors;
mod path;
mod reports;
pub mod sites;
mod source;
mod space;
pub mod states;

pub use jobs::{RecoveryStatus, WorkStatus, WorkerStatus};
pub use key::KeyStatus;
pub use path::{AttrStatus, ExtentStatus, PathStatus, ServerAddress, kind_word, percent_encode};
pub use reports::{
    Activity, EntryStatus, Files, History, HistoryPoint, LackingFile, ServerActivity, ServerLatency, Share,
    Usage,
};
pub use source::{StatusError, StatusSource, report_in, report_reply};
pub use space::Disks;
pub use space::{SpaceStatus, TierStatus};

/// The role of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ServerRole {
    /// Holds the namespace.
    #[default]
    Meta,
    /// Holds blocks.
    Data,
}

impl fmt::Display for ServerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Meta => "meta",
            Self::Data => "data",
        })
    }
}

/// What one server says about itself: `GET /status`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ServerStatus {
    /// Version of the program.
    pub version: String,
    /// Format levels that the program knows.
    pub levels: LevelsStatus,
    /// Its role.
    pub role: ServerRole,
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
    /// The cluster it belongs to, 32 hexadecimal digits; absent until it knows its cluster.
    pub cluster: Option<String>,
    /// Milliseconds since it started.
    pub uptime_ms: u64,
    /// True if it can do its work now.
    pub ready: bool,
    /// Why it is not ready and what it waits for; empty if it is ready.
    pub reason: String,
    /// Problems that it has although it runs, each with what to do.
    #[serde(rename = "troubles")]
    pub failed_checks: Vec<HealthCheckStatus>,
    /// Where it serves clients and other servers.
    pub address: String,
    /// Where it serves HTTP.
    pub http: String,
    /// Resident memory of the process, in bytes.
    pub resident_bytes: u64,
    /// Background tasks.
    pub workers: Vec<WorkerStatus>,
    /// The requests of clients; absent while the server starts.
    pub traffic: Option<Traffic>,
    /// Notes for an operator about the keys of the server and of its callers; absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub key_notes: Vec<String>,
    /// The server's own key, and the keys of its callers that expire first; absent without keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<KeyStatus>,
    /// The values that only a metadata server has.
    pub meta: Option<MetaStatus>,
    /// The values that only a data server has.
    pub data: Option<DataStatus>,
    /// Its problems and notes, with their codes.
    pub findings: Vec<Finding>,
    /// The latency of each directory of a data server.
    pub disk_latency: Vec<DiskLatency>,
    /// The loss on the links to other machines.
    pub links: Vec<LinkLoss>,
}

/// A problem of a server that runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct HealthCheckStatus {
    /// The server that reports it.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// What is wrong.
    pub what: String,
    /// What a person can do.
    pub hint: String,
}

impl HealthCheckStatus {
    /// A problem that `node` reports.
    #[must_use]
    pub fn new(node: NodeId, finding: &Finding) -> Self {
        Self { node, what: finding.what.clone(), hint: finding.hint_with_consequences() }
    }
}

/// The format levels that a program knows, both ends included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LevelsStatus {
    /// Oldest.
    pub first: u16,
    /// Newest.
    pub last: u16,
}

impl From<LevelRange> for LevelsStatus {
    fn from(range: LevelRange) -> Self {
        Self { first: range.first.0, last: range.last.0 }
    }
}

/// The program of a server, as named in its hello.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ProgramStatus {
    /// The id of the server.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Version of its program.
    pub version: String,
    /// Format levels that it knows.
    pub levels: LevelsStatus,
}

/// What a metadata server says about its raft and its state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MetaStatus {
    /// Its raft state: `leader`, `follower`, `candidate`, `learner` or `stopped`. A server that is not a full
    /// member shows `blank` (it does not know its part yet), `stranger` (the cluster does not know it),
    /// `joining` (it came with an empty disk and does not vote yet) or `removed`.
    #[schema(value_type = String)]
    pub raft_state: RaftState,
    /// Raft term.
    pub term: u64,
    /// The leader, if known.
    #[schema(value_type = Option<u64>)]
    pub leader: Option<NodeId>,
    /// Index of the last entry in its log.
    pub last_log: u64,
    /// Index up to which entries are committed, as far as it knows.
    pub committed: u64,
    /// Index up to which its state has applied entries.
    pub applied: u64,
    /// Index up to which its log has been purged.
    pub purged: u64,
    /// Last index that its newest snapshot covers; 0: no snapshot yet.
    pub snapshot: u64,
    /// Hash of the state, hexadecimal: equal on all servers at the same index. Empty: not computed.
    pub state_hash: String,
    /// Index of the state that `state_hash` belongs to.
    pub state_hash_at: u64,
    /// Bytes in memory that the database does not hold yet.
    pub overlay_bytes: u64,
    /// Bytes of the cache in front of the database.
    pub cache_bytes: u64,
    /// Bytes of the database on disk.
    pub sled_bytes: u64,
    /// Bytes of its raft log on disk.
    pub log_bytes: u64,
    /// Size of the filesystem that holds the database and the log. Here, in `disk_free` and in `disk_needed`,
    /// 0 means that the value is not known yet.
    pub disk_total: u64,
    /// Free bytes on that filesystem.
    pub disk_free: u64,
    /// Free bytes needed for its next snapshot and for the log meanwhile. With less, the server builds no
    /// snapshot.
    pub disk_needed: u64,
    /// Voters and learners.
    pub members: Vec<MemberStatus>,
    /// Ids of removed metadata servers, as far as its state has applied. They are not used again.
    #[schema(value_type = Vec<u64>)]
    pub removed: Vec<NodeId>,
    /// Live sessions.
    pub session_count: u64,
    /// Inodes.
    pub inode_count: u64,
    /// Epoch of the cluster map.
    pub epoch: u64,
    /// Format level that the cluster works at, as far as this server has applied.
    pub level: u16,
    /// When the cluster got this level: seconds since 1970, a dot, nanoseconds; absent at the first level.
    pub level_since: Option<String>,
    /// Label that operators gave the cluster; empty: none.
    pub label: String,
    /// Programs of the data servers that have connected to this server.
    pub programs: Vec<ProgramStatus>,
    /// Requests answered since the start.
    pub request_count: u64,
    /// Requests per second, over the last few seconds.
    pub request_rate: f64,
    /// On the leader: the newest heartbeat of each data server.
    pub heard: Vec<HeardStatus>,
    /// Free bytes that its disk needs so that files can still be removed. If most servers have less, no files
    /// can be made. 0: not known yet.
    pub disk_reserve: u64,
    /// Servers that run at another address than the cluster has for them.
    pub elsewhere: Vec<ElsewhereStatus>,
    /// Remarks about its configuration.
    pub notes: Vec<String>,
    /// On the leader: problems that data servers report.
    #[serde(rename = "troubles")]
    pub failed_checks: Vec<HealthCheckStatus>,
    /// On the leader: the policy and the background work of the cluster.
    #[serde(rename = "upkeep")]
    pub recovery: Option<RecoveryStatus>,
    /// On the leader: the used part of the table of leases. From 1 on, clients lose their oldest leases.
    pub lease_fill: f64,
}

/// A server that runs at another address than the cluster has for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ElsewhereStatus {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// The address at which it runs.
    pub address: String,
    /// True: another server with the same id answers at the address that the cluster has.
    pub is_double: bool,
}

/// The last heartbeat of a data server, as the leader got it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct HeardStatus {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Requests in flight.
    pub in_flight: u32,
    /// Bytes read per second.
    pub read_rate: u64,
    /// Bytes written per second.
    pub write_rate: u64,
    /// True if, after its last absence, the server has compared its blocks with those that it should hold.
    pub compared: bool,
    /// Blocks known to be missing on the server. The count may be too low until `compared` is true.
    pub lacking: u64,
    /// The replicas that the server keeps only for the grace period after a restore. Absent if no grace
    /// period runs, or if the server has not counted them yet.
    pub kept: Option<KeptStatus>,
    /// The server's space and block count. These are newer than the values in the cluster map, which follows
    /// only large changes.
    pub space: SpaceStatus,
}

/// What a data server keeps only because of the grace period after a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct KeptStatus {
    /// Replicas of blocks that nothing refers to.
    pub replicas: u64,
    /// Bytes of these replicas.
    pub bytes: u64,
}

impl From<Kept> for KeptStatus {
    fn from(kept: Kept) -> Self {
        Self { replicas: kept.block_count, bytes: kept.len }
    }
}

/// The grace period after a restore: blocks from before the restore are kept although nothing refers to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct GraceStatus {
    /// When the restore ended: seconds since 1970.
    pub restored: i64,
    /// When the grace period ends: seconds since 1970.
    pub until: i64,
    /// The replicas that data servers keep only because of the grace period. Sums up the servers that have
    /// counted theirs so far.
    pub kept: KeptStatus,
    /// Number of data servers that have counted those replicas.
    pub looked: u64,
}

/// A member of the raft group, as this server sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MemberStatus {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
    /// Its address.
    pub address: String,
    /// True if it counts in majorities.
    pub voter: bool,
    /// Index up to which its log is known to match the leader's. Only the leader knows it.
    pub matched: Option<u64>,
}

/// What a data server says about its directories and its work.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DataStatus {
    /// Its directories, in the order of the configuration.
    pub directories: Vec<DirectoryStatus>,
    /// How they are used: `spread`, or `mirror` with the number of copies.
    pub mode: String,
    /// Blocks stored, each counted once.
    pub block_count: u64,
    /// Counts since the start.
    pub counters: DataCounters,
    /// Address of the metadata server with which it registered; absent if it has not registered yet.
    pub registered_with: Option<String>,
    /// Its state in the cluster map: `up`, `suspect`, `down`, `draining`, `removed`; absent while unknown.
    pub state: Option<String>,
    /// Requests in flight.
    pub in_flight: u64,
    /// Bytes read per second, over the last few seconds.
    pub read_rate: u64,
    /// Bytes written per second, over the last few seconds.
    pub write_rate: u64,
    /// True if, after its last absence, the server has compared its blocks with those that it should hold.
    pub compared: bool,
    /// Blocks known to be missing on the server. The count may be too low until `compared` is true.
    pub lacking: u64,
    /// The replicas that the server keeps only for the grace period after a restore. Absent if no grace
    /// period runs, or if the server has not counted them yet.
    pub kept: Option<KeptStatus>,
}

/// One directory of a data server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DirectoryStatus {
    /// Its path.
    pub path: String,
    /// `ok`, `ok, draining`, `ok, drained`, `full`, `read-only`, `failed`, `missing` or `silent`; if there is
    /// a reason, it follows after a colon.
    #[schema(value_type = String)]
    pub state: DiskState,
    /// Size of its filesystem, in bytes.
    pub total: u64,
    /// Bytes that new blocks may still take.
    pub free: u64,
    /// Blocks in it.
    pub block_count: u64,
}

/// What a data server has done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DataCounters {
    /// Read requests answered.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Blocks written.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Bad copies found: wrong checksum, length or header.
    pub corrupt: u64,
    /// Bad or missing copies replaced by good ones.
    pub mended: u64,
    /// Blocks deleted because nothing refers to them.
    pub reclaimed: u64,
}

/// Health of the cluster, in one word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Everything works, with full redundancy.
    Ok,
    /// The cluster works, but one more failure may stop something.
    Degraded,
    /// Something that users need does not work.
    #[default]
    Down,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Down => "down",
        })
    }
}

/// A reason why the health is not `ok`, and what to do about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct HealthReason {
    /// How bad it is.
    pub health: Health,
    /// What is wrong.
    pub what: String,
    /// What a person can do.
    pub hint: String,
}

/// The whole cluster: `GET /cluster`, `pohmelfs status`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ClusterStatus {
    /// Its id, 32 hexadecimal digits.
    pub cluster: String,
    /// The worst health among the reasons, or `ok`.
    pub health: Health,
    /// Everything that is wrong, the worst first.
    pub reasons: Vec<HealthReason>,
    /// Label that operators gave the cluster; empty: none.
    pub label: String,
    /// Format level of the cluster.
    pub level: u16,
    /// Newest level that every metadata server knows; absent while one of them does not answer.
    pub level_possible: Option<u16>,
    /// A remark about programs and levels.
    pub level_note: Option<String>,
    /// Epoch of the cluster map.
    pub epoch: u64,
    /// The leader, if there is one.
    #[schema(value_type = Option<u64>)]
    pub leader: Option<NodeId>,
    /// Raft term.
    pub term: u64,
    /// The server that gathered this status.
    pub answered_by: String,
    /// Metadata servers in order of their ids.
    pub meta: Vec<MetaNodeStatus>,
    /// True while the voters are being changed.
    pub is_changing: bool,
    /// Ids of removed metadata servers. They are not used again.
    #[schema(value_type = Vec<u64>)]
    pub removed: Vec<NodeId>,
    /// A warning about the number of voters.
    pub warning: Option<String>,
    /// Data servers in order of their ids.
    pub data: Vec<DataNodeStatus>,
    /// The room of each tier; empty without fast servers.
    pub tiers: Vec<TierStatus>,
    /// Numbers of groups.
    pub groups: GroupTotals,
    /// Sums over the filesystem.
    pub totals: Totals,
    /// After a restore: what is kept, and for how long.
    pub grace: Option<GraceStatus>,
    /// Remarks that need no action at once.
    pub notes: Vec<String>,
    /// The policy and the background work; absent if no leader has reported them.
    #[serde(rename = "upkeep")]
    pub recovery: Option<RecoveryStatus>,
    /// Absent in a cluster without sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<SitesStatus>,
    /// All reasons and notes with their codes, the worst first.
    pub findings: Vec<Finding>,
    /// The ends of mirrors; absent in a cluster without any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<MirrorStatus>,
}

/// A metadata server as the cluster sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MetaNodeStatus {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
    /// Where it serves clients.
    pub address: String,
    /// Where it serves HTTP.
    pub http: String,
    /// False: it did not answer, and the values below are the last known ones or absent.
    pub reachable: bool,
    /// Why it is not reachable or not ready; else empty.
    pub reason: String,
    /// `voter`, `learner`, `leaving` (a voter until a change ends); empty if the asked server is no member.
    #[schema(value_type = String)]
    pub role: MemberRole,
    /// The number of the leader's log entries that this server may lack; absent if no leader answered, or if
    /// the server is silent and this leader has never reached it.
    pub lag: Option<u64>,
    /// Its raft state; empty if it is not reachable.
    #[schema(value_type = String)]
    pub raft_state: RaftState,
    /// Raft term, if known.
    pub term: Option<u64>,
    /// Index of the last entry in its log. If the server is not reachable: the index up to which its log
    /// matched the leader's.
    pub last_log: Option<u64>,
    /// Index up to which its state has applied entries.
    pub applied: Option<u64>,
    /// Last index that its newest snapshot covers.
    pub snapshot: Option<u64>,
    /// Free bytes on its disk.
    pub disk_free: Option<u64>,
    /// Free bytes that its next snapshot needs there.
    pub disk_needed: Option<u64>,
    /// The free bytes that its disk needs so that new files can be made.
    pub disk_reserve: Option<u64>,
    /// Requests per second.
    pub request_rate: Option<f64>,
    /// Resident memory, in bytes.
    pub resident_bytes: Option<u64>,
    /// Version of its program; empty if it is not reachable.
    pub version: String,
    /// Format levels that its program knows.
    pub levels: Option<LevelsStatus>,
}

impl MetaNodeStatus {
    /// True if it counts in majorities.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        matches!(self.role, MemberRole::Voter | MemberRole::Leaving)
    }

    /// True if it is no member any more.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.role == MemberRole::Removed
    }

    /// True if it can vote now. A server with a new disk answers, but has no vote until it has caught up.
    #[must_use]
    pub fn may_vote(&self) -> bool {
        self.reachable && self.is_voter() && !matches!(self.raft_state, RaftState::Joining | RaftState::Blank)
    }
}

/// A data server as the cluster sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DataNodeStatus {
    /// Its id.
    #[schema(value_type = u64)]
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
    /// Where it serves blocks.
    pub address: String,
    /// Where it serves HTTP.
    pub http: String,
    /// Its failure domain.
    pub domain: String,
    /// Its tier.
    pub tier: crate::types::Tier,
    /// `up`, `suspect`, `down`, `draining`, `removed`.
    #[serde(with = "states::node_state")]
    #[schema(value_type = String)]
    pub state: NodeState,
    /// When `state` last changed, in nanoseconds since 1970.
    pub since: i64,
    /// Bytes that it can hold.
    pub total: u64,
    /// Bytes that new blocks may still take.
    pub free: u64,
    /// Blocks stored.
    pub block_count: u64,
    /// Requests in flight at its last heartbeat. This and both rates are 0 while the server is silent.
    pub in_flight: u32,
    /// Bytes read per second at its last heartbeat.
    pub read_rate: u64,
    /// Bytes written per second at its last heartbeat.
    pub write_rate: u64,
    /// True if, after its last absence, the server has compared its blocks with those that it should hold.
    /// Absent while the leader has no heartbeat from the server.
    pub compared: Option<bool>,
    /// Blocks known to be missing on the server at its last heartbeat. The count may be too low until
    /// `compared` is true.
    pub lacking: u64,
    /// Replicas that readers cannot get from the server: those that it lacks and, while it is silent, also
    /// those that it last held. 0 once no group needs the server.
    pub missing: u64,
    /// Version of its program, from its last connection to a metadata server; empty: not known.
    pub version: String,
    /// The replicas that the server keeps only for the grace period after a restore. Absent if no grace
    /// period runs, or if the server has not counted them yet.
    pub kept: Option<KeptStatus>,
}

impl DataNodeStatus {
    /// True if its heartbeats arrive.
    #[must_use]
    pub fn answers(&self) -> bool {
        self.state.answers()
    }

    /// True if it is no member any more.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.state == NodeState::Removed
    }
}

/// Numbers of groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct GroupTotals {
    /// All groups.
    pub count: u64,
    /// Groups whose members are all up.
    pub whole: u64,
    /// Groups with some members up, but not all.
    pub not_whole: u64,
    /// Groups with blocks that cannot be read now: too few of the members that have them are up.
    pub lost: u64,
}

/// Sums over the whole filesystem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Totals {
    /// Bytes that files can use in all. A byte counts once, however many replicas it has.
    pub total: u64,
    /// Bytes that are still free. A byte counts once, however many replicas it has.
    pub free: u64,
    /// Bytes that extents cover.
    pub used: u64,
    /// Inodes.
    pub inode_count: u64,
    /// Live sessions.
    pub session_count: u64,
}

/// A cluster id for JSON; `None` if it is unknown (0).
#[must_use]
pub fn cluster_word(cluster: ClusterId) -> Option<String> {
    (cluster != ClusterId::default()).then(|| cluster.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_versions_read_each_others_status() {
        let newer = r#"{"name":"meta-1","ready":true,"some_future_key":[1,2]}"#;
        let status: ServerStatus = serde_json::from_str(newer).unwrap();
        assert_eq!(status.name, "meta-1");
        assert!(status.ready && status.meta.is_none());
        let back: ServerStatus = serde_json::from_str(&serde_json::to_string(&status).unwrap()).unwrap();
        assert_eq!(back, status);
    }

    #[test]
    fn an_unknown_path_is_404() {
        assert_eq!(StatusError::from(crate::types::FsError::NotFound).http, 404);
        assert_eq!(StatusError::from(crate::types::FsError::Denied).http, 403);
    }
}

//! Reports on quotas, the trash, snapshots and versions. Paths are percent-encoded; times are seconds since
//! 1970.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::mirrors::MirrorStatus;

/// Quotas, the totals of the trash, snapshots, and buckets with versions.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Holdings {
    /// The fullest quotas, at most 1,000.
    pub quotas: Vec<QuotaStatus>,
    /// The number of all quotas.
    pub quota_count: u64,
    /// Files and directories in the trash.
    pub trash_inodes: u64,
    /// Their bytes.
    pub trash_bytes: u64,
    /// Files and directories that the trash has given up because space was short.
    pub trash_given_up: u64,
    /// When that happened last.
    pub trash_gave_way: Option<i64>,
    /// The newest snapshots, at most 1,000.
    pub snapshots: Vec<SnapshotStatus>,
    /// The number of all snapshots.
    pub snapshot_count: u64,
    /// For how many seconds the most overdue scheduled snapshot has been due.
    pub schedule_late: u64,
    /// The inode of each directory with a backup, and the oldest of its times in `backup_targets`.
    pub backups: Vec<(u64, i64)>,
    /// The inode of a directory, the tag of a target, and the time of the last complete backup there, or 0.
    /// The tag is empty for streams that are received, or sent by hand.
    pub backup_targets: Vec<(u64, String, i64)>,
    /// The ends of mirrors, with their names.
    pub mirrors: Vec<MirrorStatus>,
    /// The buckets whose noncurrent versions are largest, at most 1,000.
    pub buckets: Vec<BucketStatus>,
    /// The number of all buckets that keep versions.
    pub bucket_count: u64,
    /// Their noncurrent versions.
    pub noncurrent_versions: u64,
    /// The bytes of those.
    pub noncurrent_bytes: u64,
    /// Their delete markers.
    pub delete_markers: u64,
}

/// One S3 bucket that keeps versions.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BucketStatus {
    /// The path of its directory.
    pub path: String,
    /// `enabled` or `suspended`.
    pub state: String,
    /// True if object lock is enabled.
    pub object_lock: bool,
    /// Its noncurrent versions.
    pub noncurrent_versions: u64,
    /// Their bytes.
    pub noncurrent_bytes: u64,
    /// Its delete markers.
    pub delete_markers: u64,
}

/// One quota.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct QuotaStatus {
    /// `dir`, `user` or `group`.
    pub kind: String,
    /// The number of the inode, the user or the group.
    pub id: u64,
    /// The path of a directory.
    pub path: String,
    /// Bytes in use.
    pub bytes: u64,
    /// Their limit.
    pub bytes_max: Option<u64>,
    /// Inodes in use.
    pub inodes: u64,
    /// Their limit.
    pub inodes_max: Option<u64>,
    /// The used part of the fuller limit: 1 when it is reached.
    pub fill: f64,
}

/// One snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SnapshotStatus {
    /// Its number in the cluster.
    pub number: u64,
    /// The path of its directory.
    pub path: String,
    /// Its name.
    pub name: String,
    /// When it was taken.
    pub at: i64,
    /// True if it is held.
    pub held: bool,
    /// True if a schedule has taken it.
    pub scheduled: bool,
    /// The bytes that were changed or removed between it and the next one.
    pub kept_bytes: u64,
}

/// A page of a directory in a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PastFiles {
    /// The snapshot.
    pub snapshot: SnapshotStatus,
    /// The path within the snapshot.
    pub path: String,
    /// The entries.
    pub entries: Vec<super::EntryStatus>,
    /// The `after` of the next page.
    pub next: Option<String>,
}

/// What was removed below a directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TrashStatus {
    /// The newest removals, at most 1,000. A removed tree is one of them.
    pub removals: Vec<Removal>,
    /// False if there are more, or if only a part of the trash was searched.
    pub complete: bool,
}

/// A removed file or tree.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Removal {
    /// Where it was.
    pub path: String,
    /// Its files and directories, with their older versions.
    pub inodes: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The user who removed it.
    pub by: u32,
    /// When.
    pub removed: i64,
    /// When it will be freed.
    pub expires: i64,
}

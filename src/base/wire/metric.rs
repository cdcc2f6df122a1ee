//! The names of all metrics, each with its kind and help text. Monitoring relies on them, so they are as
//! stable as the protocol.
//!
//! `http` shows them. Holds: a server has no other metric; the name of a counter ends in `_total`; durations
//! are in seconds, sizes in bytes.

/// How the value of a metric changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It only grows.
    Counter,
    /// It goes up and down.
    Gauge,
    /// A distribution of durations in seconds.
    Histogram,
}

/// One metric.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// Its name in Prometheus.
    pub name: &'static str,
    /// How its value changes.
    pub kind: Kind,
    /// Its help text.
    pub help: &'static str,
}

macro_rules! metrics {
    ($($konst:ident = $name:literal, $kind:ident, $help:literal;)*) => {
        $(#[doc = $help] pub const $konst: &str = $name;)*

        /// Every metric there is.
        pub const ALL: &[Metric] = &[$(Metric { name: $name, kind: Kind::$kind, help: $help }),*];
    };
}

metrics! {
    INFO = "pohmelfs_info", Gauge, "Always 1; labels: version, role, node, name, cluster.";
    READY = "pohmelfs_ready", Gauge, "1 if the server can do its work now, else 0.";
    TROUBLES = "pohmelfs_troubles", Gauge, "Number of problems of a running server; /status names them.";
    FINDINGS = "pohmelfs_findings", Gauge, "Number of troubles and notes of this server, for the codes that it has now; labels: code, severity.";
    UPTIME = "pohmelfs_uptime_seconds", Gauge, "Seconds since the server started.";
    RESIDENT = "pohmelfs_resident_bytes", Gauge, "Resident memory of the process.";
    DISK_WRITTEN = "pohmelfs_disk_written_bytes_total", Counter, "Bytes that a server has written to its disks, without what sled and the filesystem add; label: part (log, view, checkpoints, blocks, background, journal, other).";
    WORKER_ERRORS = "pohmelfs_worker_errors_total", Counter, "Errors of a background task; label: worker.";
    HTTP_REQUESTS = "pohmelfs_http_requests_total", Counter, "HTTP requests answered; labels: path, status.";
    REQUEST_SECONDS = "pohmelfs_request_seconds", Histogram, "Time to answer a request of a client; label: kind (query, update, read, write).";
    REQUEST_ERRORS = "pohmelfs_request_errors_total", Counter, "Requests of clients that were refused or failed; label: kind.";
    CLIENTS = "pohmelfs_clients", Gauge, "Connected clients; those with the same name count once.";
    KEY_EXPIRY = "pohmelfs_key_expiry_timestamp_seconds", Gauge, "When a key of the server or of a caller expires, in seconds since 1970; labels: key, role.";
    META_REQUESTS = "pohmelfs_meta_requests_total", Counter, "Requests that a metadata server answered.";
    META_LEADER = "pohmelfs_meta_is_leader", Gauge, "1 on the metadata server that leads, else 0.";
    META_TERM = "pohmelfs_meta_term", Gauge, "Raft term.";
    META_LAST_LOG = "pohmelfs_meta_last_log_index", Gauge, "Index of the last entry in the raft log.";
    META_COMMITTED = "pohmelfs_meta_committed_index", Gauge, "Index up to which entries are committed.";
    META_APPLIED = "pohmelfs_meta_applied_index", Gauge, "Index up to which the state has applied entries.";
    META_SNAPSHOT = "pohmelfs_meta_snapshot_index", Gauge, "Last index that the newest snapshot covers.";
    META_MATCHED = "pohmelfs_meta_matched_index", Gauge, "On the leader: index up to which a member's log matches; label: member.";
    META_OVERLAY = "pohmelfs_meta_overlay_bytes", Gauge, "Bytes of changes in memory that the database does not hold yet.";
    META_CACHE = "pohmelfs_meta_cache_bytes", Gauge, "Bytes of the cache in front of the database.";
    META_SLED = "pohmelfs_meta_sled_bytes", Gauge, "Bytes of the metadata on disk: sled and the tables of the checkpoint.";
    META_LOG = "pohmelfs_meta_log_bytes", Gauge, "Bytes of the raft log on disk.";
    META_DISK_FREE = "pohmelfs_meta_disk_free_bytes", Gauge, "Free bytes on the disk of the database and the log.";
    META_DISK_NEEDED = "pohmelfs_meta_disk_needed_bytes", Gauge, "Free bytes that the metadata disk needs for the next Raft snapshot, and for the log until then.";
    META_DISK_RESERVE = "pohmelfs_meta_disk_reserve_bytes", Gauge, "Free bytes that the metadata disk needs so that files can be created.";
    META_DISK_SIZE = "pohmelfs_meta_disk_size_bytes", Gauge, "Size of the metadata disk.";
    META_SESSIONS = "pohmelfs_meta_sessions", Gauge, "Live sessions.";
    META_LEASE_FILL = "pohmelfs_meta_lease_fill_ratio", Gauge,
        "On the leader: part of the table of leases that is in use. From 1 on, clients lose their oldest leases.";
    META_INODES = "pohmelfs_meta_inodes", Gauge, "Inodes in the namespace.";
    META_STAGED = "pohmelfs_meta_staged_bytes", Gauge, "Bytes of inline writes, in files and snapshots, that wait in the metadata for a block.";
    META_EPOCH = "pohmelfs_meta_map_epoch", Gauge, "Epoch of the cluster map.";
    META_SCANNED = "pohmelfs_meta_scanned_blocks_total", Counter, "Block records that this server has read so that data servers can compare their blocks with the metadata.";
    META_AUDIT_UNREAD = "pohmelfs_meta_audit_unread_bytes", Gauge, "Memory of the events that the slowest audit log has not stored. At 64 MiB, it loses events.";
    META_AUDIT_LAG = "pohmelfs_meta_audit_lag_seconds", Gauge, "Age of the oldest event that an audit log has not stored.";
    DATA_TOTAL = "pohmelfs_data_directory_total_bytes", Gauge, "Size of a directory's filesystem; label: directory.";
    DATA_FREE = "pohmelfs_data_directory_free_bytes", Gauge, "Bytes that new blocks may still take; label: directory.";
    DATA_DIRECTORY_OK = "pohmelfs_data_directory_ok", Gauge, "1 if a directory works, else 0; label: directory.";
    DATA_LATENCY = "pohmelfs_data_directory_latency_seconds", Gauge, "Mean time of a directory's last short calls, or of the wait for it; absent while idle; labels: directory, kind (read, write, short_wait, bulk_wait).";
    DATA_BLOCKS = "pohmelfs_data_blocks", Gauge, "Blocks stored, each counted once.";
    DATA_READS = "pohmelfs_data_reads_total", Counter, "Read requests answered.";
    DATA_READ_BYTES = "pohmelfs_data_read_bytes_total", Counter, "Bytes read.";
    DATA_WRITES = "pohmelfs_data_writes_total", Counter, "Blocks written.";
    DATA_WRITE_BYTES = "pohmelfs_data_write_bytes_total", Counter, "Bytes written.";
    DATA_CORRUPT = "pohmelfs_data_corrupt_total", Counter, "Bad copies of blocks found.";
    DATA_MENDED = "pohmelfs_data_mended_total", Counter, "Bad or missing copies replaced by good ones.";
    DATA_RECLAIMED = "pohmelfs_data_reclaimed_total", Counter, "Blocks deleted because nothing refers to them.";
    DATA_LISTED = "pohmelfs_data_listed_records_total", Counter, "Block records, and hashes over ranges of them, that this server has compared with the metadata.";
    DATA_IN_FLIGHT = "pohmelfs_data_in_flight", Gauge, "Requests in flight.";
    DATA_LACKING = "pohmelfs_data_lacking_blocks", Gauge, "Blocks that this data server is known to lack.";
    DATA_COMPARED = "pohmelfs_data_compared", Gauge, "1 if this data server has compared all its blocks with the metadata since it was last down, else 0.";
    CLUSTER_HEALTH = "pohmelfs_cluster_health", Gauge, "0: ok, 1: degraded, 2: down.";
    CLUSTER_REASONS = "pohmelfs_cluster_health_reasons", Gauge, "Number of reasons for which the health is not ok; label: health.";
    CLUSTER_FINDINGS = "pohmelfs_cluster_findings", Gauge, "Number of health reasons and notes, for every code; labels: code, severity.";
    CLUSTER_HAS_LEADER = "pohmelfs_cluster_has_leader", Gauge, "1 if a majority runs and has a leader, else 0.";
    CLUSTER_VOTERS = "pohmelfs_cluster_voters", Gauge, "Metadata servers that count in majorities.";
    CLUSTER_SPARE_VOTERS = "pohmelfs_cluster_spare_voters", Gauge, "Voters that may still fail; below 0 there is no majority.";
    CLUSTER_CHANGING = "pohmelfs_cluster_members_changing", Gauge, "1 while the voters are being changed, else 0.";
    CLUSTER_LEVEL = "pohmelfs_cluster_format_level", Gauge, "Format level of the cluster.";
    CLUSTER_SERVER_UP = "pohmelfs_cluster_server_up", Gauge, "1 if a server answers, else 0; labels: role, server, node.";
    CLUSTER_LAG = "pohmelfs_cluster_lag_entries", Gauge, "Log entries of the leader that a metadata server lacks; labels: server, node.";
    CLUSTER_DATA_SERVERS = "pohmelfs_cluster_data_servers", Gauge, "Data servers; label: state.";
    CLUSTER_GROUPS = "pohmelfs_cluster_groups", Gauge, "Placement groups; label: state (whole, not_whole, lost).";
    CLUSTER_MISSING = "pohmelfs_cluster_missing_replicas", Gauge, "Replicas that data servers lack, or last held before they fell silent.";
    CLUSTER_SIZE = "pohmelfs_cluster_size_bytes", Gauge, "Bytes that files can use in all; replicas count once.";
    CLUSTER_FREE = "pohmelfs_cluster_free_bytes", Gauge, "Bytes that are still free; replicas count once.";
    CLUSTER_USED = "pohmelfs_cluster_used_bytes", Gauge, "Bytes of data in files, without holes; replicas count once.";
    CLUSTER_KEPT = "pohmelfs_cluster_grace_kept_bytes", Gauge, "Bytes of unreferenced blocks that are kept during the grace period after the restore of a dump.";
    CLUSTER_WORK_BLOCKS = "pohmelfs_cluster_work_left_blocks", Gauge, "Blocks that background work still has to process; label: work.";
    CLUSTER_WORK_BYTES = "pohmelfs_cluster_work_left_bytes", Gauge, "Estimate of the bytes that background work still has to process; label: work.";
    CLUSTER_WORK_RATE = "pohmelfs_cluster_work_bytes_per_second", Gauge, "Rate of background work; label: work.";
    CLUSTER_WORK_STATE = "pohmelfs_cluster_work_state", Gauge, "1 for the state that background work is in, else 0; labels: work, state.";
    CLUSTER_REPLICAS = "pohmelfs_cluster_policy_replicas", Gauge, "Replicas that each block should have.";
    SITES_STATE = "pohmelfs_cluster_sites_state", Gauge, "With sites: 1 for their state, else 0; label: state (in_step, at_risk, only, catching_up, halted, unknown).";
    SITES_ONE_COPY = "pohmelfs_cluster_sites_one_copy_timestamp_seconds", Gauge, "Since when some data is in one site only, in seconds since 1970; absent otherwise.";
    SITES_BYTES_LEFT = "pohmelfs_cluster_sites_left_bytes", Gauge, "While the sites catch up: estimate of the bytes that are left to copy.";
    SITES_SECONDS_LEFT = "pohmelfs_cluster_sites_left_seconds", Gauge, "While the sites catch up: estimate of the time that is left.";
    SITES_SERVER_UP = "pohmelfs_cluster_sites_server_up", Gauge, "With sites: 1 if a server answers, else 0; labels: site (empty for the tie-breaker), role, server, node.";
    QUOTA_FILL = "pohmelfs_quota_fill_ratio", Gauge, "Used part of each of the 1,000 fullest quotas; labels: kind (dir, user, group), id.";
    QUOTA_USED = "pohmelfs_quota_used_bytes", Gauge, "Bytes that count against each of these quotas; labels: kind, id.";
    TRASH_BYTES = "pohmelfs_trash_bytes", Gauge, "Bytes of the files in the trash.";
    TRASH_INODES = "pohmelfs_trash_inodes", Gauge, "Files and directories in the trash.";
    TRASH_GIVEN_UP = "pohmelfs_trash_given_up_total", Counter, "Files and directories that were purged early from the trash because space was short.";
    NONCURRENT_VERSIONS = "pohmelfs_noncurrent_versions", Gauge, "Noncurrent versions of S3 objects.";
    NONCURRENT_BYTES = "pohmelfs_noncurrent_bytes", Gauge, "Bytes of the noncurrent versions, without replicas.";
    DELETE_MARKERS = "pohmelfs_delete_markers", Gauge, "Delete markers in S3 buckets.";
    SNAPSHOTS = "pohmelfs_snapshots", Gauge, "Snapshots of directories.";
    SCHEDULE_LATE = "pohmelfs_snapshot_schedule_late_seconds", Gauge, "For how long the most overdue scheduled snapshot has been due.";
    BACKUP_TIME = "pohmelfs_backup_timestamp_seconds", Gauge, "Time of the last complete backup to a directory's most overdue target; label: inode.";
    BACKUP_TARGET_TIME = "pohmelfs_backup_target_timestamp_seconds", Gauge, "The same for each target, or 0; labels: inode, target (the tag in the names of its snapshots).";
    MIRROR_LAG = "pohmelfs_mirror_lag_seconds", Gauge, "Seconds of changes that the target of a mirror may lack; label: inode.";
    MIRROR_LAG_LIMIT = "pohmelfs_mirror_lag_limit_seconds", Gauge, "The lag beyond which a mirror is late; label: inode.";
    MIRROR_ROLE = "pohmelfs_mirror_role", Gauge, "Always 1; labels: inode, role (source, leaving, handed-over, target, promoting).";
    MIRROR_TROUBLE = "pohmelfs_mirror_trouble", Gauge, "1 if a mirror's last round has failed or lacks files, or a change of roles is not finished, else 0; label: inode.";
    MIRROR_SUPERSEDED = "pohmelfs_mirror_superseded", Gauge, "1 if the source of a mirror is writable although its target was promoted, else 0; label: inode.";
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_follow_the_rules() {
        let names: BTreeSet<_> = ALL.iter().map(|m| m.name).collect();
        assert_eq!(names.len(), ALL.len());
        for metric in ALL {
            assert!(metric.name.starts_with("pohmelfs_"), "{}", metric.name);
            assert_eq!(metric.kind == Kind::Counter, metric.name.ends_with("_total"), "{}", metric.name);
            assert!(metric.help.ends_with('.'), "{}", metric.name);
        }
    }
}

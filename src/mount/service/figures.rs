//! Collects the figures with which a running mount answers a request for its status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::fs::MountFs;
use crate::fuse::Stats;
use crate::runtime::Instant;
use crate::status::{MountStatus, OpStatus};
use crate::types::limits::RateUnit;
use crate::{caches, fuse, runtime, shared_superblock, table};

/// Collects the status of the mount.
pub(super) struct Status {
    pub(super) stats: Arc<Stats>,
    pub(super) fs: MountFs,
    pub(super) dir: String,
    pub(super) device: String,
    pub(super) cluster: Vec<String>,
    pub(super) root: String,
    pub(super) shares: bool,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) memory_max: u64,
    pub(super) since: Instant,
}

impl Status {
    pub(super) fn now(&self) -> MountStatus {
        let stats = self.stats.snapshot();
        let client = self.fs.client();
        let (open_files, open_dirs) = self.fs.open_counts();
        let (cache_bytes, cache_hits, cache_misses) = client.cache_use();
        let records = client.record_use();
        let claims = client.claim_use();
        let written = client.write_back_use();
        let limit = (caches::MEMORY_LIMIT.to_owned(), client.cache_max().to_string());
        let mode = (shared_superblock::WRITE_BACK.to_owned(), shared_superblock::yes(client.writes_back()));
        let notify = shared_superblock::notify_setting(self.fs.inotify().notified_dirs());
        let micros = |d: Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
        let op = |op: &fuse::OpSnapshot| OpStatus {
            name: op.name.to_owned(),
            count: op.count,
            errors: op.errors,
            total_us: micros(op.total),
            p50_us: micros(op.quantile(0.5)),
            p99_us: micros(op.quantile(0.99)),
        };
        let dirs = table::all_of(&self.device).into_iter().map(|entry| entry.dir.display().to_string());
        let dirs: Vec<String> = dirs.collect();
        // Report the directory with which this process started. If that one is unmounted, report another.
        let first = dirs.iter().find(|dir| **dir == self.dir).or(dirs.first()).unwrap_or(&self.dir).clone();
        MountStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            dir: first,
            dirs,
            cluster: self.cluster.clone(),
            cluster_id: client.map().cluster.to_string(),
            root: self.root.clone(),
            shares: self.shares,
            settings: self.settings.clone().into_iter().chain([limit, mode]).chain(notify).collect(),
            session: client.session_id().map_or(0, |s| s.0),
            uptime_s: self.since.elapsed().as_secs(),
            transport: stats.negotiated.map_or_else(String::new, |n| n.transport.name().to_owned()),
            io_len_max: stats.negotiated.map_or(0, |n| n.io_len_max),
            in_flight: stats.in_flight,
            interrupts: stats.interrupts,
            lock_waits_refused: stats.lock_waits_refused,
            open_files: open_files as u64,
            open_dirs: open_dirs as u64,
            dirty_bytes: client.dirty_len() as u64,
            cache_bytes,
            cache_hits,
            cache_misses,
            record_bytes: records.len,
            leases: client.lease_count(),
            record_hits: records.answered,
            record_misses: records.asked,
            record_recalls: records.recalled,
            claims: claims.held,
            claim_recalls: claims.recalled,
            owned_inodes: written.delegated,
            owned_recalls: written.recalled,
            logged_changes: written.changes,
            batches: written.batches,
            unsent_changes: written.unsent,
            unsent_bytes: written.unsent_len,
            lost_changes: client.lost_count(),
            memory_max: self.memory_max,
            resident_bytes: runtime::resident_bytes(),
            ops: stats.ops.iter().map(op).collect(),
            fences: self.fs.fences(),
            limit_bytes_per_second: client.own_rate(RateUnit::Bytes),
            limit_requests_per_second: client.own_rate(RateUnit::Requests),
        }
    }
}

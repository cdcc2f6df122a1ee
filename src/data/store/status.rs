//! What the block store reports about itself, for heartbeats, the status page and metrics.
//!
//! Plain values, taken at one moment. Holds: counters start at 0 when the store opens, and only grow.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Serialize};

/// Whether a directory can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub enum DirectoryState {
    /// Takes reads and writes.
    Healthy,
    /// The system refuses writes to the directory. Its blocks are still read.
    ReadOnly,
    /// A write failed. The directory takes no writes until it passes a new check. Blocks are still read from
    /// it.
    Failed,
    /// The directory belongs to this server, but was not found.
    Missing,
    /// The directory does not answer. It is not used until it answers again.
    Silent,
}

/// One directory of a data server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DirectoryUsage {
    /// The path where the directory is, or was last seen.
    pub path: String,
    /// Whether the directory can be used.
    pub state: DirectoryState,
    /// Why the directory is not healthy.
    pub error: Option<String>,
    /// Size of the directory's filesystem, in bytes.
    pub total: u64,
    /// Bytes that new blocks may still take: free space less the reserve.
    pub free: u64,
    /// Copies of blocks in the directory.
    pub block_count: u64,
    /// Bytes of data in the directory's blocks. The header of each block's file is not counted.
    pub block_bytes: u64,
}

/// Counters since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StoreCounters {
    /// Blocks stored.
    pub put_count: u64,
    /// Bytes of the blocks stored.
    pub put_bytes: u64,
    /// Puts of blocks that were stored already.
    pub put_again_count: u64,
    /// Reads answered.
    pub get_count: u64,
    /// Bytes returned by reads.
    pub get_bytes: u64,
    /// Blocks deleted.
    pub delete_count: u64,
    /// Checks of a block with all its copies, whether or not they found damage.
    pub verify_count: u64,
    /// Damaged copies found.
    pub bad_copy_count: u64,
    /// Damaged or missing copies that were written again from a good copy.
    pub mended_count: u64,
    /// Fsyncs of folders; several puts share one.
    pub directory_sync_count: u64,
}

/// The counters while the store runs.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub put_count: AtomicU64,
    pub put_bytes: AtomicU64,
    pub put_again_count: AtomicU64,
    pub get_count: AtomicU64,
    pub get_bytes: AtomicU64,
    pub delete_count: AtomicU64,
    pub verify_count: AtomicU64,
    pub bad_copy_count: AtomicU64,
    pub mended_count: AtomicU64,
}

/// Adds to a counter. The counters are independent of each other, so relaxed memory ordering is enough.
pub(super) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Relaxed);
}

impl Counters {
    /// The current values; `directory_sync_count` comes from the directories.
    pub(super) fn read(&self, directory_sync_count: u64) -> StoreCounters {
        StoreCounters {
            put_count: self.put_count.load(Relaxed),
            put_bytes: self.put_bytes.load(Relaxed),
            put_again_count: self.put_again_count.load(Relaxed),
            get_count: self.get_count.load(Relaxed),
            get_bytes: self.get_bytes.load(Relaxed),
            delete_count: self.delete_count.load(Relaxed),
            verify_count: self.verify_count.load(Relaxed),
            bad_copy_count: self.bad_copy_count.load(Relaxed),
            mended_count: self.mended_count.load(Relaxed),
            directory_sync_count,
        }
    }
}

//! Tests of the block store: opening, crashes, damage, faults, silence, shared fsyncs, and a random model.

mod bulk_queue;
mod crash;
mod damage;
mod deleting;
mod disk_balancer;
mod faults;
mod group_commit;
mod hot_swap;
mod index_file;
mod io_pool;
mod journal;
mod layouts;
mod local_copies;
mod model;
mod open_blocks;
mod opening;
mod silence;
mod speed;
mod ways;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::{
    BlockStore, CheckedDirectories, Disk, Identity, MemoryDisk, RealDisk, Spread, StoreConfig, StoreError,
};
use crate::types::{BlockId, Checksum, NodeId, SessionId};

impl BlockStore {
    /// Opens the store on the disks of this machine.
    fn open_real(config: StoreConfig, identity: Identity) -> Result<Self, StoreError> {
        Self::open_on(Arc::new(RealDisk), config, identity)
    }

    /// Checks the directories on `disk`, and opens the store.
    pub(crate) fn open_on(
        disk: Arc<dyn Disk>,
        config: StoreConfig,
        identity: Identity,
    ) -> Result<Self, StoreError> {
        let survey = CheckedDirectories::take(&disk, &config, &identity)?;
        Self::open(disk, config, survey)
    }
}

/// Node 3, no cluster yet.
pub(super) const WHO: Identity = Identity { cluster: None, node: Some(NodeId(3)), random: 0x1234 };

pub(super) fn id(session: u64, index: u64) -> BlockId {
    BlockId { session: SessionId(session), index }
}

/// `len` bytes that differ from block to block.
pub(super) fn bytes_of(id: BlockId, len: usize) -> Bytes {
    (0..len).map(|i| ((i * 31 + i / 251) as u64 ^ id.index ^ id.session.0 << 3).to_le_bytes()[0]).collect()
}

/// A disk for tests that make very many calls. No threads are started for it: each call runs in the caller's
/// thread.
pub(super) fn plain_disk() -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::new());
    disk.set_threads(false);
    disk
}

/// Configures the directories `/a`, `/b` and so on.
pub(super) fn config(mode: Spread, count: u8) -> StoreConfig {
    let directories = (0..count).map(|i| PathBuf::from(format!("/{}", char::from(b'a' + i)))).collect();
    StoreConfig { mode, reserve_bytes: 0, create: true, ..StoreConfig::new(directories) }
}

pub(super) fn open(disk: &Arc<MemoryDisk>, config: StoreConfig) -> Result<BlockStore, StoreError> {
    BlockStore::open_on(disk.clone(), config, WHO)
}

pub(super) fn put(store: &BlockStore, id: BlockId, data: &Bytes) -> Result<super::Put, StoreError> {
    store.put(id, Checksum::of(data), data)
}

/// Gives the copy in the first directory the packed layout. Stored large blocks may have it, but no put
/// writes it for them.
fn repack(store: &BlockStore, id: BlockId, data: &Bytes) {
    let parts = std::slice::from_ref(data);
    store.directories[0].write(&super::format::BlockHead::of_parts(id, parts).unwrap(), parts).unwrap();
}

/// The path of the only block file in the data directory `dir`.
pub(super) fn block_file(disk: &MemoryDisk, dir: &str) -> PathBuf {
    let files = disk.files_below(&Path::new(dir).join("blocks"));
    assert_eq!(files.len(), 1, "{files:?}");
    files[0].clone()
}

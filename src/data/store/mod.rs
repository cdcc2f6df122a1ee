//! The block store of a data server: immutable blocks in one or several directories.
//!
//! A put or a get waits for the disk, so the data server calls the store from threads that are allowed to
//! block. Any number of threads may call at once.
//!
//! Holds:
//! - After a successful put, the block is durable: its file was fsynced and renamed, and its folder was
//!   fsynced (`files` lists the steps); or it is in the fsynced `journal`.
//! - Returned bytes were verified against the checksum of each sector they come from.
//! - A block never changes: other bytes under the same id are refused.
//! - With `Copies(n)` each block is kept in n directories; a bad copy is rewritten from a good one.
//! - A directory that fails or does not answer takes no more writes and delays no other directory. It is
//!   taken back when it works again.
//!
//! Files in reading order: `format` (the bytes of a block's file), `files` (write, read, shared fsync),
//! `io_pool`, `quarantine`, `directory`, `identity` and `open` (which server the directories belong to),
//! `index` (which blocks are stored), `recent_reads`, this file (open, adopt, list), `space`, `put`,
//! `delete`, `read` (get, verify, repair), `reattach`, `disk_balancer`, `high_water_mark`. `journal_format`,
//! `journal`, `replay` and `checkpoints` make short blocks cheap, and `index_file`, `listings` and
//! `relisting` a start. `probe` tries writes; `positions` and `hot_swap` change the directories of a running
//! store, and `local_copies` restores missing copies. `runtime::disk` is the interface to a disk.
//! `demand`, `bulk_queue`, `window` and `pieces` share a disk among its users, `disk_times` measures it, and
//! `simulated_queue` stands in for the threads in a simulation.
//! Not here: sockets, which blocks should be stored, and when to scrub.

mod background;
mod bulk_queue;
mod checkpoints;
mod checksums;
mod delete;
mod demand;
mod directory;
mod disk_balancer;
mod disk_parts;
mod disk_times;
mod error;
mod failures;
mod files;
mod format;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod high_water_mark;
mod hot_cache;
mod hot_swap;
mod identity;
mod index;
mod index_file;
mod io_pool;
mod journal;
mod journal_format;
mod listings;
mod local_copies;
mod open;
mod open_blocks;
mod pages;
mod pieces;
mod positions;
mod probe;
mod put;
mod quarantine;
mod read;
mod read_turns;
mod reattach;
mod recent_reads;
mod refusals;
mod relisting;
mod replay;
mod scan;
mod shared_sync;
mod side_files;
mod simulated_queue;
mod space;
mod status;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

pub(crate) use background::ScrubCursor;
pub(crate) use demand::{DiskAccess, DiskUser, SHORT_LEN};
pub(crate) use directory::Outcomes;
pub use disk_balancer::DiskMove;
pub(crate) use disk_parts::metered;
pub use disk_times::{DiskTimes, RecentTime};
pub use error::{CopyFault, StoreError};
pub(crate) use high_water_mark::HighWaterMark;
pub use hot_swap::{directory_owner, has_first_name, is_drained_directory};
pub(crate) use identity::owner_of;
pub use index::INDEX_BYTES_PER_BLOCK;
pub(crate) use open::CheckedDirectories;
pub use read::Verified;
pub(crate) use refusals::Refusals;
pub use space::size_on;
pub use status::{DirectoryState, DirectoryUsage, StoreCounters};

use crate::config::resources;
use crate::runtime;
#[cfg(test)]
use crate::runtime::disk::{CrashKeeps, MemoryDisk};
pub use crate::runtime::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskSpace, RealDisk, Way};
use crate::types::{BlockId, BlockRef, Checksum, ClusterId, NodeId};
use demand::DiskDemand;
use directory::Directory;
use identity::IdentityRecord;
use index::{DirectorySet, Index, IndexedBlock};
use positions::Positions;
use recent_reads::Lately;
use simulated_queue::SimulatedQueue;
use status::Counters;

/// How long [`BlockStore::close`] waits for calls to return, and how often it checks.
const CLOSE_PATIENCE: Duration = Duration::from_secs(1);
const CLOSE_PERIOD: Duration = Duration::from_millis(5);
/// A walk over the blocks of a directory reads this many each time it locks the index.
const WALK_STEP: usize = 1024;

/// How blocks are distributed over the directories of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Spread {
    /// Each block is stored in one directory. The directories get blocks in proportion to their free space.
    #[default]
    Spread,
    /// Each block is stored in this many directories, at least 1. List slow directories, such as remote
    /// mounts, last in the configuration: a read uses the first directory that has the block.
    Copies(u8),
}

impl Spread {
    /// The number of copies of each block.
    #[must_use]
    pub const fn copy_count(self) -> u8 {
        match self {
            Self::Spread => 1,
            Self::Copies(count) => count,
        }
    }
}

/// How to open a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The directories, 1 to 120.
    pub directories: Vec<PathBuf>,
    /// How blocks are distributed over the directories.
    pub mode: Spread,
    /// Bytes that the store leaves free on each filesystem. They are needed by other programs, and by the
    /// store's own renames.
    pub reserve_bytes: u64,
    /// If true, data directories are created at paths that do not exist or are empty. If false, such paths
    /// are refused: an empty directory is often the mount point of a disk that is not mounted.
    pub create: bool,
    /// If true, missing directories of the store are treated as lost for good, and the store forgets them.
    pub forget_missing: bool,
    /// The maximum number of blocks in the store. This bounds the memory of the index, which takes up to
    /// [`INDEX_BYTES_PER_BLOCK`] bytes for each copy.
    pub block_count_max: usize,
    /// Threads for the short calls of each directory. Bulk work has as many.
    pub threads: usize,
    /// The program that is started as the watchdog of each directory (`crate::runtime::disk::Watchdog`). With
    /// `None`, the directory's own threads check that it answers. If the directory then hangs, these threads
    /// hang too, and this process cannot end.
    pub watchdog: Option<PathBuf>,
}

impl StoreConfig {
    /// The default configuration for `directories`: one copy of each block, a reserve of 1 GiB, and as many
    /// blocks as two thirds of the memory hold. With more, the kernel might kill the server at each start.
    #[must_use]
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self {
            directories,
            mode: Spread::Spread,
            reserve_bytes: 1 << 30,
            create: false,
            forget_missing: false,
            block_count_max: resources::share(usize::MAX, INDEX_BYTES_PER_BLOCK as u64 * 3 / 2),
            threads: 8,
            watchdog: None,
        }
    }
}

/// The server that opens the store.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The cluster, if known; directories of another cluster are refused.
    pub cluster: Option<ClusterId>,
    /// The node id, if configured. `None` takes the id from the directories, or draws one for a new store.
    pub node: Option<NodeId>,
    /// 128 random bits, from which the ids of new directories and of a new node are made.
    pub random: u128,
}

/// A block as the store knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StoredBlock {
    /// Which block.
    pub id: BlockId,
    /// Its length, in bytes.
    pub len: u32,
    /// Checksum of the whole block.
    pub checksum: Checksum,
}

impl From<BlockRef> for StoredBlock {
    fn from(BlockRef { id, len, checksum, .. }: BlockRef) -> Self {
        Self { id, len, checksum }
    }
}

/// The outcome of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// The block is durable now.
    Stored,
    /// The block was durable already: the writer has sent it a second time.
    AlreadyStored,
}

/// A directory that belongs to this store, but is missing from the configuration or was not found at its
/// path.
#[derive(Clone, Debug)]
struct Lacking {
    directory: u128,
    path: String,
    reason: String,
}

/// Runs `work` on each of `items`, and returns the results. Works in parallel if the disk allows threads.
fn each_at_once<T: Sync, R: Send>(disk: &dyn Disk, items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    if items.len() < 2 || !disk.has_threads() {
        return items.iter().map(work).collect();
    }
    let work = &work;
    std::thread::scope(|scope| {
        let start = |item| (item, std::thread::Builder::new().spawn_scoped(scope, move || work(item)));
        let threads: Vec<_> = items.iter().map(start).collect();
        let results = threads.into_iter().map(|(item, thread)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            // The process is at its limit of tasks.
            Err(_) => work(item),
        });
        results.collect()
    })
}

/// The block store. The comment at the top of this module describes it.
#[derive(Debug)]
pub struct BlockStore {
    config: StoreConfig,
    disk: Arc<dyn Disk>,
    /// The configured directories, in their order, whether in use or not; then those that were added.
    directories: Positions,
    /// The contents of each directory's identity file, in the order of `directories`. `None` for a directory
    /// that has not been in use yet.
    records: Mutex<Vec<Option<IdentityRecord>>>,
    /// Held while the identity files of the directories are written.
    changing: Mutex<()>,
    /// The directories that are being drained or are retired.
    leaving: Mutex<DirectorySet>,
    /// Maps the index of a leaving directory to the index of its replacement: the directory that gets its
    /// blocks. Has an entry only if the operator named a replacement.
    successors: Mutex<BTreeMap<usize, usize>>,
    /// The directories whose blocks have been entered into the index, as a [`DirectorySet`]. Any other
    /// directory may hold blocks that the index does not know.
    listed: Mutex<DirectorySet>,
    /// Held while a drain begins or ends.
    ordering: Mutex<()>,
    /// Held while a directory is added or removed.
    swapping: Mutex<()>,
    /// The ids of the directories that were given up. A directory that was away then still lists them.
    forgotten: Mutex<HashSet<u128>>,
    /// Held while an index file is compacted.
    compacting: Mutex<()>,
    /// True while directories may have journals in use.
    may_journal: AtomicBool,
    node: NodeId,
    missing: Mutex<Vec<Lacking>>,
    index: Mutex<Index>,
    lately: Mutex<Lately>,
    hot: hot_cache::HotSectors,
    busy: Busy,
    counters: Counters,
    simulated: SimulatedQueue,
}

/// The blocks that a put, delete or repair is working on. Two such operations never work on the same block at
/// the same time.
#[derive(Debug, Default)]
struct Busy {
    blocks: Mutex<HashSet<BlockId>>,
    changed: Condvar,
}

struct BusyGuard<'a>(&'a Busy, BlockId);

impl Busy {
    fn enter(&self, id: BlockId) -> BusyGuard<'_> {
        let mut blocks = self.blocks.lock();
        while !blocks.insert(id) {
            self.changed.wait(&mut blocks);
        }
        BusyGuard(self, id)
    }

    /// Waits for the operations that are running now.
    fn await_running(&self) {
        let running = Vec::from_iter(self.blocks.lock().iter().copied());
        running.into_iter().for_each(|id| drop(self.enter(id)));
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.blocks.lock().remove(&self.1);
        self.0.changed.notify_all();
    }
}

impl BlockStore {
    /// Opens the store on `disk`. Reads no file of a block. This is the first step that changes the
    /// directories.
    ///
    /// # Errors
    /// [`StoreError::Directory`] if a directory cannot be used; the error says what to do.
    /// [`StoreError::Config`] if the configuration is wrong. Any other error is a failure of the disk.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        config: StoreConfig,
        survey: CheckedDirectories,
    ) -> Result<Self, StoreError> {
        let opened = survey.open()?;
        let store = Self {
            index: Mutex::new(Index::new(config.mode.copy_count())),
            simulated: SimulatedQueue::new(config.threads),
            config,
            disk,
            directories: Positions::of(opened.directories),
            records: Mutex::new(opened.records),
            changing: Mutex::new(()),
            leaving: Mutex::new(0),
            successors: Mutex::default(),
            listed: Mutex::new(0),
            ordering: Mutex::new(()),
            swapping: Mutex::new(()),
            forgotten: Mutex::default(),
            compacting: Mutex::new(()),
            may_journal: AtomicBool::new(false),
            node: opened.node,
            missing: Mutex::new(opened.missing),
            lately: Mutex::default(),
            hot: hot_cache::HotSectors::default(),
            busy: Busy::default(),
            counters: Counters::default(),
        };
        let directories = Vec::from_iter(store.directories.iter());
        let scan = |directory: &&Directory| directory.takes_writes().then(|| open::scan(directory));
        for (index, scan) in each_at_once(&*store.disk, &directories, scan).into_iter().enumerate() {
            match scan.map(|blocks| store.read_marker(index).and(blocks)) {
                Some(Ok(blocks)) => {
                    blocks.into_iter().for_each(|block| store.add_copy(index, block));
                    store.note_listed(index);
                }
                Some(Err(error)) => store.directories[index].condemn("scan", &error),
                None => {}
            }
            if store.records.lock()[index].is_some() {
                store.salvage(index);
            }
        }
        if *store.listed.lock() == 0 && store.block_count() == 0 {
            return Err(StoreError::NoDirectory);
        }
        let block_count = store.index.lock().len();
        if store.is_crowded(block_count) {
            // The store can hold more than `block_count_max` blocks: parallel puts may add a few too many,
            // and a crash may bring deleted blocks back. The store still opens, and serves all its blocks.
            logs::warn!(
                blocks = block_count,
                bound = store.config.block_count_max,
                "this data server holds as many blocks as it can, and takes no new ones"
            );
        }
        Ok(store)
    }

    /// Serves the blocks of a directory that takes no writes, unless they are in the index already. Their
    /// names may not be durable, so the copies count as bad, and the blocks get new copies elsewhere.
    fn salvage(&self, index: usize) {
        if self.is_listed(index) {
            return;
        }
        let directory = &self.directories[index];
        let mut failure = None;
        for folder in directory.list() {
            for block in folder.map_err(|error| failure = Some(error)).unwrap_or_default() {
                let _guard = self.busy.enter(block.id);
                self.add_copy(index, block);
            }
        }
        self.index.lock().distrust(index);
        directory.serve_reads();
        match failure {
            None => self.note_listed(index),
            Some(error) => {
                logs::error!(dir = %directory.path.display(), reason = %error, "some folders of a data directory cannot be listed")
            }
        }
    }

    /// Notes a copy of a block that was found in a directory.
    fn add_copy(&self, directory_index: usize, block: StoredBlock) {
        let bit: DirectorySet = 1 << directory_index;
        let directory = &self.directories[directory_index];
        let known = self.index.lock().get(block.id);
        let mut entry = IndexedBlock { len: block.len, checksum: block.checksum, copies: bit, bad: 0 };
        if let Some(known) = known {
            if known.block(block.id) == block {
                entry.copies = known.copies | bit;
                entry.bad = known.bad & !bit;
            } else {
                // Two files have the same block id, but their names give different lengths or checksums. Keep
                // the file that the index already has. Switch to the new file only if its head is intact and
                // no known copy has an intact head.
                logs::error!(block = %block.id, dir = %directory.path.display(),
                    "two files with different lengths or checksums carry the same block id");
                let known_is_whole =
                    || self.holders(known.copies).any(|(_, d)| d.head_is_whole(&known.block(block.id)));
                if known_is_whole() || !directory.head_is_whole(&block) {
                    return;
                }
            }
        }
        self.index.lock().set(block.id, entry);
    }

    /// True if a store that holds `block_count` blocks takes no new ones.
    fn is_crowded(&self, block_count: usize) -> bool {
        block_count >= self.config.block_count_max
    }

    /// How long the caller should sleep before it uses the store, to simulate the latency of a disk. Zero for
    /// real disks; see [`Disk::latency`].
    #[must_use]
    pub fn latency(&self) -> Duration {
        self.disk.latency()
    }

    /// The bytes that each part of the server has written to the directories.
    pub(crate) fn written(&self) -> Vec<(&'static str, u64)> {
        disk_parts::written(&*self.disk)
    }

    /// Waits as long as a simulated disk needs to move `len` bytes for the current user. Call this before the
    /// call that moves them. Returns at once for real disks; see [`Disk::has_speed`].
    pub(crate) async fn simulate(&self, access: DiskAccess, len: u32) {
        if self.disk.has_speed() {
            Box::pin(self.simulated.spend(&*self.disk, DiskDemand::new(access, len))).await;
        }
    }

    /// True if `user` has bulk work at a disk that makes progress.
    pub(crate) fn is_serving(&self, user: DiskUser) -> bool {
        self.simulated.is_serving(user)
            || self.directories.iter().any(|directory| directory.io_pool.is_serving(user))
    }

    /// The recent times of each directory, with its path. Makes no call to a disk.
    #[must_use]
    pub fn disk_times(&self) -> Vec<(PathBuf, DiskTimes)> {
        let times =
            |directory: &Directory| directory.io_pool.times().unwrap_or_else(|| self.simulated.times());
        let present = self.directories.iter().filter(|directory| !directory.is_removed());
        present.map(|directory| (directory.path.clone(), times(directory))).collect()
    }

    /// The data server that the directories belong to.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The cluster that the directories belong to, once it is known.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        let records = self.records.lock();
        let furthest = identity::furthest(records.iter().flatten()).and_then(|record| record.cluster);
        furthest.or_else(|| records.iter().flatten().find_map(|record| record.cluster))
    }

    /// Earlier clusters of the directories, the newest first.
    #[must_use]
    pub fn formerly(&self) -> Vec<ClusterId> {
        let records = self.records.lock();
        let furthest = identity::furthest(records.iter().flatten());
        furthest.map_or_else(Vec::new, |record| record.formerly.iter().rev().copied().collect())
    }

    /// Durably writes `cluster` into the identity file of each directory. The server learns the cluster's id
    /// when it registers with the metadata servers. A file that already has this id is not written again.
    ///
    /// # Errors
    /// If the directories belong to another cluster, or if no directory could be written.
    pub fn adopt(&self, cluster: ClusterId) -> Result<(), StoreError> {
        self.change_records(|record, directory| match record.cluster {
            Some(theirs) if theirs == cluster => Ok(None),
            Some(theirs) => Err(StoreError::Directory {
                dir: directory.path.clone(),
                problem: format!(
                    "belongs to cluster {theirs}; the metadata servers are of cluster {cluster}: correct \
                     their addresses, or give this server empty directories"
                ),
            }),
            None => Ok(Some(IdentityRecord { cluster: Some(cluster), ..record.clone() })),
        })
    }

    /// Durably switches the directories to `cluster`, which was restored from a dump of their present
    /// cluster. An interrupted switch is completed when the store is next opened, or when `move_to` is called
    /// again.
    ///
    /// # Errors
    /// If `cluster` is one of the directories' earlier clusters, or if no directory could be written.
    pub fn move_to(&self, cluster: ClusterId) -> Result<(), StoreError> {
        self.change_records(|record, directory| {
            if record.formerly.contains(&cluster) {
                return Err(StoreError::Directory {
                    dir: directory.path.clone(),
                    problem: format!(
                        "has left cluster {cluster}, and there is no way back: correct the addresses of the \
                        metadata servers"
                    ),
                });
            }
            Ok((record.cluster != Some(cluster)).then(|| record.moved(cluster)))
        })
    }

    /// Passes the identity record of each directory to `change`, and writes the new record if `change`
    /// returns one. Succeeds if at least one directory was written or needed no change. A directory with a
    /// disk error is taken out of use.
    fn change_records(
        &self,
        change: impl Fn(&IdentityRecord, &Directory) -> Result<Option<IdentityRecord>, StoreError>,
    ) -> Result<(), StoreError> {
        let _changing = self.changing.lock();
        // Work on a copy, so that `self.records` is not locked during a write to a slow disk. Other threads
        // need that lock to call `cluster`.
        let records = self.records.lock().clone();
        let mut written = Err(StoreError::NoDirectory);
        for (index, directory) in self.directories.iter().enumerate() {
            let Some(record) = &records[index] else { continue };
            let Some(changed) = change(record, directory)? else {
                written = Ok(());
                continue;
            };
            match directory.write_identity(&changed) {
                Ok(()) => {
                    self.records.lock()[index] = Some(changed);
                    written = Ok(());
                }
                Err(error) => written = written.or(Err(error)),
            }
        }
        written
    }

    /// The directories in the set `copies`, in order.
    fn holders(&self, copies: DirectorySet) -> impl Iterator<Item = (usize, &Directory)> {
        self.directories.iter().enumerate().filter(move |(index, _)| copies & 1 << index != 0)
    }

    /// Up to `limit` blocks after `after`, in the order of their ids.
    #[must_use]
    pub fn list(&self, after: Option<BlockId>, limit: usize) -> Vec<StoredBlock> {
        self.index.lock().list(after, limit)
    }

    /// As [`BlockStore::list`], for the blocks with a copy in one directory.
    pub(crate) fn list_in(&self, directory: usize, after: Option<BlockId>, limit: usize) -> Vec<StoredBlock> {
        self.index.lock().list_in(directory, after, limit)
    }

    /// All blocks of a directory. The caller may change the index meanwhile.
    fn blocks_in(&self, directory: usize) -> impl Iterator<Item = StoredBlock> {
        let next =
            move |step: &Vec<StoredBlock>| Some(self.list_in(directory, Some(step.last()?.id), WALK_STEP));
        std::iter::successors(Some(self.list_in(directory, None, WALK_STEP)), next).flatten()
    }

    /// The most blocks that the store takes.
    pub(crate) const fn block_count_max(&self) -> u64 {
        self.config.block_count_max as u64
    }

    /// The `limit` highest ids: those of the newest sessions.
    pub(crate) fn last_ids(&self, limit: usize) -> Vec<BlockId> {
        self.index.lock().last_ids(limit)
    }

    /// Length and checksum of a block, from the index.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the block is not stored here.
    pub fn stat(&self, id: BlockId) -> Result<StoredBlock, StoreError> {
        self.index.lock().get(id).map(|entry| entry.block(id)).ok_or(StoreError::NotFound(id))
    }

    /// The number of stored blocks. A block with several copies counts once.
    #[must_use]
    pub fn block_count(&self) -> u64 {
        self.index.lock().len() as u64
    }

    /// Looks for directories that have failed since the last call, and returns true if there are any. Marks
    /// the copies in them as bad, so that their blocks get new copies elsewhere. The marked copies are still
    /// served as long as they can be read.
    pub fn distrust_failed(&self) -> bool {
        let mut any = false;
        for (number, directory) in self.directories.iter().enumerate().filter(|(_, d)| d.is_newly_failed()) {
            let blocks = self.index.lock().distrust(number);
            logs::warn!(dir = %directory.path.display(), blocks, "data directory has failed; its blocks need new copies elsewhere");
            any = true;
        }
        any
    }

    /// True if every copy of a block here is known to be damaged, or is in a failed directory: the block
    /// needs another copy.
    #[must_use]
    pub fn is_corrupt(&self, id: BlockId) -> bool {
        self.index.lock().is_corrupt(id)
    }

    /// Up to `limit` blocks that have no good copy here. They must be fetched from another data server.
    #[must_use]
    pub fn corrupt(&self, limit: usize) -> Vec<BlockId> {
        self.index.lock().corrupt(limit)
    }

    /// Waits a moment for running disk calls. Then refuses all further calls, and releases the locks of all
    /// directories. Returns the directories in which a call still hangs. The process cannot end while a call
    /// hangs, not even by a signal.
    pub fn close(&self) -> Vec<PathBuf> {
        let is_busy = |directory: &&Directory| directory.running_count() > 0;
        let began = runtime::now();
        while self.directories.iter().any(|d| is_busy(&d)) && began.elapsed() < CLOSE_PATIENCE {
            std::thread::sleep(CLOSE_PERIOD);
        }
        let hanging = self.directories.iter().filter(is_busy).map(|d| d.path.clone()).collect();
        self.directories.iter().for_each(Directory::close);
        hanging
    }

    /// What was done since the store was opened.
    #[must_use]
    pub fn counters(&self) -> StoreCounters {
        self.counters.read(self.directories.iter().map(Directory::sync_count).sum())
    }
}

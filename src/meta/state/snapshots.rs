//! The directory of snapshot files: their names and order, which are kept, and what is removed.
//!
//! Holds: a file called `<index>-<hash>.snap` was complete and durable when it got that name. Temporary files
//! that a crash has left are removed when the directory is opened. Only the newest snapshot is
//! kept: a checkpoint shares its tables with the older one. A directory stored below format level 6 has two.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::checkpoint::CheckpointListing;
use super::record::StateStamp;
use super::snapshot::{SnapshotFault, verify, verify_checksums};
use crate::runtime::disk::Disk;
use crate::types::LogIndex;
use crate::{Room, SnapshotFile, StoreError};

/// The log grows while a copy of the state is written. For that growth, the server keeps this many bytes
/// free, plus the length of the copy: a larger copy takes longer to write, so the log grows more.
const LOG_ROOM: u64 = 16 << 20;
/// When users remove all files of the filesystem, the view grows at first. For that growth, the server keeps
/// this many bytes free, plus an eighth of the view's length.
const VIEW_ROOM: u64 = 32 << 20;
const SUFFIX: &str = ".snap";
/// A damaged snapshot is renamed with this suffix instead of deleted, so that people can look for the cause.
const DAMAGED: &str = ".damaged";
const TEMPORARY: &str = ".tmp";

/// The snapshot directory of one state.
pub(super) struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The newest snapshot that this process has made or read whole.
    known: Mutex<Option<SnapshotFile>>,
    /// Counts the snapshots that arrive. Each gets a file of its own, because the installation of the
    /// previous snapshot may still be under way.
    incoming: AtomicU64,
    /// True if a snapshot was quarantined, and none has been added since.
    has_lost: AtomicBool,
    /// Held while files are replaced, and from listing them to opening one.
    names: Mutex<()>,
}

impl Snapshots {
    /// Makes the directory if it is missing, and removes what a crash left in it.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, StoreError> {
        let failed = |e: std::io::Error| StoreError::new(format!("opening {}", dir.display()), e);
        disk.make_dirs(&dir).map_err(failed)?;
        for entry in disk.list(&dir).map_err(failed)? {
            if entry.name.to_string_lossy().ends_with(TEMPORARY) {
                disk.unlink(&dir.join(entry.name)).map_err(failed)?;
            }
        }
        // An earlier process may have ended before it synced the name of its newest snapshot.
        disk.sync_dir(&dir).map_err(failed)?;
        Ok(Self::at(disk, dir))
    }

    /// The snapshots in `dir` as they are. The directory need not exist.
    pub(super) fn at(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self {
            disk,
            dir,
            known: Mutex::default(),
            incoming: AtomicU64::new(0),
            has_lost: AtomicBool::new(false),
            names: Mutex::default(),
        }
    }

    pub(super) fn has_lost(&self) -> bool {
        self.has_lost.load(Ordering::Relaxed)
    }

    /// The id of the snapshot of a state. Ids sort by log index.
    pub(super) fn id(stamp: &StateStamp) -> String {
        format!("{:020}-{}", stamp.position.index.0, stamp.tally.hash)
    }

    /// Returns three amounts of disk space: what is free, what the next snapshot needs, and what the server
    /// needs so that users can remove all their files. The next snapshot is assumed to write about
    /// `newest`, but no longer than `records_len`, the most that the records take now. `view_len` is the
    /// size of the view in bytes. If the records have gained `growth` bytes, the next snapshot will raise all
    /// needs, and the reserve has to cover that beforehand.
    ///
    /// When users remove files, the disk gets fuller at first: the log grows, and the view writes the changed
    /// records anew. Space is freed only after the next snapshot, which lacks those files and allows the log
    /// to be cut. sled's own files do not shrink; sled reuses the space in them.
    pub(super) fn room(
        &self,
        newest: u64,
        view_len: u64,
        records_len: u64,
        growth: u64,
    ) -> Result<Room, StoreError> {
        let failed =
            |e: std::io::Error| StoreError::new(format!("looking for room in {}", self.dir.display()), e);
        let space = self.disk.space(&self.dir).map_err(failed)?;
        let needed_after = |len: u64| len.min(records_len) * 5 / 2 + LOG_ROOM.min(space.total / 16);
        let needed = needed_after(newest);
        let reserve = needed_after(newest + growth) + view_len / 8 + VIEW_ROOM.min(space.total / 16);
        let disk = match space.device {
            0 => 0,
            device => xxhash_rust::xxh3::xxh3_64_with_seed(self.disk.boot_id().as_bytes(), device),
        };
        Ok(Room { total: space.total, free: space.free, needed, reserve, disk })
    }

    /// Path of a snapshot that is being built.
    pub(super) fn building_path(&self, id: &str) -> PathBuf {
        self.dir.join(format!("building-{id}{TEMPORARY}"))
    }

    /// Bytes of the newest file.
    pub(super) fn newest_len(&self) -> Result<u64, StoreError> {
        let _names = self.names.lock();
        self.files()?.first().map_or(Ok(0), |path| self.len_of(path))
    }

    fn len_of(&self, path: &Path) -> Result<u64, StoreError> {
        let len = self.disk.open(path).and_then(|file| file.length());
        len.map_err(|e| StoreError::new(format!("reading {}", path.display()), e))
    }

    /// The tables of all whole checkpoints, including one that is about to be installed.
    pub(super) fn table_ids(&self) -> Result<BTreeSet<u64>, StoreError> {
        let mut ids = BTreeSet::new();
        for path in self.files()?.into_iter().chain(self.named(TEMPORARY)?) {
            match CheckpointListing::read(&*self.disk, &path) {
                Ok(listing) => ids.extend(listing.iter().flat_map(CheckpointListing::ids)),
                Err(SnapshotFault::Damaged(_)) => {}
                Err(SnapshotFault::Io(e)) if e.kind() == ErrorKind::NotFound => {}
                Err(fault) => self.quarantine(&path, fault)?,
            }
        }
        Ok(ids)
    }

    /// The checkpoint that was quarantined, if its own file is whole.
    pub(super) fn damaged_checkpoint(&self) -> Result<Option<CheckpointListing>, StoreError> {
        Ok(self.named(DAMAGED)?.iter().find_map(|path| CheckpointListing::read(&*self.disk, path).ok()?))
    }

    /// Compares the checksums of one file, but not those of a checkpoint's tables.
    fn stamp_in(&self, path: &Path) -> Result<StateStamp, SnapshotFault> {
        CheckpointListing::read(&*self.disk, path)?
            .map_or_else(|| verify_checksums(&*self.disk, path), |listing| Ok(listing.stamp))
    }

    /// Path of a snapshot that is arriving. `id` becomes part of the file name and comes from another node.
    /// So it is checked: the path must not lead into another directory.
    pub(super) fn incoming_path(&self, id: &str) -> Result<PathBuf, StoreError> {
        if id.is_empty() || id.len() > 64 || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            return Err(StoreError::new(
                format!("receiving snapshot {id:?}"),
                "this is not the id of a snapshot",
            ));
        }
        let number = self.incoming.fetch_add(1, Ordering::Relaxed);
        Ok(self.dir.join(format!("incoming-{number}-{id}{TEMPORARY}")))
    }

    /// Renames the complete and durable file `from` to its final name as a snapshot. Removes the older ones.
    pub(super) fn adopt(&self, from: &Path, stamp: &StateStamp) -> Result<SnapshotFile, StoreError> {
        let path = self.dir.join(Self::id(stamp) + SUFFIX);
        let failed = |e: std::io::Error| StoreError::of_disk(format!("naming {}", path.display()), &e);
        let _names = self.names.lock();
        if from != path {
            self.disk.rename(from, &path).map_err(failed)?;
            self.disk.sync_parent(&path).map_err(failed)?;
        }
        let file = self.describe(&path, stamp)?;
        *self.known.lock() = Some(file.clone());
        self.has_lost.store(false, Ordering::Relaxed);
        for old in self.files()?.into_iter().skip(1).filter(|old| *old != path) {
            self.disk.unlink(&old).map_err(|e| StoreError::new(format!("removing {}", old.display()), e))?;
        }
        Ok(file)
    }

    /// Removes the older of two stored snapshots, if the newest is known to be whole.
    pub(super) fn keep_newest(&self) -> Result<(), StoreError> {
        let _names = self.names.lock();
        let known = self.known.lock().as_ref().map(|known| known.path.clone());
        let files = self.files()?;
        if files.first() == known.as_ref() {
            for old in files.iter().skip(1) {
                logs::info!(path = %old.display(), "the disk is nearly full: an older snapshot is removed");
                self.disk
                    .unlink(old)
                    .map_err(|e| StoreError::new(format!("removing {}", old.display()), e))?;
            }
        }
        Ok(())
    }

    fn describe(&self, path: &Path, stamp: &StateStamp) -> Result<SnapshotFile, StoreError> {
        let len = self.len_of(path)?;
        Ok(SnapshotFile {
            id: Self::id(stamp),
            position: stamp.position.clone(),
            hash: stamp.tally.hash,
            len,
            path: path.to_owned(),
        })
    }

    /// Paths of the snapshots, newest first.
    pub(super) fn files(&self) -> Result<Vec<PathBuf>, StoreError> {
        let mut paths = self.named(SUFFIX)?;
        paths.sort_by(|a, b| b.cmp(a));
        Ok(paths)
    }

    fn named(&self, suffix: &str) -> Result<Vec<PathBuf>, StoreError> {
        let failed = |e: std::io::Error| StoreError::new(format!("reading {}", self.dir.display()), e);
        let mut paths = Vec::new();
        let entries = match self.disk.list(&self.dir) {
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(failed)?,
        };
        for entry in entries {
            if entry.name.to_string_lossy().ends_with(suffix) {
                paths.push(self.dir.join(entry.name));
            }
        }
        Ok(paths)
    }

    /// The newest snapshot that verifies. Verifying reads the whole file, unless this process has done so
    /// before. Damaged snapshots are quarantined.
    pub(super) fn newest(&self) -> Result<Option<SnapshotFile>, StoreError> {
        let _names = self.names.lock();
        for path in self.files()? {
            let known = self.known.lock().clone();
            if let Some(known) = known.filter(|known| known.path == path) {
                return Ok(Some(known));
            }
            match self.stamp_in(&path) {
                Ok(stamp) => {
                    let file = self.describe(&path, &stamp)?;
                    *self.known.lock() = Some(file.clone());
                    return Ok(Some(file));
                }
                // Another thread was about to send this snapshot, found it damaged, and quarantined it.
                Err(SnapshotFault::Io(e)) if e.kind() == ErrorKind::NotFound => {}
                Err(fault) => self.quarantine(&path, fault)?,
            }
        }
        Ok(None)
    }

    /// Reads a snapshot whole. If it is damaged, quarantines it.
    pub(super) fn is_whole(&self, path: &Path) -> Result<bool, StoreError> {
        let listing = CheckpointListing::read(&*self.disk, path);
        match listing
            .and_then(|found| if found.is_some() { Ok(()) } else { verify(&*self.disk, path).map(drop) })
        {
            Ok(()) => Ok(true),
            Err(fault) => self.quarantine(path, fault).map(|()| false),
        }
    }

    /// Paths of the snapshots whose names claim a later log index than `index`, newest first.
    pub(super) fn after(&self, index: LogIndex) -> Result<Vec<PathBuf>, StoreError> {
        let claimed = |path: &Path| path.file_name()?.to_str()?.split_once('-')?.0.parse().ok().map(LogIndex);
        Ok(self.files()?.into_iter().filter(|path| claimed(path) > Some(index)).collect())
    }

    /// Quarantines a snapshot that is damaged, or that cannot be read a second time either. After any other
    /// I/O error the file stays, and the error is returned.
    pub(super) fn quarantine(&self, path: &Path, fault: SnapshotFault) -> Result<(), StoreError> {
        let fails_again = || self.stamp_in(path).is_err_and(|again| again.is_of_file());
        let reason = match fault {
            SnapshotFault::Damaged(reason) => reason,
            fault if fault.is_of_file() && fails_again() => format!("it cannot be read: {fault}"),
            fault => return Err(fault.into_error("reading", path)),
        };
        logs::error!(path = %path.display(), reason, "a snapshot is damaged: it is quarantined and replaced");
        let failed = |e: std::io::Error| StoreError::new(format!("quarantining {}", path.display()), e);
        // Keep only the newest damaged file: one is enough for diagnosis, and recurring damage must not fill
        // the disk.
        for earlier in self.named(DAMAGED)? {
            self.disk.unlink(&earlier).map_err(failed)?;
        }
        let mut damaged = path.as_os_str().to_owned();
        damaged.push(DAMAGED);
        match self.disk.rename(path, Path::new(&damaged)) {
            // Two threads have found the damage at the same time.
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            renamed => renamed.map_err(failed)?,
        }
        self.has_lost.store(true, Ordering::Relaxed);
        self.known.lock().take_if(|known| known.path == path);
        self.disk.sync_parent(path).map_err(failed)
    }
}

//! Keeps the index file of a directory up to date, so that a start need not list its folders (decision 0066).
//!
//! `files` makes each change of a name through [`Listings::change`], which reads the folder's stamp
//! ([`Disk::stamp`]) before and after. If the first differs from the last known one, another program has
//! changed the folder, and `relisting` lists it again.
//!
//! Holds: a saved listing is used only while its folder has the saved stamp, and then equals what the
//! filesystem would list. No put or delete waits for the file, and its errors only slow the next start down.
//! Not here: the bytes (`index_file`).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;

use super::StoredBlock;
use super::format::{BLOCKS, FANOUT_COUNT, fanout_name, parse_name};
use super::index_file::{FILE, FolderListing, IndexChange, IndexLog, NAME_LEN, PIECE_LEN};
use crate::runtime::disk::{Disk, is_full};
use crate::runtime::{self, Failures, Instant};

/// Two changes within one tick of the kernel's clock, at most 10 ms, may leave the same stamp. So a stamp is
/// saved only once it is this old.
const SETTLING: Duration = Duration::from_millis(30);
/// If the disk refuses this many bytes of frames, they are dropped, and the file begins anew.
const UNWRITTEN_MAX: usize = 16 << 20;
/// The history in a file may take this many bytes, and a quarter of what its names take.
const HISTORY_LEN: u64 = 256 << 10;
/// The pause after a failed compaction, which has read the whole file.
const COMPACTION_PAUSE: Duration = Duration::from_mins(10);
/// The pause after the listing of a folder in doubt. On a full spinning disk, a listing takes 3 s.
const DOUBT_PAUSE: Duration = Duration::from_secs(10);
/// The pause between the listings of the other folders: all have had their turn after a day.
const AUDIT_PAUSE: Duration = Duration::from_secs(330);

#[derive(Debug)]
pub(super) struct Listings {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// False on a filesystem without stamps.
    is_kept: AtomicBool,
    is_unsaved: AtomicBool,
    file_len: AtomicU64,
    /// These two are held during calls to the disk, so only the directory's threads take them; `log` first.
    log: Mutex<IndexLog>,
    folders: Vec<Mutex<Folder>>,
    plan: Mutex<Plan>,
}

#[derive(Debug, Default)]
struct Folder {
    /// The stamp at which the folder holds what the log and `changes` say. `None` if that is in doubt.
    stamp: Option<u64>,
    /// When the stamp was read, until it is in the log.
    stamped_at: Option<Instant>,
    changes: Vec<IndexChange>,
    /// While there are any, the stamp is not saved: a start must list the folder to remove them.
    temporaries: BTreeSet<PathBuf>,
}

/// The background work that is left.
#[derive(Debug, Default)]
struct Plan {
    in_doubt: BTreeSet<usize>,
    /// The folders that were not listed since the start. fsck removes names without changing a stamp.
    unaudited: BTreeSet<usize>,
    listed_at: Option<Instant>,
    compaction_failed_at: Option<Instant>,
}

impl Listings {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self {
            disk,
            dir,
            is_kept: AtomicBool::new(false),
            is_unsaved: AtomicBool::new(false),
            file_len: AtomicU64::new(0),
            log: Mutex::default(),
            folders: (0..FANOUT_COUNT).map(|_| Mutex::default()).collect(),
            plan: Mutex::default(),
        }
    }

    fn path(&self, folder: usize) -> PathBuf {
        self.dir.join(BLOCKS).join(fanout_name(folder))
    }

    /// Forgets all that is in memory, and returns the saved listing of each folder. Unless `trusts_file`,
    /// the file begins anew.
    pub(super) fn load(&self, trusts_file: bool) -> Vec<FolderListing> {
        let is_kept = self.disk.has_stamps(&self.dir.join(BLOCKS));
        let mut log = self.log.lock();
        let loaded = (is_kept && trusts_file).then(|| IndexLog::load(&*self.disk, &self.dir));
        if let Some(Err(error)) = &loaded
            && error.kind() != io::ErrorKind::NotFound
        {
            logs::warn!(dir = %self.dir.display(), %error, "cannot read {FILE}; listing all folders");
        }
        let mut listings;
        (*log, listings) = loaded.and_then(Result::ok).unwrap_or_default();
        listings.resize_with(FANOUT_COUNT, FolderListing::default);
        self.folders.iter().for_each(|folder| *folder.lock() = Folder::default());
        *self.plan.lock() = Plan { listed_at: Some(runtime::now()), ..Plan::default() };
        self.is_kept.store(is_kept, SeqCst);
        listings
    }

    /// The blocks of a saved listing, unless the folder has changed since.
    pub(super) fn confirm(&self, folder: usize, saved: FolderListing) -> Option<Vec<StoredBlock>> {
        let mut state = self.folders[folder].lock();
        // The file may have begun anew since it was loaded, and then lacks this listing.
        if self.plan.lock().in_doubt.contains(&folder) {
            return None;
        }
        state.stamp = Some(saved.stamp.filter(|stamp| self.disk.stamp(&self.path(folder)) == Some(*stamp))?);
        self.plan.lock().unaudited.insert(folder);
        Some(saved.blocks)
    }

    /// Logs the blocks that `list` finds in a folder. Puts and deletes go on meanwhile. Their changes are
    /// logged afterwards, so it does not matter whether `list` sees them.
    pub(super) fn renew(
        &self,
        folder: usize,
        list: impl FnOnce() -> io::Result<Vec<StoredBlock>>,
    ) -> io::Result<Vec<StoredBlock>> {
        if !self.is_kept.load(SeqCst) {
            return list();
        }
        let mut state = self.folders[folder].lock();
        state.changes.clear();
        self.restamp(folder, &mut state);
        drop(state);
        let blocks = list().inspect_err(|_| self.lose(folder, &mut self.folders[folder].lock()))?;
        let mut log = self.log.lock();
        log.push_all(folder, &blocks, None);
        if log.unwritten.len() >= PIECE_LEN {
            self.attempt(&mut log, IndexLog::write);
        }
        Ok(blocks)
    }

    /// Runs `call`, which removes the name `gone` and makes the name `made`. Names outside the folder
    /// `folder` are not logged.
    pub(super) fn change<T>(
        &self,
        folder: usize,
        [gone, made]: [Option<&Path>; 2],
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let path = self.path(folder);
        let [gone, made] = [gone, made].map(|name| name.filter(|name| name.parent() == Some(&path)));
        if !self.is_kept.load(SeqCst) || gone.or(made).is_none() {
            return call();
        }
        // The kernel lets only one call at a time change a folder, so this lock adds no waiting.
        let mut state = self.folders[folder].lock();
        let was_known = state.stamp.is_some() && state.stamp == self.disk.stamp(&path);
        let result = call();
        let failure = result.as_ref().err();
        let is_absent = failure.is_some_and(|error| error.kind() == io::ErrorKind::NotFound);
        for (name, is_made) in [(gone, false), (made, true)] {
            let Some(name) = name else { continue };
            if let Some(block) = name.file_name().and_then(|name| parse_name(name.to_str()?)) {
                state.changes.extend(failure.is_none().then_some((block, is_made)));
            } else if is_absent || (failure.is_none() && !is_made) {
                state.temporaries.remove(name);
            } else {
                state.temporaries.insert(name.to_owned());
            }
        }
        // After any other error, nobody knows whether the call has taken effect.
        if was_known && (is_absent || failure.is_none_or(is_full)) {
            self.restamp(folder, &mut state);
        } else {
            self.lose(folder, &mut state);
        }
        result
    }

    fn restamp(&self, folder: usize, state: &mut Folder) {
        state.stamp = self.disk.stamp(&self.path(folder));
        state.stamped_at = Some(runtime::now());
        self.is_unsaved.store(true, SeqCst);
    }

    /// Logs nothing more of a folder until it is listed again.
    fn lose(&self, folder: usize, state: &mut Folder) {
        state.stamp = None;
        state.stamped_at = None;
        state.changes = Vec::new();
        self.doubt(folder);
    }

    /// Has a folder listed soon.
    pub(super) fn doubt(&self, folder: usize) {
        self.plan.lock().in_doubt.extend(self.is_kept.load(SeqCst).then_some(folder));
    }

    /// Has all folders listed soon that were not listed since the start.
    pub(super) fn doubt_unaudited(&self) {
        let Plan { in_doubt, unaudited, .. } = &mut *self.plan.lock();
        in_doubt.append(unaudited);
    }

    /// The folder that should be listed at `now`, if any.
    pub(super) fn take_due(&self, now: Instant) -> Option<usize> {
        let mut plan = self.plan.lock();
        let rested = now.saturating_duration_since(plan.listed_at?);
        let folder = if rested >= DOUBT_PAUSE && !plan.in_doubt.is_empty() {
            plan.in_doubt.pop_first()?
        } else if rested >= AUDIT_PAUSE {
            // In a fixed order, a server that restarts often would never reach the last folders.
            let mut folders = Vec::from_iter(plan.unaudited.iter().copied());
            runtime::shuffle(&mut folders);
            folders.pop()?
        } else {
            return None;
        };
        plan.unaudited.remove(&folder);
        plan.listed_at = Some(now);
        Some(folder)
    }

    pub(super) fn is_unsaved(&self) -> bool {
        self.is_unsaved.load(SeqCst)
    }

    /// How old a stamp must be to be saved.
    pub(super) fn settling(&self) -> Duration {
        if self.disk.is_the_systems() { SETTLING } else { Duration::ZERO }
    }

    /// Appends the changes since the last call to the file. Must not run beside [`Listings::renew`].
    pub(super) fn save(&self) {
        let mut log = self.log.lock();
        self.is_unsaved.store(false, SeqCst);
        for (folder, state) in self.folders.iter().enumerate() {
            let mut state = state.lock();
            let Some(stamped_at) = state.stamped_at else { continue };
            let is_settled = stamped_at.elapsed() >= self.settling() && state.temporaries.is_empty();
            if is_settled || !state.changes.is_empty() {
                let stamp = if is_settled { state.stamp } else { None };
                log.push(folder, false, &std::mem::take(&mut state.changes), stamp);
            }
            if is_settled {
                state.stamped_at = None;
            } else {
                self.is_unsaved.store(true, SeqCst);
            }
        }
        self.attempt(&mut log, IndexLog::write);
    }

    /// True if the file is much longer than the names of `block_count` blocks.
    pub(super) fn is_compaction_due(&self, block_count: u64) -> bool {
        self.file_len.load(SeqCst) > block_count * NAME_LEN as u64 * 5 / 4 + HISTORY_LEN
            && self.plan.lock().compaction_failed_at.is_none_or(|at| at.elapsed() > COMPACTION_PAUSE)
    }

    /// Rewrites the file without its history.
    pub(super) fn compact(&self, block_count: u64) {
        let compact = |log: &mut IndexLog, disk: &dyn Disk, dir: &Path| {
            log.write(disk, dir).and_then(|()| log.compact(disk, dir))
        };
        self.attempt(&mut self.log.lock(), compact);
        if self.is_compaction_due(block_count) {
            self.plan.lock().compaction_failed_at = Some(runtime::now());
        }
    }

    /// Runs `write`. After an error, the next save tries again, or the file begins anew.
    fn attempt(&self, log: &mut IndexLog, write: fn(&mut IndexLog, &dyn Disk, &Path) -> io::Result<()>) {
        static FAILURES: Failures = Failures::new();
        if let Err(error) = write(log, &*self.disk, &self.dir) {
            if let Some(failures) = FAILURES.failed(&error) {
                logs::warn!(dir = %self.dir.display(), %error, failures,
                    "cannot write {FILE}; no block depends on it, but the next start may take longer");
            }
            self.is_unsaved.store(true, SeqCst);
            if error.kind() == io::ErrorKind::NotFound || log.unwritten.len() > UNWRITTEN_MAX {
                *log = IndexLog::default();
                self.folders
                    .iter()
                    .enumerate()
                    .for_each(|(folder, state)| self.lose(folder, &mut state.lock()));
            }
        }
        self.file_len.store(log.written_len, SeqCst);
    }
}

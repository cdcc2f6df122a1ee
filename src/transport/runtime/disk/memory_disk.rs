//! A disk in memory that forgets what was not synced, and fails when told to.
//!
//! Tests and the simulation open the servers' storage on it: one [`MemoryDisk`] stands for all disks of one
//! machine. Holds: after [`MemoryDisk::crash`] a file has the contents of its last `sync`. Each later write
//! or change of length is kept, dropped or torn, as drawn from the seed. A directory has the names of its
//! last `sync_dir`, and each later change of a name is kept or dropped. Every real journaling filesystem
//! promises at least that much. So storage code that survives crashes on this disk also survives them on a
//! real disk. Files that were open during the crash give errors from then on. The calls of [`super::Disk`]
//! are in `memory_files`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;

use crate::runtime::Instant;

/// Which of the unsynced changes survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashKeeps {
    /// Nothing.
    Nothing,
    /// All changes survive, because only the process died. A later crash of the machine may still lose them.
    All,
    /// The seed decides which changes survive. A change of a name or length survives whole or not at all; a
    /// write may also survive in part.
    Some(u64),
}

/// The speed of a disk that serves one request at a time, in the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpeed {
    /// The rate of reads and writes; above 0.
    pub bytes_per_second: u32,
    /// The time for a seek or a flush.
    pub seek: Duration,
}

/// The disk. Clones of its `Arc` share it.
#[derive(Debug)]
pub struct MemoryDisk {
    pub(super) state: Arc<Mutex<DiskState>>,
    pub(super) changed: Arc<Condvar>,
}

/// A crash keeps or loses a write in pieces of this many bytes: the unit that a device writes atomically.
const SECTOR_LEN: usize = 512;

#[derive(Debug, Default)]
pub(super) struct DiskState {
    pub(super) dirs: BTreeMap<PathBuf, Dir>,
    /// Removed directories. A crash may bring them back.
    pub(super) removed: BTreeMap<PathBuf, Dir>,
    pub(super) files: BTreeMap<u64, FileNode>,
    pub(super) next_file: u64,
    pub(super) total: u64,
    pub(super) locks: BTreeMap<PathBuf, Weak<()>>,
    /// Number of calls so far. `fail_call` and `fail_below` hold the errors that are planned for later calls.
    pub(super) calls: u64,
    pub(super) fail_call: Option<(u64, Errno)>,
    pub(super) fail_below: Vec<(PathBuf, Errno)>,
    /// The number of the first call that fails. All later calls fail too, until [`MemoryDisk::crash`].
    pub(super) crash_call: Option<u64>,
    pub(super) crashed: bool,
    pub(super) renames: u64,
    pub(super) dir_syncs: u64,
    pub(super) file_syncs: u64,
    pub(super) direct_reads: u64,
    pub(super) read_pages: u64,
    pub(super) listed: u64,
    pub(super) pages_written: usize,
    /// The last stamp that a directory got.
    pub(super) stamp: u64,
    pub(super) hold_dir_syncs: bool,
    /// Calls on paths below these directories hang.
    pub(super) hang_below: Vec<PathBuf>,
    /// `boots` counts the starts of the machine so far, and `lives` counts the starts of the process.
    pub(super) boots: u64,
    pub(super) lives: u64,
    pub(super) no_threads: bool,
    /// The shortest and longest time that a write with its sync takes, and the seed from which the next such
    /// time is drawn.
    pub(super) latency: Option<(RangeInclusive<Duration>, u64)>,
    pub(super) speed: Option<DiskSpeed>,
    /// When the last request that was booked ends, and its place.
    pub(super) booked: Option<(Instant, u64)>,
    pub(super) booked_len: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Dir {
    pub(super) live: BTreeMap<OsString, DiskNode>,
    pub(super) durable: BTreeMap<OsString, DiskNode>,
    pub(super) pending: Vec<DiskChange>,
    /// Number of changes that were pending and are durable now.
    pub(super) synced: usize,
    pub(super) stamp: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskNode {
    File(u64),
    Dir,
}

#[derive(Clone, Debug)]
pub(super) enum DiskChange {
    Add(OsString, DiskNode),
    Remove(OsString),
    Rename(OsString, OsString),
}

#[derive(Debug, Default)]
pub(super) struct FileNode {
    pub(super) live: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// The changes that lead from `durable` to `live`.
    pub(super) pending: Vec<Write>,
    /// Tells whether the file is open: each open file holds a clone of this `Arc`.
    pub(super) open: Arc<()>,
}

/// A change of a file's contents that is not synced.
#[derive(Clone, Debug)]
pub(super) enum Write {
    At(usize, Vec<u8>),
    SetLen(usize),
}

impl Write {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::At(at, written) => {
                let end = at + written.len();
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*at..end].copy_from_slice(written);
            }
            Self::SetLen(len) => bytes.resize(*len, 0),
        }
    }

    /// Applies the part of this change that survives a crash: all, nothing, or some of its sectors. If the
    /// file grew but a sector of the write is lost, the new bytes in that sector are random.
    fn tear(&self, bytes: &mut Vec<u8>, seed: &mut u64) {
        let Self::At(at, written) = self else {
            if draw(seed) & 1 == 1 {
                self.apply(bytes);
            }
            return;
        };
        match draw(seed) % 4 {
            0 => return,
            1 => return self.apply(bytes),
            _ => {}
        }
        let end = at + written.len();
        // The new length is the end of the write, or lies within it.
        let len = if draw(seed) & 1 == 1 { end } else { at + draw_below(seed, written.len() + 1) };
        while bytes.len() < len {
            bytes.push(draw(seed).to_le_bytes()[0]);
        }
        let mut from = *at;
        while from < end {
            let to = (from + 1).next_multiple_of(SECTOR_LEN).min(end);
            let kept = draw(seed) & 1 == 1;
            let reached = to.min(bytes.len());
            if kept && from < reached {
                bytes[from..reached].copy_from_slice(&written[from - at..reached - at]);
            }
            from = to;
        }
    }
}

impl FileNode {
    /// Applies a write to the live contents, without making it durable.
    pub(super) fn change(&mut self, write: Write) {
        write.apply(&mut self.live);
        self.pending.push(write);
    }

    /// Makes all changes durable.
    pub(super) fn sync(&mut self) {
        for write in std::mem::take(&mut self.pending) {
            write.apply(&mut self.durable);
        }
    }

    /// Keeps only the changes that survive a crash, and makes them durable.
    fn forget(&mut self, mut seed: Option<u64>) {
        for write in std::mem::take(&mut self.pending) {
            if let Some(seed) = &mut seed {
                write.tear(&mut self.durable, seed);
            }
        }
        self.live = self.durable.clone();
    }
}

pub(super) fn errno(e: Errno) -> io::Error {
    io::Error::from_raw_os_error(e.raw_os_error())
}

fn apply(names: &mut BTreeMap<OsString, DiskNode>, change: &DiskChange) {
    match change {
        DiskChange::Add(name, node) => {
            names.insert(name.clone(), *node);
        }
        DiskChange::Remove(name) => {
            names.remove(name);
        }
        DiskChange::Rename(from, to) => {
            if let Some(node) = names.remove(from) {
                names.insert(to.clone(), node);
            }
        }
    }
}

/// A random generator of our own (splitmix64), so that a seed gives the same crash in every version.
pub(super) fn draw(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *seed;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[expect(clippy::cast_possible_truncation, reason = "any number serves before the remainder is taken")]
fn draw_below(seed: &mut u64, limit: usize) -> usize {
    draw(seed) as usize % limit
}

impl Default for MemoryDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryDisk {
    /// An empty disk of 1 TiB with the root directory.
    #[must_use]
    pub fn new() -> Self {
        let mut state = DiskState { total: 1 << 40, boots: 1, ..DiskState::default() };
        state.dirs.insert(PathBuf::from("/"), Dir::default());
        Self { state: Arc::new(Mutex::new(state)), changed: Arc::default() }
    }

    /// Sets the size of the disk, in bytes.
    pub fn set_total(&self, total: u64) {
        self.state.lock().total = total;
    }

    /// Sets whether users of this disk may start threads for it. The default is true.
    pub fn set_threads(&self, threads: bool) {
        self.state.lock().no_threads = !threads;
    }

    /// From now on a write with its sync takes a time drawn from `range` with `seed`; see
    /// [`super::Disk::latency`].
    pub fn set_latency(&self, range: RangeInclusive<Duration>, seed: u64) {
        self.state.lock().latency = Some((range, seed));
    }

    /// From now on the blocks of a data server move at this speed; see [`super::Disk::book`].
    pub fn set_speed(&self, speed: Option<DiskSpeed>) {
        let mut state = self.state.lock();
        state.speed = speed;
        state.booked = None;
    }

    /// The bytes that have moved at a set speed so far.
    #[must_use]
    pub fn booked_len(&self) -> u64 {
        self.state.lock().booked_len
    }

    /// Number of calls so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.state.lock().calls
    }

    /// Number of renames so far.
    #[must_use]
    pub fn renames(&self) -> u64 {
        self.state.lock().renames
    }

    /// Number of directory fsyncs begun so far.
    #[must_use]
    pub fn dir_syncs(&self) -> u64 {
        self.state.lock().dir_syncs
    }

    /// Number of syncs of any kind so far. Each costs a real disk at least one flush.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        let state = self.state.lock();
        state.file_syncs + state.dir_syncs
    }

    /// Number of reads so far that asked to bypass the page cache.
    #[must_use]
    pub fn direct_reads(&self) -> u64 {
        self.state.lock().direct_reads
    }

    /// Number of pages of 4 KiB that reads have touched so far. No cache lowers it.
    #[must_use]
    pub fn read_pages(&self) -> u64 {
        self.state.lock().read_pages
    }

    /// Number of names that listings have returned so far. A spinning disk seeks once for about 40 of them.
    #[must_use]
    pub fn listed(&self) -> u64 {
        self.state.lock().listed
    }

    /// Number of pages of 4 KiB that each write has touched, summed over all writes so far.
    #[must_use]
    pub fn pages_written(&self) -> usize {
        self.state.lock().pages_written
    }

    /// Removes a name as fsck does: the stamp of its directory stays.
    pub fn lose_name(&self, path: &Path) {
        if let Ok((dir, name)) = self.state.lock().parent(path) {
            dir.live.remove(&name);
            dir.durable.remove(&name);
        }
    }

    /// The `n`-th call from now (0 is the next) fails with `error`. A write that fails still writes half of
    /// its bytes.
    pub fn fail_call(&self, n: u64, error: Errno) {
        let mut state = self.state.lock();
        state.fail_call = Some((state.calls + n, error));
    }

    /// Every call below `path` fails with `error`, until this is called with `None`.
    pub fn fail_below(&self, path: &Path, error: Option<Errno>) {
        let mut state = self.state.lock();
        state.fail_below.retain(|(p, _)| p != path);
        state.fail_below.extend(error.map(|e| (path.to_owned(), e)));
    }

    /// Every call below `path` that begins from now on hangs, until this is called with `false`.
    pub fn hang_below(&self, path: &Path, hangs: bool) {
        let mut state = self.state.lock();
        state.hang_below.retain(|p| p != path);
        if hangs {
            state.hang_below.push(path.to_owned());
        }
        drop(state);
        self.changed.notify_all();
    }

    /// The machine stops after `n` more calls: each later one fails until [`MemoryDisk::crash`].
    pub fn stop_after(&self, n: u64) {
        let mut state = self.state.lock();
        state.crash_call = Some(state.calls + n);
    }

    /// Every directory fsync that begins from now on hangs, until this is called with `false`.
    pub fn hold_dir_syncs(&self, hold: bool) {
        self.state.lock().hold_dir_syncs = hold;
        self.changed.notify_all();
    }

    /// Waits until `reached` returns true for the number of renames done and of directory fsyncs begun.
    pub fn wait_until(&self, reached: impl Fn(u64, u64) -> bool) {
        let mut state = self.state.lock();
        while !reached(state.renames, state.dir_syncs) {
            self.changed.wait(&mut state);
        }
    }

    /// Loses the unsynced changes that `keeps` does not keep, as a crash and a restart would. Afterwards all
    /// locks are free and all planned faults are gone. Files that are still open give errors.
    pub fn crash(&self, keeps: CrashKeeps) {
        let mut state = self.state.lock();
        state.lives += 1;
        if keeps != CrashKeeps::All {
            state.forget(keeps);
            state.boots += 1;
        }
        // A directory whose own name is lost is lost with everything in it.
        loop {
            let named = |path: &Path| {
                let Some((parent, name)) = path.parent().zip(path.file_name()) else { return true };
                state.dirs.get(parent).is_some_and(|dir| dir.live.contains_key(name))
            };
            let lost: Vec<PathBuf> = state.dirs.keys().filter(|path| !named(path)).cloned().collect();
            if lost.is_empty() {
                break;
            }
            state.dirs.retain(|path, _| !lost.contains(path));
        }
        state.locks.clear();
        // The next process has another clock.
        state.booked = None;
        state.crashed = false;
        state.crash_call = None;
        state.fail_call = None;
        state.fail_below.clear();
        state.hold_dir_syncs = false;
        state.hang_below.clear();
        self.changed.notify_all();
    }

    /// Length of a file, in bytes.
    #[must_use]
    pub fn file_len(&self, path: &Path) -> Option<usize> {
        let state = self.state.lock();
        state.file(path).ok().and_then(|id| state.files.get(&id)).map(|file| file.live.len())
    }

    /// Flips the bits of `mask` in byte `at` of a file, as a failing disk would.
    pub fn flip(&self, path: &Path, at: usize, mask: u8) {
        let mut state = self.state.lock();
        let Ok(id) = state.file(path) else { return };
        if let Some(file) = state.files.get_mut(&id) {
            for byte in [file.live.get_mut(at), file.durable.get_mut(at)].into_iter().flatten() {
                *byte ^= mask;
            }
            for write in &mut file.pending {
                if let Write::At(from, bytes) = write
                    && let Some(byte) = at.checked_sub(*from).and_then(|at| bytes.get_mut(at))
                {
                    *byte ^= mask;
                }
            }
        }
    }

    /// Flips a synced byte behind the page cache: only direct reads see that, until the power fails.
    pub fn rot(&self, path: &Path, at: usize) {
        let mut state = self.state.lock();
        let Ok(id) = state.file(path) else { return };
        if let Some(byte) = state.files.get_mut(&id).and_then(|file| file.durable.get_mut(at)) {
            *byte ^= 1;
        }
    }

    /// Cuts a file at `len` bytes.
    pub fn cut(&self, path: &Path, len: usize) {
        let mut state = self.state.lock();
        let Ok(id) = state.file(path) else { return };
        if let Some(file) = state.files.get_mut(&id) {
            file.live.truncate(len);
            file.durable.clone_from(&file.live);
            file.pending.clear();
        }
    }

    /// The files below `dir`, with their paths.
    #[must_use]
    pub fn files_below(&self, dir: &Path) -> Vec<PathBuf> {
        let state = self.state.lock();
        let inside = state.dirs.iter().filter(|(path, _)| path.starts_with(dir));
        let files = inside.flat_map(|(path, dir)| {
            dir.live
                .iter()
                .filter(|(_, node)| matches!(node, DiskNode::File(_)))
                .map(|(name, _)| path.join(name))
        });
        files.collect()
    }
}

/// Locks the state for a call on `path`. Blocks while calls on that path are set to hang.
pub(super) fn enter<'s>(
    state: &'s Mutex<DiskState>,
    changed: &Condvar,
    path: &Path,
) -> MutexGuard<'s, DiskState> {
    let mut state = state.lock();
    while state.hang_below.iter().any(|below| path.starts_with(below)) {
        changed.wait(&mut state);
    }
    state
}

impl DiskState {
    /// Loses the unsynced changes that `keeps` does not keep.
    fn forget(&mut self, keeps: CrashKeeps) {
        let seed = if let CrashKeeps::Some(seed) = keeps { Some(seed) } else { None };
        for (id, file) in &mut self.files {
            file.forget(seed.map(|seed| seed ^ (id << 40) ^ file.live.len() as u64));
        }
        let mut position = 0;
        for dir in self.dirs.values_mut().chain(self.removed.values_mut()) {
            for change in std::mem::take(&mut dir.pending) {
                position += 1;
                if seed.is_some_and(|seed| draw(&mut (seed ^ (position << 32))) & 1 == 1) {
                    apply(&mut dir.durable, &change);
                }
            }
            if dir.live != dir.durable {
                self.stamp += 1;
                dir.stamp = self.stamp;
            }
            dir.live = dir.durable.clone();
        }
        for (path, dir) in std::mem::take(&mut self.removed) {
            let names = path.parent().and_then(|parent| self.dirs.get(parent));
            let back = path.file_name().zip(names).is_some_and(|(name, dir)| dir.live.contains_key(name));
            if back {
                self.dirs.entry(path).or_insert(dir);
            }
        }
    }

    /// Counts a call and returns the error that was planned for it.
    pub(super) fn call(&mut self, path: &Path) -> io::Result<()> {
        let n = self.calls;
        self.calls += 1;
        if self.crash_call.is_some_and(|at| n >= at) {
            self.crashed = true;
        }
        if self.crashed {
            return Err(errno(Errno::IO));
        }
        if let Some((at, error)) = self.fail_call
            && at == n
        {
            return Err(errno(error));
        }
        match self.fail_below.iter().find(|(below, _)| path.starts_with(below)) {
            Some((_, error)) => Err(errno(*error)),
            None => Ok(()),
        }
    }

    pub(super) fn dir(&mut self, path: &Path) -> io::Result<&mut Dir> {
        self.dirs.get_mut(path).ok_or_else(|| errno(Errno::NOENT))
    }

    pub(super) fn parent(&mut self, path: &Path) -> io::Result<(&mut Dir, OsString)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or_else(|| errno(Errno::INVAL))?;
        let name = name.to_owned();
        Ok((self.dir(parent)?, name))
    }

    pub(super) fn change(&mut self, path: &Path, change: DiskChange) -> io::Result<()> {
        self.stamp += 1;
        let stamp = self.stamp;
        let (dir, _) = self.parent(path)?;
        dir.stamp = stamp;
        apply(&mut dir.live, &change);
        dir.pending.push(change);
        Ok(())
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<u64> {
        let found = path
            .parent()
            .zip(path.file_name())
            .and_then(|(parent, name)| self.dirs.get(parent)?.live.get(name));
        match found {
            Some(DiskNode::File(id)) => Ok(*id),
            Some(DiskNode::Dir) => Err(errno(Errno::ISDIR)),
            None => Err(errno(Errno::NOENT)),
        }
    }

    pub(super) fn used(&self) -> u64 {
        self.files.values().map(|file| file.live.len() as u64).sum()
    }

    /// Drops files that are not open and that no directory names, now or after a crash.
    pub(super) fn drop_unnamed(&mut self) {
        let named = |node: &DiskNode| if let DiskNode::File(id) = node { Some(*id) } else { None };
        let mut keep: Vec<u64> = Vec::new();
        for dir in self.dirs.values().chain(self.removed.values()) {
            keep.extend(dir.live.values().filter_map(named));
            keep.extend(dir.durable.values().filter_map(named));
            keep.extend(
                dir.pending
                    .iter()
                    .filter_map(|c| if let DiskChange::Add(_, n) = c { named(n) } else { None }),
            );
        }
        keep.sort_unstable();
        self.files.retain(|id, file| keep.binary_search(id).is_ok() || Arc::strong_count(&file.open) > 1);
    }
}

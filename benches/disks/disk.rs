//! The disks of one machine: files in memory, and the time that spinning disks would need for them.
//!
//! Each directory `/NUMBER` is a disk, which serves its calls in their order. A byte of a block stands for
//! [`SCALE`] bytes. Holds: no read of a block comes from a cache. Not here: losing unsynced writes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pohmelfs_base::types::BLOCK_LEN_MAX;
use pohmelfs_transport::runtime::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskSpace, Way};
use pohmelfs_transport::runtime::{self, Instant, simulated};

pub const DISKS: usize = 12;
pub const SCALE: u32 = 64;
const SEEK: Duration = Duration::from_millis(10);
const BYTES_PER_SECOND: f64 = 150e6;
/// A listing on ext4 takes one seek for this many names.
const NAMES_PER_SEEK: f64 = 40.0;
/// The folders of blocks on a disk. On a full disk, they have about equally many names.
const FOLDERS: f64 = 256.0;

/// One disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spindle {
    free_at: Option<Instant>,
    pub is_dead: bool,
    pub block_count: u64,
    pub block_len: u64,
    /// The blocks that were read since the image was taken.
    pub read_count: u64,
    /// The time for bytes and listed names.
    pub streaming: Duration,
}

/// The contents of a file. Equal pieces of blocks share their memory.
#[derive(Clone, Debug, Default)]
struct Contents {
    pieces: Vec<Arc<Vec<u8>>>,
    was_read: bool,
}

impl Contents {
    fn len(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum()
    }

    fn edit(&mut self) -> &mut Vec<u8> {
        if self.pieces.len() != 1 {
            self.pieces = vec![Vec::from_iter(self.pieces.iter().map(|piece| &piece[..])).concat().into()];
        }
        Arc::make_mut(&mut self.pieces[0])
    }
}

#[derive(Clone, Debug, Default)]
struct Dir {
    /// `None` stands for a directory.
    names: BTreeMap<OsString, Option<Arc<Mutex<Contents>>>>,
    stamp: u64,
}

#[derive(Clone, Debug, Default)]
pub struct State {
    dirs: HashMap<OsString, Dir>,
    long_pieces: Vec<Arc<Vec<u8>>>,
    /// The directories whose inodes are in the kernel's cache.
    cached: HashSet<OsString>,
    total: u64,
    pub spindles: [Spindle; DISKS],
    /// If false, calls take no time.
    pub is_timed: bool,
    pub written_count: u64,
}

fn disk_of(path: &Path) -> Option<usize> {
    path.to_str()?.split('/').nth(1)?.parse().ok()
}

fn is_in_blocks(path: &Path) -> bool {
    path.to_str().is_some_and(|path| path.contains("/blocks/"))
}

impl State {
    fn spend(&mut self, path: &Path, seeks: u32, streaming: Duration) -> io::Result<()> {
        let Some(spindle) = disk_of(path).map(|disk| &mut self.spindles[disk]) else { return Ok(()) };
        if spindle.is_dead {
            return Err(rustix::io::Errno::IO.into());
        }
        let time = SEEK * seeks + streaming;
        if self.is_timed && !time.is_zero() {
            spindle.streaming += streaming;
            let begins = spindle.free_at.map_or_else(runtime::now, |at| at.max(runtime::now()));
            simulated::block_until(*spindle.free_at.insert(begins + time));
        }
        Ok(())
    }

    fn dir(&mut self, path: &Path, seeks: u32) -> io::Result<&mut Dir> {
        self.spend(path, seeks, Duration::ZERO)?;
        Ok(self.dirs.get_mut(path.as_os_str()).ok_or(io::ErrorKind::NotFound)?)
    }

    fn link(&mut self, path: &Path, file: Option<Arc<Mutex<Contents>>>) -> io::Result<()> {
        let dir = self.dir(path.parent().unwrap(), 0)?;
        dir.stamp += 1;
        if let Some(Some(old)) = dir.names.insert(path.file_name().unwrap().into(), file) {
            self.count(path, -1, old.lock().len());
        }
        Ok(())
    }

    fn unlink(&mut self, path: &Path, seeks: u32) -> io::Result<Option<Arc<Mutex<Contents>>>> {
        let dir = self.dir(path.parent().unwrap(), seeks)?;
        let file = dir.names.remove(path.file_name().unwrap()).ok_or(io::ErrorKind::NotFound)?;
        dir.stamp += 1;
        file.iter().for_each(|file| self.count(path, -1, file.lock().len()));
        Ok(file)
    }

    /// Counts a file that comes or goes, if it is a finished block.
    fn count(&mut self, path: &Path, sign: i64, len: u64) {
        if is_in_blocks(path) && path.extension().is_none() {
            let spindle = &mut self.spindles[disk_of(path).unwrap()];
            spindle.block_count = spindle.block_count.wrapping_add_signed(sign);
            spindle.block_len = spindle.block_len.wrapping_add_signed(sign * len.cast_signed());
            self.written_count += u64::from(sign > 0);
        }
    }

    /// Empties the caches, as a power cut does. `changed` folders of each disk have just been written to.
    pub fn power_off(&mut self, changed: usize) {
        self.cached.clear();
        for (disk, spindle) in self.spindles.iter_mut().enumerate() {
            (spindle.free_at, spindle.streaming) = Default::default();
            for folder in 0..changed {
                self.dirs.get_mut(&OsString::from(format!("/{disk}/blocks/{folder:02x}"))).unwrap().stamp +=
                    1;
            }
        }
    }
}

#[derive(Clone, Debug)]
pub struct Disks(pub Arc<Mutex<State>>);

impl Disks {
    /// Empty disks with room for `total` bytes each.
    pub fn new(total: u64) -> Self {
        Self(Arc::new(
            State { dirs: [("/".into(), Dir::default())].into(), total, ..State::default() }.into(),
        ))
    }

    /// A copy that shares no changes.
    pub fn image(&self) -> Self {
        let mut state = self.0.lock().clone();
        for file in state.dirs.values_mut().flat_map(|dir| dir.names.values_mut()).flatten() {
            let pieces = file.lock().pieces.clone();
            *file = Arc::new(Contents { pieces, was_read: false }.into());
        }
        state.spindles.iter_mut().for_each(|spindle| spindle.read_count = 0);
        state.power_off(0);
        Self(Arc::new(State { is_timed: false, ..state }.into()))
    }
}

#[derive(Debug)]
struct File {
    disks: Disks,
    path: PathBuf,
    contents: Arc<Mutex<Contents>>,
}

impl File {
    fn transfer(&self, seeks: u32, len: usize) -> io::Result<()> {
        let scale = if is_in_blocks(&self.path) { SCALE } else { 1 };
        self.disks.0.lock().spend(
            &self.path,
            seeks,
            Duration::from_secs_f64(len as f64 / BYTES_PER_SECOND) * scale,
        )
    }
}

impl DiskFile for File {
    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        self.transfer(0, parts.iter().map(|part| part.len()).sum())?;
        let known = &mut self.disks.0.lock().long_pieces;
        for part in parts {
            let piece = known.iter().find(|piece| piece[..] == **part).cloned().unwrap_or_else(|| {
                let piece = Arc::new(part.to_vec());
                known.extend((part.len() > 4096 && is_in_blocks(&self.path)).then(|| piece.clone()));
                piece
            });
            self.contents.lock().pieces.push(piece);
        }
        Ok(())
    }

    /// One seek for the bytes, and one for the filesystem's journal.
    fn sync(&self) -> io::Result<()> {
        self.transfer(2, 0)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.transfer(0, bytes.len())?;
        self.set_len(self.length()?.max(offset + bytes.len() as u64))?;
        self.contents.lock().edit()[usize::try_from(offset).unwrap()..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.contents.lock().edit().resize(len.try_into().unwrap(), 0);
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.contents.lock().len())
    }

    fn read_into(&self, room: &mut [u8], offset: u64, _: Way) -> io::Result<usize> {
        let mut skip = usize::try_from(offset).unwrap();
        let mut done = 0;
        for piece in &self.contents.lock().pieces {
            let rest = piece.get(skip..).unwrap_or_default();
            let len = rest.len().min(room.len() - done);
            room[done..][..len].copy_from_slice(&rest[..len]);
            skip = skip.saturating_sub(piece.len());
            done += len;
        }
        if is_in_blocks(&self.path) && !std::mem::replace(&mut self.contents.lock().was_read, true) {
            self.disks.0.lock().spindles[disk_of(&self.path).unwrap()].read_count += 1;
        }
        self.transfer((offset == 0).into(), done).map(|()| done)
    }
}

impl DiskLock for Disks {}

impl Disk for Disks {
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let contents = Arc::<Mutex<Contents>>::default();
        self.0.lock().link(path, Some(contents.clone()))?;
        Ok(Box::new(File { disks: self.clone(), path: path.into(), contents }))
    }

    /// The inode of a block takes a seek.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.0.lock();
        let names = &state.dir(path.parent().unwrap(), is_in_blocks(path).into())?.names;
        let contents =
            names.get(path.file_name().unwrap()).cloned().flatten().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(File { disks: self.clone(), path: path.into(), contents }))
    }

    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        let file = state.unlink(from, 0)?.expect("no server renames a directory");
        state.count(to, 1, file.lock().len());
        state.link(to, Some(file))
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        self.0.lock().unlink(path, 1).map(drop)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.dirs.contains_key(path.as_os_str()) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.link(path, None)?;
        state.dirs.insert(path.into(), Dir::default());
        Ok(())
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        self.0.lock().dirs.retain(|dir, _| !Path::new(dir).starts_with(path));
        self.unlink(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.lock().dir(path, 1).map(drop)
    }

    fn has_stamps(&self, _: &Path) -> bool {
        true
    }

    fn stamp(&self, path: &Path) -> Option<u64> {
        let mut state = self.0.lock();
        let is_cold = state.cached.insert(path.into());
        state.dir(path, is_cold.into()).ok().map(|dir| dir.stamp)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DiskEntry>> {
        let mut state = self.0.lock();
        if is_in_blocks(path) {
            let names = state.spindles[disk_of(path).unwrap()].block_count as f64 / FOLDERS;
            state.spend(path, 1, SEEK.mul_f64(names / NAMES_PER_SEEK))?;
        }
        let names = state.dir(path, 0)?.names.iter();
        Ok(names.map(|(name, file)| DiskEntry { name: name.clone(), is_dir: file.is_none() }).collect())
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let mut state = self.0.lock();
        state.spend(path, 0, Duration::ZERO)?;
        let disk = disk_of(path).unwrap_or(0);
        // A server rounds the room of each disk down to full blocks. Unequal sizes keep the sum smooth.
        let total = state.total + u64::from(BLOCK_LEN_MAX) * (DISKS + disk) as u64 / DISKS as u64;
        Ok(DiskSpace {
            total,
            free: total.saturating_sub(state.spindles[disk].block_len),
            device: disk as u64,
        })
    }

    fn canonical(&self, path: &Path) -> io::Result<PathBuf> {
        self.0.lock().dir(path, 0).map(|_| path.into())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.create(path)?;
        Ok(Box::new(self.clone()))
    }

    fn boot_id(&self) -> String {
        format!("{:032x}", 1)
    }

    fn has_threads(&self) -> bool {
        false
    }
}

//! [`MeteredDisk`]: counts the bytes that each part of a server writes to its disk.
//!
//! A server wraps its disk once, and says which part each file belongs to. Holds: each call reaches the inner
//! disk unchanged; a write counts even if it fails, because some of its bytes may have arrived.
//! Not here: what a filesystem or a device adds, such as its own journal.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::direct::ALIGN;
use super::{Disk, DiskEntry, DiskFile, DiskLock, DiskSpace, Way};
use crate::runtime::Instant;

/// A part of a server that writes to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskPart {
    /// The Raft log.
    Log,
    /// The changes since the last checkpoint.
    View,
    /// Tables and snapshots of the metadata.
    Checkpoints,
    /// Blocks of clients and of the destager.
    Blocks,
    /// Blocks that are rewritten, repaired or moved.
    Background,
    /// The journal of short blocks.
    Journal,
    /// All other files.
    Other,
}

impl DiskPart {
    const COUNT: usize = Self::Other as usize + 1;

    /// The label in the metrics.
    const fn word(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::View => "view",
            Self::Checkpoints => "checkpoints",
            Self::Blocks => "blocks",
            Self::Background => "background",
            Self::Journal => "journal",
            Self::Other => "other",
        }
    }
}

/// The bytes that each part has written. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct WriteMeter(Arc<[AtomicU64; DiskPart::COUNT]>);

impl WriteMeter {
    /// Counts `len` bytes for `part`.
    pub fn add(&self, part: DiskPart, len: u64) {
        self.0[part as usize].fetch_add(len, Ordering::Relaxed);
    }

    /// The label and the bytes of each of `parts`.
    #[must_use]
    pub fn read(&self, parts: &[DiskPart]) -> Vec<(&'static str, u64)> {
        parts.iter().map(|part| (part.word(), self.0[*part as usize].load(Ordering::Relaxed))).collect()
    }
}

type PartOfFile = Box<dyn Fn(&Path) -> Option<DiskPart> + Send + Sync>;

/// A disk with a [`WriteMeter`].
pub struct MeteredDisk {
    inner: Arc<dyn Disk>,
    meter: WriteMeter,
    part_of: PartOfFile,
}

impl MeteredDisk {
    /// Wraps `inner`. `part_of` returns `None` for a file whose writer counts its bytes by itself.
    pub fn around(
        inner: Arc<dyn Disk>,
        part_of: impl Fn(&Path) -> Option<DiskPart> + Send + Sync + 'static,
    ) -> Arc<dyn Disk> {
        Arc::new(Self { inner, meter: WriteMeter::default(), part_of: Box::new(part_of) })
    }

    fn metered(&self, path: &Path, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        match (self.part_of)(path) {
            Some(part) => Box::new(MeteredFile { inner: file, meter: self.meter.clone(), part }),
            None => file,
        }
    }
}

impl fmt::Debug for MeteredDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.inner, f)
    }
}

/// Methods that only call the same method of `self.inner`.
macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $kind),*) $(-> $result)? {
            self.inner.$name($($argument),*)
        })*
    };
}

// A default method would hide that of the inner disk.
#[deny(clippy::missing_trait_methods)]
impl Disk for MeteredDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.metered(path, self.inner.create(path)?))
    }

    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.metered(path, self.inner.open_to_write(path)?))
    }

    fn replace(&self, path: &Path, temporary: &Path, bytes: &[u8]) -> io::Result<()> {
        if let Some(part) = (self.part_of)(path) {
            self.meter.add(part, pages_len(0, bytes.len()));
        }
        self.inner.replace(path, temporary, bytes)
    }

    fn meter(&self) -> Option<&WriteMeter> {
        Some(&self.meter)
    }

    forward! {
        open(path: &Path) -> io::Result<Box<dyn DiskFile>>;
        rename(from: &Path, to: &Path) -> io::Result<()>;
        link(from: &Path, to: &Path) -> io::Result<()>;
        unlink(path: &Path) -> io::Result<()>;
        make_dir(path: &Path) -> io::Result<()>;
        make_dirs(path: &Path) -> io::Result<()>;
        close_to_others(dir: &Path) -> ();
        remove_tree(path: &Path) -> io::Result<()>;
        sync_dir(path: &Path) -> io::Result<()>;
        syncs_together(one: &Path, other: &Path) -> bool;
        has_stamps(path: &Path) -> bool;
        stamp(path: &Path) -> Option<u64>;
        inodes(path: &Path) -> Option<(u64, u64)>;
        foreign_owner(file: &Path) -> Option<String>;
        list(path: &Path) -> io::Result<Vec<DiskEntry>>;
        space(path: &Path) -> io::Result<DiskSpace>;
        canonical(path: &Path) -> io::Result<PathBuf>;
        may_write(path: &Path) -> io::Result<()>;
        lock(path: &Path) -> io::Result<Box<dyn DiskLock>>;
        boot_id() -> String;
        has_threads() -> bool;
        is_the_systems() -> bool;
        latency() -> Duration;
        has_speed() -> bool;
        book(place: u64, len: usize) -> Option<Instant>;
        read(path: &Path) -> io::Result<Vec<u8>>;
        read_uncached(path: &Path) -> io::Result<Vec<u8>>;
        sync_parent(path: &Path) -> io::Result<()>;
    }
}

#[derive(Debug)]
struct MeteredFile {
    inner: Box<dyn DiskFile>,
    meter: WriteMeter,
    part: DiskPart,
}

/// The bytes of the pages that `len` bytes from `offset` on reach into. A durable write costs whole pages.
const fn pages_len(offset: u64, len: usize) -> u64 {
    (offset % ALIGN as u64 + len as u64).next_multiple_of(ALIGN as u64)
}

fn total_len(parts: &[&[u8]]) -> u64 {
    parts.iter().map(|part| part.len() as u64).sum()
}

// A default method would hide that of the inner file.
#[deny(clippy::missing_trait_methods)]
impl DiskFile for MeteredFile {
    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        self.meter.add(self.part, total_len(parts));
        self.inner.write(parts)
    }

    fn write_piece(&mut self, parts: &[&[u8]], offset: u64, way: Way) -> io::Result<()> {
        self.meter.add(self.part, total_len(parts));
        self.inner.write_piece(parts, offset, way)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.meter.add(self.part, bytes.len() as u64);
        self.inner.write_at(bytes, offset)
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.meter.add(self.part, pages_len(offset, bytes.len()));
        self.inner.write_through(bytes, offset)
    }

    forward! {
        write_back(offset: u64, len: usize, waits: bool) -> io::Result<()>;
        sync() -> io::Result<()>;
        set_len(len: u64) -> io::Result<()>;
        length() -> io::Result<u64>;
        read_exact_at(room: &mut [u8], offset: u64) -> io::Result<()>;
        read_at(offset: u64, len: usize) -> io::Result<Vec<u8>>;
        read_uncached_at(offset: u64, len: usize) -> io::Result<Vec<u8>>;
        read_into(room: &mut [u8], offset: u64, way: Way) -> io::Result<usize>;
        sync_filesystem() -> io::Result<()>;
        prefetch(offset: u64, len: usize);
        expect_random_reads();
        try_read_at(offset: u64, len: usize) -> io::Result<Vec<u8>>;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::disk::MemoryDisk;

    #[test]
    fn each_write_counts_for_the_part_of_its_file() {
        let part_of = |path: &Path| path.ends_with("log").then_some(DiskPart::Log);
        let disk = MeteredDisk::around(Arc::new(MemoryDisk::new()), part_of);
        disk.make_dirs(Path::new("/dir")).unwrap();
        for path in ["/dir/log", "/dir/block"].map(Path::new) {
            disk.create(path).unwrap().write_at(&[1; 9000], 0).unwrap();
            disk.open_to_write(path).unwrap().write_through(&[2; 2], 4095).unwrap();
            assert_eq!(disk.read(path).unwrap()[4094..4097], [1, 2, 2]);
        }
        let counted = disk.meter().unwrap().read(&[DiskPart::Log, DiskPart::Other]);
        assert_eq!(counted, [("log", 9000 + 8192), ("other", 0)]);
    }
}

//! The files of a disk cache: a sparse file for each block, of which the least recently used go first.
//!
//! ```text
//! SESSION-INDEX-CHECKSUM.block:   | 4 KiB: a seal of 8 bytes for each sector | sector 0 | sector 1 | ...
//! ```
//!
//! Holds: a sector is returned only if it matches its seal, a hash of its bytes, its block and its place. So
//! nothing is synced, and a torn, cut or swapped file is only a miss. All calls block.

use std::collections::{BTreeMap, HashMap};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::Path;

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::{BlockRef, SECTOR_LEN};

const HEAD_LEN: u64 = 4096;
const SEAL_LEN: u64 = 8;
const SUFFIX: &str = ".block";
/// A file counts as at least this long, which bounds the memory of the index.
const FILE_LEN_MIN: u64 = 64 << 10;
/// The cache leaves this part of its filesystem free: a twentieth.
const FREE_PART: u64 = 20;

pub(super) struct CacheFolder {
    /// Locked, so that one mount at a time counts the space.
    dir: File,
    len_max: u64,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    /// The last use and the space of each file.
    files: HashMap<String, (u64, u64)>,
    by_use: BTreeMap<u64, String>,
    len: u64,
}

impl Index {
    /// Notes a use of a file that takes `len` bytes.
    fn note(&mut self, name: &str, len: u64) {
        let now = self.by_use.last_key_value().map_or(0, |(last, _)| last + 1);
        let len = len.max(FILE_LEN_MIN);
        if let Some((used, before)) = self.files.insert(name.to_owned(), (now, len)) {
            self.by_use.remove(&used);
            self.len -= before;
        }
        self.by_use.insert(now, name.to_owned());
        self.len += len;
    }

    fn pop_above(&mut self, len_max: u64) -> Option<String> {
        if self.len <= len_max {
            return None;
        }
        let name = self.by_use.first_entry()?.remove();
        self.len -= self.files.remove(&name)?.1;
        Some(name)
    }
}

fn name_of(block: &BlockRef) -> String {
    format!("{}-{}-{}{SUFFIX}", block.id.session, block.id.index, block.checksum)
}

/// The seals of the sectors in `bytes`, which begin at the offset `from`, and their offset in the file.
fn seals(name: &str, from: u32, bytes: &[u8]) -> (Vec<u8>, u64) {
    let first = u64::from(from / SECTOR_LEN);
    let seal =
        |(sector, index)| xxh3_64_with_seed(sector, xxh3_64_with_seed(name.as_bytes(), index)).to_le_bytes();
    (bytes.chunks(SECTOR_LEN as usize).zip(first..).flat_map(seal).collect(), first * SEAL_LEN)
}

impl CacheFolder {
    /// Makes the directory, or takes over the files in it.
    pub(super) fn open(path: &Path, len_max: u64) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let dir = File::from(rustix::fs::open(
            path,
            OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        let found = dir.metadata()?;
        if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0 {
            return Err(io::Error::other(format!(
                "{} must belong to this user, with mode 700",
                path.display()
            )));
        }
        dir.try_lock().map_err(|e| io::Error::other(format!("another mount seems to use it ({e})")))?;
        let mut files = Vec::new();
        for entry in Dir::read_from(&dir)? {
            if let Ok(name) = entry?.file_name().to_str()
                && name.ends_with(SUFFIX)
            {
                let stat = rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
                files.push((stat.st_atime.max(stat.st_mtime), name.to_owned(), stat.st_blocks));
            }
        }
        files.sort_unstable();
        let mut index = Index::default();
        for (_, name, blocks) in files {
            index.note(&name, u64::try_from(i128::from(blocks) * 512).unwrap_or(0));
        }
        let folder = Self { dir, len_max, index: Mutex::new(index) };
        folder.shrink_to(len_max).map(|()| folder)
    }

    fn file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        Ok(rustix::fs::openat(
            &self.dir,
            name,
            flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::RUSR | Mode::WUSR,
        )?
        .into())
    }

    /// The whole sectors `from..end` of a block, if all of them are here and intact.
    pub(super) fn read(&self, block: &BlockRef, from: u32, end: u32) -> io::Result<Option<Bytes>> {
        let name = name_of(block);
        {
            let mut index = self.index.lock();
            let Some(&(_, len)) = index.files.get(&name) else { return Ok(None) };
            index.note(&name, len);
        }
        let read = self.file(&name, OFlags::RDONLY).and_then(|file| {
            let mut bytes = vec![0; end.saturating_sub(from) as usize];
            file.read_exact_at(&mut bytes, HEAD_LEN + u64::from(from))?;
            let (expected, at) = seals(&name, from, &bytes);
            let mut stored = vec![0; expected.len()];
            file.read_exact_at(&mut stored, at)?;
            Ok((stored == expected).then(|| bytes.into()))
        });
        match read {
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => Ok(None),
            // An unreadable file must not fail again and again.
            Err(e) => self.remove(&name).and(Err(e)),
            read => read,
        }
    }

    /// Stores whole sectors, unless other files have filled the disk.
    pub(super) fn write(&self, block: &BlockRef, from: u32, bytes: &[u8]) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(&self.dir)?;
        let used = self.index.lock().len;
        let room =
            (used + disk.f_bavail * disk.f_frsize).saturating_sub(disk.f_blocks / FREE_PART * disk.f_frsize);
        let for_others = room.min(self.len_max).checked_sub(HEAD_LEN + bytes.len() as u64);
        self.shrink_to(for_others.unwrap_or(0))?;
        if for_others.is_none() {
            return Ok(());
        }
        let name = name_of(block);
        let file = self.file(&name, OFlags::WRONLY | OFlags::CREATE)?;
        let (seals, at) = seals(&name, from, bytes);
        let written =
            file.write_all_at(bytes, HEAD_LEN + u64::from(from)).and_then(|()| file.write_all_at(&seals, at));
        // Some filesystems count new blocks late.
        let len = (file.metadata()?.blocks() * 512).max(bytes.len() as u64);
        self.index.lock().note(&name, len);
        written.and_then(|()| self.shrink_to(self.len_max))
    }

    fn shrink_to(&self, len_max: u64) -> io::Result<()> {
        std::iter::from_fn(|| self.index.lock().pop_above(len_max)).try_for_each(|name| self.remove(&name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.dir, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }
}

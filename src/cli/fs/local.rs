//! Local files, as `put` reads them and `get` writes them: in whole blocks, without copying the bytes in
//! memory.
//!
//! All reads and writes run on threads for blocking work. Holds: bytes are read and written in order, each
//! once; holes stay holes; the caller makes a written file durable.
//! Not here: names and attributes (`get`, `put`).
//!
//! The disk starts to write each block at once, while later blocks are still in flight. Otherwise all the
//! writing would be left to the fsync at the end (decision 0012).

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use indicatif::ProgressBar;
use rustix::fs::{Advice, SeekFrom, seek};
use rustix::io::Errno;

use crate::client::{BlockReader, BlockWriter};
use crate::runtime::{self, Buffer};

/// A write of at least this length is sent to the disk at once. For a shorter write, the kernel chooses the
/// moment.
const BEGIN_MIN: usize = 256 << 10;

/// A regular local file that is read or written from its start. It advances a progress bar.
#[derive(Clone, Debug)]
pub(super) struct LocalFile {
    file: Arc<File>,
    at: u64,
    /// The holes that reads leave out.
    holes: Arc<[Range<u64>]>,
    bar: ProgressBar,
}

impl LocalFile {
    pub(super) fn new(file: Arc<File>, holes: Vec<Range<u64>>, bar: ProgressBar) -> Self {
        Self { file, at: 0, holes: holes.into(), bar }
    }

    fn advance(&mut self, len: u64) {
        self.at += len;
        self.bar.inc(len);
    }
}

/// The holes of a file, in order.
pub(super) fn holes_of(file: &File, metadata: &Metadata) -> io::Result<Vec<Range<u64>>> {
    let mut holes = Vec::new();
    let mut at = 0;
    let size = metadata.len();
    // Only a file that takes less space than its size is worth the search. cp(1) decides in the same way.
    while at < size && metadata.blocks() < size / 512 {
        let start = match seek(file, SeekFrom::Hole(at)) {
            Ok(start) if (at..size).contains(&start) => start,
            // No hole follows, the file has become shorter, or its filesystem cannot tell.
            Ok(_) | Err(Errno::NXIO | Errno::INVAL | Errno::NOTSUP) => break,
            Err(error) => return Err(error.into()),
        };
        at = match seek(file, SeekFrom::Data(start)) {
            Err(Errno::NXIO) => size,
            data => data?,
        };
        if at <= start {
            break;
        }
        holes.push(start..at);
    }
    Ok(holes)
}

impl BlockReader for LocalFile {
    async fn fill(&mut self, mut room: Buffer, mut filled: usize) -> io::Result<(Buffer, usize)> {
        let file = self.file.clone();
        let holes = self.holes.clone();
        let mut at = self.at;
        let (room, filled, at) = runtime::blocking("read local file", move || {
            while filled < room.len() {
                let mut len = room.len() - filled;
                if let Some(hole) = holes.get(holes.partition_point(|hole| hole.end <= at)) {
                    if hole.start <= at {
                        at = hole.end;
                        continue;
                    }
                    len = len.min(usize::try_from(hole.start - at).unwrap_or(usize::MAX));
                }
                match file.read_at(&mut room[filled..filled + len], at) {
                    Ok(0) => break,
                    Ok(len) => (filled, at) = (filled + len, at + len as u64),
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(e),
                }
            }
            Ok((room, filled, at))
        })
        .await?;
        self.advance(at - self.at);
        Ok((room, filled))
    }

    fn skipped_holes(&self) -> &[Range<u64>] {
        &self.holes[..self.holes.partition_point(|hole| hole.end <= self.at)]
    }
}

impl BlockWriter for LocalFile {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        let file = self.file.clone();
        let at = self.at;
        let len = bytes.len() as u64;
        runtime::blocking("write local file", move || write(&file, &bytes, at)).await?;
        self.advance(len);
        Ok(())
    }

    async fn take_hole(&mut self, len: u64) -> io::Result<()> {
        self.advance(len);
        let file = self.file.clone();
        let size = self.at;
        runtime::blocking("extend local file", move || file.set_len(size)).await
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes `bytes` at the offset `at`, and asks the kernel to start writing them to the disk.
fn write(file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    file.write_all_at(bytes, at)?;
    if bytes.len() >= BEGIN_MIN {
        // `DontNeed` tells the kernel that it may drop these pages from its cache. The pages are dirty, so
        // the kernel starts to write them to the disk. The call does not wait for the disk.
        let len = NonZeroU64::new(bytes.len() as u64);
        if let Err(error) = rustix::fs::fadvise(file, at, len, Advice::DontNeed) {
            logs::debug!(%error, "the system decides when to write");
        }
    }
    Ok(())
}

/// An fsync that accepts what has none: pipes, terminals, and the directories of some filesystems.
pub(super) fn sync(file: &File) -> io::Result<()> {
    match rustix::fs::fsync(file) {
        Err(Errno::INVAL) => Ok(()),
        synced => Ok(synced?),
    }
}

/// Standard output, a pipe or a device. Bytes are written at its current position.
#[derive(Clone, Debug)]
pub(super) struct Output(Arc<File>);

impl Output {
    /// Opens a pipe or a device, as a shell does for `>`. A pipe waits for its reader.
    pub(super) async fn open(path: &Path) -> io::Result<Self> {
        let path = path.to_owned();
        let open = move || File::options().write(true).truncate(true).open(path);
        Ok(Self(Arc::new(runtime::blocking("open local file", open).await?)))
    }

    /// Makes the bytes durable, if they went to a disk.
    pub(super) async fn sync(self) -> io::Result<()> {
        runtime::blocking("sync local file", move || sync(&self.0)).await
    }

    /// Duplicates the descriptor of standard output.
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(File::from(io::stdout().as_fd().try_clone_to_owned()?))))
    }
}

impl BlockWriter for Output {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        let file = self.0.clone();
        runtime::blocking("write standard output", move || (&*file).write_all(&bytes)).await
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_written_in_parts_is_read_back_in_other_parts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut room = Buffer::new(3_000_000, 0, 0);
        room.iter_mut().enumerate().for_each(|(i, byte)| *byte = (i * 7 + i / 251).to_le_bytes()[0]);
        let bytes = room.freeze(3_000_000);
        let local = |file: io::Result<File>| {
            LocalFile::new(Arc::new(file.unwrap()), Vec::new(), ProgressBar::hidden())
        };
        let mut file = local(File::create(&path));
        // The first write covers whole pages. The second ends within a page, the third starts within a page,
        // and the fourth lies inside one page.
        let mut at = 0;
        for to in [1 << 20, (1 << 20) + 300_001, 2_000_000, 2_000_001, 3_000_000] {
            file.take(bytes.slice(at..to)).await.unwrap();
            at = to;
        }
        file.end().await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes);

        let mut file = local(File::open(&path));
        let mut found = Vec::new();
        loop {
            let (room, filled) = file.fill(Buffer::new(700_000, 0, 0), 100).await.unwrap();
            found.extend_from_slice(&room[100..filled]);
            if filled < room.len() {
                break;
            }
        }
        assert_eq!(found, bytes);
    }
}

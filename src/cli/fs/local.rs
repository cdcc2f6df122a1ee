//! Local files, as `put` reads them and `get` writes them: in whole blocks, without copying the bytes in
//! memory.
//!
//! All reads and writes run on threads for blocking work. Holds: bytes are read and written in order, each
//! once; when `end` returns, the file is durable.
//! Not here: names and attributes (`get`, `put`).
//!
//! The disk starts to write each block at once, while later blocks are still in flight. Otherwise all the
//! writing would be left to the fsync at the end (decision 0012).

use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::Advice;

use crate::client::{BlockReader, BlockWriter};
use crate::runtime::{self, Buffer};

/// A write of at least this length is sent to the disk at once. For a shorter write, the kernel chooses the
/// moment.
const BEGIN_MIN: usize = 256 << 10;

/// A local file that is read or written from its start.
#[derive(Debug)]
pub(super) struct LocalFile {
    file: Arc<File>,
    at: u64,
}

impl LocalFile {
    /// Opens a file for reading.
    pub(super) async fn open(path: &Path) -> io::Result<Self> {
        let path = path.to_owned();
        let file = runtime::blocking("open local file", move || File::open(path)).await?;
        Ok(Self { file: Arc::new(file), at: 0 })
    }

    /// Creates a file for writing; it must not exist yet.
    pub(super) async fn create(path: &Path) -> io::Result<Self> {
        let path = path.to_owned();
        // Only the owner may read the file until it is filled; `get` then sets the final mode.
        let create = move || File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = runtime::blocking("create local file", create).await?;
        Ok(Self { file: Arc::new(file), at: 0 })
    }
}

impl BlockReader for LocalFile {
    async fn fill(&mut self, mut room: Buffer, from: usize) -> io::Result<(Buffer, usize)> {
        let (file, at) = (self.file.clone(), self.at);
        let (room, filled) = runtime::blocking("read local file", move || {
            let mut filled = from;
            while filled < room.len() {
                match file.read_at(&mut room[filled..], at + (filled - from) as u64) {
                    Ok(0) => break,
                    Ok(len) => filled += len,
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(e),
                }
            }
            Ok((room, filled))
        })
        .await?;
        self.at += (filled - from) as u64;
        Ok((room, filled))
    }
}

impl BlockWriter for LocalFile {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        let (file, at, len) = (self.file.clone(), self.at, bytes.len() as u64);
        runtime::blocking("write local file", move || write(&file, &bytes, at)).await?;
        self.at += len;
        Ok(())
    }

    /// Makes everything written durable.
    async fn end(&mut self) -> io::Result<()> {
        let file = self.file.clone();
        runtime::blocking("sync local file", move || file.sync_all()).await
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
            tracing::debug!(%error, "the system decides when to write");
        }
    }
    Ok(())
}

/// Standard output. It may be a file, a pipe or a terminal, so bytes are written at its current position.
#[derive(Debug)]
pub(super) struct Output(Arc<File>);

impl Output {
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
        let mut file = LocalFile::create(&path).await.unwrap();
        // The first write covers whole pages. The second ends within a page, the third starts within a page,
        // and the fourth lies inside one page.
        let mut at = 0;
        for to in [1 << 20, (1 << 20) + 300_001, 2_000_000, 2_000_001, 3_000_000] {
            file.take(bytes.slice(at..to)).await.unwrap();
            at = to;
        }
        file.end().await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
        assert_eq!(LocalFile::create(&path).await.unwrap_err().kind(), io::ErrorKind::AlreadyExists);

        let mut file = LocalFile::open(&path).await.unwrap();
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

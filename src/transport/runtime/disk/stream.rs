//! A file that is read or written from its start to its end.
//!
//! The code for snapshots wraps the stream in a buffered reader or writer.
//! Holds: the stream has its own position, so the file may be read elsewhere at the same time.

use std::io::{self, Read, Write};

use super::{DiskFile, Way};

/// A file and the current position in it.
#[derive(Debug)]
pub struct FileStream {
    file: Box<dyn DiskFile>,
    at: u64,
    way: Way,
}

impl FileStream {
    /// The file from its start.
    #[must_use]
    pub fn new(file: Box<dyn DiskFile>) -> Self {
        Self { file, at: 0, way: Way::Cached }
    }

    /// The file from its start, for reads that bypass the page cache.
    #[must_use]
    pub fn uncached(file: Box<dyn DiskFile>) -> Self {
        Self { file, at: 0, way: Way::Direct }
    }
}

impl Read for FileStream {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let read = match self.way {
            Way::Cached => self.file.read_into(room, self.at, Way::Cached)?,
            Way::Direct => self.file.read_uncached_at(self.at, room.len())?.as_slice().read(room)?,
        };
        self.at += read as u64;
        Ok(read)
    }
}

impl Write for FileStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! What background work needs to know of the directories, and the place of the scrub in each.
//!
//! ```text
//! DIR/pohmelfs-data.scrub    version u8, 1 | `ScrubCursor`, bincode | crc32c of both, little-endian
//! ```
//!
//! Holds: the file is replaced as a whole. Without it, the scrub of the directory only begins anew.

use std::io;

use serde::{Deserialize, Serialize};

use super::directory::BLOCK_PATIENCE;
use super::{BlockStore, StoreError};
use crate::types::{BlockId, Timestamp, codec};

const FILE: &str = "pohmelfs-data.scrub";
const TEMP: &str = "pohmelfs-data.scrub.tmp";
const VERSION: u8 = 1;
/// More than any such file has.
const LEN_MAX: usize = 256;

/// How far the scrub of a directory has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScrubCursor {
    /// When this round over the directory began.
    pub began: Timestamp,
    /// The last block that is done, and the number of those.
    pub after: Option<BlockId>,
    pub done_count: u64,
}

impl ScrubCursor {
    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = codec::encode(&(VERSION, self)).map_err(io::Error::other)?;
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        Ok(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        let (version, cursor): (u8, Self) = codec::decode(body).ok()?;
        (version == VERSION && u32::from_le_bytes(*crc) == crc32c::crc32c(body)).then_some(cursor)
    }
}

impl BlockStore {
    /// The directories that take writes.
    pub(crate) fn working_directories(&self) -> impl Iterator<Item = usize> {
        self.directories.iter().enumerate().filter(|(_, d)| d.takes_writes()).map(|(index, _)| index)
    }

    /// The directory in whose turn background work handles a block: the first working one that has a copy.
    pub(crate) fn directory_of(&self, id: BlockId) -> Option<usize> {
        let copies = self.index.lock().get(id)?.copies;
        self.holders(copies).min_by_key(|(_, directory)| !directory.takes_writes()).map(|(index, _)| index)
    }

    pub(crate) fn scrub_cursor(&self, index: usize) -> Option<ScrubCursor> {
        let directory = &self.directories[index];
        let read = directory.with_files(BLOCK_PATIENCE, |files| {
            let bytes = files.disk.open(&files.path.join(FILE))?.read_at(0, LEN_MAX)?;
            ScrubCursor::decode(&bytes).ok_or_else(|| io::Error::other("it is damaged"))
        });
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::NotFound
        {
            logs::warn!(dir = %directory.path.display(), reason = %error, "cannot read {FILE}; the scrub begins anew");
        }
        read.ok()
    }

    pub(crate) fn keep_scrub_cursor(&self, index: usize, cursor: ScrubCursor) -> Result<(), StoreError> {
        let directory = &self.directories[index];
        let written = directory.with_files(BLOCK_PATIENCE, move |files| {
            files.disk.replace(&files.path.join(FILE), &files.path.join(TEMP), &cursor.encode()?)
        });
        written.map_err(|source| StoreError::Io { what: "write", path: directory.path.join(FILE), source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_scrub_cursor() {
        let cursor = ScrubCursor { began: Timestamp(5), after: "7:300".parse().ok(), done_count: 2 };
        let bytes = cursor.encode().unwrap();
        assert_eq!(ScrubCursor::decode(&bytes), Some(cursor));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!([ScrubCursor::decode(&damaged), ScrubCursor::decode(&bytes[..at])], [None; 2]);
        }
        crate::golden::check("scrub_cursor", vec![("in a round".to_owned(), bytes)]);
    }
}

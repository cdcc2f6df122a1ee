//! The high-water mark: the newest state of the metadata that this server has seen.
//!
//! ```text
//! DIR/pohmelfs-data.witness    version u8, 1 | `HighWaterMark`, bincode | crc32c of both, little-endian
//! ```
//!
//! Holds: the file is replaced as a whole. Of the files of all directories, the one written last counts.
//! Not here: what follows from it (`data/history_check`).

use std::io;

use serde::{Deserialize, Serialize};

use super::directory::{BLOCK_PATIENCE, Directory};
use super::{BlockStore, DirectoryState, StoreError};
use crate::types::codec;
use crate::wire::history::Mark;

const FILE: &str = "pohmelfs-data.witness";
const TEMP: &str = "pohmelfs-data.witness.tmp";
const VERSION: u8 = 1;
/// More than any such file has.
const LEN_MAX: usize = 256;

/// What a data server remembers of the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HighWaterMark {
    /// Counts the writes of the file.
    pub serial: u64,
    /// The newest state that was seen.
    pub mark: Mark,
    /// A state was seen that only its log index showed to be older. That state may have passed `mark` since.
    pub is_in_doubt: bool,
}

impl HighWaterMark {
    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = codec::encode(&(VERSION, self)).map_err(io::Error::other)?;
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        Ok(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        let (version, high_water): (u8, Self) = codec::decode(body).ok()?;
        (version == VERSION && u32::from_le_bytes(*crc) == crc32c::crc32c(body)).then_some(high_water)
    }
}

impl BlockStore {
    /// The high-water mark that was written last; the default if no directory has one.
    pub(crate) fn high_water(&self) -> HighWaterMark {
        let present =
            self.directories.iter().filter(|directory| directory.state().0 != DirectoryState::Missing);
        present.filter_map(read).max_by_key(|high_water| high_water.serial).unwrap_or_default()
    }

    /// Durably writes the high-water mark into the first directory that takes it, or into all directories.
    pub(crate) fn keep_high_water(&self, high_water: HighWaterMark, in_all: bool) -> Result<(), StoreError> {
        let mut kept = Err(StoreError::NoDirectory);
        for (index, directory) in self.directories.iter().enumerate() {
            if !directory.takes_writes() || self.is_leaving(index) || (kept.is_ok() && !in_all) {
                continue;
            }
            let written = directory.with_files(BLOCK_PATIENCE, move |files| {
                files.disk.replace(&files.path.join(FILE), &files.path.join(TEMP), &high_water.encode()?)
            });
            kept = kept.or(written.map_err(|source| {
                directory.note_error("write", &source);
                StoreError::Io { what: "write", path: directory.path.join(FILE), source }
            }));
        }
        kept
    }
}

fn read(directory: &Directory) -> Option<HighWaterMark> {
    let read = directory.with_files(BLOCK_PATIENCE, |files| {
        let bytes = files.disk.open(&files.path.join(FILE))?.read_at(0, LEN_MAX)?;
        HighWaterMark::decode(&bytes).ok_or_else(|| io::Error::other("it is damaged"))
    });
    if let Err(error) = &read
        && error.kind() != io::ErrorKind::NotFound
    {
        logs::warn!(dir = %directory.path.display(), reason = %error, "cannot read {FILE}; it will be written anew");
    }
    read.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterId, LogIndex};

    #[test]
    fn golden_high_water_mark() {
        let mark = Mark { cluster: ClusterId(5), index: LogIndex(300), signature: 7 };
        let high_water = HighWaterMark { serial: 2, mark, is_in_doubt: true };
        let bytes = high_water.encode().unwrap();
        assert_eq!(HighWaterMark::decode(&bytes), Some(high_water));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!([HighWaterMark::decode(&damaged), HighWaterMark::decode(&bytes[..at])], [None; 2]);
        }
        crate::golden::check("witness", vec![("in doubt".to_owned(), bytes)]);
    }
}

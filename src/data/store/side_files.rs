//! Small files in the data directories, in which the server remembers something about its cluster.
//!
//! ```text
//! DIR/NAME    version u8, 1 | the value, bincode | crc32c of both, little-endian
//! ```
//!
//! Holds: a file is replaced as a whole. A damaged one counts as absent.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::directory::{BLOCK_PATIENCE, Directory};
use super::{BlockStore, DirectoryState, StoreError};
use crate::types::codec;

const VERSION: u8 = 1;

/// The value in such a file.
pub(super) trait SideFile: Serialize + DeserializeOwned + Clone + Send + 'static {
    const NAME: &'static str;
    /// More bytes than any such file has.
    const LEN_MAX: usize;

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = codec::encode(&(VERSION, self)).map_err(io::Error::other)?;
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        Ok(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        let (version, value): (u8, Self) = codec::decode(body).ok()?;
        (version == VERSION && u32::from_le_bytes(*crc) == crc32c::crc32c(body)).then_some(value)
    }
}

impl BlockStore {
    /// The values in all directories that have the file.
    pub(super) fn side_files<T: SideFile>(&self) -> impl Iterator<Item = T> {
        self.directories
            .iter()
            .filter(|directory| directory.state().0 != DirectoryState::Missing)
            .filter_map(read)
    }

    /// Durably writes the file into the first directory that takes it, or into all directories.
    pub(super) fn keep_side_file<T: SideFile>(&self, value: &T, in_all: bool) -> Result<(), StoreError> {
        let mut kept = Err(StoreError::NoDirectory);
        for (index, directory) in self.directories.iter().enumerate() {
            if !directory.takes_writes() || self.is_leaving(index) || (kept.is_ok() && !in_all) {
                continue;
            }
            let value = value.clone();
            let written = directory.with_files(BLOCK_PATIENCE, move |files| {
                let path = files.path.join(T::NAME);
                files.disk.replace(&path, &path.with_added_extension("tmp"), &value.encode()?)
            });
            kept = kept.or(written.map_err(|source| {
                directory.note_error("write", &source);
                StoreError::Io { what: "write", path: directory.path.join(T::NAME), source }
            }));
        }
        kept
    }
}

fn read<T: SideFile>(directory: &Directory) -> Option<T> {
    let read = directory.with_files(BLOCK_PATIENCE, |files| {
        let bytes = files.disk.open(&files.path.join(T::NAME))?.read_at(0, T::LEN_MAX)?;
        T::decode(&bytes).ok_or_else(|| io::Error::other("it is damaged"))
    });
    if let Err(error) = &read
        && error.kind() != io::ErrorKind::NotFound
    {
        logs::warn!(dir = %directory.path.display(), reason = %error, "cannot read {}; it will be written anew", T::NAME);
    }
    read.ok()
}

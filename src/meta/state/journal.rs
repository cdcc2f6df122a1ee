//! The store on a disk that sled cannot use: all entries in memory, and a journal of the writes.
//!
//! Simulations use it. Holds: as with sled, nothing is synced before the store is closed, so after a reboot
//! the view is rebuilt. Not here: making the file shorter. A new view begins a new journal.
//!
//! ```text
//! write*   len u32 le | key and value, or no value (bincode) | crc32c u32 le
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::record::{seal, unseal};
use super::store::{DatabaseError, RecordVisitor, Store};
use crate::runtime::disk::{Disk, DiskFile};
use crate::types::codec;

const FILE: &str = "journal";

type Write = (Bytes, Option<Bytes>);

pub(super) struct Journal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: Box<dyn DiskFile>,
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    entries: BTreeMap<Bytes, Bytes>,
    /// Bytes of the whole writes in the file.
    len: usize,
}

impl Written {
    fn note(&mut self, (key, value): Write, len: usize) {
        self.len += len;
        match value {
            Some(value) => self.entries.insert(key, value),
            None => self.entries.remove(&key),
        };
    }
}

impl Journal {
    /// Opens or makes the journal in `dir`, and cuts it off before the first write that is not whole.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        disk.make_dirs(dir)?;
        let path = dir.join(FILE);
        let file = match disk.open_to_write(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => disk.create(&path),
            opened => opened,
        }?;
        let bytes = file.read_at(0, usize::try_from(file.length()?).unwrap_or(usize::MAX))?;
        let mut written = Written::default();
        while let Some((write, len)) = first_write(&bytes[written.len..]) {
            written.note(write, len);
        }
        if written.len < bytes.len() {
            logs::warn!(journal = %path.display(), offset = written.len, "the torn end of the view is cut off");
            file.set_len(written.len as u64)?;
        }
        Ok(Self { disk, dir: dir.to_owned(), file, written: Mutex::new(written) })
    }
}

/// The write at the start of `bytes`, and its length.
fn first_write(bytes: &[u8]) -> Option<(Write, usize)> {
    let (head, rest) = bytes.split_first_chunk()?;
    let sealed = rest.get(..u32::from_le_bytes(*head) as usize)?;
    Some((codec::decode(unseal(b"", sealed)?).ok()?, head.len() + sealed.len()))
}

impl Store for Journal {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        Ok(self.written.lock().entries.get(key).cloned())
    }

    fn each(&self, prefix: &[u8], visit: RecordVisitor<'_>) -> Result<(), DatabaseError> {
        let written = self.written.lock();
        let from = written.entries.range(Bytes::copy_from_slice(prefix)..);
        from.take_while(|(key, _)| key.starts_with(prefix))
            .try_for_each(|(key, value)| visit(key, value))
            .map_err(DatabaseError::Rejected)
    }

    fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), DatabaseError> {
        let write: Write = (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice));
        let sealed = seal(b"", &codec::encode(&write).map_err(io::Error::other)?);
        let head = u32::try_from(sealed.len()).map_err(io::Error::other)?.to_le_bytes();
        let bytes = [&head[..], &sealed].concat();
        let mut written = self.written.lock();
        self.file.write_at(&bytes, written.len as u64)?;
        written.note(write, bytes.len());
        Ok(())
    }

    /// A journal needs no reservation, because a write that fails on its disk leaves nothing behind.
    fn has_room(&self) -> bool {
        true
    }

    fn disk_bytes(&self) -> u64 {
        self.written.lock().len as u64
    }

    fn close(self: Box<Self>) -> Result<(), DatabaseError> {
        self.file.sync().and_then(|()| self.disk.sync_dir(&self.dir)).map_err(DatabaseError::Io)
    }
}

//! A *cut*: the records of sled as they were at one moment, read in chunks while the writer continues to
//! write.
//!
//! `core` reads the cut, and `writer` keeps it consistent.
//! Holds: all chunks together are the records of one stamp. The writer may want to change a record that the
//! cut has not read yet. Then the writer first saves the old value, the record's *pre-image*, and a later
//! chunk uses that value. Reader and writer hold the disk lock for one chunk or one batch at a time.
//!
//! Memory: one pre-image for each record that changed before the cut read it, up to a limit. Above the limit,
//! the writer waits until the cut has moved on. Meanwhile applied changes collect in the overlay; when the
//! overlay is full too, apply waits.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::engines::Engine;
use super::record::{Merged, Stamp};
use crate::namespace::{Key, ViewError};

/// Maximum number of records in one chunk. Reading that many locks sled for about a millisecond.
const CHUNK_RECORDS: usize = 1024;
/// Bytes in one chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Bytes of a pre-image besides its key and value.
const PRE_IMAGE_OVERHEAD: u64 = 128;

/// What sled holds. Protected by the disk lock.
#[derive(Default)]
pub(super) struct Disk {
    /// The stamp of the state in sled.
    pub stamp: Stamp,
    /// The cut that is being read, if any.
    pub cut: Option<Cut>,
}

/// How far a cut has been read.
#[derive(Default)]
pub(super) struct Cut {
    /// The last key that the cut has read. A fresh cut starts at the empty key, which no record has.
    done: Key,
    /// The old values of records that the cut has not read yet, and that have changed since the cut began.
    /// `None` means that the record did not exist when the cut began.
    pre_images: BTreeMap<Key, Option<Bytes>>,
    bytes: u64,
}

fn size(key: &[u8], value: Option<&Bytes>) -> u64 {
    PRE_IMAGE_OVERHEAD + (key.len() + value.map_or(0, Bytes::len)) as u64
}

impl Disk {
    /// Saves the old values (pre-images) of the records that `batch` changes, unless the cut has already read
    /// these records. Returns false if there is no room for more pre-images now.
    pub(super) fn keep_pre_images(&mut self, batch: &BTreeMap<Key, Merged>, bytes_max: u64) -> bool {
        let Some(cut) = &mut self.cut else { return true };
        if cut.bytes >= bytes_max {
            return false;
        }
        for (key, merged) in batch.range::<Key, _>((Bound::Excluded(&cut.done), Bound::Unbounded)) {
            if !cut.pre_images.contains_key(key) {
                cut.bytes += size(key, merged.old.as_ref());
                cut.pre_images.insert(key.clone(), merged.old.clone());
            }
        }
        true
    }
}

impl Cut {
    /// The next chunk of records of the cut, in key order. A chunk may be empty; only `None` marks the end.
    pub(super) fn chunk(&mut self, engine: &Engine) -> Result<Option<Vec<(Key, Bytes)>>, ViewError> {
        let mut present = Vec::new();
        let mut bytes = 0;
        for record in engine.range(Bound::Excluded(self.done.as_ref()), Bound::Unbounded) {
            let (key, value) = record?;
            bytes += key.len() + value.len();
            present.push((Key::from(&key[..]), value));
            if present.len() >= CHUNK_RECORDS || bytes >= CHUNK_BYTES {
                break;
            }
        }
        let last = present.last().map(|(key, _)| key.clone());
        let mut old = std::mem::take(&mut self.pre_images);
        if let Some(last) = &last {
            // Pre-images after the last key of the chunk belong to later chunks.
            self.pre_images = old.split_off(last);
            if let Some(own) = self.pre_images.remove(last) {
                old.insert(last.clone(), own);
            }
        }
        self.bytes -= old.iter().map(|(key, value)| size(key, value.as_ref())).sum::<u64>();
        match last {
            Some(last) => self.done = last,
            None if old.is_empty() => return Ok(None),
            None => {}
        }
        if old.is_empty() {
            return Ok(Some(present));
        }
        for (key, value) in present {
            old.entry(key).or_insert(Some(value));
        }
        Ok(Some(old.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()))
    }
}

//! An external merge sort: sorts more entries than fit into memory.
//!
//! A full buffer becomes a sorted *run* in the file of level 0. When a level has `FAN_IN` runs, they are
//! merged into one run of the next level, and their file is dropped.
//!
//! ```text
//! run = chunk ...      chunk = length:4 crc32c:4 (length:4 entry) ...
//! ```
//!
//! Holds: the sort is stable. Its memory is one buffer, and a chunk of each run that is being merged. Entries
//! that fit into one buffer need no file.
//! Not here: files. The caller supplies them, so pure code can sort, and a simulation keeps its own disks.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::{self, CodecError};

/// The memory of a buffer. With `FAN_IN`, 16 GiB of entries are written only twice.
pub const SORT_BUFFER_LEN: usize = 4 << 20;
const FAN_IN: usize = if cfg!(test) { 3 } else { 64 };
const CHUNK_LEN: usize = if cfg!(test) { 100 } else { 16 << 10 };
const HEAD_LEN: usize = 8;

/// A temporary file cannot be made, written or read.
#[derive(Debug, thiserror::Error)]
#[error("sorting in a temporary file: {0}")]
pub struct ScratchError(pub String);

impl From<CodecError> for ScratchError {
    fn from(error: CodecError) -> Self {
        Self(error.to_string())
    }
}

impl From<ScratchError> for std::io::Error {
    fn from(error: ScratchError) -> Self {
        Self::other(error)
    }
}

/// Makes temporary files.
pub trait Scratch: Send + Sync {
    /// An empty file, which is gone when it is dropped.
    fn file(&self) -> Result<Box<dyn ScratchFile>, ScratchError>;

    /// The bytes that one sorter may buffer.
    fn buffer_len(&self) -> usize {
        SORT_BUFFER_LEN
    }
}

/// A temporary file.
pub trait ScratchFile: Send + Sync {
    fn append(&mut self, bytes: &[u8]) -> Result<(), ScratchError>;
    fn read_exact_at(&self, room: &mut [u8], offset: u64) -> Result<(), ScratchError>;
}

/// Keeps the files in memory, for entries that come from memory anyway.
pub struct MemoryScratch {
    pub buffer_len: usize,
}

impl Scratch for MemoryScratch {
    fn file(&self) -> Result<Box<dyn ScratchFile>, ScratchError> {
        Ok(Box::new(Vec::new()))
    }

    fn buffer_len(&self) -> usize {
        self.buffer_len
    }
}

impl ScratchFile for Vec<u8> {
    fn append(&mut self, bytes: &[u8]) -> Result<(), ScratchError> {
        self.extend_from_slice(bytes);
        Ok(())
    }

    fn read_exact_at(&self, room: &mut [u8], offset: u64) -> Result<(), ScratchError> {
        let found = usize::try_from(offset).ok().and_then(|at| self.get(at..)?.get(..room.len()));
        room.copy_from_slice(found.ok_or_else(damaged)?);
        Ok(())
    }
}

fn damaged() -> ScratchError {
    ScratchError("the file does not hold what was written".into())
}

/// A key or a value of a sorter.
pub trait Storable: Serialize + DeserializeOwned {}

impl<T: Serialize + DeserializeOwned> Storable for T {}

/// Takes entries in any order.
pub struct Sorter<K, V> {
    scratch: Arc<dyn Scratch>,
    buffer: Vec<(K, V)>,
    buffered_len: usize,
    levels: Vec<Level>,
}

impl<K: Ord + Storable, V: Storable> Sorter<K, V> {
    #[must_use]
    pub fn new(scratch: &Arc<dyn Scratch>) -> Self {
        Self { scratch: scratch.clone(), buffer: Vec::new(), buffered_len: 0, levels: Vec::new() }
    }

    pub fn push(&mut self, key: K, value: V) -> Result<(), ScratchError> {
        if self.buffer(key, value)? { self.spill() } else { Ok(()) }
    }

    /// The first half of [`Sorter::push`]. Returns true if [`Sorter::spill`] must follow.
    pub fn buffer(&mut self, key: K, value: V) -> Result<bool, ScratchError> {
        let entry = (key, value);
        // The encoded length stands for what the entry has on the heap.
        self.buffered_len += size_of::<(K, V)>() + codec::encoded_len(&entry)?;
        self.buffer.push(entry);
        Ok(self.buffered_len >= self.scratch.buffer_len())
    }

    /// The entries in the order of their keys.
    pub fn finish(self) -> Result<Sorted<K, V>, ScratchError> {
        Sorted::merging(self.levels, self.buffer)
    }

    /// Moves the buffer into the files.
    pub fn spill(&mut self) -> Result<(), ScratchError> {
        self.buffered_len = 0;
        let mut run = Sorted::merging(Vec::new(), std::mem::take(&mut self.buffer))?;
        for at in 0..=self.levels.len() {
            if at == self.levels.len() {
                self.levels.push(Level::new(&*self.scratch)?);
            }
            let level = &mut self.levels[at];
            level.write_run(&mut |out| {
                let Some(entry) = run.pop()? else { return Ok(false) };
                codec::encode_into(&entry, out)?;
                Ok(true)
            })?;
            if level.runs.len() < FAN_IN {
                break;
            }
            run = Sorted::merging(vec![std::mem::replace(level, Level::new(&*self.scratch)?)], Vec::new())?;
        }
        Ok(())
    }
}

/// Gives entries in the order of their keys.
pub struct Sorted<K, V> {
    /// The oldest first.
    runs: Vec<Run>,
    /// Counts as the last run.
    buffer: std::vec::IntoIter<(K, V)>,
    /// The next key of each run, with the index of that run.
    keys: BinaryHeap<Reverse<(K, usize)>>,
    values: Vec<Option<V>>,
}

impl<K: Ord + Storable, V: Storable> Sorted<K, V> {
    fn merging(levels: Vec<Level>, mut buffer: Vec<(K, V)>) -> Result<Self, ScratchError> {
        buffer.sort_by(|a, b| a.0.cmp(&b.0));
        let runs = Vec::from_iter(levels.into_iter().rev().flat_map(Level::into_runs));
        let mut all = Self { runs, buffer: buffer.into_iter(), keys: BinaryHeap::new(), values: Vec::new() };
        for run in 0..=all.runs.len() {
            all.values.push(None);
            all.advance(run)?;
        }
        Ok(all)
    }

    fn advance(&mut self, run: usize) -> Result<(), ScratchError> {
        let next = match self.runs.get_mut(run) {
            Some(run) => run.entry()?.map(|entry| codec::decode(&entry)).transpose()?,
            None => self.buffer.next(),
        };
        if let Some((key, value)) = next {
            self.keys.push(Reverse((key, run)));
            self.values[run] = Some(value);
        }
        Ok(())
    }

    /// The key of the next entry.
    #[must_use]
    pub fn peek(&self) -> Option<&K> {
        self.keys.peek().map(|Reverse((key, _))| key)
    }

    pub fn pop(&mut self) -> Result<Option<(K, V)>, ScratchError> {
        let Some(Reverse((key, run))) = self.keys.pop() else { return Ok(None) };
        let value = self.values[run].take();
        self.advance(run)?;
        Ok(Some(key).zip(value))
    }

    /// Takes the next entry if its key is wanted.
    pub fn pop_if(&mut self, is_wanted: impl FnOnce(&K) -> bool) -> Result<Option<(K, V)>, ScratchError> {
        if self.peek().is_some_and(is_wanted) { self.pop() } else { Ok(None) }
    }
}

/// Appends the next entry of a run to a chunk. Returns false at the end of the run.
type Encoder<'a> = dyn FnMut(&mut Vec<u8>) -> Result<bool, ScratchError> + 'a;

struct Level {
    file: Box<dyn ScratchFile>,
    runs: Vec<Range<u64>>,
}

impl Level {
    fn new(scratch: &dyn Scratch) -> Result<Self, ScratchError> {
        Ok(Self { file: scratch.file()?, runs: Vec::new() })
    }

    fn write_run(&mut self, next: &mut Encoder<'_>) -> Result<(), ScratchError> {
        let length = |len: usize| u32::try_from(len).map(u32::to_be_bytes).map_err(|_| damaged());
        let start = self.runs.last().map_or(0, |last| last.end);
        let mut end = start;
        let mut chunk = Vec::new();
        let mut entry = Vec::new();
        let mut has_more = true;
        while has_more {
            has_more = next(&mut entry)?;
            if has_more {
                chunk.extend(length(entry.len())?);
                chunk.append(&mut entry);
            }
            if chunk.len() >= CHUNK_LEN || !(has_more || chunk.is_empty()) {
                let head = [length(chunk.len())?, crc32c::crc32c(&chunk).to_be_bytes()];
                self.file.append(&[head.as_flattened(), &chunk].concat())?;
                end += (HEAD_LEN + chunk.len()) as u64;
                chunk.clear();
            }
        }
        self.runs.push(start..end);
        Ok(())
    }

    fn into_runs(self) -> impl Iterator<Item = Run> {
        let file: Arc<dyn ScratchFile> = self.file.into();
        self.runs.into_iter().map(move |unread| Run { file: file.clone(), unread, chunk: Bytes::new() })
    }
}

struct Run {
    file: Arc<dyn ScratchFile>,
    unread: Range<u64>,
    chunk: Bytes,
}

impl Run {
    fn entry(&mut self) -> Result<Option<Bytes>, ScratchError> {
        if self.chunk.is_empty() {
            if self.unread.is_empty() {
                return Ok(None);
            }
            let mut head = [[0; 4]; 2];
            self.file.read_exact_at(head.as_flattened_mut(), self.unread.start)?;
            let [len, checksum] = head.map(u32::from_be_bytes);
            if !(4..2 * codec::ENCODED_LEN_MAX).contains(&len.into()) {
                return Err(damaged());
            }
            let mut chunk = vec![0; len as usize];
            self.file.read_exact_at(&mut chunk, self.unread.start + HEAD_LEN as u64)?;
            if crc32c::crc32c(&chunk) != checksum {
                return Err(damaged());
            }
            self.unread.start += (HEAD_LEN + chunk.len()) as u64;
            self.chunk = chunk.into();
        }
        let len = self.chunk.get_u32();
        Ok(Some(self.chunk.split_to(len as usize)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(count: u32) -> (Sorter<u32, u32>, Vec<(u32, u32)>) {
        let scratch: Arc<dyn Scratch> = Arc::new(MemoryScratch { buffer_len: 50 });
        let all = Vec::from_iter((0..count).map(|n| (n.wrapping_mul(2_654_435_761) % 97, n)));
        let mut sorter = Sorter::new(&scratch);
        all.iter().for_each(|(key, value)| sorter.push(*key, *value).unwrap());
        (sorter, all)
    }

    #[test]
    fn the_sort_is_stable_and_keeps_few_entries_in_memory() {
        for count in (0..50).chain([3000]) {
            let (sorter, mut all) = filled(count);
            let mut sorted = sorter.finish().unwrap();
            assert!(sorted.buffer.len() < 5 && sorted.runs.len() <= 12);
            all.sort_unstable();
            assert_eq!(Vec::from_iter(std::iter::from_fn(|| sorted.pop().unwrap())), all);
        }
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        for at in [0, 5, 12] {
            let (mut sorter, _) = filled(5);
            let level = &mut sorter.levels[0];
            let mut bytes = vec![0; usize::try_from(level.runs[0].end).unwrap()];
            level.file.read_exact_at(&mut bytes, 0).unwrap();
            bytes[at] ^= 0x40;
            level.file = Box::new(bytes);
            assert!(sorter.finish().is_err());
        }
    }
}

//! Reading entries: the newest from memory, the others from the segment files.
//!
//! Holds: a read returns consecutive entries, beginning with the requested one. If that entry is purged, the
//! read fails, because returning later entries instead would make the caller skip commands.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::record::{self, EntryId, LogRecord, StoredEntry};
use super::scan::{EntrySlot, Segment};
use super::{Log, READ_LEN_MAX, State, duplicate};
use crate::raft::types::WAY_OUT;
use crate::runtime;
use crate::runtime::disk::{Disk, DiskFile};

/// Two entries are fetched with one disk read if at most this many bytes lie between them.
const GAP_MAX: u32 = 4096;

/// Why entries were not read.
#[derive(Debug, thiserror::Error)]
pub(in super::super) enum ReadError {
    /// The first entry asked for is purged.
    #[error("entry {from} is purged from the raft log, which begins with {first}")]
    Purged {
        /// The entry asked for.
        from: u64,
        /// The oldest entry in the log.
        first: u64,
    },
    /// The files cannot be read, or are damaged, or the log is closed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Purged { .. } => Self::other(error),
            ReadError::Io(error) => error,
        }
    }
}

impl Log {
    /// The entries `from..to`, in order: as many as fit into `len_max` bytes, but at least one. The result is
    /// empty if the log ends before `from`.
    pub(in super::super) async fn read(
        &self,
        from: u64,
        to: u64,
        len_max: usize,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        let (mut entries, plan) = {
            let state = self.shared().state.lock();
            state.check()?;
            if from < to && from < state.first {
                return Err(ReadError::Purged { from, first: state.first });
            }
            state.plan(from, to, len_max)
        };
        if plan.is_empty() {
            return Ok(entries);
        }
        let disk = self.shared().disk.clone();
        let mut read = runtime::blocking("raft log read", move || read_runs(&*disk, &plan)).await?;
        read.append(&mut entries);
        Ok(read)
    }
}

impl State {
    /// Plans a read of `from..to`. Returns the cached entries, and the byte ranges ([`Run`]) that must be
    /// read from disk. The entries on disk come before the cached ones.
    fn plan(&self, from: u64, to: u64, len_max: usize) -> (Vec<StoredEntry>, Vec<Run>) {
        let to = to.min(self.first + self.slots.len() as u64);
        let cached_from = self.first + (self.slots.len() - self.cache.len()) as u64;
        let mut entries = Vec::new();
        let mut runs = Vec::<Run>::new();
        let mut len = 0;
        for index in from..to {
            let slot = self.slots[position(index, self.first)];
            len += slot.len as usize;
            if len > len_max && index > from {
                break;
            }
            if index >= cached_from {
                entries.push(self.cache[position(index, cached_from)].clone());
                continue;
            }
            let id = EntryId { term: slot.term, index };
            match runs.last_mut() {
                Some(run)
                    if run.segment.number == slot.segment
                        && slot.offset - run.end() <= GAP_MAX
                        && run.len as usize <= READ_LEN_MAX =>
                {
                    run.len = slot.offset + slot.len - run.offset;
                    run.wanted.push((id, slot));
                }
                _ => {
                    let segment = &self.segments[position(slot.segment, self.segments[0].number)];
                    runs.push(Run {
                        segment: segment.clone(),
                        offset: slot.offset,
                        len: slot.len,
                        wanted: vec![(id, slot)],
                    });
                }
            }
        }
        (entries, runs)
    }
}

fn position(index: u64, first: u64) -> usize {
    usize::try_from(index - first).expect("what is in memory can be counted")
}

/// A byte range of one segment that is fetched with one disk read.
struct Run {
    segment: Arc<Segment>,
    offset: u32,
    len: u32,
    wanted: Vec<(EntryId, EntrySlot)>,
}

impl Run {
    fn end(&self) -> u32 {
        self.offset + self.len
    }
}

/// Reads from the open files. Where that fails, tries both copies by their names.
fn read_runs(disk: &dyn Disk, runs: &[Run]) -> io::Result<Vec<StoredEntry>> {
    let mut entries = Vec::new();
    for run in runs {
        entries.extend(read_run(run.segment.file()?, run).or_else(|error| {
            run.segment.is_suspect.store(true, Ordering::Relaxed);
            let copies = duplicate::copies(&run.segment.path);
            copies.iter().find_map(|path| read_run(&*disk.open(path).ok()?, run).ok()).ok_or(error)
        })?);
    }
    Ok(entries)
}

fn read_run(file: &dyn DiskFile, run: &Run) -> io::Result<Vec<StoredEntry>> {
    let mut entries = Vec::new();
    let path = &run.segment.path;
    let wrong = |reason: &str| {
        let text =
            format!("raft log {}: damaged at byte {}: {reason}; {WAY_OUT}", path.display(), run.offset);
        io::Error::new(io::ErrorKind::InvalidData, text)
    };
    let mut bytes = vec![0; run.len as usize];
    file.read_exact_at(&mut bytes, u64::from(run.offset)).map_err(|e| {
        if e.kind() == io::ErrorKind::UnexpectedEof {
            wrong("it ends too early")
        } else {
            io::Error::new(e.kind(), format!("raft log {}: {e}", path.display()))
        }
    })?;
    let bytes = Bytes::from(bytes);
    let key = run.segment.behind.key(run.segment.number);
    for (id, slot) in &run.wanted {
        let at = (slot.offset - run.offset) as usize;
        match record::record(&bytes.slice(at..), key, slot.offset) {
            Ok((LogRecord::Entry(entry), _)) if entry.id == *id => entries.push(entry),
            Ok(_) => return Err(wrong("it holds another record than was written there")),
            Err(record::Bad::Short) => return Err(wrong("a record is cut short")),
            Err(record::Bad::Damaged(reason)) => return Err(wrong(reason)),
        }
    }
    Ok(entries)
}

//! The write-ahead journal of a directory, with group commit (decision 0058).
//!
//! A new file needs two fsyncs, one for itself and one for its folder. The journal makes a short block
//! durable with one, which concurrent puts share. After a crash, the files are written again from the
//! journal.
//!
//! ```text
//! put          append a record, fdatasync (shared); then write the block's file, without any fsync
//! removal      mark the record, without an fsync
//! checkpoint   syncfs, so that all those files are durable; then a new salt empties the journal
//! ```
//!
//! Holds: a record stays until the file of its block is durable. An id has at most one record. A journal that
//! takes no block at the moment delays no put: the put then syncs its own file.
//! Not here: the bytes (`journal_format`), a journal after a crash (`replay`), and when a journal begins and
//! ends (`checkpoints`).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::StoredBlock;
use super::failures::WriteStep;
use super::format::BlockHead;
use super::journal_format::{JournalRecord, PAGE, REMOVED_AT, SHORT_LEN_MAX, first_page, record, record_len};
use super::shared_sync::SharedSync;
use crate::runtime::disk::{Disk, DiskFile, is_full};
use crate::runtime::{self, Instant};
use crate::types::BlockId;

pub(super) const FILE: &str = "pohmelfs-data.journal";
const TEMP: &str = "pohmelfs-data.journal.tmp";
/// The longest journal. 400 blocks of 16 KiB share a checkpoint, and a replay needs this much memory.
pub(super) const LEN_MAX: usize = 8 << 20;
/// The file grows by this many zeros at a time. Overwriting them needs no commit of the filesystem's own
/// journal, which would be a second flush.
const GROWTH: usize = 1 << 20;
/// A checkpoint is due this long after the first record: by then, Linux writes the files anyway.
pub(super) const AGE_MAX: Duration = Duration::from_secs(30);
/// The same on a simulated disk, whose whole life is shorter than that.
const AGE_MAX_SIMULATED: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Journal {
    /// Stays open, because `syncfs` reports only the errors since its file was opened.
    file: Box<dyn DiskFile>,
    /// True for a journal that an earlier process or a failure has left. It takes no blocks.
    pub is_found: bool,
    /// True while the journal takes blocks. A put shares this lock until its file is written.
    is_open: RwLock<bool>,
    contents: Mutex<Contents>,
    syncs: SharedSync,
    age_max: Duration,
    /// When the next checkpoint is due, and why the last one failed. Only these two locks are never held
    /// during a call to the disk, so only they are for threads other than the directory's.
    due: Mutex<Option<Instant>>,
    failure: Mutex<Option<io::Error>>,
}

#[derive(Debug)]
struct Contents {
    salt: u64,
    /// The end of the last record, and that of the file.
    end: usize,
    len: usize,
    /// Each block, with the offset of its record.
    places: BTreeMap<BlockId, (StoredBlock, usize)>,
}

/// Keeps checkpoints away while the file of an appended block is written.
pub(super) type Appended<'j> = RwLockReadGuard<'j, bool>;

fn new_salt() -> u64 {
    runtime::random_u64() | 1
}

impl Journal {
    /// Makes an empty journal in `dir`, durably.
    pub(super) fn create(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let salt = new_salt();
        disk.replace(&path, &dir.join(TEMP), &first_page(salt))?;
        let empty = Self::found(disk.open_to_write(&path)?, salt, &[]);
        let age_max = if disk.has_threads() { AGE_MAX } else { AGE_MAX_SIMULATED };
        Ok(Self { age_max, is_found: false, is_open: RwLock::new(true), ..empty })
    }

    pub(super) fn found(file: Box<dyn DiskFile>, salt: u64, records: &[JournalRecord]) -> Self {
        let places =
            records.iter().map(|JournalRecord { head, at, .. }| (head.block.id, (head.block, *at))).collect();
        Self {
            file,
            is_found: true,
            is_open: RwLock::new(false),
            contents: Mutex::new(Contents { salt, end: PAGE, len: PAGE, places }),
            syncs: SharedSync::default(),
            age_max: AGE_MAX,
            due: Mutex::default(),
            failure: Mutex::default(),
        }
    }

    /// Makes a new block durable. `None` if the caller has to do that.
    pub(super) fn append(
        &self,
        head: &BlockHead,
        parts: &[impl AsRef<[u8]>],
    ) -> Result<Option<Appended<'_>>, (WriteStep, io::Error)> {
        if self.settle(head.block.id).map_err(|e| (WriteStep::SyncJournal, e))? {
            return Ok(None);
        }
        // A block in several parts is long.
        let [data] = parts else { return Ok(None) };
        let data = data.as_ref();
        let appended = self.is_open.try_read().filter(|is_open| **is_open && data.len() <= SHORT_LEN_MAX);
        if appended.is_none() {
            return Ok(None);
        }
        match self.write_record(head, data) {
            Ok(()) => self.sync().map(|()| appended).map_err(|e| (WriteStep::SyncJournal, e)),
            Err(error) if is_full(&error) => Ok(None),
            Err(error) => Err((WriteStep::WriteJournal, error)),
        }
    }

    /// Call this before a block is stored under `id`. If an earlier block of that id has a record, makes its
    /// removal durable, and returns true. A replay would otherwise prefer the earlier block.
    pub(super) fn settle(&self, id: BlockId) -> io::Result<bool> {
        let is_known = self.contents.lock().places.contains_key(&id);
        if is_known { self.sync().map(|()| true) } else { Ok(false) }
    }

    fn write_record(&self, head: &BlockHead, data: &[u8]) -> io::Result<()> {
        let mut contents = self.contents.lock();
        let at = contents.end;
        let end = contents.end + record_len(data.len());
        if end > LEN_MAX {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut bytes = record(contents.salt, head, data);
        if end > contents.len {
            bytes.resize(end.next_multiple_of(GROWTH) - at, 0);
        }
        self.file.write_at(&bytes, at as u64)?;
        contents.end = end;
        contents.len = contents.len.max(at + bytes.len());
        contents.places.insert(head.block.id, (head.block, at));
        // Only the record that crosses the mark counts, because the checkpoint may wait for its turn.
        if (at..end).contains(&(LEN_MAX - record_len(SHORT_LEN_MAX))) {
            *self.due.lock() = Some(runtime::now());
        } else if at == PAGE {
            *self.due.lock() = Some(runtime::now() + self.age_max);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.syncs.sync(|| self.file.sync())
    }

    pub(super) fn has(&self, block: &StoredBlock) -> bool {
        self.contents.lock().places.get(&block.id).is_some_and(|(known, _)| known == block)
    }

    pub(super) fn ids(&self) -> Vec<BlockId> {
        self.contents.lock().places.keys().copied().collect()
    }

    pub(super) fn blocks(&self) -> Vec<StoredBlock> {
        self.contents.lock().places.values().map(|(block, _)| *block).collect()
    }

    /// Keeps a replay from bringing `block` back. As with an unlink, a power cut may undo this.
    pub(super) fn note_removed(&self, block: &StoredBlock) -> io::Result<()> {
        let contents = self.contents.lock();
        let Some((_, at)) = contents.places.get(&block.id).filter(|(known, _)| known == block) else {
            return Ok(());
        };
        self.file.write_at(&contents.salt.to_le_bytes(), (at + REMOVED_AT) as u64)
    }

    /// True, for one caller, if a checkpoint is due.
    pub(super) fn take_due(&self, now: Instant) -> bool {
        self.due.lock().take_if(|due| *due <= now).is_some()
    }

    /// Makes the files of all blocks durable, and empties the journal. After a failure the journal is closed.
    pub(super) fn checkpoint(&self) {
        let mut is_open = self.is_open.write();
        if *is_open && let Err(error) = self.empty() {
            *is_open = false;
            *self.failure.lock() = Some(error);
        }
    }

    pub(super) fn take_failure(&self) -> Option<io::Error> {
        self.failure.lock().take()
    }

    /// Closes the journal with a last checkpoint. After a success, nothing depends on its file.
    pub(super) fn finish(&self) -> io::Result<()> {
        let mut is_open = self.is_open.write();
        if std::mem::take(&mut *is_open) {
            self.empty()
        } else {
            Err(io::Error::other("a checkpoint has failed"))
        }
    }

    /// Waits for running puts and checkpoints, and allows no further ones.
    pub(super) fn close(&self) {
        *self.is_open.write() = false;
    }

    fn empty(&self) -> io::Result<()> {
        if self.contents.lock().places.is_empty() {
            return Ok(());
        }
        self.file.sync_filesystem()?;
        // Before Linux 5.17, `syncfs` hides a failed commit of the filesystem's own journal. This reports it.
        self.sync()?;
        let mut contents = self.contents.lock();
        let salt = new_salt();
        self.file.write_at(&first_page(salt), 0)?;
        self.sync()?;
        *contents = Contents { salt, end: PAGE, len: contents.len, places: BTreeMap::new() };
        *self.due.lock() = None;
        Ok(())
    }
}

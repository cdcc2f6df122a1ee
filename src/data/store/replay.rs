//! Reads the journal that a crash or a failure has left in a directory.
//!
//! The files of its blocks may be missing or torn, and one that looks whole may be so only in the page cache.
//! So the blocks are *held*: served from memory until `checkpoints` has written each of them anew. Holds: a
//! full or read-only disk serves them too; a removed block comes back only if its mark, its unlink or the
//! first page is lost. An unreadable page hides no other record. Its journal stays, because the page may be
//! readable later.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::StoredBlock;
use super::files::Files;
use super::journal::{FILE, Journal, LEN_MAX};
use super::journal_format::{JournalRecord, PAGE, decode, record_len, salt_of_first_page};
use crate::runtime::Buffer;
use crate::runtime::disk::{DiskFile, Way, is_full};

/// The search for records ends after this many unreadable pages, because each may take a disk seconds.
const UNREADABLE_MAX: usize = 32;

/// The bytes of a journal, its salt, and its records.
type Found = (Bytes, u64, Vec<JournalRecord>);

fn named(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{FILE}: {error}"))
}

/// The records in the readable pages of a journal. The page cache would fail their neighbours too.
fn readable_records(file: &dyn DiskFile) -> Vec<JournalRecord> {
    let mut bytes = Buffer::new(LEN_MAX, 0, 0);
    let mut unreadable = 0;
    bytes.fill(0);
    for (index, page) in bytes.chunks_mut(PAGE).enumerate() {
        match file.read_into(page, (index * PAGE) as u64, Way::Direct) {
            Ok(PAGE) => {}
            Err(_) if unreadable < UNREADABLE_MAX => unreadable += 1,
            _ => break,
        }
    }
    decode(&bytes.freeze(LEN_MAX)).unwrap_or_default().1
}

impl Files {
    /// Closes the journal, and holds its blocks: after an error, the readable ones. Writes nothing.
    pub(super) fn hold_journal(&self) -> io::Result<()> {
        self.read_journal().map(drop)
    }

    /// The held blocks that were not removed.
    pub(super) fn live_records(&self) -> Vec<JournalRecord> {
        self.held.lock().values().filter(|record| !record.is_removed).cloned().collect()
    }

    fn read_journal(&self) -> io::Result<Option<Found>> {
        let open = self.journal.lock().take();
        if let Some(journal) = open {
            journal.close();
        }
        let file = match self.disk.open(&self.path.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.held.lock().clear();
                return Ok(None);
            }
            file => file.map_err(|e| named(&e))?,
        };
        let bytes = Bytes::from(file.read_at(0, LEN_MAX).map_err(|error| {
            let records = readable_records(&*file);
            self.held.lock().extend(records.into_iter().map(|record| (record.head.block.id, record)));
            named(&error)
        })?);
        if salt_of_first_page(&bytes).is_none() {
            logs::error!(dir = %self.path.display(), "{FILE} is damaged; after a power cut, run `pohmelfs check --deep`");
        }
        let (salt, records) = decode(&bytes).unwrap_or_default();
        *self.held.lock() = records.iter().map(|record| (record.head.block.id, record.clone())).collect();
        Ok(Some((bytes, salt, records)))
    }

    /// As [`Files::hold_journal`], for a directory that goes into use. Makes the records durable, and keeps
    /// the journal open for the marks of removals.
    pub(super) fn reopen_journal(&self) -> io::Result<()> {
        let found = self.read_journal().or_else(|error| self.rescue_held().and(Err(error)));
        let Some((bytes, salt, records)) = found? else { return Ok(()) };
        logs::info!(dir = %self.path.display(), blocks = records.len(), "replaying the journal");
        let file = self.disk.open_to_write(&self.path.join(FILE))?;
        // After a failed fsync, the page cache may show records that it no longer means to write.
        let end = records.last().map_or(PAGE, |last| last.at + record_len(last.data.len()));
        match file.write_at(&bytes[..end.min(bytes.len())], 0) {
            Err(error) if !is_full(&error) => return Err(named(&error)),
            _ => file.sync().map_err(|e| named(&e))?,
        }
        *self.journal.lock() = Some(Arc::new(Journal::found(file, salt, &records)));
        Ok(())
    }

    /// Writes the missing and torn files of the held blocks, so that an unreadable journal can be removed.
    fn rescue_held(&self) -> io::Result<()> {
        for JournalRecord { head, data, .. } in self.live_records() {
            if self.read_file(&head.block, 0, head.block.len, Way::Direct, None).is_err() {
                self.write(&head, &[data], true, None).map_err(|(_, error)| error)?;
            }
        }
        Ok(())
    }

    /// Corrects the list of the blocks that have files by what the journal says.
    pub(super) fn with_held(&self, mut blocks: Vec<StoredBlock>) -> io::Result<Vec<StoredBlock>> {
        let mut unlisted: BTreeMap<_, _> = self.held.lock().clone();
        let mut rivals = Vec::new();
        let mut listed = Vec::new();
        blocks.retain(|block| match unlisted.get(&block.id) {
            Some(record) if record.head.block == *block => {
                listed.push(block.id);
                true
            }
            // The id was used again, and a power cut has undone the removal of its earlier block.
            Some(record) if !record.is_removed => {
                rivals.push(*block);
                false
            }
            _ => true,
        });
        rivals.iter().try_for_each(|rival| self.quarantine(rival))?;
        listed.iter().for_each(|id| drop(unlisted.remove(id)));
        for (id, record) in unlisted {
            if record.is_removed {
                self.held.lock().remove(&id);
            } else {
                blocks.push(record.head.block);
            }
        }
        Ok(blocks)
    }
}

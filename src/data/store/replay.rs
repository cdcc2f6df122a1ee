//! Reads the journal that a crash or a failure has left in a directory.
//!
//! The files of its blocks may be missing or torn, and one that looks whole may be so only in the page cache.
//! So the blocks are *held*: served from memory until `checkpoints` has written each of them anew. Holds: a
//! full or read-only disk serves them too; a removed block comes back only if its mark or its unlink is lost.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::StoredBlock;
use super::files::Files;
use super::journal::{FILE, Journal, LEN_MAX};
use super::journal_format::{PAGE, Record, decode, record_len};
use crate::runtime::disk::is_full;

/// The bytes of a journal, its salt, and its records.
type Found = (Bytes, u64, Vec<Record>);

fn named(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{FILE}: {error}"))
}

impl Files {
    /// Closes the journal, holds its blocks, and returns those that were not removed. Writes nothing.
    pub(super) fn hold_journal(&self) -> io::Result<Vec<StoredBlock>> {
        let records = self.read_journal()?.unwrap_or_default().2;
        Ok(records.iter().filter(|record| !record.is_removed).map(|record| record.head.block).collect())
    }

    fn read_journal(&self) -> io::Result<Option<Found>> {
        let open = self.journal.lock().take();
        if let Some(journal) = open {
            journal.close();
        }
        let bytes = match self.disk.open(&self.path.join(FILE)).and_then(|file| file.read_at(0, LEN_MAX)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.held.lock().clear();
                return Ok(None);
            }
            read => Bytes::from(read.map_err(|e| named(&e))?),
        };
        let (salt, records) = decode(&bytes).unwrap_or_else(|| {
            logs::error!(dir = %self.path.display(), "{FILE} is damaged, and is ignored; after a power cut, run `pohmelfs check --deep`");
            (0, Vec::new())
        });
        *self.held.lock() = records.iter().map(|record| (record.head.block.id, record.clone())).collect();
        Ok(Some((bytes, salt, records)))
    }

    /// As [`Files::hold_journal`], for a directory that goes into use. Makes the records durable, and keeps
    /// the journal open for the marks of removals.
    pub(super) fn reopen_journal(&self) -> io::Result<()> {
        let Some((bytes, salt, records)) = self.read_journal()? else { return Ok(()) };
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

    /// Corrects the list of the blocks that have files by what the journal says.
    pub(super) fn with_held(&self, mut blocks: Vec<StoredBlock>) -> io::Result<Vec<StoredBlock>> {
        let mut unlisted: BTreeMap<_, _> = self.held.lock().clone();
        let (mut rivals, mut listed) = (Vec::new(), Vec::new());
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
        rivals.iter().try_for_each(|rival| self.set_aside(rival))?;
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

//! Decides when a directory has a journal, and starts its checkpoints.
//!
//! ```text
//! no journal --allowed, suitable, room--> in use --stop, drain, little room--> no journal
//! in use --crash, failure--> found --blocks written anew--> no journal
//! ```
//!
//! Holds: while a journal exists, the identity file has a version that says so.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use super::demand::{DiskAccess, DiskDemand, DiskUser};
use super::directory::{BLOCK_PATIENCE, Directory, OPEN_PATIENCE};
use super::files::Files;
use super::format::{HEAD_LEN, fanout};
use super::journal::{FILE, Journal, LEN_MAX};
use super::pieces::{self, Gate};
use super::{BlockStore, StoreError, each_at_once};
use crate::runtime::{self, Failures};

/// A journal ends below this much room, so that all free space can take blocks. It begins at twice as much.
const ROOM_MIN: u64 = 8 * LEN_MAX as u64;
/// One look at a directory writes at most this many held blocks, so that it ends within seconds.
const BATCH: usize = 256;
/// What a checkpoint costs in the queue of its disk. Only a thread of the directory may ask for its length.
const CHECKPOINT_LEN: usize = 1 << 20;

impl BlockStore {
    /// Lets the directories begin journals. [`Self::end_journals`] takes that back.
    pub(crate) fn allow_journals(&self) {
        // A checkpoint occupies a thread for as long as the filesystem needs.
        self.may_journal.store(self.config.threads > 1, SeqCst);
    }

    /// Ends the journals of the working directories. A journal that stays is replayed at the next start.
    pub(crate) fn end_journals(&self) {
        self.may_journal.store(false, SeqCst);
        let all = Vec::from_iter(0..self.directories.len());
        each_at_once(&*self.disk, &all, |index| {
            let directory = &self.directories[*index];
            // If an error lasts, the last step reports it.
            while directory.takes_writes() && matches!(self.write_held(directory), Ok(false)) {}
            self.tend_journal(*index, 0);
        });
    }

    /// Takes the next steps with the journal of a directory in which new blocks may take `room` bytes.
    pub(super) fn tend_journal(&self, index: usize, room: u64) {
        static FAILURES: Failures = Failures::new();
        let directory = &self.directories[index];
        let _tending = directory.tending.lock();
        if directory.takes_writes()
            && let Err(error) = self.step(index, room)
            && let Some(failures) = FAILURES.failed(&error)
        {
            logs::warn!(%error, failures, "cannot look after the journal of a data directory");
        }
    }

    fn step(&self, index: usize, room: u64) -> Result<(), StoreError> {
        let directory = &self.directories[index];
        let failed = |what| move |source| StoreError::Io { what, path: directory.path.join(FILE), source };
        let is_allowed = self.may_journal.load(SeqCst);
        let is_wanted = is_allowed && directory.files.suits_journal.load(SeqCst) && !self.is_leaving(index);
        if let Some(journal) = directory.files.journal() {
            if let Some(error) = journal.take_failure() {
                directory.condemn("checkpoint", &error);
                return Ok(());
            }
            if !journal.is_found && is_wanted && room >= ROOM_MIN {
                directory.checkpoint_if_due(runtime::now());
                return Ok(());
            }
            if !self.write_held(directory).map_err(failed("write the blocks of"))? {
                return Ok(());
            }
            let patience = if is_allowed || journal.is_found { OPEN_PATIENCE } else { BLOCK_PATIENCE };
            let ended = directory.with_files(patience, move |files| end(files, &journal));
            ended
                .inspect_err(|error| directory.condemn("end of the journal", error))
                .map_err(failed("end"))?;
        }
        if is_wanted && room >= 2 * ROOM_MIN {
            self.note_journal(index, true)?;
            let begun = directory.with_files(BLOCK_PATIENCE, |files| {
                let journal = Journal::create(&*files.disk, &files.path)?;
                *files.journal.lock() = Some(Arc::new(journal));
                Ok(())
            });
            begun
                .inspect_err(|error| directory.note_error("start of the journal", error))
                .map_err(failed("make"))
        } else {
            self.note_journal(index, false)
        }
    }

    /// Gives held blocks durable files. True once none is held.
    fn write_held(&self, directory: &Directory) -> io::Result<bool> {
        let batch =
            Vec::from_iter(directory.files.held.lock().values().take(BATCH).map(|held| held.head.block));
        for block in batch {
            let _guard = self.busy.enter(block.id);
            if let Some(held) = directory.files.held(&block) {
                directory.write(&held.head, std::slice::from_ref(&held.data))?;
            }
        }
        Ok(directory.files.held.lock().is_empty())
    }

    /// Makes the identity file say whether the directory may have a journal.
    fn note_journal(&self, index: usize, has_journal: bool) -> Result<(), StoreError> {
        let outdated =
            || self.records.lock()[index].clone().filter(|record| record.has_journal != has_journal);
        // Look first, because a slow directory may hold the lock.
        let _changing = outdated().map(|_| self.changing.lock());
        let Some(mut record) = outdated() else { return Ok(()) };
        record.has_journal = has_journal;
        let written = self.directories[index].write_identity(&record);
        // After a failure the file may have either version, so the next journal must write it again.
        record.has_journal &= written.is_ok();
        self.records.lock()[index] = Some(record);
        written
    }
}

impl Directory {
    /// Starts a checkpoint that is due, as background work. It has no time limit, because it also writes what
    /// other programs have left in the page cache. Nothing waits for it, and other calls notice a disk that
    /// hangs.
    pub(super) fn checkpoint_if_due(&self, now: runtime::Instant) {
        if let Some(journal) = self.files.journal().filter(|journal| journal.take_due(now)) {
            let files = self.files.clone();
            let demand =
                DiskDemand { user: DiskUser::Background, access: DiskAccess::WriteBack, len: CHECKPOINT_LEN };
            self.io_pool.begin_for(demand, Duration::MAX, move |gate| {
                if let Some(gate) = gate {
                    write_back(&files, &journal, gate);
                }
                journal.checkpoint();
            });
        }
    }
}

/// Writes the files of a journal's blocks in pieces. The checkpoint would give them to the disk all at once.
fn write_back(files: &Files, journal: &Journal, gate: &dyn Gate) {
    let blocks = journal.blocks();
    let all = blocks.iter().map(|block| (files.block_path(block), HEAD_LEN + block.len as usize));
    if let Err(error) = pieces::write_back(gate, &*files.disk, all.collect()) {
        // The checkpoint writes the rest, and reports every write that has failed.
        logs::debug!(dir = %files.path.display(), %error, "cannot write back the blocks of the journal");
    }
    gate.leave();
}

/// Removes a journal of which no block is held.
fn end(files: &Files, journal: &Journal) -> io::Result<()> {
    if journal.is_found {
        // A power cut must not bring back the torn file of a removed block.
        let folders = BTreeMap::from_iter(journal.ids().into_iter().map(|id| (fanout(id), id)));
        folders.into_values().try_for_each(|id| files.sync_folder(id))?;
    } else {
        journal.finish()?;
    }
    match files.disk.unlink(&files.path.join(FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => files.disk.sync_dir(&files.path)?,
    }
    *files.journal.lock() = None;
    Ok(())
}

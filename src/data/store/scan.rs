//! Finds the blocks of a directory that goes into use, or that only serves reads.
//!
//! Holds: a folder is listed unless the index file has its names under its present stamp (`listings`).

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use super::StoredBlock;
use super::directory::{Directory, OPEN_PATIENCE, Outcomes};
use super::files::Files;
use super::format::{BLOCKS, FANOUT_COUNT};
use super::io_pool::Silent;
use super::quarantine::Quarantine;
use super::status::DirectoryState;

impl Directory {
    /// Lists all blocks in order of ids, removes leftovers, and makes the listed names durable: an earlier
    /// process may have renamed a file without syncing its folder, and a power cut could undo that rename.
    pub(super) fn scan(&self) -> io::Result<Vec<StoredBlock>> {
        self.files.leftovers.lock().clear();
        // A disk that has failed may have been through fsck, which changes folders but not their stamps.
        let trusts_file = !matches!(self.state().0, DirectoryState::Failed | DirectoryState::ReadOnly);
        let saved = self.with_files(OPEN_PATIENCE, move |files| Ok(files.listings.load(trusts_file)))?;
        let inodes = self.with_files(OPEN_PATIENCE, |files| {
            let suits = files.disk.syncs_together(&files.path, &files.path.join(BLOCKS));
            files.suits_journal.store(suits, Relaxed);
            files.reopen_journal().map(|()| files.disk.inodes(&files.path))
        })?;
        *self.outcomes.lock() = Outcomes { inodes, ..Outcomes::default() };
        // All threads of the directory read at once: with a cold cache, each mostly waits for the disk.
        let begin = |(index, saved)| {
            let files = self.files.clone();
            self.io_pool.begin(OPEN_PATIENCE, move || files.scan_folder(index, saved))
        };
        let tickets: Vec<_> = saved.into_iter().enumerate().map(begin).collect();
        // Wait for all, also after an error: a scan that went on would remove the files of later puts.
        let folders: Vec<_> = tickets.into_iter().map(|ticket| self.io_pool.wait(ticket)).collect();
        let mut blocks = Vec::with_capacity(folders.iter().flatten().flatten().map(Vec::len).sum());
        for folder in folders {
            blocks.extend(folder.map_err(|Silent| self.fall_silent())??);
        }
        let mut blocks = self.with_files(OPEN_PATIENCE, |files| files.with_held(blocks))?;
        // The index takes ascending ids much faster than scattered ones.
        blocks.sort_unstable_by_key(|block| (block.id, block.len, block.checksum.0));
        let quarantined = self.with_files(OPEN_PATIENCE, Files::list_quarantined)?;
        *self.quarantine.lock() = Quarantine::of(quarantined);
        Ok(blocks)
    }

    /// Lists the blocks of a directory that takes no writes: those of the journal, then folder by folder.
    pub(super) fn list(&self) -> impl Iterator<Item = io::Result<Vec<StoredBlock>>> {
        let folder = |index| self.with_files(OPEN_PATIENCE, move |files| files.list_folder(index));
        let failure = self.with_files(OPEN_PATIENCE, Files::hold_journal).err().map(Err);
        let held = self.files.live_records().iter().map(|record| record.head.block).collect();
        failure.into_iter().chain([Ok(held)]).chain((0..FANOUT_COUNT).map(folder))
    }
}

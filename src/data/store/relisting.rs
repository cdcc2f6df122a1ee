//! Saves the index file of a working directory, and lists the folders that `listings` has doubts about.
//!
//! Holds: the index changes only after a look at the block's own file, because a listing is out of date when
//! it ends. No file is deleted here.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use super::directory::BLOCK_PATIENCE;
use super::format::fanout;
use super::{BlockStore, StoreError, StoredBlock, each_at_once, identity};
use crate::runtime::Instant;

/// The timeout of a listing or a compaction, whose hundreds of reads queue behind those of clients. Other
/// calls notice a disk that hangs.
const PATIENCE: Duration = Duration::from_mins(10);

impl BlockStore {
    /// Takes the next steps with the index file of a directory. True if blocks have appeared or vanished.
    pub(super) fn tend_index(&self, index: usize, now: Instant) -> bool {
        let directory = &self.directories[index];
        let _tending = directory.tending.lock();
        let listings = &directory.files.listings;
        let step = || {
            let differs = listings.take_due(now).map_or(Ok(false), |folder| self.relist(index, folder))?;
            self.save_index(index)?;
            let (block_count, _) = self.held_in(index);
            // One directory at a time, because a compaction has all its names in memory.
            if listings.is_compaction_due(block_count)
                && let Some(_turn) = self.compacting.try_lock()
            {
                directory.with_files(PATIENCE, move |files| {
                    files.listings.compact(block_count);
                    Ok(())
                })?;
            }
            Ok(differs)
        };
        directory.takes_writes()
            && step().inspect_err(|error| directory.note_error("list", error)).unwrap_or(false)
    }

    fn save_index(&self, index: usize) -> io::Result<()> {
        let directory = &self.directories[index];
        if !directory.takes_writes() || !directory.files.listings.is_unsaved() {
            return Ok(());
        }
        directory.with_files(BLOCK_PATIENCE, |files| {
            files.listings.save();
            Ok(())
        })
    }

    /// Saves the last changes before an orderly stop, so that the next start lists no folder.
    pub(crate) fn save_indexes(&self) {
        each_at_once(&*self.disk, &Vec::from_iter(0..self.directories.len()), |index| {
            let directory = &self.directories[*index];
            let _tending = directory.tending.lock();
            std::thread::sleep(directory.files.listings.settling());
            if let Err(error) = self.save_index(*index) {
                logs::warn!(dir = %directory.path.display(), %error, "cannot save the index file");
            }
        });
    }

    /// Lists a folder, and corrects the index. True if the two have differed.
    fn relist(&self, index: usize, folder: usize) -> io::Result<bool> {
        let directory = &self.directories[index];
        let own = self.id_at(index);
        let listed = directory.with_files(PATIENCE, move |files| {
            // The blocks of a disk that was mounted here by mistake must not be taken for this server's.
            match identity::read(&*files.disk, &files.path) {
                Ok(Some(there)) if Some(there.directory) == own => {
                    files.listings.renew(folder, || files.list_folder(folder))
                }
                Err(StoreError::Io { source, .. }) => Err(source),
                _ => Err(io::Error::other("the data directory is no longer at this path")),
            }
        })?;
        let mut unknown: HashSet<_> = listed.iter().copied().collect();
        let mut gone = 0_u64;
        let mut found = 0_u64;
        for block in self.blocks_in(index).filter(|block| fanout(block.id) == folder) {
            gone += u64::from(!unknown.remove(&block) && self.look_for_files(block.id));
        }
        for block in listed.into_iter().filter(|block| unknown.contains(block)) {
            found += u64::from(self.take_found(index, block)?);
        }
        if gone + found > 0 {
            logs::warn!(dir = %directory.path.display(), gone, found, "another program has changed a folder of blocks");
            directory.files.listings.doubt_unaudited();
        }
        Ok(gone + found > 0)
    }

    /// Enters a listed block into the index, unless a put or a delete has dealt with it since.
    fn take_found(&self, index: usize, block: StoredBlock) -> io::Result<bool> {
        let _guard = self.busy.enter(block.id);
        if self.index.lock().get(block.id).is_some_and(|entry| entry.copies & 1 << index != 0) {
            return Ok(false);
        }
        let is_there = self.directories[index].with_files(BLOCK_PATIENCE, move |files| {
            let path = files.block_path(&block);
            match files.disk.open(&path) {
                _ if files.leftovers.lock().contains_key(&path) => Ok(false),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                file => file?.sync().and_then(|()| files.sync_folder(block.id)).map(|()| true),
            }
        })?;
        if is_there {
            self.add_copy(index, block);
        }
        Ok(is_there)
    }
}

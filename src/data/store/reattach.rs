//! Reattaches a directory that was away: it had failed, was silent, or was not mounted when the store was
//! opened.
//!
//! The data server calls [`BlockStore::look_after`] every second, in a task for each directory.
//! Holds: no file of a failed directory stays open, so its disk can be unmounted. It is taken back only if it
//! passes the same checks as when the server starts: it belongs to this server, this server gets its lock,
//! and it takes writes. The store then lists the directory's blocks, makes them durable, and corrects the
//! index to match. So the store need not remember the writes and deletes that timed out while the directory
//! was silent: the listing shows which of them took effect.
//! Not here: creating directories (`open`). If the path of a directory is empty, it is most likely the mount
//! point of a disk that is not mounted, so nothing is created there. Only an operator gives a directory up
//! (`hot_swap`).

use std::path::{Path, PathBuf};

use super::failures::Unusable;
use super::identity::IdentityRecord;
use super::open::{self, FoundDirectory};
use super::{BlockStore, DirectoryState, Identity, StoreError, StoredBlock};
use crate::runtime;
use crate::types::{BlockId, ClusterId};

impl BlockStore {
    /// How many directories the store has had since it was opened. A removed one keeps its number.
    #[must_use]
    pub fn directory_count(&self) -> usize {
        self.directories.len()
    }

    /// Checks whether a directory still answers. If the directory is out of use and the next attempt is due,
    /// tries to take it back. Returns true if blocks may have appeared or vanished.
    pub fn look_after(&self, directory_index: usize) -> bool {
        let directory = &self.directories[directory_index];
        let _attending = directory.attending.lock();
        if directory.is_removed() {
            return false;
        }
        directory.close_blocks();
        if directory.takes_writes() {
            // If the directory does not answer, `space` takes it out of use.
            if let Ok((_, room)) = directory.space() {
                self.tend_journal(directory_index, room);
                self.probe(directory_index, room, runtime::now());
            }
            self.delete_leftovers(directory_index);
            return self.tend_index(directory_index, runtime::now());
        }
        if directory.state().0 == DirectoryState::Healthy {
            // Its I/O pool has found it silent, and this call notes that.
            let _ = directory.space();
            return false;
        }
        directory.let_go(self.config.watchdog.as_deref());
        if !directory.is_due() {
            return false;
        }
        match self.reattach(directory_index) {
            Ok(blocks) => {
                logs::info!(dir = %directory.path.display(), blocks, "data directory is in use again");
                true
            }
            Err(reason) => {
                directory.let_go(self.config.watchdog.as_deref());
                if directory.stay_away(&reason) {
                    logs::warn!(dir = %directory.path.display(), %reason, "data directory cannot be used yet");
                }
                false
            }
        }
    }

    /// Tries to put a directory into use again. Returns how many blocks it has, or why it cannot be used.
    pub(super) fn reattach(&self, directory_index: usize) -> Result<usize, Unusable> {
        let directory = &self.directories[directory_index];
        if !directory.resume(self.config.watchdog.as_deref()) {
            return Err(Unusable::Silent);
        }
        // The open files of a directory that was silent may lie on a filesystem that is no longer mounted
        // there.
        directory.close_blocks();
        directory.let_go(self.config.watchdog.as_deref());
        let told = |error: StoreError| match error {
            StoreError::Directory { problem, .. } => Unusable::Other(problem),
            other => Unusable::Other(other.to_string()),
        };
        let mut record = match open::look_at(directory).map_err(told)? {
            FoundDirectory::Known(record) => record,
            FoundDirectory::New { .. } => {
                let why = "the directory is empty or absent: its disk is not mounted, or is new";
                return Err(Unusable::Other(why.into()));
            }
            FoundDirectory::Failed(reason) => return Err(reason),
        };
        self.check_place(directory_index, record.directory).map_err(Unusable::Other)?;
        // Only one thread at a time changes the identity records of the directories.
        let changing = self.changing.lock();
        let (cluster, formerly) =
            self.check_record(Some(directory_index), &directory.path, &record).map_err(told)?;
        if let Err(reason) = open::lock(directory).map_err(told)? {
            if reason == Unusable::ReadOnly {
                self.missing.lock().retain(|member| member.directory != record.directory);
                self.records.lock()[directory_index] = Some(record);
                drop(changing);
                self.salvage(directory_index);
            }
            return Err(reason);
        }
        // The store may have gained directories while the returning directory was away. List them in the
        // identity file of the returning directory.
        let records = self.records.lock().clone();
        for member in records.iter().flatten().flat_map(|record| &record.members) {
            if !record.members.iter().any(|m| m.directory == member.directory) {
                record.members.push(member.clone());
            }
        }
        self.forgotten.lock().remove(&record.directory);
        record.members.retain(|member| !self.forgotten.lock().contains(&member.directory));
        record.cluster = cluster;
        record.formerly = formerly;
        // Written even if nothing has changed: this proves that the directory takes writes.
        directory.write_identity(&record).map_err(told)?;
        self.missing.lock().retain(|member| member.directory != record.directory);
        self.records.lock()[directory_index] = Some(record);
        drop(changing);

        let blocks = self.read_marker(directory_index).and_then(|()| open::scan(directory));
        let blocks = blocks.map_err(|error| Unusable::Other(format!("cannot be listed: {error}")))?;
        let count = blocks.len();
        self.take_in(directory_index, blocks);
        self.note_listed(directory_index);
        directory.take();
        Ok(count)
    }

    /// Checks that `record`, found at `path`, is of this server, and that no position but `index` has it.
    /// Returns the cluster and the earlier clusters.
    pub(super) fn check_record(
        &self,
        index: Option<usize>,
        path: &Path,
        record: &IdentityRecord,
    ) -> Result<(Option<ClusterId>, Vec<ClusterId>), StoreError> {
        let mut paths: Vec<PathBuf> =
            self.directories.iter().map(|directory| directory.path.clone()).collect();
        let records = self.records.lock().clone();
        let others = records.iter().enumerate().filter(|(other, _)| Some(*other) != index);
        let mut known: Vec<_> = others.filter_map(|(other, of)| Some((other, of.as_ref()?))).collect();
        known.push((paths.len(), record));
        paths.push(path.to_owned());
        let who = Identity { cluster: self.cluster(), node: Some(self.node), random: 0 };
        open::agree(&paths, &known, &who).map(|(_, cluster, formerly)| (cluster, formerly))
    }

    /// Refuses the data directory `id` if it has come from another configured path. Its blocks, its journal
    /// and its drain are known under that path until the next start. If it is still there too, one of the two
    /// is a copy, which [`open::agree`] reports.
    fn check_place(&self, directory_index: usize, id: u128) -> Result<(), String> {
        let known_at = self.records.lock().iter().position(|r| r.as_ref().is_some_and(|r| r.directory == id));
        let Some(former) = known_at.filter(|index| *index != directory_index) else { return Ok(()) };
        let former = &self.directories[former];
        if matches!(open::look_at(former), Ok(FoundDirectory::Known(there)) if there.directory == id) {
            return Ok(());
        }
        Err(format!(
            "holds the disk that was at {}; do not wipe it: mount it there again, or restart this server",
            former.path.display()
        ))
    }

    /// Updates the index: the directory has `blocks`, which are sorted, and no others.
    fn take_in(&self, directory_index: usize, blocks: Vec<StoredBlock>) {
        let is_there = |id: BlockId| blocks.binary_search_by_key(&id, |block| block.id).is_ok();
        for block in self.blocks_in(directory_index).filter(|block| !is_there(block.id)) {
            self.index.lock().remove_copy(block.id, directory_index);
        }
        for block in blocks {
            let _guard = self.busy.enter(block.id);
            self.add_copy(directory_index, block);
        }
    }
}

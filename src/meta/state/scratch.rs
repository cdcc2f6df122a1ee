//! Temporary files on the disk of the state, in which a check sorts.
//!
//! Holds: a file has no name, so it is gone with its user. Writing ends with an error before the files take
//! the room that the server needs for itself.

use super::State;
use crate::Machine;
use crate::runtime::disk::DiskFile;
use crate::types::sorter::{ScratchError, ScratchFile};

/// After so many bytes, a file is synced and the free room is looked at. Without the syncs, gigabytes could
/// wait in the page cache, and then delay a sync of the log.
const STEP_LEN: usize = 8 << 20;

struct File {
    state: State,
    file: Box<dyn DiskFile>,
    /// What may still be written in this step.
    left: usize,
}

impl State {
    /// An empty temporary file. Calls must not overlap: all use one name, so crashes leave at most one file.
    pub(crate) fn scratch_file(&self) -> Result<Box<dyn ScratchFile>, ScratchError> {
        let config = &self.core().config;
        let path = config.dir.join("scratch.tmp");
        let made = config.disk.create(&path).and_then(|file| config.disk.unlink(&path).map(|()| file));
        Ok(Box::new(File { file: made.map_err(|e| failed(self, e))?, state: self.clone(), left: 0 }))
    }
}

fn failed(state: &State, why: impl std::fmt::Display) -> ScratchError {
    ScratchError(format!("{}: {why}", state.core().config.dir.display()))
}

impl ScratchFile for File {
    fn append(&mut self, bytes: &[u8]) -> Result<(), ScratchError> {
        let state = &self.state;
        if self.left < bytes.len() {
            self.file.sync().map_err(|e| failed(state, e))?;
            let room = state.room().map_err(|e| failed(state, e))?;
            if room.free < room.needed.saturating_add(STEP_LEN as u64) {
                return Err(failed(
                    state,
                    "the disk of this metadata server is nearly full: free some space",
                ));
            }
            self.left = STEP_LEN;
        }
        self.left = self.left.saturating_sub(bytes.len());
        self.file.write(&[bytes]).map_err(|e| failed(state, e))
    }

    fn read_exact_at(&self, room: &mut [u8], offset: u64) -> Result<(), ScratchError> {
        self.file.read_exact_at(room, offset).map_err(|e| failed(&self.state, e))
    }
}

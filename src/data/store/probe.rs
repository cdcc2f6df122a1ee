//! Finds out whether a directory that shows free space really takes blocks, by writing a trial file.
//!
//! Some errors of a put do not take a directory out of use: no inodes, a quota, no file descriptors. A probe
//! follows each such error, and is repeated until it succeeds. An idle directory is probed now and then.
//! Not here: how the status words the results (`data/disk_checks`).

use std::time::Duration;

use super::BlockStore;
use super::directory::{BLOCK_PATIENCE, Outcomes};
use super::format::{fanout, file_len};
use crate::runtime::Instant;
use crate::types::{BLOCK_LEN_MAX, PAGE_LEN};
use crate::wire::probe::Probed;

/// The time between two probes of a directory in which no write fails.
const PERIOD: Duration = Duration::from_mins(5);

impl BlockStore {
    /// Probes a working directory in which new blocks may take `room` bytes, if that is due.
    pub(super) fn probe(&self, index: usize, room: u64, now: Instant) {
        let directory = &self.directories[index];
        let mut outcomes = directory.outcomes.lock();
        if room < file_len(BLOCK_LEN_MAX as usize) || self.is_leaving(index) {
            // The directory is expected to take no block.
            *outcomes = Outcomes::default();
            return;
        }
        let is_due = now >= *outcomes.probed_at.get_or_insert(now) + PERIOD;
        let failed = outcomes.failed.take();
        if !is_due && failed.is_none() && outcomes.refusal.is_none() {
            return;
        }
        drop(outcomes);
        // Write where the put has failed, and as much: the cause may depend on both.
        let (folder, len) = failed.map_or((0, PAGE_LEN), |block| (fanout(block.id), block.len));
        let written = directory.with_files(BLOCK_PATIENCE, move |files| {
            files.write_trial(folder, len).map(|()| files.disk.inodes(&files.path))
        });
        let written = written.inspect_err(|error| directory.note_error("trial write", error));
        let mut outcomes = directory.outcomes.lock();
        outcomes.probed_at = Some(now);
        match written {
            Ok(inodes) => (outcomes.refusal, outcomes.inodes) = (None, inodes),
            Err(error) => {
                outcomes.failed = failed;
                if outcomes.refusal.replace(error.to_string()).is_none() {
                    logs::error!(dir = %directory.path.display(), reason = %error, "data directory has free space, but takes no blocks");
                }
            }
        }
    }

    /// Times flushes in one directory after the other, for `pohmelfs bench`.
    pub(crate) fn time_flushes(&self) -> Probed {
        let timed = self.directories.iter().filter(|directory| !directory.is_removed()).map(|directory| {
            let flushes = if directory.takes_writes() {
                directory.with_files(BLOCK_PATIENCE, |files| files.time_flushes()).map_err(|e| e.to_string())
            } else {
                Err("it takes no writes: see `pohmelfs status`".to_owned())
            };
            (directory.path.display().to_string(), flushes)
        });
        Probed::Disks(timed.collect())
    }

    /// What the probes have found out about the directory at `path`.
    pub(crate) fn outcomes(&self, path: &str) -> Outcomes {
        let index = self.directory_at(path.as_ref());
        index.map(|index| self.directories[index].outcomes.lock().clone()).unwrap_or_default()
    }
}

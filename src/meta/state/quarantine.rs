//! States that a leader's snapshot has replaced, kept for an operator.
//!
//! A server gets a snapshot when the leader has purged the entries that follow its state. Then nothing shows
//! whether the server was merely behind, or had another history (decision 0038). Holds: each folder is laid
//! out as the directory of a server, so `pohmelfs dump --directory` reads it; the server itself never does.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::StateConfig;
use super::section::Sections;
use crate::StoreError;

const FOLDER: &str = "aside";
/// A server that falls behind once or twice more must not lose the state that mattered.
const KEPT: usize = 3;

/// Moves the durable snapshot `file` into a folder of its own, and returns that folder.
pub(super) fn keep(config: &StateConfig, file: &Path, id: &str) -> Result<PathBuf, StoreError> {
    let disk = &config.disk;
    let folder = config.dir.join(FOLDER).join(id);
    let snapshots = folder.join("state/snapshots");
    disk.make_dirs(&snapshots)
        .and_then(|()| disk.rename(file, &snapshots.join(format!("{id}.snap"))))
        .and_then(|()| disk.sync_dir(&snapshots))
        .map_err(|e| StoreError::of_disk(format!("making {}", folder.display()), &e))?;
    remove_but(config, KEPT).map(|()| folder)
}

/// Gives the tables of the state `id` second names in its folder.
pub(super) fn link_tables(config: &StateConfig, sections: &Sections, id: &str) -> Result<(), StoreError> {
    let disk = &config.disk;
    let dir = config.dir.join(FOLDER).join(id).join("state/tables");
    let failed = |e: io::Error| StoreError::of_disk(format!("making {}", dir.display()), &e);
    // An interrupted installation may have left other tables of the same state, which the server still has.
    if disk.list(&dir).is_ok() {
        disk.remove_tree(&dir).map_err(failed)?;
    }
    disk.make_dirs(&dir).map_err(failed)?;
    for path in sections.tables().map(|table| table.path()) {
        disk.link(&path, &dir.join(path.file_name().unwrap_or_default())).map_err(failed)?;
    }
    disk.sync_dir(&dir).map_err(failed)
}

/// Removes all states but the newest `kept`.
pub(super) fn remove_but(config: &StateConfig, kept: usize) -> Result<(), StoreError> {
    let dir = config.dir.join(FOLDER);
    let failed = |e: io::Error| StoreError::of_disk(format!("tidying {}", dir.display()), &e);
    let mut entries = match config.disk.list(&dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        listed => listed.map_err(failed)?,
    };
    entries.sort_by(|a, b| b.name.cmp(&a.name));
    for entry in entries.iter().filter(|entry| entry.is_dir).skip(kept) {
        let path = dir.join(&entry.name);
        logs::info!(path = %path.display(), "a quarantined state is removed");
        config.disk.remove_tree(&path).map_err(failed)?;
    }
    Ok(())
}

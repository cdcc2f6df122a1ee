//! Applies the log of a stopped server to a copy of its state, without consensus.
//!
//! `meta::salvage` calls this. Entries that the server did not know to be committed are applied too, because
//! the log notes a commit only after the client has its answer. Holds: the log is only read.

use std::path::Path;

use super::log::{EntryKind, Remains};
use super::store::{entry_id, raft_entry};
use super::types::{MembersCell, PositionWriter};
use crate::runtime::disk::Disk;
use crate::{Entry, Machine, StoreError};

/// Applies all readable entries of the log in `dir` that follow the state of `machine`. Returns a reason if
/// the log may have had more.
pub(crate) fn replay(
    disk: &dyn Disk,
    dir: &Path,
    machine: &dyn Machine,
) -> Result<Option<String>, StoreError> {
    let mut writer = PositionWriter::new(&machine.position(), MembersCell::default())?;
    let applied = writer.last().map(entry_id);
    let remains = Remains::read(disk, dir, applied.map_or(0, |id| id.index + 1));
    // Entries of an earlier term are those of a replaced leader, which a snapshot has overtaken.
    for stored in remains.entries.into_iter().take_while(|entry| Some(entry.id) > applied) {
        let commands = (stored.kind == EntryKind::Normal).then(|| stored.data.clone());
        let entry =
            raft_entry(stored).map_err(|e| StoreError::new(format!("raft log {}", dir.display()), e))?;
        machine.apply(&[Entry { position: writer.step(&entry)?, commands }])?;
    }
    Ok(remains.doubt)
}

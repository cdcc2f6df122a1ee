//! The state of a stopped metadata server, put together from what is whole in its directory.
//!
//! `pohmelfs dump --directory` calls this. Holds: the directory is only read; the result is the state at one
//! log index; if the server may have had a later one, a note says so.

use std::path::Path;

use super::state::{Frozen, State, StateConfig};
use super::{StoreError, raft};
use crate::namespace;
use crate::runtime::{self, disk::RealDisk};
use crate::types::DumpStamp;

/// The state that a directory holds.
pub struct Salvaged {
    pub frozen: Frozen,
    pub stamp: DumpStamp,
    /// What was damaged or missing.
    pub notes: Vec<String>,
}

/// Reads `directory`, and works in the empty directory `scratch`, which the caller removes. Does blocking
/// I/O.
pub fn salvage(directory: &Path, scratch: &Path) -> Result<Salvaged, StoreError> {
    let mut notes = Vec::new();
    let state = State::open_copy(StateConfig::new(scratch), &directory.join("state"), &mut notes)?;
    let doubt = raft::replay(&RealDisk, &directory.join("log"), &state)?;
    let frozen = state.freeze()?;
    state.shutdown();
    let index = frozen.index();
    notes.extend(doubt.map(|doubt| format!("changes after log index {index} may be missing: {doubt}")));
    let failed = |reason: String| StoreError::new(format!("directory {}", directory.display()), reason);
    let superblock = namespace::superblock(&frozen).map_err(|e| failed(e.to_string()))?;
    let Some(superblock) = superblock.filter(|superblock| superblock.restoring.is_none()) else {
        notes.push("use the directory of another metadata server, or an earlier dump".into());
        return Err(failed(format!("it holds no complete state; {}", notes.join("; "))));
    };
    // The dump is as old as its last change, however long the server has been stopped. But the time of that
    // change is in the future if a clock was ever ahead.
    let taken = superblock.newest.min(runtime::wall_clock());
    let stamp = DumpStamp { cluster: superblock.cluster, index, taken, tally: frozen.tally() };
    Ok(Salvaged { frozen, stamp, notes })
}

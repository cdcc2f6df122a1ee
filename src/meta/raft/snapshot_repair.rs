//! Replaces a snapshot that is damaged, unreadable or gone.
//!
//! Without a snapshot that reaches the log, the view is the only copy of the state, and a power cut destroys
//! the view. Holds: a new snapshot is built as soon as the loss is known; while that fails, the status says
//! so. Not here: the regular snapshots, which openraft and `log_compaction` ask for.

use std::time::Duration;

use super::Consensus;
use super::types::{log_index, read_position};
use crate::runtime::{self, Failures};
use crate::types::LogIndex;
use crate::wire::message::Trouble;
use crate::{Machine, SnapshotFile, StoreError};

/// Time between two looks at the names of the snapshots.
const LOOK: Duration = Duration::from_secs(2);
/// Time between two readings of the whole snapshot. A quiet cluster keeps the same one for weeks.
const READ_AGAIN: Duration = Duration::from_secs(3600);

/// A server that has lost its state does not vote. Unless the others are a majority without it, no leader
/// could replace a damaged file, so the state must keep a second copy.
pub(super) fn choose_mirrors(machine: &dyn Machine) -> Result<(), StoreError> {
    let (_, members) = read_position(&machine.position())?;
    machine.set_mirrored(matches!(members.voter_ids().count(), 1 | 2));
    Ok(())
}

/// True if the newest snapshot is good, and reaches the log that begins after `purged`.
fn is_covered(machine: &dyn Machine, purged: LogIndex, reads: bool) -> Result<bool, StoreError> {
    let reaches = match machine.current_snapshot()? {
        Some(newest) => newest.position.index >= purged && (!reads || machine.is_whole(&newest.path)?),
        None => purged == LogIndex(0),
    };
    Ok(reaches && !machine.has_lost_snapshot())
}

fn renew(machine: &dyn Machine, purged: LogIndex, reads: bool) -> Result<(), StoreError> {
    choose_mirrors(machine)?;
    // A state that is behind the log is about to be replaced, and an empty one has nothing to save.
    if machine.position().index < purged.max(LogIndex(1)) {
        return Ok(());
    }
    let covered = is_covered(machine, purged, reads);
    if matches!(covered, Ok(true)) {
        return Ok(());
    }
    if machine.room()?.is_short() {
        return Err(StoreError::new("building a snapshot", "the disk is nearly full"));
    }
    let built = machine.build_snapshot()?;
    let error = covered.err().map(|error| error.to_string());
    logs::warn!(snapshot = %built.id, error, "a new snapshot replaces one that was damaged or gone");
    Ok(())
}

/// The newest snapshot. openraft stops if a follower needs one and there is none, so a lost one is replaced
/// here, without waiting for the next look.
pub(super) fn current_or_new(
    machine: &dyn Machine,
    purged: LogIndex,
) -> Result<Option<SnapshotFile>, StoreError> {
    if let Some(file) = machine.current_snapshot()? {
        return Ok(Some(file));
    }
    if let Err(error) = renew(machine, purged, false) {
        // At the start, openraft builds one itself, and waits for room.
        logs::warn!(%error, "a lost snapshot cannot be replaced at once");
    }
    machine.current_snapshot()
}

impl Consensus {
    /// Builds a snapshot if the newest one is lost. With `reads`, verifies that one even if it was good
    /// before.
    pub(super) async fn repair_snapshot(&self, reads: bool) {
        let purged = self.shared.log.hard().purged.map_or(LogIndex(0), |id| log_index(id.index));
        let machine = self.shared.machine.clone();
        let renewed = runtime::blocking("renew snapshot", move || renew(&*machine, purged, reads)).await;
        let mut trouble = self.shared.snapshot_trouble.lock();
        if let (Err(error), None) = (&renewed, &*trouble) {
            logs::error!(%error, "a lost snapshot cannot be replaced");
        }
        *trouble = renewed.err().map(|error| Trouble {
            what: format!(
                "metadata server {} cannot replace a damaged or missing snapshot: {error}",
                self.node()
            ),
            hint:
                "make room on the disk of this metadata server, or repair that disk: until then, a power cut \
                   may cost this server its state"
                    .into(),
        });
    }

    /// Looks after the snapshot for as long as this node takes part in consensus.
    pub(super) async fn watch_snapshot(self) {
        let (mut read, failures) = (runtime::now(), Failures::new());
        loop {
            runtime::sleep(LOOK).await;
            let reads = read.elapsed() >= READ_AGAIN;
            self.repair_snapshot(reads).await;
            if reads && self.shared.snapshot_trouble.lock().is_none() {
                read = runtime::now();
            }
            let machine = self.shared.machine.clone();
            if let Err(error) = runtime::blocking("tend state", move || machine.tend()).await
                && let Some(failures) = failures.failed(&error)
            {
                logs::warn!(%error, failures, "the tables of the state cannot be verified or merged");
            }
        }
    }
}

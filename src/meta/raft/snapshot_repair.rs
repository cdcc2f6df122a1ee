//! Replaces a snapshot that is damaged, unreadable or gone, and decides which files have duplicates.
//!
//! Without a snapshot that reaches the log, the view is the only copy of the state, and a power cut destroys
//! the view. Holds: a new snapshot is built as soon as the loss is known; while that fails, the status says
//! so. Not here: the regular snapshots, which openraft and `log_compaction` ask for.

use std::time::Duration;

use super::Consensus;
use super::types::{log_index, read_position};
use crate::runtime::{self, Failures};
use crate::types::LogIndex;
use crate::wire::health::{Finding, HealthCode};
use crate::{Machine, SnapshotFile, StoreError};

/// Time between two looks at the names of the snapshots.
const LOOK: Duration = Duration::from_secs(2);
/// Time between two readings of the whole snapshot. A quiet cluster keeps the same one for weeks.
const READ_AGAIN: Duration = Duration::from_hours(1);

/// A server that has lost its log does not vote. Unless the others are a majority without it, no leader
/// could replace a damaged file, so the server must keep a second copy.
const fn needs_duplicates(voter_count: usize) -> bool {
    matches!(voter_count, 1 | 2)
}

pub(super) fn choose_duplicates(machine: &dyn Machine) -> Result<(), StoreError> {
    let (_, members) = read_position(&machine.position())?;
    machine.set_duplicated(needs_duplicates(members.voter_ids().count()));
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
    choose_duplicates(machine)?;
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
    fn has_room_for_log_duplicates(&self) -> bool {
        self.room().is_none_or(|room| room.free >= room.reserve.saturating_add(self.shared.log.len()))
    }

    /// Reports a log that needs duplicates, and has none for lack of space.
    pub(super) fn log_duplicate_trouble(&self) -> Option<Finding> {
        let is_single = needs_duplicates(self.members().voters.len()) && !self.shared.log.is_duplicated();
        (is_single && !self.has_room_for_log_duplicates()).then(|| {
            Finding::new(
                HealthCode::MetaDiskLow,
                format!("metadata server {} has no room for a second copy of its raft log", self.node()),
                "free some space on its disk, or run three voters",
            )
            .on([self.node()])
            .causing("one damaged log file stops the cluster")
        })
    }

    fn choose_log_duplicates(&self) {
        static FAILURES: Failures = Failures::new();
        let log = &self.shared.log;
        let voter_count = self.members().voters.len();
        let is_needed = needs_duplicates(voter_count);
        // A server without voters does not know its cluster yet.
        if voter_count == 0 || is_needed == log.is_duplicated() {
            return;
        }
        if !is_needed || self.has_room_for_log_duplicates() {
            log.set_duplicated(is_needed);
        } else if FAILURES.failed("no room").is_some() {
            logs::warn!(
                "there are fewer than three voters, and no room for a second copy of the raft log: \
                         free some space, or add a voter"
            );
        }
    }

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
        *trouble = renewed.err().map(|error| {
            Finding::new(
                HealthCode::MetaSnapshotFailed,
                format!(
                    "metadata server {} cannot replace a damaged or missing snapshot: {error}",
                    self.node()
                ),
                "make room on the disk of this metadata server, or repair that disk",
            )
            .on([self.node()])
            .causing("a power cut may cost this server its state")
        });
    }

    /// Looks after the snapshot for as long as this node takes part in consensus.
    pub(super) async fn watch_snapshot(self) {
        let mut read = runtime::now();
        let failures = Failures::new();
        self.choose_log_duplicates();
        loop {
            runtime::sleep(LOOK).await;
            let reads = read.elapsed() >= READ_AGAIN;
            self.repair_snapshot(reads).await;
            if reads && self.shared.snapshot_trouble.lock().is_none() {
                read = runtime::now();
                self.shared.log.verify_soon();
            }
            self.choose_log_duplicates();
            self.shared.fetches.forget_idle(self.timers().snapshot);
            let machine = self.shared.machine.clone();
            if let Err(error) = runtime::blocking("tend state", move || machine.tend()).await
                && let Some(failures) = failures.failed(&error)
            {
                logs::warn!(%error, failures, "the tables of the state cannot be verified or merged");
            }
        }
    }
}

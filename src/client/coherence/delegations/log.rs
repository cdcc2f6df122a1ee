//! The steps that a holder has done and the cluster has not committed yet, in order.
//!
//! Holds: a step stays here until its batch is answered. Not here: sending (`sender`).

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::ClientError;
use crate::connection::link_speed::Uplink;
use crate::namespace::Basis;
use crate::runtime::{self, Instant};
use crate::types::{Cred, InodeId, Logged, MakeNode, OwnerUpdate, UpdateReply};

/// Steps are collected for at most this long before they are sent.
pub(super) const GATHER: Duration = Duration::from_millis(100);
/// The log is sent when no step has come for this long. The calls of a busy program follow each other faster.
const IDLE: Duration = Duration::from_millis(5);
/// Further changes wait while a step in the log is older than this. So the changes that a crash can lose were
/// all made within this span of time.
const AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of bytes of steps in a batch: half of the longest request.
pub(super) const BATCH_LEN_MAX: usize = 512 << 10;
/// Further changes wait while the log has more bytes than this. Servers can commit this many bytes in much
/// less than a second.
const LEN_MAX: usize = 8 * BATCH_LEN_MAX;
/// Maximum growth of an extent in bytes when the stored block replaces its placeholder (`packed_files`).
const PLACEHOLDER_GROWTH: usize = 32;
/// If the log holds more bytes of file contents than this, each further file uploads its own block.
const PACKED_LEN_MAX: usize = 16 << 20;

/// `Ok(None)`: no file was made, and the caller sends the create by itself.
pub(super) type CreateOutcome = Result<Option<UpdateReply>, ClientError>;

/// A create that waits in the log (`piggyback_create`). If it is dropped unanswered, it was not sent.
#[derive(Debug)]
pub(super) struct Create {
    pub(super) cred: Cred,
    pub(super) make: MakeNode,
    pub(super) number: u64,
    pub(super) caller: Mutex<Option<oneshot::Sender<CreateOutcome>>>,
}

impl Create {
    pub(super) fn is_awaited(&self) -> bool {
        self.caller.lock().as_ref().is_some_and(|caller| !caller.is_closed())
    }

    pub(super) fn answer(&self, outcome: CreateOutcome) {
        if let Some(caller) = self.caller.lock().take() {
            // The caller may have given up.
            let _ = caller.send(outcome);
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct LogEntry {
    pub(super) step: Logged,
    /// A create that ends the batch of this step.
    pub(super) create: Option<Arc<Create>>,
    /// Empty unless the step is a change.
    pub(super) basis: Basis,
    /// The locks on which the change relies.
    pub(super) locks: crate::fencing::LockSet,
    /// The indexes in `PackedFiles` of the placeholders that the step publishes, and their file bytes.
    pub(super) packed: Range<usize>,
    pub(super) packed_len: usize,
    /// The bytes of each placeholder. They outlast the upload, because an unpublished block ends with its
    /// session.
    pub(super) contents: Vec<Bytes>,
    /// When the step was done; the step is not sent before this moment. For a release, the moment may be in
    /// the future: a release counts as done only when no kernel caches the inode any more.
    pub(super) at: Instant,
}

impl LogEntry {
    /// Maximum number of bytes that the step takes in a batch, once its placeholders are replaced.
    fn weight(&self) -> usize {
        self.step.weight() + self.packed.len() * PLACEHOLDER_GROWTH
    }
}

impl From<Logged> for LogEntry {
    fn from(step: Logged) -> Self {
        Self {
            step,
            locks: Default::default(),
            create: None,
            basis: Basis::default(),
            contents: Vec::new(),
            packed: 0..0,
            packed_len: 0,
            at: runtime::now(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ChangeLog {
    entries: VecDeque<LogEntry>,
    /// Total number of steps that have left the log. Positions count from the first step ever logged.
    left: u64,
    /// Some call is waiting for the steps before this position, so these steps are sent without delay.
    wanted: u64,
    /// When a create last left the log. The next one will probably take the newer steps along.
    created: Option<Instant>,
    len: usize,
    packed_len: usize,
}

impl ChangeLog {
    pub(super) fn push(&mut self, entry: LogEntry) {
        self.len += entry.weight();
        self.packed_len += entry.packed_len;
        self.entries.push_back(entry);
    }

    /// Removes up to `count` of the oldest steps.
    pub(super) fn remove(&mut self, count: usize) {
        for entry in self.entries.drain(..count.min(self.entries.len())) {
            self.left += 1;
            self.created = entry.create.as_ref().map(|_| runtime::now()).or(self.created);
            self.len -= entry.weight();
            self.packed_len -= entry.packed_len;
        }
    }

    /// Marks all steps in the log as urgent, so that they are sent without delay. Returns the position after
    /// the last step.
    pub(super) fn hurry(&mut self) -> u64 {
        self.wanted = self.end();
        self.wanted
    }

    /// The position after the last step.
    pub(super) fn end(&self) -> u64 {
        self.left + self.entries.len() as u64
    }

    /// True if all steps before this position have left the log.
    pub(super) const fn has_passed(&self, position: u64) -> bool {
        self.left >= position
    }

    /// The time at which the next batch should be sent.
    pub(super) fn due(&self) -> Option<Instant> {
        let is_urgent = !self.has_passed(self.wanted) || self.fills_batch();
        let oldest = self.entries.front()?.at;
        let newest = self.entries.back()?.at;
        let idle = self.created.iter().map(|at| *at + GATHER).fold(newest + IDLE, Instant::max);
        Some(if is_urgent { oldest } else { (oldest + GATHER).min(idle) })
    }

    /// True if the newest step is a change. The sender then knows that a batch is due soon.
    pub(super) fn ends_with_change(&self) -> bool {
        self.entries.back().is_some_and(|entry| matches!(entry.step, Logged::Change { .. }))
    }

    /// The position of the oldest step.
    pub(super) const fn position(&self) -> u64 {
        self.left
    }

    pub(super) fn newest(&self) -> Option<&LogEntry> {
        self.entries.back()
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &LogEntry> {
        self.entries.iter()
    }

    pub(super) fn fills_batch(&self) -> bool {
        self.entries.len() >= OwnerUpdate::STEPS_MAX
            || self.len >= BATCH_LEN_MAX
            || self.packed_len >= PACKED_LEN_MAX / 4
    }

    /// Returns the steps of the next batch. The file contents of these steps fit into a block of `block_len`
    /// bytes. If `block_len` is `None`, the contents fit into the request itself. The steps take at most half
    /// of the link's `allowance`, because keep-alives wait behind them.
    pub(super) fn batch(&self, block_len: Option<usize>, allowance: usize) -> Vec<LogEntry> {
        let len_max = BATCH_LEN_MAX.min(allowance / 2);
        let mut len = 0;
        let mut packed_len = 0;
        let create =
            self.entries.iter().take(OwnerUpdate::STEPS_MAX).position(|entry| entry.create.is_some());
        let fitting =
            self.entries.iter().take(create.map_or(OwnerUpdate::STEPS_MAX, |at| at + 1)).take_while(
                |entry| {
                    let is_first = len == 0;
                    len += entry.weight();
                    packed_len += entry.packed_len;
                    is_first || (len <= len_max && packed_len <= block_len.unwrap_or(len_max - len))
                },
            );
        fitting.cloned().collect()
    }

    /// True if another change may be logged. The log holds no more than the link's `allowance`, because every
    /// later call, and every other client that needs a delegated inode, may have to wait for all of it.
    pub(super) fn has_room(&self, allowance: usize) -> bool {
        self.len < LEN_MAX && self.len + self.packed_len * Uplink::COPIES < allowance && !self.is_overdue()
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.entries.front().is_some_and(|oldest| oldest.at.elapsed() >= AGE_MAX)
    }

    pub(super) const fn has_room_to_pack(&self) -> bool {
        self.packed_len < PACKED_LEN_MAX
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The inodes that the steps change or release.
    pub(super) fn inodes(&self) -> BTreeSet<InodeId> {
        let released =
            |entry: &LogEntry| if let Logged::Release(inode) = entry.step { Some(inode) } else { None };
        self.entries.iter().flat_map(|entry| entry.basis.inodes().chain(released(entry))).collect()
    }

    pub(super) fn change_count(&self) -> u64 {
        self.entries.iter().filter(|entry| matches!(entry.step, Logged::Change { .. })).count() as u64
    }

    pub(super) const fn memory(&self) -> usize {
        self.len + self.packed_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_takes_no_more_than_the_allowance_of_its_link() {
        let mut log = ChangeLog::default();
        log.push(LogEntry { packed_len: 100_000, ..Logged::Release(InodeId(2)).into() });
        assert!(log.has_room(400_000) && !log.has_room(300_000), "each replica crosses the link");
    }

    #[test]
    fn the_log_is_due_soon_after_its_last_step_and_a_busy_client_cannot_put_that_off() {
        let mut log = ChangeLog::default();
        let began = runtime::now();
        for (after, due) in [(Duration::ZERO, IDLE), (IDLE, 2 * IDLE), (GATHER, GATHER)] {
            log.push(LogEntry { at: began + after, ..Logged::Release(InodeId(2)).into() });
            assert_eq!(log.due(), Some(began + due));
        }
    }
}

//! The steps that a holder has done and the cluster has not committed yet, in order.
//!
//! Holds: a step stays here until its batch is answered. Not here: how long the log may grow at the moment
//! (`window`), and sending (`sender`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
use crate::types::{
    Claim, CloneRange, Cred, DelegationUpdate, InodeId, Logged, MakeNode, Update, UpdateReply,
};

/// Steps are collected for at most this long before they are sent.
pub(super) const GATHER: Duration = Duration::from_millis(100);
/// The log is sent when no step has come for this long. The calls of a busy program follow each other faster.
const IDLE: Duration = Duration::from_millis(5);
/// Further changes wait while a step in the log is older than this. So the changes that a crash can lose were
/// all made within this span of time.
pub(super) const AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of bytes of steps in a batch: half of the longest request.
pub(super) const BATCH_LEN_MAX: usize = 512 << 10;
/// Further changes wait while the log has more bytes than this. Servers can commit this many bytes in much
/// less than a second.
const LEN_MAX: usize = 8 * BATCH_LEN_MAX;
/// Maximum growth of an extent in bytes when the stored block replaces its placeholder (`packed_files`).
const PLACEHOLDER_GROWTH: usize = 32;
/// If the log holds more bytes of file contents than this, each further file uploads its own block.
const PACKED_LEN_MAX: usize = 16 << 20;

/// `Ok(None)`: the rider has done nothing, and the caller sends it by itself.
pub(super) type RiderOutcome = Result<Option<UpdateReply>, ClientError>;

/// What a [`Rider`] asks for.
#[derive(Debug)]
pub(super) enum Errand {
    /// See `piggyback_create`.
    Create { make: MakeNode, number: u64 },
    /// See `piggyback_clone`.
    Clone(CloneRange),
}

/// An update that only the cluster can do, and that waits in the log to travel with the steps before it. If
/// it is dropped unanswered, it was not sent.
#[derive(Debug)]
pub(super) struct Rider {
    pub(super) cred: Cred,
    pub(super) errand: Errand,
    caller: Mutex<Option<oneshot::Sender<RiderOutcome>>>,
}

impl Rider {
    pub(super) fn new(cred: &Cred, errand: Errand) -> (Self, oneshot::Receiver<RiderOutcome>) {
        let (caller, outcome) = oneshot::channel();
        (Self { cred: cred.clone(), errand, caller: Mutex::new(Some(caller)) }, outcome)
    }

    /// One update for `batch` and this rider.
    pub(super) fn on(&self, batch: DelegationUpdate) -> Update {
        let batch = Box::new(batch);
        match &self.errand {
            Errand::Create { make, number } => {
                Update::MakeDelegated { batch, make: make.clone(), number: *number }
            }
            Errand::Clone(clone) => Update::CloneDelegated { batch, clone: *clone },
        }
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.caller.lock().as_ref().is_some_and(|caller| !caller.is_closed())
    }

    pub(super) fn answer(&self, outcome: RiderOutcome) {
        if let Some(caller) = self.caller.lock().take() {
            // The caller may have given up.
            let _ = caller.send(outcome);
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct LogEntry {
    pub(super) step: Logged,
    /// A rider ends the batch of its step.
    pub(super) rider: Option<Arc<Rider>>,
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
    /// The cost of the steps that were in the log when this one entered it.
    pub(super) ahead: usize,
}

impl LogEntry {
    /// Maximum number of bytes that the step takes in a batch, once its placeholders are replaced.
    fn weight(&self) -> usize {
        self.step.weight() + self.packed.len() * PLACEHOLDER_GROWTH
    }

    /// The unit of the window: the bytes that the step sends if each replica crosses the link.
    pub(super) fn cost(&self) -> usize {
        self.weight() + self.packed_len * Uplink::COPIES
    }

    /// The user who has made the change. `None` if the step is no change.
    pub(super) const fn user(&self) -> Option<u32> {
        if let Logged::Change { cred, .. } = &self.step { Some(cred.uid) } else { None }
    }
}

impl From<Logged> for LogEntry {
    fn from(step: Logged) -> Self {
        Self {
            step,
            locks: Default::default(),
            rider: None,
            basis: Basis::default(),
            contents: Vec::new(),
            packed: 0..0,
            packed_len: 0,
            at: runtime::now(),
            ahead: 0,
        }
    }
}

/// What ends a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchBounds {
    /// The steps take at most half of the link's allowance, because keep-alives wait behind them.
    pub(super) allowance: usize,
    /// The file contents fit into a block of this length. If it is `None`, they fit into the request itself.
    pub(super) block_len: Option<usize>,
    /// No step follows once the file contents have reached this length.
    pub(super) pack_len: usize,
}

#[derive(Debug, Default)]
pub(super) struct ChangeLog {
    entries: VecDeque<LogEntry>,
    /// Total number of steps that have left the log. Positions count from the first step ever logged.
    left: u64,
    /// Some call is waiting for the steps before this position, so these steps are sent without delay.
    wanted: u64,
    /// Until then, a caller whose batch was answered will probably come back, and take the newer steps along.
    /// If they left by themselves, that caller would wait for two batches.
    caller_expected: Option<Instant>,
    len: usize,
    packed_len: usize,
    /// The cost of the changes of each user who has some in the log.
    user_costs: BTreeMap<u32, usize>,
    /// The cost of the steps since the last [`ChangeLog::hurry`].
    unhurried: usize,
}

impl ChangeLog {
    pub(super) fn push(&mut self, mut entry: LogEntry) {
        entry.ahead = self.cost();
        self.unhurried = self.unhurried.min(entry.ahead) + entry.cost();
        if let Some(user) = entry.user() {
            *self.user_costs.entry(user).or_default() += entry.cost();
        }
        self.len += entry.weight();
        self.packed_len += entry.packed_len;
        self.entries.push_back(entry);
    }

    /// Adds a rider, and makes its batch urgent.
    pub(super) fn push_rider(&mut self, rider: Rider) {
        // No inode has this id, so the step only holds the place.
        let step = Logged::EndClaim(Claim::ALL_INODES, 0);
        self.push(LogEntry { rider: Some(Arc::new(rider)), ..step.into() });
        self.hurry();
    }

    /// The log sends one rider at a time, so further callers are faster side by side.
    pub(super) fn has_rider(&self) -> bool {
        self.entries.iter().any(|entry| entry.rider.is_some())
    }

    /// Removes up to `count` of the oldest steps.
    pub(super) fn remove(&mut self, count: usize) {
        let now = runtime::now();
        for entry in self.entries.drain(..count.min(self.entries.len())) {
            if self.left < self.wanted {
                let span = if entry.rider.is_some() { GATHER } else { IDLE };
                self.caller_expected = self.caller_expected.max(Some(now + span));
            }
            self.left += 1;
            self.len -= entry.weight();
            self.packed_len -= entry.packed_len;
            if let Some(user) = entry.user()
                && let Entry::Occupied(mut cost) = self.user_costs.entry(user)
            {
                *cost.get_mut() -= entry.cost();
                if *cost.get() == 0 {
                    cost.remove();
                }
            }
        }
    }

    /// Marks all steps in the log as urgent, so that they are sent without delay. Returns the position after
    /// the last step.
    pub(super) fn hurry(&mut self) -> u64 {
        self.wanted = self.end();
        self.unhurried = 0;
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
        let idle = self.caller_expected.into_iter().fold(newest + IDLE, Instant::max);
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
        self.entries.len() >= DelegationUpdate::STEPS_MAX
            || self.len >= BATCH_LEN_MAX
            || self.packed_len >= PACKED_LEN_MAX / 4
    }

    /// True if steps that cost `part_len` have gathered, and the oldest step has waited for `patience`.
    pub(super) fn fills_part(&self, part_len: usize, patience: Duration) -> bool {
        self.unhurried >= part_len
            && self.entries.front().is_some_and(|oldest| oldest.at.elapsed() >= patience)
    }

    /// The steps at these positions that are in the log.
    pub(super) fn range(&self, positions: Range<u64>) -> impl Iterator<Item = &LogEntry> {
        let index = |position: u64| {
            let index = usize::try_from(position.saturating_sub(self.left)).unwrap_or(usize::MAX);
            index.min(self.entries.len())
        };
        let end = index(positions.end);
        self.entries.range(index(positions.start).min(end)..end)
    }

    /// The user who has the most file bytes among these steps.
    pub(super) fn main_user(&self, positions: Range<u64>) -> Option<u32> {
        let mut lens = BTreeMap::<u32, usize>::new();
        for entry in self.range(positions) {
            if let Some(user) = entry.user() {
                *lens.entry(user).or_default() += entry.packed_len;
            }
        }
        lens.into_iter().max_by_key(|(_, len)| *len).map(|(user, _)| user)
    }

    /// The position after the last step of a batch that begins at the position `first`.
    pub(super) fn batch_end(&self, first: u64, bounds: BatchBounds) -> u64 {
        let len_max = BATCH_LEN_MAX.min(bounds.allowance / 2);
        let mut len = 0;
        let mut packed_len = 0;
        let mut end = first;
        for entry in self.range(first..self.end()).take(DelegationUpdate::STEPS_MAX) {
            len += entry.weight();
            packed_len += entry.packed_len;
            let fits = len <= len_max && packed_len <= bounds.block_len.unwrap_or(len_max - len);
            if !fits && end > first {
                break;
            }
            end += 1;
            if entry.rider.is_some() || packed_len >= bounds.pack_len {
                break;
            }
        }
        end
    }

    /// Extends the next batch, whose pack ends at the position `end`, by the steps that need no pack and may
    /// be sent now.
    pub(super) fn extended_end(&self, end: u64, bounds: BatchBounds) -> u64 {
        let now = runtime::now();
        let later = self.range(end..self.batch_end(self.left, bounds));
        end + later.take_while(|entry| entry.packed.is_empty() && entry.at <= now).count() as u64
    }

    /// The position after the last step that changes `inode`, or `since` if no such step follows that.
    pub(super) fn end_for(&self, inode: InodeId, since: u64) -> u64 {
        let later = (since.max(self.left)..).zip(self.range(since..self.end()));
        let own = later.filter(|(_, entry)| entry.basis.inodes().any(|changed| changed == inode));
        own.fold(since, |_, (position, _)| position + 1)
    }

    /// True if the log is within the limits that hold for every change, whatever the window.
    pub(super) fn has_room(&self) -> bool {
        self.len < LEN_MAX && !self.is_overdue()
    }

    /// The [cost](LogEntry::cost) of all steps.
    pub(super) const fn cost(&self) -> usize {
        self.len + self.packed_len * Uplink::COPIES
    }

    pub(super) fn cost_of(&self, user: u32) -> usize {
        self.user_costs.get(&user).copied().unwrap_or(0)
    }

    /// How many users have changes in the log, if `user` has one too.
    pub(super) fn user_count_with(&self, user: u32) -> usize {
        self.user_costs.len() + usize::from(!self.user_costs.contains_key(&user))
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

    /// The inodes that the steps change, release or clone into.
    pub(super) fn inodes(&self) -> BTreeSet<InodeId> {
        let withdrawn = |entry: &LogEntry| match (&entry.step, entry.rider.as_deref()) {
            (Logged::Release(inode), _) => Some(*inode),
            (_, Some(Rider { errand: Errand::Clone(clone), .. })) => Some(clone.to),
            _ => None,
        };
        self.entries.iter().flat_map(|entry| entry.basis.inodes().chain(withdrawn(entry))).collect()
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
    use crate::types::Timestamp;

    /// A log at the position 1, with a change of the inode 10, 11 and so on for each of these file contents.
    fn log_of(packed_lens: &[usize]) -> ChangeLog {
        let mut log = ChangeLog::default();
        log.push(Logged::End.into());
        log.remove(1);
        for (inode, &packed_len) in (10..).map(InodeId).zip(packed_lens) {
            let step = Logged::Change { at: Timestamp(0), cred: Cred::root(), update: Bytes::new() };
            let mut entry = LogEntry { packed: 0..usize::from(packed_len > 0), packed_len, ..step.into() };
            entry.basis.expected.made = Some(inode);
            log.push(entry);
        }
        log
    }

    #[test]
    fn a_pack_belongs_to_the_user_with_the_most_bytes_in_it() {
        let mut log = log_of(&[]);
        for (uid, packed_len) in [(7, 400), (8, 500), (7, 400), (9, 9000)] {
            let cred = Cred::vouched(uid, uid, Vec::new());
            let step = Logged::Change { at: Timestamp(0), cred, update: Bytes::new() };
            log.push(LogEntry { packed_len, ..step.into() });
        }
        assert_eq!([1..3, 1..4, 1..1].map(|steps| log.main_user(steps)), [Some(8), Some(7), None]);
    }

    #[test]
    fn a_batch_takes_later_steps_along_unless_they_have_a_pack_of_their_own() {
        let mut log = log_of(&[0, 6000, 0, 6000, 0, 0, 6000, 0]);
        let whole = BatchBounds { allowance: usize::MAX, block_len: Some(1 << 20), pack_len: usize::MAX };
        let cut = BatchBounds { pack_len: 10_000, ..whole };
        assert_eq!([log.batch_end(1, whole), log.batch_end(1, cut), log.batch_end(5, cut)], [9, 5, 9]);
        assert_eq!(log.batch_end(2, BatchBounds { block_len: Some(99), ..whole }), 3, "a step always fits");
        assert_eq!(log.extended_end(5, whole), 7);
        assert_eq!(log.extended_end(5, BatchBounds { allowance: 1, ..whole }), 5, "the pack stays whole");
        assert_eq!(log.cost_of(0), log.cost());
        log.remove(usize::MAX);
        assert_eq!([log.cost(), log.cost_of(0), log.user_count_with(1)], [0, 0, 1]);
    }

    #[test]
    fn a_sync_needs_the_earlier_steps_and_those_of_its_file() {
        let mut log = log_of(&[0; 6]);
        assert_eq!([10, 12, 14, 99].map(|inode| log.end_for(InodeId(inode), 3)), [3, 4, 6, 3]);
        log.remove(4);
        assert_eq!([12, 14].map(|inode| log.end_for(InodeId(inode), 3)), [3, 6]);
    }

    #[tokio::test(start_paused = true)]
    async fn steps_behind_an_awaited_batch_wait_a_moment_for_the_next_sync() {
        let mut log = log_of(&[0]);
        log.hurry();
        log.push(Logged::Release(InodeId(2)).into());
        runtime::sleep(3 * IDLE).await;
        log.remove(1);
        assert_eq!(log.due(), Some(runtime::now() + IDLE));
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

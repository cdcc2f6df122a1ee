//! The write-back mode, built on delegations like those of NFSv4, here also for changes of directories.
//!
//! The cluster delegates inodes to one client. That client changes its own copy of their records, logs each
//! change, and sends the log later in batches, so a change costs no round trip. When another client needs
//! such an inode, the leader recalls it, and the holder sends its log at once.
//!
//! ```text
//!   update ──> all delegated? ── yes ──> runs on the delegated records ──> log ──> batches (`sender`)
//!                    └── no ──> take the missing inodes, if that seems to pay (`heuristics`); or else
//!                               release the delegated ones, wait for the log, and send the update as usual
//! ```
//!
//! Holds: changes reach the cluster in the order in which they were done. Delegated records are used only
//! while the session is certainly alive. The client removes an inode from its delegated records before it
//! logs the release of that inode. The log outlives its session. (Decision 0031.)
//!
//! Reading order: `packed_files`, `log`, `window`, `room`, `delegation`, `heuristics`, this file, `calls`,
//! `turns`, `piggyback_create`, `piggyback_clone`, `packer`, `sender`, `resend`.

mod calls;
mod delegation;
mod heuristics;
mod log;
mod packed_files;
pub(crate) mod packer;
mod piggyback_clone;
mod piggyback_create;
pub(crate) mod resend;
mod room;
pub(crate) mod sender;
pub(crate) mod turns;
pub(crate) mod unstored;
mod window;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, oneshot};

use self::delegation::Delegation;
use self::heuristics::Heuristics;
use self::log::ChangeLog;
pub(crate) use self::packed_files::PublishPacking;
use self::room::Room;
pub use self::unstored::Unstored;
use self::window::LogWindow;
use crate::losses::{Loss, LossRecord};
use crate::prefetch::Prefetcher;
use crate::runtime;
use crate::types::{Claim, InodeId, Logged, Update};

/// After this many recalls the whole delegation ends, because another client is probably walking through all
/// its inodes. Recalls of inodes that were worth holding do not count.
const RECALLS_MAX: u32 = 16;

/// Statistics of a client's write-back mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteBackUse {
    /// Inodes that are delegated to the client now.
    pub delegated: u64,
    /// Changes that were done without asking.
    pub changes: u64,
    /// Creates in undelegated directories that shared their command with a batch.
    pub piggybacked: u64,
    /// Batches that the cluster has committed.
    pub batches: u64,
    /// Inodes that the cluster has recalled.
    pub recalled: u64,
    /// Changes that are not durable yet.
    pub unsent: u64,
    /// Size in bytes of the changes that are not durable yet, including the file contents that they carry.
    pub unsent_len: u64,
    /// Changes that did not reach their place: they conflicted after an outage, or the client dropped them
    /// before the cluster had confirmed them.
    pub lost: u64,
}

/// The state of a client's write-back mode.
#[derive(Debug, Default)]
pub(crate) struct Delegations {
    is_on: AtomicBool,
    state: RwLock<State>,
    /// Shared with open files. It is locked after `state`.
    pub(crate) losses: Arc<RwLock<LossRecord>>,
    /// Decides which inodes are taken ahead.
    pub(crate) prefetcher: Prefetcher,
    /// Wakes the sender.
    work: Notify,
    /// Notified when steps have left the log.
    progress: Notify,
}

#[derive(Debug, Default)]
struct State {
    delegation: Option<Delegation>,
    /// See [`Delegation::evict`].
    memory: usize,
    last_number: u64,
    /// The number of the last delegation that this client has lost. The cluster may still keep that
    /// delegation, or an earlier one.
    lost_number: Option<u64>,
    /// The steps of `delegation` that are not durable yet.
    log: ChangeLog,
    window: LogWindow,
    room: Room,
    /// A caller or another client waits until the steps before this position are durable.
    awaited_end: u64,
    /// How often the client has begun to send a log again.
    resends: u64,
    /// Calls that wait for the log do not time out before this. See [`Delegations::prolong`].
    patient_until: Option<runtime::Instant>,
    heuristics: Heuristics,
    /// The inodes that waiting calls have asked the sender task to take. A call wakes up when the
    /// `oneshot::Sender` of its entry is dropped.
    take_requests: VecDeque<(Vec<InodeId>, oneshot::Sender<()>)>,
    counts: WriteBackUse,
}

impl State {
    /// Sends the log without delay, because somebody waits for it. Returns the position after the last step.
    fn await_log(&mut self) -> u64 {
        let now = runtime::now();
        self.window.note_awaited(self.log.cost(), now);
        self.room.note_flush(now);
        self.admit();
        self.awaited_end = self.log.hurry();
        self.awaited_end
    }

    /// Wakes the callers for which the log has room.
    fn admit(&mut self) {
        if self.room.has_waiters() {
            let now = runtime::now();
            self.room.admit(&self.log, self.window.len(now), now);
        }
    }

    /// See [`LogWindow::part_len`].
    fn part_len(&self) -> Option<usize> {
        let backlog = self.log.newest().map_or(0, |newest| newest.ahead + newest.cost());
        self.window.part_len(backlog, runtime::now())
    }

    /// Gives an inode up, and does not take it again for a while.
    fn release(&mut self, inode: InodeId) {
        self.heuristics.avoid(inode, runtime::now());
        if let Some(delegation) = &mut self.delegation {
            delegation.release(inode, &mut self.log);
        }
    }

    /// Gives up the inodes that an update of this client needs.
    fn release_for(&mut self, update: &Update) {
        let Some(delegation) = &mut self.delegation else { return };
        for inode in BTreeSet::from_iter(delegation.records.needed_by(update)) {
            self.heuristics.gave_up(inode, runtime::now());
            delegation.release(inode, &mut self.log);
        }
    }

    /// Gives up the inodes that are not worth holding. While the log is late, few changes prove nothing.
    fn release_idle(&mut self) {
        let delegation = self.delegation.as_mut().filter(|delegation| delegation.is_usable());
        let Some(delegation) = delegation else { return };
        if self.log.is_overdue() {
            return;
        }
        for inode in self.heuristics.review(|inode| delegation.kind_of(inode), runtime::now()) {
            delegation.release(inode, &mut self.log);
        }
    }

    fn evict(&mut self) {
        if let Some(delegation) = &mut self.delegation {
            delegation.evict(self.memory, &mut self.log);
        }
    }

    /// Gives all inodes up.
    fn end(&mut self) {
        if let Some(delegation) = &mut self.delegation {
            delegation.end(&mut self.log);
        }
    }

    /// Drops the delegation and its log, because the cluster does not accept the log any more. `dirs` are
    /// the directories above the changes.
    fn lose(&mut self, losses: &mut LossRecord, dirs: &[InodeId], reason: &dyn std::fmt::Display) {
        let changes = self.log.change_count();
        if changes > 0 {
            logs::error!(changes, %reason, "changes that were not written back may be lost");
            self.counts.lost += changes;
            for basis in self.log.entries().map(|entry| &entry.basis) {
                basis.inodes().for_each(|inode| losses.add(inode, Loss::default()));
                if let Some((inode, _)) = basis.expected.subject {
                    losses.add(inode, Loss { leaves_gap: true, bars_rename: true, ..Loss::default() });
                }
            }
            losses.add_below(dirs, changes);
        }
        self.drop_delegation();
    }

    /// True if the log has steps that the delegation may no longer protect. The cluster then answers queries
    /// as if these steps did not exist.
    fn is_unprotected(&self) -> bool {
        let may_have_ended =
            |delegation: &Delegation| delegation.session.is_gone() || !delegation.session.surely_lives();
        !self.log.is_empty() && self.delegation.as_ref().is_some_and(may_have_ended)
    }

    fn drop_delegation(&mut self) {
        self.log.remove(usize::MAX);
        self.lost_number = self.delegation.take().map(|delegation| delegation.number);
        self.room.forget_pause();
        self.admit();
    }
}

impl Delegations {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub(crate) fn set_on(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    pub(crate) fn set_memory(&self, len: usize) {
        self.state.write().memory = len;
    }

    /// The number of the latest delegation. `None` while the client has or wants inodes, or has a log.
    pub(crate) fn last_ended_delegation(&self) -> Option<u64> {
        let state = self.state.read();
        let holds = state.delegation.as_ref().is_some_and(|delegation| delegation.records.inode_count() > 0);
        (!holds && state.log.is_empty() && state.take_requests.is_empty()).then_some(state.last_number)
    }

    /// Skips the numbers that another client has used in the same session. Its delegations count as lost, so
    /// that a recall ends one that the cluster still keeps.
    pub(crate) fn continue_after(&self, last_number: u64) {
        let state = &mut *self.state.write();
        state.last_number = last_number;
        state.lost_number = Some(last_number);
    }

    pub(crate) fn is_log_empty(&self) -> bool {
        self.state.read().log.is_empty()
    }

    /// See [`WriteBackUse::lost`].
    pub(crate) fn lost_count(&self) -> u64 {
        self.state.read().counts.lost
    }

    /// See [`State::is_unprotected`].
    pub(crate) fn is_unprotected(&self) -> bool {
        self.is_on() && self.state.read().is_unprotected()
    }

    /// The number of resends so far, and the inodes of the log if it is unprotected.
    pub(crate) fn unprotected_inodes(&self) -> (u64, BTreeSet<InodeId>) {
        let state = self.state.read();
        (state.resends, if state.is_unprotected() { state.log.inodes() } else { BTreeSet::new() })
    }

    /// The delegation, if its records are certain to be current. They do not change while the guard exists.
    pub(crate) fn usable(&self) -> Option<MappedRwLockReadGuard<'_, Delegation>> {
        let state = self.is_on().then(|| self.state.read())?;
        RwLockReadGuard::try_map(state, |state| {
            state.delegation.as_ref().filter(|delegation| delegation.is_usable())
        })
        .ok()
    }

    /// True if the inode is delegated.
    pub(crate) fn has(&self, inode: InodeId) -> bool {
        self.usable().is_some_and(|delegation| delegation.records.has(inode))
    }

    /// An inode that the cluster knows, and that has the same policy as `inode`.
    pub(crate) fn policy_source(&self, inode: InodeId) -> InodeId {
        self.usable().map_or(inode, |delegation| delegation.records.policy_source(inode))
    }

    /// Releases those of `inodes` that are delegated.
    pub(crate) fn release(&self, inodes: impl Iterator<Item = InodeId>) {
        for inode in inodes.filter(|inode| self.has(*inode)) {
            self.state.write().release(inode);
        }
    }

    /// True if a kernel may be keeping attributes of a delegated inode.
    pub(crate) fn is_in_kernel(&self, inode: InodeId) -> bool {
        self.is_on()
            && self.state.read().delegation.as_ref().is_some_and(|delegation| delegation.is_in_kernel(inode))
    }

    /// Carries out a recall. Returns false if the recall is for a delegation that this client may have lost.
    /// The caller must then ask the cluster to end that delegation.
    fn recall(&self, recalled: Claim, number: u64) -> bool {
        let state = &mut *self.state.write();
        let Some(delegation) =
            state.delegation.as_mut().filter(|delegation| delegation.is_recalled_by(recalled))
        else {
            return state.lost_number < Some(number);
        };
        let is_new = delegation.records.has(recalled.inode);
        if is_new && !delegation.piggybacked.contains(&recalled.inode) {
            delegation.recalls += u32::from(!state.heuristics.recalled(recalled.inode, runtime::now()));
            self.prefetcher.disturbed(recalled.inode, runtime::now());
        } else if !state.heuristics.has_given_up(recalled.inode, runtime::now()) {
            state.heuristics.avoid(recalled.inode, runtime::now());
        }
        state.counts.recalled += u64::from(is_new);
        // The recalled id may be one that the delegation has reserved for a future inode. The only way to
        // release such an id is to end the whole delegation.
        let is_whole = recalled.inode == Claim::ALL_INODES || delegation.records.reserves(recalled.inode);
        if is_whole || delegation.recalls >= RECALLS_MAX {
            state.heuristics.pause(runtime::now());
            delegation.end(&mut state.log);
        }
        delegation.release(recalled.inode, &mut state.log);
        state.await_log();
        self.work.notify_one();
        true
    }

    /// Ends each of `claims` that is on a delegated file, by adding a step to the log. A direct request would
    /// not do, because the cluster may not know such a claim yet. Returns the other claims.
    pub(crate) fn end_claims(&self, mut claims: Vec<Claim>) -> Vec<Claim> {
        if let State { delegation: Some(delegation), log, .. } = &mut *self.state.write() {
            let is_delegated = |claim: &mut Claim| {
                claim.session == delegation.session.id() && delegation.records.has(claim.inode)
            };
            for claim in Vec::from_iter(claims.extract_if(.., is_delegated)) {
                log.push(Logged::EndClaim(claim.inode, claim.number).into());
                // Other clients use the directory of a piggybacked file, so they may soon need the file.
                if delegation.piggybacked.remove(&claim.inode) {
                    delegation.release(claim.inode, log);
                }
            }
        }
        claims
    }

    pub(crate) fn usage(&self) -> WriteBackUse {
        let state = self.state.read();
        WriteBackUse {
            delegated: state
                .delegation
                .as_ref()
                .map_or(0, |delegation| delegation.records.inode_count() as u64),
            unsent: state.log.change_count(),
            unsent_len: state.log.memory() as u64,
            ..state.counts
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::connection::metadata::session::Session;
    use crate::types::SessionId;

    /// The client loses two delegations in a row. The cluster may have refused the request that began the
    /// second delegation. Then the cluster still has the first delegation, and may recall it.
    #[test]
    fn the_recall_of_an_earlier_lost_delegation_is_not_ignored() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(10), None));
        let delegations = Delegations::default();
        for number in [1, 2] {
            let mut state = delegations.state.write();
            state.delegation = Some(Delegation::new(session.clone(), number));
            state.lose(&mut LossRecord::default(), &[], &"refused");
        }
        let is_done =
            |number| delegations.recall(Claim::of_delegation(session.id(), number, InodeId(9)), number);
        assert_eq!([1, 2, 3].map(is_done), [false, false, true]);
    }
}

//! What calls do with the holder's state: they log changes, ask for inodes, and wait for the log.
//!
//! `core` and `write_back` call this module.
//! Holds: a call may be dropped at every await, because the sender task does all work with the cluster.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::oneshot;

use super::heuristics::Heuristics;
use super::log::{BATCH_LEN_MAX, ChangeLog};
use super::{Delegations, PublishPacking, State};
use crate::ClientError;
use crate::connection::link_speed::Uplink;
use crate::connection::metadata::session::Session;
use crate::connection::{Connection, put_off};
use crate::namespace::changes_permissions;
use crate::runtime::{self, Instant};
use crate::types::{
    Cred, DelegationUpdate, FileKind, InodeId, Logged, Update, UpdateReply, UpdateResult, codec,
};
use crate::wire::Applied;

impl State {
    /// Maximum number of file bytes that one publish may put into the log; 0 while files are not packed. The
    /// bytes must fit into a block. They must also fit into a request, because they travel inside the batch
    /// if no block can be stored. A file that the link would need long for is stored within its close.
    fn packed_max(&self, connection: &Connection) -> usize {
        let may_pack = self.log.has_room_to_pack() && self.heuristics.may_pack(runtime::now());
        let carried = connection.uplink.allowance(runtime::now()) / Uplink::COPIES;
        if may_pack { BATCH_LEN_MAX.min(connection.map().layout.block_len as usize).min(carried) } else { 0 }
    }

    fn holds(&self, inode: InodeId) -> bool {
        self.delegation.as_ref().is_some_and(|delegation| delegation.records.has(inode))
    }

    fn may_have(&self, inode: InodeId) -> bool {
        let is_leaving =
            self.delegation.as_ref().is_some_and(|delegation| delegation.leaving.contains(&inode));
        self.holds(inode) || (!is_leaving && self.heuristics.may_take(inode, runtime::now()))
    }
}

impl Delegations {
    /// Applies an update locally and logs it, if that is possible without waiting for the cluster. The caller
    /// minds the window (`turns`).
    pub(crate) fn log_now(
        &self,
        connection: &Connection,
        session: &Session,
        cred: &Cred,
        update: &Update,
        packing: PublishPacking,
    ) -> Option<UpdateResult> {
        if !self.is_on() || !update.can_be_logged() {
            return None;
        }
        let state = &mut *self.state.write();
        let packed_max = if matches!(update, Update::Publish(_)) { state.packed_max(connection) } else { 0 };
        let delegation = state
            .delegation
            .as_mut()
            .filter(|delegation| delegation.is_usable() && delegation.session.id() == session.id())?;
        if !state.log.has_room() || state.heuristics.has_stopped {
            return None;
        }
        let is_first = !state.log.ends_with_change();
        let result = match packing {
            PublishPacking::SharedBlock => delegation.change(cred, update, packed_max, &mut state.log)?,
            PublishPacking::Inline => delegation.change_unpacked(cred, update, &mut state.log)?,
        };
        state.counts.changes += u64::from(result.is_ok());
        if let Some(entry) = state.log.newest()
            && result.is_ok()
        {
            let changed = || entry.basis.versions().map(|(inode, _)| inode);
            changed().for_each(|inode| state.heuristics.logged(inode, entry.at));
            self.prefetcher.used(changed(), entry.at);
        }
        // A congested log must not wait until it is full, or the link would be idle meanwhile.
        let fills_part =
            state.part_len().is_some_and(|len| state.log.fills_part(len, state.window.commit_time()));
        if fills_part {
            state.log.hurry();
        }
        if is_first || fills_part || state.log.fills_batch() {
            self.work.notify_one();
        }
        Some(result)
    }

    /// True if the inode is delegated, and the log has room for `len` bytes of its contents.
    pub(crate) fn may_pack(&self, connection: &Connection, inode: InodeId, len: usize) -> bool {
        self.has(inode) && len <= self.state.read().packed_max(connection)
    }

    /// Gives up the inodes that an update of this client needs.
    pub(crate) fn release_for(&self, update: &Update) {
        self.state.write().release_for(update);
    }

    /// Notes the reply to an update that was not logged, and how long the cluster took for it.
    pub(crate) fn note_sent(&self, reply: &UpdateReply, took: Duration) {
        if !self.is_on() {
            return;
        }
        let State { heuristics, window, .. } = &mut *self.state.write();
        window.note_commit(took);
        heuristics.sent(took);
        if let UpdateReply::Made { attr, .. } = reply
            && attr.kind == FileKind::Dir
        {
            heuristics.made(attr.inode, runtime::now());
        }
    }

    /// Counts an update that needs `inodes`, and that appends to `grown`, or else changes a name in it. True
    /// if they are worth taking even alone; `None` if they must be left to other clients.
    pub(crate) fn weigh(&self, grown: Option<InodeId>, appends: bool, inodes: &[InodeId]) -> Option<bool> {
        let state = &mut *self.state.write();
        let now = runtime::now();
        let is_busy = grown.is_some_and(|inode| {
            let count = if appends { Heuristics::appends } else { Heuristics::changes };
            count(&mut state.heuristics, inode, now) || state.holds(inode) || self.prefetcher.pays(now)
        });
        inodes.iter().all(|inode| state.may_have(*inode)).then_some(is_busy)
    }

    /// True if the inode is not delegated, and was not given up lately.
    pub(crate) fn is_untried(&self, inode: InodeId) -> bool {
        let state = self.state.read();
        !state.holds(inode) && !state.heuristics.has_given_up(inode, runtime::now())
    }

    /// Counts a change of an inode in `dir`. True if taking the entries of `dir` ahead would have helped.
    pub(crate) fn misses(&self, dir: InodeId, inode: InodeId) -> bool {
        let is_untried = self.is_untried(inode);
        let mut state = self.state.write();
        is_untried && state.may_have(dir) && state.heuristics.misses_first(inode, runtime::now())
    }

    /// Counts a miss. True if the program is quick enough to gain from entries that are taken ahead.
    pub(crate) fn misses_quickly(&self) -> bool {
        let now = runtime::now();
        let is_quick = self.state.write().heuristics.misses_quickly(now);
        is_quick || self.prefetcher.pays(now)
    }

    /// Those of `inodes` and `neighbours` that one request should take. `None` if one of `inodes` must be
    /// left to other clients.
    pub(crate) fn still_to_take(
        &self,
        mut inodes: Vec<InodeId>,
        neighbours: Vec<InodeId>,
    ) -> Option<Vec<InodeId>> {
        let state = self.state.read();
        if !inodes.iter().all(|inode| state.may_have(*inode)) {
            return None;
        }
        inodes.extend(neighbours);
        inodes.retain(|inode| !state.holds(*inode) && state.may_have(*inode));
        inodes.truncate(DelegationUpdate::TAKE_MAX);
        Some(inodes)
    }

    /// Asks the sender task to take `inodes`. The channel closes when the task has tried.
    pub(crate) fn request_take(&self, inodes: Vec<InodeId>) -> oneshot::Receiver<()> {
        let (waker, taken) = oneshot::channel();
        {
            let take_requests = &mut self.state.write().take_requests;
            take_requests.retain(|(_, waker)| !waker.is_closed());
            take_requests.push_back((inodes, waker));
        }
        self.work.notify_one();
        taken
    }

    /// As [`Delegations::flush_log`], within the time of one call.
    pub(crate) async fn sync(&self, connection: &Connection) -> Result<(), ClientError> {
        if self.is_on() { self.flush_log(Some(connection.deadline())).await } else { Ok(()) }
    }

    /// The position after the last step, for [`Delegations::sync_file`].
    pub(crate) fn log_end(&self) -> u64 {
        if self.is_on() { self.state.read().log.end() } else { 0 }
    }

    /// As [`Delegations::sync`], for a sync that began when the log ended at `began`. Of the later steps, it
    /// needs only those that change `file`.
    pub(crate) async fn sync_file(
        &self,
        connection: &Connection,
        file: InodeId,
        began: u64,
    ) -> Result<(), ClientError> {
        if !self.is_on() {
            return Ok(());
        }
        let end = {
            let mut state = self.state.write();
            let end = state.log.end_for(file, began);
            if state.log.has_passed(end) {
                return Ok(());
            }
            state.await_log();
            end
        };
        self.wait_for_log(|log| log.has_passed(end), Some(connection.deadline())).await
    }

    /// Returns when the log is within the limits that hold for every change.
    pub(crate) async fn wait_for_limits(&self, deadline: Option<Instant>) -> Result<(), ClientError> {
        if self.state.read().log.has_room() {
            return Ok(());
        }
        self.state.write().log.hurry();
        self.wait_for_log(ChangeLog::has_room, deadline).await
    }

    /// Returns when all steps that are in the log now are durable, or lost.
    pub(crate) async fn flush_log(&self, deadline: Option<Instant>) -> Result<(), ClientError> {
        let end = self.state.write().await_log();
        self.wait_for_log(|log| log.has_passed(end), deadline).await
    }

    /// True if the log has a change of permissions that the cluster may not know yet.
    pub(crate) fn logs_permissions(&self) -> bool {
        self.state.read().log.entries().any(|entry| {
            matches!(&entry.step, Logged::Change { update, .. }
                if codec::decode(update).is_ok_and(|update| changes_permissions(&update)))
        })
    }

    /// As [`Delegations::flush_log`], but the steps leave at their usual time.
    pub(crate) async fn follow_log(&self) -> Result<(), ClientError> {
        let end = self.state.read().log.end();
        self.wait_for_log(|log| log.has_passed(end), None).await
    }

    async fn wait_for_log(
        &self,
        is_ready: impl Fn(&ChangeLog) -> bool,
        deadline: Option<Instant>,
    ) -> Result<(), ClientError> {
        let began = runtime::now();
        loop {
            // Register for the notification before checking the log, so that no wake-up is lost.
            let mut progress = pin!(self.progress.notified());
            progress.as_mut().enable();
            if is_ready(&self.state.read().log) {
                return Ok(());
            }
            self.work.notify_one();
            self.wait_in_time(progress, began, deadline).await?;
        }
    }

    /// Awaits an `event` of the log, for a call that has waited since `began` and has had no effect yet.
    pub(super) async fn wait_in_time<T>(
        &self,
        event: impl Future<Output = T> + Unpin,
        began: Instant,
        deadline: Option<Instant>,
    ) -> Result<T, ClientError> {
        let Some(deadline) = deadline else { return Ok(event.await) };
        let outcome = self.in_time(deadline, event).await;
        outcome.ok_or_else(|| put_off("earlier changes are not written back yet".into(), began, Applied::No))
    }

    /// The deadline of a call that may have to wait for the log. A link that has just become slow may need
    /// minutes for what the log has taken, so the time counts from the last progress.
    pub(crate) fn prolong(&self, deadline: Instant) -> Instant {
        self.state.read().patient_until.map_or(deadline, |until| until.max(deadline))
    }

    /// Awaits `work` until the [prolonged](Self::prolong) deadline.
    pub(crate) async fn in_time<T>(
        &self,
        mut deadline: Instant,
        mut work: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        loop {
            if let Ok(done) = runtime::timeout_at(deadline, &mut work).await {
                return Some(done);
            }
            deadline = Some(self.prolong(deadline)).filter(|later| *later > deadline)?;
        }
    }

    /// Logs no further change. Later updates still wait for those in the log.
    pub(crate) fn stop(&self) {
        let state = &mut *self.state.write();
        state.heuristics.has_stopped = true;
        state.end();
        self.work.notify_one();
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.state.read().heuristics.has_stopped
    }

    /// Writes everything back and ends the delegation. If steps remain, the sender reports them as lost.
    pub(crate) async fn end_write_back(&self, deadline: Instant) {
        self.state.write().end();
        if let Err(error) = self.flush_log(Some(deadline)).await {
            logs::warn!(%error, "the client ends before all its changes are written back");
        }
    }
}

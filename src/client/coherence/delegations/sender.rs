//! The sender task: it takes inodes and sends the holder's log, one request at a time.
//!
//! Holds: the task repeats a batch until the cluster answers or the session is gone, even if no call waits
//! for the batch. The block with the file contents of a batch is durable before the batch is sent. Only this
//! task begins and drops delegations, and removes steps from the log.
//! Not here: which steps form a batch, and its block (`packer`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::delegation::Delegation;
use super::log::{Errand, GATHER, LogEntry, Rider};
use super::packed_files::PackedFiles;
use super::packer::{Batch, Packer};
use super::resend::resend_log;
use super::window::Sample;
use super::{Delegations, State};
use crate::ClientError;
use crate::blocks::transfers::Transfers;
use crate::coherence::claims::Claims;
use crate::coherence::leases::RecordCache;
use crate::coherence::leases::kernel_ttl::CACHED_MAX;
use crate::coherence::updates::Updates;
use crate::connection::metadata::session::Session;
use crate::connection::{Connection, unexpected};
use crate::runtime::{self, StopSignal};
use crate::types::{
    Attr, Claim, Cred, DelegationOutcome, DelegationUpdate, FsError, InodeId, Level, Logged, RetryClass,
    Update, UpdateReply, codec,
};
use crate::wire::Applied;
use crate::wire::delegations::{DelegationReply, DelegationRequest};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::{namespace, placement};

/// A delegation first reserves this many ids for new inodes, and then four times as many each time, up to
/// `ID_COUNT_MAX`. It begins small, because unused ids may be lost, and 32-bit programs need small ids.
const ID_COUNT_MIN: u16 = 64;
const ID_COUNT_MAX: u16 = 4096;
/// File contents are packed only if some group has this many free bytes, which is more than the log can hold.
const ROOM_MIN: u64 = 64 << 20;
/// If no server has accepted a request, it is sent again after this pause.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time between two looks whether an overdue log advances.
const LOOK_PERIOD: Duration = Duration::from_millis(250);

/// The parts of a client that the sender task uses.
pub(crate) struct Sender {
    pub(crate) delegations: Arc<Delegations>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) updates: Arc<Updates>,
    pub(crate) records: Arc<RecordCache>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) connection: Arc<Connection>,
    pub(crate) packer: Packer,
}

/// Sends the log until the stop signal.
pub(crate) async fn serve(sender: Sender, stop: StopSignal) {
    let work = async {
        let mut looked = (runtime::now(), 0);
        loop {
            sender.next_work().await;
            let sending = async {
                sender.send_due_batch().await;
                sender.take_requested().await;
            };
            // The other two never end, and lose nothing when they are dropped.
            tokio::select! {
                biased;
                () = sending => {}
                () = sender.packer.pack_ahead() => {}
                () = sender.watch_progress(&mut looked) => {}
            }
        }
    };
    // `Client::close` has already waited for the log. Steps that remain at the stop signal are lost.
    tokio::select! {
        biased;
        () = stop.stopped() => sender.lose_delegation(&ClientError::Closed),
        _ = work => {}
    }
}

impl Sender {
    /// Waits until a batch is due, or a call asks this task to take inodes. While waiting, ends the
    /// delegation if its session is gone or [`Delegation::should_end`] says so, releases idle inodes, and
    /// wakes callers that wait for room.
    async fn next_work(&self) {
        loop {
            let next_look = {
                let mut state = self.delegations.state.write();
                let now = runtime::now();
                if state.delegation.as_ref().is_some_and(|delegation| {
                    delegation.session.is_gone() || delegation.should_end(self.connection.epoch())
                }) {
                    state.end();
                }
                state.evict();
                state.admit();
                // A walk is about to reach the entries that were taken ahead.
                if !self.delegations.prefetcher.pays(now) {
                    state.release_idle();
                }
                if !state.take_requests.is_empty() || state.log.due().is_some_and(|due| due <= now) {
                    return;
                }
                let due = state.delegation.as_ref().map(|_| state.log.due().unwrap_or(now + GATHER));
                due.into_iter().chain(state.room.next_opening(now)).min()
            };
            match next_look {
                // The result does not matter: the loop checks again after a wake-up and after a timeout.
                Some(until) => drop(runtime::timeout_at(until, self.delegations.work.notified()).await),
                None => self.delegations.work.notified().await,
            }
        }
    }

    /// Gives waiting calls their time anew while an overdue log advances. `looked` has the time of the last
    /// look, and the position of the log then.
    async fn watch_progress(&self, looked: &mut (runtime::Instant, u64)) {
        loop {
            runtime::sleep_until(looked.0 + LOOK_PERIOD).await;
            let is_moving = self.transfers.data.is_moving();
            let deadline = self.connection.deadline();
            let mut state = self.delegations.state.write();
            let (_, before) = std::mem::replace(looked, (runtime::now(), state.log.position()));
            if state.log.is_overdue() && (is_moving || before != looked.1) {
                state.patient_until = Some(deadline);
            }
        }
    }

    fn lose_delegation(&self, reason: &ClientError) {
        self.packer.drop_packs();
        // The delegation has the names. Ending it first keeps further changes out of the log.
        self.delegations.state.write().end();
        if self.delegations.state.read().log.change_count() > 0 {
            for path in self.delegations.unstored_paths(&self.records, usize::MAX) {
                logs::error!(path, "a change was not written back: check this path");
            }
        }
        let dirs = self.delegations.unstored_dirs(&self.records);
        self.delegations.state.write().lose(&mut self.delegations.losses.write(), &dirs, reason);
        self.delegations.prefetcher.lose_unused();
        self.delegations.progress.notify_waiters();
    }

    fn with_delegation<R>(&self, f: impl FnOnce(&mut Delegation) -> R) -> R {
        f(self.delegations.state.write().delegation.as_mut().expect("only the sender drops a delegation"))
    }

    async fn send_due_batch(&self) {
        let due = self.delegations.state.read().log.due();
        if due.is_some_and(|due| due <= runtime::now())
            && let Err(error) = self.send_batch().await
        {
            self.lose_delegation(&error);
        }
    }

    /// Sends all steps that are in the log now.
    async fn send_log(&self) {
        let end = self.delegations.state.write().log.hurry();
        while !self.delegations.state.read().log.has_passed(end) {
            if let Err(error) = self.send_batch().await {
                self.lose_delegation(&error);
            }
        }
    }

    async fn send_batch(&self) -> Result<(), ClientError> {
        let (session, number) =
            self.with_delegation(|delegation| (delegation.session.clone(), delegation.number));
        let Batch { entries, pack } = self.packer.next_batch(&session).await;
        let block = pack.map(|(block, _)| block);
        let steps: Result<Vec<Logged>, _> = self.with_delegation(|delegation| {
            entries.iter().map(|entry| resolved(entry, &delegation.packed_files)).collect()
        });
        let steps = steps.map_err(|e| ClientError::Protocol(e.to_string()))?;
        if let Some(at) = entries.iter().map(|entry| entry.at).max().filter(|at| *at > runtime::now()) {
            runtime::sleep_until(at).await;
        }
        let len = steps.iter().map(Logged::weight).sum();
        let began = runtime::now();
        let rider = entries.last().and_then(|entry| entry.rider.as_deref());
        let sent = self
            .send_as_holder(&session, DelegationUpdate::Batch { grant: number, block, steps }, rider)
            .await;
        let sent = self.give_up_if_refused(&session, sent).await;
        if let Err(ClientError::SessionExpired { applied, .. }) = sent {
            if let Some(rider) = rider {
                rider.answer(Err(ClientError::SessionExpired { session: session.id(), applied }));
            }
            let unanswered = if applied == Applied::No { 0 } else { entries.len() };
            self.packer.drop_packs();
            Box::pin(resend_log(&self.delegations, &self.updates, &self.transfers, unanswered)).await?;
            self.delegations.state.write().drop_delegation();
            self.delegations.prefetcher.lose_unused();
            self.delegations.progress.notify_waiters();
            return Ok(());
        }
        let reply = sent?;
        let commit = began.elapsed();
        self.connection.uplink.carried(len, commit, runtime::now());
        self.transfers.settle_lone_blocks(&session, block.as_slice()).await;
        let state = &mut *self.delegations.state.write();
        state.log.remove(entries.len());
        state.counts.batches += 1;
        if let Some(newest) = measured_step(&entries) {
            let upload = pack.map(|(_, took)| took);
            let took = newest.at.elapsed();
            let sample =
                Sample { ahead: newest.ahead, cost: newest.cost(), took, upload, steps_len: len, commit };
            state.window.note_batch(sample, runtime::now());
        }
        state.admit();
        for entry in &entries {
            match (&entry.step, &mut state.delegation) {
                (Logged::Release(inode), Some(delegation)) => {
                    delegation.leaving.remove(inode);
                    state.heuristics.released(*inode, runtime::now());
                }
                (Logged::Change { .. }, Some(delegation)) => delegation.busy = runtime::now(),
                (Logged::End, delegation) => {
                    *delegation = None;
                    self.delegations.prefetcher.lose_unused();
                }
                _ => {}
            }
        }
        if let Some(rider) = rider {
            match &rider.errand {
                Errand::Create { make, .. } => state.adopt(rider, make, reply),
                Errand::Clone(clone) => state.take_clone(rider, clone.to, reply),
            }
        }
        self.delegations.progress.notify_waiters();
        Ok(())
    }

    /// Ends the session if a quota refuses the log, or a directory has left the bounds of the key without a
    /// recall. `resend` then waits for room or finds a place, and keeps no other client waiting.
    async fn give_up_if_refused(
        &self,
        session: &Session,
        sent: Result<UpdateReply, ClientError>,
    ) -> Result<UpdateReply, ClientError> {
        let (error, applied) = match sent {
            Ok(UpdateReply::Resent { done, .. }) => {
                self.delegations.state.write().log.remove(done.into());
                (FsError::Quota.into(), Applied::No)
            }
            Err(error) if self.is_cut_off(&error) => (error, Applied::Maybe),
            other => return other,
        };
        logs::warn!(%error, "a batch is refused: its changes are sent in a new session");
        self.connection.give_up(session).await;
        Err(ClientError::SessionExpired { session: session.id(), applied })
    }

    fn is_cut_off(&self, error: &ClientError) -> bool {
        let is_refused = self.connection.is_out_of_bounds(error)
            || (self.connection.tokens.is_confined() && error.fs() == Some(FsError::Denied));
        is_refused && self.delegations.state.read().log.change_count() > 0
    }

    /// Sends an `DelegationUpdate`, perhaps with a rider, and repeats it until the cluster answers.
    async fn send_as_holder(
        &self,
        session: &Arc<Session>,
        update: DelegationUpdate,
        rider: Option<&Rider>,
    ) -> Result<UpdateReply, ClientError> {
        let sent = runtime::now();
        loop {
            let (cred, update) = match rider.filter(|rider| rider.is_awaited()) {
                Some(rider) => (&rider.cred, rider.on(update.clone())),
                None => (&Cred::root(), Update::Delegation(update.clone())),
            };
            match self.updates.send_for_sure(session, cred, update).await {
                Ok(
                    reply @ (UpdateReply::Delegation(DelegationOutcome::Done { at, .. })
                    | UpdateReply::MadeDelegated { attr: Attr { btime: at, .. }, .. }
                    | UpdateReply::ClonedDelegated { attr: Attr { ctime: at, .. }, .. }),
                ) => {
                    self.with_delegation(|delegation| delegation.set_clock(at, sent));
                    return Ok(reply);
                }
                Ok(partly @ UpdateReply::Resent { .. }) => return Ok(partly),
                Ok(UpdateReply::Delegation(DelegationOutcome::Stopped(error))) => return Err(error.into()),
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to a holder"))),
                // The update had no effect, so it may be sent again under another request id.
                Err(ref error @ ClientError::Rpc { ref last, .. })
                    if error.is_outage() || last.retry() != RetryClass::Never =>
                {
                    runtime::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the inodes that waiting calls have asked for. Serves as many of these calls as fit into one
    /// update.
    async fn take_requested(&self) {
        let mut inodes = Vec::new();
        let mut waiting = Vec::new();
        let must_send = {
            let state = &mut *self.delegations.state.write();
            while state
                .take_requests
                .front()
                .is_some_and(|(more, _)| inodes.len() + more.len() <= DelegationUpdate::TAKE_MAX)
                && let Some((more, waker)) = state.take_requests.pop_front()
            {
                inodes.extend(more);
                waiting.push(waker);
            }
            state.delegation.as_ref().is_some_and(|delegation| delegation.is_ending)
        };
        if waiting.is_empty() {
            return;
        }
        if must_send {
            self.send_log().await;
        }
        if let Err(error) = self.take(inodes).await {
            logs::debug!(%error, "cannot take inodes: changes are sent one by one");
            let mut state = self.delegations.state.write();
            state.heuristics.pause(runtime::now());
            state.end();
        }
    }

    /// Begins a delegation if there is none. True if the delegation needs ids for new inodes.
    fn begin_delegation(&self, session: Arc<Session>) -> bool {
        let State { delegation, last_number, heuristics, .. } = &mut *self.delegations.state.write();
        let delegation = delegation.get_or_insert_with(|| {
            if placement::choose(&self.connection.map(), None, placement::Demand::default(), ROOM_MIN, 0, &[])
                .is_none()
            {
                heuristics.stop_packing(runtime::now());
            }
            let first = if self.connection.tokens.is_confined() { DelegationUpdate::CHECKED_MIN } else { 1 };
            *last_number = first.max(*last_number + 1);
            Delegation::new(session, *last_number)
        });
        self.claims.listen();
        !delegation.records.has_ids()
    }

    async fn take(&self, mut inodes: Vec<InodeId>) -> Result<(), ClientError> {
        let Some(session) = self.connection.live_session() else { return Ok(()) };
        if self.connection.tokens.is_confined() {
            // Once the session has ended, only its token proves whose the delegation was.
            self.connection.may_store(&session, self.connection.deadline()).await?;
        }
        let needs_ids = self.begin_delegation(session);
        if needs_ids {
            // The `Take` update below reserves new inode ids, which replace the old reservation. Send the log
            // first, because its steps may still use ids from the old reservation.
            self.send_log().await;
        }
        let (session, take, with_cluster) = {
            let mut state = self.delegations.state.write();
            let Some(delegation) = state.delegation.as_mut().filter(|delegation| !delegation.is_ending)
            else {
                return Ok(());
            };
            let mut seen = BTreeSet::new();
            inodes.retain(|inode| !delegation.records.has(*inode) && seen.insert(*inode));
            if needs_ids {
                delegation.id_count = (delegation.id_count * 4).clamp(ID_COUNT_MIN, ID_COUNT_MAX);
            } else if inodes.is_empty() {
                return Ok(());
            }
            let id_count = if needs_ids { delegation.id_count } else { 0 };
            let take = DelegationUpdate::Take { grant: delegation.number, inodes: inodes.clone(), id_count };
            (delegation.session.clone(), take, delegation.epoch.is_none())
        };
        let began = runtime::now();
        let ids = match self.send_as_holder(&session, take, None).await? {
            UpdateReply::Delegation(DelegationOutcome::Done { ids, .. }) => ids,
            other => return Err(unexpected(&other)),
        };
        self.delegations.state.write().window.note_commit(began.elapsed());
        self.records.forget(&inodes);
        let request =
            DelegationRequest::Records { session: session.id(), inodes: inodes.clone(), with_cluster };
        let (records, epoch) = match self
            .connection
            .request(&MetaRequest::Delegation(request), self.connection.deadline())
            .await?
        {
            MetaReply::Delegation(DelegationReply::Records(records, epoch)) => (records, epoch),
            other => return Err(unexpected(&other)),
        };
        let state = &mut *self.delegations.state.write();
        let Some(delegation) = state.delegation.as_mut().filter(|delegation| !delegation.is_ending) else {
            return Ok(());
        };
        // Skip the inodes that appear in the log. This client has released or removed them, but has not sent
        // those steps yet. So the cluster's records of these inodes are outdated.
        let logged = state.log.inodes();
        delegation.records.learn(records, |inode| !logged.contains(&inode));
        if !namespace::level(&delegation.records).is_ok_and(|(level, _)| level <= Level::NEWEST) {
            return Err(ClientError::Protocol("the cluster works at a newer format level".into()));
        }
        delegation.epoch.get_or_insert(epoch);
        delegation.busy = runtime::now();
        if needs_ids {
            self.connection.tokens.reserve(ids.clone());
            delegation.records.set_ids(ids);
        }
        for inode in inodes.extract_if(.., |inode| delegation.records.has(*inode)) {
            state.heuristics.took(inode, delegation.busy);
        }
        inodes.into_iter().for_each(|inode| state.release(inode));
        Ok(())
    }
}

/// Carries out the recall of a delegated inode.
pub(crate) async fn give_back(delegations: &Delegations, updates: &Updates, recalled: Claim, number: u64) {
    if delegations.recall(recalled, number) {
        return;
    }
    // The cluster has refused a batch without ending the delegation, so only this client has lost it. The
    // kernel may still cache answers from that delegation, so wait for them to expire before ending it.
    runtime::sleep(CACHED_MAX).await;
    let end = DelegationUpdate::Batch { grant: number, block: None, steps: vec![Logged::Abandon] };
    if let Some(session) =
        updates.connection.live_session().filter(|session| session.id() == recalled.session)
        && let Err(error) = updates.send_for_sure(&session, &Cred::root(), Update::Delegation(end)).await
    {
        logs::debug!(%error, "cannot end a lost delegation");
    }
}

/// The step whose time in the log tells how long a backlog takes: the newest one that has waited for all of
/// its batch. Steps that have joined a pack later have not.
fn measured_step(entries: &[LogEntry]) -> Option<&LogEntry> {
    let packed = entries.iter().rfind(|entry| !entry.packed.is_empty());
    packed.or_else(|| entries.iter().rfind(|entry| entry.user().is_some()))
}

/// Returns a step as it is sent: with stored blocks or inline bytes in place of its placeholders.
fn resolved(entry: &LogEntry, packed_files: &PackedFiles) -> Result<Logged, codec::CodecError> {
    let mut step = entry.step.clone();
    if let Logged::Change { update, .. } = &mut step
        && !entry.packed.is_empty()
        && let Update::Publish(mut publish) = codec::decode(update)?
    {
        packed_files.resolve(&mut publish.extents);
        *update = codec::encode(&Update::Publish(publish))?.into();
    }
    Ok(step)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::coherence::delegations::log::{BatchBounds, ChangeLog};
    use crate::types::{
        BlockId, BlockRef, Checksum, Extent, ExtentSource, GroupId, Publish, SessionId, Timestamp,
    };
    use crate::wire::message::META_REQUEST_LEN_MAX;

    /// An extent grows when its placeholder is replaced by the stored block. The batch must still fit into a
    /// request after that. Otherwise the whole log would be lost.
    #[test]
    fn a_batch_of_scattered_writes_fits_into_a_request() {
        let mut log = ChangeLog::default();
        let mut packed_files = PackedFiles::default();
        for inode in (2..100).map(InodeId) {
            let source = ExtentSource::Inline(Bytes::from_static(b"eight by"));
            let mut extents: Vec<_> =
                (0..999).map(|n| Extent { offset: n * 16, len: 8, source: source.clone() }).collect();
            let first = packed_files.count();
            packed_files.add(&mut extents);
            let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
            let update = codec::encode(&Update::Publish(publish)).unwrap().into();
            let step = Logged::Change { at: Timestamp(0), cred: Cred::root(), update };
            log.push(LogEntry { packed: first..packed_files.count(), packed_len: 999 * 8, ..step.into() });
        }
        let bounds = BatchBounds { allowance: usize::MAX, block_len: Some(4 << 20), pack_len: usize::MAX };
        let entries = Vec::from_iter(log.range(0..log.batch_end(0, bounds)));
        let packed: Vec<usize> = entries.iter().flat_map(|entry| entry.packed.clone()).collect();
        let id = BlockId { session: SessionId(70_000), index: 70_000 };
        packed_files
            .stored(&packed, BlockRef { id, group: GroupId(1), len: 4 << 20, checksum: Checksum(u32::MAX) });
        let len: usize = entries.iter().map(|entry| resolved(entry, &packed_files).unwrap().weight()).sum();
        assert!(len < META_REQUEST_LEN_MAX as usize, "{len} bytes");
    }
}

//! Sends the updates of a file, and takes their answers in the same order.
//!
//! Holds: pending parts leave the state only with the answer to their publish. An update runs in a task, so
//! it outlives a caller that is dropped.
//! Not here: what to publish, and when (`flush`).

use std::sync::atomic::Ordering;

use super::job::FileJob;
use super::own_changes::OwnChanges;
use super::unpublished::{FileState, Outstanding};
use super::{File, attr_of};
use crate::ClientError;
use crate::coherence::delegations::PublishPacking;
use crate::coherence::leases;
use crate::runtime;
use crate::types::{Attr, FsError, Update, UpdateReply};
use crate::wire::Applied;

impl File {
    /// Sends an update of this file. Later updates wait for its answer.
    pub(super) async fn update(
        &self,
        state: &mut FileState,
        update: Update,
        pending_count: usize,
    ) -> Result<Attr, ClientError> {
        attr_of(self.send(state, update, pending_count).await?)
    }

    /// Makes sure that the session is live, then sends an update that publishes no pending writes. The answer
    /// may still show that the session has ended. In that case the update is sent again in a new session, if
    /// [`File::may_begin_anew`] allows it.
    pub(super) async fn send_alive(
        &self,
        state: &mut FileState,
        update: Update,
    ) -> Result<UpdateReply, ClientError> {
        if update.writes() {
            self.begin_writing();
        }
        self.alive(state).await?;
        match self.send(state, update.clone(), 0).await {
            Err(e) if self.may_begin_anew(&e) => {
                self.alive(state).await?;
                self.send(state, update, 0).await
            }
            other => other,
        }
    }

    /// True if the update that failed with `error` may be sent again in a new session. That requires a file
    /// with several openers (`shared`), and an update that had no effect because its session had ended.
    pub(super) fn may_begin_anew(&self, error: &ClientError) -> bool {
        self.0.shared && matches!(error, ClientError::SessionExpired { applied: Applied::No, .. })
    }

    async fn send(
        &self,
        state: &mut FileState,
        update: Update,
        pending_count: usize,
    ) -> Result<UpdateReply, ClientError> {
        if pending_count == 0 {
            self.end_range_claim(state).await;
        }
        if let Some(result) = self.log(state, &update, pending_count > 0, PublishPacking::SharedBlock) {
            return Ok(result.inspect(|_| drop(state.pending.drain(..pending_count)))?);
        }
        self.begin_update(state, update, pending_count);
        self.settle(state).await?.ok_or(ClientError::Closed)
    }

    /// Sends an update that publishes the next `pending_count` parts, without waiting for its answer. No
    /// other update may be in flight, unless [`FileState::may_send_beside`] allows it.
    pub(super) fn begin_update(&self, state: &mut FileState, update: Update, pending_count: usize) {
        let core = self.core().clone();
        // Use the file's session, which owns the blocks: they are reclaimed when that session ends.
        let session = self.session();
        let cred = state.writer.clone().unwrap_or_else(|| self.0.client.cred().clone());
        self.0.sent_count.fetch_add(1, Ordering::Relaxed);
        let inode = self.inode();
        let version = state.version;
        let locks = state.locks_of(pending_count > 0);
        let inline = match &update {
            Update::PublishInline(publish) => Some(core.inline_writes.begin(publish)),
            _ => None,
        };
        state.sent_mtimes.rotate_right(1);
        state.sent_mtimes[0] = update.publish().and_then(|publish| publish.mtime);
        let is_inline = inline.is_some();
        let is_buffered = pending_count > 0 && (state.has_live_claim() || core.records.has_kernel());
        // The task may outlive the caller's runtime, so it runs in that of the client. But a small sync on a
        // mount stays on its thread, and wakes no other. If that thread ends, the publish is in doubt.
        let stays_here = self.0.shared && is_inline && (state.has_live_claim() || core.records.has_kernel());
        let _home = (!stays_here).then(|| self.core().connection.home.enter());
        let job = FileJob::spawn("client-publish", async move {
            let sending = locks.over(core.update_file(&session, &cred, update, inode, version));
            match (leases::buffered(is_buffered, sending).await, inline) {
                (Err(error), Some(sent)) => Err(core.inline_writes.failed(&sent, error)),
                (answer, _) => answer,
            }
        });
        let first = state.first_unsent();
        let parts = first..first + pending_count;
        state.outstanding.push_back(Outstanding { parts, is_inline, is_beside: first > 0, job });
    }

    /// Waits for the answer to the oldest update in flight, if there is one.
    pub(super) async fn settle(&self, state: &mut FileState) -> Result<Option<UpdateReply>, ClientError> {
        let Some(oldest) = state.outstanding.front_mut() else { return Ok(None) };
        let began = runtime::now();
        let answer = self.core().delegations.in_time(self.core().deadline(), &mut oldest.job.task).await;
        let parts = oldest.parts.clone();
        let is_beside = oldest.is_beside;
        let answer = match answer {
            Some(answer) => answer,
            None if !parts.is_empty() => return Err(ClientError::Unsettled { after: began.elapsed() }),
            // The deadline has passed. This update is not a publish of pending writes, but for example an
            // append or a truncate. The caller gets an error, so the update must not take effect after later
            // updates. Cancelling the task drops the `PendingUpdate` of the update, and the session settles
            // it before it sends the next update.
            None => match oldest.job.task.cancel().await {
                None => {
                    state.outstanding.pop_front();
                    return Err(ClientError::GivenUp { after: began.elapsed() });
                }
                late => late,
            },
        };
        state.outstanding.pop_front();
        // `None`: the runtime of the task is shutting down. Under a claim, a repetition does no harm.
        let is_cut_off = answer.is_none() && self.0.shared && !state.has_live_claim();
        let answer = answer.unwrap_or(Err(ClientError::Closed));
        if is_cut_off || matches!(answer, Err(ClientError::SessionExpired { applied: Applied::Maybe, .. })) {
            state.in_doubt = parts.end;
        }
        let reply = answer?;
        if let UpdateReply::Attr(attr) | UpdateReply::Cloned { attr, .. } = &reply {
            // The publish may have overtaken an earlier one. And if that one is in doubt, only the old
            // version can prove that it has had no effect.
            if !is_beside || (state.in_doubt == 0 && state.version < Some(attr.version)) {
                state.builds_on(attr);
            }
            let note = if parts.is_empty() { OwnChanges::saw } else { OwnChanges::published };
            note(&mut self.0.own_changes.lock(), attr.version);
        }
        state.remove_published(parts);
        Ok(Some(reply))
    }

    /// Waits for the answers to all updates in flight.
    pub(super) async fn settle_earlier(&self, state: &mut FileState) -> Result<(), ClientError> {
        while !state.outstanding.is_empty() {
            if let Err(error) = self.settle(state).await {
                self.pass_over(error)?;
            }
        }
        Ok(())
    }

    /// Returns the error of another caller's update only if the answer is still missing. After any other
    /// failure, the bytes are either still pending or lost, so that a flush finds out by itself.
    pub(super) fn pass_over(&self, error: ClientError) -> Result<(), ClientError> {
        if matches!(error, ClientError::Unsettled { .. } | ClientError::GivenUp { .. }) {
            return Err(error);
        }
        logs::debug!(inode = self.inode().0, %error, "an earlier update failed");
        Ok(())
    }

    /// Drops the bytes if the `error` of a publish says that the file no longer exists. If they were kept,
    /// every flush would store them again, together with later writes.
    pub(super) fn note_if_freed(&self, state: &mut FileState, error: &ClientError) {
        if error.fs() == Some(FsError::Stale) {
            state.is_freed = true;
            self.lose(state, self.session().id(), "the file no longer exists");
        }
    }
}

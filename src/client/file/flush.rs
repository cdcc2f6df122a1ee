//! Flushes a file: stores the writes that came before the flush, and publishes them.
//!
//! A flush advances in steps. It holds the mutex of the file's state for each step, but not while it waits
//! for an upload or an answer, so reads and writes go on. Any flush may take the next step for all of them,
//! and the writes that have gathered meanwhile share one publish (group commit).
//!
//! Holds: a flush returns `Ok` only when each earlier write is published, or recorded as lost. It may be
//! dropped at any await, because all its work is in the state. Publishes are in flight together only if their
//! order cannot change the file ([`FileState::may_send_beside`]).
//! Not here: which bytes need a block (`core/inline_writes`); sending (`sending`).

use std::pin::pin;

use tokio::sync::MutexGuard;

use super::File;
use super::job::End;
use super::overlay::Overlay;
use super::unpublished::FileState;
use crate::ClientError;
use crate::coherence::delegations::PublishPacking;
use crate::core::inline_writes::{STREAM_BLOCK_MIN, Streak, WriteRoute};
use crate::fencing::{self, LockSet};
use crate::runtime::{self, Failures};
use crate::types::{FsError, INLINE_LEN_MAX, Update};

/// The progress of one caller.
#[derive(Default)]
struct Flush {
    number: u64,
    /// The number of the last write that must be published.
    goal: u64,
    /// Set if a program has asked for durability.
    streak: Option<Streak>,
    /// True once this flush has relied on the file's session.
    has_begun: bool,
    /// Until then, a publish that fails is that of another caller, and this one makes its own attempt.
    has_sent: bool,
    has_changed_session: bool,
}

impl Flush {
    fn begin(state: &mut FileState) -> Self {
        state.flush_count += 1;
        Self { number: state.flush_count, goal: state.write_count, ..Self::default() }
    }

    /// The error of a later flush, which has taken the outcome that this one was waiting for. Another attempt
    /// would make the caller wait twice, and end with a timeout instead of the reason.
    fn taken_failure(&self, state: &FileState) -> Option<ClientError> {
        let (number, error) = state.failure.as_ref()?;
        if *number > self.number { copy_of_refusal(error) } else { None }
    }
}

/// A copy of an error that says why bytes cannot be stored.
fn copy_of_refusal(error: &ClientError) -> Option<ClientError> {
    match error {
        ClientError::NotDurable { after, last } => {
            Some(ClientError::NotDurable { after: *after, last: last.clone() })
        }
        other => other.fs().map(ClientError::Fs),
    }
}

/// What a flush waits for before its next step.
enum Wait {
    Upload(End),
    Answer(End),
}

impl File {
    /// Makes everything that was written durable and publishes it: from then on other clients see it, and no
    /// failure loses it.
    ///
    /// # Errors
    /// When blocks cannot be made durable (the file is then unchanged), or when no server confirms the
    /// publish in time. The bytes are kept, and the next flush tries again.
    #[macros::boxed]
    pub async fn flush(&self) -> Result<(), ClientError> {
        self.flush_unlocked(false).await
    }

    /// Like [`File::flush`], for a sync or an unlock. If these follow each other, a small amount takes one
    /// round instead of two.
    ///
    /// # Errors
    /// Those of [`File::flush`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn flush_promptly(&self) -> Result<(), ClientError> {
        self.flush_unlocked(true).await
    }

    /// Like [`File::flush`], in the background: an error is only logged, and the next flush tries again.
    #[macros::boxed]
    #[macros::internal]
    pub async fn flush_behind(&self) {
        self.log_failure(self.flush().await);
    }

    /// Like [`File::flush_behind`], for a file with old writes. It leaves out the dirty bytes of a stream
    /// whose earlier blocks are on their way: they would wait for those anyway, and will soon fill a block.
    #[macros::boxed]
    #[macros::internal]
    pub async fn flush_aged(&self) {
        let mut state = self.0.state.lock().await;
        let mut flush = Flush::begin(&mut state);
        let is_streaming = state.is_stream() && state.running_upload().is_some();
        if is_streaming && state.dirty.len() > 0 && self.overlay().obstacle.is_none() {
            flush.goal = state.first_dirty_write.saturating_sub(1);
        }
        self.log_failure(self.complete(state, flush).await);
    }

    fn log_failure(&self, flushed: Result<(), ClientError>) {
        // `FAILURES` keeps repeated failures from flooding the log. All files share it, because their flushes
        // fail for the same reason, and each file is flushed again and again.
        static FAILURES: Failures = Failures::new();
        if let Err(error) = flushed
            && let Some(failures) = FAILURES.failed(&error)
        {
            logs::warn!(inode = self.inode().0, %error, failures, "background flush failed");
        }
    }

    async fn flush_unlocked(&self, is_sync: bool) -> Result<(), ClientError> {
        let mut state = self.0.state.lock().await;
        let mut flush = Flush::begin(&mut state);
        if is_sync {
            state.appends.note_sync();
            flush.streak = (!state.is_published()).then(|| self.core().inline_writes.note_sync(self.inode()));
        }
        let flushed = self.complete(state, flush).await;
        // Only a mount flushes files in the background. Any other caller now knows of the failure.
        if flushed.is_err() && !self.0.shared {
            self.0.overlay.lock().was_told();
        }
        flushed
    }

    /// Takes the steps of a flush, and lets writes in while it waits.
    async fn complete<'a>(
        &'a self,
        mut state: MutexGuard<'a, FileState>,
        mut flush: Flush,
    ) -> Result<(), ClientError> {
        while let Some(wait) = self.advance(&mut state, &mut flush).await? {
            state.expect_later_writes();
            drop(state);
            self.wait_for(wait).await?;
            state = self.0.state.lock().await;
        }
        Ok(())
    }

    /// A flush that lets no write in, so that nothing is unpublished or in flight afterwards.
    pub(super) async fn flush_locked(&self, state: &mut FileState) -> Result<(), ClientError> {
        let mut flush = Flush::begin(state);
        while let Some(wait) = self.advance(state, &mut flush).await? {
            self.wait_for(wait).await?;
        }
        Ok(())
    }

    async fn wait_for(&self, wait: Wait) -> Result<(), ClientError> {
        match wait {
            // An upload has its own deadline.
            Wait::Upload(end) => {
                end.reached().await;
                Ok(())
            }
            Wait::Answer(end) => {
                let core = self.core();
                let began = runtime::now();
                let reached = pin!(end.reached());
                let answered = core.delegations.in_time(core.deadline(), reached).await;
                answered.ok_or_else(|| ClientError::Unsettled { after: began.elapsed() })
            }
        }
    }

    /// Takes steps until the flush must wait. `None` if it is complete.
    async fn advance(&self, state: &mut FileState, flush: &mut Flush) -> Result<Option<Wait>, ClientError> {
        while !state.has_published(flush.goal) || state.has_answer_due() {
            match self.step(state, flush).await {
                Ok(None) => {}
                // Go on in a new session, which gets the blocks anew.
                Err(ClientError::SessionExpired { .. }) if self.0.shared && !flush.has_changed_session => {
                    flush.has_changed_session = true;
                    flush.has_begun = false;
                    flush.has_sent = false;
                }
                Err(error) => {
                    if let Some(copy) = copy_of_refusal(&error) {
                        state.failure = Some((flush.number, copy));
                        self.0.overlay.lock().failed(&error);
                    }
                    return Err(error);
                }
                waiting => return waiting,
            }
        }
        // Another flush may have taken that answer, and dropped the writes.
        if flush.has_begun && state.is_freed {
            return Err(FsError::Stale.into());
        }
        self.0.overlay.lock().obstacle = None;
        if state.is_published() {
            self.published(state);
        } else if let Some(since) = state.forget_earlier_writes() {
            self.0.overlay.lock().keep_later(since, state.end(), state.written_len());
        }
        Ok(None)
    }

    async fn step(&self, state: &mut FileState, flush: &mut Flush) -> Result<Option<Wait>, ClientError> {
        if state.has_answer_due() {
            return self.take_answer(state, flush).await.map(|()| None);
        }
        if let Some(end) = state.outstanding.front().map(|oldest| oldest.job.end()) {
            if state.may_send_beside(flush.goal) && self.route(state, flush).await? == WriteRoute::Inline {
                fencing::check()?;
                self.check_losses()?;
                self.take_inline(state);
                self.begin_publish(state, flush, WriteRoute::Inline)?;
            }
            return Ok(Some(Wait::Answer(end)));
        }
        if let Some(error) = flush.taken_failure(state) {
            return Err(error);
        }
        if flush.has_begun {
            self.session().require_live()?;
        }
        flush.has_begun = true;
        self.writable(state).await?;
        if state.in_doubt > 0 {
            Box::pin(self.resolve_doubt(state)).await?;
        }
        if state.end_without_pages.is_some() {
            Box::pin(self.cut_pages(state)).await?;
        }
        let route = self.route(state, flush).await?;
        if let Some(end) = self.store_writes(state, flush.goal, route).await? {
            return Ok(Some(Wait::Upload(end)));
        }
        if !state.has_published(flush.goal)
            && let Err(error) = self.begin_publish(state, flush, route)
        {
            Box::pin(self.after_failure(state, error)).await?;
        }
        Ok(None)
    }

    /// The route of the writes that no publish in flight carries.
    async fn route(&self, state: &FileState, flush: &Flush) -> Result<WriteRoute, ClientError> {
        // The first page of a file stays in the metadata anyway.
        let streak = if state.end() > INLINE_LEN_MAX as u64 { flush.streak } else { None };
        let len =
            state.unsent_len_without_blocks().filter(|len| *len < STREAM_BLOCK_MIN || !state.is_stream());
        let Some((streak, len)) = streak.zip(len) else {
            return Ok(WriteRoute::Usual);
        };
        let route = self.core().route(self.inode(), streak, len).await?;
        Ok(if route == WriteRoute::Logged && !self.has_reservation(len).await {
            WriteRoute::Usual
        } else {
            route
        })
    }

    /// Makes the writes up to `goal` ready for a publish, or returns the upload that must end first. No
    /// update may be in flight.
    async fn store_writes(
        &self,
        state: &mut FileState,
        goal: u64,
        route: WriteRoute,
    ) -> Result<Option<End>, ClientError> {
        let transfers = &self.core().transfers;
        let inline_max = route.inline_max();
        for pending in &mut state.pending {
            pending.block_if_longer(inline_max, &transfers.failed, self.0.shared.then_some(&transfers.kept));
        }
        // Behind parts that have failed, the dirty bytes stay where a rewrite replaces them. Otherwise each
        // attempt would keep another copy.
        if self.overlay().obstacle.is_some() && !state.pending.is_empty() {
            return self.advance_uploads(state, goal).await;
        }
        // Writes gather behind the block of an earlier flush. Otherwise each would get a block of its own.
        if state.is_dirty_up_to(goal) && !state.is_behind_flush() {
            if route == WriteRoute::Usual {
                self.pack_dirty(state).await;
            }
            while state.dirty.len() > inline_max {
                self.wait_for_oldest_blocks(state).await?;
                self.start_upload(state).await;
                if let Some(newest) = state.pending.back_mut() {
                    newest.is_of_flush = true;
                }
            }
        }
        let running = self.advance_uploads(state, goal).await?;
        // Take the remaining bytes only after the uploads have succeeded. Otherwise each failed flush would
        // add another small pending part.
        if running.is_none() && state.is_dirty_up_to(goal) && state.dirty.len() <= inline_max {
            self.take_inline(state);
        }
        Ok(running)
    }

    fn take_inline(&self, state: &mut FileState) {
        state.take_inline();
        self.count(state);
    }

    /// Logs or sends a publish of the oldest parts that are not in flight.
    fn begin_publish(
        &self,
        state: &mut FileState,
        flush: &mut Flush,
        route: WriteRoute,
    ) -> Result<(), ClientError> {
        flush.has_sent = true;
        let (extents, pending_count) = state.next_publish();
        let publish = self.stamped(state, extents, false);
        if route != WriteRoute::Inline {
            let packing = if route == WriteRoute::Logged {
                PublishPacking::Inline
            } else {
                PublishPacking::SharedBlock
            };
            if let Some(logged) = self.log(state, &Update::Publish(publish.clone()), true, packing) {
                logged?;
                state.pending.drain(..pending_count);
                return Ok(());
            }
        }
        let update = match route {
            WriteRoute::Blocks | WriteRoute::Usual => Update::Publish(publish),
            WriteRoute::Logged | WriteRoute::Inline => Update::PublishInline(publish),
        };
        self.begin_update(state, update, pending_count);
        Ok(())
    }

    /// Takes the answer to the oldest update in flight.
    async fn take_answer(&self, state: &mut FileState, flush: &Flush) -> Result<(), ClientError> {
        let is_inline = state.outstanding.front().is_some_and(|oldest| oldest.is_inline);
        let Err(error) = self.settle(state).await else { return Ok(()) };
        if is_inline && error.fs() == Some(FsError::Busy) {
            // The next step takes another route.
            Ok(())
        } else if flush.has_sent && !state.has_published(flush.goal) {
            Box::pin(self.after_failure(state, error)).await
        } else {
            self.pass_over(error)
        }
    }

    /// Returns the `error` of a publish, unless the writes may pass a quota that has refused them.
    async fn after_failure(&self, state: &mut FileState, error: ClientError) -> Result<(), ClientError> {
        self.settle_earlier(state).await?;
        self.note_if_freed(state, &error);
        self.publish_accepted(state, error).await
    }

    /// Records that all writes are published, so that the attributes come from the cluster alone again.
    pub(super) fn published(&self, state: &mut FileState) {
        state.writer = None;
        state.locks = LockSet::default();
        state.end_without_pages = None;
        state.reservations.clear();
        state.later = None;
        *self.0.overlay.lock() = Overlay::default();
        self.finish_closing();
    }
}

#[cfg(test)]
mod tests;

//! How calls wait for their turn at the holder's log, and how a create pauses the log.
//!
//! `core` calls this module. Holds: dropping a [`LogTurn`] or a [`LogPause`] lets the next callers in.
//! Not here: the rules (`room`).

use super::log::AGE_MAX;
use super::packed_files::inline_len;
use super::room::RoomTicket;
use super::{Delegations, PublishPacking};
use crate::ClientError;
use crate::connection::link_speed::Uplink;
use crate::runtime::{self, Instant};
use crate::types::{FileKind, INLINE_LEN_MAX, InodeId, Update};

/// The cost of a step without file contents, roughly.
const STEP_COST: usize = 128;

/// The right to log a change although the window is full. Keep it until the change is logged.
pub(crate) struct LogTurn<'d> {
    delegations: &'d Delegations,
    /// `None` if the caller did not have to wait.
    ticket: Option<RoomTicket>,
}

impl Drop for LogTurn<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let mut state = self.delegations.state.write();
        state.room.leave(ticket);
        state.admit();
        if state.room.has_waiters() {
            self.delegations.work.notify_one();
        }
    }
}

/// Keeps changes out of the log for a create. Drop it when the create is answered.
pub(crate) struct LogPause<'d>(&'d Delegations);

impl Drop for LogPause<'_> {
    fn drop(&mut self) {
        let now = runtime::now();
        let mut state = self.0.state.write();
        let span = state.window.target(now);
        state.room.note_created(span, now);
        // The sender lets the callers in at the end of the pause.
        self.0.work.notify_one();
    }
}

fn contents_len(update: &Update) -> usize {
    if let Update::Publish(publish) = update { inline_len(publish) } else { 0 }
}

impl Delegations {
    /// True if `user` must not log this update without a [`LogTurn`]. A file gets its turn before it packs
    /// its bytes. Bytes for which a sync waits need none, because their writer cannot run ahead.
    pub(crate) fn needs_turn(&self, user: u32, update: &Update, packing: PublishPacking) -> bool {
        if packing == PublishPacking::Inline || contents_len(update) > INLINE_LEN_MAX {
            return false;
        }
        let now = runtime::now();
        let state = self.state.read();
        !state.room.is_open_to(user, &state.log, state.window.len(now), now)
    }

    /// Waits until `user` may log `update`, which changes `inode`.
    pub(crate) async fn turn_to_log(
        &self,
        user: u32,
        inode: InodeId,
        update: &Update,
        deadline: Option<Instant>,
    ) -> Result<LogTurn<'_>, ClientError> {
        self.turn(user, inode, STEP_COST + contents_len(update), deadline).await
    }

    /// Waits until `user` may pack `len` bytes of `file`. `None` if the log is stuck: the file then stores
    /// its own block, and its close can report a failure.
    pub(crate) async fn turn_to_pack(&self, user: u32, file: InodeId, len: usize) -> Option<LogTurn<'_>> {
        let deadline = runtime::now() + AGE_MAX;
        self.turn(user, file, STEP_COST + len * Uplink::COPIES, Some(deadline)).await.ok()
    }

    async fn turn(
        &self,
        user: u32,
        inode: InodeId,
        cost: usize,
        deadline: Option<Instant>,
    ) -> Result<LogTurn<'_>, ClientError> {
        let began = runtime::now();
        let (ticket, woken) = {
            let state = &mut *self.state.write();
            if state.room.is_open_to(user, &state.log, state.window.len(began), began) {
                return Ok(LogTurn { delegations: self, ticket: None });
            }
            state.log.hurry();
            state.room.enter(user, inode, cost)
        };
        let turn = LogTurn { delegations: self, ticket: Some(ticket) };
        self.work.notify_one();
        // Nothing is ever sent on the channel: its end is the signal.
        let _ended = self.wait_in_time(woken, began, deadline).await?;
        Ok(turn)
    }

    /// Pauses the log if `update` bypasses it to create a file, and other changes keep the log full.
    pub(crate) fn pause_for(&self, update: &Update) -> Option<LogPause<'_>> {
        let (Update::Make(make) | Update::MakeClaimed { make, .. }) = update else { return None };
        if make.kind != FileKind::File || !make.content.is_empty() {
            return None;
        }
        let now = runtime::now();
        let state = &mut *self.state.write();
        state.window.note_awaited(state.log.cost(), now);
        let begins = !state.log.is_empty() && state.room.begin_pause(&state.window, now);
        if begins { Some(LogPause(self)) } else { None }
    }
}

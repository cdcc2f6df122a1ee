//! Makes `write(2)` itself fail when a quota is full.
//!
//! Holds: under a quota, a mount buffers a write only if a reservation covers it. Any other write is
//! published before it returns, and leaves nothing behind if it is refused. A buffered write is stored even
//! if its file comes under a full quota meanwhile.
//! Not here: pages of mappings, which are buffered in any case (`mapped_pages`).

use std::sync::Arc;

use bytes::Bytes;

use super::File;
use super::unpublished::FileState;
use crate::ClientError;
use crate::reservations::Charge;
use crate::types::space::SpaceUpdate;
use crate::types::{Cred, FsError, Update};

impl File {
    /// True if a write of `len` bytes may be buffered.
    pub(super) async fn charge(&self, state: &mut FileState, len: usize) -> Result<bool, ClientError> {
        // Only a mount flushes in the background. Another program might keep a reservation for ever.
        if !self.0.shared || len == 0 || self.core().has_no_quotas() {
            return Ok(true);
        }
        // No write is promised room behind pages that may have none.
        if state.has_uncharged() {
            return Ok(false);
        }
        let charge = Charge::Write(self.inode(), len as u64);
        let Ok(reservation) = self.core().charge(&self.session(), charge, true).await? else {
            return Ok(false);
        };
        let new = reservation.filter(|reservation| {
            !state.reservations.last().is_some_and(|last| Arc::ptr_eq(last, reservation))
        });
        state.reservations.extend(new);
        // The session may have ended during the wait.
        self.writable(state).await.map(|()| true)
    }

    /// True if a reservation covers `len` logged bytes. After an error, the usual request reports it.
    pub(super) async fn has_reservation(&self, len: usize) -> bool {
        let core = self.core();
        let charge = Charge::Write(self.inode(), len as u64);
        core.has_no_quotas() || matches!(core.charge(&self.session(), charge, false).await, Ok(Ok(_)))
    }

    /// Publishes the next pending writes once more, if a quota has refused them with `error`.
    pub(super) async fn publish_accepted(
        &self,
        state: &mut FileState,
        error: ClientError,
    ) -> Result<(), ClientError> {
        let is_accepted = self.0.shared && !state.pending.is_empty() && !state.has_uncharged();
        if !is_accepted || error.fs() != Some(FsError::Quota) {
            return Err(error);
        }
        // Later writes must ask the quota that the file is under now.
        self.core().reservations.forget_payers();
        let (extents, pending_count) = state.next_publish();
        let update = Update::Space(SpaceUpdate::PublishAccepted(self.stamped(state, extents, false)));
        self.update(state, update, pending_count).await.map(drop)
    }

    pub(super) async fn write_uncharged(
        &self,
        state: &mut FileState,
        cred: &Cred,
        offset: u64,
        data: Bytes,
    ) -> Result<(), ClientError> {
        self.flush_locked(state).await?;
        // An upload may outlive this call, and a mount only lends the bytes of a write.
        self.write_through(state, cred, Some(offset), Bytes::copy_from_slice(&data)).await.map(drop)
    }
}

//! Writes the pages of a memory mapping.
//!
//! The kernel sends a page once, and may drop it afterwards. So pages that cannot be stored stay among the
//! dirty bytes, where reads find them and flushes try again, as far as the memory allows (decision 0097).
//!
//! The kernel writes a page back within the size that it last saw, and another client may have truncated the
//! file since. Holds: such pages never make the file longer. Nobody truncates a file under any claim, so the
//! published size is enough to know. A recall of the other claims would wait for this file's own.

use std::time::Duration;

use bytes::Bytes;

use super::File;
use super::overlay::Obstacle;
use super::unpublished::FileState;
use crate::coherence::claims::without_recalls;
use crate::types::limits::Cost;
use crate::types::{Attr, Cred, FsError, RangeClaim};
use crate::{ClientError, fencing, runtime};

/// A file may keep this many bytes although others have filled the buffers. The index of an SQLite WAL of
/// 1 GiB fits twice: as it was refused, and as it is now.
const SMALL_LEN_MAX: u64 = 4 << 20;
/// For so long after a failure, pages that cannot be kept get no attempt of their own. No signal ends the
/// kernel's wait for them, and a large mapping would wait for thousands of timeouts.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What the cluster says about pages.
#[derive(Clone, Copy)]
struct Admission {
    size: u64,
    is_charged: bool,
}

impl File {
    /// Like [`File::write_coherently`], but drops the bytes behind the end of the file. The bytes are kept
    /// even if they lack room, or if the cluster does not answer within `patience`. Other clients then see
    /// them once they are stored.
    ///
    /// # Errors
    /// If the bytes must never be stored. Those of [`File::write_at`], if they are too many to keep.
    #[macros::boxed]
    #[macros::internal]
    pub async fn write_pages(
        &self,
        cred: &Cred,
        offset: u64,
        mut data: Bytes,
        patience: Duration,
    ) -> Result<(), ClientError> {
        // The kernel also writes pages back for a recall or an unlock, so they must not wait.
        self.core().connection.charge(Cost::of_bytes(data.len()));
        let mut state = self.0.state.lock().await;
        let range = offset..offset.saturating_add(data.len() as u64);
        // Pages without a claim of their own need the whole file, to see whether anybody has changed it.
        let is_covered = self.claim_of_pages(&state).is_some() && self.reserve(&state, &range);
        let needed = if is_covered { range } else { RangeClaim::WHOLE };
        self.end_range_claim_outside(&mut state, &needed).await;
        let admission = Box::pin(self.admit_pages(&mut state, offset, data.len(), patience)).await?;
        // No recall may take these bytes from the claim from here on.
        self.reserve(&state, &needed);
        let own_end = state.end_without_pages.unwrap_or_else(|| state.end());
        if let Some(admission) = admission {
            let len = admission.size.max(own_end).saturating_sub(offset);
            data.truncate(usize::try_from(len).unwrap_or(usize::MAX));
        }
        if data.is_empty() {
            return Ok(());
        }
        if let Some(claim) = &mut state.claim {
            claim.written = runtime::now();
            claim.write_count += 1;
        }
        let taken = Box::pin(self.take_pages(&mut state, cred, offset, data, admission)).await;
        // The claim may end with its session before the pages are stored.
        state.end_without_pages = (!state.is_published()).then_some(own_end);
        taken
    }

    /// Claims the file and charges the pages. `None` if that fails, or if earlier writes have an obstacle.
    async fn admit_pages(
        &self,
        state: &mut FileState,
        offset: u64,
        len: usize,
        patience: Duration,
    ) -> Result<Option<Admission>, ClientError> {
        if self.overlay().obstacle.is_some() {
            return Ok(None);
        }
        let asking = async {
            // Under the claim, nobody else truncates the file.
            self.claim(state, &(offset..offset)).await?;
            let Attr { size, version, .. } = self.published_attr(state).await?;
            if state.claim.as_ref().is_some_and(|claim| !self.are_pages_current(claim.number, version)) {
                return Ok(None);
            }
            self.writable(state).await?;
            Ok::<_, ClientError>(Some(Admission { size, is_charged: self.charge(state, len).await? }))
        };
        match runtime::timeout(patience, asking).await {
            Ok(Ok(Some(admission))) => Ok(Some(admission)),
            Ok(Ok(None)) => {
                let reason = "another client has changed the file since the mapped pages lost their claim";
                Err(std::io::Error::other(reason).into())
            }
            // The mount was cut off during the sealing. Kept bytes would hide those of the version.
            Ok(Err(error)) if error.is_sealed() => Err(error),
            // The next flush meets the same obstacle, and reports it.
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    async fn published_attr(&self, state: &FileState) -> Result<Attr, ClientError> {
        without_recalls(state.has_live_claim(), self.0.client.getattr(self.inode())).await
    }

    /// Buffers pages like any write, or else keeps them without an upload.
    async fn take_pages(
        &self,
        state: &mut FileState,
        cred: &Cred,
        offset: u64,
        data: Bytes,
        admission: Option<Admission>,
    ) -> Result<(), ClientError> {
        let is_charged = admission.is_some_and(|admission| admission.is_charged);
        if is_charged {
            let Err(error) = self.buffer(state, cred, offset, data.clone()).await else { return Ok(()) };
            self.0.overlay.lock().failed(&error);
        } else if admission.is_some()
            // Writes that were promised room must not share a publish that a quota may refuse.
            && (!state.has_uncharged() || state.dirty.is_full(self.full_len()))
            && let Err(error) = self.flush_locked(state).await
        {
            self.0.overlay.lock().failed(&error);
        }
        fencing::check()?;
        self.check_losses()?;
        if state.is_freed {
            return Err(FsError::Stale.into());
        }
        if !self.may_keep(state, offset, data.len()) {
            return self.write_excess(state, cred, offset, data).await;
        }
        self.begin_writing();
        self.make_dirty(state, cred, offset, &data);
        if !is_charged && !self.core().reservations.was_free() {
            state.note_uncharged();
        }
        if admission.is_none() {
            self.0.overlay.lock().obstacle.get_or_insert(Obstacle::Silence);
        }
        Ok(())
    }

    /// True if the memory has room for `len` more bytes that may stay for long.
    fn may_keep(&self, state: &FileState, offset: u64, len: usize) -> bool {
        let transfers = &self.core().transfers;
        let options = &self.core().connection.options;
        let total_max = if state.written_len() + len as u64 <= SMALL_LEN_MAX {
            // Other writes stop most of a `dirty_max` below this.
            options.memory_max.saturating_add(options.dirty_max.saturating_mul(3))
        } else {
            options.dirty_max
        };
        transfers.dirty_len() + transfers.kept.len() + len <= total_max
            || state.dirty.covers(offset, offset + len as u64)
    }

    /// Writes pages that cannot be kept, so that they wait or fail like any write.
    async fn write_excess(
        &self,
        state: &mut FileState,
        cred: &Cred,
        offset: u64,
        data: Bytes,
    ) -> Result<(), ClientError> {
        if let Some(Obstacle::Failure { at, refusal }) = self.overlay().obstacle
            && at.elapsed() < RETRY_PAUSE
        {
            let last = "the memory is full of pages that are not stored yet".into();
            return Err(
                refusal.map_or(ClientError::NotDurable { after: at.elapsed(), last }, ClientError::Fs)
            );
        }
        let written = self.write_locked(state, cred, offset, data).await;
        written.inspect_err(|error| self.0.overlay.lock().failed(error))
    }

    /// Drops the unpublished pages behind the end of the file.
    pub(super) async fn cut_pages(&self, state: &mut FileState) -> Result<(), ClientError> {
        let Some(own_end) = state.end_without_pages.filter(|end| *end < state.end()) else { return Ok(()) };
        let size = match self.published_attr(state).await {
            // The publish finds that out too, and reports it.
            Err(error) if error.fs() == Some(FsError::Stale) => return Ok(()),
            other => other?.size.max(own_end),
        };
        if size < state.end() {
            let blocks = state.cut(size);
            self.count(state);
            self.give_back(blocks).await;
        }
        Ok(())
    }
}

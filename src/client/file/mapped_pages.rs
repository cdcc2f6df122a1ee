//! Writes the pages of a memory mapping.
//!
//! The kernel writes a page back within the size that it last saw, and another client may have truncated the
//! file since. Holds: such pages never make the file longer. Their claim covers the whole file until they are
//! published: under a claim on ranges, a query of the size would recall that claim, and so wait for itself.

use std::time::Duration;

use bytes::Bytes;

use super::File;
use super::unpublished::State;
use crate::ClientError;
use crate::runtime;
use crate::types::{Cred, FsError, RangeClaim};

impl File {
    /// Like [`File::write_coherently`], but drops the bytes behind the end of the file. The kernel does not
    /// send a page again, so the bytes are kept even if the cluster does not answer within `patience`. Other
    /// clients then see them once they are stored.
    ///
    /// # Errors
    /// Those of [`File::write_at`].
    #[doc(hidden)]
    #[macros::boxed]
    pub async fn write_pages(
        &self,
        cred: &Cred,
        offset: u64,
        mut data: Bytes,
        patience: Duration,
    ) -> Result<(), ClientError> {
        let mut state = self.0.state.lock().await;
        self.end_range_claim_outside(&mut state, &RangeClaim::WHOLE).await;
        // Under the claim, nobody else truncates the file.
        let sizing = async {
            self.claim(&mut state, &(offset..offset)).await?;
            self.0.client.getattr(self.inode()).await
        };
        let attr = match runtime::timeout(patience, Box::pin(sizing)).await {
            // The mount was cut off during the sealing. Kept bytes would hide those of the version.
            Ok(Err(error)) if ClientError::is_sealed(&error) => return Err(error),
            other => other,
        };
        // No recall may narrow the claim from here on.
        self.reserve(&state, &RangeClaim::WHOLE);
        let own_end = state.end_without_pages.unwrap_or_else(|| state.end());
        if let Ok(Ok(attr)) = &attr {
            let len = attr.size.max(own_end).saturating_sub(offset);
            data.truncate(usize::try_from(len).unwrap_or(usize::MAX));
        }
        if let Some(claim) = &mut state.claim {
            (claim.written, claim.write_count) = (runtime::now(), claim.write_count + 1);
        }
        self.write_locked(&mut state, cred, offset, data).await?;
        // The claim may end with its session before the pages are stored.
        state.end_without_pages = Some(own_end).filter(|_| !state.is_published());
        Ok(())
    }

    /// Drops the unpublished pages behind the end of the file.
    pub(super) async fn cut_pages(&self, state: &mut State) -> Result<(), ClientError> {
        let Some(own_end) = state.end_without_pages.filter(|end| *end < state.end()) else { return Ok(()) };
        let size = match self.0.client.getattr(self.inode()).await {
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

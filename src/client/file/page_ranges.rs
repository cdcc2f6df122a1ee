//! Machines that use different pages of one mapped file, each under a claim on its own ranges.
//!
//! ```text
//! a claim on the whole file ── recalled ──> the next one is on a page, and grows as far as others allow
//!             ^                                            │
//!             └──── it ends if a needed page is another machine's ────┘
//! ```
//!
//! Holds: no call that holds the state of the file ends such a *partial* claim, because its pages must be
//! written back first. Only a truncation waits for other clients with one in hand. (Decision 0118.)
//! Not here: beginning and ending the claims of pages (`page_claims`).

use std::ops::Range;

use tokio::sync::MutexGuard;

use super::File;
use super::claimed_ranges::ClaimAction;
use super::unpublished::FileState;
use crate::ClientError;
use crate::coherence::claims::without_recalls;
use crate::types::{Attr, FsError, RangeClaim, Update};

/// How often a truncation waits for the other claims in vain, before it gives way to its own recall.
const WAITS_MAX: usize = 2;

/// While this exists, new claims of the file's pages are on the whole file.
#[derive(Debug)]
pub struct WholePages(File);

#[macros::internal]
impl File {
    /// True if the pages have a claim beside which other clients may have theirs.
    #[must_use]
    pub fn has_partial_page_claim(&self) -> bool {
        self.page_claim().is_some() && self.has_other_writers()
    }

    /// As [`File::attr`], without the unpublished writes of other clients. Their claims stay.
    ///
    /// # Errors
    /// Those of [`File::attr`].
    #[macros::boxed]
    pub async fn attr_beside_claims(&self) -> Result<Attr, ClientError> {
        without_recalls(true, self.attr()).await
    }

    /// Extends a partial claim of pages to the whole file, and keeps the pages. A truncation needs that,
    /// because the kernel writes no page back meanwhile. `None` if another client does the same: each then
    /// waits for the other's pages.
    ///
    /// # Errors
    /// Those of [`File::write_coherently`].
    #[macros::boxed]
    pub async fn claim_all_pages(&self) -> Result<Option<WholePages>, ClientError> {
        self.0.pages.lock().whole_count += 1;
        let whole = WholePages(self.clone());
        for _ in 0..WAITS_MAX {
            let state = self.0.state.lock().await;
            let Some(number) = self.partial_page_claim(&state) else { return Ok(Some(whole)) };
            let claim = Update::Claim { inode: self.inode(), number };
            match self.core().update_in(&self.session(), self.cred(), claim, self.core().deadline()).await {
                Ok(_) => self.0.claimed_ranges.lock().widened(&RangeClaim::WHOLE),
                Err(ClientError::Fs(FsError::TooManyInFlight) | ClientError::SessionExpired { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((!self.has_partial_page_claim()).then_some(whole))
    }
}

impl File {
    /// The number of the file's claim, if that covers pages.
    pub(super) fn claim_of_pages(&self, state: &FileState) -> Option<u64> {
        self.page_claim().filter(|number| state.claim.as_ref().is_some_and(|claim| claim.number == *number))
    }

    pub(super) fn partial_page_claim(&self, state: &FileState) -> Option<u64> {
        if self.has_other_writers() { self.claim_of_pages(state) } else { None }
    }

    /// Makes the claim cover `range`, unless that would need a wait for another client.
    pub(super) async fn stretch(&self, state: &FileState, range: &Range<u64>) -> Result<bool, ClientError> {
        if self.reserve(state, range) {
            return Ok(true);
        }
        let next = self.0.claimed_ranges.lock().next(range);
        let (ranges, ahead_to) = match next {
            ClaimAction::Widen(ranges, ahead_to) => (ranges, ahead_to),
            ClaimAction::BeginAnew | ClaimAction::TakeTurns => (vec![RangeClaim::WHOLE], 0),
        };
        Ok(self.widen(ranges, ahead_to).await? && self.reserve(state, range))
    }

    /// Locks the state for a change of `range`. A partial claim of pages then covers it, or has ended.
    pub(super) async fn state_for(
        &self,
        range: &Range<u64>,
    ) -> Result<MutexGuard<'_, FileState>, ClientError> {
        loop {
            let state = self.0.state.lock().await;
            let Some(number) = self.partial_page_claim(&state) else { return Ok(state) };
            if Box::pin(self.stretch(&state, range)).await? {
                return Ok(state);
            }
            drop(state);
            self.0.pages.lock().recalled = None;
            Box::pin(self.end_claim(number)).await;
        }
    }
}

impl Drop for WholePages {
    fn drop(&mut self) {
        self.0.0.pages.lock().whole_count -= 1;
    }
}

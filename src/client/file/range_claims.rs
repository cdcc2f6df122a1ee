//! Several clients write one file at the same time, each under a claim on its own ranges.
//!
//! ```text
//! writer A                            leader                    writer B
//! has the whole file   <── recall ──  (waits)  <─────────────── Begin(range)
//! Change(what it has written) ──────> commits both ───────────> writes, and widens its claim
//! publishes, ends its claim, and begins one on its next range
//! ```
//!
//! Holds: while a file has a claim on ranges, nothing that holds its state waits for another client. A recall
//! needs that state, so two writers could otherwise wait for each other. (Decision 0057.)
//! Not here: which ranges to ask for (`claimed_ranges`); beginning and ending claims (`claimed`).

use std::ops::Range;
use std::time::Duration;

use super::File;
use super::unpublished::FileState;
use crate::ClientError;
use crate::connection::unexpected;
use crate::runtime;
use crate::types::{FsError, RangeClaim, Update, UpdateReply};

/// Pause between two looks whether a recalled claim should be narrowed. A writer that pauses for so long has
/// had its turn.
const LOOK_PERIOD: Duration = Duration::from_millis(10);

/// What the cluster knows of some bytes of a claim that has lapsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RangeHistory {
    Untouched,
    Changed,
    /// There was no claim, or the cluster has forgotten it.
    Unknown,
}

impl File {
    /// True if other clients may have had unpublished writes beside the latest claim of this file.
    #[must_use]
    #[macros::internal]
    pub fn has_other_writers(&self) -> bool {
        !self.0.claimed_ranges.lock().is_whole()
    }

    /// True if the file has no claim, or one that covers `range` until the file is next published.
    pub(super) fn reserve(&self, state: &FileState, range: &Range<u64>) -> bool {
        let mut claimed = self.0.claimed_ranges.lock();
        if state.is_published() && state.outstanding.is_empty() {
            claimed.forget_used();
        }
        state.claim.is_none() || claimed.reserve(range)
    }

    /// Call this after a flush, before a request that may have to wait for the other writers. A claim of
    /// pages stays, because it covers what the request changes ([`File::state_for`]).
    pub(super) async fn end_range_claim(&self, state: &mut FileState) {
        if !self.reserve(state, &RangeClaim::WHOLE) && self.claim_of_pages(state).is_none() {
            Box::pin(self.yield_claim(state)).await;
        }
    }

    /// Call this before a write that needs no claim, because its publish may have to wait for other writers.
    pub(super) async fn end_range_claim_outside(&self, state: &mut FileState, range: &Range<u64>) {
        if !self.reserve(state, range) {
            // The write must be kept all the same: the kernel does not send a mapped page again.
            if let Err(error) = Box::pin(self.flush_locked(state)).await {
                logs::warn!(inode = self.inode().0, %error, "cannot store written bytes: other clients do not see them");
                return Box::pin(self.yield_claim(state)).await;
            }
            self.drop_claim(state);
        }
    }

    /// Adds a range to the claim. False if the writer must begin another claim instead.
    pub(super) async fn widen(&self, ranges: Vec<Range<u64>>, ahead_to: u64) -> Result<bool, ClientError> {
        let number = self.0.claimed_ranges.lock().number;
        match self.send_step(RangeClaim::Change { number, ranges, ahead_to }).await {
            Ok(UpdateReply::Claimed(_, last)) => {
                self.0.claimed_ranges.lock().widened(&last);
                self.core().claims.count_range();
                Ok(true)
            }
            Ok(other) => Err(unexpected(&other)),
            Err(
                ClientError::Fs(FsError::Exists | FsError::NotFound) | ClientError::SessionExpired { .. },
            ) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Waits until a recalled claim has had its `turn`, and has much to upload. Returns the ranges that it
    /// must keep meanwhile. May never return.
    pub(super) async fn ranges_to_keep(&self, number: u64, turn: Duration) -> Vec<Range<u64>> {
        loop {
            runtime::sleep(LOOK_PERIOD).await;
            let is_worth = self.overlay().written().is_some_and(|all| all.len >= RangeClaim::WORTH_LEN_MIN);
            let mut claimed = self.0.claimed_ranges.lock();
            let is_over = claimed.began.elapsed() >= turn || claimed.last_used.elapsed() >= LOOK_PERIOD;
            if is_worth
                && is_over
                && claimed.number == number
                && !self.0.pages.lock().has_claim(number)
                && let Some(ranges) = claimed.narrow()
            {
                return ranges;
            }
        }
    }

    /// Gives all other ranges up. After a failure, other writers wait for the end of the claim.
    pub(super) async fn narrow(&self, number: u64, ranges: Vec<Range<u64>>) {
        if let Err(error) = self.send_step(RangeClaim::Change { number, ranges, ahead_to: 0 }).await {
            logs::debug!(inode = self.inode().0, %error, "cannot narrow a claim");
        }
    }

    pub(super) async fn send_step(&self, step: RangeClaim) -> Result<UpdateReply, ClientError> {
        let update = Update::ClaimRanges(self.inode(), step);
        self.core().update_in(&self.session(), self.cred(), update, self.core().deadline()).await
    }

    /// What has happened to the bytes of the unpublished writes since the session of their claim has ended.
    pub(super) async fn range_history(&self, state: &FileState) -> Result<RangeHistory, ClientError> {
        let Some((session, number)) =
            state.claim.as_ref().and_then(|claim| Some((claim.session_id()?, claim.number)))
        else {
            return Ok(RangeHistory::Unknown);
        };
        for some in state.written_ranges().chunks(RangeClaim::CHECKED_MAX) {
            let check = RangeClaim::CheckRanges { session, number, ranges: some.to_vec() };
            match self.core().update(self.cred(), Update::ClaimRanges(self.inode(), check)).await {
                Ok(_) => {}
                Err(error) if error.fs() == Some(FsError::Exists) => return Ok(RangeHistory::Changed),
                Err(error) if error.fs().is_some() => return Ok(RangeHistory::Unknown),
                Err(error) => return Err(error),
            }
        }
        Ok(RangeHistory::Untouched)
    }
}

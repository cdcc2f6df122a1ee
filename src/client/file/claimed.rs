//! Writes that every other client sees at once, although they are not published yet.
//!
//! The mount writes this way. The writer claims the file before its first write; another client that finds
//! the claim makes the writer publish first.
//! Holds: when such a write returns, either it is published, or the file has a claim in a session that is
//! certainly alive. A claim begins and ends only while the mutex of the file's state is held.
//! (Decision 0028.)
//! Not here: the table of claims, and messages about them (`claims`); several writers at a time
//! (`range_claims`).

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::claimed_ranges::{ClaimAction, ClaimedRanges};
use super::unpublished::FileState;
use super::{File, Inner, SIZE_MAX, attr_of};
use crate::coherence::claims::{Claimant, HeldClaim};
use crate::runtime;
use crate::types::{
    Attr, Cred, Extent, ExtentSource, FileKind, FsError, INLINE_LEN_MAX, InodeId, MakeNode, Publish,
    RangeClaim, Update, UpdateReply,
};
use crate::wire::Applied;
use crate::wire::claims::Written;
use crate::{Client, ClientError};

/// A busy writer keeps a recalled claim until the claim is this old. Otherwise two competing writers would
/// need three commands for each write: claim, publish, and end the claim.
const TURN: Duration = Duration::from_millis(50);
/// A writer is busy while its writes follow each other within this time.
const BUSY_GAP: Duration = Duration::from_millis(2);
/// A claim counts as wasted if it is recalled after at most this many writes. Taking and ending the claim
/// costs two commands, so publishing each write by itself would have cost no more.
const WASTED_WRITES_MAX: u64 = 2;
/// If a claim was recalled too soon to pay off ([`WASTED_WRITES_MAX`]), this many small writes are then
/// published one by one, without a claim.
const UNCLAIMED_WRITES: u32 = 32;
/// A claim without unpublished writes ends this long after the last write. Until then, a program that writes
/// and syncs in turns needs no new claim.
const IDLE_MIN: Duration = Duration::from_secs(2);
/// How long a write waits at most for the answer to an overdue keep-alive. The time is longer than an
/// election takes.
const DOUBT_MAX: Duration = Duration::from_secs(2);
/// While a write waits for the answer to an overdue keep-alive, it checks at this interval.
const DOUBT_PAUSE: Duration = Duration::from_millis(10);

impl Client {
    /// Like [`Client::make_shared`], for a file that is about to be [written
    /// coherently](File::write_coherently): the same update claims it.
    ///
    /// # Errors
    /// Those of [`Client::make`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn make_claimed(&self, make: MakeNode) -> Result<(Attr, Option<File>), ClientError> {
        let mut claim = self.core.claims.begin();
        let (attr, is_new, handle) =
            self.make_held(Update::MakeClaimed { make, number: claim.number }).await?;
        if !is_new || attr.kind != FileKind::File {
            return Ok((attr, None));
        }
        claim.grant(handle.session().clone(), attr.inode);
        let file = self.shared_file(handle, Some(&attr));
        let mut state = file.0.state.lock().await;
        *file.0.claimed_ranges.lock() = ClaimedRanges::new(claim.number, RangeClaim::WHOLE);
        state.yielded.none_beside = Some(claim.number);
        state.claim.insert(claim).belongs_to(Arc::<Inner>::downgrade(&file.0));
        drop(state);
        Ok((attr, Some(file)))
    }
}

impl File {
    /// Like [`File::write_at_as`], but other clients read the bytes as soon as the call has returned. The
    /// bytes are durable only after a flush.
    ///
    /// A client must write each inode through one `File` and its clones.
    ///
    /// # Errors
    /// Those of [`File::write_at`] and [`File::flush`].
    #[macros::boxed]
    pub async fn write_coherently(&self, cred: &Cred, offset: u64, data: Bytes) -> Result<(), ClientError> {
        self.core().connection.bill_write(data.len()).await;
        self.wait_while_session_is_in_doubt().await;
        let range = offset..offset.saturating_add(data.len() as u64);
        let mut state = self.state_for(&range).await?;
        let is_small =
            (1..=INLINE_LEN_MAX).contains(&data.len()) && offset <= SIZE_MAX - INLINE_LEN_MAX as u64;
        let is_idle = state.claim.is_none() && state.is_published() && state.outstanding.is_empty();
        if is_small && is_idle && state.unclaimed_writes > 0 {
            return Box::pin(self.write_unclaimed(&mut state, cred, offset, data)).await;
        }
        state.may_grow_to(range.end);
        if !state.has_live_claim() || !self.reserve(&state, &range) {
            Box::pin(self.claim(&mut state, &range)).await?;
        }
        self.write_locked(&mut state, cred, offset, data).await?;
        if let Some(claim) = &mut state.claim {
            claim.written = runtime::now();
            claim.write_count += 1;
            if claim.live_session().is_some_and(|session| session.surely_lives()) {
                return Ok(());
            }
        }
        let last_loss = self.last_loss();
        let session = self.session().id();
        self.flush_locked(&mut state).await?;
        // A flush returns `Ok` even if bytes were lost, so check the record. After a loss this write
        // must fail, because no reader will see its bytes.
        if self.last_loss() > last_loss {
            return Err(ClientError::SessionExpired { session, applied: Applied::Maybe });
        }
        Ok(())
    }

    /// Publishes a small write as an update of its own. The bytes bypass the write buffer, so readers on this
    /// client see them no earlier than other clients do.
    ///
    /// The update is sent by the calling task, not by a spawned one. So if the caller is dropped, the session
    /// gives the update up. A spawned task would go on sending the update, which could then overwrite later
    /// writes.
    async fn write_unclaimed(
        &self,
        state: &mut FileState,
        cred: &Cred,
        offset: u64,
        data: Bytes,
    ) -> Result<(), ClientError> {
        let extents = vec![Extent { offset, len: data.len() as u64, source: ExtentSource::Inline(data) }];
        let publish = Publish { inode: self.inode(), extents, grow_to: None, append: false, mtime: None };
        let core = self.core();
        let began = runtime::now();
        let left = std::mem::take(&mut state.unclaimed_writes);
        let deadline = core.deadline();
        let attr = loop {
            self.writable(state).await?;
            match core.update_in(&self.session(), cred, Update::Publish(publish.clone()), deadline).await {
                Err(e) if self.may_begin_anew(&e) => {}
                other => break attr_of(other?)?,
            }
        };
        state.builds_on(&attr);
        state.yielded.note_own_change(attr.version);
        self.saw(&attr);
        // If this write was slow, it probably waited while a busy client kept its claim for a `TURN`. To get
        // an equally long turn, this client needs a claim too. So after a slow write, `unclaimed_writes`
        // stays at 0, where `mem::take` left it above. The next write then claims the file.
        if began.elapsed() < TURN / 2 {
            state.unclaimed_writes = left - 1;
        }
        Ok(())
    }

    /// Waits until the client knows whether its session is still alive. A process that was suspended may have
    /// lost its session and its connections. A publish that is sent right away would then get no answer. With
    /// its outcome unknown, the publish could not be repeated in a new session.
    async fn wait_while_session_is_in_doubt(&self) {
        let session = self.session();
        let began = runtime::now();
        while !session.is_gone() && !session.surely_lives() && began.elapsed() < DOUBT_MAX {
            runtime::sleep(DOUBT_PAUSE).await;
        }
    }

    /// Makes sure that a claim covers `range`.
    pub(super) async fn claim(&self, state: &mut FileState, range: &Range<u64>) -> Result<(), ClientError> {
        let mut takes_turns = false;
        while !state.has_live_claim() || !self.reserve(state, range) {
            if state.has_live_claim() {
                let next = self.0.claimed_ranges.lock().next(range);
                takes_turns = next == ClaimAction::TakeTurns;
                if let ClaimAction::Widen(ranges, ahead_to) = next
                    && self.widen(ranges, ahead_to).await?
                {
                    break;
                }
            }
            // Only the old claim protects the earlier writes of a shared file, even after its session.
            if state.claim.is_some() && self.has_other_writers() {
                self.flush_locked(state).await?;
            }
            // After an outage, the old claim shows whether the earlier writes are in conflict.
            state.claim.take_if(|claim| claim.live_session().is_some());
            self.writable(state).await?;
            if state.has_live_claim() {
                continue;
            }
            state.claim = None;
            let claim = self.core().claims.begin();
            let may_claim_range = !takes_turns && !range.is_empty() && state.is_published();
            match self.begin_claim(state, claim, may_claim_range.then_some(range)).await {
                // The next round of the loop moves the file to a new session, or fails.
                Ok(()) | Err(ClientError::SessionExpired { .. }) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Claims at least `range`, or else the whole file.
    async fn begin_claim(
        &self,
        state: &mut FileState,
        claim: HeldClaim,
        range: Option<&Range<u64>>,
    ) -> Result<(), ClientError> {
        claim.belongs_to(Arc::<Inner>::downgrade(&self.0));
        let core = self.core();
        let session = self.session();
        let inode = self.inode();
        let number = claim.number;
        let whole = Update::Claim { inode, number };
        let deadline = core.deadline();
        let or_whole = !self.0.pages.lock().is_contended();
        let begin = |range: &Range<u64>| RangeClaim::Begin { number, range: range.clone(), or_whole };
        let reply = loop {
            let instead = range.map(|range| Update::ClaimRanges(inode, begin(range)));
            match core.log_or_send(&session, self.cred(), whole.clone(), instead, deadline).await {
                // The leader gave up waiting for another client's claim to end. Ask again.
                Err(ClientError::Fs(FsError::TooManyInFlight)) => {}
                other => break other?,
            }
        };
        state.claim.insert(claim).grant(session, inode);
        if let UpdateReply::Claimed(attr, claimed) = reply {
            if claimed != RangeClaim::WHOLE {
                core.claims.count_range();
            }
            *self.0.claimed_ranges.lock() = ClaimedRanges::new(number, claimed);
            state.builds_on(&attr);
            return Ok(());
        }
        *self.0.claimed_ranges.lock() = ClaimedRanges::new(number, RangeClaim::WHOLE);
        // Earlier writes without a claim may be anywhere.
        self.reserve(state, &RangeClaim::WHOLE);
        self.catch_up(state).await
    }

    /// Takes the claim from the file, even if that has writes which it could not store.
    pub(super) fn drop_claim(&self, state: &mut FileState) -> Option<HeldClaim> {
        if !state.is_published() {
            self.core().claims.note_unstored(self.inode(), Arc::<Inner>::downgrade(&self.0));
        }
        state.claim.take().inspect(|claim| self.0.pages.lock().forget_claim(claim.number))
    }

    /// Carries out a recall. Other writers get the rest of the file before a long upload has ended.
    async fn give_back_claim(self, number: u64) {
        self.0.pages.lock().note_recall(number);
        let mut ending = pin!(self.end_claim(number));
        // The second branch changes nothing before it returns.
        let kept = tokio::select! {
            biased;
            () = &mut ending => return,
            kept = self.ranges_to_keep(number, TURN) => kept,
        };
        futures::join!(ending, Box::pin(self.narrow(number, kept)));
    }

    pub(super) async fn end_claim(&self, number: u64) {
        let mut revoked = None;
        let mut state = loop {
            let state = self.0.state.lock().await;
            let Some(claim) = state.claim.as_ref().filter(|claim| claim.number == number) else {
                drop(state);
                return Box::pin(self.end_yielded_claim(number)).await;
            };
            if self.0.pages.lock().has_claim(number) {
                drop((state, revoked));
                revoked = Box::pin(self.revoke_pages(number)).await;
                continue;
            }
            if revoked.is_some() || claim.began.elapsed() >= TURN || claim.written.elapsed() >= BUSY_GAP {
                break state;
            }
            drop(state);
            runtime::sleep(BUSY_GAP).await;
        };
        match self.flush_locked(&mut state).await {
            Ok(()) => {}
            // No metadata server answers, so keep the claim. The leader will recall it again.
            Err(
                e @ (ClientError::Rpc { .. } | ClientError::Unsettled { .. } | ClientError::GivenUp { .. }),
            ) if !e.is_about_key() => {
                return;
            }
            // The file must stay readable and removable while data servers are full or away.
            Err(error) => {
                logs::warn!(inode = self.inode().0, %error, "cannot store written bytes: other clients do not see them");
                return Box::pin(self.yield_claim(&mut state)).await;
            }
        }
        if self
            .drop_claim(&mut state)
            .is_some_and(|claim| (1..=WASTED_WRITES_MAX).contains(&claim.write_count))
        {
            state.unclaimed_writes = UNCLAIMED_WRITES;
        }
    }
}

impl Claimant for Inner {
    fn give_back(self: Arc<Self>, number: u64) -> BoxFuture<'static, ()> {
        Box::pin(File(self, None, None).give_back_claim(number))
    }

    fn written(&self, inode: InodeId) -> Option<Written> {
        if self.inode == inode { self.overlay.lock().written() } else { None }
    }

    fn store(self: Arc<Self>) -> BoxFuture<'static, bool> {
        let file = File(self, None, None);
        Box::pin(async move {
            let last_loss = file.last_loss();
            let has_pages = file.write_pages_back().await;
            file.flush().await.is_ok() && has_pages && file.last_loss() == last_loss
        })
    }

    fn drop_idle_claim(&self) {
        if let Ok(mut state) = self.state.try_lock()
            && state.is_published()
        {
            let pages = self.pages.lock();
            state
                .claim
                .take_if(|claim| claim.written.elapsed() >= IDLE_MIN && !pages.has_claim(claim.number));
            state.yielded.own = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OpenOptions;
    use crate::testing::{Fake, Fault};

    /// The cluster has no data server, so a reader's recall makes the writer yield its claim.
    #[tokio::test]
    async fn a_snapshot_gets_no_confirmation_while_recalled_writes_are_not_stored() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client_within(Duration::from_secs(2)).await;
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_coherently(&Cred::root(), 0, vec![7; 9_000].into()).await.unwrap();
        let claims = &client.core.claims;
        claims.give_back(claims.last_number()).await;
        assert_eq!(claims.usage().unstored, 1);
        assert!(!claims.store_all().await);
    }

    /// The server delays the first write until the second one is done.
    #[tokio::test]
    async fn an_unclaimed_write_of_a_killed_caller_does_not_overwrite_a_later_one() {
        const KEPT_MS: u64 = 300;
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let cred = Cred::root();
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        file.0.state.lock().await.unclaimed_writes = UNCLAIMED_WRITES;
        fake.meta[0].set(Fault::Waits(KEPT_MS));
        let killed_after = Duration::from_millis(KEPT_MS / 3);
        drop(runtime::timeout(killed_after, file.write_coherently(&cred, 0, "old".into())).await);
        fake.meta[0].set(Fault::None);
        file.write_coherently(&cred, 0, "new".into()).await.unwrap();
        file.flush().await.unwrap();
        runtime::sleep(Duration::from_millis(2 * KEPT_MS)).await;
        assert_eq!(fake.client().await.read("/f").await.unwrap(), b"new");
    }
}

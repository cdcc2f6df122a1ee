//! Decides what becomes of a file's unpublished writes after an outage has ended its session.
//!
//! The file moves to the next session. Another client may have changed it meanwhile, so the writes are
//! validated before they are stored again, as in optimistic concurrency control:
//!
//! ```text
//! a lock on it or behind its writes is lost, or the client evicted ── yes ──> the writes are lost
//! its bucket has begun to keep versions ── yes ─────────────────────────────> the writes are lost
//! the file is as before where the writes belong ── yes ─────────────────────> they are stored again
//! its only change is one of two publishes that were in flight ── yes ───────> they are stored again
//! a publish has no answer ── yes ──> the file has its bytes ── yes ─────────> the rest is stored again
//!                                                           └─ no ──────────> the writes are lost
//! they lie within the old size, or meet bytes or a truncate ── yes ─────────> the writes are lost
//! ```
//!
//! Holds: the writes are kept or lost together, so none is published behind a gap. If the cluster cannot be
//! asked, nothing changes, and the next call asks again. No read or `stat` shows them before that is decided.
//! A new claim keeps other writers out from before the validation until the writes are published.
//! Not here: saving lost writes elsewhere (`conflict_copy`), and reporting them (`lost_writes`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::claimed_ranges::ClaimedRanges;
use super::extents::{PieceSource, ReadPiece};
use super::range_claims::RangeHistory;
use super::unpublished::FileState;
use super::write_buffer::Dirty;
use super::{File, Inner};
use crate::ClientError;
use crate::coherence::claims::HeldClaim;
use crate::connection::limits::exempt;
use crate::connection::metadata::session::Session;
use crate::fencing::{self, LockSet};
use crate::types::{Attr, BLOCK_LEN_MAX, FsError, RangeClaim, Update};
use crate::wire::Applied;

/// A writer that takes a claim looks at the file again if its last look is older than this. Writers that take
/// turns more quickly would pay a query for each turn.
const SEEN_MAX: Duration = Duration::from_secs(1);

#[macros::internal]
impl File {
    /// Makes sure that the file has a live session. Fails if locks on this file were lost with the previous
    /// one. A caller that held one of these locks gets the error on every later call too.
    ///
    /// Call this right before each change. An earlier check is not enough: a file lock may be lost while the
    /// caller flushes or waits for the mutex of the state.
    pub(super) async fn alive(&self, state: &mut FileState) -> Result<(), ClientError> {
        if self.session().is_gone() {
            // A caller that has lost a lock still saves the writes.
            Box::pin(LockSet::default().over(self.move_on(state))).await?;
        }
        fencing::check()?;
        self.check_losses()
    }

    async fn move_on(&self, state: &mut FileState) -> Result<(), ClientError> {
        let core = self.core();
        let old = self.session();
        let expired = ClientError::SessionExpired { session: old.id(), applied: Applied::No };
        if !self.0.shared {
            return Err(expired);
        }
        let new = core.connection.session(core.deadline()).await?;
        // An update in flight may have published bytes before the session ended.
        self.settle_earlier(state).await?;
        let had_locks = old.has_lost_locks(self.inode());
        let mut claim = None;
        let obstacle = if old.is_evicted() {
            Some("an operator has evicted the client")
        } else if had_locks || state.locks.has_lost() {
            // Published now, the bytes would overwrite what the next holder of the lock has written.
            Some("they were written under a lock that is lost")
        } else if state.is_published() {
            None
        } else {
            claim = self.claim_in(&new).await?;
            self.obstacle_in_cluster(state).await?
        };
        if let Some(reason) = obstacle {
            self.save_conflict(state).await?;
            self.lose(state, old.id(), reason);
        }
        if had_locks {
            self.note_lost_locks(old.id());
        }
        state.in_doubt = 0;
        state.leave_session(&core.transfers.failed);
        if let Some(claim) = claim
            && !state.is_published()
        {
            *self.0.claimed_ranges.lock() = ClaimedRanges::new(claim.number, RangeClaim::WHOLE);
            state.claim = Some(claim);
            self.reserve(state, &RangeClaim::WHOLE);
        }
        let mut handle = self.0.handle.lock();
        let mut old = std::mem::replace(&mut *handle, new.hold(self.inode()));
        handle.writing = old.writing.take();
        if had_locks { Err(expired) } else { Ok(()) }
    }

    /// Claims the whole file in its next session. `None` if the cluster refuses that, and so the writes too.
    async fn claim_in(&self, session: &Arc<Session>) -> Result<Option<HeldClaim>, ClientError> {
        let core = self.core();
        let mut claim = core.claims.begin();
        claim.belongs_to(Arc::<Inner>::downgrade(&self.0));
        let update = Update::Claim { inode: self.inode(), number: claim.number };
        let deadline = core.deadline();
        loop {
            match core.update_in(session, self.cred(), update.clone(), deadline).await {
                Ok(_) => break,
                // The leader gave up waiting for another client's claim to end.
                Err(ClientError::Fs(FsError::TooManyInFlight)) => {}
                Err(error) if error.fs().is_some() => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        claim.grant(session.clone(), self.inode());
        Ok(Some(claim))
    }

    /// Why the file, as it is now, cannot take the unpublished writes.
    async fn obstacle_in_cluster(&self, state: &mut FileState) -> Result<Option<&'static str>, ClientError> {
        Ok(if self.conflicts(state).await? {
            Some("another client has changed the file during an outage")
        } else if !state.is_published() && self.core().is_sealed(self.inode()).await? {
            Some("the file's bucket keeps versions by now, so only S3 may change it")
        } else {
            None
        })
    }

    /// Validates the writes of a publish whose task has ended without an answer, while its session lives on.
    pub(super) async fn resolve_doubt(&self, state: &mut FileState) -> Result<(), ClientError> {
        if self.conflicts(state).await? {
            self.save_conflict(state).await?;
            self.lose(state, self.session().id(), "another client has changed the file");
        }
        state.in_doubt = 0;
        Ok(())
    }

    /// Moves the file to the current session if the file's own session has ended. Call this after taking a
    /// file lock, because the current session holds that lock. ([`File::flush_and_report`] and
    /// [`File::locks_lost`] report the bytes and locks that were lost with the old session.)
    #[macros::boxed]
    pub async fn renew(&self) {
        if self.session().is_gone() {
            let mut state = self.0.state.lock().await;
            if let Err(error) = self.alive(&mut state).await {
                logs::debug!(inode = self.inode().0, %error, "the session of an open file has ended");
            }
        }
    }

    /// Publishes or drops the writes of an ended session. Call this before showing unpublished writes: a
    /// program that builds on writes which are lost afterwards would undo the work of other clients.
    ///
    /// # Errors
    /// Those of [`File::flush`], if it is still unknown whether the writes are kept.
    #[macros::boxed]
    pub async fn recover_writes(&self) -> Result<(), ClientError> {
        let is_undecided = || self.0.shared && !self.overlay().is_empty() && self.session().is_gone();
        if !is_undecided() {
            return Ok(());
        }
        // Other clients have not seen the writes so far, so those that are kept must not wait.
        let flushed = Box::pin(LockSet::default().over(Self(self.0.clone(), None, None).flush())).await;
        // The next sync reports a loss, or a failure to store.
        if is_undecided() { flushed } else { Ok(()) }
    }

    /// Call this after taking a claim. What other clients have written until now is no conflict later.
    pub(super) async fn catch_up(&self, state: &mut FileState) -> Result<(), ClientError> {
        if self.0.shared && state.is_published() && state.seen.is_none_or(|seen| seen.at.elapsed() > SEEN_MAX)
        {
            state.builds_on(&self.0.client.getattr(self.inode()).await?);
        }
        Ok(())
    }

    /// True if the unpublished writes must give way to a change by another client. Drops the writes that turn
    /// out to be published.
    async fn conflicts(&self, state: &mut FileState) -> Result<bool, ClientError> {
        // The clock of a machine that sleeps stands still, so its leases may seem to hold.
        self.core().records.forget(&[self.inode()]);
        let attr = match self.0.client.getattr(self.inode()).await {
            // The next publish finds that out too, and reports it.
            Err(error) if error.fs() == Some(FsError::Stale) => return Ok(false),
            other => other?,
        };
        let history = if state.version == Some(attr.version) {
            RangeHistory::Untouched
        } else {
            self.range_history(state).await?
        };
        let is_as_before = match history {
            RangeHistory::Untouched => true,
            RangeHistory::Changed => false,
            RangeHistory::Unknown => {
                state.seen.is_some_and(|seen| (seen.size, seen.mtime) == (attr.size, attr.mtime))
            }
        };
        if !is_as_before && state.in_doubt > 0 {
            // The publish may have happened, and repeating it could undo what others have written since.
            if self.has_bytes_of(state, 0..state.in_doubt).await? {
                state.pending.drain(..state.in_doubt);
            } else if !self.is_one_publish_behind(state, &attr).await? {
                return Ok(true);
            }
        } else if !is_as_before {
            let old_size = state.seen.map_or(0, |seen| seen.size);
            // Within the old size, even a hole may be the other client's work.
            let is_overwrite = state.written_ranges().iter().any(|own| own.start < old_size);
            if attr.size < old_size || is_overwrite || self.meets_data(state).await? {
                return Ok(true);
            }
        }
        state.builds_on(&attr);
        Ok(false)
    }

    /// True if the file has had one change since [`FileState::version`], and that was a publish from here.
    async fn is_one_publish_behind(&self, state: &FileState, attr: &Attr) -> Result<bool, ClientError> {
        if state.version.is_none_or(|known| known.0.checked_add(1) != Some(attr.version.0)) {
            return Ok(false);
        }
        if state.sent_mtimes.contains(&Some(attr.mtime)) {
            return Ok(true);
        }
        // The cluster replaces the time of a clock that is behind (`Attr::times_after_write`). It does so for
        // any writer, so the bytes must be there too.
        let is_replaced = state.seen.is_some_and(|seen| {
            attr.mtime.0 <= seen.mtime.0.saturating_add(1)
                && state.sent_mtimes.iter().flatten().any(|sent| *sent < seen.mtime)
        });
        if is_replaced {
            for index in 0..state.in_doubt {
                if self.has_bytes_of(state, index..index + 1).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// True if the file has all bytes of these pending parts.
    async fn has_bytes_of(&self, state: &FileState, parts: Range<usize>) -> Result<bool, ClientError> {
        let mut sent = Dirty::default();
        for pending in state.pending.iter().take(parts.end).skip(parts.start) {
            let Some(bytes) = pending.bytes() else { return Ok(false) };
            for &(offset, from, len) in &pending.parts {
                sent.write(offset, &bytes[from as usize..][..len as usize]);
            }
        }
        while let Some(block) = sent.take_block(BLOCK_LEN_MAX as usize) {
            for (offset, from, len) in block.parts {
                // A recall may be waiting for the file's state.
                let read = self.core().read_range(self.cred(), self.inode(), offset, len.into());
                let (_, found) = exempt(read).await?;
                if found[..] != block.bytes[from as usize..][..len as usize] {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// True if the file has bytes, not holes, where an unpublished write belongs.
    async fn meets_data(&self, state: &FileState) -> Result<bool, ClientError> {
        let range = |piece: &ReadPiece| piece.offset..piece.offset + piece.len;
        let end = state.end();
        let own = state.written_ranges();
        let mut next = own.iter().map(|own| own.start).min();
        while let Some(offset) = next {
            let page = self.core().plan_page(self.cred(), self.inode(), offset, end).await?;
            let mut data = page.pieces.iter().filter(|piece| piece.source != PieceSource::Zeros).map(range);
            if data.any(|data| own.iter().any(|own| own.start < data.end && data.start < own.end)) {
                return Ok(true);
            }
            next = page.next;
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::testing::{Fake, Fault};
    use crate::types::{InodeId, Name, ROOT_INODE, RenameMode, SetAttr, SetTime};
    use crate::{Client, ClientOptions, Kernel, OpenOptions};

    const LEN: usize = 200_000;

    /// A file with `LEN` unpublished bytes, most of them in stored blocks.
    async fn written(fake: &Fake) -> (Client, File) {
        let call_timeout = Duration::from_secs(3);
        let client = fake
            .connect(ClientOptions { blocks_in_flight: 1, call_timeout, ..ClientOptions::default() })
            .await;
        client.write("/f", b"").await.unwrap();
        let attr = client.stat("/f").await.unwrap();
        let file = client.share(attr.inode).await.unwrap();
        file.saw(&attr);
        file.write_at(0, vec![7; LEN].into()).await.unwrap();
        (client, file)
    }

    /// Ends the sessions. Data servers then delete the blocks that no file refers to.
    fn end_sessions(fake: &Fake) {
        fake.expire_sessions();
        let used = crate::namespace::blocks(&fake.world.view(), None, usize::MAX).unwrap();
        for server in fake.data.values() {
            server.blocks.lock().retain(|id, _| used.iter().any(|block| block.id == *id));
        }
    }

    #[tokio::test]
    async fn stored_blocks_are_stored_again_after_their_session() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        end_sessions(&fake);
        assert!(file.read_at(0, LEN).await.unwrap() == vec![7; LEN]);
        file.flush_and_report(&file.told()).await.unwrap();
        assert!(client.read("/f").await.unwrap() == vec![7; LEN]);
        assert_eq!(client.lost_count(), 0);
    }

    /// The version does not tell whether the publish has arrived, as after a rename of the file.
    #[tokio::test]
    async fn a_publish_without_an_answer_is_no_loss_whether_it_has_arrived_or_not() {
        for first in [Fault::Forgetful, Fault::Silent] {
            let fake = Fake::start(1, 3).await;
            let (client, file) = written(&fake).await;
            let mut first = Some(first);
            *fake.world.dice.lock() = Some(Box::new(move || first.take().unwrap_or(Fault::Refuses)));
            std::assert_matches!(file.flush().await, Err(ClientError::Unsettled { .. }));
            file.write_at(LEN as u64, vec![7; 10].into()).await.unwrap();
            fake.meta[0].set(Fault::Refuses);
            end_sessions(&fake);
            file.0.state.lock().await.version = None;
            *fake.world.dice.lock() = None;
            fake.meta[0].set(Fault::None);
            while file.flush().await.is_err() {}
            assert!(client.read("/f").await.unwrap() == vec![7; LEN + 10]);
            assert_eq!(client.lost_count(), 0);
        }
    }

    #[tokio::test]
    async fn the_bytes_of_another_client_stay_and_the_writer_cannot_write_on_behind_the_gap() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        let told = file.told();
        file.clone().aware_of(&told).write_at(0, "own".into()).await.unwrap();
        end_sessions(&fake);
        fake.client().await.write("/f", b"other").await.unwrap();
        file.flush().await.unwrap();
        let write_on = async || file.clone().aware_of(&told).write_at(5, "more".into()).await;
        write_on().await.unwrap_err();
        assert_eq!((client.read("/f").await.unwrap(), client.lost_count()), (b"other".into(), 1));
        for dir in [InodeId(99), ROOT_INODE] {
            client.sync_directory(dir, &client.sync_mark()).await.unwrap_err();
            client.sync_directory(dir, &client.sync_mark()).await.unwrap();
        }
        file.flush_and_report(&told).await.unwrap_err();
        write_on().await.unwrap();
    }

    #[tokio::test]
    async fn discarded_pages_concern_the_openers_that_have_missed_their_loss() {
        for has_pages in [false, true] {
            let fake = Fake::start(1, 3).await;
            let (client, file) = written(&fake).await;
            let early = file.told();
            if has_pages {
                file.write_pages(client.cred(), 0, "page".into(), Duration::from_mins(1)).await.unwrap();
            }
            end_sessions(&fake);
            fake.client().await.write("/f", b"other").await.unwrap();
            file.flush().await.unwrap();
            let loss = file.last_loss();
            let discarded = file.take_discarded_pages();
            let has_first_page = |ranges: &[Range<u64>]| ranges.iter().any(|range| range.contains(&0));
            assert_eq!(discarded.iter().any(|one| one.0 == loss && has_first_page(&one.1)), has_pages);
            assert!(file.take_discarded_pages().is_empty());
            assert!(early.has_missed(loss) && !file.told().has_missed(loss));
            file.flush_and_report(&early).await.unwrap_err();
            assert!(!early.has_missed(loss));
        }
    }

    #[tokio::test]
    async fn no_view_shows_writes_that_are_going_to_be_lost() {
        for view in ["attr", "peek", "read", "reader", "seek"] {
            let fake = Fake::start(1, 3).await;
            let (client, file) = written(&fake).await;
            end_sessions(&fake);
            fake.client().await.write("/f", b"other").await.unwrap();
            // Any update tells the client that its session has ended.
            client.create_at(ROOT_INODE, Name::new("g").unwrap(), 0o644, false).await.unwrap();
            let size = match view {
                "attr" => file.attr().await.unwrap().size,
                "peek" => file.attr_or_peek().await.unwrap().size,
                "read" => file.read_at(0, LEN).await.unwrap().len() as u64,
                "reader" => crate::Reader::new(file.clone()).read(0, 99).await.unwrap().concat().len() as u64,
                _ => file.seek(0, crate::SeekFor::Hole).await.unwrap(),
            };
            assert_eq!(size, 5, "{view}");
            file.flush_and_report(&file.told()).await.unwrap_err();
        }
    }

    #[tokio::test]
    async fn a_write_of_another_client_elsewhere_in_the_file_is_no_conflict() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        end_sessions(&fake);
        let other = fake.client().await.open("/f", OpenOptions::writing()).await.unwrap();
        other.write_at(LEN as u64, Bytes::from(vec![7; 10])).await.unwrap();
        other.close().await.unwrap();
        file.flush_and_report(&file.told()).await.unwrap();
        assert!(client.read("/f").await.unwrap() == vec![7; LEN + 10]);
    }

    /// The writer was alone, so its claim covered the whole file. It flushes first, or writes on.
    #[tokio::test]
    async fn an_overwrite_is_lost_only_if_another_client_has_changed_the_same_bytes() {
        for (offset, writes_on) in [(LEN, false), (LEN, true), (LEN - 1, false)] {
            let fake = Fake::start(1, 3).await;
            let client = fake.client().await;
            client.write("/f", vec![1; LEN + 1]).await.unwrap();
            let file = client.share(client.stat("/f").await.unwrap().inode).await.unwrap();
            file.write_coherently(client.cred(), 0, vec![7; LEN].into()).await.unwrap();
            end_sessions(&fake);
            let other = fake.client().await.share(file.inode()).await.unwrap();
            other.write_at(offset as u64, vec![8].into()).await.unwrap();
            other.flush().await.unwrap();
            client.create_at(ROOT_INODE, Name::new("g").unwrap(), 0o644, false).await.unwrap();
            if writes_on {
                file.write_coherently(client.cred(), 0, vec![7].into()).await.unwrap();
            }
            file.flush().await.unwrap();
            let found = client.read("/f").await.unwrap();
            let expected = if offset == LEN { (7, 8, 0) } else { (1, 8, 1) };
            assert_eq!((found[LEN - 2], found[offset], client.lost_count()), expected);
        }
    }

    /// A few bytes in a file that stays open were stored over whatever had come later.
    #[tokio::test]
    async fn a_buffered_write_undoes_no_later_change() {
        for change in ["write", "write with the old time", "hole"] {
            let fake = Fake::start(1, 3).await;
            let client = fake.client().await;
            let before = client.put(&[1; 9_000][..], "/f", crate::PutOptions::default()).await.unwrap();
            let file = client.share(before.inode).await.unwrap();
            file.write_coherently(client.cred(), 0, "older".into()).await.unwrap();
            end_sessions(&fake);
            let other = fake.client().await;
            let theirs = other.open("/f", OpenOptions::writing()).await.unwrap();
            if change == "hole" {
                theirs.truncate(0).await.unwrap();
                theirs.truncate(before.size).await.unwrap();
            } else {
                theirs.write_at(0, "newer".into()).await.unwrap();
            }
            theirs.close().await.unwrap();
            if change == "write with the old time" {
                let set = SetAttr { mtime: Some(SetTime::At(before.mtime)), ..SetAttr::default() };
                other.setattr("/f", set, true).await.unwrap();
            }
            let expected = other.read("/f").await.unwrap();
            file.flush_and_report(&file.told()).await.unwrap_err();
            assert!(other.read("/f").await.unwrap() == expected, "{change}");
        }
    }

    /// The later write comes after the validation, and before the publish.
    #[tokio::test]
    async fn a_validated_write_undoes_no_later_change() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        end_sessions(&fake);
        client.create_at(ROOT_INODE, Name::new("g").unwrap(), 0o644, false).await.unwrap();
        file.renew().await;
        let other = fake.client().await;
        let theirs = other.open("/f", OpenOptions::writing()).await.unwrap();
        theirs.write_at(0, "newer".into()).await.unwrap();
        theirs.close().await.unwrap();
        file.flush_and_report(&file.told()).await.unwrap();
        assert_eq!(other.read("/f").await.unwrap()[..6], *b"newer\x07");
    }

    #[tokio::test]
    async fn a_closed_file_is_kept_while_a_stranger_answers_at_the_address_of_the_cluster() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        fake.meta[0].set(Fault::Stranger);
        assert!(!file.store_closed(|| true).await);
        end_sessions(&fake);
        fake.meta[0].set(Fault::None);
        while !file.store_closed(|| true).await {}
        assert!(client.read("/f").await.unwrap() == vec![7; LEN]);
    }

    /// A kernel that knows every file as `f` in one directory.
    #[derive(Debug)]
    struct OneName(InodeId);

    impl Kernel for OneName {
        fn give_up(&self, _: Option<InodeId>) {}

        fn end_lease(&self, _: Option<InodeId>) {}

        fn holds(&self, _: InodeId) -> bool {
            false
        }

        fn place(&self, inode: InodeId) -> Option<(InodeId, Name)> {
            (inode != self.0).then(|| (self.0, Name::new("f").unwrap()))
        }
    }

    #[tokio::test]
    async fn writes_in_conflict_are_saved_beside_the_file_and_reported_by_its_directory() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        client.attach_kernel(std::sync::Arc::new(OneName(ROOT_INODE)));
        let copy = format!("/f.conflict-{}-{}.partial", file.session().id().0, file.inode().0);
        end_sessions(&fake);
        fake.client().await.write("/f", b"other").await.unwrap();
        file.flush_and_report(&file.told()).await.unwrap_err();
        assert_eq!(client.read(file.shown_path()).await.unwrap(), b"other");
        assert!(client.read(&copy).await.unwrap() == vec![7; LEN]);
        assert_eq!(client.stat(&copy).await.unwrap().mode & 0o777, 0o600);
        for (dir, is_ok) in [(InodeId(99), true), (ROOT_INODE, false), (ROOT_INODE, true)] {
            assert_eq!(client.sync_directory(dir, &client.sync_mark()).await.is_ok(), is_ok);
        }
    }

    #[tokio::test]
    async fn writes_whose_directory_is_gone_are_saved_in_lost_and_found_and_their_file_is_not_renamed() {
        let fake = Fake::start(1, 3).await;
        let (client, file) = written(&fake).await;
        client.attach_kernel(std::sync::Arc::new(OneName(InodeId(99))));
        let uid = file.cred().uid;
        let session = file.session().id().0;
        end_sessions(&fake);
        fake.client().await.write("/f", b"other").await.unwrap();
        file.flush().await.unwrap();
        let copy = format!("/lost+found/{uid}/f.conflict-{session}-{}.partial", file.inode().0);
        assert!(client.read(&copy).await.unwrap() == vec![7; LEN]);
        client.rename("/f", "/g", RenameMode::Replace).await.unwrap_err();
        client.rename("/f", "/g", RenameMode::Replace).await.unwrap();
    }
}

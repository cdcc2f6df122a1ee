//! Reports lost writes and locks to the openers of a file.
//!
//! Bytes that cannot be stored are kept and tried again. But after an outage they may conflict with the work
//! of another client (`after_outage`), long after `write(2)` has returned.
//! Holds: each opener gets the error once, from its own `fsync`. A close returns the error too, but does not
//! count as a report. The close may come from a child process that inherited the descriptor and ignores the
//! result.
//! Not here: the record of losses, which the write-back log shares (`losses`).

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::coherence::delegations::unstored::places;
use crate::losses::handed::Losses;
use crate::losses::{Loss, LossCause, SyncMark};
use crate::runtime::Failures;
use crate::types::{FsError, SessionId};
use crate::wire::Applied;

use super::File;
use super::overlay::Obstacle;
use super::unpublished::FileState;
use crate::ClientError;

/// See [`Told::accepted`].
const NO_CHANGE: u64 = u64::MAX;

/// One opener's cursors in the record of losses.
#[derive(Debug)]
pub struct Told {
    mark: SyncMark,
    /// The last loss before the open. The opener's close does not report it.
    before: u64,
    /// The last loss before the opener's first change; [`NO_CHANGE`] before that change.
    accepted: AtomicU64,
}

/// A [`Told`] on its way to another process.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct HandedTold {
    count: u64,
    before: u64,
}

impl Told {
    const fn new(mark: SyncMark, before: u64) -> Self {
        Self { mark, before, accepted: AtomicU64::new(NO_CHANGE) }
    }

    /// True if the opener had the file open at the loss with this number, and no sync has reported it.
    #[must_use]
    pub fn has_missed(&self, loss: u64) -> bool {
        self.mark.number().max(self.before) < loss
    }

    /// Returns an independent copy. A loss that is reported through the copy stays unreported for the
    /// original.
    pub(super) fn copy(&self) -> Self {
        Self {
            before: self.before,
            accepted: AtomicU64::new(self.accepted.load(Ordering::Relaxed)),
            mark: self.mark.clone(),
        }
    }
}

#[macros::internal]
impl File {
    /// All losses so far, for [`File::inherit_losses`] in another process.
    pub fn losses(&self) -> Losses {
        let locks = self.locks_lost();
        let session = self.session().id();
        self.core().losses.read().handed_open(self.inode(), locks, session)
    }

    /// Continues the count of another process.
    pub fn inherit_losses(&self, losses: &Losses) {
        *self.0.lost_locks.lock() = losses.last.map(|session| (losses.locks, session));
        self.core().losses.write().inherit_open(self.inode(), losses);
    }

    /// What [`File::inherit_told`] needs. The other process counts on from this file's last loss.
    pub fn hand_over_told(&self, told: &Told) -> HandedTold {
        let last = self.last_loss();
        HandedTold { count: told.mark.number().min(last), before: told.before.min(last) }
    }

    /// Like [`File::told`], for an opener that another process has served.
    pub fn inherit_told(&self, handed: HandedTold) -> Told {
        Told::new(SyncMark::at(handed.count), handed.before)
    }

    /// How often locks on this file were lost with a session. A lock holder compares this number with the
    /// number from when it took its lock. If the number has grown, another client may hold the lock, and the
    /// writes that relied on the lock must not be published.
    #[must_use]
    pub fn locks_lost(&self) -> u64 {
        self.0.lost_locks.lock().map_or(0, |(count, _)| count)
    }

    pub(super) fn note_lost_locks(&self, session: SessionId) {
        let lost = &mut *self.0.lost_locks.lock();
        *lost = Some((lost.map_or(1, |(count, _)| count + 1), session));
    }

    /// Returns a clone of this file for a caller that holds a lock. `lost` is the value that
    /// [`File::locks_lost`] had when the caller took the lock. If a lock is lost after that, changes through
    /// the clone fail. Pass `None` for a caller without a lock.
    #[must_use]
    pub fn on_lock(&self, lost: Option<u64>) -> Self {
        Self(self.0.clone(), lost, self.2)
    }

    /// Makes changes through this clone fail after a loss of bytes, until a sync has reported the loss to the
    /// opener. Otherwise a program would write on behind the lost bytes, and leave zeros in their place.
    #[must_use]
    pub fn aware_of(self, told: &Told) -> Self {
        // An opener that has not written yet has lost nothing of its own.
        told.accepted.fetch_min(self.core().losses.read().last(), Ordering::Relaxed);
        let known = told.mark.number().max(told.accepted.load(Ordering::Relaxed));
        Self(self.0, self.1, Some(known))
    }

    /// Makes changes through this clone fail if bytes were lost since [`File::last_loss`] returned `loss`.
    #[must_use]
    pub fn unless_lost_since(self, loss: u64) -> Self {
        Self(self.0, self.1, Some(self.2.map_or(loss, |known| known.min(loss))))
    }

    /// Lets an opener write again although bytes were lost. Its next sync still reports them.
    pub fn begin_anew(&self, told: &Told) {
        told.accepted.store(NO_CHANGE, Ordering::Relaxed);
    }

    /// Fails if the caller relied on a lock or on bytes that are lost.
    pub(super) fn check_losses(&self) -> Result<(), ClientError> {
        if let Some(known) = self.1
            && let Some((count, session)) = *self.0.lost_locks.lock()
            && count != known
        {
            return Err(ClientError::SessionExpired { session, applied: Applied::No });
        }
        self.2.map_or(Ok(()), |known| self.core().losses.read().check_write(self.inode(), known))
    }

    /// A number that grows with each loss of this file.
    #[must_use]
    pub fn last_loss(&self) -> u64 {
        self.core().losses.read().last_of(self.inode())
    }

    /// Drops the unpublished bytes as lost, so that the openers, syncs and the unmount get an error.
    pub(super) fn lose(&self, state: &mut FileState, session: SessionId, reason: &str) {
        // A read that no longer finds the pages waits for this mutex, and so learns of their loss.
        let mut discarded = self.0.discarded_pages.lock();
        let pages = state.end_without_pages.is_some().then(|| state.written_ranges());
        let lost = self.forget(state);
        if lost > 0 {
            logs::error!(
                inode = self.inode().0,
                path = self.shown_path(),
                session = session.0,
                lost,
                reason,
                "unpublished bytes are lost"
            );
            let cause = LossCause::Unpublished(session);
            self.record(Loss { cause, leaves_gap: true, bars_rename: !state.is_freed, is_reported: false });
            discarded.extend(pages.map(|ranges| (self.last_loss(), ranges)));
        }
    }

    /// The losses since the last call that included pages of a mapping: the number and the ranges of each.
    #[must_use]
    pub fn take_discarded_pages(&self) -> Vec<(u64, Vec<Range<u64>>)> {
        std::mem::take(&mut *self.0.discarded_pages.lock())
    }

    fn record(&self, loss: Loss) {
        let dirs = Vec::from_iter(places(&self.core().records, self.inode()).into_iter().map(|(dir, _)| dir));
        let losses = &mut *self.core().losses.write();
        losses.add_below(&dirs, 1);
        losses.add(self.inode(), loss);
    }

    /// Records that `len` bytes were refused with `errno`, and that their writer cannot be told: they come
    /// from a memory mapping. The openers get that error as they would get that of a loss.
    pub fn note_refused(&self, len: u32, errno: i32) {
        // A large mapping may be refused page by page.
        static FAILURES: Failures = Failures::new();
        let inode = self.inode().0;
        let error = std::io::Error::from_raw_os_error(errno);
        if let Some(failures) = FAILURES.failed(&error) {
            logs::error!(inode, path = self.shown_path(), len, %error, failures, "bytes written through a mapping are lost");
        }
        self.record_refusal(errno, false);
    }

    fn record_refusal(&self, errno: i32, is_reported: bool) {
        // A refusal stops no later change, because a truncate may make room.
        let loss = Loss { cause: LossCause::Refused(errno), is_reported, ..Loss::default() };
        // A lack of space concerns this file's openers, not every program that syncs a directory.
        if errno == FsError::Quota.errno() || errno == FsError::NoSpace.errno() {
            self.core().losses.write().add(self.inode(), loss);
        } else {
            self.record(loss);
        }
    }

    /// The record of reported losses for a new opener. The opener keeps it and passes it to each flush.
    #[must_use]
    pub fn told(&self) -> Told {
        let losses = self.core().losses.read();
        Told::new(losses.mark_for(self.inode()), losses.last())
    }

    /// Like [`File::sync`]. Also reports lost bytes, once to each opener. An opener also learns of a loss
    /// that happened before it opened the file, unless that loss had already been reported by then.
    ///
    /// # Errors
    /// Those of [`File::flush`]; [`ClientError::SessionExpired`] for lost bytes.
    #[macros::boxed]
    pub async fn flush_and_report(&self, told: &Told) -> Result<(), ClientError> {
        let began = self.core().delegations.log_end();
        // If the flush itself fails, an earlier loss stays unreported, and a later call reports it.
        self.flush_promptly().await.inspect_err(|_| self.0.overlay.lock().was_told())?;
        self.0.client.sync_file(self.inode(), began, &told.mark).await
    }

    /// Like [`File::flush_and_report`], but reports only losses that happened after this opener opened the
    /// file. This call does not mark a loss as reported, so the next call returns the same error again.
    ///
    /// # Errors
    /// Those of [`File::flush_and_report`].
    #[macros::boxed]
    pub async fn flush_and_remind(&self, told: &Told) -> Result<(), ClientError> {
        self.flush().await?;
        self.core().losses.read().check(self.inode(), told.mark.number().max(told.before))
    }

    /// Tries once to store the writes of a closed file. False if an outage is in the way: the writes are then
    /// kept, and the caller must try again. Writes that the cluster refuses are given up, unless `is_closed`
    /// returns false, which means that the file was opened again.
    pub async fn store_closed(&self, is_closed: impl Fn() -> bool) -> bool {
        let Err(error) = self.flush().await else { return true };
        let has_name = !self.0.client.getattr(self.inode()).await.is_ok_and(|attr| attr.nlink == 0);
        if has_name && error.is_outage() {
            return false;
        }
        if has_name {
            logs::error!(inode = self.inode().0, path = self.shown_path(), %error, "written bytes are lost: the file is closed, and the cluster refuses them");
        }
        self.give_up(is_closed, has_name).await;
        true
    }

    /// Drops the unpublished writes of a closed file and frees the space of their blocks. If that `is_loss`,
    /// the next opener gets an error, unless a sync has already failed for these writes.
    pub(super) async fn give_up(&self, is_closed: impl Fn() -> bool, is_loss: bool) {
        let blocks = {
            let mut state = self.0.state.lock().await;
            // A long flush may have held the mutex of the state until now. If a program opened the file
            // meanwhile, keep the unpublished bytes: they are part of the file that this program sees.
            if !is_closed() {
                return;
            }
            let blocks = state.unpublished_blocks();
            while let Some(mut outstanding) = state.outstanding.pop_front() {
                // The update in flight must end before anything else is sent. Otherwise that update could
                // overwrite what the next opener writes.
                if let Some(Ok(_)) = outstanding.job.task.cancel().await {
                    state.remove_published(outstanding.parts);
                }
            }
            let overlay = self.overlay();
            let is_reported = !overlay.is_untold();
            let has_only_pages = state.end_without_pages == Some(0);
            if self.forget(&mut state) > 0 && is_loss {
                if has_only_pages
                    && let Some(Obstacle::Failure { refusal: Some(refusal), .. }) = overlay.obstacle
                {
                    self.record_refusal(refusal.errno(), is_reported);
                } else {
                    let cause = LossCause::Unpublished(self.session().id());
                    self.record(Loss { cause, leaves_gap: true, bars_rename: false, is_reported });
                }
            }
            blocks
        };
        self.give_back(blocks).await;
    }

    /// Drops everything that was written but not published, and returns how many bytes that was.
    pub(super) fn forget(&self, state: &mut FileState) -> u64 {
        let lost = state.forget();
        self.count(state);
        self.published(state);
        lost
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::{Fake, Fault};
    use crate::{ClientOptions, PutOptions};

    /// A loss is reported to each opener by its own `fsync`. An error from a close does not count as a
    /// report: the close may come from a child process that inherited the descriptor.
    #[tokio::test]
    async fn a_loss_is_reported_to_each_opener_by_its_own_fsync() {
        let fake = Fake::start(1, 3).await;
        let options = ClientOptions {
            call_timeout: Duration::from_secs(2),
            blocks_in_flight: 1,
            ..ClientOptions::default()
        };
        let client = fake.connect(options).await;
        let attr = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap();
        let file = client.share(attr.inode).await.unwrap();
        file.saw(&attr);
        let one = file.told();
        let two = file.told();
        // The first block is stored when the second one begins.
        file.write_at(0, vec![7; 128 << 10].into()).await.unwrap();
        file.write_at(128 << 10, "x".into()).await.unwrap();
        fake.expire_sessions();
        fake.client().await.put(&b"other"[..], "/f", PutOptions::default()).await.unwrap();
        let expired = |told: Result<(), ClientError>| matches!(told, Err(ClientError::SessionExpired { .. }));
        for _ in 0..2 {
            assert!(expired(file.flush_and_remind(&one).await), "a close does not count");
        }
        // In PostgreSQL, one process syncs what other processes wrote. That process has its own descriptor,
        // and may open it only after the loss.
        let late = file.told();
        file.flush_and_remind(&late).await.unwrap();
        assert!(expired(file.flush_and_report(&late).await), "the loss was not reported yet");
        assert!(expired(file.flush_and_report(&one).await));
        file.flush_and_report(&one).await.unwrap();
        file.flush_and_remind(&one).await.unwrap();

        file.write_at(0, "text".into()).await.unwrap();
        fake.meta[0].set(Fault::Silent);
        std::assert_matches!(file.flush_and_report(&two).await, Err(ClientError::Unsettled { .. }));
        fake.meta[0].set(Fault::None);
        while file.flush().await.is_err() {}
        assert!(expired(file.flush_and_report(&two).await), "an outage does not hide the loss");
        file.flush_and_report(&file.told()).await.unwrap();
    }
}

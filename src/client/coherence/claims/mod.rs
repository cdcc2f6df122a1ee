//! The claims that this client holds on files with unpublished writes.
//!
//! A claim works like a write oplock of SMB: it lets the client buffer writes to a file. When another client
//! needs the file, the leader recalls the claim, and this client publishes its writes and gives the claim
//! back. So other clients see the writes, although a write need not wait for the cluster.
//!
//! An open file keeps a [`HeldClaim`]; dropping it ends the claim. `exchange` talks to the leader.
//! Holds: a claim is in the table from before its update is sent until its writes are published. So a
//! recalled claim that is not in the table can be ended at once. (Decision 0028.)
//! Not here: when a file is claimed and published (`file/claimed`); claims on locks (`locks`).

pub(crate) mod delegation_recalls;
pub(crate) mod exchange;
mod lock_history;
pub(crate) mod locks;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::connection::metadata::session::Session;
use crate::runtime::{self, Instant};
use crate::types::{Claim, InodeId, SessionId};
use crate::wire::claims::Written;

/// Dropped claims are collected for this long, so that one command ends many of them.
const GATHER: Duration = Duration::from_millis(50);
/// While a program keeps closing files and nobody recalls one, they are collected up to this many times as
/// long. If the client dies, their files wait for the end of its session.
const GATHERS_MAX: usize = 4;

/// Time between two searches for idle claims.
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// A writer that needed long to give a claim back counts as slow for this time.
const SLOW_FOR: Duration = Duration::from_secs(2);

runtime::task_local! {
    static ARE_RECALLS_OFF: bool;
}

/// Lets the queries of `work` pass the claims of other clients, if `are_off`. Their answers are then exact
/// only for bytes that this client has claimed.
pub(crate) fn without_recalls<F: Future>(are_off: bool, work: F) -> impl Future<Output = F::Output> {
    ARE_RECALLS_OFF.scope(are_off, work)
}

pub(crate) fn are_recalls_off() -> bool {
    ARE_RECALLS_OFF.try_with(|are_off| *are_off).unwrap_or(false)
}

/// An open file that may hold a claim.
pub(crate) trait Claimant: Send + Sync {
    /// Publishes the writes, and drops the claim with this number. May keep the claim if publishing fails.
    fn give_back(self: Arc<Self>, number: u64) -> BoxFuture<'static, ()>;
    /// Publishes the writes, and keeps the claim. False if that fails.
    fn store(self: Arc<Self>) -> BoxFuture<'static, bool>;
    /// Drops the claim if all writes are published and the last write is old.
    fn drop_idle_claim(&self);
    /// The unpublished writes, if this is the file `inode`.
    fn written(&self, inode: InodeId) -> Option<Written>;
}

/// Statistics of a client's claims.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClaimUse {
    /// Files that are claimed now.
    pub held: u64,
    /// Claims that were given back because another client needed the file.
    pub recalled: u64,
    /// Ranges that were claimed in files which other clients write too.
    pub ranges: u64,
    /// Open files that have had to end a claim without storing their writes.
    pub unstored: u64,
}

/// The claims of one client.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    table: Mutex<Table>,
    /// Notified at the first claim: from then on, the client listens for recalls.
    used: Notify,
    /// Notified when `Table::dropped` is no longer empty.
    dropped: Notify,
    /// Other clients that have lately needed long to give a claim back, and when.
    slow: Mutex<BTreeMap<SessionId, Instant>>,
}

#[derive(Debug, Default)]
struct Table {
    last_number: u64,
    /// The claims by number, each with its file. A file that is still being made has no claimant yet.
    held: BTreeMap<u64, Option<Weak<dyn Claimant>>>,
    /// Files that had to give a claim back although they could not publish.
    unstored: BTreeMap<InodeId, Weak<dyn Claimant>>,
    /// Dropped claims that are not reported to the cluster yet.
    dropped: Vec<Claim>,
    range_count: u64,
    recalled: u64,
}

impl Claims {
    /// Makes a new claim. The caller must still send the update that requests the claim.
    pub(crate) fn begin(self: &Arc<Self>) -> HeldClaim {
        let mut table = self.table.lock();
        table.last_number += 1;
        let number = table.last_number;
        drop(table);
        self.continued(number)
    }

    /// Makes a claim that has its number already.
    pub(crate) fn continued(self: &Arc<Self>, number: u64) -> HeldClaim {
        self.table.lock().held.insert(number, None);
        let now = runtime::now();
        HeldClaim { claims: self.clone(), number, granted: None, began: now, written: now, write_count: 0 }
    }

    /// The number of the latest claim.
    pub(crate) fn last_number(&self) -> u64 {
        self.table.lock().last_number
    }

    /// Skips the numbers that another client has used in the same session.
    pub(crate) fn continue_after(&self, last_number: u64) {
        self.table.lock().last_number = last_number;
    }

    /// Makes the client listen for recalls.
    pub(crate) fn listen(&self) {
        self.used.notify_one();
    }

    /// Returns when the client must listen for recalls.
    pub(crate) async fn first_use(&self) {
        self.used.notified().await;
    }

    /// Makes the file of a recalled claim publish its writes. True if the claim is no longer held.
    pub(crate) async fn give_back(&self, number: u64) -> bool {
        let claimant = self.table.lock().held.get(&number).cloned().flatten();
        if let Some(claimant) = claimant.as_ref().and_then(Weak::upgrade) {
            claimant.give_back(number).await;
        }
        let mut table = self.table.lock();
        let is_dropped = !table.held.contains_key(&number);
        table.recalled += u64::from(is_dropped);
        is_dropped
    }

    /// The unpublished writes to a file that is claimed, or was given back without them.
    pub(crate) fn written(&self, inode: InodeId) -> Option<Written> {
        let claimants: Vec<_> = {
            let table = self.table.lock();
            table.held.values().flatten().chain(table.unstored.get(&inode)).cloned().collect()
        };
        claimants.iter().filter_map(Weak::upgrade).find_map(|claimant| claimant.written(inode))
    }

    pub(crate) fn note_slow(&self, writer: SessionId) {
        let mut slow = self.slow.lock();
        slow.retain(|_, at| at.elapsed() < SLOW_FOR);
        slow.insert(writer, runtime::now());
    }

    pub(crate) fn is_slow(&self, writer: SessionId) -> bool {
        self.slow.lock().get(&writer).is_some_and(|at| at.elapsed() < SLOW_FOR)
    }

    /// Makes [`Claims::store_all`] cover a file that has writes without a claim.
    pub(crate) fn note_unstored(&self, inode: InodeId, claimant: Weak<dyn Claimant>) {
        let mut table = self.table.lock();
        table.unstored.retain(|_, file| file.strong_count() > 0);
        table.unstored.insert(inode, claimant);
    }

    pub(crate) fn is_any_held(&self) -> bool {
        !self.table.lock().held.is_empty()
    }

    /// Publishes all writes that were made under a claim. False if one fails.
    #[macros::boxed]
    pub(crate) async fn store_all(&self) -> bool {
        let claimants: Vec<_> = {
            let table = self.table.lock();
            table.held.values().flatten().chain(table.unstored.values()).cloned().collect()
        };
        let storing: Vec<_> = claimants.iter().filter_map(Weak::upgrade).map(Claimant::store).collect();
        !futures::future::join_all(storing).await.contains(&false)
    }

    /// Waits for dropped claims that the cluster must hear of. `costs_commit` is false if their ends can
    /// travel with a batch.
    pub(crate) async fn next_dropped(&self, costs_commit: impl Fn() -> bool) -> Vec<Claim> {
        let counts = || {
            let table = self.table.lock();
            (table.dropped.len(), table.recalled)
        };
        self.dropped.notified().await;
        for _ in 0..GATHERS_MAX {
            let (len_before, recalled_before) = counts();
            runtime::sleep(GATHER).await;
            let (len, recalled) = counts();
            if !costs_commit()
                || len == len_before
                || len > Claim::BATCH_MAX / 4
                || recalled > recalled_before
            {
                break;
            }
        }
        std::mem::take(&mut self.table.lock().dropped)
    }

    /// Drops claims when they have become idle. Never returns.
    pub(crate) async fn drop_idle(&self) {
        loop {
            runtime::sleep(IDLE_PERIOD).await;
            let claimants: Vec<_> = self.table.lock().held.values().flatten().cloned().collect();
            claimants.iter().filter_map(Weak::upgrade).for_each(|claimant| claimant.drop_idle_claim());
        }
    }

    pub(crate) fn count_range(&self) {
        self.table.lock().range_count += 1;
    }

    pub(crate) fn usage(&self) -> ClaimUse {
        let table = self.table.lock();
        ClaimUse {
            held: table.held.len() as u64,
            recalled: table.recalled,
            ranges: table.range_count,
            unstored: table.unstored.len() as u64,
        }
    }
}

/// A claim of this client, granted or only requested.
#[derive(Debug)]
pub(crate) struct HeldClaim {
    claims: Arc<Claims>,
    pub(crate) number: u64,
    granted: Option<(Arc<Session>, InodeId)>,
    /// When the cluster granted the claim.
    pub(crate) began: Instant,
    /// When the file was last written.
    pub(crate) written: Instant,
    /// The number of writes under this claim.
    pub(crate) write_count: u64,
}

impl HeldClaim {
    /// Records which open file gives this claim back on a recall.
    pub(crate) fn belongs_to(&self, claimant: Weak<dyn Claimant>) {
        self.claims.table.lock().held.insert(self.number, Some(claimant));
    }

    /// Notes that the cluster has committed the claim.
    pub(crate) fn grant(&mut self, session: Arc<Session>, inode: InodeId) {
        self.granted = Some((session, inode));
        self.began = runtime::now();
        self.claims.used.notify_one();
    }

    /// The session in which the claim was granted.
    pub(crate) fn session_id(&self) -> Option<SessionId> {
        self.granted.as_ref().map(|(session, _)| session.id())
    }

    /// The session in which the claim was granted, unless that session is gone.
    pub(crate) fn live_session(&self) -> Option<&Session> {
        self.granted.as_ref().map(|(session, _)| &**session).filter(|session| !session.is_gone())
    }
}

impl Drop for HeldClaim {
    fn drop(&mut self) {
        let mut table = self.claims.table.lock();
        table.held.remove(&self.number);
        match &self.granted {
            // The list of dropped claims is full, so the cluster is not told. The cluster keeps the claim
            // until another client recalls it.
            Some(_) if table.dropped.len() == Claim::BATCH_MAX => {}
            Some((session, inode)) => {
                table.dropped.push(Claim { session: session.id(), number: self.number, inode: *inode });
                self.claims.dropped.notify_one();
            }
            // The cluster may have granted the claim although the caller gave up, so the client must listen
            // for recalls.
            None => self.claims.used.notify_one(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_closes_shares_one_command_unless_files_are_recalled() {
        for (costs_commit, is_recalled, gathered) in [(true, false, 7), (true, true, 2), (false, false, 2)] {
            let claims = Arc::new(Claims::default());
            let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(10), None));
            let closes = async {
                for number in 1..20 {
                    claims.begin().grant(session.clone(), InodeId(number));
                    if is_recalled {
                        claims.give_back(number).await;
                    }
                    runtime::sleep(GATHER * 3 / 5).await;
                }
            };
            let (dropped, ()) = tokio::join!(claims.next_dropped(|| costs_commit), closes);
            assert_eq!(dropped.len(), gathered);
        }
    }
}

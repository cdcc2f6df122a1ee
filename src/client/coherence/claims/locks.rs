//! The files whose locks this client grants by itself, under a claim (decision 0089).
//!
//! ```text
//! unclaimed -- quick grants --> beginning --> in use -- recalled, idle, no help --> ending --> unclaimed
//! ```
//!
//! `names/locks` leads each call through [`LockClaims::route`]. One task takes a claim through all stages.
//! Holds: either the cluster or this client decides about the client's locks on a file, never both. A request
//! to the cluster has a [`LockPass`], and no pass exists from a claim's first update to the answer to its
//! last. A claim is used only while the session that began it certainly lives.
//! Not here: which locks a claim covers (`namespace/locks/claims`); when one pays (`lock_history`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::lock_history::LockHistory;
use crate::ClientError;
use crate::coherence::updates::Updates;
use crate::connection::metadata::lockers::Lockers;
use crate::connection::metadata::session::Session;
use crate::namespace::lock_claims::{CLAIMED_FILES_MAX, LocalLocks};
use crate::runtime::{self, Instant};
use crate::types::sessions::SessionUpdate;
use crate::types::{Cred, HeldLock, InodeId, Lock, LockOwner, SessionId, Update, UpdateReply};
use crate::wire::Applied;

/// A claim ends after this time without a call: if the client fell silent, it would keep others waiting.
const IDLE_MAX: Duration = Duration::from_millis(500);
/// How long a new claim waits for the requests in flight. They may need a call that waits for the claim.
const DRAIN_MAX: Duration = Duration::from_millis(200);
/// Pause between two attempts to end a claim.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The claims of one client on locks.
#[derive(Default)]
pub(crate) struct LockClaims {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// `None` if this client claims no locks.
    history: Option<LockHistory>,
    claims: BTreeMap<InodeId, Claimed>,
    /// The number of passes for each file.
    passes: BTreeMap<InodeId, usize>,
    /// The number of blocking requests that each owner has at the cluster.
    waiters: BTreeMap<LockOwner, usize>,
}

struct Claimed {
    session: Arc<Session>,
    /// `None` while the claim begins or ends.
    locks: Option<LocalLocks>,
    must_end: bool,
    is_recalled: bool,
    used: Instant,
    use_count: u64,
}

impl Claimed {
    fn decide<T>(&mut self, call: impl FnOnce(&mut LocalLocks, SessionId) -> Option<T>) -> Option<T> {
        if self.must_end || !self.session.is_confirmed() {
            return None;
        }
        let answer = call(self.locks.as_mut()?, self.session.id())?;
        self.used = runtime::now();
        self.use_count += 1;
        Some(answer)
    }
}

/// Who decides a call.
pub(crate) enum LockRoute<T> {
    /// This client has done so.
    Local(T),
    Cluster(LockPass),
}

/// Keeps the locks of a file from being claimed.
pub(crate) struct LockPass(Arc<LockClaims>, InodeId);

/// Keeps the files on which an owner has locks from being claimed.
pub(crate) struct Blocking(Arc<LockClaims>, LockOwner);

fn count_down<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
    if let Some(count @ 2..) = counts.remove(&key) {
        counts.insert(key, count - 1);
    }
}

impl Drop for LockPass {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        count_down(&mut state.passes, self.1);
        if state.claims.contains_key(&self.1) {
            self.0.changed.notify_waiters();
        }
    }
}

impl Drop for Blocking {
    fn drop(&mut self) {
        count_down(&mut self.0.state.lock().waiters, self.1);
    }
}

impl LockClaims {
    pub(crate) fn turn_on(&self, streak_min: u32) {
        self.state.lock().history = Some(LockHistory::new(streak_min));
    }

    pub(crate) fn is_any_held(&self) -> bool {
        !self.state.lock().claims.is_empty()
    }

    /// Runs `call` on the locks of a file, if a claim on them is in use.
    pub(crate) fn try_here<T>(
        &self,
        file: InodeId,
        call: impl FnOnce(&mut LocalLocks) -> Option<T>,
    ) -> Option<T> {
        self.state.lock().claims.get_mut(&file)?.decide(|locks, _| call(locks))
    }

    /// As [`Self::try_here`], but waits for a claim that begins, and ends one that gives no answer.
    pub(crate) async fn route<T>(
        self: &Arc<Self>,
        file: InodeId,
        call: impl Fn(&mut LocalLocks, SessionId) -> Option<T>,
    ) -> LockRoute<T> {
        self.until(move |state| {
            let Some(claim) = state.claims.get_mut(&file) else {
                *state.passes.entry(file).or_default() += 1;
                return Some(LockRoute::Cluster(LockPass(self.clone(), file)));
            };
            let answer = claim.decide(&call);
            if answer.is_none() && claim.locks.is_some() {
                self.ask_to_end(claim);
            }
            answer.map(LockRoute::Local)
        })
        .await
    }

    /// Call this before a blocking request goes to the cluster. Its place in the queue and the search for a
    /// deadlock depend on all locks of its owner, and on the requests that have queued behind lapsed claims.
    pub(crate) async fn reveal(self: &Arc<Self>, owner: LockOwner, lockers: &Lockers) -> Blocking {
        *self.state.lock().waiters.entry(owner).or_default() += 1;
        let blocking = Blocking(self.clone(), owner);
        self.end_where(|file, session| session.is_gone() || lockers.knows(file, owner)).await;
        blocking
    }

    /// Returns when no claim is left that `is_meant`.
    pub(crate) async fn end_where(&self, is_meant: impl Fn(InodeId, &Session) -> bool) {
        self.until(move |state| {
            let mut is_done = true;
            for (file, claim) in &mut state.claims {
                if is_meant(*file, &claim.session) {
                    self.ask_to_end(claim);
                    is_done = false;
                }
            }
            is_done.then_some(())
        })
        .await;
    }

    /// Notes that another client waits for the end of a claim. One that is unknown here has ended.
    pub(crate) fn recall(&self, file: InodeId) {
        if let Some(claim) = self.state.lock().claims.get_mut(&file) {
            claim.is_recalled = true;
            self.ask_to_end(claim);
        }
    }

    fn ask_to_end(&self, claim: &mut Claimed) {
        if !std::mem::replace(&mut claim.must_end, true) {
            self.changed.notify_waiters();
        }
    }

    async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            // Made before the look, it misses no `notify_waiters`.
            let changed = self.changed.notified();
            let found = look(&mut self.state.lock());
            match found {
                Some(found) => return found,
                None => changed.await,
            }
        }
    }

    /// Notes a lock that the cluster has granted. True if a claim begins, whose recall must be heard.
    pub(crate) fn note_grant(
        self: &Arc<Self>,
        updates: &Arc<Updates>,
        cred: &Arc<Cred>,
        lock: &Lock,
    ) -> bool {
        let connection = &updates.connection;
        let file = lock.inode;
        let used = runtime::now();
        let Some(session) = connection.live_session() else { return false };
        let round_trip = connection.servers.distance();
        let mut state = self.state.lock();
        let is_due = !state.claims.contains_key(&file)
            && state
                .history
                .as_mut()
                .is_some_and(|history| history.granted(file, lock.write, round_trip, used))
            && state.claims.len() < CLAIMED_FILES_MAX
            && !state.waiters.keys().any(|owner| session.lockers().knows(file, *owner));
        if is_due {
            let keeping = self.clone().keep(updates.clone(), session.clone(), cred.clone(), file);
            let claim =
                Claimed { session, locks: None, must_end: false, is_recalled: false, used, use_count: 0 };
            state.claims.insert(file, claim);
            let _home = connection.home.enter();
            // The task ends with the claim, or soon after the client is closed.
            runtime::spawn("client-lock-claim", keeping).detach();
        }
        is_due
    }

    /// Takes a claim through its stages.
    async fn keep(
        self: Arc<Self>,
        updates: Arc<Updates>,
        session: Arc<Session>,
        cred: Arc<Cred>,
        file: InodeId,
    ) {
        let began = runtime::now();
        let drained = self.until(|state| (!state.passes.contains_key(&file)).then_some(()));
        if runtime::timeout(DRAIN_MAX, drained).await.is_ok() {
            let begin = Update::Session(Box::new(SessionUpdate::ClaimLocks(file)));
            match Box::pin(updates.send_for_sure(&session, &cred, begin)).await {
                Ok(UpdateReply::LocksClaimed(held)) => {
                    let held = self.serve(file, LocalLocks::new(session.id(), file, &held)).await;
                    end(&updates, file, held).await;
                }
                Err(error @ (ClientError::Fs(_) | ClientError::Rpc { applied: Applied::No, .. })) => {
                    logs::debug!(%error, inode = file.0, "the locks of a file stay with the cluster");
                }
                // The claim may have begun.
                _ => end(&updates, file, None).await,
            }
        }
        let state = &mut *self.state.lock();
        if let (Some(claim), Some(history)) = (state.claims.remove(&file), &mut state.history) {
            let recalled_after = claim.is_recalled.then(|| began.elapsed());
            history.claim_ended(file, claim.use_count, recalled_after, runtime::now());
        }
        self.changed.notify_waiters();
    }

    /// Lets calls use `locks` until the claim must end. Returns the locks that are held then.
    async fn serve(&self, file: InodeId, locks: LocalLocks) -> Option<Vec<HeldLock>> {
        let mut used = runtime::now();
        self.state.lock().claims.get_mut(&file)?.locks = Some(locks);
        self.changed.notify_waiters();
        loop {
            let asked = self.until(|state| state.claims.get(&file)?.must_end.then_some(()));
            let must_end = runtime::timeout_at(used + IDLE_MAX, asked).await.is_ok();
            let mut state = self.state.lock();
            let claim = state.claims.get_mut(&file)?;
            if must_end || claim.used <= used {
                return claim.locks.take().map(|locks| locks.held());
            }
            used = claim.used;
        }
    }
}

/// Ends a claim, in whichever session has it by then. Nobody else knows the real locks, so this gives up only
/// if no session can follow.
async fn end(updates: &Updates, file: InodeId, held: Option<Vec<HeldLock>>) {
    let connection = &updates.connection;
    let update = Update::Session(Box::new(SessionUpdate::ReturnLocks { file, held }));
    while connection.check_open().is_ok() && connection.lockers().is_some() {
        let sending = async {
            let session = connection.session(connection.deadline()).await?;
            updates.send_for_sure(&session, &Cred::root(), update.clone()).await
        };
        match Box::pin(sending).await {
            Ok(_) => return,
            Err(error) => {
                logs::debug!(%error, inode = file.0, "cannot end a claim on locks yet; trying again")
            }
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
}

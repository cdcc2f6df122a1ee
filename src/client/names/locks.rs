//! File locks across all clients: take a lock, wait for it, stop waiting, release it.
//!
//! The namespace keeps all locks, with a queue of waiting requests. A waiting client asks whether its request
//! was granted, and asks one server after the other if need be. Holds: a call that is dropped or interrupted
//! never leaves an unknown lock behind. The call's request is taken out of the queue, and a lock granted
//! meanwhile is released, unless the lock's owner holds it through another call (`metadata/lockers`).
//! Not here: which locks conflict (`namespace`); how locks pass to the next session
//! (`connection/sessions`); the claims under which this client answers by itself (`coherence/claims/locks`).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::oneshot;

use crate::fencing::FileLocks;
use crate::runtime::{self, Instant};
use crate::types::sessions::SessionUpdate;
use crate::types::{
    CancelLock, Cred, FsError, HeldLock, InodeId, Lock, LockOwner, LockRange, Query, QueryReply, RequestId,
    RetryClass, Unlock, Update, UpdateReply,
};
use crate::wire::{Applied, RpcError};

use crate::coherence::claims::locks::{Blocking, LockPass, LockRoute};
use crate::connection::metadata::lockers::Asked;
use crate::connection::metadata::session::Session;
use crate::connection::put_off;
use crate::core::Core;
use crate::{Client, ClientError};

/// A waiting client asks a server whether its lock was granted. This is the shortest time between two such
/// queries. The server delays its answer until the lock is granted, so one query is usually enough.
const ASK_PAUSE: Duration = Duration::from_millis(20);
/// Pause after a query that no server answered.
const FAILED_PAUSE: Duration = Duration::from_millis(500);

/// A request for a lock on behalf of a caller.
struct Request {
    core: Arc<Core>,
    session: Arc<Session>,
    cred: Arc<Cred>,
    lock: Lock,
    asked: Asked,
    _pass: LockPass,
}

type Answer = Result<(), ClientError>;
/// Who decides a request, and the guard of one that may have to queue.
type Routed = (LockRoute<Result<(), FsError>>, Option<Blocking>);

/// Sends an update that releases a lock or a place in the queue, and repeats it until a server has answered
/// or the session is gone. The function must not give up during an outage: nobody else would release the lock
/// before the session ends.
async fn in_the_end(
    core: &Core,
    session: &Arc<Session>,
    cred: &Cred,
    update: Update,
) -> Result<UpdateReply, ClientError> {
    loop {
        match core.update_for_sure(session, cred, update.clone()).await {
            Err(ClientError::Rpc { last, .. }) if !session.is_gone() && last.retry() != RetryClass::Never => {
                logs::debug!(error = %last, "cannot give a lock back yet; trying again");
                runtime::sleep(FAILED_PAUSE).await;
            }
            settled => return settled,
        }
    }
}

/// As [`in_the_end`] for an unlock, in whichever session has the locks by then.
async fn unlock_in_the_end(core: &Core, cred: &Cred, unlock: Unlock) -> Result<(), ClientError> {
    loop {
        let unlocked = match core.connection.session(core.deadline()).await {
            Ok(session) => match in_the_end(core, &session, cred, Update::Unlock(unlock)).await {
                Err(_) if session.is_gone() => continue,
                unlocked => unlocked.map(drop),
            },
            Err(error) if error.is_outage() => {
                runtime::sleep(FAILED_PAUSE).await;
                continue;
            }
            // No session follows, so the lock will not come back.
            Err(_) => Ok(()),
        };
        return unlocked;
    }
}

/// Releases locks under their claim, or else in the cluster.
async fn unlock_anywhere(core: &Core, cred: &Cred, unlock: Unlock) -> Answer {
    flush_log(core).await?;
    match core.lock_claims.route(unlock.inode, move |locks, _| locks.unlock(&unlock)).await {
        LockRoute::Local(()) => Ok(()),
        LockRoute::Cluster(_pass) => Box::pin(unlock_in_the_end(core, cred, unlock)).await,
    }
}

/// Makes the changes in the holder's log durable. A lock is given up only after that, even under a claim.
async fn flush_log(core: &Core) -> Answer {
    if core.delegations.is_log_empty() { Ok(()) } else { core.delegations.flush_log(None).await }
}

/// Reports a request that the cluster has deferred until its time was over as a timeout. The errno of the
/// deferral itself, EAGAIN, would say that another owner has the lock.
fn timeout_if_deferred(answer: Answer, began: Instant) -> Answer {
    match answer {
        Err(ClientError::Fs(deferral @ FsError::TooManyInFlight)) => {
            Err(put_off(deferral.to_string(), began, Applied::No))
        }
        other => other,
    }
}

impl Request {
    async fn update(&self, update: Update) -> Result<UpdateReply, ClientError> {
        self.core.update_for_sure(&self.session, &self.cred, update).await
    }

    /// Takes a shared lock if no held lock conflicts, even if others are waiting, as `flock(2)` and
    /// `fcntl(2)` do. Otherwise a program with a shared lock could deadlock with its own child: the child
    /// would queue for a shared lock after a writer, and the writer would wait for the parent.
    async fn join(&self) -> Result<bool, ClientError> {
        match self.update(Update::Lock(Lock { wait: false, ..self.lock })).await {
            Ok(UpdateReply::Locked) => Ok(true),
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to Lock"))),
            Err(ClientError::Fs(FsError::WouldBlock)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn run(&self, interrupted: oneshot::Receiver<()>) -> Answer {
        if self.lock.wait && !self.lock.write && self.join().await? {
            return Ok(());
        }
        let request = match self.update(Update::Lock(self.lock)).await? {
            UpdateReply::Locked => return Ok(()),
            UpdateReply::LockQueued { request } => {
                self.asked.queued();
                request
            }
            other => return Err(ClientError::Protocol(format!("{other:?} to Lock"))),
        };
        tokio::select! {
            // It is safe to cancel `granted`: its query changes nothing on the servers.
            answer = self.granted(request) => return answer,
            // The caller has sent the interruption, or was dropped.
            _ = interrupted => {}
        }
        let cancel = CancelLock { inode: self.lock.inode, request };
        match in_the_end(&self.core, &self.session, &self.cred, Update::CancelLock(cancel)).await {
            Ok(UpdateReply::Done) => Err(FsError::Interrupted.into()),
            Ok(UpdateReply::Locked) => Ok(()),
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to CancelLock"))),
            Err(_) if self.session.is_gone() => Err(self.in_doubt()),
            Err(error) => Err(error),
        }
    }

    /// The error for a lock that may have been granted before its session ended. The next session then has
    /// it.
    fn in_doubt(&self) -> ClientError {
        ClientError::SessionExpired { session: self.session.id(), applied: Applied::Maybe }
    }

    /// Waits until the request is granted.
    async fn granted(&self, request: RequestId) -> Answer {
        let session = self.session.id();
        loop {
            let asked = runtime::now();
            let query = Query::LockWaits { inode: self.lock.inode, session, request };
            match self.core.query(&self.cred, query).await {
                Ok(QueryReply::Waits(true)) => runtime::sleep_until(asked + ASK_PAUSE).await,
                Ok(QueryReply::Waits(false)) => return Ok(()),
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to LockWaits"))),
                Err(ClientError::Fs(FsError::SessionExpired)) => {
                    self.session.set_gone();
                    return Err(self.in_doubt());
                }
                Err(ClientError::Rpc { .. }) if self.session.is_gone() => return Err(self.in_doubt()),
                Err(ClientError::Rpc { last, .. }) => {
                    logs::debug!(error = %last, inode = self.lock.inode.0, "cannot ask whether a lock was granted; trying again");
                    runtime::sleep(FAILED_PAUSE).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Releases a lock that was granted after its caller had gone. Keeps the ranges that the lock owner holds
    /// through other requests. If the lock owner is requesting the lock again, first waits for the end of
    /// that request.
    async fn give_back(&self) {
        let Lock { inode, owner, .. } = self.lock;
        loop {
            let turn = self.asked.turn().await;
            let Some(stray) = self.asked.stray() else {
                drop(turn);
                runtime::sleep(FAILED_PAUSE).await;
                continue;
            };
            for range in stray {
                if let Err(error) =
                    unlock_in_the_end(&self.core, &self.cred, Unlock { inode, owner, range }).await
                {
                    logs::debug!(
                        %error,
                        inode = inode.0,
                        "cannot release an abandoned lock: it is held until its file is closed or the \
                         session ends"
                    );
                    if let (Some(_), Some(session)) = (error.fs(), self.core.connection.live_session()) {
                        // The cluster refused the unlock. Record the lock as held, so that it is released
                        // later, with the other locks of its owner.
                        let _ = self.asked.held(session.id());
                    }
                }
            }
            return;
        }
    }
}

/// The caller's side of a request. If the waiter is dropped before the caller has taken the answer, a granted
/// lock is released.
struct Waiter {
    request: Arc<Request>,
    answer: oneshot::Receiver<Answer>,
    interrupt: Option<oneshot::Sender<()>>,
}

impl Waiter {
    fn start(request: Request) -> Self {
        let request = Arc::new(request);
        let (interrupt, interrupted) = oneshot::channel();
        let (told, answer) = oneshot::channel();
        let running = request.clone();
        // The task ends when the request is answered, when the session is gone, or soon after the waiter is
        // dropped.
        runtime::spawn("client-lock", async move {
            let answer = running.run(interrupted).await;
            // If the request was refused, drop it before the waiter gets the answer, so that the client no
            // longer counts it among the owner's requests.
            let is_in_doubt =
                matches!(answer, Err(ClientError::SessionExpired { applied: Applied::Maybe, .. }));
            let granted = (answer.is_ok() || is_in_doubt).then_some(running);
            if (told.send(answer).is_err() || is_in_doubt)
                && let Some(request) = granted
            {
                request.give_back().await;
            }
        })
        .detach();
        Self { request, answer, interrupt: Some(interrupt) }
    }

    fn interrupt(&mut self) {
        if let Some(interrupt) = self.interrupt.take() {
            // Sending fails only if the request has already ended. Its answer is then available anyway.
            let _ = interrupt.send(());
        }
    }

    #[macros::boxed]
    async fn answer(&mut self) -> Answer {
        // `Err`: the runtime of the task is shutting down.
        (&mut self.answer).await.unwrap_or(Err(ClientError::Closed))?;
        if !self.request.asked.held(self.request.session.id()) {
            self.give_back();
            return Err(self.request.in_doubt());
        }
        // A machine that has slept trusts leases that have ended, and would miss recent writes. A virtual
        // machine that was paused may not know that it has.
        self.request.core.records.forget_after_sleep();
        self.request.core.records.forget(&[self.request.lock.inode]);
        Ok(())
    }

    fn give_back(&self) {
        let request = self.request.clone();
        runtime::spawn("client-lock", async move { request.give_back().await }).detach();
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.request.asked.left();
        self.answer.close();
        if let Ok(Ok(())) = self.answer.try_recv() {
            self.give_back();
        }
    }
}

impl Client {
    /// Takes a lock; with `lock.wait`, waits for it without a time limit. To interrupt the wait, use
    /// [`Client::lock_unless`]. If this call is dropped and the lock is granted later, the lock is released
    /// in the background, except for ranges that its owner has locked through other calls.
    ///
    /// # Errors
    /// Those of `fcntl(2)` and `flock(2)`: EDEADLK, ENOLCK, or EAGAIN if another owner holds a conflicting
    /// lock.
    pub async fn lock(&self, lock: Lock) -> Result<(), ClientError> {
        self.lock_unless(lock, std::future::pending()).await
    }

    /// Like [`Client::lock`], but stops waiting when the future `interrupted` completes. The request then
    /// leaves the queue. If the lock was granted meanwhile, the call succeeds.
    ///
    /// # Errors
    /// Those of [`Client::lock`]; EINTR when the wait was interrupted and the lock is not held.
    pub async fn lock_unless(
        &self,
        lock: Lock,
        interrupted: impl Future<Output = ()>,
    ) -> Result<(), ClientError> {
        let mut interrupted = std::pin::pin!(interrupted);
        loop {
            let session = self.core.connection.session(self.core.deadline()).await?;
            let asked = session.lockers().ask(lock.inode, lock.owner, lock.range);
            let (route, blocking) = tokio::select! {
                // Poll `route` before `interrupted`, so that the caller gets a free lock even if a signal has
                // already arrived.
                biased;
                routed = self.route_lock(&session, &asked, lock) => routed?,
                () = &mut interrupted => return Err(FsError::Interrupted.into()),
            };
            let pass = match route {
                LockRoute::Local(answer) => {
                    // No other client has held a conflicting lock, so the file's records can stay.
                    self.core.records.forget_after_sleep();
                    return Ok(answer?);
                }
                LockRoute::Cluster(pass) => pass,
            };
            let core = self.core.clone();
            let cred = self.cred.clone();
            let request = Request { core, session, cred, lock, asked, _pass: pass };
            let began = runtime::now();
            let mut waiter = Waiter::start(request);
            tokio::select! {
                biased;
                // If `interrupted` completes first, this call of `answer` is dropped. The code below then
                // waits for the same answer again.
                answer = waiter.answer() => match answer {
                    // The place in the queue has ended with the session: request the lock again.
                    Err(ClientError::SessionExpired { .. }) => continue,
                    // A silent client may keep its claim for longer than one call lasts.
                    Err(ClientError::Fs(FsError::TooManyInFlight)) if lock.wait => continue,
                    answer => {
                        drop(blocking);
                        return timeout_if_deferred(answer, began).inspect(|()| self.note_grant(&lock));
                    }
                },
                () = &mut interrupted => {}
            }
            waiter.interrupt();
            return timeout_if_deferred(waiter.answer().await, began);
        }
    }

    /// Decides a request under a claim, or clears its way to the cluster.
    #[macros::boxed]
    async fn route_lock(&self, session: &Session, asked: &Asked, lock: Lock) -> Result<Routed, ClientError> {
        // If this lock owner is giving a lock back, wait until that is done.
        drop(asked.turn().await);
        if !lock.write && asked.is_conversion() {
            flush_log(&self.core).await?;
        }
        let claims = &self.core.lock_claims;
        let route = claims.route(lock.inode, move |locks, id| locks.lock(&lock, || asked.held(id))).await;
        let may_queue = lock.wait && matches!(route, LockRoute::Cluster(_));
        let blocking =
            if may_queue { Some(claims.reveal(lock.owner, session.lockers()).await) } else { None };
        Ok((route, blocking))
    }

    fn note_grant(&self, lock: &Lock) {
        if self.core.lock_claims.note_grant(&self.core.updates, &self.cred, lock) {
            self.core.claims.listen();
        }
    }

    /// Lets this client grant the locks of a file by itself, once the cluster has granted it `streak` of them
    /// in quick succession. Other clients then depend on this one to answer recalls.
    #[macros::internal]
    pub fn claim_locks_after(&self, streak: u32) {
        self.core.lock_claims.turn_on(streak);
    }

    /// True if this client holds a lock on the file for this owner, or is requesting one.
    #[must_use]
    pub fn has_locked(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.core.connection.lockers().is_some_and(|lockers| lockers.knows(inode, owner))
    }

    /// This client's locks on a file, if `owner` has one of them.
    #[must_use]
    #[macros::internal]
    pub fn file_locks(&self, inode: InodeId, owner: LockOwner) -> Option<FileLocks> {
        self.core.connection.lockers()?.of_owner(inode, owner)
    }

    /// Returns at a moment at which no lock is lost that is not [marked](FileLocks::are_lost) so. Sends
    /// nothing while keep-alives are answered.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    #[macros::internal]
    pub async fn confirm_locks(&self) -> Result<(), ClientError> {
        if self.are_locks_confirmed() {
            return Ok(());
        }
        Box::pin(self.core.connection.confirm_session(self.core.deadline())).await
    }

    /// True if [`Client::confirm_locks`] would return at once.
    #[must_use]
    #[macros::internal]
    pub fn are_locks_confirmed(&self) -> bool {
        self.core.connection.live_session().is_some_and(|session| session.is_confirmed())
    }

    /// Releases the locks of an owner within a range. Sends no update if this client has locked nothing for
    /// this owner.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn unlock(&self, unlock: Unlock) -> Result<(), ClientError> {
        let Unlock { inode, owner, range } = unlock;
        match self.core.connection.lockers().and_then(|lockers| lockers.give_up(inode, owner, range)) {
            Some(asked) if self.release_at_once(&asked, unlock).is_some() => Ok(()),
            Some(asked) => self.release(asked, unlock).await,
            None => Ok(()),
        }
    }

    /// Gives the owner with the id `keeper` copies of the locks that `unlock` would release. They keep out
    /// only other clients. Unlock that owner later, even if this call fails.
    ///
    /// # Errors
    /// ENOLCK; if no server answers.
    #[macros::boxed]
    #[macros::internal]
    pub async fn retain_locks(&self, unlock: Unlock, keeper: u64) -> Result<(), ClientError> {
        let session = self.core.connection.session(self.core.deadline()).await?;
        let asked =
            session.lockers().ask(unlock.inode, LockOwner { id: keeper, ..unlock.owner }, unlock.range);
        // An earlier unlock of the keeper must not release the new copies.
        drop(asked.turn().await);
        // The copies count as held from now on, because the answer may get lost.
        if !asked.held(session.id()) {
            return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
        }
        let _pass = self.core.lock_claims.route(unlock.inode, |_, _| None::<()>).await;
        let update = Update::Session(Box::new(SessionUpdate::RetainLocks { unlock, keeper }));
        self.core.update(&self.cred, update).await.map(drop)
    }

    /// Releases all locks of an owner on a file. Call this when the owner, a process or an open file
    /// description, has closed the file. Sends no update if the owner never locked the file.
    ///
    /// # Errors
    /// If no server answers. The locks end with the session at the latest.
    pub async fn release_owner(&self, inode: InodeId, owner: LockOwner) -> Result<(), ClientError> {
        self.unlock(Unlock { inode, owner, range: LockRange::WHOLE }).await
    }

    /// Releases locks under a claim, if there is nothing to wait for. That needs no task.
    fn release_at_once(&self, asked: &Asked, unlock: Unlock) -> Option<()> {
        let _turn = asked.turn().now_or_never()?;
        if !self.core.delegations.is_log_empty() {
            return None;
        }
        self.core.lock_claims.try_here(unlock.inode, |locks| locks.unlock(&unlock))?;
        asked.given_up();
        Some(())
    }

    /// Sends an unlock that is completed even if the caller is dropped. The caller may be a process that is
    /// being killed, and a cancelled unlock would leave its lock in place for as long as this client lives.
    async fn release(&self, asked: Asked, unlock: Unlock) -> Result<(), ClientError> {
        let core = self.core.clone();
        let cred = self.cred.clone();
        let (told, answer) = oneshot::channel();
        {
            let _home = self.core.connection.home.enter();
            // The task ends when a server has answered, or when the client is closed.
            runtime::spawn("client-unlock", async move {
                let turn = asked.turn().await;
                let done = unlock_anywhere(&core, &cred, unlock).await;
                if done.is_ok() {
                    asked.given_up();
                }
                drop(turn);
                drop(asked);
                // An error means that the caller is gone.
                let _ = told.send(done);
            })
            .detach();
        }
        // A lapsed lock goes to whoever waits for it, so the caller need not wait for the next session.
        if self.core.connection.live_session().is_none() {
            return Ok(());
        }
        let began = runtime::now();
        match runtime::timeout_at(self.core.deadline(), answer).await {
            // `Err`: the runtime of the task is shutting down.
            Ok(answer) => answer.unwrap_or(Err(ClientError::Closed)),
            Err(_) => Err(ClientError::Rpc {
                last: Box::new(RpcError::NoLeader),
                attempts: 0,
                after: began.elapsed(),
                applied: Applied::Maybe,
            }),
        }
    }

    /// The first held lock that conflicts with `lock` (`F_GETLK`); `None` if `lock` could be taken.
    ///
    /// # Errors
    /// ESTALE when the file is gone.
    #[macros::boxed]
    pub async fn test_lock(&self, lock: Lock) -> Result<Option<HeldLock>, ClientError> {
        if let Some(found) = self.core.lock_claims.try_here(lock.inode, |locks| locks.test(&lock)) {
            return Ok(found);
        }
        let session = self.core.connection.session(self.core.deadline()).await?.id();
        match self.core.query(&self.cred, Query::TestLock { session, lock }).await? {
            QueryReply::Conflict(held) => Ok(held),
            other => Err(ClientError::Protocol(format!("{other:?} to TestLock"))),
        }
    }
}

#[cfg(test)]
mod tests;
